//! View changes and learners.

use std::time::Duration;

use haystack_instrument::mutation::{mutate, mutated};
use haystack_wire::Instant;
use haystack_wire::ids::{Ballot, LogIndex, NodeId};

use super::follower::Follower;
use super::leader::Peer;
use super::stream::Flow;
use super::{Broadcast, Part};

/// Returns whether `me` is a voter, and the other voters, sorted.
pub(super) fn voting_peers(me: NodeId, replicas: &[NodeId]) -> (bool, Vec<NodeId>) {
    let mut others: Vec<NodeId> = replicas.iter().copied().filter(|replica| *replica != me).collect();
    others.sort_unstable();
    others.dedup();
    (replicas.contains(&me), others)
}

impl Broadcast {
    /// Switches to a later view, whose log begins at index `start` with chain hash `chain`.
    ///
    /// If the local log has that hash at `start`, it is decided up to there. Otherwise its undecided suffix may come
    /// from a deposed leader and is dropped. This is safe because a majority of the new view has the whole log.
    ///
    /// The caller must drain the outputs first.
    pub fn enter(&mut self, now: Instant, replicas: &[NodeId], start: LogIndex, chain: u64) {
        assert!(self.outputs.is_empty(), "outputs must be drained before a view change");
        // The hash covers every entry below `start`, so a match proves that this is the log which the old view decided.
        let whole = self.log.chain(start) == Some(chain) && !mutated!(self, ViewDropsTail);
        let end = if whole { start } else { self.decided };
        mutate!(self, ViewKeepsTail => let end = self.len().min(start).max(self.decided));
        assert!(end >= self.decided, "what a view has decided is in the next one");
        self.truncate(end);
        self.log.begin_view(start);
        self.note_new_view();
        (self.votes, self.peers) = voting_peers(self.me, replicas);
        self.voters = self.peers.len();
        // Ballots start again in each view. That is safe because messages name their view, and those of other views
        // never get here.
        self.promised = Ballot::default();
        self.accepted_round = Ballot::default();
        self.forget_lease();
        self.part = Part::Follower(Follower::default());
        self.nacks.clear();
        // A pending Pull names its peer by position and a fetch serves a Sync, both of which belong to the old view.
        self.snapshots.forget_pulls(0);
        self.snapshots.forget_wanted();
        self.counters.views += 1;
        self.counters.views_behind += u64::from(!whole);
        self.set_decided(if whole { start } else { self.decided });
        self.settle(now);
    }

    /// Starts a new replica's log at `start`. Its state machine already holds all earlier entries.
    pub fn begin_at(&mut self, start: LogIndex, chain: u64) {
        assert!(self.is_empty(), "only an empty log can be given a start index");
        self.reset_log(start, chain);
    }

    /// Marks the whole local log as decided. Only for forced recovery, since it bypasses rule 7. An emptied replica
    /// continues with an empty state.
    pub fn decide_all(&mut self, now: Instant) {
        if std::mem::take(&mut self.is_emptied) {
            // The entries would apply to a state that is gone.
            self.decided = self.len();
            self.applied = self.len();
        }
        self.set_decided(self.len());
        self.settle(now);
    }

    /// Empties the log and restarts it at `start`, which is at or beyond its current end. All existing entries must
    /// already be applied.
    pub fn leap(&mut self, start: LogIndex, chain: u64) {
        assert!(
            self.applied == self.len() && start >= self.len(),
            "a log leaps from its applied end, and ahead"
        );
        self.thaw();
        self.reset_log(start, chain);
    }

    /// Replaces the log with an empty one at `start`, below which everything is decided and applied.
    fn reset_log(&mut self, start: LogIndex, chain: u64) {
        self.log.reset(start, chain);
        self.note_replaced();
        self.decided = start;
        self.applied = start;
    }

    /// Whether this replica is a voter, and holds its state and all entries decided in earlier views.
    pub fn can_lead(&self) -> bool {
        // A candidate adopts its own log if no promiser has a better one. Without the earlier views' entries, it would
        // then write over their indexes.
        self.votes && !self.is_emptied && (self.len() >= self.log.base() || mutated!(self, LeadWithoutState))
    }

    /// Where the view's own entries begin.
    pub const fn view_start(&self) -> LogIndex {
        self.log.base()
    }

    /// Replaces the leader's set of learners.
    pub fn set_learners(&mut self, now: Instant, learners: &[NodeId]) {
        let Part::Leader(leader) = &mut self.part else { return };
        if self.peers[self.voters..] == *learners {
            return;
        }
        // Only the learners are replaced. The voters keep their positions, which the count of a majority relies on.
        let before = self.peers.split_off(self.voters);
        let mut known: Vec<(NodeId, Peer)> =
            before.into_iter().zip(leader.peers.split_off(self.voters)).collect();
        for node in learners.iter().filter(|node| **node != self.me) {
            if self.peers.contains(node) {
                continue;
            }
            let at = known.iter().position(|(other, _)| other == node);
            // A remaining learner keeps its progress, so that its copy does not restart.
            let peer = at.map(|at| known.swap_remove(at).1).unwrap_or_else(|| {
                let mut peer = Peer::new(now, None, &self.limits);
                peer.retry.hasten(now);
                peer
            });
            self.peers.push(*node);
            leader.peers.push(peer);
        }
        self.snapshots.forget_pulls(self.voters);
    }

    /// This leader's learners.
    pub fn learners(&self) -> &[NodeId] {
        &self.peers[self.voters..]
    }

    pub(super) fn forget_learners(&mut self) {
        self.peers.truncate(self.voters);
        self.snapshots.forget_pulls(self.voters);
    }

    /// The log length that a follower or learner has acknowledged in this leader's ballot.
    pub fn accepted_by(&self, node: NodeId) -> Option<LogIndex> {
        let Part::Leader(leader) = &self.part else { return None };
        if node == self.me {
            mutate!(self, OwnCopyUnsynced => return Some(self.len()));
            // Closing a view relies on this copy as on any other, so it counts only as far as it is on disk.
            return self.synced_len();
        }
        leader.peers[self.peer(node)?].acked
    }

    /// Probes `node` for its progress. A learner that was silent for `timeout` may have discarded its state, so its
    /// catch-up restarts.
    pub fn probe_progress(&mut self, now: Instant, node: NodeId, timeout: Duration) {
        let Some(at) = self.peer(node) else { return };
        let Part::Leader(leader) = &mut self.part else { return };
        let peer = &mut leader.peers[at];
        // Only a learner is reset, since only a learner may return with an empty log in the same view.
        if at >= self.voters && now.saturating_since(peer.heard) >= timeout {
            *peer = Peer::new(now, None, &self.limits);
            peer.retry.hasten(now);
            self.counters.learners_renewed += 1;
        } else if let Flow::Open(stream) = &mut peer.flow {
            stream.announce();
        }
    }

    /// The weight of the decided entries that `node` lacks, or `None` if it needs a snapshot or was silent for
    /// `timeout`. Undecided entries are excluded, since every follower lags on those under load.
    pub fn lacks(&self, now: Instant, node: NodeId, timeout: Duration) -> Option<u64> {
        let Part::Leader(leader) = &self.part else { return None };
        if node == self.me {
            return Some(0);
        }
        let peer = &leader.peers[self.peer(node)?];
        if now.saturating_since(peer.heard) >= timeout {
            return None;
        }
        let Flow::Open(_) = &peer.flow else { return None };
        let acked = peer.acked.filter(|acked| *acked >= self.log.start())?;
        Some(self.log.weight_between(acked, self.decided))
    }
}
