//! A replica's part in enforcing the memory limits of the nodes that hold its partition.

use bytes::Bytes;
use haystack_wire::ids::NodeId;
use haystack_wire::message::client::Refusal;

use super::{Group, Machine};
use crate::store::{Admitted, Limits};

/// Bytes by which a partition may grow. Negative if a node is over its limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Headroom {
    /// Ignoring writes in flight. A larger write is refused as `Full`.
    pub total: i64,
    /// Allowing for writes in flight. A larger write is refused as `Overloaded`, which clients retry.
    pub available: i64,
}

impl Group {
    /// Bytes that count towards the memory limit.
    pub fn stored_bytes(&self) -> u64 {
        match &self.machine {
            Machine::Directory { .. } => 0,
            Machine::Data(store) => store.bytes(),
        }
    }

    /// Upper bound on the bytes that this leader's writes in flight will add.
    pub const fn reserved_bytes(&self) -> u64 {
        self.proposals.reserved_bytes()
    }

    /// By how much [`Self::stored_bytes`] has changed, in either direction, since the previous call.
    pub fn take_size_change(&mut self) -> u64 {
        let bytes = self.stored_bytes();
        bytes.abs_diff(std::mem::replace(&mut self.last_size, bytes))
    }

    /// The nodes that store this group's writes: voters and learners.
    pub fn holders(&self) -> impl Iterator<Item = NodeId> {
        self.replicas().iter().chain(self.learners()).copied()
    }

    /// Limits the next command. `None` means that any write fits.
    pub const fn set_headroom(&mut self, headroom: Option<Headroom>) {
        self.headroom = headroom;
    }

    /// Decides whether a client's command may be appended.
    pub(super) fn admit(&mut self, command: &Bytes) -> Result<Admitted, Refusal> {
        let Machine::Data(store) = &mut self.machine else { return Err(Refusal::Malformed) };
        let Some(Headroom { total, available }) = self.headroom else {
            return store.admit(command, self.proposals.reservations());
        };
        let (limits, size) = (*store.limits(), store.bytes() + self.proposals.reserved_bytes());
        let mut admit_within = |headroom| {
            store.set_limits(Limits { memory: size.saturating_add_signed(headroom), ..limits });
            store.admit(command, self.proposals.reservations())
        };
        let verdict = match admit_within(available) {
            Err(Refusal::Full) if available < total => admit_within(total).and(Err(Refusal::Overloaded)),
            verdict => verdict,
        };
        store.set_limits(limits);
        verdict
    }
}
