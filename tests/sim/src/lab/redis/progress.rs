//! Commands on healthy partitions must succeed, whatever other clients do.

use std::cell::Cell;
use std::rc::Rc;

use haystack_core::mutation::Mutations;
use haystack_resp::Reply;
use haystack_wire::message::data::Action;
use haystack_wire::slot::slot_of;

use super::{GATEWAYS, connect, scenario};
use crate::check::{Check, Violation, ensure};
use crate::cluster::Cluster;
use crate::lab;
use crate::lab::operations::{spawn, while_stalled};
use crate::operations::calls::{self, op};
use crate::operations::io::Io;
use crate::phases::workloads::{
    are_users_idle, await_gateways, await_unlocked, check_operations, for_each_gateway, require_success,
    settle_gateways,
};
use crate::redis::connection::{Command, Connection, command, script, transaction};
use crate::redis::replies::{number, numbers};
use crate::redis::workloads::{ACCOUNTS, INCREMENT, TRANSFER};
use crate::scenario::gateways::{Gateways, KEY_SPACES};
use crate::scenario::operations::Workload;
use crate::scenario::{MILLIS, SECONDS};

/// Native clients add this amount, which tells their log entries from those of the gateways.
const NATIVE_AMOUNT: i64 = 7;

/// Sends a pipeline in which no command may fail, and returns its last reply.
pub(super) async fn succeed(io: &mut Connection, commands: Vec<Command>) -> Result<Reply, Violation> {
    let mut replies = io.pipeline(commands.clone()).await?;
    let error = replies.iter().find(|reply| matches!(reply, Reply::Error(_)));
    ensure!(error.is_none(), Progress, "{commands:?} failed on healthy partitions: {error:?}");
    Ok(replies.pop().expect("there is a command"))
}

async fn add_natively(io: &mut Io, amounts: &[(&str, i64)]) -> Check {
    let ops = amounts.iter().map(|(key, amount)| op(&(*key).to_owned().into(), Action::Increment(*amount)));
    io.mix.timeout = (1_500 * MILLIS, 1_500 * MILLIS);
    let outcome = io.run(Workload::Mixed, calls::all(ops)).await?;
    ensure!(outcome.then().is_some(), Progress, "the native transaction {amounts:?} ended in {outcome:?}");
    Ok(())
}

/// In the first four of eight seeds no daemon has an executor, so that the gateways must take latches.
fn start_contended(seed: u64, partitions: u32, mutations: Mutations) -> Result<Cluster, Violation> {
    let mut scenario = scenario(seed, partitions, mutations);
    scenario.redis.iter_mut().filter(|_| seed & 4 == 0).for_each(|gateways| gateways.executors = 0);
    lab::start(seed, scenario, mutations)
}

/// Runs the clients for longer than a command's timeout, and waits until they have stopped.
pub(super) fn run_clients(sim: &mut Cluster) -> Check {
    sim.pass(2 * SECONDS)?;
    sim.heal(|_| false);
    sim.world.stop_clients();
    await_gateways(sim, "Redis commands")?;
    sim.await_state("the native transactions end", are_users_idle)
}

/// Forty connections transfer between four accounts, by transactions and scripts, while native clients do the same.
pub(crate) fn a_contended_bank(seed: u64, mutations: Mutations) -> Check {
    let mut sim = start_contended(seed, 16, mutations)?;
    (0..40).for_each(|at| connect(&mut sim, at, use_bank));
    for _ in 0..2 {
        spawn(&mut sim, 0, |mut io| async move {
            let mut accounts = command(ACCOUNTS);
            while io.is_active() {
                io.dice.shuffle(&mut accounts);
                add_natively(&mut io, &[(&accounts[0], -NATIVE_AMOUNT), (&accounts[1], NATIVE_AMOUNT)])
                    .await?;
            }
            Ok(())
        });
    }
    run_clients(&mut sim)?;
    await_unlocked(&mut sim)?;
    let counts = sim.world.record.references.iter().map(|(_, reference)| reference.model.rare);
    let recovered: u64 = counts.map(|rare| rare.recovered_aborts + rare.recovered_commits).sum();
    ensure!(recovered == 0, Progress, "{recovered} locks had to be recovered without any fault");
    check_operations(&sim.world)
}

async fn use_bank(mut io: Connection) -> Check {
    let mut accounts = command(ACCOUNTS);
    while io.think().await {
        io.dice.shuffle(&mut accounts);
        let from = &accounts[0];
        let to = &accounts[1];
        let commands = match io.dice.below(9) {
            0..4 => transaction([format!("DECR {from}"), format!("INCR {to}")]),
            4..8 => vec![script("EVAL", TRANSFER, &format!("2 {from} {to} -1 1"))],
            _ => {
                let balances = numbers(&succeed(&mut io, vec![command(&format!("MGET {ACCOUNTS}"))]).await?)?;
                let total: i64 = balances.iter().flatten().sum();
                ensure!(total == 0, Bank, "the balances do not add up to 0: {balances:?}");
                continue;
            }
        };
        succeed(&mut io, commands).await?;
    }
    Ok(())
}

/// The workloads on collections run without faults. Every command must succeed in a bounded time.
pub(crate) fn collections_in_a_healthy_cluster(seed: u64, mutations: Mutations) -> Check {
    let mut sim = lab::start(seed, scenario(seed, 8, mutations), mutations)?;
    sim.world.record.excuses.healthy = sim.world.now()..u64::MAX;
    require_success(&mut sim.world);
    for_each_gateway(&mut sim, |driver| {
        driver.settings = Gateways {
            workloads: [false, true, true, true, true, true, true, false, false, false],
            connections: 6,
            think: 20 * MILLIS,
            key_space: KEY_SPACES[seed as usize % KEY_SPACES.len()],
            latency_max: Some(SECONDS),
            ..driver.settings
        };
        driver.start_clients();
        Ok(())
    })?;
    sim.pass(1_500 * MILLIS)?;
    sim.heal(|_| false);
    sim.world.stop_clients();
    sim.pass(SECONDS)?;
    let stranded = sim.world.record.redis.borrow().waiters.stranded();
    ensure!(stranded.is_none(), Progress, "a client stays blocked after {stranded:?}");
    settle_gateways(&mut sim)?;
    sim.world.record.redis.borrow().check()
}

/// So many native transactions queue for two keys that a gateway must repeat its request for a latch while it waits.
pub(crate) fn a_latch_behind_a_long_queue(seed: u64, mutations: Mutations) -> Check {
    share_two_keys(seed, mutations, 64, &script("EVAL", TRANSFER, "2 a b -1 1"))
}

/// Scripts take a latch on `a` and then discover `b`, while native transactions lock `b` and then wait for `a`.
pub(crate) fn a_discovered_key_that_is_locked(seed: u64, mutations: Mutations) -> Check {
    share_two_keys(
        seed,
        mutations,
        2,
        &script("EVAL", "redis.call('DECR', KEYS[1]) redis.call('INCR', 'b')", "1 a"),
    )
}

/// Native tasks and a Redis command transfer between two partitions. Nothing may fail, and no latch may time out.
fn share_two_keys(seed: u64, mutations: Mutations, native_tasks: usize, transfer: &Command) -> Check {
    let mut sim = start_contended(seed, 2, mutations)?;
    for (at, transfer) in vec![transfer.clone(); 2 * GATEWAYS].into_iter().enumerate() {
        connect(&mut sim, at, |mut io| async move {
            while io.think().await {
                succeed(&mut io, vec![transfer.clone()]).await?;
            }
            Ok(())
        });
    }
    for _ in 0..native_tasks {
        spawn(&mut sim, 0, |mut io| async move {
            while io.is_active() {
                add_natively(&mut io, &[("a", NATIVE_AMOUNT), ("b", -NATIVE_AMOUNT)]).await?;
            }
            Ok(())
        });
    }
    run_clients(&mut sim)?;
    let timeouts: u64 = sim.world.stores().map(|store| store.stats().turns_timed_out).sum();
    ensure!(timeouts == 0, Progress, "{timeouts} latches timed out without any fault");
    Ok(())
}

/// Scripts increment one key, which plain commands and native clients increment without a pause.
pub(crate) fn a_hot_key(seed: u64, mutations: Mutations) -> Check {
    increment_one_key(seed, mutations, |_| Ok(()))
}

/// The gateways that share a hot key stall one after another, for longer than a latch is held.
pub(crate) fn a_gateway_that_outsleeps_its_latch(seed: u64, mutations: Mutations) -> Check {
    increment_one_key(seed, mutations, |sim| {
        (1..=GATEWAYS).try_for_each(|gateway| {
            sim.pass(100 * MILLIS)?;
            while_stalled(sim, gateway, |sim| sim.pass(400 * MILLIS))
        })
    })
}

fn increment_one_key(seed: u64, mutations: Mutations, disturb: fn(&mut Cluster) -> Check) -> Check {
    let mut sim = start_contended(seed, 1, mutations)?;
    let total = Rc::new(Cell::new(0));
    for at in 0..48 {
        let increment =
            if at < GATEWAYS { command("INCR hot") } else { script("EVAL", INCREMENT, "1 hot 1") };
        let total = Rc::clone(&total);
        connect(&mut sim, at, |mut io| async move {
            while io.think().await {
                succeed(&mut io, vec![increment.clone()]).await?;
                total.update(|total| total + 1);
            }
            Ok(())
        });
    }
    for _ in 0..4 {
        let total = Rc::clone(&total);
        spawn(&mut sim, 0, |mut io| async move {
            while io.is_active() {
                add_natively(&mut io, &[("hot", NATIVE_AMOUNT)]).await?;
                total.update(|total| total + NATIVE_AMOUNT);
            }
            Ok(())
        });
    }
    disturb(&mut sim)?;
    run_clients(&mut sim)?;
    connect(&mut sim, 0, |mut io| async move {
        let value = number(&succeed(&mut io, vec![command("GET hot")]).await?)?;
        let total = total.get();
        ensure!(value == total, Counter, "the key holds {value} after increments of {total} in all");
        Ok(())
    });
    await_gateways(&mut sim, "the final reads")
}

/// Pipelines and multi-key commands use a healthy key together with a key whose partition is down. Other commands on
/// the healthy key must not wait for them. Scripts that reach the other key only after a wrong guess must succeed.
pub(crate) fn pipelines_into_a_dead_partition(seed: u64, mutations: Mutations) -> Check {
    let mut scenario = scenario(seed, 3, mutations);
    scenario.shape.degree = 1;
    let mut sim = lab::start(seed, scenario, mutations)?;
    let mut keys = ["a", "b"];
    // A transaction's primary is its last partition. Half of the seeds stop the primary, and the others the participant.
    keys.sort_by_key(|key| slot_of(key.as_bytes()));
    keys.rotate_left(usize::from(seed & 2 != 0));
    let [healthy, dead] = keys;
    for at in 0..GATEWAYS {
        connect(&mut sim, at, |mut io| async move {
            succeed(&mut io, vec![command("MSET a 0 b 0 c 0")]).await.map(drop)
        });
    }
    await_gateways(&mut sim, "the first writes")?;
    await_unlocked(&mut sim)?;
    let group = sim.world.record.references.group_of(dead.as_bytes()).expect("the cluster serves");
    sim.world.kill(sim.world.leader_of(group));
    // A gateway trusts a partition for a moment after its last answer.
    sim.pass(200 * MILLIS)?;

    let sets = |count| keys.iter().cycle().take(count).map(|key| command(&format!("SET {key} 1"))).collect();
    let gets = |keys: [&str; 2]| keys.repeat(4).iter().map(|key| command(&format!("GET {key}"))).collect();
    let stuck: [Vec<Command>; 6] = [
        gets(keys),
        sets(20),
        sets(600),
        vec![command("MSET a 1 b 1")],
        vec![script("EVAL", TRANSFER, "2 a b -1 1")],
        vec![script(
            "EVAL",
            "return redis.call('GET', '{c}absent') or redis.call('GET', ARGV[1])",
            &format!("0 {dead}"),
        )],
    ];
    for (at, commands) in stuck.into_iter().enumerate() {
        connect(&mut sim, at, |mut io| async move {
            while io.think().await {
                let reply = io.ask(commands.clone()).await?;
                ensure!(matches!(reply, Reply::Error(_)), Integrity, "a dead partition answered {reply:?}");
            }
            Ok(())
        });
    }
    for at in 0..GATEWAYS {
        connect(&mut sim, at, move |mut io| async move {
            let commands = [
                vec![command(&format!("SET {healthy} 2"))],
                vec![script("EVAL", INCREMENT, &format!("1 {healthy} 1"))],
                // The key `c` lies in the third partition, so these reads share a batch with those of other connections.
                gets([healthy, "c"]),
            ];
            while io.think().await {
                let start = io.now();
                let command = &commands[io.dice.index(3)];
                succeed(&mut io, command.clone()).await?;
                let millis = (io.now() - start) / MILLIS;
                ensure!(millis < 150, Progress, "{command:?} took {millis} ms on a healthy partition");
            }
            Ok(())
        });
    }
    for (at, unneeded) in ["'GET', ARGV[1]", "'INCR', ARGV[1]", "'KEYS', '*'"].into_iter().enumerate() {
        let source = format!(
            "if not redis.call('GET', 'c') then redis.call({unneeded}) end return redis.call('INCR', '{{c}}n')"
        );
        connect(&mut sim, at, move |mut io| async move {
            while io.think().await {
                succeed(&mut io, vec![script("EVAL", &source, &format!("0 {dead}"))]).await?;
            }
            Ok(())
        });
    }
    run_clients(&mut sim)
}
