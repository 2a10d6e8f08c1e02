//! One host that half works. It is the Sentinel primary and a leader, so all clients depend on it.

use std::time::Duration;

use crate::report::Row;
use crate::sentinel::{Counter, primary};
use crate::stage::{Expected, Stage, with_low_priority};

const HOSTS: [&str; 3] = ["n1", "n2", "n3"];
/// The seconds within which clients must have recovered, and those over which their rates are measured.
const RECOVERY: f64 = 15.0;
const MEASUREMENT: f64 = 4.0;
/// The share of their former rate that clients must reach.
const SHARE: f64 = 0.8;

/// The seconds for which a daemon stands still, and for which it then runs.
type Rhythm = (f64, f64);

pub(super) fn loss(_: u64) -> Vec<Row> {
    with_sick_host("30 % loss", None, |stage, host| shape(stage, host, "loss random 30%"))
}

pub(super) fn delay(_: u64) -> Vec<Row> {
    with_sick_host("200 ms of delay", None, |stage, host| shape(stage, host, "delay 100ms"))
}

pub(super) fn mtu(_: u64) -> Vec<Row> {
    with_sick_host("an MTU of 576", None, |stage, host| {
        // A virtual link passes a batch of datagrams whatever their size.
        stage.network.send_single_packets();
        stage.network.limit_packets_of(host, 576);
    })
}

pub(super) fn mute(_: u64) -> Vec<Row> {
    with_sick_host("a one-way cut to a peer", None, |stage, host| stage.network.cut(host, peer_of(host)))
}

pub(super) fn deaf(_: u64) -> Vec<Row> {
    with_sick_host("a one-way cut from a peer", None, |stage, host| stage.network.cut(peer_of(host), host))
}

pub(super) fn freezes(_: u64) -> Vec<Row> {
    with_sick_host("freezes of 400 ms", Some((0.4, 0.6)), |_, _| {})
}

/// A CPU quota stops a process in the same way, but needs cgroups.
pub(super) fn processor(_: u64) -> Vec<Row> {
    with_sick_host("a tenth of a core", Some((0.09, 0.01)), |_, _| {})
}

fn peer_of(host: &str) -> &'static str {
    HOSTS.into_iter().find(|other| *other != host).unwrap()
}

fn shape(stage: &mut Stage, host: &str, netem: &str) {
    stage.network.shape_sent(host, netem);
    stage.network.shape_received(host, netem);
}

fn hold(stage: &Stage, host: &str, rhythm: Option<Rhythm>, seconds: f64) {
    let Some((stands, runs)) = rhythm else { return stage.hold(seconds) };
    let end = stage.now() + Duration::from_secs_f64(seconds);
    while stage.now() < end {
        stage.cluster.signal(host, "STOP");
        stage.hold(stands);
        stage.cluster.signal(host, "CONT");
        stage.hold(runs);
    }
}

fn with_sick_host(name: &str, rhythm: Option<Rhythm>, inject: impl FnOnce(&mut Stage, &str)) -> Vec<Row> {
    let mut stage = Stage::with_redis(HOSTS.len(), 4, |_| Vec::new());
    let ips = HOSTS.map(|host| stage.network.address(host));
    let primary_host = || {
        primary(&ips).and_then(|(ip, _)| ips.iter().position(|it| it.to_string() == ip)).map(|at| HOSTS[at])
    };
    stage.cluster.poll_json(&["status"], |status| status["health"] == "ok" && primary_host().is_some());
    let sick = primary_host().unwrap();
    stage.cluster.order(&["transfer-leader", "1", sick]);
    let counter = with_low_priority(|| Counter::start(ips.into()));
    let measure = |stage: &Stage, rhythm| {
        let from = stage.now();
        let before = counter.answered();
        hold(stage, sick, rhythm, MEASUREMENT);
        let to = stage.now();
        (from..to, (counter.answered() - before) as f64 / (to - from).as_secs_f64())
    };
    // A node must know the usual round trips.
    stage.hold(2.0);
    let (healthy, healthy_rate) = measure(&stage, None);

    let mut problems = Vec::new();
    stage.fault(&format!("one host has {name}"), Expected::silence(RECOVERY as u64), |stage| {
        inject(stage, sick);
        hold(stage, sick, rhythm, RECOVERY);
        let (recovered, rate) = measure(stage, rhythm);
        stage.require_share(SHARE, healthy, recovered);
        eprintln!("  {name}: the Sentinel client has {:.2} of its rate", rate / healthy_rate);
        if rate < SHARE * healthy_rate {
            problems.push(format!(
                "the Sentinel client gets {rate:.1} replies per second, instead of {healthy_rate:.1}"
            ));
        }
        stage.network.heal();
        let status = stage.cluster.poll_json(&["status"], |status| status["ready"] == true);
        let leads = status["groups"].as_array().unwrap().iter().any(|group| group["leader"]["name"] == sick);
        if leads || primary_host() == Some(sick) {
            problems.push(format!("{sick} has kept a role"));
        }
    });
    problems.extend(counter.stop().violation);
    stage.end_with(problems)
}
