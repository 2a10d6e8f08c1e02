//! Publishers and subscribers. A subscriber must see only committed messages, once, in order and without gaps.
//!
//! Most messages commit together with an append to their database's journal, which shows whether and when they did.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;

use haystack_resp::Reply;

use super::connection::{Connection, Socket};
use super::ledger::WriteOutcome;
use super::replies::{fate, ids};
use super::units::{self, Call, check_real_time};
use crate::check::{Check, ensure};

/// The mailboxes of these databases lie in different halves of the slots. Each database has one channel.
const DATABASES: [u8; 2] = [0, 2];

#[derive(Debug)]
struct Message {
    call: Call,
    database: u8,
    is_journaled: bool,
}

#[derive(Debug)]
struct Subscriber {
    /// When the subscription was answered.
    since: u64,
    socket: Rc<RefCell<Socket>>,
}

#[derive(Debug, Default)]
pub(crate) struct History {
    messages: Vec<Message>,
    subscribers: Vec<Subscriber>,
    /// Each database's final journal, once the audit has read it.
    journals: Vec<(u8, Vec<usize>)>,
}

pub(super) async fn publish(mut io: Connection) -> Check {
    while io.think().await {
        let database = DATABASES[io.dice.index(DATABASES.len())];
        let is_journaled = io.dice.chance(700_000);
        io.select(database).await?;
        let id = io.ledger().messages.messages.len();
        io.ledger().messages.messages.push(Message { call: Call::new(io.now()), database, is_journaled });
        let mut lines = vec![format!("PUBLISH news/{database} {id}")];
        lines.extend(is_journaled.then(|| format!("RPUSH published {id}")));
        let (outcome, _) = units::run(&mut io, &lines).await?;
        io.ledger().messages.messages[id].call.finish(io.now(), outcome);
    }
    Ok(())
}

/// Subscribes, and leaves the connection open.
pub(super) async fn subscribe(mut io: Connection) -> Check {
    io.select(0).await?;
    while io.think().await {
        if fate(&io.subscribe("news/*").await?)? == WriteOutcome::Applied {
            io.ledger()
                .messages
                .subscribers
                .push(Subscriber { since: io.now(), socket: Rc::clone(&io.socket) });
            break;
        }
    }
    Ok(())
}

pub(super) async fn audit(mut io: Connection) -> Check {
    for database in DATABASES {
        io.select(database).await?;
        let replies = units::read(&mut io, &["LRANGE published 0 -1".to_owned()]).await?;
        io.ledger().messages.journals.push((database, ids(&replies[0])?));
    }
    Ok(())
}

impl History {
    pub(super) fn received(&self) -> u64 {
        self.subscribers.iter().map(|it| it.socket.borrow().messages.iter().flatten().count() as u64).sum()
    }

    /// Checks every subscriber. Those that are still connected must have caught up.
    pub(crate) fn check(&self) -> Check {
        for (database, journal) in &self.journals {
            let channel = format!("news/{database}");
            for subscriber in &self.subscribers {
                let socket = subscriber.socket.borrow();
                let messages = socket.messages.iter().flatten().filter(|(name, _)| *name == channel);
                let received = ids(&Reply::Array(messages.map(|(_, id)| Reply::Bulk(id.clone())).collect()))?;
                self.check_order(&received, journal)?;
                self.check_delivery(subscriber, *database, &received)?;
            }
        }
        Ok(())
    }

    fn check_order(&self, received: &[usize], journal: &[usize]) -> Check {
        let mut journaled = received.iter().filter(|id| self.messages[**id].is_journaled).peekable();
        let first = journaled.peek().copied();
        let mut committed = journal.iter().skip_while(|id| Some(*id) != first);
        for id in journaled {
            let next = committed.next();
            ensure!(
                next == Some(id),
                Messages,
                "a subscriber got message {id} where the journal has {next:?}"
            );
        }
        check_real_time("a subscriber's messages", received.iter().map(|id| self.messages[*id].call))
    }

    fn check_delivery(&self, subscriber: &Subscriber, database: u8, received: &[usize]) -> Check {
        let mut seen = BTreeSet::new();
        for id in received {
            ensure!(seen.insert(*id), Messages, "a subscriber got message {id} twice");
            self.messages[*id].call.check_effects(&self.messages[*id], 1)?;
        }
        let is_connected = subscriber.socket.borrow().closed.is_none();
        for (id, message @ Message { call, .. }) in self.messages.iter().enumerate() {
            let is_due =
                is_connected || seen.last().is_some_and(|newest| call.precedes(self.messages[*newest].call));
            let is_owed =
                message.database == database && call.is_acknowledged() && subscriber.since < call.start;
            ensure!(
                !(is_owed && is_due) || seen.contains(&id),
                Messages,
                "a subscriber since {} missed message {id}: {message:?}",
                subscriber.since
            );
        }
        Ok(())
    }
}
