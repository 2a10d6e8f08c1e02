//! The promise, exactly: a group goes on while a majority of its view in force lives. Which view that is only the
//! replicas know, and while it changes both count: the next one from the moment on in which somebody's log ends in the
//! stop-sign, the old one until a majority of the next takes part in that.

use std::collections::BTreeMap;

use haystack_core::group::Group;
use haystack_wire::ids::{GroupId, LogIndex, NodeId, ViewId};

use crate::check::views::Tally;
use crate::check::{Check, ensure};
use crate::cluster::Cluster;
use crate::scenario::Losses;

/// Processes that live and stay, with their hosts.
pub(crate) type Living = BTreeMap<NodeId, usize>;

impl Cluster {
    /// Everybody who can be counted on.
    pub(crate) fn alive(&self) -> Living {
        self.nodes().map(|(at, node)| (node.id(), at)).filter(|(node, _)| !self.is_lost(*node)).collect()
    }

    /// Whether a group goes on by these processes alone, by what its views say.
    pub(crate) fn stands(&self, group: GroupId, living: &Living, lives: impl Fn(NodeId) -> bool) -> bool {
        let lives = |node: &NodeId| living.contains_key(node) && lives(*node);
        let most =
            |replicas: &[NodeId]| replicas.iter().filter(|node| lives(node)).count() * 2 > replicas.len();
        let canons = &self.record.canons;
        let Some(tally) = canons.views(group) else { return true };
        let Some(newest) = tally.newest() else { return true };
        let mut view = newest.view;
        while let Some(start) = tally.view(view) {
            if !most(&start.replicas) {
                return false;
            }
            let inside = |node: &&NodeId| lives(node) && self.takes_part(living, **node, group, view);
            let settled = start.replicas.iter().filter(inside).count() * 2 > start.replicas.len();
            if settled || view.0 == 0 {
                break;
            }
            view.0 -= 1;
        }
        let mut endings = tally.endings.range((view, LogIndex::ZERO, Vec::new())..);
        let plan = canons.directory().plans().get(&group).filter(|plan| plan.view >= view);
        endings.all(|((view, stop, replicas), _)| {
            let next = ViewId(view.0 + 1);
            // One that was overtaken: something else was decided in its place.
            let void = canons.get(group).is_some_and(|canon| canon.has_passed(*stop, next));
            void || most(replicas)
        }) && plan.is_none_or(|plan| most(&plan.replicas))
    }

    fn takes_part(&self, living: &Living, node: NodeId, group: GroupId, view: ViewId) -> bool {
        let replica = living.get(&node).and_then(|at| self.replica(*at, group));
        replica.is_some_and(|replica: &Group| {
            replica.votes() && replica.view() >= view && replica.broadcast().is_backed()
        })
    }

    /// Whether the cluster may lose the process on a host for good, once it is founded.
    pub(crate) fn may_lose_member(&self, node: NodeId) -> bool {
        let most = if self.scenario.losses == Losses::Minority { u32::MAX } else { 0 };
        let living = self.alive();
        let mut groups =
            self.record.canons.all_views().map(|(group, _)| group).filter(|group| group.0 <= most);
        groups.all(|group| {
            !self.stands(group, &living, |_| true) || self.stands(group, &living, |other| other != node)
        })
    }

    /// A view has begun, so that a majority of it has everything that the views before have decided. Who died since may
    /// have had it.
    pub(crate) fn is_held(&self, group: GroupId) -> Check {
        let newest = self.record.canons.views(group).and_then(Tally::newest);
        let Some(start) = newest.filter(|start| start.view > ViewId(0)) else { return Ok(()) };
        let hosts: Living = self.nodes().map(|(at, node)| (node.id(), at)).collect();
        let holds = |node: &&NodeId| match hosts.get(node) {
            Some(at) => self.replica(*at, group).is_some_and(|own| own.broadcast().len() >= start.start),
            None => true,
        };
        let holders = start.replicas.iter().filter(holds).count();
        ensure!(
            holders * 2 > start.replicas.len(),
            Log,
            "view {} of group {group} begins with {holders} of {} replicas that have the log below it",
            start.view,
            start.replicas.len()
        );
        Ok(())
    }
}
