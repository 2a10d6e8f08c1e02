//! Clients that block without a timeout, each on a new key. No later write to that key can hide a lost wake-up.

use std::rc::Rc;

use haystack_resp::Reply;

use super::call::WriteOutcome;
use super::connection::{Connection, command};
use super::groups;
use super::replies::fate;
use crate::check::{Check, ensure};

/// Blocking commands, each with the write that serves it.
const COMMANDS: [(&str, &str); 5] = [
    ("BRPOP u/never key 0", "LPUSH key 1"),
    ("BLMOVE key u/moved LEFT RIGHT 0", "RPUSH key 1"),
    ("BZPOPMAX key 0", "ZADD key 1 1"),
    ("XREAD BLOCK 0 STREAMS key 0", "XADD key 0-* field 1"),
    ("XREADGROUP GROUP workers c BLOCK 0 STREAMS key >", "XADD key 0-* field 1"),
];

/// Whether `UNCERTAIN` is the right reply. An isolated gateway cannot learn the outcome of a commit, and must release its
/// clients. It may close their connections without a reply only if a repetition is harmless: for a read, and for a pop
/// whose element is redelivered (docs/reference/redis.md#while-a-client-waits).
fn may_be_in_doubt(io: &Connection, blocking: &str) -> bool {
    let is_repeatable = match blocking.split(' ').next() {
        Some("XREAD") => true,
        Some("BRPOP" | "BZPOPMAX") => io.settings.redelivers,
        _ => false,
    };
    io.socket.borrow().is_withdrawn && !is_repeatable
}

pub(crate) async fn wait(mut io: Connection) -> Check {
    while io.think().await {
        io.ledger().waiters.started += 1;
        let key = format!("u/{}", io.ledger().waiters.started);
        let (blocking, write) = COMMANDS[io.dice.index(COMMANDS.len())];
        let is_in_group = blocking.starts_with("XREADGROUP");
        if is_in_group {
            groups::create(&mut io, &key).await?;
            // The writers end with the workload unless a write is owed, so nobody would serve a client that blocks later.
            if !io.sleep(0).await {
                break;
            }
        }
        let write = write.replace("key", &key);
        io.ledger().waiters.blocked.insert(write.clone(), Rc::clone(&io.socket));
        io.ledger().waiters.owed.push(write.clone());
        match io.ask(vec![command(&blocking.replace("key", &key))]).await? {
            Reply::Array(_) | Reply::Bulk(_) => io.ledger().count("waiters_woken"),
            Reply::Error(text) if text.starts_with("OOM") || text.contains("has not joined a cluster") => {}
            reply if io.settings.forgets_outcomes && fate(&reply)? == WriteOutcome::Unknown => {}
            reply if may_be_in_doubt(&io, blocking) && fate(&reply)? == WriteOutcome::Unknown => {}
            reply => ensure!(false, Integrity, "{blocking} was answered with {reply:?}"),
        }
        io.ledger().waiters.blocked.remove(&write);
    }
    Ok(())
}

pub(crate) async fn wake(mut io: Connection) -> Check {
    while io.think().await || !io.ledger().waiters.owed.is_empty() {
        let mut owed = io.ledger().waiters.owed.clone();
        io.dice.shuffle(&mut owed);
        if let Some(write) = owed.pop()
            && fate(&io.ask(vec![command(&write)]).await?)? == WriteOutcome::Applied
        {
            io.ledger().waiters.owed.retain(|other| *other != write);
        }
    }
    Ok(())
}
