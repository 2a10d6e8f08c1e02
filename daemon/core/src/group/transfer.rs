//! Snapshot transfer: giving parts of a frozen state, and fetching one.
//!
//! The leader freezes its state when somebody needs it, and asks the other replicas to freeze theirs when they come by
//! the same position, which costs them nothing. So all of them can be asked for different parts at the same time, and
//! the leader, which has other things to do, gives a share. None of them is needed but the one that offered the
//! snapshot: whoever has not got it, is slow or ends is left out.
//!
//! Pieces are not made when they are asked for, nor taken in when they arrive, but a few in every turn of the node
//! ([`Transfer::give`], [`Transfer::take_in`]), so that whatever else it has to do never waits for long.

mod fetch;
mod give;
#[cfg(test)]
mod tests;

use haystack_wire::Instant;
use haystack_wire::ids::{GroupId, LogIndex, NodeId};
use haystack_wire::message::{PeerMessage, SnapshotId};

use super::machine::{Machine, Shape};
use super::{Out, Sink};
use crate::broadcast::Broadcast;
use crate::store::{FrozenId, Remains};
use fetch::{Fetch, Progress};
use give::Giving;

/// Records and leaves of a state that nobody needs any more, freed in one turn: some tenths of a millisecond.
const FREED_AT_ONCE: usize = 2_000;

/// The snapshot transfers of one replica. One snapshot is frozen and one is fetched at a time.
#[derive(Debug, Default)]
pub(super) struct Transfer {
    giving: Giving,
    fetch: Option<Box<Fetch>>,
    ready: Option<(SnapshotId, Box<Machine>)>,
    /// States that were replaced or given up.
    remains: Vec<Remains>,
}

impl Transfer {
    /// Whom to ask for what.
    pub(super) const fn giving(&mut self) -> &mut Giving {
        &mut self.giving
    }

    /// How many bytes of the served snapshot `node` has.
    pub(super) fn served(&self, node: NodeId) -> u64 {
        self.giving.served(node)
    }

    /// Begins to fetch from `source`, and from `others` that may have the same, unless this very snapshot is on its way;
    /// true if it is at hand.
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
        if let Some(fetch) = self.fetch.as_mut().filter(|fetch| fetch.snapshot() == snapshot) {
            fetch.set_source(source);
            return false;
        }
        self.drop_fetch();
        if let Some((_, machine)) = self.ready.take() {
            self.bury(*machine);
        }
        let mut fetch = Fetch::new(now, shape, source, others, snapshot);
        fetch.ask(now, sink);
        self.fetch = Some(Box::new(fetch));
        false
    }

    fn drop_fetch(&mut self) {
        self.remains.extend(self.fetch.take().and_then(|fetch| fetch.into_remains()));
    }

    /// Frees a state little by little.
    pub(super) fn bury(&mut self, machine: Machine) {
        self.free_later(machine.into_remains());
    }

    /// The same for a part of a state.
    pub(super) fn free_later(&mut self, remains: Option<Remains>) {
        self.remains.extend(remains);
    }

    /// What is left of states, if the replica itself is let go of.
    pub(super) fn into_remains(mut self) -> Vec<Remains> {
        self.drop_fetch();
        if let Some((_, machine)) = self.ready.take() {
            self.bury(*machine);
        }
        self.remains
    }

    /// A part was asked for, or came.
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
                let pull = give::Pull { from, snapshot, mark, part };
                if self.giving.on_pull(now, pull, have) {
                    broadcast.note_copy(now, from);
                } else {
                    let message = PeerMessage::SnapshotGone { group, snapshot };
                    sink.push_back(Out::Bulk { to: from, message });
                }
            }
            PeerMessage::SnapshotPiece { snapshot, mark, rest, bytes, .. } => {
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
                    self.drop_fetch();
                    broadcast.snapshot_lost(now, snapshot);
                }
            }
            _ => {}
        }
    }

    /// Whose question is to be answered next.
    pub(super) fn next_puller(&self) -> Option<NodeId> {
        self.giving.next()
    }

    /// Answers the next question with a piece of about `limit` bytes; returns how many there are.
    pub(super) fn give(
        &mut self,
        now: Instant,
        group: GroupId,
        limit: usize,
        machine: &Machine,
        broadcast: &mut Broadcast,
        sink: &mut Sink,
    ) -> u64 {
        let Some((to, message)) = self.giving.make(group, limit, machine) else { return 0 };
        let bytes = match &message {
            PeerMessage::SnapshotPiece { bytes, .. } => bytes.len() as u64,
            PeerMessage::SnapshotGone { snapshot, .. } => {
                // Whoever fetches it would be sent to it again and again.
                broadcast.snapshot_dropped(now, *snapshot);
                0
            }
            _ => 0,
        };
        sink.push_back(Out::Bulk { to, message });
        bytes
    }

    /// Whether there is something to take in or to free.
    pub(super) fn has_work(&self) -> bool {
        !self.remains.is_empty() || self.fetch.as_deref().is_some_and(Fetch::has_arrived)
    }

    /// Takes the next piece into the state that is being collected, or frees some of an old one.
    pub(super) fn take_in(&mut self, now: Instant, broadcast: &mut Broadcast, sink: &mut Sink) {
        self.remains.pop_if(|remains| !remains.free(FREED_AT_ONCE));
        let Some(fetch) = self.fetch.as_mut().filter(|fetch| fetch.has_arrived()) else { return };
        let snapshot = fetch.snapshot();
        match fetch.take_in() {
            Progress::Under => fetch.ask(now, sink),
            Progress::Whole => {
                let machine = self.fetch.take().and_then(|fetch| fetch.finish().map(Box::new));
                if let Some(machine) = machine {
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

    /// The fetched state, when the broadcast installs it in the place of `old`.
    ///
    /// # Panics
    /// If it was not fetched: the broadcast installs nothing else.
    pub(super) fn install(&mut self, snapshot: SnapshotId, old: &mut Machine) {
        let new = match self.ready.take() {
            Some((ready, machine)) if ready == snapshot => machine,
            _ => panic!("snapshot at {} is installed but was not fetched", snapshot.index),
        };
        self.giving.forget();
        self.bury(std::mem::replace(old, *new));
    }

    /// Asks again, or gives silent replicas up; lets a state go that was frozen for others and that nobody asks for.
    pub(super) fn handle_timeout(
        &mut self,
        now: Instant,
        machine: &mut Machine,
        broadcast: &mut Broadcast,
        sink: &mut Sink,
    ) {
        self.giving.handle_timeout(now, machine);
        let Some(fetch) = self.fetch.as_mut().filter(|fetch| fetch.poll_timeout() <= now) else { return };
        if fetch.is_hopeless(now) {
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
        self.giving.poll_timeout().into_iter().chain(fetch).min()
    }
}

const fn frozen_id(snapshot: SnapshotId) -> FrozenId {
    FrozenId { index: snapshot.index, digest: snapshot.digest }
}

/// Whether the state at `snapshot` is the one that `machine` has now, everything below `applied` being in it.
fn is_at(machine: &Machine, applied: LogIndex, snapshot: SnapshotId) -> bool {
    applied >= snapshot.index && machine.touched() <= snapshot.index && machine.digest() == snapshot.digest
}
