//! Snapshots for replicas that need compacted entries.

use haystack_instrument::mutation::mutate;
use haystack_wire::Instant;
use haystack_wire::ids::{Ballot, LogIndex, NodeId};
use haystack_wire::message::SnapshotId;

use super::log::Log;
use super::stream::Flow;
use super::types::{Limits, Output};
use super::{Broadcast, Part};

/// The state of outgoing and incoming snapshots.
#[derive(Debug, Default)]
pub(super) struct Snapshots {
    /// The applied index of the pending `Freeze` request.
    freezing: Option<LogIndex>,
    frozen: Option<Frozen>,
    /// The index from which the log is kept for learners that fetch a shared snapshot.
    shared: Option<LogIndex>,
    /// Pulls that wait for a snapshot: at most one per peer.
    pulls: Vec<(usize, Ballot, LogIndex)>,
    /// The source and ID of the snapshot being fetched.
    wanted: Option<(NodeId, SnapshotId)>,
    /// A fetched snapshot that is not installed yet.
    fetched: Option<SnapshotId>,
}

#[derive(Clone, Copy, Debug)]
struct Frozen {
    id: SnapshotId,
    /// When the snapshot was last offered or requested.
    used: Instant,
}

impl Snapshots {
    pub(super) const fn fetched(&self) -> Option<SnapshotId> {
        self.fetched
    }

    /// Postpones the expiry of a snapshot that is still in use.
    pub(super) fn touch(&mut self, now: Instant) {
        if let Some(frozen) = &mut self.frozen {
            frozen.used = now;
        }
    }

    /// Drops the pending Pulls of peers with index `first` or higher.
    pub(super) fn forget_pulls(&mut self, first: usize) {
        self.pulls.retain(|(peer, ..)| *peer < first);
    }

    /// Cancels the fetch at the end of a view. A complete snapshot is kept.
    pub(super) fn forget_wanted(&mut self) {
        self.wanted = None;
    }

    pub(super) fn remember_pull(&mut self, peer: usize, ballot: Ballot, from: LogIndex) {
        self.pulls.retain(|(waiting, ..)| *waiting != peer);
        self.pulls.push((peer, ballot, from));
    }

    pub(super) fn poll_timeout(&self, limits: &Limits) -> Option<Instant> {
        self.frozen.map(|frozen| frozen.used + limits.timeout)
    }

    /// The frozen snapshot, if `log` still holds all entries after it, including any stop-sign.
    fn usable(&self, log: &Log) -> Option<SnapshotId> {
        let id = self.frozen?.id;
        // The receiver continues from the log at the snapshot's index, and must find the stop-sign there to learn that
        // the view has ended.
        (id.index >= log.start() && log.stop().is_none_or(|stop| id.index <= stop)).then_some(id)
    }

    /// The first log index that snapshot transfers still need.
    pub(super) fn hold(&self) -> Option<LogIndex> {
        let frozen = self.frozen.map(|frozen| frozen.id.index);
        self.freezing.into_iter().chain(frozen).chain(self.shared).min()
    }
}

impl Broadcast {
    /// Retains the log from index `from`, within the size limits. If this replica becomes leader, learners that are
    /// fetching a shared snapshot can then catch up from the log without starting over.
    pub const fn share(&mut self, from: Option<LogIndex>) {
        self.snapshots.shared = from;
    }

    /// Records that the entries below `index` are applied, and compacts them except for a tail (see [`super::Limits`]).
    ///
    /// # Panics
    /// If `index` is not decided.
    pub fn applied_to(&mut self, index: LogIndex) {
        assert!(index <= self.decided, "only what is decided is applied");
        self.applied = self.applied.max(index);
        self.compact(self.tails.busy);
        self.settle(self.clock);
    }

    /// As leader, releases a snapshot that no peer is fetching, once many entries follow it. Another receiver would
    /// start with much of the transfer budget already spent.
    pub fn release_old_snapshot(&mut self) {
        let is_old =
            |frozen: Frozen| self.log.weight_between(frozen.id.index, self.applied) > self.tails.transfer / 8;
        if matches!(self.part, Part::Leader(_))
            && self.snapshots.frozen.is_some_and(is_old)
            && !self.frozen_in_use()
        {
            self.thaw();
        }
    }

    /// Returns the frozen snapshot if it is usable and its index is at least `least`. Otherwise requests a new snapshot and
    /// returns `None`.
    pub(super) fn offer_snapshot(&mut self, now: Instant, least: LogIndex) -> Option<SnapshotId> {
        if let Some(id) = self.snapshots.usable(&self.log).filter(|id| id.index >= least) {
            self.snapshots.touch(now);
            return Some(id);
        }
        self.request_freeze();
        None
    }

    /// The index that a snapshot taken now would have. A snapshot never includes the stop-sign: that entry changes no
    /// state, and the receiver must find it in the log.
    pub fn freezable(&self) -> LogIndex {
        self.log.stop().map_or(self.applied, |stop| stop.min(self.applied))
    }

    /// Requests a snapshot. Only one exists at a time, so a new request never aborts a running transfer.
    fn request_freeze(&mut self) {
        if self.snapshots.freezing.is_some() || self.frozen_in_use() {
            return;
        }
        self.thaw();
        // This keeps the log from that index on, so that the snapshot is still usable when it is ready.
        self.snapshots.freezing = Some(self.freezable());
        self.outputs.push_back(Output::Freeze);
    }

    fn frozen_in_use(&self) -> bool {
        let (Part::Leader(leader), Some(frozen)) = (&self.part, self.snapshots.frozen) else { return false };
        leader.peers.iter().any(|peer| match &peer.flow {
            Flow::Open(stream) => {
                stream.snapshot() == Some(frozen.id) && stream.confirmed >= self.log.start()
            }
            _ => false,
        })
    }

    /// Releases the frozen snapshot. Its receivers wait for a new one.
    pub(super) fn thaw(&mut self) {
        let Some(frozen) = self.snapshots.frozen.take() else { return };
        self.counters.thawed += 1;
        self.outputs.push_back(Output::Thaw { snapshot: frozen.id });
        let Part::Leader(leader) = &mut self.part else { return };
        for peer in &mut leader.peers {
            if let Flow::Open(stream) = &peer.flow
                && stream.snapshot() == Some(frozen.id)
            {
                // This Sync cannot complete without its snapshot. It was only staged, so nothing is lost.
                peer.flow = Flow::Waiting;
            }
        }
    }

    /// Completes [`Output::Freeze`]: the state at `snapshot.index` can now be read in chunks. An older snapshot is
    /// acceptable if the log still holds all entries after it. A snapshot that is no longer needed or usable is
    /// released with [`Output::Thaw`].
    ///
    /// # Panics
    /// If the snapshot is not of this replica's log.
    pub fn snapshot_frozen(&mut self, now: Instant, snapshot: SnapshotId) {
        assert!(snapshot.index <= self.applied, "a snapshot holds what is applied");
        if let Some(chain) = self.log.chain(snapshot.index) {
            assert!(chain == snapshot.chain, "a snapshot carries the chain of its log");
        }
        if self.snapshots.freezing.take().is_none() {
            // The request was cancelled, as when a snapshot has replaced the state meanwhile.
            self.outputs.push_back(Output::Thaw { snapshot });
            return;
        }
        self.snapshots.frozen = Some(Frozen { id: snapshot, used: now });
        // The log's size limit may have compacted entries after the snapshot while it was being frozen.
        if self.snapshots.usable(&self.log).is_none() {
            self.thaw();
        }
        for (peer, ballot, from) in std::mem::take(&mut self.snapshots.pulls) {
            // This checks the promise again, which may have changed during the wait.
            self.on_pull(now, peer, ballot, from);
        }
        for peer in 0..self.peers.len() {
            // A silent follower would only keep the snapshot and its log in memory. It is planned when it answers.
            if let Part::Leader(leader) = &self.part
                && matches!(leader.peers[peer].flow, Flow::Waiting)
                && now.saturating_since(leader.peers[peer].heard) < self.limits.timeout
            {
                self.plan(now, peer);
            }
        }
        self.settle(now);
    }

    /// Reports that the state machine has dropped `snapshot`. It is no longer offered, and its receivers wait for a new
    /// Sync.
    pub fn snapshot_dropped(&mut self, now: Instant, snapshot: SnapshotId) {
        if self.snapshots.frozen.is_some_and(|frozen| frozen.id == snapshot) {
            self.thaw();
        }
        self.settle(now);
    }

    /// Starts fetching the snapshot that a Sync or an adoption needs, with the peer `from` as the source.
    pub(super) fn want(&mut self, from: NodeId, snapshot: SnapshotId) {
        if self.snapshots.fetched == Some(snapshot) || self.snapshots.wanted == Some((from, snapshot)) {
            return;
        }
        // Only one snapshot is kept, so the new fetch discards a finished one. No Sync may count on that any more.
        self.snapshots.fetched = None;
        self.snapshots.wanted = Some((from, snapshot));
        self.outputs.push_back(Output::Fetch { from, snapshot });
    }

    /// Reports that `snapshot` is fetched and verified. It is installed only as part of its Sync or adoption (rule 4).
    pub fn snapshot_fetched(&mut self, now: Instant, snapshot: SnapshotId) {
        if self.snapshots.wanted.is_none_or(|(_, wanted)| wanted != snapshot) {
            // A later Sync or a new view has replaced the request.
            self.counters.drop_repeated += 1;
            return;
        }
        self.snapshots.wanted = None;
        self.snapshots.fetched = Some(snapshot);
        mutate!(self, SnapshotOutsideSync if snapshot.index > self.decided => self.install(snapshot));
        // Installing the snapshot alone would discard log entries that this replica has acknowledged, before the
        // entries that replace them have arrived.
        self.complete_sync();
        self.complete_adoption(now);
        self.settle(now);
    }

    /// Reports that fetching or verifying `snapshot` failed. The next chunk of the Sync or adoption restarts the fetch,
    /// or names a newer snapshot.
    pub fn snapshot_lost(&mut self, now: Instant, snapshot: SnapshotId) {
        self.snapshots.wanted.take_if(|(_, wanted)| *wanted == snapshot);
        self.snapshots.fetched.take_if(|fetched| *fetched == snapshot);
        self.settle(now);
    }

    /// Gives up the snapshots of a state that is about to be replaced or freed.
    pub(super) fn forget_state(&mut self) {
        self.thaw();
        self.snapshots.freezing = None;
    }

    /// Resets the log and the state machine to `snapshot`, as part of [`Self::commit`].
    pub(super) fn install(&mut self, snapshot: SnapshotId) {
        self.forget_state();
        self.is_emptied = false;
        self.snapshots.fetched = None;
        // Pending Decided and Freeze outputs refer to the replaced log.
        self.outputs.retain(|output| !matches!(output, Output::Decided { .. } | Output::Freeze));
        self.log.reset(snapshot.index, snapshot.chain);
        self.note_replaced();
        // A snapshot holds only applied entries, so everything below its index is decided.
        self.applied = snapshot.index;
        self.decided = snapshot.index;
        self.outputs.push_back(Output::Install { snapshot });
    }

    /// Releases an idle frozen snapshot.
    pub(super) fn snapshot_timeout(&mut self, now: Instant) {
        let Some(frozen) = self.snapshots.frozen else { return };
        if now.saturating_since(frozen.used) < self.limits.timeout {
            return;
        }
        self.thaw();
    }
}
