//! What durable storage needs of a replica.

use haystack_wire::Instant;
use haystack_wire::ids::{NodeId, ViewId};
use haystack_wire::message::SnapshotId;
use haystack_wire::rng::Rng;

use super::clock::Clock;
use super::{Group, Image, Machine, Sink};
use crate::broadcast::{Broadcast, Vote};
use crate::config::Config;
use crate::mutation::mutated;
use crate::store::Store;

impl Group {
    /// A replica as it was before a restart.
    pub fn resume(config: &Config, me: NodeId, image: Image, now: Instant, rng: Rng) -> Self {
        let limits = image.machine.store().map(Store::limits).copied().unwrap_or_default();
        let mut group = Self::new(config, me, image.view, limits, now, rng);
        group.broadcast.resume(image.log);
        group.clock = Clock::new(now, image.machine.store());
        group.machine = image.machine;
        group
    }

    /// A vote that this replica had in `view` is on disk.
    pub fn handle_synced(&mut self, now: Instant, view: ViewId, vote: Vote, sink: &mut Sink) {
        if view == self.view() || mutated!(self, StaleCompletion) {
            self.broadcast.handle_synced(now, vote);
            self.pump(now, sink);
        }
    }

    /// Whether this replica follows the current leader, and has all that the others are known to have decided.
    pub fn is_current(&self) -> bool {
        let Vote { accepted_round, len, .. } = self.broadcast.vote();
        self.leader == Some(accepted_round)
            && self.broadcast.is_backed()
            && self.election.as_ref().is_some_and(|election| len >= election.decided_anywhere())
    }

    /// The position and digest that a checkpoint would have now.
    pub(crate) fn position(&self) -> SnapshotId {
        let index = self.broadcast.freezable();
        let chain = self.broadcast.chain(index).expect("compaction stops at the applied state");
        SnapshotId { index, digest: self.machine.digest(), chain }
    }

    pub(crate) const fn broadcast_mut(&mut self) -> &mut Broadcast {
        &mut self.broadcast
    }

    pub(crate) const fn machine_mut(&mut self) -> &mut Machine {
        &mut self.machine
    }

    /// Takes the state of a retired replica, with every accepted entry applied: any of them may have been acknowledged.
    pub(crate) fn take_state(&mut self, now: Instant) -> Machine {
        self.broadcast.decide_all(now);
        self.pump(now, &mut Sink::new());
        std::mem::replace(&mut self.machine, self.shape.machine())
    }
}
