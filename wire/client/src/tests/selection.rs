//! Addresses that lead to two clusters.

use std::assert_matches;
use std::cell::RefCell;
use std::rc::Rc;

use super::fake::{ClientSim, STATUS, ms};
use crate::data::Request;
use crate::error::Error;
use crate::{AdminTarget, Answer, Operation};
use haystack_fake::cluster::Cluster;

/// Replaces a daemon with a new process that forms a separate one-node cluster.
fn split_off(sim: &mut ClientSim, index: usize) {
    let old = sim.daemons[index].cluster.clone();
    sim.restart(index, &old);
    let daemon = &mut sim.daemons[index];
    daemon.cluster = Rc::new(RefCell::new(Cluster::new(2, 1, &[(daemon.node, daemon.addr)])));
}

fn put(sim: &mut ClientSim) -> Result<Answer, Error> {
    sim.call(Operation::put("a", "1"), 5000)
}

#[test]
fn requests_fail_unsent_while_the_configured_addresses_lead_to_two_clusters() {
    for index in 0..3 {
        let mut sim = ClientSim::new(1, 3, 1);
        let original = sim.daemons[0].cluster.clone();
        split_off(&mut sim, index);
        let status =
            sim.client.submit(sim.now, Request::admin(AdminTarget::Any, STATUS), sim.now + ms(5000)).unwrap();
        let error = put(&mut sim).unwrap_err();
        assert!(error.is_cluster_conflict() && error.is_definite(), "{error}");
        assert_eq!(sim.finish(status), Err(error.clone()));
        for daemon in &sim.daemons {
            assert!(
                daemon.seen.is_empty() && error.to_string().contains(&daemon.addr.to_string()),
                "{error}"
            );
        }
        sim.restart(index, &original);
        sim.run(10_000);
        put(&mut sim).unwrap();
        assert_eq!(sim.client.cluster_conflict(), None);
    }
}

#[test]
fn operations_fail_with_a_conflict_once_a_second_cluster_answers_late() {
    let mut sim = ClientSim::new(2, 3, 1);
    split_off(&mut sim, 0);
    sim.network.isolated = [sim.daemons[1].addr, sim.daemons[2].addr].into();
    put(&mut sim).unwrap();
    sim.network.heal();
    sim.run(2000);
    assert!(put(&mut sim).unwrap_err().is_cluster_conflict());
}

#[test]
fn an_established_client_reports_a_second_cluster_and_never_switches_to_it() {
    let mut sim = ClientSim::new(3, 3, 1);
    put(&mut sim).unwrap();
    sim.cluster().group(1).leader = Some(1);
    split_off(&mut sim, 0);
    put(&mut sim).unwrap();
    sim.run(3000);
    assert_eq!(sim.client.cluster_conflict().unwrap().clusters().len(), 2);
    sim.network.isolated = [sim.daemons[1].addr, sim.daemons[2].addr].into();
    assert_matches!(put(&mut sim), Err(Error::Unknown(_)));
    sim.network.heal();
    put(&mut sim).unwrap();
    assert!(sim.daemons[0].seen.is_empty());
}

#[test]
fn another_cluster_at_an_address_known_only_from_the_map_does_not_block_writes() {
    let mut sim = ClientSim::with(4, 3, 1, |config| config.addresses.truncate(2));
    split_off(&mut sim, 2);
    sim.run(3000);
    put(&mut sim).unwrap();
    assert!(sim.daemons[2].seen.is_empty());
}

#[test]
fn a_dead_address_delays_only_the_first_operation_and_does_not_make_it_time_out() {
    for (is_alive, timeout, within) in [(true, 5000, 50), (false, 5000, 200), (false, 100, 100)] {
        let mut sim = ClientSim::new(5, 3, 1);
        sim.daemons[2].alive = is_alive;
        let start = sim.now;
        sim.call(Operation::put("a", "1"), timeout).unwrap();
        put(&mut sim).unwrap();
        assert!(sim.now - start < ms(within), "{:?}", sim.now - start);
    }
}
