//! The traffic that spreads the partition map during a repair.

use haystack_core::mutation::Mutations;
use haystack_wire::codec::Encode as _;
use haystack_wire::ids::GroupId;
use haystack_wire::message::directory::NodeState;

use crate::check::{Check, Violation, ensure};
use crate::cluster::Cluster;
use crate::lab::calm;
use crate::scenario::SECONDS;

const NODES: usize = 9;
const PARTITIONS: u32 = 32;
/// The longest that a cluster may take to become stable.
const TIMEOUT: u64 = 600 * SECONDS;

#[test]
#[ignore = "tests/run simulations"]
fn map_deltas_need_less_than_half_the_traffic_of_full_maps() {
    let (deltas, whole) = repair_traffic().unwrap();
    assert!(deltas > 0 && deltas * 2 < whole, "{deltas} and {whole} bytes");
}

/// The bytes of maps and deltas that the survivors send while they replace a dead node, and the bytes of one full map
/// for each new epoch and each survivor outside the directory.
fn repair_traffic() -> Result<(u64, u64), Violation> {
    let mut scenario = calm(NODES, PARTITIONS, false);
    scenario.load.clients = 0;
    scenario.later = 0;
    scenario.early_wakeups = 0;
    let mut sim = Cluster::new(1, scenario, Mutations::none());
    settle(&mut sim, NODES)?;

    let victim = sim.world.daemons().find(|at| sim.world.replica(*at, GroupId::DIRECTORY).is_none()).unwrap();
    sim.world.roster.retired.insert(victim);
    sim.world.kill(victim);
    let sent = |sim: &Cluster| sim.world.nodes().map(|(_, node)| node.stats().map_bytes_sent).sum::<u64>();
    let before = sent(&sim);
    let first_epoch = sim.world.record.references.map().unwrap().epoch;
    settle(&mut sim, NODES - 1)?;
    let map = sim.world.record.references.map().unwrap();
    let receivers = NODES - 1 - map.directory.replicas.len();
    Ok((sent(&sim) - before, (map.epoch.0 - first_epoch.0) * (receivers * map.encoded_len()) as u64))
}

/// Waits until the cluster has been stable for three seconds: exactly `live` nodes are up, the replicas are spread over
/// all of them, and every node has the latest map.
fn settle(sim: &mut Cluster, live: usize) -> Check {
    let deadline = sim.world.now() + TIMEOUT;
    let mut stable_for = 0;
    while stable_for < 3 {
        ensure!(sim.world.now() < deadline, Live, "{live} nodes do not become stable: {}", sim.world);
        sim.pass(SECONDS)?;
        let is_stable = sim.world.record.references.map().is_some_and(|map| {
            let up = map.nodes.iter().filter(|record| record.state == NodeState::Up);
            let held = up
                .clone()
                .map(|up| map.partitions.iter().filter(|it| it.replicas.contains(&up.info.node)).count());
            up.count() == live
                && held.clone().all(|replicas| replicas > 0)
                && held.sum::<usize>() == map.partitions.len() * map.degree as usize
                && sim.world.nodes().all(|(_, node)| node.map() == Some(map))
        });
        stable_for = if is_stable { stable_for + 1 } else { 0 };
    }
    Ok(())
}
