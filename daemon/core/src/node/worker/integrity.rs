//! Schedules digest comparisons, and gets discarded replicas rebuilt.
//!
//! A voter that discards its replica, because it diverged or its checkpoint is damaged, has forgotten its promises and
//! may not vote in that view again. It counts as *vacant* until the leader starts a new view, which the voter joins
//! with an empty replica.
//!

use std::time::Duration;

use haystack_wire::Instant;
use haystack_wire::ids::{GroupId, LogIndex, NodeId, ViewId};
use haystack_wire::message::PeerMessage;
use haystack_wire::message::view::ViewStart;
use haystack_wire::sorted::{SortedMap, SortedSet};

use super::Worker;
use crate::group::{Out, Trouble};

const AUDIT_PERIOD: Duration = Duration::from_secs(5);
/// An idle group's digests are compared only once in this many audit rounds. Idle groups are not skipped entirely,
/// since a replica may have restarted with a different state.
const IDLE_ROUNDS: u64 = 12;

#[derive(Debug, Default)]
pub(super) struct Integrity {
    next_audit: Instant,
    rounds: u64,
    /// For each group's newest view, the voters that have reported the loss of their replica.
    vacant: SortedMap<GroupId, (ViewId, SortedSet<NodeId>)>,
}

impl Worker {
    pub(super) fn check_integrity(&mut self, now: Instant) {
        for ViewStart { group, view, mut replicas, .. } in self.vacancies().cloned().collect::<Vec<_>>() {
            replicas.retain(|node| *node != self.me);
            self.outputs.push_back(Out::Broadcast {
                to: replicas.into(),
                message: PeerMessage::Vacant { group, view },
            });
        }
        if now >= self.integrity.next_audit {
            self.integrity.next_audit = now + AUDIT_PERIOD;
            self.integrity.rounds += 1;
            let repeat = self.integrity.rounds.is_multiple_of(IDLE_ROUNDS);
            self.groups.values_mut().for_each(|group| group.begin_audit(repeat, &mut self.outputs));
        }
    }

    pub(in crate::node) fn handle_audit(
        &mut self,
        from: NodeId,
        id: GroupId,
        view: ViewId,
        index: LogIndex,
        digest: Option<u128>,
    ) {
        if let Some(group) = self.groups.get_mut(&id) {
            group.on_audit(from, view, index, digest, &mut self.outputs);
        }
    }

    pub(in crate::node) fn handle_vacant(&mut self, now: Instant, from: NodeId, id: GroupId, view: ViewId) {
        if !self.newest_view(id).is_some_and(|newest| newest.view == view && newest.replicas.contains(&from))
        {
            return;
        }
        let vacant = self.integrity.vacant.entry(id).or_default();
        if vacant.0 != view {
            *vacant = (view, SortedSet::new());
        }
        vacant.1.insert(from);
        if let Some(group) = self.groups.get_mut(&id) {
            group.renew_view(now, &mut self.outputs);
            self.dirty.insert(id);
        }
    }

    /// The views in which this node is a voter but has lost its replica.
    pub(in crate::node) fn vacancies(&self) -> impl Iterator<Item = &ViewStart> {
        let is_current = |view: &ViewStart| {
            self.mapped_view(view.group)
                .is_none_or(|mapped| (mapped.history, mapped.view) <= (view.history, view.view))
        };
        self.remote_views.values().filter(move |view| {
            self.is_vacant(view, self.me) && !self.groups.contains_key(&view.group) && is_current(view)
        })
    }

    /// Whether a voter is known to have lost its replica of this view.
    pub(super) fn is_vacant(&self, view: &ViewStart, node: NodeId) -> bool {
        if node == self.me {
            return self.tombstones.get(&view.group) == Some(&(view.history, view.view));
        }
        self.integrity
            .vacant
            .get(&view.group)
            .is_some_and(|(of, nodes)| *of == view.view && nodes.contains(&node))
    }

    pub(super) const fn count_trouble(&mut self, trouble: Trouble) {
        match trouble {
            Trouble::Diverged | Trouble::Contradicted => self.stats.replicas_diverged += 1,
            Trouble::Disagreement => self.stats.digest_disagreements += 1,
            Trouble::UnknownCommand => {}
        }
    }
}
