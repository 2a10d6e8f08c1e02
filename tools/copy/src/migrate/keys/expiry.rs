//! Finds when keys expire, and whether they still exist after their pages were read.
//!
//! A copy needs both the key's date and its time to live, since the clocks of both sides may disagree. If the server tells
//! its clock, one command per key gives the date, from which the time to live follows. Otherwise the time to live comes
//! with the page, and the date afterwards.

use bytes::Bytes;
use haystack_wire::database::Database;
use haystack_wire::message::data::{Date, TTL_MAX_MS};
use redis::{Cmd, InfoDict, Value, cmd};

use super::super::reply::decode;
use super::super::report::Problem;
use super::super::server::{CLOCK_FACT, Server, command, is_unknown_command};
use super::{Reader, Reading};
use crate::failure::Failure;
use crate::lines::Record;

/// What `PTTL` and `PEXPIRETIME` answer for a key that does not exist.
const MISSING: i64 = -2;

/// The fields of a [`Record`] that tell when it expires.
#[derive(Default)]
pub(super) struct Lifetime {
    pub(super) ttl_ms: Option<u64>,
    pub(super) date: Option<Date>,
}

/// The reply for a key's next page, and its lifetime, or `None` if it has expired or was deleted.
type Page = (Value, Result<Option<Lifetime>, Problem>);

/// Runs commands that ask for dates, and returns their replies and the server's clock after them. `None` if the server does
/// not tell both.
pub(super) fn run_with_clock(
    server: &mut Server,
    commands: impl Iterator<Item = Cmd>,
) -> Result<Option<(Vec<Value>, u64)>, Failure> {
    if server.refuses_dates || !server.features().tells_dates {
        return Ok(None);
    }
    let mut replies = server.run(commands.chain([cmd("INFO").arg("server").clone()]))?;
    let info = replies.pop().and_then(|reply| decode::<InfoDict>(reply).ok());
    let clock_us = info.and_then(|info| info.get::<u64>(CLOCK_FACT));
    server.refuses_dates = clock_us.is_none();
    Ok(clock_us.map(|clock_us| (replies, clock_us / 1000)))
}

impl Reader {
    /// Asks for the next page of each key.
    pub(super) fn ask_for_pages(&self, server: &mut Server, keys: &[Reading]) -> Result<Vec<Page>, Failure> {
        let commands =
            |verb| keys.iter().flat_map(move |it| [it.page_command(), command(verb, &it.name, &[])]);
        if !keys.is_empty()
            && let Some((replies, clock_ms)) = run_with_clock(server, commands("PEXPIRETIME"))?
        {
            if replies.iter().skip(1).step_by(2).all(|reply| matches!(reply, Value::Int(_))) {
                return Ok(self.pages(replies, Some(clock_ms)));
            }
            server.refuses_dates = true;
        }
        Ok(self.pages(server.run(commands("PTTL"))?, None))
    }

    /// Pairs replies that have just arrived. The second of each pair tells the lifetime.
    fn pages(&self, replies: Vec<Value>, clock_ms: Option<u64>) -> Vec<Page> {
        let lifetime = self.lifetimes(clock_ms);
        let mut replies = replies.into_iter();
        std::iter::from_fn(|| Some((replies.next()?, decode(replies.next()?).map(&lifetime)))).collect()
    }

    /// Interprets numbers that have just arrived: dates if the server's clock is given, and otherwise times to live. A key
    /// or field that does not exist has no lifetime.
    pub(super) fn lifetimes(&self, clock_ms: Option<u64>) -> impl Fn(i64) -> Option<Lifetime> + use<> {
        // The server has answered before now, so no copy expires early.
        let elapsed_ms = self.elapsed_ms();
        move |number| match u64::try_from(number) {
            Ok(ms) => Some(Lifetime {
                ttl_ms: Some(ms.saturating_sub(clock_ms.unwrap_or(0)).min(TTL_MAX_MS) + elapsed_ms),
                date: clock_ms.and(Date::new(ms)),
            }),
            Err(_) => (number != MISSING).then(Lifetime::default),
        }
    }

    /// Gives the keys that expire their exact dates, if they lack them. Servers before Redis 7 do not tell them.
    pub(super) fn find_dates(&self, server: &mut Server, records: &mut [Record]) -> Result<(), Failure> {
        let is_undated =
            |record: &Record| record.ttl_ms.is_some() && record.date.is_none() && record.is_last();
        let undated = Vec::from_iter(records.iter_mut().filter(|record| is_undated(record)));
        let probe = undated.first().map(|record| command("PEXPIRETIME", Database::split(&record.key).1, &[]));
        if server.run(probe)?.iter().any(is_unknown_command) {
            return Ok(());
        }
        let ask = |key: &Bytes| {
            ["PEXPIRETIME", "PTTL", "PEXPIRETIME"].map(|it| command(it, Database::split(key).1, &[]))
        };
        let replies = server.run(undated.iter().flat_map(|it| ask(&it.key)))?;
        for (record, replies) in undated.into_iter().zip(replies.as_chunks::<3>().0) {
            // A renewal must not pair its date with the old time to live, so that is read between two equal dates.
            if let [Value::Int(date @ 1..), Value::Int(ttl @ 0..), again] = replies
                && *again == Value::Int(*date)
            {
                record.ttl_ms = Some(ttl.unsigned_abs().min(TTL_MAX_MS) + self.elapsed_ms());
                record.date = Date::new(date.unsigned_abs());
            }
        }
        Ok(())
    }
}
