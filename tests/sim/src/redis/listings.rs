//! Scripts and transactions that list keys and add one, while other clients add keys in every other way.
//!
//! Each set of keys has two halves, so that a unit may list one half and write the other.

use std::collections::BTreeMap;

use haystack_resp::Reply;

use super::call::WriteOutcome;
use super::connection::Connection;
use super::histories::listings::UNITS_PER_SET;
use super::replies::{number, unexpected};
use super::units;
use crate::check::{Check, Violation};
use crate::scenario::gateways::TINY_KEYS_MAX;

/// The clients of all gateways start a burst at each multiple of this many think times.
const BURST_PERIOD: u64 = 4;
/// The most listings of a client in one burst.
const BURST_LISTINGS_MAX: u64 = 2;
/// The most writes of a client in one burst.
const BURST_WRITES_MAX: u64 = 6;
/// The keys of the longest MSET. It is a large commit in every run that lowers the keys of one log entry.
const MSET_KEYS_MAX: u64 = TINY_KEYS_MAX + 1;

/// Waits for the next burst, and returns whether the workload should continue.
pub(super) async fn await_burst(io: &mut Connection) -> bool {
    let now = io.now();
    let delay = io.dice.magnitude(1, io.settings.think / 4);
    io.sleep((now + 1).next_multiple_of(BURST_PERIOD * io.settings.think) + delay - now).await
}

/// The prefixes of both halves of the current set, in random order. In some runs, they lie in one slot.
fn halves(io: &mut Connection) -> [String; 2] {
    let set = io.ledger().listings.next_id() / UNITS_PER_SET;
    let names = if io.dice.coin() { ['a', 'b'] } else { ['b', 'a'] };
    names.map(|name| format!("{}{set}/{name}", io.settings.key_space.1.replace('c', "listed")))
}

/// Keys for the next unit to add.
fn new_keys(io: &Connection, prefix: &str, count: u64) -> Vec<String> {
    let id = io.ledger().listings.next_id();
    (0..count).map(|at| format!("{prefix}{id}.{at}.")).collect()
}

/// The keys in the reply to `KEYS`, `EXISTS` or a `SCAN`. `None` if the scan is incomplete.
fn found(prefix: &str, reply: &Reply) -> Result<Option<Vec<String>>, Violation> {
    let name = |item: &Reply| match item {
        Reply::Bulk(name) => Ok(String::from_utf8_lossy(name).into_owned()),
        _ => Err(unexpected(reply)),
    };
    match reply {
        Reply::Integer(exists) => Ok(Some(vec![prefix.to_owned(); *exists as usize])),
        Reply::Array(items) if let [cursor, names @ Reply::Array(_)] = &items[..] => {
            if number(cursor)? == 0 {
                found(prefix, names)
            } else {
                Ok(None)
            }
        }
        Reply::Array(names) => names.iter().map(name).collect::<Result<_, _>>().map(Some),
        _ => Err(unexpected(reply)),
    }
}

/// Runs a unit whose first lines list these prefixes, and returns its outcome.
async fn run(
    io: &mut Connection,
    lines: &[String],
    prefixes: Vec<String>,
    added: Vec<String>,
) -> Result<WriteOutcome, Violation> {
    let id = io.ledger().listings.next_id();
    io.ledger().listings.begin(io.now(), added);
    let (outcome, replies) = units::run(io, lines).await?;
    let mut listed = BTreeMap::new();
    for (prefix, reply) in prefixes.into_iter().zip(&replies) {
        listed.extend(found(&prefix, reply)?.map(|keys| (prefix, keys)));
    }
    io.ledger().listings.end(id, outcome, io.now(), listed);
    Ok(outcome)
}

pub(super) async fn list(mut io: Connection) -> Check {
    io.enter_key_space().await?;
    while await_burst(&mut io).await {
        for _ in 0..io.dice.range(0, BURST_LISTINGS_MAX) {
            list_and_add(&mut io).await?;
        }
    }
    Ok(())
}

async fn list_and_add(io: &mut Connection) -> Check {
    let writes = io.dice.chance(850_000);
    let halves = halves(io);
    if io.dice.chance(250_000) {
        // A single line may run outside any transaction. This one lists both halves.
        let prefix = halves[0][..halves[0].len() - 1].to_owned();
        return run(io, &[format!("KEYS {prefix}*")], vec![prefix], Vec::new()).await.map(drop);
    }
    // A lone `SCAN` might run outside any transaction, and is then not atomic.
    let count = if writes && io.dice.coin() { 1 } else { 2 };
    let prefixes = halves[..count].to_vec();
    let written = &halves[io.dice.index(2)];
    let added = new_keys(io, written, writes.into());
    let listings = prefixes.iter().map(|prefix| {
        if io.dice.coin() { format!("KEYS {prefix}*") } else { format!("SCAN 0 MATCH {prefix}* COUNT 999") }
    });
    let lines: Vec<_> = listings.chain(added.iter().map(|key| format!("SET {key} 1"))).collect();
    if let Some(key) = added.first() {
        let id = io.ledger().listings.next_id();
        io.ledger().listings.running.insert(id, (halves[count - 1].clone(), key.clone()));
    }
    if run(io, &lines, prefixes, added).await? == WriteOutcome::Applied {
        io.ledger().count("listings_isolated");
    }
    Ok(())
}

/// Adds keys that a running unit lists, and looks for that unit's key. If that is absent, the unit must list the new keys.
pub(super) async fn write(mut io: Connection) -> Check {
    io.enter_key_space().await?;
    while await_burst(&mut io).await {
        for _ in 0..BURST_WRITES_MAX {
            let running = Vec::from_iter(io.ledger().listings.running.values().cloned());
            if !running.is_empty() {
                let (prefix, key) = &running[io.dice.index(running.len())];
                overtake(&mut io, prefix, key).await?;
            }
        }
    }
    Ok(())
}

async fn overtake(io: &mut Connection, prefix: &str, key: &str) -> Check {
    let count = io.dice.pick(&[1, 1, 1, 2, MSET_KEYS_MAX]).unwrap_or(1);
    let added = new_keys(io, prefix, count);
    let name = if count > 1 { "MSET" } else { ["SET", "SADD"][io.dice.index(2)] };
    let write = added.iter().fold(name.to_owned(), |line, key| format!("{line} {key} 1"));
    let look = format!("EXISTS {key}");
    if io.dice.chance(300_000) {
        run(io, &[look, write], vec![key.to_owned()], added).await?;
    } else {
        run(io, &[write], Vec::new(), added).await?;
        run(io, &[look], vec![key.to_owned()], Vec::new()).await?;
    }
    Ok(())
}
