//! The commands on deadlines, and the time arguments that commands on strings and hash fields share with them.

use bytes::Bytes;
use haystack_wire::message::data::{Date, Expiry, TTL_MAX_MS};

use crate::context::integer;
use crate::family::Access::{Read, Write};
use crate::family::{Arguments, Definition, Use, native};
use crate::native::{Change, DateTest, FOREVER, Native, Output, When};
use crate::protocol::{Reply, SYNTAX, echoed, lowercase};
use Time::{Millis, Seconds, UnixMillis, UnixSeconds};

pub(super) static COMMANDS: &[Definition] = &[
    native("expire", -3, Write, |args| expire(args, Seconds)),
    native("expireat", -3, Write, |args| expire(args, UnixSeconds)),
    native("expiretime", 2, Read, |args| Ok(ttl(args, UnixSeconds))).with_use(Use::Never),
    native("persist", 2, Write, |args| Ok(persist(args, Output::Count))),
    native("pexpire", -3, Write, |args| expire(args, Millis)),
    native("pexpireat", -3, Write, |args| expire(args, UnixMillis)),
    native("pexpiretime", 2, Read, |args| Ok(ttl(args, UnixMillis))).with_use(Use::Never),
    native("pttl", 2, Read, |args| Ok(ttl(args, Millis))).with_use(Use::Never),
    native("ttl", 2, Read, |args| Ok(ttl(args, Seconds))).with_use(Use::Never),
];

/// The unit of a time argument, and whether it is relative or absolute.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Time {
    Seconds,
    Millis,
    UnixSeconds,
    UnixMillis,
}

/// The option of `SET`, `MSETEX`, `GETEX`, `HSETEX` or `HGETEX` about the time to live.
#[derive(Clone, Copy)]
pub(super) enum TtlOption<'a> {
    Missing,
    /// `KEEPTTL` or `PERSIST`.
    Flag,
    Given(Time, &'a Bytes),
}

impl<'a> TtlOption<'a> {
    /// Parses another option. The same one may be repeated, but different ones cannot be combined.
    pub(super) fn and(
        self,
        option: &[u8],
        flag: &[u8],
        rest: &mut impl Iterator<Item = &'a Bytes>,
    ) -> Result<Self, Reply> {
        let time = match option {
            b"ex" => Seconds,
            b"px" => Millis,
            b"exat" => UnixSeconds,
            b"pxat" => UnixMillis,
            _ if option == flag && !matches!(self, Self::Given(..)) => return Ok(Self::Flag),
            _ => return Err(SYNTAX),
        };
        match self {
            Self::Flag => Err(SYNTAX),
            Self::Given(earlier, _) if earlier != time => Err(SYNTAX),
            _ => Ok(Self::Given(time, rest.next().ok_or(SYNTAX)?)),
        }
    }
}

impl Time {
    pub(super) const fn in_seconds(self) -> bool {
        matches!(self, Seconds | UnixSeconds)
    }

    pub(super) const fn is_absolute(self) -> bool {
        matches!(self, UnixSeconds | UnixMillis)
    }

    /// Converts an argument of at least `min` to milliseconds from now, which may be negative, and to its date.
    pub(super) fn parse(
        self,
        args: &Arguments<'_>,
        word: &[u8],
        min: i64,
    ) -> Result<(i64, Option<i64>), Reply> {
        let number = integer(word)?;
        let now = args.context.unix_ms.cast_signed();
        let ms = number
            .checked_mul(if self.in_seconds() { 1000 } else { 1 })
            .filter(|ms| number >= min && (self.is_absolute() || ms.checked_add(now).is_some()))
            .ok_or_else(|| Reply::error(format!("ERR invalid expire time in '{}' command", args.name)))?;
        let ttl_ms = if self.is_absolute() { ms.saturating_sub(now) } else { ms };
        Ok((ttl_ms.min(TTL_MAX_MS.cast_signed()), self.is_absolute().then_some(ms)))
    }

    /// Parses a positive argument. `None` means that the time has passed.
    pub(super) fn expiry(self, args: &Arguments<'_>, word: &[u8]) -> Result<Option<Expiry>, Reply> {
        self.parse(args, word, 1).map(|(ms, date)| after(ms, date))
    }
}

/// The expiry for a result of [`Time::parse`]. `None` means that the time has passed.
pub(super) fn after(ms: i64, date: Option<i64>) -> Option<Expiry> {
    (ms > 0)
        .then(|| Expiry::of(Some(ms.unsigned_abs()), date.and_then(|date| Date::new(date.unsigned_abs()))))
}

/// Parses the options `NX`, `XX`, `GT` and `LT`, and returns in that order whether each is given.
pub(super) fn conditions(options: &[Bytes]) -> Result<[bool; 4], Reply> {
    let [mut nx, mut xx, mut gt, mut lt] = [false; 4];
    for option in options {
        match &*lowercase(option) {
            b"nx" => nx = true,
            b"xx" => xx = true,
            b"gt" => gt = true,
            b"lt" => lt = true,
            _ => return Err(Reply::error(format!("ERR Unsupported option {}", echoed(option)))),
        }
    }
    if nx && (xx || gt || lt) {
        return Err(Reply::error("ERR NX and XX, GT or LT options at the same time are not compatible"));
    }
    if gt && lt {
        return Err(Reply::error("ERR GT and LT options at the same time are not compatible"));
    }
    Ok([nx, xx, gt, lt])
}

fn expire(args: &Arguments<'_>, time: Time) -> Result<Native, Reply> {
    let [nx, xx, gt, lt] = conditions(&args.words[3..])?;
    let (ms, date) = time.parse(args, &args.words[2], i64::MIN)?;
    let condition = match (nx, gt, lt) {
        (true, ..) => Some(When::TtlBetween(FOREVER, FOREVER)),
        // Times to live would make two equal dates differ.
        _ if let Some(date_ms) = date.filter(|_| gt || lt) => {
            let test = DateTest { date_ms, is_later: lt, needs_deadline: xx, now_ms: args.context.unix_ms };
            Some(When::Expires(test.into()))
        }
        (_, true, _) => Some(When::TtlBetween(0, ms.saturating_sub(1))),
        (.., true) => Some(When::TtlBetween(ms + 1, FOREVER - i64::from(xx))),
        _ if xx => Some(When::TtlBetween(0, FOREVER - 1)),
        // Deleting an absent key would discard the unacknowledged deliveries from an emptied queue.
        _ => (ms <= 0).then_some(When::Present),
    };
    Ok(args.change(after(ms, date).map_or(Change::Delete, Change::Expire), Output::Count).when(condition))
}

/// A key without a deadline is not written, which `WATCH` would notice.
pub(super) fn persist(args: &Arguments<'_>, output: Output) -> Native {
    args.change(Change::Expire(Expiry::Never), output).when(When::TtlBetween(0, FOREVER - 1))
}

fn ttl(args: &Arguments<'_>, time: Time) -> Native {
    let now_ms = time.is_absolute().then_some(args.context.unix_ms);
    args.read(Output::Ttl { now_ms, in_seconds: time.in_seconds() })
}
