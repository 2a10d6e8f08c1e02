//! Checks the promise of `status`: in any bad state, writes go on after as many hosts have stopped as it says.

use bytes::Bytes;
use haystack_client::core::{AdminTarget, Answer, Operation};
use haystack_core::mutation::Mutations;
use haystack_kit::LinkFault;
use haystack_status::{Health, Survey, View, judge, show};
use haystack_wire::message::admin::{AdminReply, AdminRequest};
use haystack_wire::message::client::Write;
use haystack_wire::message::plan::{Order, Settings};

use super::{scenario, start, submit_order};
use crate::cluster::Cluster;
use crate::phases::recovery::ask;
use crate::scenario::SECONDS;

/// Gives a random daemon a random trouble, and returns that daemon.
fn harm(sim: &mut Cluster) -> usize {
    let world = &mut sim.world;
    let nodes = world.daemons().len();
    let at = world.dice.index(nodes);
    let peer = (at + 1 + world.dice.index(nodes - 1)) % nodes;
    match world.dice.below(6) {
        0 => world.kill(at),
        1 => world.disks[at].files.capacity = world.disks[at].files.used_bytes(),
        2 => world.hosts[at].disk_slowness = 20_000,
        3 => world.net.cut_both(at, peer),
        4 => world.net.cut(at, peer),
        _ => world.net.inject(at, peer, LinkFault::Lossy(200_000)),
    }
    at
}

/// The status of the daemon on a host, as `haystackctl` would interpret it.
fn view_from(sim: &mut Cluster, at: usize) -> View {
    let node = sim.world.id_at(at).unwrap();
    let admin = sim.world.administrators().start;
    let asked = ask(sim, admin, |core, now, due| {
        core.submit_admin(now, AdminTarget::Node(node), AdminRequest::Status, due)
    });
    let Ok(Answer::Admin(reply)) = asked.unwrap().outcome else { panic!("no status") };
    let AdminReply::Status(status) = *reply else { panic!("{reply:?}") };
    let mut survey = Survey::default();
    survey.add(String::new(), *status, sim.world.hosts[admin].client_mut().unwrap().details_of(node));
    View::of(survey).unwrap()
}

/// Whether keys of all partitions can be written, each within a few timeouts.
fn takes_writes(sim: &mut Cluster) -> bool {
    let admin = sim.world.administrators().start;
    (0..8).all(|number| {
        let put = Operation::Write(Write::Put { key: format!("probe {number}").into(), value: Bytes::new() });
        (0..3).any(|_| {
            let is_done =
                ask(sim, admin, |core, now, due| core.submit(now, put.clone(), due)).unwrap().outcome.is_ok();
            sim.pass(if is_done { 0 } else { 3 * SECONDS }).unwrap();
            is_done
        })
    })
}

/// Returns whether `status` has promised anything for a cluster that was not healthy.
fn keeps_its_promise(seed: u64) -> bool {
    let nodes = [3, 5, 5, 5][seed as usize % 4];
    let mut scenario = scenario(nodes, 2);
    scenario.shape.degree = if seed % 8 == 3 { 3 } else { nodes as u32 };
    scenario.shape.hosts = if seed % 5 == 4 { nodes - 1 } else { nodes };
    // A repair would hide a broken promise.
    scenario.shape.repair_after = std::time::Duration::from_secs(3600);
    scenario.load.small = (1_000, 1_000);
    let hosts = scenario.shape.hosts;
    let mut sim = start(seed, scenario, Mutations::none()).unwrap();
    let min_replicas_for_writes = [1, 1, 3, 4][sim.world.dice.index(4)].min(sim.world.scenario.shape.degree);
    if min_replicas_for_writes > 1 {
        submit_order(&mut sim, &Order::Set(Settings { min_replicas_for_writes, ..Settings::default() }))
            .unwrap();
    }
    let harmed = Vec::from_iter((0..sim.world.dice.below(3)).map(|_| harm(&mut sim)));
    sim.pass(20 * SECONDS).unwrap();

    let running = Vec::from_iter(sim.world.nodes().map(|(at, _)| at));
    let asked = running[sim.world.dice.index(running.len())];
    let view = view_from(&mut sim, asked);
    let report = judge(&view);
    let tolerated = show::json(&view, &report).tolerated_host_failures.unwrap_or(0);
    if tolerated == 0 && report.health != Health::Ok {
        return false;
    }
    // The loss of the healthy hosts hurts most.
    let mut victims = Vec::from_iter(0..hosts);
    sim.world.dice.shuffle(&mut victims);
    victims.sort_by_key(|host| harmed.iter().any(|at| at % hosts == *host));
    for at in running.into_iter().filter(|at| victims[..tolerated].contains(&(at % hosts))) {
        sim.world.kill(at);
    }
    assert!(takes_writes(&mut sim), "seed {seed}: {}", show::text(&view, &report, true));
    tolerated > 0 && report.health != Health::Ok
}

#[test]
#[ignore = "tests/run simulations"]
fn writes_go_on_after_as_many_host_failures_as_status_promises() {
    let promises = (0..160).filter(|seed| keeps_its_promise(*seed)).count();
    assert!(promises >= 10, "only {promises} degraded clusters had a promise to keep");
}
