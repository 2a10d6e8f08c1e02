//! Measures each node's links and traffic, when the cluster is idle and during a repair.

use haystack_core::mutation::Mutations;
use haystack_core::node::Node;
use haystack_wire::codec::Encode as _;
use haystack_wire::ids::GroupId;
use haystack_wire::link::Features;
use haystack_wire::message::directory::NodeState;

use crate::check::{Check, Violation, ensure};
use crate::cluster::Cluster;
use crate::lab::calm;
use crate::scenario::shape::{Joiner, Provisioning};
use crate::scenario::{MILLIS, SECONDS};
use crate::world::World;

/// The maximum number of initial members. In a larger cluster, the remaining nodes join after the bootstrap.
const FOUNDERS_MAX: usize = 60;
const IDLE_SECONDS: u64 = 5;
/// The longest that a cluster may take to become stable.
const TIMEOUT: u64 = 600 * SECONDS;

/// The mean and the maximum over all nodes.
pub type Spread = [f64; 2];

/// The measured links and traffic per node.
#[derive(Clone, Copy, Debug)]
pub struct Cost {
    /// Links to peers.
    pub links: Spread,
    /// Datagrams sent per second while idle.
    pub datagrams: Spread,
    /// Bytes sent per second while idle.
    pub bytes: Spread,
    /// The encoded size of the full partition map, in bytes.
    pub map_bytes: usize,
    /// The number of map epochs between the loss of a node and the replacement of its replicas.
    pub epochs: u64,
    /// Bytes of maps and deltas sent during the repair.
    pub map_traffic: Spread,
}

/// Grows a cluster until it is balanced, leaves it idle, and then kills a node.
///
/// # Errors
/// If a check of the simulation fails, or the cluster does not become stable.
pub fn measure(nodes: usize, partitions: u32, has_deltas: bool) -> Result<Cost, Violation> {
    let founders = nodes.min(FOUNDERS_MAX);
    let mut scenario = calm(founders, partitions, false);
    scenario.shape.joiners =
        vec![Joiner { starts: 0, provisioning: Provisioning::Own, seeds: vec![0, 1] }; nodes - founders];
    (scenario.load.clients, scenario.later, scenario.early_wakeups) = (0, 0, 0);
    if !has_deltas {
        scenario.links.features = Features::PEER_BATCHES;
    }
    let mut sim = Cluster::new(1, scenario, Mutations::none());
    (founders..nodes)
        .for_each(|at| sim.world.start_at(at, 2 * SECONDS + (at - founders) as u64 * 20 * MILLIS));
    settle(&mut sim, nodes)?;

    let sent = |node: &Node| [node.endpoint().stats().datagrams_out, node.endpoint().stats().bytes_out];
    let before: Vec<[u64; 2]> = sim.world.nodes().map(|(_, node)| sent(node)).collect();
    sim.pass(IDLE_SECONDS * SECONDS)?;
    let [datagrams, bytes] = [0, 1]
        .map(|what| spread(&sim.world, |at, node| (sent(node)[what] - before[at][what]) / IDLE_SECONDS));
    let links = spread(&sim.world, |_, node| {
        node.members().filter_map(|it| node.endpoint().link_to(it.node)).count() as u64
    });

    let before: Vec<u64> = sim.world.nodes().map(|(_, node)| node.stats().map_bytes_sent).collect();
    let epoch = |world: &World| world.record.references.map().map_or(0, |map| map.epoch.0);
    let first_epoch = epoch(&sim.world);
    let victim = sim
        .world
        .daemons()
        .find(|at| sim.world.replica(*at, GroupId::DIRECTORY).is_none())
        .unwrap_or_default();
    sim.world.roster.retired.insert(victim);
    sim.world.kill(victim);
    settle(&mut sim, nodes - 1)?;
    Ok(Cost {
        links,
        datagrams,
        bytes,
        map_bytes: sim.world.record.references.map().map_or(0, |map| map.encoded_len()),
        epochs: epoch(&sim.world) - first_epoch,
        map_traffic: spread(&sim.world, |at, node| node.stats().map_bytes_sent - before[at]),
    })
}

fn spread(world: &World, of: impl Fn(usize, &Node) -> u64) -> Spread {
    let all: Vec<f64> = world.nodes().map(|(at, node)| of(at, node) as f64).collect();
    [all.iter().sum::<f64>() / all.len() as f64, all.iter().copied().fold(0.0, f64::max)]
}

/// Waits until the cluster has been stable for three seconds: exactly `live` nodes are up, the replicas are spread over
/// all of them, and every node has the latest map.
fn settle(sim: &mut Cluster, live: usize) -> Check {
    let (deadline, mut stable_for) = (sim.world.now() + TIMEOUT, 0);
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn map_deltas_need_less_than_half_the_traffic_of_full_maps() {
        let [deltas, whole] = [true, false].map(|has_deltas| measure(9, 32, has_deltas).unwrap());
        assert!(
            deltas.map_traffic[0] > 0.0 && deltas.map_traffic[0] * 2.0 < whole.map_traffic[0],
            "{deltas:?} {whole:?}"
        );
    }
}
