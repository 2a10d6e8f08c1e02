//! Directed schedules in which a flush meets a frozen state that needs its keys, or a lock that takes a listed name.

use std::cell::RefCell;
use std::rc::Rc;

use haystack_core::broadcast::Limits;
use haystack_core::mutation::Mutations;
use haystack_resp::Reply;
use haystack_wire::database::Database;
use haystack_wire::ids::GroupId;
use haystack_wire::message::backup::{BackupRequest, Step};
use haystack_wire::message::plan::{Order, Settings};
use haystack_wire::named_lock;

use super::connect;
use crate::check::{Check, Violation, ensure};
use crate::cluster::Cluster;
use crate::lab::operations::spawn;
use crate::lab::{self, submit_order};
use crate::operations::backups::{self, Gate};
use crate::phases::workloads::{are_users_idle, await_gateways, for_each_gateway};
use crate::redis::connection::command;
use crate::redis::flushes::{log_in, users};
use crate::scenario::{MILLIS, SECONDS};
use crate::world::World;

/// The memory limit of every third host. The others have more.
const LIMIT: u64 = 2 << 20;
const VALUE_BYTES: u64 = 8 << 10;
/// The database that is filled and flushed. It lies in one partition.
const FLUSHED: u64 = 1;

fn partition_of(world: &World, database: u64) -> GroupId {
    let key = Database::new(database).expect("the database exists").key(&"key".into());
    world.record.references.group_of(&key).expect("there is a map")
}

/// Starts a cluster, and writes to [`FLUSHED`] until it is full. The seed selects durability, and strings or lists that are too
/// long to be freed at once.
fn full_cluster(
    seed: u64,
    nodes: usize,
    tail_transfer: u64,
    mutations: Mutations,
) -> Result<Cluster, Violation> {
    let mut scenario = super::scenario(seed, 4, mutations);
    scenario.shape.founders = nodes;
    scenario.shape.degree = 3;
    scenario.memory_limit = Some(LIMIT);
    scenario.limits.tail_transfer = tail_transfer;
    scenario.limits.tail_lagging = LIMIT / 8;
    if let Some(storage) = &mut scenario.storage {
        storage.limits.segment = 1 << 20;
        storage.limits.batch = 64 << 10;
        storage.limits.piece = 16 << 10;
        storage.replays = 0;
    }
    let mut sim = lab::start(seed, scenario, mutations)?;
    connect(&mut sim, 0, move |mut io| async move {
        io.ask(vec![command(&format!("SELECT {FLUSHED}"))]).await?;
        // Freeing pauses only after its first tick, which these keys use up.
        let pairs = Vec::from_iter((0..1100).map(|number| format!("first{number} {number:0100}")));
        io.ask(vec![command(&format!("MSET {}", pairs.join(" ")))]).await?;
        let value = "x".repeat(VALUE_BYTES as usize);
        for number in 0.. {
            let write =
                if seed & 2 == 0 { format!("SET old{number}") } else { format!("RPUSH old{}", number / 32) };
            match io.ask(vec![command(&format!("{write} {value}"))]).await? {
                Reply::Error(text) if text.starts_with("OOM") => break,
                reply => ensure!(!matches!(reply, Reply::Error(_)), Live, "filling has failed: {reply:?}"),
            }
        }
        Ok(())
    });
    await_gateways(&mut sim, "the writes").map(|()| sim)
}

/// Flushes all keys, and at once writes half of the smallest limit to each of some databases. No command may fail.
fn flush_and_write(sim: &mut Cluster, databases: Vec<u64>) -> Check {
    connect(sim, 0, |mut io| async move {
        let value = "y".repeat(VALUE_BYTES as usize);
        let count = LIMIT / 2 / VALUE_BYTES / databases.len() as u64;
        let writes = databases.iter().flat_map(|database| {
            let sets = (0..count).map(|number| format!("SET new{number} {value}"));
            [format!("SELECT {database}")].into_iter().chain(sets)
        });
        for line in ["FLUSHALL".to_owned()].into_iter().chain(writes) {
            let reply = io.ask(vec![command(&line)]).await?;
            ensure!(
                !matches!(reply, Reply::Error(_)),
                Memory,
                "`{line:.10}` after a flush has failed: {reply:?}"
            );
        }
        Ok(())
    });
    await_gateways(sim, "the writes")
}

/// A backup has frozen a full store, and reads nothing. After a flush, writes need the memory that it holds. On five nodes, they go
/// to other partitions, whose leaders may have no replica of the flushed one.
pub(crate) fn a_flush_during_a_backup(seed: u64, mutations: Mutations) -> Check {
    let is_wide = seed & 4 != 0;
    // The default gives the lowest write rate that the manual promises during a backup.
    let tail_transfer = Limits::default().tail_transfer;
    let mut sim = full_cluster(seed, if is_wide { 5 } else { 3 }, tail_transfer, mutations)?;
    let filter = Box::new(|request: &BackupRequest| matches!(request.step, Step::Read { .. }));
    let gate = Rc::new(RefCell::new(Gate { filter: Some(filter), ..Gate::default() }));
    let closed = Rc::clone(&gate);
    spawn(&mut sim, 0, |mut io| async move { backups::take(&mut io, 4 << 10, 0, closed).await.map(drop) });
    sim.await_state("the backup has begun", |_| !gate.borrow().waiting.is_empty())?;
    flush_and_write(&mut sim, if is_wide { vec![5, 9, 13] } else { vec![FLUSHED] })
}

/// A backup begins at each moment of a flush of several partitions. It must have all keys of one write, or none.
pub(crate) fn a_backup_during_a_flush(seed: u64, mutations: Mutations) -> Check {
    const KEYS: usize = 16;
    let mut sim = lab::start(seed, super::scenario(seed, 4, mutations), mutations)?;
    for delay in (0..60).map(|step| step * MILLIS / 5) {
        let start = sim.world.now() + 2 * SECONDS;
        connect(&mut sim, 0, move |mut io| async move {
            let pairs = String::from_iter((0..KEYS).map(|number| format!(" key{number} 1")));
            io.ask(vec![command(&format!("MSET{pairs}"))]).await?;
            io.sleep(start.saturating_sub(io.now())).await;
            io.ask(vec![command("FLUSHALL")]).await.map(drop)
        });
        spawn(&mut sim, 0, move |mut io| async move {
            io.sleep((start + delay).saturating_sub(io.now())).await;
            let result = backups::take(&mut io, 4 << 10, 0, Rc::default()).await?;
            ensure!(result.is_ok(), Progress, "the backup fails: {result:?}");
            let count = io.observed().backups.last().map_or(0, backups::File::len);
            ensure!([0, KEYS].contains(&count), Cut, "a backup has {count} of the {KEYS} keys of one write");
            Ok(())
        });
        await_gateways(&mut sim, "the flush")?;
        sim.await_state("the backup ends", are_users_idle)?;
    }
    Ok(())
}

/// A replica copies a full partition, which would take a minute. A flush must end that copy, and free the memory.
pub(crate) fn a_flush_during_a_copy(seed: u64, mutations: Mutations) -> Check {
    let mut sim = full_cluster(seed, 4, LIMIT / 4, mutations)?;
    let group = partition_of(&sim.world, FLUSHED);
    submit_order(&mut sim, &Order::Set(Settings { snapshot_rate: 32 << 10, ..Settings::default() }))?;
    let holds = |at: &usize| sim.world.replica(*at, group).is_some();
    let [old, new] = [sim.world.daemons().rfind(holds), sim.world.daemons().find(|at| !holds(at))]
        .map(|at| at.and_then(|at| sim.world.id_at(at)).expect("three of four nodes hold the partition"));
    submit_order(&mut sim, &Order::Replace { old, new })?;
    let replicas = |world: &World| {
        Vec::from_iter(world.daemons().filter_map(|at| world.replica(at, group)).map(|it| {
            (
                it.stored_bytes() + it.store().map_or(0, |store| store.overlays().bytes()),
                it.broadcast().serves_copy(),
            )
        }))
    };
    sim.await_state("the copy has begun", |world| replicas(world).iter().any(|(_, is_copying)| *is_copying))?;
    sim.pass(SECONDS)?;
    connect(&mut sim, 0, |mut io| async move { io.ask(vec![command("FLUSHALL")]).await.map(drop) });
    let is_freed =
        sim.run_until(2 * SECONDS, |world| replicas(world).iter().all(|(bytes, _)| *bytes < LIMIT / 8))?;
    ensure!(is_freed, Memory, "a copy holds the memory of flushed keys: {:?}", replicas(&sim.world));
    sim.require(10 * SECONDS, "the copy ends", |world| {
        world.daemons().filter_map(|at| world.replica(at, group)).any(|it| it.replicas().contains(&new))
    })
}

/// A key is replaced by a lock at each moment of a paged flush.
pub(crate) fn a_lock_that_takes_a_listed_name(seed: u64, mutations: Mutations) -> Check {
    let mut sim = lab::start(seed, super::scenario(seed, 1, mutations), mutations)?;
    for_each_gateway(&mut sim, |driver| {
        driver.threads.gateways().for_each(|gateway| gateway.set_users(users()));
        Ok(())
    })?;
    for delay in (0..40).map(|step| step * MILLIS / 10) {
        let start = sim.world.now() + 100 * MILLIS;
        connect(&mut sim, 0, move |mut io| async move {
            log_in(&mut io, "pager").await?;
            io.pipeline(vec![command("SET n/0 data"), command("SET n/other data")]).await?;
            io.sleep((start + 2 * MILLIS).saturating_sub(io.now())).await;
            io.pipeline(vec![command("FLUSHDB")]).await.map(drop)
        });
        connect(&mut sim, 1, move |mut io| async move {
            log_in(&mut io, "default").await?;
            io.sleep((start + delay).saturating_sub(io.now())).await;
            let owner = String::from_utf8_lossy(&named_lock::owner("job", 1)).into_owned();
            io.ask(vec![[command("SET n/0"), vec![owner]].concat()]).await?;
            io.sleep(100 * MILLIS).await;
            let found = io.pipeline(vec![command("EXISTS n/0"), command("EXISTS n/other")]).await?;
            ensure!(found == [1, 0].map(Reply::Integer), Lock, "a lock and data after a flush: {found:?}");
            Ok(())
        });
        await_gateways(&mut sim, "the flush and the lock")?;
    }
    Ok(())
}
