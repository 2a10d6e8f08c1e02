//! A forwarded unit must take effect exactly as its reply says, whatever happens to its executor.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use haystack_core::mutation::Mutations;
use haystack_resp::Reply;
use haystack_wire::ids::GroupId;

use super::progress::succeed;
use super::{GATEWAYS, connect, scenario};
use crate::check::{Check, Violation, ensure};
use crate::cluster::Cluster;
use crate::lab::operations::step_until;
use crate::lab::{self, set_paused};
use crate::phases::workloads::{await_gateways, for_each_gateway};
use crate::redis::connection::{command, script, transaction};
use crate::redis::replies::{is_unavailable, number};
use crate::scenario::{MILLIS, SECONDS};
use crate::world::World;
use crate::world::executors::have_answered;

/// The gateways, counted from that of the leader.
const EXECUTOR: usize = 0;
const ORIGIN: usize = 1;
const OTHER_ORIGIN: usize = 2;

/// A cluster with one partition, whose gateways increment a field.
struct Counter {
    sim: Cluster,
    leader: usize,
    acknowledged: Rc<Cell<i64>>,
}

impl Counter {
    fn new(seed: u64, mutations: Mutations) -> Result<Self, Violation> {
        let sim = lab::start(seed, scenario(seed, 1, mutations), mutations)?;
        let mut counter = Self { leader: sim.world.leading_host(), sim, acknowledged: Rc::default() };
        (0..GATEWAYS).for_each(|gateway| counter.increment(gateway));
        counter.sim.pass(2 * SECONDS)?;
        Ok(counter)
    }

    fn host(&self, gateway: usize) -> usize {
        self.sim.world.gateway_hosts().start + (self.leader + gateway) % GATEWAYS
    }

    /// The partition stays available, so the outcome must be definite.
    fn increment(&mut self, gateway: usize) {
        let acknowledged = Rc::clone(&self.acknowledged);
        connect(&mut self.sim, self.leader + gateway, |mut io| async move {
            match io.ask(vec![command("HINCRBY h n 1")]).await? {
                reply if is_unavailable(&reply) => Ok(()),
                reply => number(&reply).map(|_| acknowledged.update(|count| count + 1)),
            }
        });
    }

    /// Forwards an increment, and runs until the leader has appended its commit.
    fn start_commit(&mut self) -> Check {
        self.increment(ORIGIN);
        let appended = |world: &World| world.replica(self.leader, GroupId(1)).map(|it| it.reserved_bytes());
        step_until(&mut self.sim, "the executor commits", |world| {
            !have_answered(world) && appended(world) > Some(0)
        })
    }

    /// Checks that exactly one increment was acknowledged and applied, besides the first of each gateway.
    fn finish(mut self) -> Check {
        self.sim.heal(|_| true);
        self.sim.pass(2 * SECONDS)?;
        let acknowledged = self.acknowledged.get();
        connect(&mut self.sim, self.leader + ORIGIN, move |mut io| async move {
            let value = number(&io.ask(vec![command("HGET h n")]).await?)?;
            ensure!(
                value == acknowledged,
                Counter,
                "{value} increments applied, and {acknowledged} succeeded"
            );
            ensure!(value == GATEWAYS as i64 + 1, Progress, "{value} increments applied");
            Ok(())
        });
        await_gateways(&mut self.sim, "the final reads")
    }
}

/// The executor dies during its commit. The origin must get the reply from the receipt.
pub(crate) fn an_executor_that_never_reports(seed: u64, mutations: Mutations) -> Check {
    let mut counter = Counter::new(seed, mutations)?;
    counter.start_commit()?;
    counter.sim.world.restart(counter.host(EXECUTOR));
    counter.finish()
}

/// The executor never learns that its commit applied. The origin stalls, and sees the report before it can inquire.
pub(crate) fn an_executor_that_misses_its_verdict(seed: u64, mutations: Mutations) -> Check {
    let mut counter = Counter::new(seed, mutations)?;
    counter.start_commit()?;
    let executor = counter.host(EXECUTOR);
    let origin = counter.host(ORIGIN);
    let sim = &mut counter.sim;
    sim.world.daemons().for_each(|daemon| sim.world.net.cut(daemon, executor));
    set_paused(sim, origin, true);
    step_until(sim, "the executor gives up", have_answered)?;
    sim.pass(5 * MILLIS)?;
    set_paused(sim, origin, false);
    counter.finish()
}

/// The executor stalls until two units are fenced. The second then shares a commit with a live one.
pub(crate) fn a_fenced_unit_in_a_shared_commit(seed: u64, mutations: Mutations) -> Check {
    let mut counter = Counter::new(seed, mutations)?;
    let executor = counter.host(EXECUTOR);
    set_paused(&mut counter.sim, executor, true);
    // The first writes nothing, so the shared commit has no predecessor whose failure would hide its own.
    connect(&mut counter.sim, counter.leader + ORIGIN, |mut io| async move {
        io.ask(vec![command("HDEL h absent")]).await.map(drop)
    });
    counter.sim.pass(10 * MILLIS)?;
    counter.increment(ORIGIN);
    await_gateways(&mut counter.sim, "the stalled increments")?;
    counter.increment(OTHER_ORIGIN);
    counter.sim.pass(20 * MILLIS)?;
    set_paused(&mut counter.sim, executor, false);
    counter.finish()
}

/// A watched key changes before an `EXEC` that is forwarded.
pub(crate) fn a_watch_far_from_the_leader(seed: u64, mutations: Mutations) -> Check {
    let Counter { mut sim, leader, .. } = Counter::new(seed, mutations)?;
    connect(&mut sim, leader + ORIGIN, |mut io| async move {
        succeed(&mut io, vec![command("WATCH h"), command("HSET h n 0")]).await?;
        let reply = io.ask(transaction(["HSET h n 1".to_owned()])).await?;
        ensure!(reply == Reply::NilArray, Integrity, "EXEC returned {reply:?} after its watched key changed");
        Ok(())
    });
    await_gateways(&mut sim, "the transactions")
}

/// A busy queue runs empty. The pop that is parked for the next push must still time out when it should.
pub(crate) fn a_parked_pop_without_a_push(seed: u64, mutations: Mutations) -> Check {
    let Counter { mut sim, .. } = Counter::new(seed, mutations)?;
    for gateway in 0..GATEWAYS {
        connect(&mut sim, gateway, |mut io| async move {
            succeed(&mut io, ["RPUSH q 1 2", "BLPOP q 0", "BLPOP q 0"].map(command).into()).await?;
            let start = io.now();
            let reply = io.ask(vec![command("BLPOP q 0.05")]).await?;
            let millis = (io.now() - start) / MILLIS;
            ensure!(
                reply == Reply::NilArray && millis < 60,
                Progress,
                "BLPOP returned {reply:?} after {millis} ms"
            );
            Ok(())
        });
        await_gateways(&mut sim, "the pops")?;
    }
    Ok(())
}

/// A unit on two partitions waits in a stalled executor, and its origin cannot fence it. It must not change a key
/// after its connection has read that key, whether or not it has declared that key.
pub(crate) fn a_read_behind_an_uncertain_unit(seed: u64, mutations: Mutations) -> Check {
    let mut scenario = scenario(seed, 3, mutations);
    scenario.shape.degree = 1;
    let mut sim = lab::start(seed, scenario, mutations)?;
    // The key `a` lies in the last partition, and `b` in the first.
    let anchor = sim.world.leader_of(sim.world.record.references.group_of(b"a").expect("the cluster serves"));
    let source = "redis.call('HINCRBY', 'a', 'n', 1) redis.call('INCR', 'b')";
    let unit = match seed / 2 {
        0 => transaction(["HINCRBY a n 1", "INCR b"].map(str::to_owned)),
        1 => vec![script("EVAL", source, "2 a b")],
        _ => vec![script("EVAL", source, "1 a")],
    };
    // Contention makes the unit travel. Without it, the origin does not expect the undeclared key.
    for unit in vec![unit.clone(); if seed < 6 { 4 } else { 0 }] {
        connect(&mut sim, anchor + ORIGIN, |mut io| async move {
            succeed(&mut io, unit.clone()).await?;
            succeed(&mut io, unit).await.map(drop)
        });
    }
    await_gateways(&mut sim, "the first units")?;
    let executor = sim.world.gateway_hosts().start + anchor;
    sim.pass(20 * MILLIS)?;
    set_paused(&mut sim, executor, true);
    let read = Rc::new(Cell::new(None));
    let slot = Rc::clone(&read);
    connect(&mut sim, anchor + ORIGIN, |mut io| async move {
        io.ask(unit).await?;
        slot.set(number(&io.ask(vec![command("GET b")]).await?).ok());
        Ok(())
    });
    step_until(&mut sim, "the unit is forwarded", |world| !have_answered(world))?;
    let origin = sim.world.gateway_hosts().start + (anchor + ORIGIN) % GATEWAYS;
    for host in sim.world.daemons().chain([origin]) {
        sim.world.net.cut(host, anchor);
    }
    await_gateways(&mut sim, "the writes")?;
    set_paused(&mut sim, executor, false);
    sim.await_state("the unit ends", have_answered)?;
    connect(&mut sim, anchor, |mut io| async move {
        let value = number(&io.ask(vec![command("GET b")]).await?)?;
        ensure!(
            read.get().is_none_or(|read| read == value),
            Linearizable,
            "a unit applied after its connection's next read"
        );
        Ok(())
    });
    await_gateways(&mut sim, "the final reads")
}

/// An origin is cut off from its pop's report until its session has expired. It must requeue the unacknowledged delivery
/// itself, since its other deliveries from that queue would keep their common lease alive.
pub(crate) fn a_forwarded_pop_that_is_forgotten(seed: u64, mutations: Mutations) -> Check {
    let mut scenario = scenario(seed, 1, mutations);
    scenario.session_ttl = Duration::from_secs(2);
    scenario.redis.iter_mut().for_each(|gateways| gateways.redelivers = true);
    let mut sim = lab::start(seed, scenario, mutations)?;
    let gateway = (sim.world.leading_host() + ORIGIN) % GATEWAYS;
    connect(&mut sim, gateway, |mut io| async move {
        succeed(&mut io, vec![command("RPUSH q 1")]).await.map(drop)
    });
    await_gateways(&mut sim, "the pushes")?;
    connect(&mut sim, gateway, |mut io| async move {
        succeed(&mut io, vec![command("BLPOP p q 0")]).await.map(drop)
    });
    step_until(&mut sim, "the pop is forwarded", |world| !have_answered(world))?;
    let origin = sim.world.gateway_hosts().start + gateway;
    sim.world.daemons().for_each(|daemon| sim.world.net.cut_both(daemon, origin));
    sim.pass(6 * SECONDS)?;
    sim.heal(|_| true);
    sim.pass(3 * SECONDS)?;
    let mut requeued = 0;
    for_each_gateway(&mut sim, |driver| {
        ensure!(driver.is_idle(), Progress, "the element stays unacknowledged");
        requeued += driver
            .threads
            .gateway(0)
            .stats()
            .counters()
            .filter(|it| it.name.contains("requeued"))
            .map(|it| it.count)
            .sum::<u64>();
        Ok(())
    })?;
    ensure!(requeued == 1, Live, "the outcome of the pop was not forgotten");
    Ok(())
}
