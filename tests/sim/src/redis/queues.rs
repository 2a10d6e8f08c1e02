//! Job queues with blocking pops and moves. A job may be lost, repeated or overtaken only in the cases that
//! docs/reference/redis.md#blocking-commands lists.

use std::rc::Rc;

use haystack_resp::Reply;

use super::call::Call;
use super::connection::{Connection, command, transaction};
use super::histories::queues::{Job, PURGED, Pop, QUEUES, Source};
use super::replies::{fate, ids, number, unexpected};
use super::units;
use crate::check::{Check, Violation};
use crate::scenario::SECONDS;

/// The time within which a healed cluster must put back undelivered jobs.
const RETURN_WITHIN: u64 = 30 * SECONDS;

pub(super) async fn produce(mut io: Connection) -> Check {
    let prefix = io.enter_key_space().await?;
    while io.think().await {
        if io.settings.redelivers && io.dice.chance(50_000) {
            purge(&mut io, prefix).await?;
        }
        let first = io.ledger().queues.jobs.len();
        let mut commands = Vec::new();
        for id in first..first + if io.dice.chance(150_000) { 4 } else { 1 } {
            let queue = io.dice.index(QUEUES.len());
            io.ledger().queues.jobs.push(Job { queue, push: Call::new(io.now()), pops: Vec::new() });
            commands.push(command(&match QUEUES[queue] {
                (name, Source::SortedSet) => format!("ZADD {prefix}{name} {id} {id}"),
                (name, _) => format!("RPUSH {prefix}{name} {id}"),
            }));
        }
        for (id, reply) in (first..).zip(io.pipeline(commands).await?) {
            io.ledger().queues.jobs[id].push.finish(io.now(), fate(&reply)?);
        }
    }
    Ok(())
}

async fn purge(io: &mut Connection, prefix: &str) -> Check {
    let key = format!("{prefix}{}", QUEUES[PURGED].0);
    let commands = match io.dice.below(3) {
        0 => vec![command(&format!("DEL {key}"))],
        1 => vec![command(&format!("UNLINK {prefix}absent {key}"))],
        _ => transaction([format!("LLEN {key}"), format!("DEL {key}")]),
    };
    let id = io.ledger().queues.purges.len();
    io.ledger().queues.purges.push(Call::new(io.now()));
    let reply = io.ask(commands).await?;
    io.ledger().queues.purges[id].finish(io.now(), fate(&reply)?);
    Ok(())
}

pub(super) async fn consume(mut io: Connection) -> Check {
    let prefix = io.enter_key_space().await?;
    let mut is_active = io.think().await;
    while is_active {
        let id = pop(&mut io, prefix).await?;
        is_active = io.think().await;
        io.ledger().queues.pops[id].is_confirmed = true;
    }
    io.ask(vec![command("PING")]).await.map(drop)
}

/// Sends a pop, records it, and returns its ID.
async fn pop(io: &mut Connection, prefix: &str) -> Result<usize, Violation> {
    let timeout = io.dice.magnitude(5, 2_000) as f64 / 1_000.0;
    let (source, count, line) = match io.dice.below(7) {
        0 | 1 => (Source::Lists, 1, format!("BLPOP {prefix}high {prefix}low {timeout}")),
        2 => (Source::Lists, 3, format!("BLMPOP {timeout} 2 {prefix}low {prefix}high LEFT COUNT 3")),
        3 | 4 => (Source::SortedSet, 1, format!("BZPOPMIN {prefix}ranked {timeout}")),
        5 => (Source::Moves, 1, format!("BLMOVE {prefix}todo {prefix}done LEFT RIGHT {timeout}")),
        _ => (Source::Moves, 1, format!("LMOVE {prefix}todo {prefix}done LEFT RIGHT")),
    };
    let id = io.ledger().queues.pops.len();
    let call = Call::new(io.now());
    let socket = Rc::clone(&io.socket);
    let gateway_death = Rc::clone(&io.gateway_death);
    let grace = io.settings.timeout.as_nanos() as u64;
    io.ledger().queues.pops.push(Pop {
        source,
        call,
        count,
        answered: None,
        grace,
        is_confirmed: false,
        socket,
        gateway_death,
    });

    let reply = io.ask(vec![command(&line)]).await?;
    let jobs = match &reply {
        Reply::Bulk(_) => vec![number(&reply)? as usize],
        Reply::Array(items) if count == 1 => vec![number(&items[1])? as usize],
        Reply::Array(items) => ids(&items[1])?,
        _ => Vec::new(),
    };
    let mut ledger = io.ledger();
    ledger.queues.pops[id].call.finish(io.now(), fate(&reply)?);
    ledger.queues.pops[id].answered = Some(io.now());
    for job in jobs {
        let job = ledger.queues.jobs.get_mut(job).filter(|job| QUEUES[job.queue].1 == source);
        let pops = &mut job.ok_or_else(|| unexpected(&reply))?.pops;
        let name = if pops.is_empty() { "jobs_delivered" } else { "jobs_redelivered" };
        pops.push(id);
        ledger.count(name);
    }
    Ok(id)
}

/// Reads the queues until all undelivered jobs are back, and checks the history.
pub(super) async fn audit(mut io: Connection) -> Check {
    let prefix = io.enter_key_space().await?;
    let reads = [("L", "done"), ("L", "todo"), ("L", "high"), ("L", "low"), ("Z", "ranked")];
    let lines = reads.map(|(kind, name)| format!("{kind}RANGE {prefix}{name} 0 -1"));
    let until = io.now() + RETURN_WITHIN;
    loop {
        let stored: Vec<_> = units::read(&mut io, &lines).await?.iter().map(ids).collect::<Result<_, _>>()?;
        let waiting = stored[1..].concat();
        let losses = io.ledger().queues.check_losses(&io.settings, &waiting);
        if losses.is_ok() || until <= io.now() {
            let history = &io.ledger().queues;
            history.check_moves(&stored[0], &stored[1])?;
            history.check_purges(&waiting)?;
            history.check_duplicates(&io.settings, &waiting)?;
            return losses.and_then(|()| history.check_order(&io.settings, &waiting));
        }
        io.sleep(SECONDS).await;
    }
}
