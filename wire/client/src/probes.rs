//! Keeps a leader's pause from causing a storm of retries.
//!
//! When a leader pauses for longer than the retry timeout, all operations in flight time out together. Retrying them
//! all would only flood that leader with duplicates. Instead, in each retry period one more operation per group is
//! retried as a *probe*. The others are retried as soon as any daemon replies to a probe, or the leader changes.

use std::time::Duration;

use haystack_wire::Instant;
use haystack_wire::ids::GroupId;

use crate::data::Request;
use crate::key::Key;
use crate::ops::{Entry, Op, Ops, State};
use crate::work::Work;

/// The state of a group's probes.
#[derive(Debug, Default)]
pub(super) struct Probing {
    next_probe: Instant,
    /// Whether operations may be waiting for a probe.
    has_waiting: bool,
}

/// Whether a timeout of this operation suggests that the leader is unresponsive. That is not so for stale reads, which
/// any replica serves, or for long polls, which the leader holds on purpose.
pub(super) fn needs_leader(op: &Op) -> bool {
    op.work.has_slots()
        && op.work.wait().is_none()
        && !matches!(op.work, Work::Request(Request::Get { stale: true, .. }))
}

/// Whether this attempt was made as a probe.
pub(super) fn is_probe(op: &Op, attempt: u32) -> bool {
    op.silences > 0 && attempt > 0 && needs_leader(op)
}

impl Probing {
    /// Defers the retry of a timed-out operation while another operation probes the group. Returns false if this
    /// operation should be retried now.
    pub(super) fn defers(&mut self, now: Instant, entry: &mut Entry<'_>, retry: Duration) -> bool {
        // An operation that is already a probe keeps retrying, so that it tries every daemon.
        if entry.op.silences > 0 || self.next_probe <= now {
            self.next_probe = now + retry;
            return false;
        }
        self.has_waiting = true;
        entry.op.awaits_probe = true;
        entry.wake_at(now + retry);
        true
    }

    /// Retries the operations of group `id` that were waiting for a probe, at the daemon that `turns` selects. Skips
    /// `except`, the operation whose reply is being handled. Returns the number of retries.
    pub(super) fn end(&mut self, now: Instant, id: GroupId, except: Key, turns: u32, ops: &mut Ops) -> u64 {
        let mut retries = 0;
        if core::mem::take(self).has_waiting {
            ops.for_each(|mut entry| {
                let op = &mut *entry.op;
                if op.awaits_probe
                    && op.group == id
                    && matches!(op.state, State::Sent(_))
                    && entry.key != except
                {
                    op.state = State::BackingOff;
                    op.wake = now;
                    op.turns = turns;
                    retries += 1;
                    entry.arm(now);
                }
            });
        }
        retries
    }
}
