//! Clients that write keys and flush them, in a database of one slot and under a prefix that spans all partitions.
//!
//! A key must be gone after a flush that began after its write, and must stay unless a flush may have followed the write. The
//! keys of one write go together.

use bytes::Bytes;
use haystack_core::store::{Listing, Store};
use haystack_resp::Users;
use haystack_wire::database::Database;
use haystack_wire::message::caches::PREFIX_BYTES_MAX;

use super::call::WriteOutcome;
use super::connection::{Connection, command, transaction};
use super::histories::flushes::Span;
use super::replies::{fate, number};
use super::units;
use crate::check::{Check, ensure};
use crate::operations::locks;

const DATABASES: [u8; 2] = [0, 7];
const BALLAST_BYTES_MAX: u64 = 16 << 10;
/// How often in one think time a client looks whether a flush is running.
const PACE: u64 = 16;
const PASSWORD: &str = "secret";
/// Commands that create the keys `@a` and `@b`, whether or not they exist.
const WRITES: [&[&str]; 4] = [
    &["MSET @a 1 @b 1 @c 1 @d 1 @e 1 @f 1 @g 1 @h 1"],
    &["SET @a 1 EX 9000", "SET @b 1", "SET @c 1 PX 300"],
    &["RPUSH @a x y", "HSET @b x y"],
    &["SADD @a x", "EXPIRE @a 9000", "INCR @b"],
];

/// The user `flusher` can flush only its prefix, and so spares the keys of other workloads.
pub(crate) fn users() -> Users {
    let with_default =
        |users: Users| users.with_default_password(PASSWORD.as_bytes()).expect("it has no such user");
    let default = with_default(Users::default());
    let (_, user) = default.iter().next().expect("it was just added");
    // No log entry can name the second prefix of `pager`, so its flushes take pages.
    let paged = format!("{} {}", locks::PREFIX, "p".repeat(PREFIX_BYTES_MAX + 1));
    let lines = [("flusher", "flushed/"), ("sweeper", locks::PREFIX), ("pager", &paged)]
        .map(|(name, prefixes)| format!("{name} {} read,write,admin {prefixes}\n", user.credential))
        .concat();
    with_default(Users::parse(&lines).expect("the lines are valid"))
}

/// How many of these clients' keys have a time to live that outlasts the run.
pub(crate) fn lasting_keys(store: &Store) -> u64 {
    const HOUR_MS: u64 = 3_600_000;
    let lasting = DATABASES.into_iter().filter_map(Database::new).map(|database| {
        let prefix = [database.prefix(), b"flushed/"].concat();
        let (keys, _) =
            store.keys().list(Listing { prefix: &prefix, after: None, limit: usize::MAX, values: false });
        keys.iter().filter(|it| it.item.ttl_ms.is_some_and(|ms| ms > HOUR_MS)).count() as u64
    });
    lasting.sum()
}

pub(crate) async fn log_in(io: &mut Connection, user: &str) -> Check {
    fate(&io.retry(command(&format!("AUTH {user} {PASSWORD}"))).await?).map(drop)
}

pub(super) async fn work(mut io: Connection) -> Check {
    log_in(&mut io, "flusher").await?;
    let database = DATABASES[io.dice.index(DATABASES.len())];
    io.select(database).await?;
    let own = io.dice.u64();
    let mut written = [None; WRITES.len()];
    let mut uncertain: Vec<usize> = Vec::new();
    while io.think().await {
        let kind = io.dice.index(WRITES.len());
        let prefix = format!("flushed/{own}/{kind}");
        if io.dice.chance(150_000) {
            flush(&mut io, database, &mut uncertain).await?;
        }
        if let Some(write) = written[kind] {
            let name = format!("{prefix}{}", if io.dice.coin() { 'a' } else { 'b' });
            check_key(&mut io, database, name, write).await?;
        }
        if io.dice.chance(100_000) {
            // This is enough for backups and snapshots to hold back its freeing, and for writes to need its memory.
            let len = io.dice.magnitude(1 << 10, BALLAST_BYTES_MAX);
            fate(&io.ask(vec![command(&format!("SETRANGE {prefix}z {len} x"))]).await?)?;
        }
        let start = io.now();
        let lines: Vec<_> = WRITES[kind].iter().map(|line| line.replace('@', &prefix)).collect();
        match units::run(&mut io, &lines).await?.0 {
            WriteOutcome::Applied => {
                let end = io.now();
                written[kind] = Some(Span { start, end });
                // The gateway has fenced the connection's uncertain flushes before this write.
                uncertain.drain(..).for_each(|id| io.ledger().flushes.settle(id, end));
            }
            WriteOutcome::Unknown => written[kind] = None,
            WriteOutcome::Never => {}
        }
    }
    Ok(())
}

/// Repeats a write of several keys while other clients flush, and reads them together in between.
pub(super) async fn look_for_tears(mut io: Connection) -> Check {
    let prefix = format!("flushed/{}/", io.dice.u64());
    let write = WRITES[0][0].replace('@', &prefix);
    let keys = Vec::from_iter(write.split(' ').skip(1).step_by(2));
    let mut start = io.now();
    while io.sleep(io.settings.think / PACE).await {
        if !io.ledger().flushes.is_running() {
            continue;
        }
        let reply = io.ask(vec![command(&format!("EXISTS {}", keys.join(" ")))]).await?;
        if fate(&reply)? == WriteOutcome::Applied && ![0, keys.len() as i64].contains(&number(&reply)?) {
            let mut ledger = io.ledger();
            if !keys.iter().any(|key| ledger.evicted.contains(key.as_bytes())) {
                ledger.flushes.note_tear(Span { start, end: io.now() });
            }
        }
        let sent = io.now();
        if io.dice.coin() && fate(&io.ask(vec![command(&write)]).await?)? == WriteOutcome::Applied {
            start = sent;
        }
    }
    Ok(())
}

/// Flushes from a connection of the default user.
pub(super) async fn flush_as_guest(io: &mut Connection, database: u8) -> Check {
    log_in(io, "flusher").await?;
    flush(io, database, &mut Vec::new()).await?;
    log_in(io, "default").await
}

async fn flush(io: &mut Connection, database: u8, uncertain: &mut Vec<usize>) -> Check {
    let (name, only) = if io.dice.coin() { ("FLUSHDB", Some(database)) } else { ("FLUSHALL", None) };
    let mode = ["", " SYNC", " ASYNC"][io.dice.index(3)];
    let id = io.ledger().flushes.begin(only, io.now());
    let line = format!("{name}{mode}");
    let commands = if io.dice.chance(250_000) { transaction([line]) } else { vec![command(&line)] };
    let reply = io.ask(commands).await?;
    io.ledger().flushes.note_reply();
    match fate(&reply)? {
        WriteOutcome::Unknown => uncertain.push(id),
        outcome => io.ledger().flushes.end(id, outcome, io.now()),
    }
    Ok(())
}

async fn check_key(io: &mut Connection, database: u8, name: String, write: Span) -> Check {
    let is_gone = io.ledger().flushes.has_deleted(database, write);
    let (WriteOutcome::Applied, replies) = units::run(io, &[format!("EXISTS {name}")]).await? else {
        return Ok(());
    };
    let key = Database::new(database).expect("the database exists").key(&Bytes::from(name));
    let mut ledger = io.ledger();
    if number(&replies[0])? == 1 {
        ensure!(!is_gone, Linearizable, "{key:?} has survived a flush after its write {write:?}");
    } else {
        let may_be_gone = ledger.flushes.may_have_deleted(database, write) || ledger.evicted.contains(&key);
        ensure!(may_be_gone, Linearizable, "{key:?} is gone, although no flush followed its write {write:?}");
        ledger.count("keys_found_flushed");
    }
    Ok(())
}
