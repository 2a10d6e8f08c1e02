//! Checks that each replica's view, ballots and log positions never decrease.

use std::collections::BTreeMap;

use haystack_core::broadcast::Role;
use haystack_core::group::Group;
use haystack_core::node::Node;
use haystack_wire::codec::decode_whole;
use haystack_wire::ids::{Ballot, ClusterId, GroupId, LogIndex, ViewId};
use haystack_wire::message::directory::Standing;
use haystack_wire::message::view::StopSign;

use super::references::ReferenceLogs;
use super::{Check, Violation, ensure};

#[derive(Clone, Copy, Debug, Default)]
struct Seen {
    view: ViewId,
    promised: Ballot,
    accepted_round: Ballot,
    decided: LogIndex,
    applied: LogIndex,
    /// The last ballot in which the replica was the leader.
    led: Ballot,
    leads: bool,
    /// Whether the start of the replica's view has been checked.
    is_start_checked: bool,
    stop: Option<LogIndex>,
    /// The last view in which the replica was a voter.
    voted: Option<ViewId>,
    /// Whether the replica entered a new view in its last loop iteration.
    entered: bool,
    /// The replica's state at the last check.
    fingerprint: Option<Fingerprint>,
}

/// Visiting all rows is slow, so a replica's collections are checked once per view and per this many entries.
const ROW_CHECK_PERIOD: u64 = 64;

/// The state that a replica's checks depend on. The checks are skipped while it is unchanged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Fingerprint {
    view: ViewId,
    votes: bool,
    is_emptied: bool,
    ballots: (Ballot, Ballot),
    positions: (LogIndex, LogIndex, LogIndex),
    role: Role,
}

impl Fingerprint {
    fn of(group: &Group) -> Self {
        let broadcast = group.broadcast();
        Self {
            view: group.view(),
            votes: group.votes(),
            is_emptied: group.is_emptied(),
            ballots: (broadcast.promised(), broadcast.accepted_round()),
            positions: (broadcast.len(), broadcast.decided(), broadcast.applied()),
            role: broadcast.role(),
        }
    }
}

/// Events observed in one loop iteration of a node.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ReplicaChanges {
    /// The node became the leader of a group.
    pub(crate) leads: bool,
    /// A group in which the node is the first to hold a new stop-sign.
    pub(crate) ends: Option<GroupId>,
    /// A group in which this node is the first replica to enter a new view.
    pub(crate) begins: Option<GroupId>,
}

/// The last observed state of one node's replicas.
#[derive(Debug, Default)]
pub(crate) struct Watch {
    /// Each replica's last observed state, in the order of `Node::groups`.
    groups: Vec<(GroupId, Seen)>,
    /// The last view in which the node voted, per group. A recreated replica must not vote in that view again.
    voted: BTreeMap<GroupId, ViewId>,
}

impl Watch {
    /// Checks a node's replicas after a loop iteration.
    pub(crate) fn check<'a>(
        &mut self,
        who: &str,
        groups: impl Iterator<Item = &'a Group>,
        references: &mut ReferenceLogs,
    ) -> Result<ReplicaChanges, Violation> {
        let mut changes = ReplicaChanges::default();
        let mut count = 0;
        for (at, group) in groups.enumerate() {
            count += 1;
            let fingerprint = Some(Fingerprint::of(group));
            if self
                .groups
                .get(at)
                .is_some_and(|(id, seen)| *id == group.id() && seen.fingerprint == fingerprint)
            {
                // Most groups are unchanged in most iterations.
                continue;
            }
            self.move_record(at, group);
            let seen = &mut self.groups[at].1;
            seen.fingerprint = fingerprint;
            if group.votes() && seen.voted != Some(group.view()) {
                seen.voted = Some(group.view());
                let before = self.voted.insert(group.id(), group.view());
                ensure!(
                    before.is_none_or(|before| before < group.view()),
                    Ballot,
                    "{who} votes in view {} of group {} again, without its promises",
                    group.view(),
                    group.id()
                );
            }
            changes.leads |= seen.advance(who, group)?;
            seen.compare(who, group, references, &mut changes)?;
        }
        self.groups.truncate(count);
        Ok(changes)
    }

    /// Makes `groups[at]` this group's record, by dropping the records of removed groups or inserting a new one. Resets
    /// the record if the replica was recreated.
    fn move_record(&mut self, at: usize, group: &Group) {
        let id = group.id();
        if self.groups.get(at).is_none_or(|(seen, _)| *seen != id) {
            match self.groups.iter().skip(at).position(|(seen, _)| *seen == id) {
                Some(gone) => drop(self.groups.drain(at..at + gone)),
                None => self.groups.insert(at, (id, Seen::default())),
            }
        }
        let seen = &mut self.groups[at].1;
        // Detect a replica that was dropped and recreated within one iteration, as a learner or in a later view.
        let comes = !group.votes() || group.view() > seen.view;
        let broadcast = group.broadcast();
        let same = group.view() == seen.view;
        if comes && (broadcast.decided() < seen.decided || (same && broadcast.promised() < seen.promised)) {
            *seen = Seen::default();
        }
    }
}

impl Seen {
    /// Checks that view, ballots and decided index have not decreased. Returns whether the replica became the leader.
    fn advance(&mut self, who: &str, group: &Group) -> Result<bool, Violation> {
        let id = group.id();
        let view = group.view();
        let broadcast = group.broadcast();
        self.entered = self.view != view;
        if self.entered {
            ensure!(
                view > self.view,
                Configuration,
                "{who} of group {id} went back from view {} to {view}",
                self.view
            );
            // Ballots restart in each view, whereas log indexes continue.
            let Self { decided, applied, voted, fingerprint, .. } = *self;
            *self = Self { view, decided, applied, voted, fingerprint, entered: true, ..Self::default() };
        }
        let promised = broadcast.promised();
        let accepted = broadcast.accepted_round();
        ensure!(
            promised >= self.promised && accepted >= self.accepted_round,
            Ballot,
            "{who} of group {id} went back from {:?}/{:?} to {promised:?}/{accepted:?}",
            self.promised,
            self.accepted_round
        );
        ensure!(
            broadcast.decided() >= self.decided,
            Log,
            "{who} of group {id} decided {} and now only {}",
            self.decided,
            broadcast.decided()
        );
        let leading = match broadcast.role() {
            Role::Leader { ballot, .. } => Some(ballot),
            Role::Follower { .. } => None,
        };
        let mut begun = false;
        if let Some(ballot) = leading {
            let again = ballot < self.led || (ballot == self.led && !self.leads);
            ensure!(!again, Ballot, "{who} of group {id} leads with {ballot:?} after {:?}", self.led);
            begun = ballot != self.led;
            self.led = ballot;
        }
        self.leads = leading.is_some();
        self.promised = promised;
        self.accepted_round = accepted;
        self.decided = broadcast.decided();
        Ok(begun)
    }

    /// Compares the replica's view and state with those of the other replicas.
    fn compare(
        &mut self,
        who: &str,
        group: &Group,
        references: &mut ReferenceLogs,
        changes: &mut ReplicaChanges,
    ) -> Check {
        let id = group.id();
        let view = group.view();
        let broadcast = group.broadcast();
        let applied = broadcast.applied();
        if !self.is_start_checked && group.votes() && applied >= broadcast.view_start() {
            self.is_start_checked = true;
            let new = references.views(id).is_none_or(|tally| tally.view(view).is_none());
            references.began(who, &group.began())?;
            changes.begins = changes.begins.or(new.then_some(id));
        }
        if let Some(stop) = broadcast.stop_index().filter(|stop| self.stop != Some(*stop))
            && let Some(entry) = broadcast.entry(stop)
            && let Ok(sign) = decode_whole::<StopSign>(&entry.copied().body, "stop-sign")
        {
            self.stop = Some(stop);
            let new = references.views_mut(id).ends(crate::clock::time(), view, stop, sign);
            changes.ends = changes.ends.or(new.then_some(id));
        }
        if let Some(tally) = references.views(id) {
            tally.check(who, group)?;
        }
        if group.is_emptied() {
            ensure!(!group.leads(), Apply, "{who} leads group {id} without its state");
            // The snapshot may be older than the state that was freed.
            self.applied = LogIndex::ZERO;
        } else if applied != self.applied || self.entered {
            ensure!(
                applied >= self.applied,
                Apply,
                "{who} of group {id} applied {} and now only {applied}",
                self.applied
            );
            let checks_rows =
                self.entered || applied.0 / ROW_CHECK_PERIOD != self.applied.0 / ROW_CHECK_PERIOD;
            self.applied = applied;
            if group.store().is_some_and(|store| store.watches().may_have_tears()) {
                references.torn_at.get_or_insert_with(crate::clock::time);
            }
            if let Some(reference) = references.get(id) {
                reference.has_state(who, view, applied, group.machine().digest())?;
                if let Some(store) = group.store().filter(|it| checks_rows || it.keys().is_flushing()) {
                    reference.model.check_flushed(who, store, applied)?;
                }
                if let Some(store) = group.store().filter(|_| checks_rows) {
                    reference.model.check_collections(who, store, applied)?;
                    ensure!(store.rows().has_exact_totals(), Memory, "{who} has miscounted its caches");
                }
            }
        }
        Ok(())
    }
}

/// Checks that at most one cluster is bootstrapped.
#[derive(Debug, Default)]
pub(crate) struct Clusters {
    founded: Option<ClusterId>,
}

impl Clusters {
    /// Checks the node's cluster ID, once it has one.
    pub(crate) fn check(&mut self, who: &str, node: &Node) -> Check {
        let cluster = match node.map() {
            Some(map) => Some(map.cluster),
            None if node.standing() != Standing::Founding => node.cluster(),
            None => None,
        };
        cluster.map_or(Ok(()), |cluster| self.note(who, cluster))
    }

    /// Records that a node has joined `cluster` or persisted its ID, and checks that no other cluster was seen. A
    /// bootstrap that crashes before persisting the ID does not count, because no peer has learned of it.
    pub(crate) fn note(&mut self, who: &str, cluster: ClusterId) -> Check {
        let first = *self.founded.get_or_insert(cluster);
        ensure!(
            first == cluster,
            Founding,
            "{who} belongs to {cluster}, but {first} was already bootstrapped"
        );
        Ok(())
    }
}
