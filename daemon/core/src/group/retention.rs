//! Decides when followers keep extra log for a lagging voter, and when an idle replica's tail shrinks
//! (daemon/core/src/node/worker/budgets.rs).
//!
//! If the leader fails, its successor needs the entries that a lagging voter lacks, or that voter needs a snapshot. So
//! when a voter is half a tail behind, in a partition that keeps more than the shortest tail, the leader sends `Retain`,
//! and its followers keep those entries too. Safety does not depend on that message.
//!
//! An idle replica keeps the shortest tail, plus the entries that a peer still needs.
//!
//! A follower that catches up applies a long `Sync` in steps, and serves no stale reads meanwhile.

use std::time::Duration;

use haystack_wire::Instant;
use haystack_wire::ids::LogIndex;
use haystack_wire::message::view::ViewMessage;

use super::replica::Replica;
use super::{Out, Sink};

/// A tail shrinks once the group has had a leader but no writes for this long.
const IDLE_AFTER: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(super) struct Retention {
    /// The log's length at the last tick.
    len: LogIndex,
    /// The last tick at which the log had grown or the group had no leader.
    active_at: Instant,
    /// Whether this leader's last `Retain` asked the followers to keep entries.
    is_requested: bool,
}

impl Retention {
    /// As leader, tells the followers which entries the slowest voter lacks, before those entries leave their tails.
    pub(super) fn request(&mut self, now: Instant, replica: &Replica, sink: &mut Sink) {
        let log = &replica.broadcast;
        if !log.has_long_tails() {
            return;
        }
        // An idle group's tails are about to shrink, so any lag counts. Undecided entries count too, which puts the
        // request a round trip ahead of the compaction that it must prevent.
        let tolerated = if log.len() == self.len { 0 } else { log.tails().busy / 2 };
        let voters = log.lags(now).filter(|lag| lag.is_voter && !lag.needs_snapshot);
        let from =
            voters.filter(|lag| log.appended_bytes() - lag.position > tolerated).map(|lag| lag.from).min();
        if std::mem::replace(&mut self.is_requested, from.is_some()) || from.is_some() {
            let message = ViewMessage::Retain { group: replica.id(), from };
            sink.push_back(Out::View { to: replica.peers(), message });
        }
    }

    pub(super) fn handle_tick(&mut self, now: Instant, replica: &mut Replica) {
        let len = replica.broadcast.len();
        if std::mem::replace(&mut self.len, len) != len || replica.leader().is_none() {
            self.active_at = now;
        } else if now >= self.active_at + IDLE_AFTER {
            replica.broadcast.shrink_tail(now);
        }
    }
}
