//! Publishers and subscribers. A subscriber must see only committed messages, once, in order and without gaps.
//!
//! Most messages commit together with an append to their database's journal, which shows whether and when they did.

use std::rc::Rc;

use super::call::{Call, WriteOutcome};
use super::connection::Connection;
use super::histories::messages::{Message, Subscriber};
use super::replies::{fate, ids};
use super::units;
use crate::check::Check;

/// The mailboxes of these databases lie in different halves of the slots. Each database has one channel.
const DATABASES: [u8; 2] = [0, 2];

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
