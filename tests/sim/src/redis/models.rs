//! Random commands on large shared collections and strings, whose replies must equal those of a plain model.
//!
//! Every writing unit also appends its ID to a journal. The final journal therefore tells which units took effect, and
//! in which order the model must run them.

mod commands;

use super::call::Call;
use super::connection::Connection;
use super::histories::models::Unit;
use super::histories::plain::summarize;
use super::replies::ids;
use super::units;
use crate::check::{Check, Violation};

pub(super) async fn work(mut io: Connection) -> Check {
    let prefix = io.enter_key_space().await?;
    while io.think().await {
        let writes = io.dice.chance(650_000);
        let lines =
            (0..io.dice.magnitude(1, 6)).map(|_| commands::draw(&mut io.dice, prefix, writes)).collect();
        if writes {
            write(&mut io, prefix, lines).await?;
        } else {
            read(&mut io, lines).await?;
        }
    }
    Ok(())
}

async fn run(io: &mut Connection, lines: Vec<String>) -> Result<Unit, Violation> {
    let mut call = Call::new(io.now());
    let (outcome, replies) = units::run(io, &lines).await?;
    call.finish(io.now(), outcome);
    let replies = lines.iter().zip(&replies).map(|(line, reply)| summarize(line, reply));
    Ok(Unit { call, replies: replies.collect::<Result<_, _>>()?, lines })
}

async fn write(io: &mut Connection, prefix: &str, mut lines: Vec<String>) -> Check {
    let id = io.ledger().models.writes.len();
    lines.push(format!("RPUSH {prefix}journal {id}"));
    io.ledger().models.writes.push(Unit {
        call: Call::new(io.now()),
        lines: lines.clone(),
        replies: Vec::new(),
    });
    let unit = run(io, lines).await?;
    if unit.call.is_acknowledged() {
        io.ledger().count("model_writes");
    }
    io.ledger().models.writes[id] = unit;
    Ok(())
}

/// Returns whether the read succeeded.
async fn read(io: &mut Connection, lines: Vec<String>) -> Result<bool, Violation> {
    let unit = run(io, lines).await?;
    let has_succeeded = unit.call.is_acknowledged();
    if unit.replies.iter().any(|reply| reply.len() > commands::BULK_MAX as usize) {
        io.ledger().count("model_large_reads");
    }
    io.ledger().models.reads.extend(has_succeeded.then_some(unit));
    Ok(has_succeeded)
}

/// Reads every collection, and then the journal.
pub(super) async fn audit(mut io: Connection) -> Check {
    let prefix = io.enter_key_space().await?;
    for line in commands::whole_reads(prefix) {
        while !read(&mut io, vec![line.clone()]).await? {
            io.think().await;
        }
    }
    let replies = units::read(&mut io, &[format!("LRANGE {prefix}journal 0 -1")]).await?;
    io.ledger().models.journal = Some(ids(&replies[0])?);
    Ok(())
}
