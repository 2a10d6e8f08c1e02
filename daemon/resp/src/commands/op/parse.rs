//! Checks the arguments of the commands that read and write keys. The errors, and their order, are those of Redis.

use std::sync::Arc;

use bytes::Bytes;
use haystack_wire::message::data::{Expiry, TTL_MAX_MS};

use super::{Deadline, ExpireFlags, Op, Read, SetReply, When};
use crate::commands::context::{Context, integer};
use crate::commands::family::{self, Definition};
use crate::commands::pubsub::{Message, Topic, TopicKind};
use crate::protocol::reply::{Reply, SYNTAX, echoed, wrong_arity};
use crate::protocol::words::lowercase;

/// The unit of a time argument, and whether it is relative or absolute.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Time {
    Seconds,
    Millis,
    UnixSeconds,
    UnixMillis,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Name {
    Append,
    Copy,
    Decr,
    DecrBy,
    Del,
    DelIfEq,
    Exists,
    Expire(Time),
    Family(&'static Definition),
    Get,
    GetDel,
    GetEx,
    GetRange,
    GetSet,
    Incr,
    IncrBy,
    IncrByFloat,
    MGet,
    MSet,
    MSetNx,
    Persist,
    Publish(TopicKind),
    Rename,
    RenameNx,
    Set,
    SetEx(Time),
    SetNx,
    SetRange,
    StrLen,
    Token,
    Ttl(Time),
    Type,
}

impl Time {
    fn named(option: &[u8]) -> Option<Self> {
        match option {
            b"ex" => Some(Self::Seconds),
            b"px" => Some(Self::Millis),
            b"exat" => Some(Self::UnixSeconds),
            b"pxat" => Some(Self::UnixMillis),
            _ => None,
        }
    }

    const fn unit_ms(self) -> u64 {
        if matches!(self, Self::Seconds | Self::UnixSeconds) { 1000 } else { 1 }
    }

    const fn is_absolute(self) -> bool {
        matches!(self, Self::UnixSeconds | Self::UnixMillis)
    }
}

/// The words of a request whose arity is right.
struct Request<'a> {
    command: &'static str,
    words: &'a [Bytes],
    context: Context,
}

/// An option of `SET` or `GETEX` about the time to live.
#[derive(Clone, Copy)]
enum TtlOption<'a> {
    Given(Time, &'a Bytes),
    /// `KEEPTTL` or `PERSIST`.
    Fixed(Expiry),
}

impl Name {
    pub(crate) fn parse(self, command: &'static str, words: &[Bytes], context: Context) -> Result<Op, Reply> {
        let request = Request { command, words, context };
        let (key, limit) = (|| request.key(1), context.value_limit);
        let keys = || (1..words.len()).map(|at| request.key(at)).collect();
        let never = Deadline::Set(Expiry::Never);
        Ok(match self {
            Self::Family(definition) => {
                context.check_level()?;
                Op::Family(Arc::new(family::Request::new(definition, words, context)))
            }
            Self::Publish(kind) => {
                context.check_level()?;
                let message =
                    Message { channel: Topic { kind, name: words[1].clone() }, payload: request.value(2)? };
                Op::Publish { database: context.database, message, receivers: 0 }
            }
            Self::Get => Op::Read(key(), Read::Value),
            Self::StrLen => Op::Read(key(), Read::Length),
            Self::GetRange => Op::Read(key(), Read::Range(integer(&words[2])?, integer(&words[3])?)),
            Self::Type => Op::Read(key(), Read::Type),
            Self::Token => Op::Read(key(), Read::Token(words[2].clone())),
            Self::Ttl(time) => {
                let base_ms = if time.is_absolute() { context.unix_ms } else { 0 };
                Op::Read(key(), Read::Ttl { base_ms, unit_ms: time.unit_ms() })
            }
            Self::MGet => Op::MultiGet(keys()),
            Self::Exists => Op::Exists(keys()),
            Self::Set => request.set()?,
            Self::SetNx => request.store(2, never, Some(When::Absent), SetReply::OneOrZero)?,
            Self::GetSet => request.store(2, never, None, SetReply::Previous)?,
            Self::SetEx(time) => request.store(
                3,
                request.deadline(TtlOption::Given(time, &words[2]))?,
                None,
                SetReply::OkOrNil,
            )?,
            Self::MSet | Self::MSetNx if words.len().is_multiple_of(2) => return Err(wrong_arity(command)),
            Self::MSet | Self::MSetNx => {
                let pair = |at: usize| Ok((request.key(at), request.value(at + 1)?));
                let pairs = (1..words.len()).step_by(2).map(pair).collect::<Result<_, Reply>>()?;
                Op::MultiSet { pairs, only_new: self == Self::MSetNx }
            }
            Self::Del => Op::Delete(keys()),
            Self::DelIfEq => Op::DeleteIfEqual(key(), request.value(2)?),
            Self::GetDel => Op::GetExpire(key(), Deadline::Passed),
            Self::GetEx => request.get_ex()?,
            Self::Expire(time) => {
                let flags = expire_flags(&words[3..])?;
                Op::Expire { key: key(), ttl_ms: request.ttl_ms(time, integer(&words[2])?)?, flags }
            }
            Self::Persist => Op::Persist(key()),
            Self::Incr => Op::Increment(key(), 1),
            Self::Decr => Op::Increment(key(), -1),
            Self::IncrBy => Op::Increment(key(), integer(&words[2])?),
            Self::DecrBy => Op::Increment(
                key(),
                integer(&words[2])?.checked_neg().ok_or(Reply::error("ERR decrement would overflow"))?,
            ),
            Self::IncrByFloat => Op::IncrementFloat(key(), words[2].clone()),
            Self::Append => Op::Splice { key: key(), offset: None, value: words[2].clone(), limit },
            Self::SetRange => {
                let offset = usize::try_from(integer(&words[2])?)
                    .map_err(|_| Reply::error("ERR offset is out of range"))?;
                Op::Splice { key: key(), offset: Some(offset), value: words[3].clone(), limit }
            }
            Self::Copy => request.copy()?,
            Self::Rename | Self::RenameNx => {
                Op::Rename { from: key(), to: request.key(2), replaces: self == Self::Rename }
            }
        })
    }
}

impl<'a> Request<'a> {
    fn key(&self, at: usize) -> Bytes {
        self.context.database.key(&self.words[at])
    }

    fn value(&self, at: usize) -> Result<Bytes, Reply> {
        self.context.check_value(self.words[at].len()).map(|()| self.words[at].clone())
    }

    fn invalid_time(&self) -> Reply {
        Reply::error(format!("ERR invalid expire time in '{}' command", self.command))
    }

    /// Converts a time argument to milliseconds from now, which may be negative and is capped at [`TTL_MAX_MS`].
    fn ttl_ms(&self, time: Time, number: i64) -> Result<i64, Reply> {
        let now = self.context.unix_ms.cast_signed();
        let ms = number.checked_mul(time.unit_ms().cast_signed());
        let ms = ms
            .filter(|ms| time.is_absolute() || ms.checked_add(now).is_some())
            .ok_or_else(|| self.invalid_time())?;
        let ttl_ms = if time.is_absolute() { ms.saturating_sub(now) } else { ms };
        Ok(ttl_ms.min(TTL_MAX_MS.cast_signed()))
    }

    fn deadline(&self, option: TtlOption<'_>) -> Result<Deadline, Reply> {
        match option {
            TtlOption::Fixed(expiry) => Ok(Deadline::Set(expiry)),
            TtlOption::Given(time, word) => match integer(word)? {
                ..=0 => Err(self.invalid_time()),
                number => self.ttl_ms(time, number).map(Deadline::after),
            },
        }
    }

    /// Parses a time-to-live option. The same option may be repeated, but different ones cannot be combined.
    fn ttl_option(
        option: &[u8],
        rest: &mut impl Iterator<Item = &'a Bytes>,
        fixed: (&[u8], Expiry),
        earlier: Option<TtlOption<'a>>,
    ) -> Result<TtlOption<'a>, Reply> {
        match (Time::named(option), earlier) {
            (Some(time), Some(TtlOption::Given(other, _))) if time != other => Err(SYNTAX),
            (Some(time), None | Some(TtlOption::Given(..))) => {
                Ok(TtlOption::Given(time, rest.next().ok_or(SYNTAX)?))
            }
            (None, None | Some(TtlOption::Fixed(_))) if option == fixed.0 => Ok(TtlOption::Fixed(fixed.1)),
            _ => Err(SYNTAX),
        }
    }

    fn store(
        &self,
        value_at: usize,
        deadline: Deadline,
        condition: Option<When>,
        reply: SetReply,
    ) -> Result<Op, Reply> {
        Ok(Op::Set { key: self.key(1), value: self.value(value_at)?, deadline, condition, reply })
    }

    fn set(&self) -> Result<Op, Reply> {
        let (mut condition, mut reply, mut ttl) = (None, SetReply::OkOrNil, None);
        let mut rest = self.words[3..].iter();
        while let Some(word) = rest.next() {
            match (&*lowercase(word), &condition) {
                (b"nx", None | Some(When::Absent)) => condition = Some(When::Absent),
                (b"xx", None | Some(When::Present)) => condition = Some(When::Present),
                (b"ifeq", None) => condition = Some(When::Equal(rest.next().ok_or(SYNTAX)?.clone())),
                (b"get", _) => reply = SetReply::Previous,
                (option, _) => {
                    ttl = Some(Self::ttl_option(option, &mut rest, (b"keepttl", Expiry::Keep), ttl)?)
                }
            }
        }
        self.store(2, self.deadline(ttl.unwrap_or(TtlOption::Fixed(Expiry::Never)))?, condition, reply)
    }

    fn get_ex(&self) -> Result<Op, Reply> {
        let (key, mut rest, mut ttl) = (self.key(1), self.words[2..].iter(), None);
        while let Some(word) = rest.next() {
            ttl = Some(Self::ttl_option(&lowercase(word), &mut rest, (b"persist", Expiry::Never), ttl)?);
        }
        Ok(match ttl.map(|ttl| self.deadline(ttl)) {
            None => Op::Read(key, Read::Value),
            Some(Ok(deadline)) => Op::GetExpire(key, deadline),
            Some(Err(error)) => Op::Read(key, Read::Fail(Box::new(error))),
        })
    }

    fn copy(&self) -> Result<Op, Reply> {
        let (mut rest, mut replaces, mut database) = (self.words[3..].iter(), false, self.context.database);
        while let Some(word) = rest.next() {
            match &*lowercase(word) {
                b"replace" => replaces = true,
                b"db" => database = self.context.parse_database(rest.next().ok_or(SYNTAX)?)?,
                _ => return Err(SYNTAX),
            }
        }
        let (from, to) = (self.key(1), database.key(&self.words[2]));
        if from == to {
            return Err(Reply::error("ERR source and destination objects are the same"));
        }
        Ok(Op::Copy { from, to, replaces })
    }
}

fn expire_flags(options: &[Bytes]) -> Result<ExpireFlags, Reply> {
    let mut flags = ExpireFlags::default();
    for option in options {
        match &*lowercase(option) {
            b"nx" => flags.nx = true,
            b"xx" => flags.xx = true,
            b"gt" => flags.gt = true,
            b"lt" => flags.lt = true,
            _ => return Err(Reply::error(format!("ERR Unsupported option {}", echoed(option)))),
        }
    }
    if flags.nx && (flags.xx || flags.gt || flags.lt) {
        return Err(Reply::error("ERR NX and XX, GT or LT options at the same time are not compatible"));
    }
    if flags.gt && flags.lt {
        return Err(Reply::error("ERR GT and LT options at the same time are not compatible"));
    }
    Ok(flags)
}
