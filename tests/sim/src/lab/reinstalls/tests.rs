use std::time::Duration;

use haystack_client::core::AdminTarget;
use haystack_client::core::data::Request;
use haystack_wire::ids::GroupId;

use super::*;
use crate::lab::{administer, start};

#[test]
#[should_panic(expected = "known fault: a change that timed out overwrites a later one")]
fn a_setting_that_timed_out_does_not_overwrite_a_later_one() {
    let mut scenario = scenario(3, 1);
    scenario.load.think = 2 * SECONDS;
    let sim = &mut start(0, scenario, Mutations::none()).unwrap();
    let set = |value| Change::Setting { name: SETTING.to_owned(), value: Some(value) };
    let coordinator = sim.world.leader_of(GroupId::DIRECTORY);
    let relay = (coordinator + 1) % 3;
    let [direct, relayed] = [coordinator, relay].map(|at| AdminTarget::Node(sim.world.id_at(at).unwrap()));
    assert!(administer(sim, relayed, set(1)).unwrap());

    let admin = sim.world.administrators().start;
    sim.world.net.cut(relay, coordinator);
    let now = sim.world.hosts[admin].clock.at(sim.world.now());
    let client = sim.world.hosts[admin].client_mut().unwrap();
    client.submit(now, Request::admin(relayed, set(2)), now + Duration::from_millis(200)).unwrap();
    sim.world.schedule_turn(admin);
    sim.pass(300 * MILLIS).unwrap();
    assert!(sim.world.hosts[admin].poll_completion().unwrap().outcome.is_err());

    assert!(administer(sim, direct, set(3)).unwrap());
    sim.heal(|_| true);
    sim.pass(5 * SECONDS).unwrap();
    let value = newest(&sim.world).shared().setting(SETTING);
    assert!(value == Some(3), "known fault: a change that timed out overwrites a later one: {value:?}");
}

#[test]
#[ignore = "tests/run simulations"]
fn a_reinstalled_initial_member_founds_nothing_and_brings_back_no_secret() {
    hosts_that_are_reinstalled_from_saved_bundles(0, Mutations::none()).unwrap();
}

#[test]
#[ignore = "tests/run simulations"]
fn no_reinstallation_founds_a_cluster_or_brings_back_a_secret() {
    for seed in 8..72 {
        let result = hosts_that_are_reinstalled_from_saved_bundles(seed, Mutations::none());
        result.unwrap_or_else(|violation| panic!("seed {seed}: {violation:?}"));
    }
}
