//! The commands that read and write keys. [`Op::execute`] alone defines what they do and what they reply.

mod direct;
mod notifications;
mod parse;

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use haystack_wire::database::Database;
use haystack_wire::message::client::VALUE_LIMIT;
use haystack_wire::message::data::{Expiry, parse_number};
use serde::{Deserialize, Serialize};

use super::context::value_too_long;
use super::family::{Access, Prefetch, Request};
use super::float::Float;
use super::pubsub::{Message, Topic};
use super::view::{Entry, Listing, View};
use crate::protocol::reply::{NOT_AN_INTEGER, OK, Reply, WRONG_TYPE};
pub(crate) use direct::Plan;
pub(crate) use parse::{Name, Time};

/// A command with valid arguments.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Op {
    Read(Bytes, Read),
    MultiGet(Vec<Bytes>),
    Exists(Vec<Bytes>),
    Set {
        key: Bytes,
        value: Bytes,
        deadline: Deadline,
        condition: Option<When>,
        reply: SetReply,
    },
    MultiSet {
        pairs: Vec<(Bytes, Bytes)>,
        only_new: bool,
    },
    Delete(Vec<Bytes>),
    DeleteIfEqual(Bytes, Bytes),
    /// `GETEX`. `GETDEL` is represented as `GETEX` with a deadline in the past.
    GetExpire(Bytes, Deadline),
    Expire {
        key: Bytes,
        ttl_ms: i64,
        flags: ExpireFlags,
    },
    Persist(Bytes),
    Increment(Bytes, i64),
    /// `INCRBYFLOAT`. As in Redis, its increment is parsed only after the key's type is checked.
    IncrementFloat(Bytes, Bytes),
    /// `SETRANGE`, or `APPEND` without an offset. The result may have `limit` bytes.
    Splice {
        key: Bytes,
        offset: Option<usize>,
        value: Bytes,
        limit: usize,
    },
    Copy {
        from: Bytes,
        to: Bytes,
        replaces: bool,
    },
    Rename {
        from: Bytes,
        to: Bytes,
        replaces: bool,
    },
    /// A command that checks its arguments when it runs.
    Family(Arc<Request>),
    /// `PUBLISH` or `SPUBLISH`. If it runs as a native transaction, the executor fills in `receivers`.
    #[serde(skip)]
    Publish {
        database: Database,
        message: Message,
        receivers: u64,
    },
    /// `KEYS`, `SCAN` or `DBSIZE` in a transaction or a script.
    #[serde(skip)]
    List(Box<Listing>),
}

/// The property of a key that a read command returns.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Read {
    Value,
    Length,
    Range(i64, i64),
    Type,
    /// The time to live plus `base_ms`, in units of `unit_ms`.
    Ttl {
        base_ms: u64,
        unit_ms: u64,
    },
    /// The fencing token, if the key has this value.
    Token(Bytes),
    /// Replies with this error if the key exists.
    #[serde(skip)]
    Fail(Box<Reply>),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Deadline {
    Set(Expiry),
    Passed,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum When {
    Absent,
    Present,
    Equal(Bytes),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum SetReply {
    OkOrNil,
    OneOrZero,
    Previous,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ExpireFlags {
    nx: bool,
    xx: bool,
    gt: bool,
    lt: bool,
}

impl Deadline {
    const fn after(ms: i64) -> Self {
        if ms > 0 { Self::Set(Expiry::After(ms.unsigned_abs())) } else { Self::Passed }
    }
}

impl ExpireFlags {
    fn allow(self, old_ms: Option<u64>, new_ms: i64) -> bool {
        match old_ms.map(u64::cast_signed) {
            None => !self.xx && !self.gt,
            Some(old_ms) => !(self.nx || self.gt && new_ms <= old_ms || self.lt && new_ms >= old_ms),
        }
    }
}

impl Op {
    /// Calls `visit` with each key, and whether [`Self::execute`] needs its value.
    pub(crate) fn for_each_key<'a>(&'a self, mut visit: impl FnMut(&'a Bytes, bool)) {
        match self {
            Self::Read(key, read) => visit(key, read.needs_value()),
            Self::List(_) | Self::Publish { .. } => {}
            Self::MultiGet(keys) => keys.iter().for_each(|key| visit(key, true)),
            Self::Exists(keys) | Self::Delete(keys) => keys.iter().for_each(|key| visit(key, false)),
            Self::MultiSet { pairs, .. } => pairs.iter().for_each(|(key, _)| visit(key, false)),
            Self::Set { key, condition, reply, .. } => {
                visit(key, *reply == SetReply::Previous || matches!(condition, Some(When::Equal(_))));
            }
            Self::DeleteIfEqual(key, _)
            | Self::GetExpire(key, _)
            | Self::Expire { key, .. }
            | Self::Persist(key)
            | Self::Increment(key, _)
            | Self::IncrementFloat(key, _)
            | Self::Splice { key, .. } => visit(key, true),
            Self::Copy { from, to, .. } | Self::Rename { from, to, .. } => {
                visit(from, true);
                visit(to, false);
            }
            Self::Family(request) => {
                request.keys.iter().for_each(|key| visit(key, request.definition.prefetch == Prefetch::Value))
            }
        }
    }

    /// The channel on which the command publishes.
    pub(crate) const fn channel(&self) -> Option<&Topic> {
        if let Self::Publish { message, .. } = self { Some(&message.channel) } else { None }
    }

    pub(crate) fn writes(&self) -> bool {
        match self {
            Self::Read(..) | Self::MultiGet(_) | Self::Exists(_) | Self::List(_) => false,
            Self::Family(request) => request.definition.access != Access::Read,
            _ => true,
        }
    }

    /// Whether the command needs read access. Conditional writes and counters do not, as in the native protocol.
    pub(crate) fn reads(&self) -> bool {
        if let Self::Family(request) = self {
            return request.definition.access != Access::Write;
        }
        !self.writes()
            || matches!(
                self,
                Self::Set { reply: SetReply::Previous, .. }
                    | Self::GetExpire(..)
                    | Self::Copy { .. }
                    | Self::Rename { .. }
            )
    }

    /// Runs the command on a view that has all its keys.
    pub(crate) fn execute(&self, view: &mut View) -> Reply {
        if view.outbox.classes.covers_commands() {
            self.execute_and_notify(view)
        } else {
            self.execute_silently(view)
        }
    }

    fn execute_silently(&self, view: &mut View) -> Reply {
        let reply = self.try_execute(view).unwrap_or_else(|error| error);
        view.end_command();
        reply
    }

    fn try_execute(&self, view: &mut View) -> Result<Reply, Reply> {
        let truth = |truth: bool| Reply::Integer(truth.into());
        Ok(match self {
            Self::Read(key, read) => read.execute(view, key),
            Self::List(listing) => view.list(listing)?,
            Self::Family(request) => request.run(view)?,
            Self::Publish { database, message, .. } => Reply::count(view.publish(*database, message)?),
            Self::MultiGet(keys) => Reply::Array(
                keys.iter()
                    .map(|key| view.string(key).ok().flatten().map_or(Reply::Nil, Reply::Bulk))
                    .collect(),
            ),
            Self::Exists(keys) => Reply::count(keys.iter().filter_map(|key| view.get(key)).count()),
            Self::Set { key, value, deadline, condition, reply } => {
                let is_read = *reply == SetReply::Previous || matches!(condition, Some(When::Equal(_)));
                let previous = if is_read { view.string(key)? } else { None };
                let holds = match condition {
                    None => true,
                    Some(When::Absent) => view.get(key).is_none(),
                    Some(When::Present) => view.get(key).is_some(),
                    Some(When::Equal(expected)) => previous.as_ref() == Some(expected),
                };
                if holds {
                    write(view, key, value.clone(), *deadline)?;
                }
                match reply {
                    SetReply::OkOrNil => {
                        if holds {
                            OK
                        } else {
                            Reply::Nil
                        }
                    }
                    SetReply::OneOrZero => truth(holds),
                    SetReply::Previous => previous.map_or(Reply::Nil, Reply::Bulk),
                }
            }
            Self::MultiSet { pairs, only_new: true }
                if pairs.iter().any(|(key, _)| view.get(key).is_some()) =>
            {
                truth(false)
            }
            Self::MultiSet { pairs, only_new } => {
                pairs.iter().try_for_each(|(key, value)| view.put(key, value.clone(), Expiry::Never))?;
                if *only_new { truth(true) } else { OK }
            }
            Self::Delete(keys) => Reply::count(keys.iter().filter(|key| view.delete(key)).count()),
            Self::DeleteIfEqual(key, value) => {
                truth(view.string(key)?.as_ref() == Some(value) && view.delete(key))
            }
            Self::GetExpire(key, deadline) => {
                let reply = view.string(key)?.map_or(Reply::Nil, Reply::Bulk);
                expire(view, key, *deadline);
                reply
            }
            Self::Expire { key, ttl_ms, flags } => {
                let is_allowed = view.get(key).is_some_and(|entry| flags.allow(entry.ttl_ms, *ttl_ms));
                truth(is_allowed && expire(view, key, Deadline::after(*ttl_ms)))
            }
            Self::Persist(key) => truth(expire(view, key, Deadline::Set(Expiry::Never))),
            Self::Increment(key, by) => {
                let old =
                    view.string(key)?.map_or(Some(0), |value| parse_number(&value)).ok_or(NOT_AN_INTEGER)?;
                let new =
                    old.checked_add(*by).ok_or(Reply::error("ERR increment or decrement would overflow"))?;
                view.put(key, decimal(new), Expiry::Keep)?;
                Reply::Integer(new)
            }
            Self::IncrementFloat(key, by) => {
                let old = Float::parse(view.string(key)?.as_deref().unwrap_or(b"0"))?;
                let sum = Bytes::from(old.add(Float::parse(by)?)?);
                view.put(key, sum.clone(), Expiry::Keep)?;
                Reply::Bulk(sum)
            }
            Self::Splice { key, offset, value, limit } => {
                Reply::count(splice(view, key, *offset, value, VALUE_LIMIT.min(*limit))?)
            }
            Self::Copy { from, to, replaces } => {
                let is_copied = view.get(from).is_some() && (*replaces || view.get(to).is_none());
                if is_copied {
                    view.copy(from, to)?;
                }
                truth(is_copied)
            }
            Self::Rename { from, to, replaces } => {
                view.get(from).ok_or(Reply::error("ERR no such key"))?;
                let is_renamed = from != to && (*replaces || view.get(to).is_none());
                if is_renamed {
                    view.rename(from, to)?;
                }
                if *replaces { OK } else { truth(is_renamed) }
            }
        })
    }
}

impl Read {
    pub(crate) const fn needs_value(&self) -> bool {
        matches!(self, Self::Value | Self::Length | Self::Range(..) | Self::Token(_) | Self::Fail(_))
    }

    fn execute(&self, view: &mut View, key: &Bytes) -> Reply {
        view.lacks_token |=
            matches!(self, Self::Token(_)) && view.get(key).is_some_and(|entry| entry.token.is_none());
        self.reply(view.get(key).cloned())
    }

    /// The reply for a key in this state.
    pub(crate) fn reply(&self, entry: Option<Entry>) -> Reply {
        match (self, entry) {
            (_, Some(Entry { kind: Some(_), .. })) if self.needs_value() => WRONG_TYPE,
            (Self::Value, Some(entry)) => Reply::Bulk(entry.value),
            (Self::Length, entry) => Reply::count(entry.map_or(0, |entry| entry.value.len())),
            (Self::Range(start, end), entry) => {
                Reply::Bulk(entry.map(|entry| range(&entry.value, *start, *end)).unwrap_or_default())
            }
            (Self::Type, entry) => Reply::Status(
                entry.map_or("none", |entry| entry.kind.map_or("string", |kind| kind.name())).into(),
            ),
            (Self::Ttl { .. }, None) => Reply::Integer(-2),
            (Self::Ttl { base_ms, unit_ms }, Some(entry)) => {
                let rounded = |ms: u64| {
                    (base_ms.saturating_add(ms).saturating_add(unit_ms / 2) / unit_ms.max(&1)).cast_signed()
                };
                Reply::Integer(entry.ttl_ms.map_or(-1, rounded))
            }
            (Self::Token(value), Some(entry)) if entry.value == value => entry.token.map_or(
                Reply::error(
                    "ERR the key's write is not committed yet; ask for its token in a separate command",
                ),
                |token| Reply::Integer(token.cast_signed()),
            ),
            (Self::Fail(error), Some(_)) => Reply::clone(error),
            (Self::Value | Self::Token(_) | Self::Fail(_), _) => Reply::Nil,
        }
    }
}

fn decimal(number: i64) -> Bytes {
    Bytes::copy_from_slice(itoa::Buffer::new().format(number).as_bytes())
}

/// The substring for `GETRANGE`. Both offsets are inclusive, and count from the end if negative.
fn range(value: &Bytes, start: i64, end: i64) -> Bytes {
    let len = value.len() as i64;
    let [first, last] = [start, end].map(|at| if at < 0 { (len + at).max(0) } else { at });
    let last = last.min(len - 1);
    if first > last || start < 0 && end < start {
        Bytes::new()
    } else {
        value.slice(first as usize..=last as usize)
    }
}

fn write(view: &mut View, key: &Bytes, value: Bytes, deadline: Deadline) -> Result<(), Reply> {
    let Deadline::Set(expiry) = deadline else {
        view.delete(key);
        return Ok(());
    };
    view.put(key, value, expiry)
}

/// Updates a key's expiry, and returns whether anything changed.
fn expire(view: &mut View, key: &Bytes, deadline: Deadline) -> bool {
    let Deadline::Set(expiry) = deadline else { return view.delete(key) };
    let is_changed = view.get(key).is_some_and(|entry| entry.ttl_ms.is_some() || expiry != Expiry::Never);
    if is_changed {
        view.expire(key, expiry);
    }
    is_changed
}

/// Overwrites part of a value or appends to it, and returns the value's new length.
fn splice(
    view: &mut View,
    key: &Bytes,
    offset: Option<usize>,
    value: &Bytes,
    limit: usize,
) -> Result<usize, Reply> {
    let old = view.string(key)?.unwrap_or_default();
    if offset.is_some() && value.is_empty() || view.is_exhausted() {
        return Ok(old.len());
    }
    let start = offset.unwrap_or(old.len());
    let end = start.saturating_add(value.len());
    if end > limit {
        return Err(value_too_long(end, limit));
    }
    let mut new = BytesMut::zeroed(end.max(old.len()));
    new[..old.len()].copy_from_slice(&old);
    new[start..end].copy_from_slice(value);
    view.put(key, new.freeze(), Expiry::Keep).map(|()| end.max(old.len()))
}
