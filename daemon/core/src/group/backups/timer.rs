//! Limits how long and how often backups pause a leader's writes.
//!
//! A hold must last until the client has heard from its most distant partition, but should end soon if the client has died.
//! The client sends its holds when the last probe is answered, so the time between its probe and its hold shows every
//! leader the slowest round trip. The limit follows from that time, and doubles whenever a hold outlasts it.
//!
//! No limit affects consistency: a release fails if any entry was decided since the freeze.

use std::collections::VecDeque;
use std::time::Duration;

use haystack_wire::Instant;
use haystack_wire::message::backup::{HOLD_MAX, IDLE_MAX};

use super::ATTEMPTS_MAX;
use crate::group::replica::Replica;
use crate::mutation::mutate;

/// The part of a hold's limit that allows for busy hosts.
const HOLD_MIN: Duration = Duration::from_millis(150);
/// A hold may last this many probes longer, which leaves time to resend a lost message.
const PROBE_FACTOR: u32 = 2;
/// After a backup has paused writes, a cool-down follows that lasts this many times as long as the pause. Backups thus
/// block writes at most a fifth of the time.
const COOLDOWN_FACTOR: u32 = 4;
/// A backup's probe is refused while the remaining cool-down is longer than this, since the hold that follows would be
/// cut short.
const COOLDOWN_LEFT_MAX: Duration = Duration::from_millis(50);

#[derive(Clone, Copy, Debug)]
struct Hold {
    since: Instant,
    limit: Duration,
}

#[derive(Debug, Default)]
pub(super) struct HoldTimer {
    /// The attempts whose holds are awaited, and when each first probed. The oldest comes first.
    probes: VecDeque<(u64, Instant)>,
    /// Overlapping attempts share one hold.
    hold: Option<Hold>,
    /// The lowest limit after a hold has expired, and until when it applies.
    floor: (Duration, Instant),
    /// When the cool-down after earlier holds ends.
    cooldown_end: Instant,
}

impl HoldTimer {
    /// Whether a new attempt must wait for a hold or a cool-down.
    pub(super) fn is_busy(&self, now: Instant) -> bool {
        self.hold.is_some() || self.cooldown_end > now + COOLDOWN_LEFT_MAX
    }

    pub(super) fn awaits_hold(&self) -> bool {
        !self.probes.is_empty()
    }

    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        self.probes.front().map(|(_, at)| *at + IDLE_MAX).into_iter().chain(self.deadline()).min()
    }

    /// Forgets the probes that no hold has followed.
    pub(super) fn expire_probes(&mut self, now: Instant) {
        self.probes.retain(|(_, at)| now < *at + IDLE_MAX);
    }

    pub(super) fn on_probe(&mut self, now: Instant, id: u64) {
        if self.probes.iter().any(|(probed, _)| *probed == id) {
            return;
        }
        if self.probes.len() == ATTEMPTS_MAX {
            self.probes.pop_front();
        }
        self.probes.push_back((id, now));
    }

    /// Returns the time since the attempt's first probe, and forgets that probe. It is zero if another leader was probed.
    pub(super) fn take_probe(&mut self, now: Instant, id: u64) -> Duration {
        let at = self.probes.iter().position(|(probed, _)| *probed == id);
        at.and_then(|at| self.probes.remove(at)).map_or(Duration::ZERO, |(_, at)| now.saturating_since(at))
    }

    /// Begins or joins a hold, for an attempt whose probes took `probing`.
    pub(super) fn begin(&mut self, now: Instant, probing: Duration, replica: &Replica) {
        let (floor, until) = self.floor;
        let needed = (HOLD_MIN + probing * PROBE_FACTOR).max(if now < until { floor } else { HOLD_MIN });
        let limit = needed.min(HOLD_MAX);
        mutate!(replica, HoldLimitFixed => let limit = HOLD_MIN);
        mutate!(replica, HoldUnbounded => let limit = needed);
        // The limit counts from the first holder, so that a series of attempts cannot extend the pause beyond the maximum.
        let hold = self.hold.get_or_insert(Hold { since: now, limit });
        hold.limit = hold.limit.max(limit);
    }

    /// Ends the hold if it has timed out or is not needed. Returns whether it ended.
    pub(super) fn end(&mut self, now: Instant, is_needed: bool) -> bool {
        let is_over = !is_needed || self.deadline().is_some_and(|at| at <= now);
        let Some(Hold { since, limit }) = self.hold.take_if(|_| is_over) else { return false };
        if is_needed {
            self.floor = (limit * 2, now + IDLE_MAX);
        }
        let cooldown =
            self.cooldown_end.saturating_since(since) + now.saturating_since(since) * COOLDOWN_FACTOR;
        self.cooldown_end = now + cooldown.min(limit * COOLDOWN_FACTOR);
        true
    }

    /// A hold that begins during a cool-down gets only the time that has been earned so far.
    fn deadline(&self) -> Option<Instant> {
        self.hold.map(|Hold { since, limit }| {
            since + limit.saturating_sub(self.cooldown_end.saturating_since(since) / COOLDOWN_FACTOR)
        })
    }
}
