//! The history of publishers and subscribers, checked for order and delivery.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;

use haystack_resp::Reply;

use crate::check::{Check, ensure};
use crate::redis::call::{Call, check_real_time};
use crate::redis::replies::ids;
use crate::redis::socket::Socket;

#[derive(Debug)]
pub(in crate::redis) struct Message {
    pub(in crate::redis) call: Call,
    pub(in crate::redis) database: u8,
    pub(in crate::redis) is_journaled: bool,
}

#[derive(Debug)]
pub(in crate::redis) struct Subscriber {
    /// When the subscription was answered.
    pub(in crate::redis) since: u64,
    pub(in crate::redis) socket: Rc<RefCell<Socket>>,
}

#[derive(Debug, Default)]
pub(crate) struct History {
    pub(in crate::redis) messages: Vec<Message>,
    pub(in crate::redis) subscribers: Vec<Subscriber>,
    /// Each database's final journal, once the audit has read it.
    pub(in crate::redis) journals: Vec<(u8, Vec<usize>)>,
}

impl History {
    pub(in crate::redis) fn received(&self) -> u64 {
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
