//! Gives a checkpoint that is falling behind priority over the log.
//!
//! If the log or the checkpoint's overlay reached its limit, writes would stop for a time that grows with the
//! partition. Short pauses between the log's transactions slow the writes down before that happens. They also bound the
//! work of a replay.
//! Long writes are slowed down earlier, and before they are appended, which spares the short ones those pauses.

use std::time::Duration;

use haystack_wire::Instant;

/// The bytes of checkpoint that are written for each byte of the log's cost. Pauses begin while the log still has room for half of
/// the node's state, so a factor of two would just suffice.
pub(super) const FACTOR: u64 = 3;
/// The longest pause, which is well below the time after which a leader counts as stalled.
const PAUSE_MAX: Duration = Duration::from_millis(100);
/// A command of at least this many bytes is a long write (daemon/core/src/node/worker/long_writes.rs).
pub(crate) const LONG_WRITE_BYTES: usize = 32 << 10;
/// The bytes of checkpoint for each byte of long writes. At this rate, checkpoints end before pauses begin.
const LONG_FACTOR: u64 = 2;
/// The most bytes of checkpoint that long writes wait for.
const LONG_OWED_MAX: u64 = 8 << 20;

#[derive(Debug, Default)]
pub(super) struct Priority {
    paused_since: Option<Instant>,
    /// The bytes of checkpoint that end the pause. Negative if the last piece was larger than necessary.
    owed: i64,
    /// Whether the checkpoint has advanced since the last pause began. Pausing for a stalled checkpoint would not help.
    has_advanced: bool,
    /// The bytes of checkpoint that long writes wait for.
    long_owed: u64,
}

impl Priority {
    /// Accounts for a transaction with a [cost](super::space::cost) of `bytes`, sealed while the checkpoint is behind.
    pub(super) fn handle_sealed(&mut self, now: Instant, bytes: u64) {
        self.owed = self.owed.min(0) + (bytes * FACTOR) as i64;
        self.paused_since = (self.owed > 0 && std::mem::take(&mut self.has_advanced)).then_some(now);
    }

    /// Accounts for long writes of `bytes` that were logged during a checkpoint.
    pub(super) fn handle_long(&mut self, bytes: u64) {
        self.long_owed = (self.long_owed + bytes * LONG_FACTOR).min(LONG_OWED_MAX);
    }

    pub(super) const fn holds_long_writes(&self) -> bool {
        self.long_owed > 0
    }

    pub(super) fn handle_piece(&mut self, bytes: u64) {
        self.long_owed = self.long_owed.saturating_sub(bytes);
        self.owed = self.owed.max(0) - bytes as i64;
        self.has_advanced = true;
        self.paused_since.take_if(|_| self.owed <= 0);
    }

    /// Ends a pause that has lasted too long, or whose checkpoint has ended.
    pub(super) fn expire(&mut self, now: Instant, is_checkpointing: bool) {
        self.paused_since.take_if(|since| !is_checkpointing || now >= *since + PAUSE_MAX);
    }

    pub(super) const fn paused_since(&self) -> Option<Instant> {
        self.paused_since
    }

    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        self.paused_since.map(|since| since + PAUSE_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_writes_wait_for_a_bounded_amount_of_checkpoint() {
        let mut priority = Priority::default();
        for (logged, owed) in [(100, 200), (1 << 30, LONG_OWED_MAX)] {
            priority.handle_long(logged);
            priority.handle_piece(owed - 1);
            assert!(priority.holds_long_writes() && priority.paused_since().is_none());
            priority.handle_piece(1);
            assert!(!priority.holds_long_writes());
        }
    }

    #[test]
    fn log_pauses_for_an_advancing_checkpoint_but_only_once_for_a_stalled_checkpoint() {
        let mut priority = Priority::default();
        let now = Instant::ZERO;
        priority.handle_piece(100);
        priority.handle_sealed(now, 100);
        priority.handle_piece(100);
        assert_eq!(priority.paused_since(), Some(now));
        priority.handle_piece(100);
        assert_eq!(priority.paused_since(), None);

        priority.handle_sealed(now, 100);
        assert_eq!(priority.poll_timeout(), Some(now + PAUSE_MAX));
        priority.expire(now + PAUSE_MAX, true);
        assert_eq!(priority.paused_since(), None);
        priority.handle_sealed(now + PAUSE_MAX, 100);
        assert_eq!(priority.paused_since(), None);
    }
}
