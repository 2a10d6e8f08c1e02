//! Clients that keep copies of some keys with `HAYSTACK.CHANGES`. Any connection to any gateway may continue a cursor.

use haystack_resp::Reply;
use haystack_wire::database::Database;

use super::call::WriteOutcome;
use super::connection::{Connection, command};
use super::histories::changes::Watcher;
use super::replies::{fate, unexpected};
use super::units;
use crate::check::Check;
use crate::check::mirrors::{NAMES, PREFIX};

/// The databases that other clients flush.
const DATABASES: [u8; 2] = [0, 7];
/// How many watchers the clients take turns with.
const WATCHERS: usize = 4;

/// Continues one of the latest watchers at a time, and sometimes starts a new one.
pub(super) async fn watch(mut io: Connection) -> Check {
    while io.think().await {
        if io.ledger().watchers.is_empty() || io.dice.chance(100_000) {
            let database =
                Database::new(DATABASES[io.dice.index(DATABASES.len())]).expect("the database exists");
            io.ledger().watchers.push(Watcher::new(database, io.now()));
        }
        let count = io.ledger().watchers.len();
        let number = count - 1 - io.dice.index(count.min(WATCHERS));
        for _ in 0..io.dice.magnitude(1, 6) {
            advance(&mut io, number).await?;
        }
    }
    Ok(())
}

async fn advance(io: &mut Connection, number: usize) -> Check {
    let database = io.ledger().watchers[number].database;
    io.select(database.number()).await?;
    let (cursor, replies) = {
        let watcher = &io.ledger().watchers[number];
        (watcher.cursor.clone(), watcher.replies)
    };
    let blocks = io.dice.coin();
    let block = if blocks { format!(" BLOCK {}", io.dice.magnitude(1, 1_000)) } else { String::new() };
    let line = format!("HAYSTACK.CHANGES {PREFIX} {cursor} COUNT {}{block}", io.dice.magnitude(1, 30));
    let start = io.now();
    let reply = io.ask(vec![command(&line)]).await?;
    // Another connection may have continued the same cursor meanwhile.
    if fate(&reply)? != WriteOutcome::Applied || io.ledger().watchers[number].replies != replies {
        return Ok(());
    }
    let Reply::Array(parts) = &reply else { return Err(unexpected(&reply)) };
    let [Reply::Bulk(cursor), Reply::Array(events)] = &parts[..] else { return Err(unexpected(&reply)) };
    let mut ledger = io.ledger();
    if cursor == "0" {
        if !io.settings.loses_changes {
            ledger.watchers[number].mirror.reset_at.get_or_insert_with(|| io.now());
        }
        ledger.watchers.push(Watcher::new(database, io.now()));
        ledger.count("mirrors_reset");
        return Ok(());
    }
    for event in events {
        let name = ledger.watchers[number].apply(event)?;
        ledger.count(name);
    }
    let watcher = &mut ledger.watchers[number];
    watcher.cursor = String::from_utf8_lossy(cursor).into_owned();
    watcher.replies += 1;
    // Without BLOCK, an empty reply says that nothing is left to read.
    watcher.mirror.look(if events.is_empty() && !blocks { start } else { 0 });
    Ok(())
}

pub(super) async fn write(mut io: Connection) -> Check {
    let database = DATABASES[io.dice.index(DATABASES.len())];
    io.select(database).await?;
    while io.think().await {
        let mut names = NAMES;
        io.dice.shuffle(&mut names);
        let mut lines = Vec::new();
        for name in &names[..io.dice.range(1, 5) as usize] {
            let key = format!("{PREFIX}{name}");
            let value = io.dice.below(1 << 40);
            lines.extend(match io.dice.below(8) {
                0 => vec![format!("DEL {key}")],
                1 => vec![format!("DEL {key}"), format!("HSET {key} field {value}")],
                2 => vec![format!("SET {key} {value} PX {}", io.dice.magnitude(1, 2_000))],
                _ => vec![format!("SET {key} {value}")],
            });
        }
        units::run(&mut io, &lines).await?;
    }
    Ok(())
}
