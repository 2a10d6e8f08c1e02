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

/// The clients of all gateways start a burst at each multiple of this many think times.
const BURST_PERIOD: u64 = 8;
/// The most writes of a client in one burst.
const BURST_WRITES_MAX: u64 = 4;

/// Waits for the next burst, and returns whether the workload should continue.
async fn await_burst(io: &mut Connection) -> bool {
    loop {
        let now = io.now();
        let delay = io.dice.magnitude(1, io.settings.think);
        let is_active =
            io.sleep((now + 1).next_multiple_of(BURST_PERIOD * io.settings.think) + delay - now).await;
        // Before an upgrade, listings are not isolated.
        if !is_active || io.ledger().listings.is_isolated {
            return is_active;
        }
    }
}

/// The prefix of a random half of the current set. In some runs, it lies in one slot.
fn half(io: &mut Connection) -> String {
    let set = io.ledger().listings.next_id() / UNITS_PER_SET;
    format!(
        "{}{set}/{}",
        io.settings.key_space.1.replace('c', "listed"),
        if io.dice.coin() { 'a' } else { 'b' }
    )
}

fn new_keys(io: &mut Connection, count: u64) -> Vec<String> {
    let id = io.ledger().listings.next_id();
    (0..count).map(|at| format!("{}{id}.{at}.", half(io))).collect()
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

/// Runs a unit whose first lines list these prefixes.
async fn run(io: &mut Connection, lines: &[String], prefixes: Vec<String>, added: Vec<String>) -> Check {
    let id = io.ledger().listings.next_id();
    io.ledger().listings.begin(io.now(), added);
    let (outcome, replies) = units::run(io, lines).await?;
    let mut listed = BTreeMap::new();
    for (prefix, reply) in prefixes.into_iter().zip(&replies) {
        listed.extend(found(&prefix, reply)?.map(|keys| (prefix, keys)));
    }
    if outcome == WriteOutcome::Applied && lines.len() > 1 {
        io.ledger().count("listings_isolated");
    }
    io.ledger().listings.end(id, outcome, io.now(), listed);
    Ok(())
}

pub(super) async fn list(mut io: Connection) -> Check {
    io.enter_key_space().await?;
    while await_burst(&mut io).await {
        let writes = io.dice.chance(750_000);
        // A single line might run outside any transaction.
        let count = if writes { io.dice.range(1, 2) } else { 2 };
        let prefixes: Vec<_> = (0..count).map(|_| half(&mut io)).collect();
        let added = new_keys(&mut io, writes.into());
        let listings = prefixes.iter().map(|prefix| {
            if io.dice.coin() {
                format!("KEYS {prefix}*")
            } else {
                format!("SCAN 0 MATCH {prefix}* COUNT 999")
            }
        });
        let lines: Vec<_> = listings.chain(added.iter().map(|key| format!("SET {key} 1"))).collect();
        run(&mut io, &lines, prefixes, added).await?;
    }
    Ok(())
}

/// Adds keys, and then looks for the key of a unit that is still running. If that is absent, the unit must list the new keys.
pub(super) async fn write(mut io: Connection) -> Check {
    io.enter_key_space().await?;
    while await_burst(&mut io).await {
        for _ in 0..io.dice.range(1, BURST_WRITES_MAX) {
            let count = io.dice.pick(&[1, 1, 1, 2, 5]).unwrap_or(1);
            let added = new_keys(&mut io, count);
            let name = if count > 1 { "MSET" } else { ["SET", "SADD"][io.dice.index(2)] };
            let line = added.iter().fold(name.to_owned(), |line, key| format!("{line} {key} 1"));
            run(&mut io, &[line], Vec::new(), added).await?;
            let pending = io.ledger().listings.pending_key();
            if let Some(key) = pending {
                run(&mut io, &[format!("EXISTS {key}")], vec![key], Vec::new()).await?;
            }
        }
    }
    Ok(())
}
