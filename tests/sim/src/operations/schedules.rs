//! Directed schedules for expiry, transactions, prefixes and watches. Each holds for any seed, which varies only the timing.

pub(crate) mod backups;

use bytes::Bytes;
use haystack_core::mutation::Mutations;
use haystack_core::store::Store;
use haystack_kit::LinkFault;
use haystack_wire::ids::GroupId;
use haystack_wire::message::data::{Action, Pattern, Transaction};
use haystack_wire::message::plan::Order;
use haystack_wire::slot::slot_of;

use super::calls::{self, op};
use super::io::Io;
use super::watches::{BULK_KEY, HISTORY_AGE, Habits};
use super::{Mix, Workload, appends, bank, expiry, listings, watches};
use crate::check::{Check, Violation, ensure};
use crate::cluster::Cluster;
use crate::durable::lab;
use crate::scenario::{MICROS, MILLIS, SECONDS, Scenario};

/// Three durable nodes, and two clients that do only what the schedule tells them.
fn scenario(partitions: u32, mutations: Mutations) -> Scenario {
    let mut scenario = lab::scenario(3, partitions);
    (scenario.load.depth, scenario.load.think) = ((1, 1), 1_000_000 * SECONDS);
    scenario.shape.repair_after = std::time::Duration::from_secs(3_600);
    // A mutation is to be caught by its workload's own checker.
    let has_reference = mutations == Mutations::none();
    scenario.operations =
        Some(Mix { patience: (30 * SECONDS, 30 * SECONDS), has_reference, ..Mix::default() });
    scenario
}

/// Leaders fail one after another during a key's time to live. Their clocks have different origins.
pub(crate) fn an_expiry_under_changing_leaders(seed: u64, mutations: Mutations) -> Check {
    let mut sim = lab::start(seed, scenario(1, mutations), mutations)?;
    let key = expiry::key(0);
    sim.transact(0, Workload::Expiry, expiry::create(&key, 5_000))?;
    for _ in 0..3 {
        sim.cut_power(&[sim.leading_host()]);
        sim.transact(0, Workload::Expiry, expiry::read(&key))?;
        sim.restore_power()?;
    }
    sim.finish_operations()
}

/// A key is read just after its deadline. Then all nodes lose power, and the clock continues from its last stamp.
pub(crate) fn an_expiry_before_a_blackout(seed: u64, mutations: Mutations) -> Check {
    let mut sim = lab::start(seed, scenario(1, mutations), mutations)?;
    let key = expiry::key(0);
    sim.transact(0, Workload::Expiry, expiry::create(&key, 3_000))?;
    sim.transact(0, Workload::Expiry, expiry::read(&key))?;
    sim.step_until("the deadline is near", |sim| {
        let (at, now) = (sim.leading_host(), sim.queue.now());
        let deadline = sim.replica(at, GroupId(1)).and_then(|own| own.reclaim_deadline());
        deadline.is_some_and(|deadline| deadline <= sim.hosts[at].clock.at(now + MILLIS))
    })?;
    // The tick that expires the key is appended, but never synced.
    sim.daemons().for_each(|at| sim.hosts[at].disk_slowness = 10_000);
    sim.pass(5 * MILLIS)?;
    sim.begin_transaction(0, Workload::Expiry, expiry::read(&key));
    sim.pass(20 * MILLIS)?;
    let synced: Vec<_> = sim.daemons().map(|at| (at, sim.disks[at].files.synced())).collect();
    sim.black_out();
    // A power cut may preserve unsynced writes, so discard them explicitly.
    for (at, files) in synced {
        (sim.disks[at].files, sim.hosts[at].disk_slowness) = (files, 1);
    }
    sim.transact(1, Workload::Expiry, expiry::read(&key))?;
    sim.finish_operations()
}

/// The client stalls at the commit point. Another one reads the home's key, and then the participant's.
pub(crate) fn a_read_between_commit_and_finish(seed: u64, mutations: Mutations) -> Check {
    let mut sim = lab::start(seed, scenario(16, mutations), mutations)?;
    let mut keys = [0, 1].map(appends::key);
    keys.sort_by_key(|key| std::cmp::Reverse(slot_of(key)));
    let write = calls::all(keys.iter().map(|key| op(key, calls::put("1 "))));
    sim.begin_transaction(0, Workload::Appends, write);
    sim.step_until("the home has decided", |sim| sim.decisions() > 0)?;
    sim.while_stalled(0, |sim| {
        ensure!(sim.has_locks(), Live, "the keys are in one partition");
        keys.iter().try_for_each(|key| sim.transact(1, Workload::Appends, calls::all([op(key, Action::Get)])))
    })?;
    sim.finish_operations()
}

/// A transfer between two partitions with different leaders.
struct Transfer {
    sim: Cluster,
    /// The participant's account, and the home's.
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
        let [participant, home] =
            accounts.each_ref().map(|key| sim.record.canons.group_of(key).unwrap_or(GroupId::DIRECTORY));
        ensure!(sim.leader_of(participant) != sim.leader_of(home), Live, "one node leads both partitions");
        let mut transfer = Self { sim, accounts, participant };
        for client in 0..2 {
            transfer.begin(client);
            transfer.sim.await_state("the transfer is done", Cluster::are_users_idle)?;
        }
        Ok(transfer)
    }

    fn begin(&mut self, client: usize) {
        let [payer, payee] = self.accounts.clone();
        self.sim.spawn(client, |mut io| async move {
            let transfer = bank::transfer(&io, &payer, &[payee], 7);
            io.run(Workload::Bank, transfer).await.map(drop)
        });
    }
}

/// The client stalls with a key locked, until the participant has given up on it.
pub(crate) fn a_coordinator_that_stalls(seed: u64, mutations: Mutations) -> Check {
    let mut transfer = Transfer::new(seed, scenario(3, mutations), mutations)?;
    transfer.begin(0);
    let sim = &mut transfer.sim;
    let client = sim.clients().start;
    sim.step_until("a key is locked", Cluster::has_locks)?;
    sim.hosts[client].pauses = 1;
    sim.await_state("the key is unlocked", |sim| !sim.has_locks())?;
    sim.finish_operations()
}

/// The first copy of a Prepare arrives after its transaction and another one have finished.
pub(crate) fn a_prepare_that_comes_late(seed: u64, mutations: Mutations) -> Check {
    let mut transfer = Transfer::new(seed, scenario(3, mutations), mutations)?;
    let (client, leader) = (transfer.sim.clients().start, transfer.sim.leader_of(transfer.participant));
    let until = transfer.sim.queue.now() + 2 * SECONDS;
    transfer.sim.net.inject(client, leader, LinkFault::Clogged(until));
    transfer.begin(0);
    // The client sends the Prepare again through another node.
    transfer.sim.await_state("the transfer is done", Cluster::are_users_idle)?;
    transfer.begin(1);
    let sim = &mut transfer.sim;
    sim.await_state("the second transfer is done", Cluster::are_users_idle)?;
    sim.await_state("an update meets the duplicate's lock", |sim| {
        sim.record.canons.iter().any(|(_, canon)| canon.model.rare.duplicate_locks > 0)
    })?;
    sim.finish_operations()
}

/// The client dies at the commit point, and the participant is down for longer than sessions live.
pub(crate) fn a_participant_that_outsleeps_the_session(seed: u64, mutations: Mutations) -> Check {
    let mut scenario = scenario(3, mutations);
    (scenario.shape.degree, scenario.session_ttl) = (1, std::time::Duration::from_secs(2));
    let mut transfer = Transfer::new(seed, scenario, mutations)?;
    let before = transfer.sim.decisions();
    transfer.begin(0);
    let sim = &mut transfer.sim;
    sim.step_until("the home has decided", |sim| sim.decisions() > before)?;
    let (client, participant) = (sim.clients().start, sim.leader_of(transfer.participant));
    sim.kill(client);
    sim.kill(participant);
    sim.pass(20 * SECONDS)?;
    sim.finish_operations()
}

/// A partition splits between two pages of a listing.
pub(crate) fn a_split_during_a_listing(seed: u64, mutations: Mutations) -> Check {
    let mut sim = lab::start(seed, scenario(1, mutations), mutations)?;
    sim.spawn(0, |mut io| async move {
        for _ in 0..40 {
            listings::create(&mut io).await?;
        }
        Ok(())
    });
    sim.await_state("the keys exist", Cluster::are_users_idle)?;
    sim.spawn(
        1,
        |mut io| async move { listings::list(&mut io, listings::PREFIX.into(), 200 * MILLIS).await },
    );
    sim.pass(50 * MILLIS)?;
    sim.while_stalled(1, Cluster::split)?;
    sim.await_state("the listing ends", Cluster::are_users_idle)?;
    sim.finish_operations()
}

/// Keys change while a watcher stalls. Then their partition splits, and all nodes lose power if they are durable.
pub(crate) fn a_split_behind_a_watcher(seed: u64, mutations: Mutations) -> Check {
    let mut scenario = scenario(1, mutations);
    scenario.storage = scenario.storage.filter(|_| seed & 1 == 1);
    let mut sim = lab::start(seed, scenario, mutations)?;
    sim.watch(Pattern::Prefix("m/".into()))?;
    sim.while_stalled(1, |sim| {
        for number in 0..16 {
            let key = format!("m/{number}").into();
            sim.transact(0, Workload::Mixed, calls::all([op(&key, calls::put("1"))]))?;
        }
        sim.split()?;
        sim.black_out();
        Ok(())
    })?;
    sim.finish_operations()
}

/// While a watcher stalls, more keys change than the partition's history can hold.
pub(crate) fn a_watcher_that_falls_behind(seed: u64, mutations: Mutations) -> Check {
    let mut scenario = scenario(16, mutations);
    scenario.storage = None;
    scenario.operations.iter_mut().for_each(|mix| mix.has_bulk = true);
    let mut sim = lab::start(seed, scenario, mutations)?;
    sim.watch(Pattern::Key(BULK_KEY.into()))?;
    sim.while_stalled(1, |sim| {
        sim.spawn(0, |mut io| async move {
            for _ in 0..60 {
                watches::write_bulk(&mut io).await?;
            }
            Ok(())
        });
        sim.await_state("the values are written", Cluster::are_users_idle)
    })?;
    let bytes = sim.stores().map(Store::history_bytes).max().unwrap_or(0);
    ensure!(bytes <= 4 << 20, Memory, "a history has {bytes} bytes");
    sim.finish_with_lost_watch()
}

/// A watcher stalls for longer than changes are kept, but not for as long as its subscription lasts.
pub(crate) fn a_watcher_that_oversleeps(seed: u64, mutations: Mutations) -> Check {
    let mut sim = lab::start(seed, scenario(1, mutations), mutations)?;
    sim.watch(Pattern::Key("m/0".into()))?;
    sim.while_stalled(1, |sim| {
        for value in ["1", "2"] {
            sim.transact(0, Workload::Mixed, calls::all([op(&"m/0".into(), calls::put(value))]))?;
        }
        sim.pass(HISTORY_AGE + 30 * SECONDS)
    })?;
    ensure!(sim.stores().all(|store| store.history_bytes() == 0), Memory, "old changes are kept");
    sim.finish_with_lost_watch()
}

impl Cluster {
    fn spawn<F: Future<Output = Check> + 'static>(&mut self, client: usize, task: impl FnOnce(Io) -> F) {
        self.user(self.clients().start + client).spawn(false, task);
    }

    fn begin_transaction(&mut self, client: usize, workload: Workload, transaction: Transaction) {
        self.spawn(client, move |mut io| async move { io.run(workload, transaction).await.map(drop) });
    }

    fn transact(&mut self, client: usize, workload: Workload, transaction: Transaction) -> Check {
        self.begin_transaction(client, workload, transaction);
        self.await_idle(client)
    }

    fn await_idle(&mut self, client: usize) -> Check {
        let at = self.clients().start + client;
        self.await_state("a client's tasks end", |sim| {
            sim.hosts[at].actor().and_then(|actor| actor.user.as_ref()).is_some_and(super::User::is_idle)
        })
    }

    /// The second client begins to watch.
    fn watch(&mut self, pattern: Pattern) -> Check {
        let host = self.clients().start + 1;
        self.user(host).spawn(true, |io| watches::follow(io, host, pattern, Habits::default()));
        self.await_state("the watch is established", |sim| {
            sim.record.observed.borrow().watches.iter().any(|watch| watch.established.is_some())
        })
    }

    fn while_stalled(&mut self, client: usize, act: impl FnOnce(&mut Self) -> Check) -> Check {
        let at = self.clients().start + client;
        self.hosts[at].pauses = 1;
        act(self)?;
        self.hosts[at].pauses = 0;
        self.schedule_turn(at);
        Ok(())
    }

    fn split(&mut self) -> Check {
        self.order(&Order::Split { group: GroupId(1) })?;
        self.await_state("the split is in the map", |sim| {
            sim.record.canons.map().is_some_and(|map| map.partitions.len() == 2)
        })
    }

    /// Waits in steps that are shorter than any message takes.
    fn step_until(&mut self, what: &str, reached: impl Fn(&Self) -> bool) -> Check {
        let until = self.queue.now() + 10 * SECONDS;
        while !reached(self) {
            ensure!(self.queue.now() < until, Live, "it never happens that {what}: {}", self.scene());
            self.pass(20 * MICROS)?;
        }
        Ok(())
    }

    fn leader_of(&self, group: GroupId) -> usize {
        self.daemons().find(|at| self.replica(*at, group).is_some_and(|own| own.leads())).unwrap_or(0)
    }

    /// How many transactions have been evaluated.
    fn decisions(&self) -> usize {
        self.record.canons.iter().map(|(_, canon)| canon.model.executed.len()).sum()
    }

    fn has_locks(&self) -> bool {
        self.stores().any(|store| store.locks() > 0)
    }

    fn finish_operations(&mut self) -> Check {
        self.finish()?;
        self.settle_operations()?;
        self.check_operations()
    }

    fn finish_with_lost_watch(&mut self) -> Check {
        self.finish_operations()?;
        let is_lost = self.record.observed.borrow().watches[0].is_lost;
        ensure!(is_lost, Live, "the watcher did not fall behind");
        Ok(())
    }
}
