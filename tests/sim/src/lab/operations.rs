//! Directed schedules for expiry, transactions, prefixes and watches. Each must pass with any seed.

pub(crate) mod backups;
#[cfg(test)]
mod handovers;
pub(crate) mod large_commits;
pub(crate) mod outages;

use bytes::Bytes;
use haystack_core::mutation::Mutations;
use haystack_kit::LinkFault;
use haystack_wire::ids::GroupId;
use haystack_wire::message::data::{Action, Pattern, Transaction};
use haystack_wire::slot::slot_of;

use super::{finish, set_paused, split};
use crate::check::excuses::HISTORY_AGE;
use crate::check::{Check, Violation, ensure};
use crate::cluster::Cluster;
use crate::lab;
use crate::operations::calls::{self, op};
use crate::operations::io::Io;
use crate::operations::watches::{self, BULK_KEY, Habits};
use crate::operations::{User, appends, bank, expiry, listings};
use crate::phases::restore_power;
use crate::phases::workloads::{are_users_idle, check_operations, settle_operations, user_at};
use crate::scenario::operations::{Mix, Workload};
use crate::scenario::{MICROS, MILLIS, SECONDS, Scenario};
use crate::world::World;

/// Three durable nodes, and two clients that do only what the schedule tells them.
pub(super) fn scenario(partitions: u32, mutations: Mutations) -> Scenario {
    let mut scenario = lab::scenario(3, partitions);
    scenario.load.depth = (1, 1);
    scenario.load.think = 1_000_000 * SECONDS;
    scenario.shape.repair_after = std::time::Duration::from_secs(3_600);
    // Under a mutation, skip the reference log comparison, so that the workload's own checker must catch the bug.
    let has_reference = mutations == Mutations::none();
    scenario.operations =
        Some(Mix { timeout: (30 * SECONDS, 30 * SECONDS), has_reference, ..Mix::default() });
    scenario
}

/// Leaders fail one after another during a key's time to live. Their clocks have different origins.
pub(crate) fn an_expiry_under_changing_leaders(seed: u64, mutations: Mutations) -> Check {
    let mut sim = lab::start(seed, scenario(1, mutations), mutations)?;
    let key = expiry::key(0);
    transact(&mut sim, 0, Workload::Expiry, expiry::create(&key, 5_000))?;
    for _ in 0..3 {
        sim.cut_power(&[sim.world.leading_host()]);
        transact(&mut sim, 0, Workload::Expiry, expiry::read(&key))?;
        restore_power(&mut sim)?;
    }
    finish_operations(&mut sim)
}

/// A key is read just after it expires. Then all nodes lose power, and the partition's clock restarts from the last
/// synced timestamp. The key must not reappear.
pub(crate) fn an_expiry_before_a_blackout(seed: u64, mutations: Mutations) -> Check {
    let mut sim = lab::start(seed, scenario(1, mutations), mutations)?;
    let key = expiry::key(0);
    transact(&mut sim, 0, Workload::Expiry, expiry::create(&key, 3_000))?;
    transact(&mut sim, 0, Workload::Expiry, expiry::read(&key))?;
    step_until(&mut sim, "the deadline is near", |world| {
        let at = world.leading_host();
        let now = world.now();
        let deadline = world.replica(at, GroupId(1)).and_then(|own| own.reclaim_deadline());
        deadline.is_some_and(|deadline| deadline <= world.hosts[at].clock.at(now + MILLIS))
    })?;
    // The tick that expires the key is appended, but never synced.
    sim.world.daemons().for_each(|at| sim.world.hosts[at].disk_slowness = 10_000);
    sim.pass(5 * MILLIS)?;
    begin_transaction(&mut sim, 0, Workload::Expiry, expiry::read(&key));
    sim.pass(20 * MILLIS)?;
    let synced: Vec<_> = sim.world.daemons().map(|at| (at, sim.world.disks[at].files.synced())).collect();
    sim.black_out();
    // A power cut may preserve unsynced writes, so discard them explicitly.
    for (at, files) in synced {
        sim.world.disks[at].files = files;
        sim.world.hosts[at].disk_slowness = 1;
    }
    transact(&mut sim, 1, Workload::Expiry, expiry::read(&key))?;
    finish_operations(&mut sim)
}

/// A transaction's client stalls right after the commit. A second client reads the key in the primary partition, and
/// then the key in the participant partition.
pub(crate) fn a_read_between_commit_and_finish(seed: u64, mutations: Mutations) -> Check {
    let mut sim = lab::start(seed, scenario(16, mutations), mutations)?;
    let mut keys = [0, 1].map(appends::key);
    keys.sort_by_key(|key| std::cmp::Reverse(slot_of(key)));
    let write = calls::all(keys.iter().map(|key| op(key, calls::put("1 "))));
    begin_transaction(&mut sim, 0, Workload::Appends, write);
    step_until(&mut sim, "the home partition has decided", |world| decisions(world) > 0)?;
    while_stalled(&mut sim, 0, |sim| {
        ensure!(has_locks(&sim.world), Live, "the keys are in one partition");
        keys.iter()
            .try_for_each(|key| transact(sim, 1, Workload::Appends, calls::all([op(key, Action::Get)])))
    })?;
    finish_operations(&mut sim)
}

/// A cluster set up for a bank transfer between accounts in two partitions with different leaders.
struct Transfer {
    sim: Cluster,
    /// The account keys in the participant partition and in the primary partition.
    accounts: [Bytes; 2],
    participant: GroupId,
}

impl Transfer {
    /// Starts a cluster in which both clients have sessions and routes for the transfer.
    fn new(seed: u64, scenario: Scenario, mutations: Mutations) -> Result<Self, Violation> {
        let sim = lab::start(seed, scenario, mutations)?;
        let mut accounts: Vec<Bytes> = (0..bank::ACCOUNTS).map(bank::account).collect();
        accounts.sort_by_key(|account| slot_of(account));
        let accounts = [accounts[0].clone(), accounts[accounts.len() - 1].clone()];
        let [participant, primary] = accounts
            .each_ref()
            .map(|key| sim.world.record.references.group_of(key).unwrap_or(GroupId::DIRECTORY));
        ensure!(
            sim.world.leader_of(participant) != sim.world.leader_of(primary),
            Live,
            "one node leads both partitions"
        );
        let mut transfer = Self { sim, accounts, participant };
        for client in 0..2 {
            transfer.begin(client);
            transfer.sim.await_state("the transfer is done", are_users_idle)?;
        }
        Ok(transfer)
    }

    fn begin(&mut self, client: usize) {
        let [payer, payee] = self.accounts.clone();
        spawn(&mut self.sim, client, |mut io| async move {
            let transfer = bank::transfer(&io, &payer, &[payee], 7);
            io.run(Workload::Bank, transfer).await.map(drop)
        });
    }
}

/// A transaction's client stalls while holding a lock, until the participant partition times out and releases the lock.
pub(crate) fn a_coordinator_that_stalls(seed: u64, mutations: Mutations) -> Check {
    let mut transfer = Transfer::new(seed, scenario(3, mutations), mutations)?;
    transfer.begin(0);
    let sim = &mut transfer.sim;
    let client = sim.world.clients().start;
    step_until(sim, "a key is locked", has_locks)?;
    sim.world.hosts[client].pauses = 1;
    sim.await_state("the key is unlocked", |world| !has_locks(world))?;
    finish_operations(sim)
}

/// A delayed duplicate of a Prepare arrives after its own transaction and a later one have finished.
pub(crate) fn a_prepare_that_comes_late(seed: u64, mutations: Mutations) -> Check {
    let mut transfer = Transfer::new(seed, scenario(3, mutations), mutations)?;
    let client = transfer.sim.world.clients().start;
    let leader = transfer.sim.world.leader_of(transfer.participant);
    let until = transfer.sim.world.now() + 2 * SECONDS;
    transfer.sim.world.net.inject(client, leader, LinkFault::Clogged(until));
    transfer.begin(0);
    // The client sends the Prepare again through another node.
    transfer.sim.await_state("the transfer is done", are_users_idle)?;
    transfer.begin(1);
    let sim = &mut transfer.sim;
    sim.await_state("the second transfer is done", are_users_idle)?;
    sim.await_state("an update meets the duplicate's lock", |world| {
        world.record.references.iter().any(|(_, reference)| reference.model.rare.duplicate_locks > 0)
    })?;
    finish_operations(sim)
}

/// A transaction's client crashes right after the commit, and the participant partition is down for longer than the
/// session timeout.
pub(crate) fn a_participant_that_outsleeps_the_session(seed: u64, mutations: Mutations) -> Check {
    let mut scenario = scenario(3, mutations);
    scenario.shape.degree = 1;
    scenario.session_ttl = std::time::Duration::from_secs(2);
    let mut transfer = Transfer::new(seed, scenario, mutations)?;
    let before = decisions(&transfer.sim.world);
    transfer.begin(0);
    let sim = &mut transfer.sim;
    step_until(sim, "the home partition has decided", |world| decisions(world) > before)?;
    let client = sim.world.clients().start;
    let participant = sim.world.leader_of(transfer.participant);
    sim.world.kill(client);
    sim.world.kill(participant);
    sim.pass(20 * SECONDS)?;
    finish_operations(sim)
}

/// A partition splits between two pages of a listing.
pub(crate) fn a_split_during_a_listing(seed: u64, mutations: Mutations) -> Check {
    let mut sim = lab::start(seed, scenario(1, mutations), mutations)?;
    spawn(&mut sim, 0, |mut io| async move {
        for _ in 0..40 {
            listings::create(&mut io).await?;
        }
        Ok(())
    });
    sim.await_state("the keys exist", are_users_idle)?;
    spawn(&mut sim, 1, |mut io| async move {
        listings::list(&mut io, listings::PREFIX.into(), 200 * MILLIS).await
    });
    sim.pass(50 * MILLIS)?;
    while_stalled(&mut sim, 1, split)?;
    sim.await_state("the listing ends", are_users_idle)?;
    finish_operations(&mut sim)
}

/// Keys change while a watcher stalls. Then their partition splits, and all nodes lose power if they are durable.
pub(crate) fn a_split_behind_a_watcher(seed: u64, mutations: Mutations) -> Check {
    let mut scenario = scenario(1, mutations);
    scenario.storage = scenario.storage.filter(|_| seed & 1 == 1);
    let mut sim = lab::start(seed, scenario, mutations)?;
    start_watch(&mut sim, 1, Pattern::Prefix("m/".into()))?;
    while_stalled(&mut sim, 1, |sim| {
        for number in 0..16 {
            let key = format!("m/{number}").into();
            transact(sim, 0, Workload::Mixed, calls::all([op(&key, calls::put("1"))]))?;
        }
        split(sim)?;
        sim.black_out();
        Ok(())
    })?;
    finish_operations(&mut sim)
}

/// While a watcher stalls, more keys change than the partition's history can hold.
pub(crate) fn a_watcher_that_falls_behind(seed: u64, mutations: Mutations) -> Check {
    let mut scenario = scenario(16, mutations);
    scenario.storage = None;
    scenario.operations.iter_mut().for_each(|mix| mix.has_bulk = true);
    let mut sim = lab::start(seed, scenario, mutations)?;
    start_watch(&mut sim, 1, Pattern::Key(BULK_KEY.into()))?;
    while_stalled(&mut sim, 1, |sim| {
        spawn(sim, 0, |mut io| async move {
            for _ in 0..60 {
                watches::write_bulk(&mut io).await?;
            }
            Ok(())
        });
        sim.await_state("the values are written", are_users_idle)
    })?;
    let bytes = sim.world.stores().map(|store| store.watches().history_bytes()).max().unwrap_or(0);
    ensure!(bytes <= 4 << 20, Memory, "a history has {bytes} bytes");
    finish_with_lost_watch(&mut sim)
}

/// A watcher stalls for longer than the history retention, but resumes before its subscription expires.
pub(crate) fn a_watcher_that_oversleeps(seed: u64, mutations: Mutations) -> Check {
    let mut sim = lab::start(seed, scenario(1, mutations), mutations)?;
    start_watch(&mut sim, 1, Pattern::Key("m/0".into()))?;
    while_stalled(&mut sim, 1, |sim| {
        for value in ["1", "2"] {
            transact(sim, 0, Workload::Mixed, calls::all([op(&"m/0".into(), calls::put(value))]))?;
        }
        sim.pass(HISTORY_AGE + 30 * SECONDS)
    })?;
    ensure!(
        sim.world.stores().all(|store| store.watches().history_bytes() == 0),
        Memory,
        "old changes are kept"
    );
    finish_with_lost_watch(&mut sim)
}

/// Starts a watch on a client, and waits until it is established.
pub(super) fn start_watch(sim: &mut Cluster, client: usize, pattern: Pattern) -> Check {
    let host = sim.world.clients().start + client;
    user_at(sim, host).spawn(true, |io| watches::follow(io, host, pattern, Habits::default()));
    sim.await_state("the watch is established", |world| {
        world.record.observed.borrow().watches.iter().any(|watch| watch.established.is_some())
    })
}

pub(super) fn spawn<F: Future<Output = Check> + 'static>(
    sim: &mut Cluster,
    client: usize,
    task: impl FnOnce(Io) -> F,
) {
    user_at(sim, sim.world.clients().start + client).spawn(false, task);
}

fn begin_transaction(sim: &mut Cluster, client: usize, workload: Workload, transaction: Transaction) {
    spawn(sim, client, move |mut io| async move { io.run(workload, transaction).await.map(drop) });
}

fn transact(sim: &mut Cluster, client: usize, workload: Workload, transaction: Transaction) -> Check {
    begin_transaction(sim, client, workload, transaction);
    await_idle(sim, client)
}

fn await_idle(sim: &mut Cluster, client: usize) -> Check {
    let at = sim.world.clients().start + client;
    sim.await_state("a client's tasks end", |world| {
        world.hosts[at].actor().and_then(|actor| actor.user.as_ref()).is_some_and(User::is_idle)
    })
}

pub(super) fn while_stalled(
    sim: &mut Cluster,
    client: usize,
    act: impl FnOnce(&mut Cluster) -> Check,
) -> Check {
    let at = sim.world.clients().start + client;
    sim.world.hosts[at].pauses = 1;
    act(sim)?;
    set_paused(sim, at, false);
    Ok(())
}

/// Runs until `reached` holds, polling more often than the shortest message delay.
pub(super) fn step_until(sim: &mut Cluster, what: &str, reached: impl Fn(&World) -> bool) -> Check {
    let until = sim.world.now() + 10 * SECONDS;
    while !reached(&sim.world) {
        ensure!(sim.world.now() < until, Live, "timed out waiting until {what}: {}", sim.world);
        sim.pass(20 * MICROS)?;
    }
    Ok(())
}

/// How many transactions have been evaluated.
fn decisions(world: &World) -> usize {
    world.record.references.iter().map(|(_, reference)| reference.model.executed.len()).sum()
}

fn has_locks(world: &World) -> bool {
    world.stores().any(|store| store.locks().count() > 0)
}

fn finish_operations(sim: &mut Cluster) -> Check {
    finish(sim)?;
    settle_operations(sim)?;
    check_operations(&sim.world)
}

fn finish_with_lost_watch(sim: &mut Cluster) -> Check {
    finish_operations(sim)?;
    let is_lost = sim.world.record.observed.borrow().watches[0].is_lost;
    ensure!(is_lost, Live, "the watcher did not fall behind");
    Ok(())
}
