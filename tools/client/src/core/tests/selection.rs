//! Addresses that lead to two clusters.

use std::cell::RefCell;
use std::rc::Rc;

use super::cluster::Cluster;
use super::fake::{STATUS, World, ms};
use crate::core::{AdminTarget, Answer, Operation};
use crate::error::Error;

/// Replaces a daemon with one that is a cluster of its own.
fn split_off(world: &mut World, index: usize) {
    let old = world.daemons[index].cluster.clone();
    world.restart(index, &old);
    let daemon = &mut world.daemons[index];
    daemon.cluster = Rc::new(RefCell::new(Cluster::new(2, 1, &[(daemon.node, daemon.addr)])));
}

fn put(world: &mut World) -> Result<Answer, Error> {
    world.call(Operation::put("a", "1"), 5000)
}

#[test]
fn nothing_is_sent_until_the_conflict_ends_whichever_cluster_answers_first() {
    for index in 0..3 {
        let mut world = World::new(1, 3, 1);
        let original = world.daemons[0].cluster.clone();
        split_off(&mut world, index);
        let status =
            world.client.submit_admin(world.now, AdminTarget::Any, STATUS, world.now + ms(5000)).unwrap();
        let error = put(&mut world).unwrap_err();
        assert!(error.is_cluster_conflict() && error.is_definite(), "{error}");
        assert_eq!(world.finish(status), Err(error.clone()));
        for daemon in &world.daemons {
            assert!(
                daemon.seen.is_empty() && error.to_string().contains(&daemon.addr.to_string()),
                "{error}"
            );
        }
        world.restart(index, &original);
        world.run(10_000);
        put(&mut world).unwrap();
        assert_eq!(world.client.cluster_conflict(), None);
    }
}

#[test]
fn a_cluster_that_answers_late_stops_further_operations() {
    let mut world = World::new(2, 3, 1);
    split_off(&mut world, 0);
    world.network.isolated = [world.daemons[1].addr, world.daemons[2].addr].into();
    put(&mut world).unwrap();
    world.network.heal();
    world.run(2000);
    assert!(put(&mut world).unwrap_err().is_cluster_conflict());
}

#[test]
fn an_established_client_reports_a_second_cluster_and_never_switches_to_it() {
    let mut world = World::new(3, 3, 1);
    put(&mut world).unwrap();
    world.cluster().group(1).leader = Some(1);
    split_off(&mut world, 0);
    put(&mut world).unwrap();
    world.run(3000);
    assert_eq!(world.client.cluster_conflict().unwrap().clusters().len(), 2);
    world.network.isolated = [world.daemons[1].addr, world.daemons[2].addr].into();
    assert!(matches!(put(&mut world), Err(Error::Unknown(_))));
    world.network.heal();
    put(&mut world).unwrap();
    assert!(world.daemons[0].seen.is_empty());
}

#[test]
fn addresses_of_one_cluster_work_although_its_map_leads_to_another() {
    let mut world = World::with(4, 3, 1, |config| config.addresses.truncate(2));
    split_off(&mut world, 2);
    world.run(3000);
    put(&mut world).unwrap();
    assert!(world.daemons[2].seen.is_empty());
}

#[test]
fn a_dead_address_costs_one_short_wait_within_the_time_limit() {
    for (is_alive, timeout, within) in [(true, 5000, 50), (false, 5000, 200), (false, 100, 100)] {
        let mut world = World::new(5, 3, 1);
        world.daemons[2].alive = is_alive;
        let start = world.now;
        world.call(Operation::put("a", "1"), timeout).unwrap();
        put(&mut world).unwrap();
        assert!(world.now - start < ms(within), "{:?}", world.now - start);
    }
}
