//! Scripts that store what they have listed, while other clients change those keys in every way.
//!
//! The [model](crate::check::model) compares each stored listing with the keys that exist when it is committed.

use super::connection::{Connection, command, script, transaction};
use super::replies::fate;
use super::{flushes, listings};
use crate::check::Check;
use crate::check::model::listings::{LISTED_DATABASE, LISTED_PREFIX, WITNESS_PREFIX};

const STORE_LISTING: &str = "redis.call('SET', KEYS[1], table.concat(redis.call('KEYS', ARGV[1]), ' '))";
const KEYS: u64 = 2;
/// The most commands of a client in one burst.
const BURST_COMMANDS_MAX: u64 = 3;
/// Writes to the string `@` and the list `@.list`. A pop leaves an unacknowledged delivery for a moment.
const WRITES: [&str; 13] = [
    "SET @ 1",
    "SET @ 1",
    "SET @ 1 PX 20",
    "DEL @",
    "DEL @",
    "DEL @.list",
    "RPUSH @.list x y",
    "RPUSH @.list x",
    "BLPOP @.list 0.001",
    "BLPOP @.list 0.001",
    "PEXPIRE @.list 50",
    "PERSIST @.list",
    "SORT @.list ALPHA STORE @.list",
];

pub(super) async fn list(mut io: Connection) -> Check {
    io.select(LISTED_DATABASE).await?;
    let arguments = format!("1 {WITNESS_PREFIX}{} {LISTED_PREFIX}*", io.dice.u64());
    while listings::await_burst(&mut io).await {
        for _ in 0..io.dice.range(1, BURST_COMMANDS_MAX) {
            fate(&io.ask(vec![script("EVAL", STORE_LISTING, &arguments)]).await?)?;
        }
    }
    Ok(())
}

pub(super) async fn write(mut io: Connection) -> Check {
    io.select(LISTED_DATABASE).await?;
    while listings::await_burst(&mut io).await {
        for _ in 0..io.dice.range(1, BURST_COMMANDS_MAX) {
            let key = format!("{LISTED_PREFIX}{}", io.dice.below(KEYS));
            if io.settings.flushes && io.dice.chance(100_000) {
                flushes::flush_as_guest(&mut io, LISTED_DATABASE).await?;
            } else if io.dice.chance(200_000) {
                // A key in a later partition makes this one a participant, which locks its key.
                let lines = [format!("SET {key} 1"), "SELECT 15".into(), format!("SET {WITNESS_PREFIX} 1")];
                io.pipeline(transaction(lines)).await?;
                io.ask(vec![command(&format!("SELECT {LISTED_DATABASE}"))]).await?;
            } else {
                let line = WRITES[io.dice.index(WRITES.len())].replace('@', &key);
                io.ask(vec![command(&line)]).await?;
            }
        }
    }
    Ok(())
}
