//! A command in the terms of a native transaction: a condition, a change to each key, and what to reply.
//!
//! The replicas can evaluate that transaction, so contention never makes it fail. An optimistic transaction or a script
//! evaluates the same description on its write buffer. Both ways yield what the keys held, from which [`Native::reply`]
//! makes the reply.

use std::slice;
use std::sync::Arc;

use bytes::Bytes;
use haystack_wire::message::data::{
    Action, Condition, Date, Expiry, Op, OpResult, Test, Transaction, parse_number,
};
use serde::{Deserialize, Serialize};

use crate::buffer::{Entry, WriteBuffer};
use crate::event_classes::{Event, EventClasses, GENERIC, NEW, STRING};
use crate::protocol::{NOT_AN_INTEGER, OK, Reply, WRONG_TYPE};
use crate::pubsub::is_notified;

/// The time to live of a key without a deadline, for [`When::TtlBetween`].
pub(crate) const FOREVER: i64 = i64::MAX;

/// A command that a native transaction can express.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Native {
    key: Bytes,
    change: Change,
    /// Further keys, with changes of the same kind. A command on one key needs no allocation.
    more: Option<Arc<Vec<(Bytes, Change)>>>,
    /// Unless this holds for all keys, nothing changes.
    condition: Option<When>,
    output: Output,
    /// Whether a cache counts the command as a use of its keys.
    pub(crate) is_use: bool,
}

/// What a native command does to one key.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Change {
    /// Only reads the key.
    #[default]
    None,
    /// Stores a string.
    Put(Bytes, Expiry),
    /// Changes only the expiry.
    Expire(Expiry),
    /// Adds to the decimal number in a string.
    Increment(i64),
    /// Removes the key, whatever its type.
    Delete,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum When {
    Absent,
    Present,
    Equal(Box<Bytes>),
    /// The key exists, and its time to live lies within these inclusive bounds, in milliseconds.
    TtlBetween(i64, i64),
    /// The key exists, and its expiry compares to a date like this. No expiry is later than any date.
    Expires(Box<DateTest>),
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct DateTest {
    pub(crate) date_ms: i64,
    pub(crate) is_later: bool,
    pub(crate) needs_deadline: bool,
    pub(crate) now_ms: u64,
}

/// What a command replies. It refers to the keys as they were before the command.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Output {
    /// Whether the condition held.
    OkOrNil,
    /// Like `OkOrNil`, as an integer.
    OneOrZero,
    /// The number of keys that existed, or 0 if the condition failed.
    Count,
    /// The result of the increment.
    Sum,
    /// The string before the change, or nil.
    Value,
    /// The value of each key, and nil for a collection.
    Values,
    /// The name of the key's type.
    Type,
    /// The time to live, or with `now_ms` the Unix time at which it ends.
    Ttl {
        /// If given, the reply is the deadline as a Unix time.
        now_ms: Option<u64>,
        /// Whether the unit is seconds instead of milliseconds.
        in_seconds: bool,
    },
    /// The fencing token, if the key has this value.
    Token(Box<Bytes>),
    /// This error if the key holds a string, and nil if it is absent.
    Error(Arc<String>),
}

/// Whether the replicas can evaluate a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Plan {
    /// A fixed list of operations, so several commands can share a transaction.
    Unconditional,
    /// A transaction with conditions.
    Conditional,
    /// The command must read before it can write, so it runs as an optimistic transaction.
    Optimistic,
}

impl Change {
    fn action(&self) -> Option<Action> {
        Some(match self {
            Self::None => return None,
            Self::Put(value, expiry) => Action::Put { value: value.clone(), expiry: *expiry },
            Self::Expire(expiry) => Action::Touch(*expiry),
            Self::Increment(by) => Action::Increment(*by),
            Self::Delete => Action::Delete,
        })
    }

    const fn events(&self) -> &'static [Event] {
        match self {
            Self::None | Self::Delete => &[],
            Self::Put(_, Expiry::After(_) | Expiry::At { .. } | Expiry::Since { .. }) => {
                &[(STRING, "set"), (GENERIC, "expire")]
            }
            Self::Put(..) => &[(STRING, "set")],
            Self::Expire(Expiry::Never) => &[(GENERIC, "persist")],
            Self::Expire(_) => &[(GENERIC, "expire")],
            Self::Increment(_) => &[(STRING, "incrby")],
        }
    }

    fn apply(&self, buffer: &mut WriteBuffer, key: &Bytes) -> Result<(), Reply> {
        match self {
            Self::Put(value, expiry) => buffer.put(key, value.clone(), *expiry)?,
            Self::Expire(expiry) if buffer.get(key).is_some() => buffer.expire(key, *expiry),
            Self::Increment(by) => {
                let new = sum(buffer.string(key)?, *by)?;
                buffer.put(
                    key,
                    Bytes::copy_from_slice(itoa::Buffer::new().format(new).as_bytes()),
                    Expiry::Keep,
                )?;
            }
            Self::Delete => drop(buffer.delete(key)),
            Self::None | Self::Expire(_) => {}
        }
        buffer.report(key, self.events());
        Ok(())
    }
}

impl When {
    fn test(&self) -> Option<Test> {
        match self {
            Self::Absent => Some(Test::Absent),
            Self::Present => Some(Test::Present),
            Self::Equal(value) => Some(Test::Value(Bytes::clone(value))),
            Self::TtlBetween(..) | Self::Expires(_) => None,
        }
    }

    fn holds(&self, entry: Option<&Entry>, unix_ms: Option<u64>) -> bool {
        entry.map_or(matches!(self, Self::Absent), |entry| match self {
            Self::Absent => false,
            Self::Present => true,
            Self::Equal(value) => entry.value == **value,
            Self::TtlBetween(min, max) => {
                (*min..=*max).contains(&entry.ttl_ms.map_or(FOREVER, u64::cast_signed))
            }
            Self::Expires(test) => {
                match entry.expires_at(unix_ms.unwrap_or(test.now_ms)).map(u64::cast_signed) {
                    None => test.is_later && !test.needs_deadline,
                    Some(at) => at != test.date_ms && (at > test.date_ms) == test.is_later,
                }
            }
        })
    }
}

impl Native {
    /// An unconditional command on one key.
    pub const fn new(key: Bytes, change: Change, output: Output) -> Self {
        Self { key, change, more: None, condition: None, output, is_use: true }
    }

    /// A command on at least one key.
    pub fn each(mut changes: impl Iterator<Item = (Bytes, Change)>, output: Output) -> Self {
        let (key, change) = changes.next().unwrap_or_default();
        let more = Vec::from_iter(changes);
        Self {
            key,
            change,
            more: (!more.is_empty()).then(|| Arc::new(more)),
            condition: None,
            output,
            is_use: true,
        }
    }

    /// A command that only reads these keys.
    pub fn read_each(keys: impl IntoIterator<Item = Bytes>, output: Output) -> Self {
        Self::each(keys.into_iter().map(|key| (key, Change::None)), output)
    }

    /// Sets whether a cache counts the command as a use of its keys, which is the default.
    #[must_use]
    #[inline]
    pub const fn counted(mut self, is_use: bool) -> Self {
        self.is_use = is_use;
        self
    }

    pub(crate) fn when(self, condition: impl Into<Option<When>>) -> Self {
        Self { condition: condition.into(), ..self }
    }

    #[inline]
    pub(crate) fn for_each_change<'a>(&'a self, mut visit: impl FnMut(&'a Bytes, &'a Change)) {
        visit(&self.key, &self.change);
        if let Some(more) = &self.more {
            more.iter().for_each(|(key, change)| visit(key, change));
        }
    }

    /// Calls `visit` with each notification that the command causes if it takes effect. Returns false if they depend on
    /// what its keys hold.
    pub fn for_each_event(&self, classes: EventClasses, mut visit: impl FnMut(&Bytes, &'static str)) -> bool {
        let mut is_known = true;
        self.for_each_change(|key, change| {
            is_known &= match change {
                Change::None => true,
                Change::Put(..) | Change::Increment(_) => !classes.has(NEW),
                Change::Expire(_) | Change::Delete => !classes.has(GENERIC),
            };
            let events = change.events().iter().filter(|(class, _)| classes.has(*class) && is_notified(key));
            events.for_each(|(_, name)| visit(key, name));
        });
        is_known
    }

    pub(crate) const fn writes(&self) -> bool {
        !matches!(self.change, Change::None)
    }

    /// Whether the command needs read access. A write does if it returns or compares a value, as in the native protocol.
    pub(crate) const fn reads(&self) -> bool {
        !self.writes() || self.gets_value() || matches!(self.output, Output::Sum)
    }

    /// Whether the command has a single key, and leaves it unchanged.
    pub const fn only_reads_one_key(&self) -> bool {
        !self.writes() && self.more.is_none()
    }

    /// The key, if the command only reads its value.
    #[inline]
    pub const fn as_get(&self) -> Option<&Bytes> {
        if self.only_reads_one_key() && self.condition.is_none() && self.gets_value() {
            Some(&self.key)
        } else {
            None
        }
    }

    /// The key and the value, if the command only stores a string without a deadline, and always replies alike.
    #[inline]
    pub const fn as_put(&self) -> Option<(&Bytes, &Bytes)> {
        match (&self.change, &self.more, &self.condition, &self.output) {
            (Change::Put(value, Expiry::Never), None, None, Output::OkOrNil) => Some((&self.key, value)),
            _ => None,
        }
    }

    /// Whether the output or the condition depends on the values.
    #[inline]
    pub const fn gets_value(&self) -> bool {
        use Output::{Error, Token, Value, Values};
        matches!(self.output, Value | Values | Token(_) | Error(_))
            || matches!(self.condition, Some(When::Equal(_)))
    }

    /// Whether [`Self::execute`] needs the values.
    pub(crate) const fn needs_value(&self) -> bool {
        self.gets_value() || matches!(self.change, Change::Expire(_) | Change::Increment(_))
    }

    /// Whether it needs a value only to write it again.
    pub(crate) const fn allows_parts(&self) -> bool {
        matches!(self.change, Change::Expire(_)) && !self.gets_value()
    }

    fn has_wrong_type(&self, entry: Option<&Entry>) -> bool {
        entry.is_some_and(|entry| entry.kind.is_some())
            && self.gets_value()
            && !matches!(self.output, Output::Values)
    }

    #[inline]
    pub(crate) const fn plan(&self) -> Plan {
        match (&self.condition, &self.output) {
            // Only a read tells what a date is on the partition's clock.
            _ if matches!(
                self.change,
                Change::Put(_, Expiry::At { .. }) | Change::Expire(Expiry::At { .. })
            ) =>
            {
                Plan::Optimistic
            }
            // A transaction neither tests deadlines nor tells types and dates, and the writes in it have no token yet.
            (Some(When::TtlBetween(..) | When::Expires(_)), _)
            | (_, Output::Type | Output::Token(_) | Output::Ttl { now_ms: Some(_), .. }) => Plan::Optimistic,
            (Some(_), _) => Plan::Conditional,
            // A read in a transaction counts as a use exactly if it gets the value.
            (None, _) if !self.writes() && self.is_use != self.gets_value() => Plan::Optimistic,
            (None, _) => Plan::Unconditional,
        }
    }

    /// Adds a command that is not [`Plan::Optimistic`] to a transaction.
    pub(crate) fn add_to(&self, transaction: &mut Transaction) {
        self.for_each_change(|key, change| {
            let read = || Op {
                key: key.clone(),
                action: if self.gets_value() { Action::Get } else { Action::Inspect },
            };
            if self.gets_value() || !self.writes() {
                transaction.then.push(read());
            }
            if let Some(action) = change.action() {
                transaction.then.push(Op { key: key.clone(), action });
            }
            if let Some(test) = self.condition.as_ref().and_then(When::test) {
                transaction.conditions.push(Condition { key: key.clone(), test });
                transaction.otherwise.push(read());
            }
        });
    }

    /// Builds the reply from the command's share of the results of the transaction branch that ran.
    pub(crate) fn take_results(&self, has_held: bool, results: &mut slice::Iter<'_, OpResult>) -> Reply {
        if let [OpResult::Number(sum), ..] = results.as_slice() {
            results.next();
            return Reply::Integer(*sum);
        }
        self.reply(has_held, |_, _| match results.next()? {
            OpResult::Got(item) => {
                if has_held && self.writes() {
                    results.next();
                }
                item.clone().map(Entry::from)
            }
            OpResult::Done { previous: Some(_) } if matches!(self.output, Output::Count) => {
                Some(Entry::default())
            }
            _ => None,
        })
    }

    pub(crate) fn execute(&self, buffer: &mut WriteBuffer) -> Result<Reply, Reply> {
        // The value was read for the key, but a rename may have replaced it with a string that was not.
        if self.needs_value() && !self.allows_parts() {
            let mut ready = Ok(());
            self.for_each_change(|key, _| {
                if buffer.get(key).is_some_and(|entry| entry.sparse.is_some()) {
                    ready = buffer.require(key, true);
                }
            });
            ready?;
        }
        buffer.require_existence(&self.key)?;
        for (key, _) in self.more.iter().flat_map(|more| more.iter()) {
            buffer.require_existence(key)?;
        }
        let entry = buffer.get(&self.key);
        if self.has_wrong_type(entry) {
            return Err(WRONG_TYPE);
        }
        buffer.lacks_token |=
            matches!(self.output, Output::Token(_)) && entry.is_some_and(|it| it.token.is_none());
        let mut holds = true;
        let mut applied = Ok(());
        if let Some(condition) = &self.condition {
            self.for_each_change(|key, _| holds &= condition.holds(buffer.get(key), buffer.unix_ms));
        }
        let reply = self.reply(holds, |key, change| {
            let mut before = buffer.get(key).cloned();
            if let (Some(entry), Some(unix_ms)) = (&mut before, buffer.unix_ms) {
                entry.date = entry.expires_at(unix_ms).and_then(Date::new);
            }
            if holds && applied.is_ok() {
                applied = change.apply(buffer, key);
            }
            before
        });
        applied.map(|()| reply)
    }

    /// Builds the reply. `before` is called once for each key, in order, and returns what the key held.
    #[inline]
    pub fn reply(&self, has_held: bool, mut before: impl FnMut(&Bytes, &Change) -> Option<Entry>) -> Reply {
        let mut count = || {
            let mut count = 0;
            self.for_each_change(|key, change| count += i64::from(before(key, change).is_some()));
            has_held.then_some(count)
        };
        match self.output {
            Output::OkOrNil if count().is_some() => OK,
            Output::OkOrNil => Reply::Nil,
            Output::OneOrZero => Reply::count(count().is_some()),
            Output::Count => Reply::Integer(count().unwrap_or(0)),
            Output::Values => {
                let mut values = Vec::new();
                self.for_each_change(|key, change| values.push(self.describe(before(key, change))));
                Reply::Array(values)
            }
            _ => self.describe(before(&self.key, &self.change)),
        }
    }

    /// The output for one key.
    fn describe(&self, entry: Option<Entry>) -> Reply {
        match (&self.output, entry) {
            (Output::Value | Output::Values, Some(Entry { kind: None, value, .. })) => Reply::Bulk(value),
            (_, entry) if self.has_wrong_type(entry.as_ref()) => WRONG_TYPE,
            (Output::Sum, entry) => {
                let by = if let Change::Increment(by) = self.change { by } else { 0 };
                sum(entry.map(|entry| entry.value), by).map_or_else(|error| error, Reply::Integer)
            }
            (Output::Type, entry) => Reply::Status(
                entry.map_or("none", |entry| entry.kind.map_or("string", |kind| kind.name())).into(),
            ),
            (Output::Ttl { .. }, None) => Reply::Integer(-2),
            (Output::Ttl { now_ms, in_seconds }, Some(entry)) => {
                let unit = if *in_seconds { 1000 } else { 1 };
                let ms = now_ms.map_or(entry.ttl_ms, |now_ms| entry.expires_at(now_ms));
                Reply::Integer(ms.map_or(-1, |ms| (ms.saturating_add(unit / 2) / unit).cast_signed()))
            }
            (Output::Token(value), Some(entry)) if entry.value == **value => entry.token.map_or(
                Reply::error(
                    "ERR the key's write is not committed yet; ask for its token in a separate command",
                ),
                |token| Reply::Integer(token.cast_signed()),
            ),
            (Output::Error(text), Some(_)) => Reply::error(String::clone(text)),
            _ => Reply::Nil,
        }
    }
}

fn sum(value: Option<Bytes>, by: i64) -> Result<i64, Reply> {
    let old = value.map_or(Some(0), |value| parse_number(&value)).ok_or(NOT_AN_INTEGER)?;
    old.checked_add(by).ok_or(Reply::error("ERR increment or decrement would overflow"))
}
