//! Keys that are used without a pause until they expire. No use may move a deadline.
//!
//! The client knows each deadline from its own request, in true time. It gives a key up after an unknown outcome.

use std::ops::Range;

use haystack_resp::Reply;
use haystack_wire::level::Feature;

use super::call::WriteOutcome;
use super::connection::{Connection, command, script};
use super::replies::{fate, unexpected};
use super::units;
use crate::check::excuses::Excuses;
use crate::check::{Check, Violation, ensure};
use crate::operations::Clocks;
use crate::scenario::{MILLIS, Scenario};

/// Writes a key again with the time that it has left, as rate limiters do.
const WRITE_BACK: &str = "local left = redis.call('PTTL', KEYS[1])
if left > 0 then redis.call('SET', KEYS[1], 1, 'PX', left) end
return left";
/// The most uses of one key.
const USES_MAX: usize = 60;

/// What a client has seen of one key.
#[derive(Debug)]
pub(super) struct Life {
    ttl_ms: u64,
    /// The request that has created the key.
    created: Range<u64>,
    /// The start of the last request that has found it.
    found: u64,
    /// The end of the request that has missed it.
    missed: Option<u64>,
    /// The time that its renames have taken.
    renaming: u64,
}

pub(super) async fn work(mut io: Connection) -> Check {
    let prefix = io.enter_key_space().await?;
    while io.think().await {
        let mut key = format!("{prefix}deadline{}", io.dice.u64());
        let ttl_ms = io.dice.magnitude(50, 1_500);
        let start = io.now();
        if units::run(&mut io, &[format!("SET {key} 1 PX {ttl_ms}")]).await?.0 != WriteOutcome::Applied {
            continue;
        }
        let mut life = Life { ttl_ms, created: start..io.now(), found: start, missed: None, renaming: 0 };
        let renames = io.dice.coin();
        for _ in 0..USES_MAX {
            let start = io.now();
            let renamed = renames.then(|| format!("{prefix}deadline{}", io.dice.u64()));
            let is_found = use_key(&mut io, &key, renamed.as_deref()).await?;
            life.renaming += if renames { io.now() - start } else { 0 };
            if is_found != Some(true) {
                life.missed = is_found.map(|_| io.now());
                break;
            }
            life.found = start;
            key = renamed.unwrap_or(key);
            io.sleep(ttl_ms * MILLIS * 2 / USES_MAX as u64).await;
        }
        io.ledger().lives.push(life);
    }
    Ok(())
}

/// Renames a key, or else writes it again. Returns whether it existed, unless the command has failed.
async fn use_key(io: &mut Connection, key: &str, renamed: Option<&str>) -> Result<Option<bool>, Violation> {
    let words = match renamed {
        Some(new) => command(&format!("RENAME {key} {new}")),
        None => script("EVAL", WRITE_BACK, &format!("1 {key}")),
    };
    match io.ask(vec![words]).await? {
        Reply::Error(text) if text == "ERR no such key" => Ok(Some(false)),
        reply if fate(&reply)? != WriteOutcome::Applied => Ok(None),
        Reply::Integer(-2) => Ok(Some(false)),
        Reply::Integer(0..) | Reply::Status(_) => Ok(Some(true)),
        reply => Err(unexpected(&reply)),
    }
}

impl Life {
    pub(super) fn check(&self, scenario: &Scenario, clocks: &Clocks, excuses: &Excuses) -> Check {
        // Only exact clocks relate two partitions exactly.
        let wall_clocks = scenario.wall_clocks.as_ref();
        let are_exact =
            clocks.are_exact() && wall_clocks.is_some_and(|it| it.skew_ms() == 0 && it.wrong.is_empty());
        let shift = if are_exact { 0 } else { 2 * self.renaming };
        // A deadline that is written again may move within its millisecond.
        let is_early =
            |end| clocks.may_count(self.created.start, end) + shift + MILLIS < self.ttl_ms * MILLIS;
        ensure!(!self.missed.is_some_and(is_early), Expiry, "a key has expired early: {self:?}");
        let life = self.created.end..self.found;
        let is_late = scenario.starts_with(Feature::ExactDeadlines)
            && !excuses.has_fault(&life)
            && excuses.is_overdue(&life, self.ttl_ms + shift.div_ceil(MILLIS));
        ensure!(!is_late, Expiry, "its uses have prolonged a key: {self:?}");
        Ok(())
    }
}
