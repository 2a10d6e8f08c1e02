//! Failover drills. Each injects one fault into a healthy cluster, and measures the time until a new write succeeds in
//! every partition.

mod scripts;
mod stopwatch;

use haystack_core::mutation::Mutations;

use super::{await_idle_cluster, calm};
use crate::check::{Check, Violation};
use crate::cluster::Cluster;
use crate::quorum::is_serving;
use crate::scenario::SECONDS;
use crate::verdict::{self, SearchCounts};
use stopwatch::Stopwatch;

/// A named failover scenario.
#[derive(Clone, Copy, Debug)]
pub struct Drill {
    /// The name used in reports and by `--scenario`.
    pub name: &'static str,
    founders: usize,
    partitions: u32,
    /// Whether each daemon has its own client, which reaches no other daemon.
    apart: bool,
    play: fn(&mut Cluster, &mut Stopwatch) -> Check,
}

impl Drill {
    /// All failover scenarios.
    pub const ALL: [Self; 14] = [
        Self::new("quorum_loss", 5, 1, scripts::quorum_loss),
        Self::new("constrained", 5, 1, scripts::constrained),
        Self::new("chained_three", 3, 1, scripts::chained),
        Self::new("chained_five", 5, 1, scripts::chained),
        Self::new("one_way_mute", 3, 1, scripts::one_way_mute),
        Self::new("one_way_deaf", 3, 1, scripts::one_way_deaf),
        Self::new("one_way_to_one", 3, 1, scripts::one_way_to_one),
        Self::new("duplicated_heartbeats", 5, 1, scripts::duplicated_heartbeats),
        Self { apart: true, ..Self::new("bridge_of_three", 3, 1, scripts::bridge_of_three) },
        Self { apart: true, ..Self::new("bridge_leads", 3, 1, scripts::bridge_leads) },
        Self::new("coordinator_killed", 5, 8, scripts::coordinator_killed),
        Self::new("coordinator_cut_off", 5, 8, scripts::coordinator_cut_off),
        Self::new("coordinator_paused", 5, 8, scripts::coordinator_paused),
        Self::new("coordinator_and_two_killed", 9, 16, scripts::coordinator_and_two_killed),
    ];

    const fn new(
        name: &'static str,
        founders: usize,
        partitions: u32,
        play: fn(&mut Cluster, &mut Stopwatch) -> Check,
    ) -> Self {
        Self { name, founders, partitions, apart: false, play }
    }

    /// Runs the scenario, and returns its measurements and its violation, if any.
    pub fn play(&self) -> (Vec<String>, Option<Violation>) {
        let mut watch = Stopwatch::default();
        let violation = crate::run::guarded(self.name, || self.perform(&mut watch));
        (watch.told, violation)
    }

    fn perform(&self, watch: &mut Stopwatch) -> Check {
        let sim = &mut Cluster::new(1, calm(self.founders, self.partitions, self.apart), Mutations::none());
        sim.require(3 * SECONDS, "the cluster serves", is_serving)?;
        // Let all links come up and every partition take writes.
        sim.pass(2 * SECONDS)?;
        if self.apart {
            for (own, client) in sim.world.founders().zip(sim.world.clients()) {
                sim.world
                    .founders()
                    .filter(|at| *at != own)
                    .for_each(|at| sim.world.net.cut_both(client, at));
            }
            sim.pass(SECONDS)?;
        }
        (self.play)(sim, watch)?;
        sim.heal(|_| true);
        if self.apart {
            sim.pass(SECONDS)?;
        }
        sim.world.stop_clients();
        await_idle_cluster(sim, 10 * SECONDS)?;
        verdict::check(&sim.world.record, &mut SearchCounts::default())
    }
}
