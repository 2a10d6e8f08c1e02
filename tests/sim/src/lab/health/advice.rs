//! What `status` says about a sick host is true, and ends with the repair that it advises.

use std::ops::RangeInclusive;

use haystack_core::mutation::Mutations;
use haystack_kit::LinkFault;
use haystack_wire::ids::GroupId;
use haystack_wire::message::health::Fitness;

use super::{BUSY_CPU, DELAY, HOSTS, LOSS, Roles, Sickness, loaded, settled};
use crate::lab::advice::Operator;
use crate::lab::scenario;
use crate::scenario::wall_clocks::WallClocks;
use crate::scenario::{MILLIS, SECONDS, Scenario};

const SICK: usize = 2;

/// A cluster in memory mode, with little load.
fn idle() -> Scenario {
    let mut scenario = loaded(0);
    scenario.load.think = 2 * SECONDS;
    scenario.admins.administrators = 1;
    scenario.admins.is_scripted = true;
    scenario
}

fn operator_of(scenario: Scenario) -> Operator {
    Operator { sim: settled(2, scenario, Mutations::none()).unwrap(), asked: vec![0] }
}

/// Makes a host sick until it has lost its roles, as `status` must then say.
fn impair(operator: &mut Operator, sickness: Sickness, symptom: &str, remedy: &str) -> String {
    let mut roles = Roles::of(&operator.sim.world);
    sickness.set(&mut operator.sim, &[SICK], true);
    sickness.last(&mut operator.sim, &[SICK], 12 * SECONDS, &mut roles).unwrap();
    let claim = format!("{} is impaired, and gives its roles to others: {symptom}", operator.who(SICK));
    let said = operator.reads(&[&claim, remedy]);
    assert!(!Roles::holders(&operator.sim.world).contains(&Some(SICK)), "{said}");
    said
}

fn repair(operator: &mut Operator, sickness: Sickness) {
    sickness.set(&mut operator.sim, &[SICK], false);
    operator.sees_health();
}

/// The number that follows a phrase.
fn figure(said: &str, phrase: &str) -> f64 {
    said.split_once(phrase).unwrap().1.split_whitespace().next().unwrap().parse().unwrap()
}

#[track_caller]
fn check(scenario: Scenario, sickness: Sickness, symptom: &str, truth: RangeInclusive<f64>, remedy: &str) {
    let mut operator = operator_of(scenario);
    let said = impair(&mut operator, sickness, symptom, remedy);
    assert!(truth.contains(&figure(&said, symptom)), "{said}");
    repair(&mut operator, sickness);
}

#[test]
#[ignore = "tests/run long"]
fn packet_loss_is_reported_until_the_link_is_repaired() {
    check(idle(), Sickness::Links(LOSS), "it loses", 15.0..=45.0, "Check its network interface and its link");
}

#[test]
fn delay_is_reported_until_the_link_is_repaired() {
    check(idle(), Sickness::Links(DELAY), "its packets have", 180.0..=220.0, "Check its link");
}

#[test]
fn a_small_mtu_is_reported_until_it_is_raised() {
    check(idle(), Sickness::Links(LinkFault::DropLarge), "its links to", 2.0..=2.0, "Raise the MTU");
}

#[test]
fn freezes_are_reported_until_they_stop() {
    check(idle(), Sickness::Freezes, "its daemon keeps freezing, lately for", 800.0..=4800.0, "swapping");
}

#[test]
#[ignore = "tests/run simulations"]
fn a_lack_of_processor_time_is_reported_until_the_limit_is_raised() {
    let mut scenario = Scenario { cpu: BUSY_CPU, ..idle() };
    scenario.load.think = 20 * MILLIS;
    check(scenario, Sickness::Slow, "it gets only", 0.05..=0.15, "Raise its CPU limit");
}

#[test]
fn a_cut_in_one_direction_is_reported_until_the_firewall_is_opened() {
    let mut operator = operator_of(idle());
    operator.asked = vec![1];
    operator.sim.world.net.cut(SICK, 0);
    let claims = [(SICK, 0), (0, SICK)].map(|(at, peer)| {
        let symptom = format!("packets do not pass both ways between it and {}", operator.who(peer));
        (at, format!("{} is impaired, and gives its roles to others: {symptom}", operator.who(at)))
    });
    operator.sim.pass(12 * SECONDS).unwrap();
    let said = operator.reads(&["packets do not pass both ways", "Check the firewalls and routes"]);
    let holders = Roles::holders(&operator.sim.world);
    let impaired = Vec::from_iter(claims.iter().filter(|(_, claim)| said.contains(claim)));
    assert!(!impaired.is_empty() && impaired.iter().all(|(at, _)| !holders.contains(&Some(*at))), "{said}");

    operator.sim.world.net.reset_links(|_| true);
    operator.sees_health();
}

#[test]
fn loss_on_all_links_is_blamed_on_the_network_until_that_is_repaired() {
    let mut operator = operator_of(idle());
    let all = Vec::from_iter(0..HOSTS);
    Sickness::Links(LOSS).set(&mut operator.sim, &all, true);
    operator.sim.pass(12 * SECONDS).unwrap();
    let said = operator.reads(&["its peers are no better. Check the network between them"]);
    assert!((15.0..=45.0).contains(&figure(&said, ") loses")) && !said.contains("impaired"), "{said}");

    Sickness::Links(LOSS).set(&mut operator.sim, &all, false);
    operator.sees_end_of("loses");
}

#[test]
#[ignore = "tests/run simulations"]
fn a_probation_ends_when_status_says_and_after_a_relapse_with_a_restart() {
    let mut operator = operator_of(idle());
    let sickness = Sickness::Links(DELAY);
    let fitness = |operator: &Operator| operator.sim.world.hosts[SICK].daemon().unwrap().node.fitness();
    let leads = |operator: &Operator| Roles::holders(&operator.sim.world)[1..].contains(&Some(SICK));
    impair(&mut operator, sickness, "", "");
    repair(&mut operator, sickness);
    let claim = "was impaired, and takes leaderships again in";
    let left = figure(&operator.reads(&[claim]), claim) as u64;
    operator.sim.pass((left - 3) * SECONDS).unwrap();
    assert!(fitness(&operator) == Fitness::Recovering && !leads(&operator));
    operator.sim.pass(6 * SECONDS).unwrap();
    assert_eq!(fitness(&operator), Fitness::Fit);
    operator.sees_end_of(claim);
    operator.sim.await_state("it leads", |world| Roles::holders(world)[1..].contains(&Some(SICK))).unwrap();

    impair(&mut operator, sickness, "", "");
    repair(&mut operator, sickness);
    operator.reads(&["was impaired repeatedly, and gets no roles", "a restart ends the wait"]);
    assert!(fitness(&operator) == Fitness::Unstable && !leads(&operator));
    operator.sim.world.restart(SICK);
    operator.sim.pass(SECONDS).unwrap();
    operator.sees_end_of("was impaired");
    assert_eq!(fitness(&operator), Fitness::Fit);
}

#[test]
fn a_wrong_clock_is_reported_until_it_is_synchronized() {
    let clocks = |error| Some(WallClocks { wrong: vec![(SICK, vec![error])], ..WallClocks::default() });
    let mut operator = operator_of(Scenario { wall_clocks: clocks(0), ..idle() });
    for (error, side) in [(20_000, "ahead of the others"), (-20_000, "behind the others")] {
        operator.sim.world.scenario.wall_clocks = clocks(error);
        let claim = format!("{} has a clock that is", operator.who(SICK));
        let said = operator.reads(&[&claim, side, "Synchronize it"]);
        assert!((19.0..=21.0).contains(&figure(&said, &claim)), "{said}");

        operator.sim.world.scenario.wall_clocks = clocks(0);
        operator.sees_health();
    }
}

#[test]
#[ignore = "tests/run simulations"]
fn a_lagging_replica_would_stall_writes_until_its_disk_is_repaired() {
    let mut scenario = Scenario { disk: (MILLIS, MILLIS), ..scenario(HOSTS, 1) };
    scenario.shape.repair_after = std::time::Duration::from_secs(600);
    let sim = crate::lab::start(1, scenario, Mutations::none()).unwrap();
    let leader = sim.world.leading_host();
    let slow = (leader + 1) % HOSTS;
    let mut operator = Operator { sim, asked: vec![leader] };
    operator.sim.world.hosts[slow].disk_slowness = 1200;
    operator.reads(&[&format!("{} has a replica that is", operator.who(slow)), "Check its disk"]);
    let applied = |at| operator.sim.world.replica(at, GroupId(1)).unwrap().broadcast().applied();
    assert!(applied(slow) < applied(leader));

    operator.sim.world.hosts[slow].disk_slowness = 1;
    operator.sees_health();
}
