//! Clients that block without a timeout, each on a new key. No later write to that key can hide a lost wake-up.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use haystack_resp::Reply;

use super::connection::{Connection, Socket, command, unexpected};
use super::groups;
use super::ledger::WriteOutcome;
use super::replies::fate;
use crate::check::Check;

/// Blocking commands, each with the write that serves it.
const COMMANDS: [(&str, &str); 5] = [
    ("BRPOP u/never key 0", "LPUSH key 1"),
    ("BLMOVE key u/moved LEFT RIGHT 0", "RPUSH key 1"),
    ("BZPOPMAX key 0", "ZADD key 1 1"),
    ("XREAD BLOCK 0 STREAMS key 0", "XADD key 0-* field 1"),
    ("XREADGROUP GROUP workers c BLOCK 0 STREAMS key >", "XADD key 0-* field 1"),
];

#[derive(Debug, Default)]
pub(crate) struct Waiters {
    started: u64,
    /// The unanswered clients, by the write that serves them.
    blocked: BTreeMap<String, Rc<RefCell<Socket>>>,
    /// The writes that have not been acknowledged yet.
    owed: Vec<String>,
}

impl Waiters {
    /// An acknowledged write whose client is still connected and blocked.
    pub(crate) fn stranded(&self) -> Option<String> {
        let connected = self.blocked.iter().filter(|(_, socket)| socket.borrow().closed.is_none());
        connected.map(|(write, _)| write).find(|write| !self.owed.contains(write)).cloned()
    }
}

pub(super) async fn wait(mut io: Connection) -> Check {
    io.select(0).await?;
    while io.think().await {
        io.ledger().waiters.started += 1;
        let key = format!("u/{}", io.ledger().waiters.started);
        let (blocking, write) = COMMANDS[io.dice.index(COMMANDS.len())];
        let is_in_group = blocking.starts_with("XREADGROUP");
        if is_in_group {
            groups::create(&mut io, &key).await?;
        }
        let write = write.replace("key", &key);
        io.ledger().waiters.blocked.insert(write.clone(), Rc::clone(&io.socket));
        io.ledger().waiters.owed.push(write.clone());
        match io.ask(vec![command(&blocking.replace("key", &key))]).await? {
            Reply::Array(_) | Reply::Bulk(_) => io.ledger().count("waiters_woken"),
            Reply::Error(text) if text.starts_with("OOM") || text.contains("has not joined a cluster") => {}
            reply if io.settings.forgets_outcomes && fate(&reply)? == WriteOutcome::Unknown => {}
            // The first attempt creates the consumer, and an isolated gateway does not wait for that commit's outcome.
            reply if io.settings.withdraws && is_in_group && fate(&reply)? == WriteOutcome::Unknown => {}
            reply => return Err(unexpected(&reply)),
        }
        io.ledger().waiters.blocked.remove(&write);
    }
    Ok(())
}

pub(super) async fn wake(mut io: Connection) -> Check {
    io.select(0).await?;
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
