//! Commands that are one native transaction. The replicas evaluate it, so contention never makes it fail.
//!
//! The transaction's results show what each key held before. [`Op::execute`] computes the reply from those values.

use std::slice;

use bytes::Bytes;
use haystack_wire::message::data::{self, Action, Condition, Expiry, OpResult, Test, Transaction};

use super::{Deadline, ExpireFlags, Op, Read, SetReply, When, decimal};
use crate::commands::view::{Entry, View};
use crate::protocol::reply::{OK, Reply};

/// How a command maps to native operations.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Plan {
    /// A fixed list of operations, so several commands can share a transaction.
    Unconditional,
    /// A transaction with conditions.
    Conditional,
    /// The command must read before it can write, so it runs as an optimistic job.
    Optimistic,
}

fn put(value: &Bytes, deadline: Deadline) -> Action {
    match deadline {
        Deadline::Set(expiry) => Action::Put { value: value.clone(), expiry },
        Deadline::Passed => Action::Delete,
    }
}

fn touch(deadline: Deadline) -> Action {
    match deadline {
        Deadline::Set(expiry) => Action::Touch(expiry),
        Deadline::Passed => Action::Delete,
    }
}

impl Op {
    pub(crate) fn plan(&self) -> Plan {
        match self {
            Self::Set { condition: Some(_), .. }
            | Self::MultiSet { only_new: true, .. }
            | Self::DeleteIfEqual(..) => Plan::Conditional,
            // A token exists only for a committed write, so it must not share a transaction with that write.
            Self::Read(_, Read::Token(_)) => Plan::Optimistic,
            // A transaction's results do not tell a key's type.
            Self::Read(_, Read::Type) | Self::Family(_) | Self::List(_) => Plan::Optimistic,
            Self::Expire { flags, .. } if *flags != ExpireFlags::default() => Plan::Optimistic,
            // These two commands change nothing if the key has no deadline.
            Self::Persist(_)
            | Self::GetExpire(_, Deadline::Set(Expiry::Never))
            | Self::IncrementFloat(..)
            | Self::Splice { .. }
            | Self::Copy { .. }
            | Self::Rename { .. } => Plan::Optimistic,
            Self::Read(..)
            | Self::MultiGet(_)
            | Self::Exists(_)
            | Self::Set { .. }
            | Self::MultiSet { .. }
            | Self::Delete(_)
            | Self::GetExpire(..)
            | Self::Expire { .. }
            | Self::Publish { .. }
            | Self::Increment(..) => Plan::Unconditional,
        }
    }

    /// Adds a command that is not [`Plan::Optimistic`] to a transaction.
    pub(crate) fn add_to(&self, transaction: &mut Transaction) {
        self.for_each_action(|key, action| transaction.then.push(data::Op { key: key.clone(), action }));
        if self.plan() != Plan::Conditional {
            return;
        }
        self.for_each_key(|key, needs_value| {
            let test = match self {
                Self::Set { condition: Some(When::Equal(value)), .. } | Self::DeleteIfEqual(_, value) => {
                    Test::Value(value.clone())
                }
                Self::Set { condition: Some(When::Present), .. } => Test::Present,
                _ => Test::Absent,
            };
            transaction.conditions.push(Condition { key: key.clone(), test });
            transaction.otherwise.push(data::Op { key: key.clone(), action: read(needs_value) });
        });
    }

    /// Visits the actions that the command performs if its conditions hold.
    fn for_each_action(&self, mut visit: impl FnMut(&Bytes, Action)) {
        match self {
            Self::Set { key, value, deadline, condition, reply } => {
                if *reply == SetReply::Previous || matches!(condition, Some(When::Equal(_))) {
                    visit(key, Action::Get);
                }
                visit(key, put(value, *deadline));
            }
            Self::MultiSet { pairs, .. } => {
                pairs.iter().for_each(|(key, value)| visit(key, put(value, Deadline::Set(Expiry::Never))));
            }
            Self::Delete(keys) => keys.iter().for_each(|key| visit(key, Action::Delete)),
            Self::DeleteIfEqual(key, _) => {
                [Action::Get, Action::Delete].into_iter().for_each(|it| visit(key, it))
            }
            Self::GetExpire(key, deadline) => {
                [Action::Get, touch(*deadline)].into_iter().for_each(|it| visit(key, it))
            }
            Self::Expire { key, ttl_ms, .. } => visit(key, touch(Deadline::after(*ttl_ms))),
            Self::Increment(key, by) => visit(key, Action::Increment(*by)),
            _ => self.for_each_key(|key, needs_value| visit(key, read(needs_value))),
        }
    }

    /// Builds the command's reply, consuming its share of the results of the transaction branch that ran.
    pub(crate) fn reply(&self, has_held: bool, results: &mut slice::Iter<'_, OpResult>) -> Reply {
        // The most frequent commands need no view.
        match (self, results.as_slice()) {
            (Self::Set { condition: None, reply: SetReply::OkOrNil, .. }, _) => {
                results.next();
                return OK;
            }
            (Self::Publish { receivers, .. }, _) => return Reply::count(*receivers),
            (Self::Read(_, read), [OpResult::Got(item), ..]) => {
                results.next();
                return read.reply(item.clone().map(Entry::from));
            }
            _ => {}
        }
        let mut view = View::default();
        let mut load = |key: &Bytes, action: Action| {
            let entry = match (results.next(), action) {
                (Some(OpResult::Got(item)), _) => item.clone().map(Entry::from),
                (Some(OpResult::Done { previous }), _) => previous.map(|_| Entry::default()),
                (Some(OpResult::Number(new)), Action::Increment(by)) => {
                    Some(Entry { value: decimal(new.wrapping_sub(by)), ..Entry::default() })
                }
                _ => None,
            };
            view.load(key, entry);
        };
        if has_held {
            self.for_each_action(load);
        } else {
            self.for_each_key(|key, needs_value| load(key, read(needs_value)));
        }
        self.execute(&mut view)
    }
}

const fn read(needs_value: bool) -> Action {
    if needs_value { Action::Get } else { Action::Inspect }
}
