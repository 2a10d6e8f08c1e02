//! The fault that each failover scenario injects.

use std::time::Duration;

use haystack_core::group::Group;
use haystack_wire::ids::GroupId;

use super::stopwatch::Stopwatch;
use crate::check::{Check, Violation, ensure};
use crate::cluster::Cluster;
use crate::lab::{keep_links, set_paused};
use crate::scenario::{MILLIS, SECONDS};
use crate::world::World;

/// The partition whose leader the network faults target.
const FIRST: GroupId = GroupId(1);

/// The quorum-loss scenario of Omni-Paxos: all links are cut except those of one follower, so only that follower is
/// connected to a majority.
pub(super) fn quorum_loss(sim: &mut Cluster, watch: &mut Stopwatch) -> Check {
    let leader = current_leader(&sim.world, FIRST)?;
    let hub = (leader + 1) % sim.world.founders().end;
    keep_links(sim, |a, b| a == hub || b == hub);
    watch.serves_in_time(sim, "all daemons reach only one follower")
}

/// The leader is isolated, and the other daemons reach only a follower that lacks the newest entries.
pub(super) fn constrained(sim: &mut Cluster, watch: &mut Stopwatch) -> Check {
    let leader = current_leader(&sim.world, FIRST)?;
    let hub = (leader + 1) % sim.world.founders().end;
    keep_links(sim, |a, b| a != hub && b != hub);
    // Isolate the follower `hub` long enough to miss entries, but too briefly for its peers to suspect it.
    sim.pass(150 * MILLIS)?;
    sim.world.net.reset_links(|_| true);
    keep_links(sim, |a, b| (a == hub || b == hub) && a != leader && b != leader);
    watch.serves_in_time(sim, "the leader is isolated, and the others reach only a lagging follower")
}

/// The daemons are connected in a chain, with the leader at one end.
pub(super) fn chained(sim: &mut Cluster, watch: &mut Stopwatch) -> Check {
    let leader = current_leader(&sim.world, FIRST)?;
    let row = row_from(&sim.world, leader);
    let place = |at: usize| row.iter().position(|host| *host == at).unwrap_or(0);
    keep_links(sim, |a, b| place(a).abs_diff(place(b)) == 1);
    watch.serves_in_time(sim, "the daemons form a chain with the leader at one end")
}

/// The leader's datagrams to its peers are dropped.
pub(super) fn one_way_mute(sim: &mut Cluster, watch: &mut Stopwatch) -> Check {
    let leader = current_leader(&sim.world, FIRST)?;
    keep_links(sim, |from, _| from != leader);
    watch.serves_in_time(sim, "no daemon hears the leader")
}

/// The peers' datagrams to the leader are dropped.
pub(super) fn one_way_deaf(sim: &mut Cluster, watch: &mut Stopwatch) -> Check {
    let leader = current_leader(&sim.world, FIRST)?;
    keep_links(sim, |_, to| to != leader);
    watch.serves_in_time(sim, "the leader hears no daemon")
}

/// The leader's datagrams to one follower are dropped.
pub(super) fn one_way_to_one(sim: &mut Cluster, watch: &mut Stopwatch) -> Check {
    let leader = current_leader(&sim.world, FIRST)?;
    let deaf = (leader + 1) % sim.world.founders().end;
    keep_links(sim, |from, to| from != leader || to != deaf);
    watch.serves_in_time(sim, "one follower does not hear the leader")
}

/// The leader keeps one of its four links, and every datagram is duplicated.
pub(super) fn duplicated_heartbeats(sim: &mut Cluster, watch: &mut Stopwatch) -> Check {
    let leader = current_leader(&sim.world, FIRST)?;
    let kept = (leader + 1) % sim.world.founders().end;
    sim.world.net.faults.duplication = 1.0;
    sim.world.net.faults.reorder_window = Duration::from_millis(1);
    keep_links(sim, |a, b| (a != leader && b != leader) || a == kept || b == kept);
    watch.serves_in_time(sim, "the leader keeps one link of four, which duplicates every datagram")
}

/// The link between the leader and one of its two followers is cut.
pub(super) fn bridge_of_three(sim: &mut Cluster, watch: &mut Stopwatch) -> Check {
    let leader = current_leader(&sim.world, FIRST)?;
    let bridge = (leader + 1) % sim.world.founders().end;
    keep_links(sim, |a, b| a == bridge || b == bridge);
    watch.serves_through_each(sim, "the link between the leader and one follower is cut")
}

/// The link between the two followers is cut.
pub(super) fn bridge_leads(sim: &mut Cluster, watch: &mut Stopwatch) -> Check {
    let bridge = current_leader(&sim.world, FIRST)?;
    keep_links(sim, |a, b| a == bridge || b == bridge);
    watch.serves_through_each(sim, "the leader is the bridge between the other two")
}

/// The coordinator dies.
pub(super) fn coordinator_killed(sim: &mut Cluster, watch: &mut Stopwatch) -> Check {
    let coordinator = current_leader(&sim.world, GroupId::DIRECTORY)?;
    sim.world.kill(coordinator);
    watch.serves_in_time(sim, "the coordinator is killed")?;
    watch.coordinated(sim)
}

/// The coordinator is cut off from the other daemons, and comes back.
pub(super) fn coordinator_cut_off(sim: &mut Cluster, watch: &mut Stopwatch) -> Check {
    let coordinator = current_leader(&sim.world, GroupId::DIRECTORY)?;
    keep_links(sim, |a, b| a != coordinator && b != coordinator);
    watch.serves_in_time(sim, "the coordinator is cut off")?;
    watch.coordinated(sim)?;
    sim.pass(3 * SECONDS)?;
    sim.world.net.reset_links(|_| true);
    watch.serves_in_time(sim, "the old coordinator is back")?;
    watch.coordinated(sim)
}

/// The coordinator is paused and later resumed.
pub(super) fn coordinator_paused(sim: &mut Cluster, watch: &mut Stopwatch) -> Check {
    let coordinator = current_leader(&sim.world, GroupId::DIRECTORY)?;
    set_paused(sim, coordinator, true);
    watch.serves_in_time(sim, "the coordinator is paused")?;
    watch.coordinated(sim)?;
    sim.pass(2 * SECONDS)?;
    set_paused(sim, coordinator, false);
    watch.serves_in_time(sim, "the old coordinator resumes")?;
    watch.coordinated(sim)
}

/// Three of nine daemons, including the coordinator, crash at once. Each partition has three replicas.
pub(super) fn coordinator_and_two_killed(sim: &mut Cluster, watch: &mut Stopwatch) -> Check {
    let coordinator = current_leader(&sim.world, GroupId::DIRECTORY)?;
    let row = row_from(&sim.world, coordinator).into_iter().skip(1);
    let others: Vec<usize> =
        row.filter(|at| sim.world.replica(*at, GroupId::DIRECTORY).is_none()).take(2).collect();
    sim.world.kill(coordinator);
    others.into_iter().for_each(|at| sim.world.kill(at));
    watch.serves_in_time(sim, "the coordinator and two more daemons are killed")?;
    watch.coordinated(sim)
}

fn current_leader(world: &World, group: GroupId) -> Result<usize, Violation> {
    let at = world.leader_of(group);
    ensure!(world.replica(at, group).is_some_and(Group::leads), Live, "group {group} has no leader");
    Ok(at)
}

/// The hosts of all initial members, rotated to start at `first`.
fn row_from(world: &World, first: usize) -> Vec<usize> {
    (first..world.founders().end).chain(0..first).collect()
}
