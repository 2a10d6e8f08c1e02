//! The read leases of a run whose administrators may change them.
//!
//! In a quarter of the seeds, administrators turn leases on and off and change their length during the fault phase. A
//! confirmed change must be in the directory's log, and every replica must follow the last one after all hosts are healed.
//! Elections get extra time only for the leases that are requested or still granted.

use std::time::Duration;

use haystack_core::group::Group;

use super::SETTLED_WITHIN;
use crate::check::Check;
use crate::cluster::Cluster;
use crate::quorum::{are_all_live, live_groups};
use crate::world::World;

/// The longest time for which a lease can delay a promise, in nanoseconds. A grant outlasts the setting under which it
/// was made, and a leader that has missed a change keeps requesting the old length.
pub(super) fn longest_lease(world: &World) -> u64 {
    let modes =
        world.nodes().map(|(_, node)| *node.mode()).chain([world.record.references.directory().mode()]);
    let requested = modes.map(|mode| world.scenario.lease_under(mode.read_lease_ms));
    let granted = world.nodes().flat_map(|(at, node)| {
        let now = world.hosts[at].clock.at(world.now());
        node.groups().filter_map(move |group| Some(group.broadcast().granted_until()?.saturating_since(now)))
    });
    requested.chain(granted).max().unwrap_or(Duration::ZERO).as_nanos() as u64
}

/// Requires every replica of a healed cluster to follow the directory's setting, even if it has missed the change.
pub(super) fn await_lease_setting(sim: &mut Cluster) -> Check {
    if sim.world.scenario.admins.lease_think.is_none() || !are_all_live(&sim.world) {
        return Ok(());
    }
    sim.require(SETTLED_WITHIN, "all replicas follow the read lease setting", |world| {
        let setting = world.record.references.directory().mode().read_lease_ms;
        let is_on = !world.scenario.lease_under(setting).is_zero();
        live_groups(world).iter().all(|(id, hosts)| {
            hosts.iter().all(|at| {
                // The directory never uses leases.
                let partition = world.replica(*at, *id).filter(|group| group.store().is_some());
                world.hosts[*at].daemon().is_some_and(|daemon| daemon.node.mode().read_lease_ms == setting)
                    && partition
                        .and_then(Group::election)
                        .is_none_or(|election| election.uses_leases() == is_on)
            })
        })
    })
}
