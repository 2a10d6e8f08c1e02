//! The giver's side: a frozen state, and who asks for what of it.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use haystack_wire::Instant;
use haystack_wire::ids::{GroupId, LogIndex, NodeId};
use haystack_wire::message::snapshot::Part;
use haystack_wire::message::{PeerMessage, SnapshotId};

use super::{Machine, frozen_id, is_at};
use crate::store::Chunk;

/// Questions that wait to be answered: those of several learners. Whoever is not heard asks again.
const PULLS_LIMIT: usize = 256;
/// A state that was frozen for a leader's learners is let go of when nobody asked for so long (judgement: as long as
/// a leader keeps its own).
const PATIENCE: Duration = Duration::from_secs(10);

/// A question.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Pull {
    pub(super) from: NodeId,
    pub(super) snapshot: SnapshotId,
    pub(super) mark: u64,
    pub(super) part: Part,
}

#[derive(Clone, Copy, Debug)]
struct Frozen {
    snapshot: SnapshotId,
    /// For a leader's learners: when it was last asked for. Else the broadcast says how long it is kept.
    helps: Option<Instant>,
}

/// What a replica gives.
#[derive(Debug, Default)]
pub(in crate::group) struct Giving {
    frozen: Option<Frozen>,
    /// The state that a leader wants frozen when this replica comes by it.
    coming: Option<SnapshotId>,
    pulls: VecDeque<Pull>,
    /// How many bytes others have of the snapshot: only those that ask now.
    pullers: BTreeMap<NodeId, u64>,
}

impl Giving {
    /// The state is frozen at the broadcast's wish, and may be asked for.
    pub(in crate::group) fn frozen(&mut self, snapshot: SnapshotId) {
        self.forget();
        self.frozen = Some(Frozen { snapshot, helps: None });
    }

    pub(super) fn served(&self, node: NodeId) -> u64 {
        self.pullers.get(&node).copied().unwrap_or_default()
    }

    /// Nothing is frozen any more. Who asked already is told so.
    pub(in crate::group) fn forget(&mut self) {
        *self = Self { pulls: std::mem::take(&mut self.pulls), ..Self::default() };
    }

    /// Lets this snapshot go, if it is the one that is frozen.
    pub(in crate::group) fn thaw(&mut self, snapshot: SnapshotId, machine: &mut Machine) {
        self.coming.take_if(|coming| *coming == snapshot);
        if self.frozen.is_some_and(|frozen| frozen.snapshot == snapshot) {
            self.forget();
            machine.thaw();
        }
    }

    /// Lets go of what is frozen for others' learners only: the replica needs to freeze another state, or leaves the
    /// view.
    pub(in crate::group) fn stop_helping(&mut self, machine: &mut Machine) {
        self.coming = None;
        if let Some(Frozen { snapshot, helps: Some(_) }) = self.frozen {
            self.thaw(snapshot, machine);
        }
    }

    /// What is frozen for others' learners.
    pub(in crate::group) fn helps(&self) -> Option<SnapshotId> {
        self.frozen.filter(|frozen| frozen.helps.is_some()).map(|frozen| frozen.snapshot)
    }

    /// A leader wants this state frozen here too.
    pub(in crate::group) fn share(
        &mut self,
        now: Instant,
        snapshot: SnapshotId,
        applied: LogIndex,
        machine: &mut Machine,
    ) {
        if self.frozen.is_some_and(|frozen| frozen.snapshot == snapshot) {
            return;
        }
        self.stop_helping(machine);
        if self.frozen.is_none() {
            self.coming = Some(snapshot);
            self.come_by(now, applied, machine);
        }
    }

    /// Whether a state is to be frozen once everything below `applied` is in it.
    pub(in crate::group) fn awaits(&self, applied: LogIndex) -> bool {
        self.coming.is_some_and(|coming| coming.index <= applied)
    }

    /// Everything below `applied` is in the state, and nothing else: freezes it if that is wanted.
    pub(in crate::group) fn come_by(&mut self, now: Instant, applied: LogIndex, machine: &mut Machine) {
        let Some(snapshot) = self.coming.take_if(|coming| coming.index <= applied) else { return };
        // A replica that is further already is not asked for it.
        if self.frozen.is_none() && is_at(machine, applied, snapshot) {
            machine.freeze(snapshot.index);
            self.frozen = Some(Frozen { snapshot, helps: Some(now) });
        }
    }

    /// Notes a question. False if the snapshot is not here.
    pub(super) fn on_pull(&mut self, now: Instant, pull: Pull, have: u64) -> bool {
        let Some(frozen) = self.frozen.as_mut().filter(|frozen| frozen.snapshot == pull.snapshot) else {
            return false;
        };
        frozen.helps = frozen.helps.map(|_| now);
        self.pullers.insert(pull.from, have);
        if self.pulls.len() < PULLS_LIMIT && !self.pulls.contains(&pull) {
            self.pulls.push_back(pull);
        }
        true
    }

    pub(super) fn next(&self) -> Option<NodeId> {
        self.pulls.front().map(|pull| pull.from)
    }

    /// Answers the next question.
    pub(super) fn make(
        &mut self,
        group: GroupId,
        limit: usize,
        machine: &Machine,
    ) -> Option<(NodeId, PeerMessage)> {
        let Pull { from, snapshot, mark, part } = self.pulls.pop_front()?;
        let here = self.frozen.is_some_and(|frozen| frozen.snapshot == snapshot);
        let piece = if here { machine.piece(frozen_id(snapshot), &part, limit) } else { Chunk::Gone };
        let message = match piece {
            Chunk::Bytes { bytes, rest } => PeerMessage::SnapshotPiece { group, snapshot, mark, rest, bytes },
            Chunk::Gone => {
                if here {
                    // Too much has changed since.
                    self.forget();
                }
                PeerMessage::SnapshotGone { group, snapshot }
            }
        };
        Some((from, message))
    }

    pub(super) fn handle_timeout(&mut self, now: Instant, machine: &mut Machine) {
        if self.poll_timeout().is_some_and(|at| at <= now) {
            self.stop_helping(machine);
        }
    }

    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        self.frozen?.helps.map(|used| used + PATIENCE)
    }
}
