//! Keys that are used without a pause until they expire. No use may move a deadline.
//!
//! The client knows each deadline from its own request, in true time. It gives a key up after an unknown outcome.

use haystack_resp::Reply;

use super::call::WriteOutcome;
use super::connection::{Connection, command, script};
use super::replies::{fate, unexpected};
use super::sightings::Life;
use super::units;
use crate::check::{Check, Violation};
use crate::scenario::MILLIS;

/// Writes a key again with the time that it has left, as rate limiters do.
const WRITE_BACK: &str = "local left = redis.call('PTTL', KEYS[1])
if left > 0 then redis.call('SET', KEYS[1], 1, 'PX', left) end
return left";
/// The most uses of one key.
const USES_MAX: usize = 60;

pub(super) async fn work(mut io: Connection) -> Check {
    let prefix = io.enter_key_space().await?;
    while io.think().await {
        let key = format!("{prefix}deadline{}", io.dice.u64());
        let ttl_ms = io.dice.magnitude(50, 1_500);
        let start = io.now();
        if units::run(&mut io, &[format!("SET {key} 1 PX {ttl_ms}")]).await?.0 != WriteOutcome::Applied {
            continue;
        }
        let mut life =
            Life { key, ttl_ms, created: start..io.now(), found: start, missed: None, renaming: 0 };
        let renames = io.dice.coin();
        for _ in 0..USES_MAX {
            let start = io.now();
            let renamed = renames.then(|| format!("{prefix}deadline{}", io.dice.u64()));
            let is_found = use_key(&mut io, &life.key, renamed.as_deref()).await?;
            life.renaming += if renames { io.now() - start } else { 0 };
            if is_found != Some(true) {
                life.missed = is_found.map(|_| io.now());
                break;
            }
            life.found = start;
            life.key = renamed.unwrap_or(life.key);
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
