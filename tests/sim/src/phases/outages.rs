//! Outages of the whole cluster, across which keys must expire neither early nor late.
//!
//! The checker of the expiry workload rules out early expiry. Lateness has a bound only in a healed cluster, so it is
//! checked here.

use std::cell::RefCell;
use std::rc::Rc;

use bytes::Bytes;
use haystack_wire::level::Feature;

use super::restore_power;
use super::workloads::{are_users_idle, check_operations, user_at};
use crate::check::{Check, Violation, ensure};
use crate::cluster::Cluster;
use crate::operations::expiry;
use crate::quorum::{are_all_live, has_leaders};
use crate::scenario::operations::Workload;
use crate::scenario::wall_clocks::{START_MS, draw_error};
use crate::scenario::{MILLIS, SECONDS};

/// The outages of a random run. The second shows whether the first has left a correct origin.
const OUTAGES: usize = 2;
/// The times to live of an outage's keys, in percent of its length.
const TTL_PERCENTS: [u64; 8] = [25, 50, 75, 90, 105, 130, 180, 1000];
/// How much later a straggler starts. It is longer than a leader waits for wall clocks.
const STRAGGLER_DELAY: u64 = 3 * SECONDS;
/// The time for the daemons to exchange their wall clocks, and for the leaders to log their origins.
pub(crate) const CLOCKS_KNOWN_WITHIN: u64 = SECONDS;

/// A time in which no daemon runs.
#[derive(Clone, Debug, Default)]
pub(crate) struct Outage {
    pub(crate) length: u64,
    /// The hosts whose wall clocks are wrong afterwards, each with its error in milliseconds.
    pub(crate) errors: Vec<(usize, i64)>,
    /// A host that starts after the others have begun to serve.
    pub(crate) straggler: Option<usize>,
    /// How late keys may expire. `None` if the wall clocks cannot show the outage.
    pub(crate) delay_max: Option<u64>,
}

impl Outage {
    /// Writes keys, lets the outage happen, and checks the first read of each key.
    pub(crate) fn play(&self, sim: &mut Cluster) -> Check {
        let keys = write_keys(sim, self.length)?;
        self.happen(sim)?;
        let restarted = sim.world.now();
        for (key, due) in keys {
            let is_overdue = self.delay_max.is_some_and(|delay| due + delay <= restarted);
            user_at(sim, sim.world.auditor()).spawn(false, move |mut io| async move {
                let is_found =
                    io.retry(Workload::Expiry, expiry::read(&key)).await?.items().flatten().count() > 0;
                ensure!(
                    !(is_found && is_overdue),
                    Expiry,
                    "{key:?} expired late: it was due at {due}, and exists after the restart at {restarted}"
                );
                Ok(())
            });
        }
        sim.await_state("the keys are read after an outage", are_users_idle)?;
        sim.world.coverage.add("operations", "outages", 1);
        check_operations(&sim.world)?;
        restore_power(sim)?;
        sim.await_state("all groups have leaders after an outage", has_leaders)
    }

    /// Cuts the power of all daemons, and returns when they begin to start.
    pub(crate) fn happen(&self, sim: &mut Cluster) -> Check {
        let end = sim.world.now() + self.length;
        for at in Vec::from_iter(sim.world.nodes().map(|(at, _)| at)) {
            sim.world.kill(at);
            sim.world.disks[at].files.cut_power();
            sim.world.disks[at].touch();
            let delay =
                if self.straggler == Some(at) { STRAGGLER_DELAY } else { sim.world.dice.below(300 * MILLIS) };
            sim.world.start_at(at, end + delay);
        }
        if let Some(clocks) = &mut sim.world.scenario.wall_clocks {
            clocks.wrong = self.errors.iter().map(|(at, error)| (*at, vec![*error])).collect();
        }
        sim.pass(self.length)
    }
}

/// Writes keys that expire before, around and after the end of an outage. Returns the latest time at which each is due.
fn write_keys(sim: &mut Cluster, length: u64) -> Result<Vec<(Bytes, u64)>, Violation> {
    let keys = Rc::new(RefCell::new(Vec::new()));
    for percent in TTL_PERCENTS {
        let keys = Rc::clone(&keys);
        user_at(sim, sim.world.auditor()).spawn(false, move |mut io| async move {
            let key = expiry::key(io.unique());
            let ttl_ms = length / MILLIS * percent / 100;
            io.mix.patience = (10 * SECONDS, 10 * SECONDS);
            // A write with an unknown outcome may still apply, so its key has no known deadline.
            if io.run(Workload::Expiry, expiry::create(&key, ttl_ms)).await?.then().is_some() {
                keys.borrow_mut().push((key, io.now() + ttl_ms * MILLIS));
            }
            Ok(())
        });
    }
    sim.await_state("the keys are written before an outage", are_users_idle)?;
    Ok(keys.take())
}

/// Ends a random run with outages, if it has drawn them and its cluster can survive them.
pub(crate) fn run_outages(sim: &mut Cluster) -> Check {
    let Some(clocks) = sim.world.scenario.wall_clocks.clone().filter(|clocks| clocks.has_outages) else {
        return Ok(());
    };
    let is_ready = sim
        .world
        .nodes()
        .all(|(_, node)| node.id().is_durable() && node.mode().level.has(Feature::ClockOrigin));
    if !is_ready || !are_all_live(&sim.world) {
        return Ok(());
    }
    // In a smaller group, one host is no minority.
    let has_minorities =
        sim.world.nodes().flat_map(|(_, node)| node.groups()).all(|group| group.replicas().len() >= 3);
    let mut dice = sim.world.dice.fork();
    let host = clocks.wrong.first().map_or_else(|| dice.index(sim.world.daemons().len()), |(at, _)| *at);
    let wrong = has_minorities.then_some(host);
    // All hosts may boot in 1970 once. Neither that outage nor the next can then be measured.
    let is_unset_once = dice.chance(200_000);
    for number in 0..OUTAGES {
        sim.pass(CLOCKS_KNOWN_WITHIN)?;
        let length = dice.range(4, 12) * SECONDS;
        let errors = if is_unset_once && number == 0 {
            Vec::from_iter(sim.world.daemons().map(|at| (at, -START_MS)))
        } else {
            Vec::from_iter(wrong.map(|at| (at, draw_error(&mut dice))))
        };
        let straggler = dice.coin().then(|| dice.index(sim.world.daemons().len()));
        let scenario = &sim.world.scenario;
        // A second each is allowed for skew and for a pause. The rest covers its slack, the probes' transit, and slow monotonic clocks.
        let transit = scenario.network.link_delay.1.as_nanos() as u64;
        let delay_max = 3_200 * MILLIS + 8 * transit + length / 1_000_000 * u64::from(scenario.drift);
        // Without the straggler, the clock that is behind may be needed for a majority.
        let is_measurable =
            !is_unset_once && (straggler.is_none() || errors.iter().all(|(_, error)| *error >= 0));
        Outage { length, errors, straggler, delay_max: is_measurable.then_some(delay_max) }.play(sim)?;
    }
    Ok(())
}
