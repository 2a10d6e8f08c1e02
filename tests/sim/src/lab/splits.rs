//! Directed schedules for automatic splits. Each starts with a load that a split cannot help, and continues with one that
//! a split does help, to show that the thresholds were reached.

use std::ops::RangeInclusive;
use std::time::Duration;

use haystack_core::config::SplitLimits;
use haystack_core::mutation::Mutations;
use haystack_wire::message::data::{Action, Transaction};

use super::operations::{scenario, spawn};
use crate::check::{Check, Violation, ensure};
use crate::cluster::Cluster;
use crate::lab;
use crate::operations::calls::{all, op, put};
use crate::phases::settle::await_last_plan;
use crate::scenario::MILLIS;
use crate::scenario::operations::Workload;

/// The keys of one hash tag exceed the size limit, and keep their leader busy.
pub(crate) fn a_load_on_one_hash_tag(mutations: Mutations) -> Check {
    let sim = &mut start(mutations)?;
    let write = |key: String| all([op(&key.into(), put(vec![b'x'; 100]))]);
    settle(sim, 1..=1, |number| write(format!("{{tag}}{}", number % 64)))?;
    settle(sim, 3..=16, |number| write(format!("key{}", number % 64)))
}

/// A leader is busy with requests whose keys are scattered over all slots, as those of a merged pipeline are.
pub(crate) fn a_load_of_wide_requests(mutations: Mutations) -> Check {
    let sim = &mut start(mutations)?;
    let read = |number: u64| op(&format!("key{number}").into(), Action::Get);
    settle(sim, 1..=1, |number| all((16 * number..16 * (number + 1)).map(read)))?;
    settle(sim, 2..=12, |number| all([read(number)]))
}

/// Starts three nodes with one partition. Every node counts as busy, and also as able to take more load.
fn start(mutations: Mutations) -> Result<Cluster, Violation> {
    let mut scenario = scenario(1, mutations);
    scenario.splits = Some(SplitLimits {
        report_period: Duration::from_secs(2),
        size: 4 << 10,
        busy_percent: 0,
        busy_for: Duration::from_secs(5),
        ..SplitLimits::default()
    });
    lab::start(0, scenario, mutations)
}

/// Sends numbered requests at a steady rate until all plans have ended, and checks the number of partitions.
fn settle(sim: &mut Cluster, expected: RangeInclusive<usize>, request: impl Fn(u64) -> Transaction) -> Check {
    let mut number = 0;
    await_last_plan(sim, |sim| {
        number += 1;
        let transaction = request(number);
        spawn(sim, 0, |mut io| async move { io.run(Workload::Mixed, transaction).await.map(drop) });
        sim.pass(10 * MILLIS)
    })?;
    let count = sim.world.record.references.map().map_or(0, |map| map.partitions.len());
    ensure!(expected.contains(&count), Settle, "the load led to {count} partitions instead of {expected:?}");
    Ok(())
}
