//! Keeps a leader's pause from causing a storm of retries.
//!
//! When a leader pauses for longer than the retry timeout, all operations in flight time out together. Retrying them
//! all would only flood that leader with duplicates. Instead, in each retry period one more operation per group is
//! retried as a *probe*. The others are retried as soon as any daemon replies to a probe, or the leader changes.

use std::time::Duration;

use haystack_wire::Instant;
use haystack_wire::ids::GroupId;

use super::Client;
use super::operation::{Operation, Work};
use super::ops::{Key, Op, State};

/// The state of a group's probes.
#[derive(Debug, Default)]
pub(super) struct Probing {
    next_probe: Instant,
    /// Whether operations may be waiting for a probe.
    has_waiting: bool,
}

/// Whether a timeout of this operation suggests that the leader is unresponsive. That is not so for stale reads, which
/// any replica serves, or for long polls, which the leader holds on purpose.
fn needs_leader(op: &Op) -> bool {
    match &op.work {
        Work::User(Operation::Get { stale, .. }) => !stale,
        Work::User(_) | Work::Data(_) => op.work.wait().is_none(),
        Work::Open | Work::Close | Work::Admin { .. } => false,
    }
}

impl Op {
    /// Whether this attempt was made as a probe.
    pub(super) fn is_probe(&self, attempt: u32) -> bool {
        self.silences > 0 && attempt > 0 && needs_leader(self)
    }
}

impl Client {
    /// Defers the retry of a timed-out operation while another operation probes its group. Returns false if this
    /// operation should be retried now.
    pub(super) fn awaits_probe(&mut self, now: Instant, key: Key, retry: Duration) -> bool {
        let Some(op) = self.ops.get_mut(key).filter(|op| needs_leader(op)) else { return false };
        let probing = &mut self.groups.get_or_default(op.group).probing;
        // An operation that is already a probe keeps retrying, so that it tries every daemon.
        if op.silences > 0 || probing.next_probe <= now {
            probing.next_probe = now + retry;
            return false;
        }
        (probing.has_waiting, op.awaits_probe, op.wake) = (true, true, now + retry);
        self.wheel.arm(key.place, op.wake.min(op.deadline));
        true
    }

    /// Retries the operations that were waiting for a probe, at the daemon that `turns` selects. Skips `except`, the
    /// operation whose reply is being handled.
    pub(super) fn end_probing(&mut self, now: Instant, id: GroupId, except: Key, turns: u32) {
        let Some(group) = self.groups.get_mut(&id) else { return };
        if !core::mem::take(&mut group.probing).has_waiting {
            return;
        }
        for (key, op) in self.ops.iter_mut() {
            if op.awaits_probe && op.group == id && matches!(op.state, State::Sent(_)) && key != except {
                (op.state, op.wake, op.turns) = (State::BackingOff, now, turns);
                self.stats.retries += 1;
                self.wheel.arm(key.place, now);
            }
        }
    }
}
