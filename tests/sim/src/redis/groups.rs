//! A job queue in a consumer group. No job is lost, none is delivered as new twice, and none is delivered after its `XACK`
//! was acknowledged.

use std::collections::BTreeSet;

use haystack_resp::Reply;

use super::call::{Call, WriteOutcome};
use super::connection::{Connection, command};
use super::histories::groups::Job;
use super::replies::{fate, number, unexpected};
use super::units;
use crate::check::{Check, Violation, ensure};

/// Creates a key's group `workers`, unless it exists.
pub(super) async fn create(io: &mut Connection, key: &str) -> Check {
    loop {
        match io.ask(vec![command(&format!("XGROUP CREATE {key} workers 0 MKSTREAM"))]).await? {
            Reply::Error(text) if text.starts_with("BUSYGROUP") => return Ok(()),
            reply if fate(&reply)? == WriteOutcome::Applied => return Ok(()),
            _ => {}
        }
        io.think().await;
    }
}

async fn open(io: &mut Connection) -> Result<String, Violation> {
    let key = format!("{}stream", io.enter_key_space().await?);
    create(io, &key).await.map(|()| key)
}

fn items(reply: &Reply) -> Result<&[Reply], Violation> {
    if let Reply::Array(items) = reply { Ok(items) } else { Err(unexpected(reply)) }
}

fn text(reply: &Reply) -> Result<String, Violation> {
    if let Reply::Bulk(id) = reply { Ok(id.escape_ascii().to_string()) } else { Err(unexpected(reply)) }
}

/// The IDs of some entries, and the numbers of their jobs.
fn jobs_in(entries: &Reply) -> Result<Vec<(String, usize)>, Violation> {
    let job = |entry: &Reply| match items(entry)? {
        [id, Reply::Array(fields)] if fields.len() == 2 => Ok((text(id)?, number(&fields[1])? as usize)),
        _ => Err(unexpected(entry)),
    };
    items(entries)?.iter().map(job).collect()
}

pub(super) async fn produce(mut io: Connection) -> Check {
    let key = open(&mut io).await?;
    while io.think().await {
        let count = io.dice.magnitude(1, 3) as usize;
        let first = io.ledger().groups.jobs.len();
        let job = |_| Job { add: Call::new(io.now()), deliveries: Vec::new(), acks: Vec::new() };
        let jobs = Vec::from_iter((0..count).map(job));
        io.ledger().groups.jobs.extend(jobs);
        let commands = (first..first + count).map(|job| command(&format!("XADD {key} * job {job}")));
        for (job, reply) in (first..).zip(io.pipeline(commands.collect()).await?) {
            io.ledger().groups.jobs[job].add.finish(io.now(), fate(&reply)?);
        }
    }
    Ok(())
}

pub(super) async fn consume(mut io: Connection) -> Check {
    let key = open(&mut io).await?;
    // Connections share names, so that they read each other's pending entries too.
    let name = format!("c{}", io.dice.below(3));
    while io.think().await {
        for (id, job) in fetch(&mut io, &key, &name).await? {
            // The others stay pending, as if their worker had died.
            if io.dice.chance(800_000) {
                acknowledge(&mut io, &format!("XACK {key} workers {id}"), job).await?;
            }
        }
    }
    Ok(())
}

/// Reads or claims some entries, and records their deliveries.
async fn fetch(io: &mut Connection, key: &str, name: &str) -> Result<Vec<(String, usize)>, Violation> {
    let count = io.dice.magnitude(1, 4) as usize;
    let timeout = io.dice.magnitude(5, 2_000);
    let read = format!("XREADGROUP GROUP workers {name} COUNT {count}");
    let line = match io.dice.below(8) {
        0..4 => format!("{read} BLOCK {timeout} STREAMS {key} >"),
        4 | 5 => format!("{read} STREAMS {key} >"),
        6 => format!("{read} STREAMS {key} 0"),
        _ => format!("XAUTOCLAIM {key} workers {name} 0 0 COUNT {count}"),
    };
    let is_new = line.ends_with('>');
    let mut call = Call::new(io.now());
    let at_stake = if is_new { count } else { 0 };
    io.ledger().groups.unreported_max += at_stake;
    let (outcome, replies) = if line.contains("BLOCK") {
        let reply = io.ask(vec![command(&line)]).await?;
        (fate(&reply)?, vec![reply])
    } else {
        units::run(io, &[line]).await?
    };
    call.finish(io.now(), outcome);
    if outcome != WriteOutcome::Unknown {
        io.ledger().groups.unreported_max -= at_stake;
    }
    let jobs = match &replies[..] {
        [Reply::Array(parts)] => match &parts[..] {
            [Reply::Array(stream)] if stream.len() == 2 => jobs_in(&stream[1])?,
            [_, claimed, _] => jobs_in(claimed)?,
            _ => return Err(unexpected(&replies[0])),
        },
        _ => Vec::new(),
    };
    let mut ledger = io.ledger();
    for (_, number) in &jobs {
        ledger.count(if is_new { "entries_delivered" } else { "entries_redelivered" });
        let job = ledger.groups.jobs.get_mut(*number).ok_or_else(|| unexpected(&replies[0]))?;
        job.deliveries.push((call, is_new));
        job.check(*number)?;
    }
    Ok(jobs)
}

async fn acknowledge(io: &mut Connection, line: &str, job: usize) -> Check {
    let at = io.ledger().groups.jobs[job].acks.len();
    let mut call = Call::new(io.now());
    io.ledger().groups.jobs[job].acks.push((call, false));
    let (outcome, replies) = units::run(io, &[line.to_owned()]).await?;
    call.finish(io.now(), outcome);
    let jobs = &mut io.ledger().groups.jobs;
    jobs[job].acks[at] = (call, replies == [Reply::Integer(1)]);
    jobs[job].check(job)
}

/// Checks that every job is waiting, pending or acknowledged, as its calls say.
pub(super) async fn audit(mut io: Connection) -> Check {
    let key = open(&mut io).await?;
    let lines = [
        format!("XRANGE {key} - +"),
        format!("XPENDING {key} workers - + 1000000"),
        format!("XINFO GROUPS {key}"),
    ];
    let replies = units::read(&mut io, &lines).await?;
    let stored = jobs_in(&replies[0])?;
    let pending: BTreeSet<_> =
        items(&replies[1])?.iter().map(|it| text(&items(it)?[0])).collect::<Result<_, _>>()?;
    let mut fields = items(&items(&replies[2])?[0])?.iter().map(text);
    fields.find(|name| name.as_deref().ok() == Some("last-delivered-id"));
    let last_id = fields.next().ok_or_else(|| unexpected(&replies[2]))??;
    let delivered = stored.iter().position(|(id, _)| *id == last_id).map_or(0, |at| at + 1);

    let history = &io.ledger().groups;
    for (number, job) in history.jobs.iter().enumerate() {
        job.add.check_effects(job, stored.iter().filter(|(_, stored)| *stored == number).count())?;
    }
    let mut unreported = 0;
    for (at, (id, number)) in stored.iter().enumerate() {
        let job = &history.jobs[*number];
        let has_ack = |outcome| job.acks.iter().any(|(ack, _)| ack.outcome == outcome);
        let is_sound = match (at < delivered, pending.contains(id)) {
            (false, is_pending) => !is_pending && job.deliveries.is_empty(),
            (true, true) => !has_ack(WriteOutcome::Applied),
            (true, false) => {
                job.acks.iter().any(|(_, has_removed)| *has_removed) || has_ack(WriteOutcome::Unknown)
            }
        };
        ensure!(
            is_sound,
            Queue,
            "job {number} is lost or back, with the group at {last_id} and {pending:?}: {job:?}"
        );
        unreported += usize::from(at < delivered && !job.deliveries.iter().any(|(_, is_new)| *is_new));
    }
    ensure!(
        unreported <= history.unreported_max,
        Queue,
        "reads that reported otherwise took {unreported} jobs"
    );
    Ok(())
}
