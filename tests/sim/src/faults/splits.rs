//! A fault that takes the directory's majority between a split and its publication, and spares that of the two halves.

use haystack_kit::LinkFault;
use haystack_wire::ids::{GroupId, NodeId};

use super::{Effect, Injector, break_links};
use crate::quorum::{Part, replica_sets};
use crate::scenario::faults::Fault;
use crate::scenario::{MILLIS, SECONDS};
use crate::world::World;

impl Injector {
    /// May cut the directory's replicas off from all daemons, if the new stop-sign of `group` is that of a split.
    pub(super) fn delay_publication(&mut self, world: &mut World, group: GroupId) {
        let is_enabled = world.scenario.weight(Fault::IsolatePeers) > 0 || world.scenario.loses_majorities();
        if !is_enabled || !self.begun_storm || self.calm {
            return;
        }
        let plan =
            world.record.references.directory().plans().get(&group).filter(|plan| plan.split.is_some());
        let hosts = plan.and_then(|plan| directory_majority_beside(world, &plan.replicas));
        let Some(hosts) = hosts.filter(|_| self.dice.coin()) else { return };
        let pairs = hosts.iter().flat_map(|host| world.daemons().map(move |peer| (*host, peer)));
        let cuts: Vec<_> = pairs
            .filter(|(host, peer)| host != peer)
            .flat_map(|(host, peer)| [(host, peer, LinkFault::Cut), (peer, host, LinkFault::Cut)])
            .collect();
        break_links(world, &cuts);
        let lasts = self.dice.range(500 * MILLIS, 5 * SECONDS);
        self.lasts(world, Effect::Links(cuts), lasts, Some(Fault::IsolatePeers));
        world.coverage.add("views", "publication_delayed", 1);
    }
}

/// Running hosts without which the directory has no majority, while the halves of an unpublished split keep
/// theirs. `None` if there is no such split, or the groups share too many nodes.
pub(crate) fn publishers(world: &World) -> Option<Vec<usize>> {
    let map = world.record.references.map()?;
    let is_unpublished = |part: &Part| map.replicas_of(part.group).is_none();
    directory_majority_beside(world, &replica_sets(world).into_iter().find(is_unpublished)?.replicas)
}

/// Running hosts that have at least half of the directory's replicas, but only a minority of those of `half`.
fn directory_majority_beside(world: &World, half: &[NodeId]) -> Option<Vec<usize>> {
    let directory = &world.record.references.map()?.directory.replicas;
    let host_of = |node: &NodeId| world.daemons().find(|at| world.id_at(*at) == Some(*node));
    let hosts = |is_shared: bool| {
        let nodes = directory.iter().filter(|node| half.contains(node) == is_shared);
        nodes.filter_map(host_of).collect::<Vec<_>>()
    };
    let minority = hosts(true).into_iter().take((half.len() - 1) / 2);
    let hosts: Vec<usize> = hosts(false).into_iter().chain(minority).collect();
    (2 * hosts.len() >= directory.len()).then_some(hosts)
}
