//! Runs the same commands with batching on and off, and compares what clients and a watcher see.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use bytes::Bytes;
use haystack_core::mutation::Mutations;
use haystack_kit::Dice;
use haystack_resp::Reply;
use haystack_wire::message::data::{EventKind, Pattern};

use super::{connect, scenario};
use crate::check::{Check, Violation, ensure};
use crate::lab;
use crate::lab::operations::start_watch;
use crate::phases::workloads::{await_gateways, await_unlocked, await_watchers};
use crate::redis::connection::{Command, command, script, transaction};
use crate::redis::events::WATCHED;
use crate::redis::replies::number;
use crate::redis::workloads::{INCREMENT, TRANSFER};
use crate::scenario::MILLIS;
use crate::scenario::gateways::default_bulk;

/// The prefixes of the unwatched keys that one connection pipelines to, and that many connections share.
const PRIVATE: &str = "private/";
const SHARED: &str = "shared/";

/// The results of a run that do not depend on its timing.
#[derive(Default)]
struct Results {
    /// The commands and replies of each connection that has its own keys.
    replies: BTreeMap<usize, Vec<(Command, Reply)>>,
    /// The sorted replies to the increments of the shared keys.
    counts: Vec<(&'static str, i64)>,
    events: BTreeMap<Bytes, Vec<EventKind>>,
}

pub(crate) fn batching_on_and_off(seed: u64, mutations: Mutations) -> Check {
    let (on, merged) = run(seed, true, mutations)?;
    let (off, separate) = run(seed, false, mutations)?;
    for (on, off) in on.replies.values().flatten().zip(off.replies.values().flatten()) {
        ensure!(on == off, Linearizable, "a client saw {on:?} with batching, and {off:?} without");
    }
    ensure!(on.counts == off.counts, Counter, "increments returned {:?} with batching", on.counts);
    for key in on.events.keys().chain(off.events.keys()) {
        let on = on.events.get(key);
        let off = off.events.get(key);
        ensure!(on == off, Watch, "the events of {key:?} are {on:?} with batching, and {off:?} without");
    }
    ensure!(!on.events.is_empty(), Live, "the watcher saw no event");
    let has_batched = merged.iter().zip(&separate).all(|(merged, separate)| merged < separate);
    ensure!(has_batched, Live, "the logs have {merged:?} changes with batching, and {separate:?} without");
    Ok(())
}

/// Returns the results, and the numbers of logged changes under [`PRIVATE`] and under [`SHARED`].
fn run(seed: u64, batches: bool, mutations: Mutations) -> Result<(Results, [usize; 2]), Violation> {
    let mut scenario = scenario(seed, if seed & 2 == 0 { 4 } else { 1 }, mutations);
    scenario.redis.iter_mut().for_each(|gateways| gateways.batches = batches);
    let mut sim = lab::start(seed, scenario, mutations)?;
    start_watch(&mut sim, 0, Pattern::Prefix(WATCHED.into()))?;
    let results = Rc::new(RefCell::new(Results::default()));
    let mut dice = Dice::new(seed, "commands");
    for at in 0..4 {
        // The connections have from zero to three watched keys.
        let keys = [0, 1, 2, 3].map(|key| format!("{}{at}/{key}", if key < at { WATCHED } else { PRIVATE }));
        let results = Rc::clone(&results);
        let mut dice = dice.fork();
        connect(&mut sim, at, move |mut io| async move {
            for _ in 0..12 {
                let commands = draw_pipeline(&mut dice, &keys);
                let replies = io.pipeline(commands.clone()).await?;
                results.borrow_mut().replies.entry(at).or_default().extend(commands.into_iter().zip(replies));
            }
            Ok(())
        });
    }
    for at in 0..24 {
        let results = Rc::clone(&results);
        let prefix = [WATCHED, SHARED][at % 2];
        connect(&mut sim, at, move |mut io| async move {
            for _ in 0..5 {
                let reply = io.ask(vec![script("EVAL", INCREMENT, &format!("1 {prefix}count 1"))]).await?;
                results.borrow_mut().counts.push((prefix, number(&reply)?));
            }
            Ok(())
        });
    }
    await_gateways(&mut sim, "Redis commands")?;
    await_unlocked(&mut sim)?;
    await_watchers(&mut sim)?;

    let mut results = results.take();
    let record = &sim.world.record;
    results.counts.sort_unstable();
    for event in &record.observed.borrow().watches[0].events {
        results.events.entry(event.key.clone()).or_default().push(event.kind.clone());
    }
    let changes = [PRIVATE, SHARED].map(|prefix| {
        let histories = record.references.iter().flat_map(|(_, reference)| reference.model.histories());
        histories.filter(|(key, _)| key.starts_with(prefix.as_bytes())).map(|(_, past)| past.len()).sum()
    });
    Ok((results, changes))
}

/// An optimistic transaction commits only the commands before one that must go to the bulk lane. The rest of the
/// pipeline must still run.
pub(crate) fn a_pipeline_that_commits_in_parts(seed: u64, mutations: Mutations) -> Check {
    let mut bulk = default_bulk();
    bulk.small.edited_rows = 2;
    let mut scenario = scenario(seed, 1, mutations);
    scenario.redis.as_mut().expect("the scenario has gateways").bulk = Some(bulk);
    let mut sim = lab::start(seed, scenario, mutations)?;
    let leader = sim.world.leading_host();
    connect(&mut sim, leader, |mut io| async move {
        io.ask(vec![command("SADD three 1 2 3")]).await?;
        io.send(["RPUSH log a", "SUNIONSTORE copy three", "RPUSH log b"].map(command).into());
        io.sleep(500 * MILLIS).await;
        let replies: Vec<i64> = io.take_replies().iter().map(number).collect::<Result<_, _>>()?;
        ensure!(replies == [1, 3, 2], Integrity, "a pipeline of three writes returned {replies:?}");
        Ok(())
    });
    await_gateways(&mut sim, "the pipeline")
}

/// One connection increments four keys in rotation, while others read them in pipelines. Once a read has seen an
/// increment, each later read of its pipeline must see all earlier increments.
pub(crate) fn pipelined_reads_keep_their_order(seed: u64, mutations: Mutations) -> Check {
    const KEYS: i64 = 4;
    let mut sim = lab::start(seed, scenario(seed, 16, mutations), mutations)?;
    connect(&mut sim, 0, |mut io| async move {
        while io.think().await {
            let increments = (0..KEYS).cycle().take(KEYS as usize * io.dice.range(1, 3) as usize);
            let replies =
                io.pipeline(increments.map(|key| command(&format!("INCR k{key}"))).collect()).await?;
            replies.iter().try_for_each(|reply| number(reply).map(drop))?;
        }
        Ok(())
    });
    for at in 0..9 {
        connect(&mut sim, at, |mut io| async move {
            while io.think().await {
                let keys: Vec<i64> = (0..12).map(|_| io.dice.below(KEYS as u64) as i64).collect();
                let replies =
                    io.pipeline(keys.iter().map(|key| command(&format!("GET k{key}"))).collect()).await?;
                let mut newest = 0;
                for (key, reply) in keys.iter().zip(&replies) {
                    let position = number(reply)? * KEYS + key;
                    ensure!(newest < position + KEYS, Linearizable, "reads of {keys:?} returned {replies:?}");
                    newest = newest.max(position);
                }
            }
            Ok(())
        });
    }
    sim.pass(500 * MILLIS)?;
    sim.heal(|_| false);
    sim.world.stop_clients();
    await_gateways(&mut sim, "Redis commands")
}

/// Draws a pipeline that ends with a read of all keys. Some of its increments fail, because the key holds text.
fn draw_pipeline(dice: &mut Dice, keys: &[String; 4]) -> Vec<Command> {
    // The first six kinds are unconditional, so that a pipeline of them can become one native transaction.
    let kinds = if dice.chance(300_000) { 6 } else { 20 };
    let mut commands = Vec::new();
    for _ in 0..dice.magnitude(2, 40) {
        let key = &keys[dice.index(4)];
        let other = &keys[dice.index(4)];
        let value = dice.below(4);
        let single = |line: String| vec![command(&line)];
        commands.extend(match dice.below(kinds) {
            0 | 1 => single(format!("SET {key} {value}")),
            2 => single(format!("DEL {key}")),
            3 => single(format!("INCRBY {key} {value}")),
            4 => single(format!("GET {key}")),
            5 => single(format!("MSET {key} {value} {other} text")),
            6 => single(format!("SET {key} {value} NX")),
            7 => single(format!("SET {key} {value} XX GET")),
            8 => single(format!("SET {key} {value} EX 1000")),
            9 => single(format!("APPEND {key} {value}")),
            10 => single(format!("GETDEL {key}")),
            11 => single(format!("RENAME {key} {other}")),
            12 => single(format!("MSETNX {key} {value} {other} {value}")),
            13 => single(format!("EXPIRE {key} 1000")),
            14 => single(format!("EXPIRE {key} 1000 NX")),
            15 => single(format!("PERSIST {key}")),
            16 => transaction([format!("INCR {key}"), format!("DEL {other}")]),
            17 => single(format!("WATCH {key}")),
            18 => vec![script("EVAL", INCREMENT, &format!("1 {key} {value}"))],
            _ => vec![script("EVAL", TRANSFER, &format!("2 {key} {other} -1 1"))],
        });
    }
    commands.push(command(&format!("MGET {}", keys.join(" "))));
    commands
}
