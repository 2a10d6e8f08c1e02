//! Directed schedules for automatic splits. Each starts with a load that a split cannot help, and continues with one that
//! a split does help, to show that the thresholds were reached.

use std::ops::RangeInclusive;
use std::time::Duration;

use haystack_core::config::{Busy, SplitLimits};
use haystack_core::mutation::Mutations;
use haystack_wire::message::data::{Action, Transaction};
use haystack_wire::message::directory::Partition;
use haystack_wire::slot::slot_of;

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
    let sim = &mut start(3, mutations)?;
    let write = |key: String| all([op(&key.into(), put(vec![b'x'; 100]))]);
    settle(sim, 1..=1, |number| write(format!("{{tag}}{}", number % 64)))?;
    settle(sim, 3..=16, |number| write(format!("key{}", number % 64)))
}

/// A leader is busy with requests whose keys are scattered over all slots, as those of a merged pipeline are.
pub(crate) fn a_load_of_wide_requests(mutations: Mutations) -> Check {
    let sim = &mut start(3, mutations)?;
    let read = |number: u64| op(&format!("key{number}").into(), Action::Get);
    settle(sim, 1..=1, |number| all((16 * number..16 * (number + 1)).map(read)))?;
    settle(sim, 2..=12, |number| all([read(number)]))
}

/// Six nodes serve one key, and then transactions on that key and another one, as those of a job queue are.
pub(crate) fn a_load_on_one_queue(mutations: Mutations) -> Check {
    let sim = &mut start(6, mutations)?;
    let queue = || op(&"queue".into(), put(vec![b'x']));
    let job = |number: u64| op(&format!("job{number}").into(), Action::Get);
    let before = partitions(sim);
    settle(sim, 1..=1, |_| all([queue()]))?;
    settle(sim, 1..=1, |number| all([queue(), job(number)]))?;
    ensure!(partitions(sim) == before, Settle, "the only partition has moved");
    settle(sim, 4..=24, |number| all([job(number)]))
}

/// One hash tag outgrows the size limit on six nodes, which is enough to keep all other keys away from it.
pub(crate) fn a_backlog_in_one_hash_tag(mutations: Mutations) -> Check {
    let sim = &mut start(6, mutations)?;
    let write = |number: u64| all([op(&format!("{{tag}}{number}").into(), put(vec![b'x'; 100]))]);
    settle(sim, 1..=1, |number| write(number % 8))?;
    settle(sim, 3..=3, |number| write(number % 64))?;
    let slot = slot_of(b"tag");
    let is_alone = partitions(sim).iter().any(|part| (part.first, part.last) == (slot, slot));
    ensure!(is_alone, Settle, "the hash tag shares its partition");
    Ok(())
}

fn partitions(sim: &Cluster) -> Vec<Partition> {
    sim.world.record.references.map().map_or_else(Vec::new, |map| map.partitions.clone())
}

/// Starts a cluster with one partition. Every node counts as busy, and also as able to take more load.
fn start(nodes: usize, mutations: Mutations) -> Result<Cluster, Violation> {
    let mut scenario = scenario(1, mutations);
    scenario.shape = lab::scenario(nodes, 1).shape;
    let busy = Busy { percent: 0, lasting: Duration::from_secs(5) };
    scenario.splits = Some(SplitLimits {
        report_period: Duration::from_secs(2),
        size: 4 << 10,
        unsplit_max: 4 << 10,
        busy,
        saturated: busy,
        operations_min: 1,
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
    let count = partitions(sim).len();
    ensure!(expected.contains(&count), Settle, "the load led to {count} partitions instead of {expected:?}");
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use bytes::Bytes;
    use haystack_client::Ticket;
    use haystack_client::core::{Answer, Operation};
    use haystack_core::group::Group;
    use haystack_wire::ids::{GroupId, SessionId};
    use haystack_wire::message::shared::Change;

    use super::*;
    use crate::history::Status;
    use crate::lab::shared::configure;
    use crate::phases::recovery::ask;
    use crate::scenario::SECONDS;
    use crate::scenario::shape::{Joiner, Provisioning};
    use crate::world::World;

    #[test]
    #[ignore = "tests/run simulations"]
    fn three_nearly_full_nodes_keep_one_partition_and_spread_it_over_five_under_load() -> Check {
        const LIMIT: u64 = 1 << 20;
        let mut scenario = lab::scenario(3, 1);
        let joiner = Joiner { starts: 0, provisioning: Provisioning::Own, seeds: vec![0] };
        scenario.shape.joiners = vec![joiner; 2];
        scenario.splits = Some(SplitLimits {
            report_period: Duration::from_secs(2),
            stable_for: Duration::from_secs(5),
            balance_after: Duration::from_secs(10),
            ..SplitLimits::default()
        });
        // With a short tail, the splits are prepared in steps, as those of a large partition are.
        scenario.limits.tail_min = 8 << 10;
        if let Some(storage) = &mut scenario.storage {
            storage.limits.segment = 64 << 10;
            storage.limits.piece = 4 << 10;
            storage.replays = 0;
        }
        // All keys together take about 95 % of the limit.
        let load = &mut scenario.load;
        load.keys = 1000;
        load.small = (930, 970);
        load.mix = [1, 8, 0, 0, 0, 0];
        load.think = 60 * MILLIS;
        load.timeout = (3 * SECONDS, 3 * SECONDS);
        let sim = &mut lab::start(0, scenario, Mutations::none())?;
        // The manual asks for three times the memory limit, and a margin for the log's segments.
        sim.world.daemons().for_each(|at| sim.world.disks[at].files.capacity = 5 * LIMIT);
        assert!(configure(sim, &Change::MemoryLimit(Some(LIMIT)))?);
        let first_op = sim.world.record.history.ops.len();
        let fills = |world: &World| -> Vec<u64> {
            let used = world.nodes().map(|(_, node)| node.groups().map(Group::stored_bytes).sum::<u64>());
            used.map(|used| 100 * used / LIMIT).collect()
        };
        sim.require(200 * SECONDS, "the nodes are nearly full", |world| fills(world)[0] >= 90)?;
        assert_eq!(partitions(sim).len(), 1);

        (3..5).for_each(|at| sim.world.start_at(at, sim.world.now()));
        sim.require(200 * SECONDS, "the data has spread", |world| {
            let fills = fills(world);
            assert!(fills.iter().all(|fill| *fill < 100), "{fills:?}");
            fills.len() == 5 && fills.iter().all(|fill| (45..=66).contains(fill))
        })?;
        await_last_plan(sim, |sim| sim.pass(SECONDS))?;
        assert!(fills(&sim.world).iter().all(|fill| *fill <= 66), "{:?}", fills(&sim.world));
        assert!((4..=10).contains(&partitions(sim).len()), "{:?}", partitions(sim));
        assert!(sim.world.nodes().all(|(_, node)| node.stats().writes_refused_full == 0));
        let ops = &sim.world.record.history.ops[first_op..];
        let failed = ops.iter().find(|op| matches!(op.status, Status::Failed | Status::Unknown));
        assert!(failed.is_none(), "{failed:?}");
        lab::finish(sim)
    }

    /// A client with an old map has numbered a write in the old partition's session, and has got no answer.
    #[test]
    fn a_session_from_after_a_split_resolves_as_never_applied_in_the_new_partition() {
        let sim = &mut lab::start(0, lab::scenario(3, 1), Mutations::none()).unwrap();
        let old = GroupId(1);
        let log_end = |sim: &Cluster| sim.world.replica(0, old).unwrap().broadcast().decided();
        let before = log_end(sim);
        lab::split(sim).unwrap();
        let after = log_end(sim);
        let mut keys = (0..).map(|number| Bytes::from(format!("key{number}")));
        let key = keys.find(|key| sim.world.record.references.group_of(key) != Some(old)).unwrap();
        let cluster = sim.world.record.references.map().unwrap().cluster;
        let resolve = |sim: &mut Cluster, index| {
            let ticket =
                Ticket { cluster, session: SessionId { group: old, index }, seq: 1, key: key.clone() };
            let at = sim.world.administrators().start;
            ask(sim, at, Operation::Resolve(ticket)).unwrap().outcome
        };
        assert_matches!(resolve(sim, after), Ok(Answer::NeverApplies));
        assert_matches!(resolve(sim, before), Ok(Answer::Expired), "it may have been inherited");
        (0..3).for_each(|at| sim.world.restart(at));
        sim.await_state("the cluster serves", crate::quorum::is_serving).unwrap();
        assert_matches!(resolve(sim, after + 1000), Ok(Answer::NeverApplies));
    }
}
