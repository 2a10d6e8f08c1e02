//! Lets a replica free its state machine to make room for a snapshot (daemon/core/src/group/emptying.rs).
//!
//! An *emptied* replica keeps its promise and its log, and reports both truthfully. Until it installs a snapshot, it takes no
//! entries and learns no decisions, which to rules 1 to 10 is only message loss. Its log lacks decided entries, so no
//! candidate adopts it (rule 2), and no peer ever needs its state.

use haystack_wire::Instant;
use haystack_wire::ids::LogIndex;
use haystack_wire::message::broadcast::BroadcastMessage;
use haystack_wire::message::{COUNTER_LIMIT, SnapshotId};

use super::follower::Follower;
use super::stream::Flow;
use super::{Broadcast, Part};

/// The position in a follower's Pull that asks for a snapshot. It lies beyond every Sync.
pub(super) const SNAPSHOT_NEEDED: LogIndex = LogIndex(COUNTER_LIMIT);

impl Broadcast {
    /// Whether the state machine was freed, so that it does not hold the entries below [`Self::applied`].
    pub const fn is_emptied(&self) -> bool {
        self.is_emptied
    }

    /// Asks to free the state machine while `snapshot` is fetched. If this returns true, the caller drains the outputs and
    /// then frees it. The replica may instead find that it needs no snapshot, and decide the entries in its own log.
    pub fn free_state(&mut self, now: Instant, snapshot: SnapshotId) -> bool {
        let awaited = match &self.part {
            Part::Follower(follower) => follower.staged_snapshot(),
            Part::Candidate(candidate) => candidate.staged_snapshot(),
            Part::Leader(_) => None,
        };
        // Unapplied entries may hold a split, whose new group needs this state.
        if awaited != Some(snapshot) || snapshot.index <= self.decided || self.applied < self.decided {
            return false;
        }
        // A candidate leaves the election to its source, which needs no transfer.
        self.step_down(now);
        if self.log.chain(snapshot.index) == Some(snapshot.chain) {
            // This log holds everything that the snapshot does, so a candidate may yet adopt it, and need the state. The
            // hash also proves that those entries are decided, so the Sync can start again without its snapshot.
            self.part = Part::Follower(Follower::default());
            self.set_decided(snapshot.index);
            self.counters.snapshots_avoided += 1;
            return false;
        }
        self.forget_state();
        self.snapshots.forget_pulls(0);
        self.is_emptied = true;
        self.counters.evicted += 1;
        true
    }

    /// Tells the leader that entries alone cannot bring this replica up to date.
    pub(super) fn ask_for_snapshot(&mut self) {
        let ballot = self.promised;
        self.send(ballot.node, BroadcastMessage::Pull { ballot, from: SNAPSHOT_NEEDED });
    }

    /// Plans a snapshot for an emptied follower, even if the log still has the entries that it lacks.
    pub(super) fn follower_emptied(&mut self, now: Instant, peer: usize) {
        let Part::Leader(leader) = &mut self.part else { return };
        let follower = &mut leader.peers[peer];
        follower.is_emptied = true;
        if !matches!(&follower.flow, Flow::Open(stream) if stream.on_snapshot()) {
            self.counters.snapshots_requested += 1;
            self.plan(now, peer);
        }
    }
}
