//! Clients that cache keys with `CLIENT TRACKING`. A stale value must be invalidated in time, unless its connection ends.
//!
//! Each key changes at most twice, and is then left alone, so that later changes do not hide a missed invalidation.

use haystack_resp::Reply;

use super::call::WriteOutcome;
use super::connection::{Connection, command};
use super::histories::caches::{Cache, Key, PREFIX};
use super::replies::{number, numbers, unexpected};
use super::units;
use crate::check::{Check, Violation};
use crate::scenario::{MICROS, MILLIS};

/// The period at which a reader looks at its connection and its cache.
const TICK: u64 = 20 * MILLIS;
/// Readers cache this many of the newest keys, and as many that are yet to be written.
const WINDOW: usize = 4;

pub(super) async fn write(mut io: Connection) -> Check {
    while io.think().await {
        let id = io.ledger().cached.len();
        io.ledger().cached.push(Key::ABSENT);
        if !set(&mut io, id, 1).await? {
            continue;
        }
        // The second change often races with the reads that the first one has caused.
        let pause = io.dice.magnitude(100 * MICROS, 4 * TICK);
        io.sleep(pause).await;
        match io.dice.below(4) {
            0 => {}
            1 => {
                io.ledger().cached[id].deletion = WriteOutcome::Unknown;
                let (outcome, _) = units::run(&mut io, &[format!("DEL {PREFIX}{id}")]).await?;
                io.ledger().cached[id].deletion = outcome;
            }
            _ => drop(set(&mut io, id, 2).await?),
        }
    }
    Ok(())
}

/// Writes a value, and returns whether that was acknowledged.
async fn set(io: &mut Connection, id: usize, value: i64) -> Result<bool, Violation> {
    let (outcome, _) = units::run(io, &[format!("SET {PREFIX}{id} {value}")]).await?;
    if outcome == WriteOutcome::Applied {
        io.ledger().cached[id].acknowledged = value;
    }
    Ok(outcome == WriteOutcome::Applied)
}

pub(super) async fn read(mut io: Connection) -> Check {
    let is_broadcast = io.dice.coin();
    let mode = format!(
        "CLIENT TRACKING ON{}",
        if is_broadcast { format!(" BCAST PREFIX {PREFIX}") } else { String::new() }
    );
    let reply = io.ask(vec![command("HELLO 3"), command(&mode)]).await?;
    if !matches!(reply, Reply::Status(_)) {
        return Err(unexpected(&reply));
    }
    let mut cache = Cache::default();
    // The keys of the one read that may be unanswered.
    let mut asked = Vec::new();
    let mut reads_at = 0;
    loop {
        let before = io.now();
        let is_active = io.sleep(TICK).await;
        if !receive(&io, &mut cache, &mut asked)? {
            let think = io.settings.think;
            reads_at = io.now() + io.dice.wait(think);
        }
        // A longer sleep means that the gateway was paused, and a frozen daemon owes no invalidations.
        cache.age(&io.ledger().cached, (io.now() - before).min(TICK + MILLIS));
        // In broadcasting mode, invalidations wait for the reply to the running command.
        if asked.is_empty() || !is_broadcast {
            cache.check(&mode)?;
        }
        if asked.is_empty() && !is_active && !cache.is_stale() {
            return io.ask(vec![command("CLIENT TRACKING OFF")]).await.map(drop);
        }
        if asked.is_empty() && is_active && reads_at <= io.now() {
            asked = fetch(&mut io, &cache);
        }
    }
}

/// Sends a read for keys that the cache lacks, and returns those keys.
fn fetch(io: &mut Connection, cache: &Cache) -> Vec<usize> {
    let next = io.ledger().cached.len();
    let mut ids: Vec<usize> =
        (next.saturating_sub(WINDOW)..next + WINDOW).filter(|id| !cache.contains(*id)).collect();
    if !ids.is_empty() {
        io.dice.shuffle(&mut ids);
        ids.truncate(1 + io.dice.index(ids.len()));
        let names: String = ids.iter().map(|id| format!(" {PREFIX}{id}")).collect();
        io.send(vec![command(&format!("{}{names}", if ids.len() == 1 { "GET" } else { "MGET" }))]);
    }
    ids
}

/// Applies the invalidations and the reply that have arrived, in their order. Returns false if the read has failed.
fn receive(io: &Connection, cache: &mut Cache, asked: &mut Vec<usize>) -> Result<bool, Violation> {
    let (earlier, later): (Vec<_>, Vec<_>) =
        io.take_pushes().into_iter().partition(|(_, next)| next.is_some());
    earlier.iter().try_for_each(|(push, _)| invalidate(io, cache, push))?;
    let mut has_failed = false;
    if let Some(reply) = io.take_replies().pop() {
        let values = match &reply {
            Reply::Nil | Reply::Bulk(_) => Some(vec![number(&reply)?]),
            _ => numbers(&reply)?,
        };
        has_failed = values.is_none();
        asked.drain(..).zip(values.unwrap_or_default()).for_each(|(id, value)| cache.insert(id, value));
    }
    later.iter().try_for_each(|(push, _)| invalidate(io, cache, push))?;
    Ok(!has_failed)
}

fn invalidate(io: &Connection, cache: &mut Cache, push: &Reply) -> Check {
    let id_of = |name: &Reply| match name {
        Reply::Bulk(name) => String::from_utf8_lossy(name).strip_prefix(PREFIX)?.parse().ok(),
        _ => None,
    };
    let Reply::Array(items) = push else { return Err(unexpected(push)) };
    let ids: Option<Vec<usize>> = match &items[..] {
        [_, Reply::Nil] => None,
        [_, Reply::Array(names)] => {
            Some(names.iter().map(id_of).collect::<Option<_>>().ok_or_else(|| unexpected(push))?)
        }
        _ => return Err(unexpected(push)),
    };
    if ids.iter().flatten().any(|id| cache.contains(*id)) {
        io.ledger().count("keys_invalidated");
    }
    if cache.invalidate(ids.as_deref()) {
        io.ledger().count(if ids.is_some() { "stale_keys_invalidated" } else { "stale_caches_flushed" });
    }
    Ok(())
}
