//! Forced recovery in the middle of a split, and on a damaged disk.

use std::time::Duration;

use haystack_client::core::AdminTarget;
use haystack_client::core::data::Request;
use haystack_core::mutation::Mutations;
use haystack_kit::Rot;
use haystack_wire::ids::GroupId;
use haystack_wire::message::admin::AdminRequest;
use haystack_wire::message::plan::Order;

use crate::check::Check;
use crate::lab;
use crate::phases::recovery::recover_lost;
use crate::scenario::{MICROS, SECONDS};
use crate::world::World;

const PARTITION: GroupId = GroupId(1);

/// Loses three of five nodes once a split has reached a step on the leader's host, and checks all keys after the recovery.
fn recover_during_split(has_reached: fn(&World, usize) -> bool) -> Check {
    let mut scenario = lab::scenario(5, 1);
    scenario.storage = None;
    let sim = &mut lab::start(1, scenario, Mutations::none())?;
    sim.world.stop_clients();
    let admin = sim.world.administrators().start;
    let now = sim.world.hosts[admin].clock.at(sim.world.now());
    let split = AdminRequest::Order { order: Order::Split { group: PARTITION }, dry: false };
    let client = sim.world.hosts[admin].client_mut().unwrap();
    client.submit(now, Request::admin(AdminTarget::Any, split), now + Duration::from_secs(5)).unwrap();
    sim.world.schedule_turn(admin);

    let leader = sim.world.leader_of(PARTITION);
    while !has_reached(&sim.world, leader) {
        assert!(sim.world.now() < 10 * SECONDS, "the partition does not split");
        sim.pass(20 * MICROS)?;
    }
    sim.world.daemons().filter(|at| *at != leader).take(3).for_each(|at| sim.world.kill(at));
    sim.pass(5 * SECONDS)?;
    recover_lost(sim)?;
    assert!(sim.world.nodes().all(|(_, node)| node.map().unwrap().partitions.len() == 2), "{}", sim.world);
    Ok(())
}

#[test]
fn a_recovery_that_decides_a_split_keeps_both_halves() -> Check {
    recover_during_split(|world, at| world.replica(at, PARTITION).unwrap().broadcast().stop_index().is_some())
}

#[test]
fn a_recovery_keeps_a_half_that_the_map_lacks() -> Check {
    recover_during_split(|world, at| world.replica(at, GroupId(2)).is_some())
}

#[test]
fn a_survivor_whose_files_have_vanished_need_not_serve() -> Check {
    let sim = &mut lab::start(1, lab::scenario(3, 1), Mutations::none())?;
    sim.world.stop_clients();
    [1, 2].into_iter().for_each(|at| sim.world.kill(at));
    sim.pass(5 * SECONDS)?;
    let survivor = sim.world.id_at(0).unwrap();
    sim.world.mark_damaged(0);
    for path in sim.world.disks[0].data_files() {
        sim.world.disks[0].files.rot(&path, Rot::Lose, 0).unwrap();
    }
    recover_lost(sim)?;
    assert!(sim.world.roster.dead.contains(&survivor), "{}", sim.world);
    Ok(())
}
