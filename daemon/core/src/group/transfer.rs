//! Snapshot transfer: serving a frozen state in pieces, and fetching one.
//!
//! When a replica needs a snapshot, the leader freezes its state and asks the followers to freeze theirs at the same
//! log index. The receiver then fetches different parts from all of them in parallel, which relieves the leader. Only
//! the source that offered the snapshot is required; others are skipped if they lack it, are slow or fail.
//!
//! Only a few pieces are encoded or restored per loop iteration ([`Transfer::give`], [`Transfer::restore_piece`]), so that a
//! transfer never delays other work for long.

mod fetch;
mod serve;
#[cfg(test)]
mod tests;

use haystack_memory::{Budget, Share, Use};
use haystack_wire::Instant;
use haystack_wire::ids::{GroupId, LogIndex, NodeId};
use haystack_wire::message::{PeerMessage, SnapshotId};

use super::machine::{Machine, Shape};
use super::replica::Replica;
use super::{Out, Sink};
use crate::broadcast::Broadcast;
use crate::store::{FrozenId, Remains, Store};
use fetch::{Fetch, Progress};
use serve::Serving;

/// How many records and tree leaves of a discarded state one call frees. This takes a few tenths of a millisecond.
const FREED_AT_ONCE: usize = 2_000;
/// The pieces in flight take at most one part in this many of the free memory.
const IN_FLIGHT_DIVISOR: u64 = 4;

/// The snapshot transfers of one replica, which serves at most one snapshot and fetches at most one at a time.
#[derive(Debug)]
pub(super) struct Transfer {
    pub(super) serving: Serving,
    fetch: Option<Box<Fetch>>,
    ready: Option<(SnapshotId, Box<Machine>)>,
    /// Discarded states that are being freed incrementally.
    remains: Vec<Remains>,
    /// Covers the fetched and the discarded states, and the pieces in flight.
    share: Share,
    /// Whether received pieces must wait for memory.
    must_wait: bool,
}

impl Transfer {
    pub(super) fn new(memory: &Budget) -> Self {
        Self {
            serving: Serving::default(),
            fetch: None,
            ready: None,
            remains: Vec::new(),
            share: memory.passing_share(),
            must_wait: false,
        }
    }

    pub(super) const fn is_fetching(&self) -> bool {
        self.fetch.is_some()
    }

    pub(super) const fn is_freeing(&self) -> bool {
        !self.remains.is_empty()
    }

    pub(super) fn discarded_bytes(&self) -> u64 {
        self.remains.iter().map(Remains::bytes).sum()
    }

    pub(super) const fn holds_memory(&self) -> bool {
        self.is_fetching() || self.ready.is_some() || self.is_freeing() || self.share.bytes() > 0
    }

    /// The snapshot of which a piece waits to be restored.
    pub(super) fn arriving(&self) -> Option<SnapshotId> {
        self.fetch.as_ref().filter(|fetch| fetch.has_arrived()).map(|fetch| fetch.snapshot())
    }

    /// The memory of the snapshot that is being fetched, or waits to be installed.
    pub(super) fn restored_bytes(&self) -> u64 {
        let ready = self.ready.as_ref().and_then(|(_, machine)| machine.store()).map_or(0, Store::bytes);
        ready + self.fetch.as_deref().map_or(0, Fetch::restored_bytes)
    }

    /// The memory that the transfer needs, if the snapshot takes at least `expected` bytes.
    fn bytes(&self, expected: u64) -> u64 {
        expected.max(self.restored_bytes() + self.discarded_bytes())
            + self.fetch.as_deref().map_or(0, Fetch::in_flight_bytes)
    }

    /// Whether a snapshot of `expected` bytes leaves `spare` bytes of the budget free.
    pub(super) fn fits(&self, memory: &Budget, expected: u64, spare: u64) -> bool {
        self.bytes(expected) + spare <= self.share.bytes() + memory.available(Use::Records)
    }

    /// Takes the memory for a snapshot of `expected` bytes, and paces the fetch by what is left.
    pub(super) fn reserve(&mut self, now: Instant, memory: &Budget, expected: u64, must_wait: bool) {
        // Records take precedence over other uses, so only `must_wait` can hold them up.
        self.share.set(self.bytes(expected));
        self.must_wait = must_wait && self.is_fetching();
        if let Some(fetch) = &mut self.fetch {
            fetch.limit_in_flight(memory.available(Use::Records) / IN_FLIGHT_DIVISOR);
            if must_wait {
                fetch.note_waiting(now);
            }
        }
    }

    /// Gives up a snapshot that the replica has reached by applying its log.
    pub(super) fn drop_obsolete(&mut self, now: Instant, broadcast: &mut Broadcast) {
        let held = self.fetch.as_deref().map(Fetch::snapshot).or(self.ready.as_ref().map(|(id, _)| *id));
        if let Some(snapshot) = held.filter(|snapshot| snapshot.index <= broadcast.applied()) {
            self.drop_snapshot();
            broadcast.snapshot_lost(now, snapshot);
        }
    }

    /// Starts fetching `snapshot` from `source` and `others`, unless the fetch is already running. Returns true if the
    /// snapshot has been fetched completely.
    pub(super) fn fetch(
        &mut self,
        now: Instant,
        shape: &Shape,
        source: NodeId,
        others: &[NodeId],
        snapshot: SnapshotId,
        sink: &mut Sink,
    ) -> bool {
        if self.ready.as_ref().is_some_and(|(ready, _)| *ready == snapshot) {
            return true;
        }
        // The ID names the index and the digest, so pieces from an earlier source stay valid after a change of leader.
        if let Some(fetch) = self.fetch.as_mut().filter(|fetch| fetch.snapshot() == snapshot) {
            fetch.set_source(source);
            return false;
        }
        self.drop_snapshot();
        let mut fetch = Fetch::new(now, shape, source, others, snapshot);
        fetch.ask(now, sink);
        self.fetch = Some(Box::new(fetch));
        false
    }

    fn drop_fetch(&mut self) {
        self.remains.extend(self.fetch.take().and_then(|fetch| fetch.into_remains()));
    }

    /// Discards the incoming snapshot, whether it is complete or not.
    fn drop_snapshot(&mut self) {
        self.drop_fetch();
        self.remains.extend(self.ready.take().and_then(|(_, machine)| machine.into_remains()));
    }

    /// Queues a state machine to be freed incrementally.
    pub(super) fn discard(&mut self, machine: Machine) {
        self.free_later(machine.into_remains());
    }

    /// Queues part of a state to be freed incrementally.
    #[inline]
    pub(super) fn free_later(&mut self, remains: Option<Remains>) {
        if let Some(remains) = remains {
            self.remains.push(remains);
        }
    }

    /// All data that remains to be freed when the replica is removed.
    pub(super) fn into_remains(mut self) -> Vec<Remains> {
        self.drop_snapshot();
        self.remains
    }

    /// Handles a request for a snapshot piece, or the reply to one.
    pub(super) fn on_message(
        &mut self,
        now: Instant,
        from: NodeId,
        group: GroupId,
        message: PeerMessage,
        broadcast: &mut Broadcast,
        sink: &mut Sink,
    ) {
        match message {
            PeerMessage::SnapshotPull { snapshot, mark, part, have, .. } => {
                let pull = serve::Pull { from, snapshot, mark, part };
                if self.serving.on_pull(now, pull, have) {
                    broadcast.note_copy(now, from);
                } else {
                    let message = PeerMessage::SnapshotGone { group, snapshot };
                    sink.push_back(Out::Bulk { to: from, message });
                }
            }
            PeerMessage::SnapshotPiece { snapshot, mark, rest, bytes, .. } => {
                // A late piece of another snapshot must not be mixed into this one.
                if let Some(fetch) = self.fetch.as_mut().filter(|fetch| fetch.snapshot() == snapshot) {
                    fetch.on_piece(now, from, mark, rest, bytes);
                    fetch.ask(now, sink);
                }
            }
            PeerMessage::SnapshotGone { snapshot, .. } => {
                let Some(fetch) = self.fetch.as_mut().filter(|fetch| fetch.snapshot() == snapshot) else {
                    return;
                };
                if fetch.on_gone(now, from) {
                    fetch.ask(now, sink);
                } else {
                    // The other sources are optional. The one that offered the snapshot has dropped it, and will offer
                    // another.
                    self.drop_fetch();
                    broadcast.snapshot_lost(now, snapshot);
                }
            }
            _ => {}
        }
    }

    /// Serves the next request with a piece of about `limit` bytes, and returns its size.
    pub(super) fn give(
        &mut self,
        now: Instant,
        group: GroupId,
        limit: usize,
        machine: &Machine,
        broadcast: &mut Broadcast,
        sink: &mut Sink,
    ) -> u64 {
        let Some((to, message)) = self.serving.make(group, limit, machine) else { return 0 };
        let bytes = match &message {
            PeerMessage::SnapshotPiece { bytes, .. } => bytes.len() as u64,
            PeerMessage::SnapshotGone { snapshot, .. } => {
                // Stop offering the dropped snapshot, or the receiver would request it forever.
                broadcast.snapshot_dropped(now, *snapshot);
                0
            }
            _ => 0,
        };
        sink.push_back(Out::Bulk { to, message });
        bytes
    }

    /// Whether there are pieces to restore or discarded states to free.
    pub(super) fn has_work(&self) -> bool {
        self.is_freeing() || self.arriving().is_some() && !self.must_wait
    }

    /// Whether pieces arrive faster than they are restored.
    pub(super) fn is_backlogged(&self) -> bool {
        self.fetch.as_deref().is_some_and(Fetch::is_backlogged)
    }

    /// Frees part of a discarded state, and restores the next received piece.
    pub(super) fn restore_piece(&mut self, now: Instant, broadcast: &mut Broadcast, sink: &mut Sink) {
        self.remains.pop_if(|remains| !remains.free(FREED_AT_ONCE));
        let Some(fetch) = self.fetch.as_mut().filter(|fetch| fetch.has_arrived() && !self.must_wait) else {
            return;
        };
        let snapshot = fetch.snapshot();
        match fetch.restore_piece() {
            Progress::Under => fetch.ask(now, sink),
            Progress::Whole => {
                // The digest covers the whole state, so it verifies the result whichever sources the pieces came from.
                if let Some(machine) = self.fetch.take().and_then(|fetch| fetch.finish().map(Box::new)) {
                    // The state is only set aside. The broadcast installs it with the entries after it (rule 4).
                    self.ready = Some((snapshot, machine));
                    broadcast.snapshot_fetched(now, snapshot);
                } else {
                    broadcast.snapshot_lost(now, snapshot);
                }
            }
            Progress::Unusable => {
                self.drop_fetch();
                broadcast.snapshot_lost(now, snapshot);
            }
        }
    }

    /// Replaces `old` with the fetched snapshot.
    ///
    /// # Panics
    /// If `snapshot` has not been fetched completely. The broadcast only asks to install fetched snapshots.
    pub(super) fn install(&mut self, snapshot: SnapshotId, old: &mut Machine) {
        let new = match self.ready.take() {
            Some((ready, machine)) if ready == snapshot => machine,
            _ => panic!("snapshot at {} is installed but was not fetched", snapshot.index),
        };
        self.replace(old, *new);
    }

    /// Replaces `old`, and queues it to be freed.
    pub(super) fn replace(&mut self, old: &mut Machine, new: Machine) {
        // Any snapshot that this replica serves is frozen in the old state.
        self.serving.forget();
        self.discard(std::mem::replace(old, new));
    }

    /// Repeats overdue requests, drops silent sources, and releases a shared snapshot that is no longer requested.
    pub(super) fn handle_timeout(
        &mut self,
        now: Instant,
        machine: &mut Machine,
        broadcast: &mut Broadcast,
        sink: &mut Sink,
    ) {
        self.serving.handle_timeout(now, machine);
        let Some(fetch) = self.fetch.as_mut().filter(|fetch| fetch.poll_timeout() <= now) else { return };
        if fetch.has_timed_out(now) {
            let snapshot = fetch.snapshot();
            self.drop_fetch();
            broadcast.snapshot_lost(now, snapshot);
        } else {
            fetch.ask(now, sink);
        }
    }

    /// When `handle_timeout` is due.
    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        let fetch = self.fetch.as_deref().map(Fetch::poll_timeout);
        self.serving.poll_timeout().into_iter().chain(fetch).min()
    }

    pub(super) fn freeze(&mut self, now: Instant, replica: &mut Replica, sink: &mut Sink) {
        let index = replica.broadcast.freezable();
        let Some(chain) = replica.broadcast.chain(index) else { return };
        // If this replica still holds the snapshot that it froze for the previous leader, reuse it, so that learners
        // keep the pieces they already have.
        let known = self.serving.helps();
        if let Some(snapshot) =
            known.filter(|known| (replica.broadcast.compacted()..=index).contains(&known.index))
            && replica.machine.is_frozen(snapshot)
        {
            self.serving.frozen(snapshot);
            return replica.broadcast.snapshot_frozen(now, snapshot);
        }
        self.serving.stop_helping(&mut replica.machine);
        let FrozenId { index: frozen, digest } = replica.machine.freeze(index);
        assert!(frozen == index, "the broadcast lets one frozen state go before it asks for another");
        let snapshot = SnapshotId { index, digest, chain };
        self.serving.frozen(snapshot);
        if replica.leads() && replica.id() != GroupId::DIRECTORY {
            // Followers rarely have applied beyond `index` yet, so most can freeze the same state.
            let to = replica.peers();
            let message = PeerMessage::SnapshotShare { group: replica.id(), snapshot };
            sink.push_back(Out::Broadcast { to: to.into(), message });
        }
        replica.broadcast.snapshot_frozen(now, snapshot);
    }

    pub(super) fn on_share(
        &mut self,
        now: Instant,
        replica: &mut Replica,
        from: NodeId,
        snapshot: SnapshotId,
    ) -> bool {
        let known = replica.replicas().contains(&from);
        // A leader freezes only for its own broadcast. A delayed request from its predecessor must not occupy the one
        // frozen state.
        if known && !replica.leads() {
            let applied = replica.broadcast.applied();
            self.serving.share(now, snapshot, applied, &mut replica.machine);
        }
        known
    }
}

const fn frozen_id(snapshot: SnapshotId) -> FrozenId {
    FrozenId { index: snapshot.index, digest: snapshot.digest }
}

/// Whether `machine`, applied up to `applied`, has exactly the state of `snapshot`.
fn is_at(machine: &Machine, applied: LogIndex, snapshot: SnapshotId) -> bool {
    // A replica that is past the index can still serve the snapshot if no later entry has changed its state.
    applied >= snapshot.index && machine.touched() <= snapshot.index && machine.digest() == snapshot.digest
}
