//! Clients that use a database as a cache, and set its `maxmemory-policy`. A key vanishes only by an eviction, and as a whole.

use bytes::Bytes;
use haystack_wire::database::Database;

use super::call::WriteOutcome;
use super::connection::{Connection, command};
use super::replies::{fate, number};
use super::units;
use crate::check::{Check, ensure};
use crate::scenario::gateways::POLICY_DATABASE;

const POLICIES: [&str; 5] = ["allkeys-lru", "allkeys-lfu", "allkeys-random", "volatile-lru", "noeviction"];
const VALUE_BYTES: i64 = 600;
/// Commands that create a key, each with a command that returns its size, and that size.
const KINDS: [(&str, &str, i64); 3] = [
    ("SET key value", "STRLEN", VALUE_BYTES),
    ("RPUSH key value value value", "LLEN", 3),
    ("HSET key a value b value", "HLEN", 2),
];

pub(super) async fn work(mut io: Connection) -> Check {
    io.select(POLICY_DATABASE).await?;
    let mut written = Vec::new();
    while io.think().await {
        if written.is_empty() || io.dice.chance(30_000) {
            let policy = POLICIES[io.dice.index(POLICIES.len())];
            fate(&io.ask(vec![command(&format!("CONFIG SET maxmemory-policy {policy}"))]).await?)?;
        }
        if io.dice.chance(100_000) {
            let mode = if io.dice.coin() { "ON" } else { "OFF" };
            fate(&io.ask(vec![command(&format!("CLIENT NO-TOUCH {mode}"))]).await?)?;
        }
        let name = format!("page/{}", io.dice.u64());
        let (write, read, size) = KINDS[io.dice.index(KINDS.len())];
        let write = write.replace("key", &name).replace("value", &"x".repeat(VALUE_BYTES as usize));
        if units::run(&mut io, &[write]).await?.0 == WriteOutcome::Applied {
            written.push((name, read, size));
            let (name, read, size) = &written[io.dice.index(written.len())];
            let (read, size) =
                [(*read, *size), (*read, *size), ("EXISTS", 1), ("TOUCH", 1)][io.dice.index(4)];
            check_size(&mut io, name, read, size).await?;
        }
    }
    Ok(())
}

/// Reads the size of a key that was written once.
async fn check_size(io: &mut Connection, name: &str, read: &str, size: i64) -> Check {
    let database = Database::new(POLICY_DATABASE).expect("the database exists");
    let key = database.key(&Bytes::from(name.to_owned()));
    let expected = |io: &Connection| if io.ledger().evicted.contains(&key) { 0 } else { size };
    let before = expected(io);
    if let (WriteOutcome::Applied, replies) = units::run(io, &[format!("{read} {name}")]).await? {
        let found = number(&replies[0])?;
        let allowed = [before, expected(io)];
        ensure!(
            allowed.contains(&found),
            Linearizable,
            "{read} {name} returned {found}, not one of {allowed:?}"
        );
    }
    Ok(())
}
