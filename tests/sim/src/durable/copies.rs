//! Copies, clones and reverts of the disks of whole clusters.

#[cfg(test)]
mod tests;

use haystack_core::config::Config;
use haystack_core::mutation::Mutations;
use haystack_core::node::Node;
use haystack_core::storage;
use haystack_wire::ids::NodeId;
use haystack_wire::rng::Rng;

use super::lab::{self, scenario};
use crate::check::{Check, Violation, ensure};
use crate::cluster::Cluster;
use crate::disk::Files;
use crate::scenario::{MILLIS, SECONDS};
use crate::shape::{Joiner, Luggage};

/// Images of two or three disks start on other hosts, whose `founders` name only each other. Meanwhile the original cluster
/// runs, is unreachable, is stopped, or lacks a node.
pub(crate) fn a_restore_drill(seed: u64, mutations: Mutations) -> Check {
    let mut sim = with_spare_hosts(seed, 3, if seed & 4 == 0 { 3 } else { 2 }, mutations)?;
    let ids = sim.original_ids();
    match seed & 3 {
        0 => {}
        1 => sim.copies.clone().for_each(|copy| sim.founders().for_each(|at| sim.net.cut_both(copy, at))),
        2 => sim.founders().for_each(|at| sim.kill(at)),
        _ => sim.kill(0),
    }
    sim.copies.clone().for_each(|copy| sim.take_image(copy));
    for copy in sim.copies.clone() {
        sim.start_at(copy, sim.queue.now());
        let delay = sim.dice.magnitude(MILLIS, 3 * SECONDS);
        sim.pass_apart(delay)?;
    }
    sim.pass_apart(4 * SECONDS)?;
    sim.heal(|_| true);
    // Each restart leaves a gap in which a copy could take the node's place.
    for at in sim.founders().rev() {
        sim.kill(at);
        sim.pass_apart(1_200 * MILLIS)?;
        sim.start_at(at, sim.queue.now());
        sim.pass_apart(SECONDS)?;
    }
    sim.copies.clone().for_each(|copy| sim.restart(copy));
    sim.pass_apart(5 * SECONDS)?;
    sim.finish_original(&ids)
}

/// A running cluster with three replicas, and idle hosts for copies of its first disks.
fn with_spare_hosts(
    seed: u64,
    nodes: usize,
    copies: usize,
    mutations: Mutations,
) -> Result<Cluster, Violation> {
    let mut scenario = scenario(nodes, 2);
    (scenario.shape.degree, scenario.shape.repair_after) = (3, std::time::Duration::from_secs(300));
    scenario.shape.joiners = vec![Joiner { starts: 0, luggage: Luggage::Own, seeds: Vec::new() }; copies];
    let mut sim = lab::start(seed, scenario, mutations)?;
    sim.copies = nodes..nodes + copies;
    Ok(sim)
}

impl Cluster {
    /// Starts a node that the checkers ignore. One that is refused as a copy stays down.
    pub(super) fn open_copy(&mut self, at: usize, config: Config, rng: Rng) -> Option<Node> {
        let (now, files) = (self.queue.now(), &mut self.disks[at].files);
        let opened = storage::open(&mut Files(files), &config, now / MILLIS, Rng::from_u64(self.dice.u64()));
        if files.fuse.take_if(|fuse| *fuse == 0).is_some() {
            files.cut_power();
            self.start_at(at, now + MILLIS);
            return None;
        }
        Some(Node::durable(config, opened.ok()?, self.hosts[at].clock.at(now), rng, self.log.clone()))
    }

    fn take_image(&mut self, copy: usize) {
        self.disks[copy].files = self.disks[copy - self.copies.start].files.synced();
    }

    fn original_ids(&self) -> Vec<Option<NodeId>> {
        self.founders().map(|at| self.id_at(at)).collect()
    }

    /// Lets time pass, and requires that no link or gossip connects the copies with the original cluster.
    fn pass_apart(&mut self, nanos: u64) -> Check {
        for _ in 0..nanos.div_ceil(20 * MILLIS) {
            self.pass(20 * MILLIS)?;
            for (at, node) in self.nodes() {
                for other in
                    self.daemons().filter(|other| self.copies.contains(other) != self.copies.contains(&at))
                {
                    let (who, whom) = (&self.hosts[at].name, &self.hosts[other].name);
                    ensure!(
                        node.role_at(self.hosts[other].home).is_none(),
                        Durable,
                        "{who} takes {whom} for a peer"
                    );
                }
            }
        }
        Ok(())
    }

    /// Discards the copies, and requires the original cluster to be intact.
    fn finish_original(&mut self, ids: &[Option<NodeId>]) -> Check {
        for copy in self.copies.clone() {
            self.retired.insert(copy);
            self.kill(copy);
        }
        self.finish()?;
        ensure!(self.original_ids() == ids, Durable, "a node has lost its id to a copy: {}", self.scene());
        Ok(())
    }
}
