//! The source of a snapshot: the frozen state and the pending requests for its parts.

use std::collections::VecDeque;
use std::time::Duration;

use haystack_wire::Instant;
use haystack_wire::ids::{GroupId, LogIndex, NodeId};
use haystack_wire::message::snapshot::Part;
use haystack_wire::message::{PeerMessage, SnapshotId};
use haystack_wire::sorted::SortedMap;

use super::{Machine, frozen_id, is_at};
use crate::store::Chunk;

/// Maximum queued requests, enough for several learners. Dropped requests are retried.
const PULLS_LIMIT: usize = 256;
/// A follower releases a shared snapshot after this long without a request, as the leader does.
const TIMEOUT: Duration = Duration::from_secs(10);

/// A request for a part.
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
    /// When a piece was last requested, if this follower froze the snapshot at the leader's request. `None` if the
    /// local broadcast asked for the snapshot, and so decides when to release it.
    helps: Option<Instant>,
}

#[derive(Debug, Default)]
pub(in crate::group) struct Serving {
    frozen: Option<Frozen>,
    /// A snapshot that the leader has asked this replica to freeze once it has applied the log up to the snapshot's
    /// index.
    coming: Option<SnapshotId>,
    pulls: VecDeque<Pull>,
    /// Bytes that each current receiver already has.
    pullers: SortedMap<NodeId, u64>,
}

impl Serving {
    /// Starts serving a snapshot that was frozen for replication.
    pub(in crate::group) fn frozen(&mut self, snapshot: SnapshotId) {
        self.forget();
        self.frozen = Some(Frozen { snapshot, helps: None });
    }

    /// How many bytes of the served snapshot `node` has received so far.
    pub(in crate::group) fn served(&self, node: NodeId) -> u64 {
        self.pullers.get(&node).copied().unwrap_or_default()
    }

    /// Forgets the snapshot. Queued requests get `SnapshotGone`.
    pub(in crate::group) fn forget(&mut self) {
        *self = Self { pulls: std::mem::take(&mut self.pulls), ..Self::default() };
    }

    /// Releases `snapshot` if it is the frozen one.
    pub(in crate::group) fn thaw(&mut self, snapshot: SnapshotId, machine: &mut Machine) {
        self.coming.take_if(|coming| *coming == snapshot);
        if self.frozen.is_some_and(|frozen| frozen.snapshot == snapshot) {
            self.forget();
            machine.thaw();
        }
    }

    /// Releases any snapshot that was frozen at the leader's request. Called before freezing another snapshot or
    /// leaving the view.
    pub(in crate::group) fn stop_helping(&mut self, machine: &mut Machine) {
        self.coming = None;
        if let Some(Frozen { snapshot, helps: Some(_) }) = self.frozen {
            self.thaw(snapshot, machine);
        }
    }

    /// The snapshot that this replica froze at the leader's request, if any.
    pub(in crate::group) fn helps(&self) -> Option<SnapshotId> {
        self.frozen.filter(|frozen| frozen.helps.is_some()).map(|frozen| frozen.snapshot)
    }

    /// Handles the leader's request to freeze `snapshot` here too.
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
        // A snapshot that the local broadcast has asked for takes precedence, since a peer depends on it.
        if self.frozen.is_none() {
            self.coming = Some(snapshot);
            self.freeze_if_due(now, applied, machine);
        }
    }

    /// Whether a requested freeze is due at the applied index `applied`.
    pub(in crate::group) fn awaits(&self, applied: LogIndex) -> bool {
        self.coming.is_some_and(|coming| coming.index <= applied)
    }

    /// Performs the requested freeze if it is due at the applied index `applied`.
    pub(in crate::group) fn freeze_if_due(&mut self, now: Instant, applied: LogIndex, machine: &mut Machine) {
        let Some(snapshot) = self.coming.take_if(|coming| coming.index <= applied) else { return };
        // A replica whose state has already moved on cannot serve this snapshot.
        if self.frozen.is_none() && is_at(machine, applied, snapshot) {
            machine.freeze(snapshot.index);
            self.frozen = Some(Frozen { snapshot, helps: Some(now) });
        }
    }

    /// Queues a request. Returns false if the snapshot is not frozen here.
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

    /// The node whose request is served next.
    pub(in crate::group) fn next_puller(&self) -> Option<NodeId> {
        self.pulls.front().map(|pull| pull.from)
    }

    /// Builds the reply to the oldest request.
    pub(super) fn make(
        &mut self,
        group: GroupId,
        limit: usize,
        machine: &Machine,
    ) -> Option<(NodeId, PeerMessage)> {
        let Pull { from, snapshot, mark, part } = self.pulls.pop_front()?;
        // The snapshot may have been released while the request was queued, and the live state is no substitute.
        let here = self.frozen.is_some_and(|frozen| frozen.snapshot == snapshot);
        let piece = if here { machine.piece(frozen_id(snapshot), &part, limit) } else { Chunk::Gone };
        let message = match piece {
            Chunk::Bytes { bytes, rest } => PeerMessage::SnapshotPiece { group, snapshot, mark, rest, bytes },
            Chunk::Gone => {
                if here {
                    // The store dropped the snapshot because too much has changed since the freeze.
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
        self.frozen?.helps.map(|used| used + TIMEOUT)
    }
}
