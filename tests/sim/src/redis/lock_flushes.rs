//! Clients that flush the prefix of the native named locks in every way. The checks of the lock workload then show whether
//! a holder has lost its lock, and these clients check that the data beside the locks is gone.

use haystack_wire::level::Feature;

use super::call::WriteOutcome;
use super::connection::{Connection, command};
use super::flushes::log_in;
use super::replies::{fate, number};
use super::units;
use crate::check::{Check, ensure};
use crate::operations::locks::{LOCKS, PREFIX};

pub(super) async fn work(mut io: Connection) -> Check {
    let user = if io.dice.coin() { "sweeper" } else { "pager" };
    log_in(&mut io, user).await?;
    let own = io.dice.u64();
    while io.think().await {
        // Below that level, a flush deletes locks.
        if !io.ledger().level.has(Feature::SparedLocks) || !io.dice.chance(300_000) {
            continue;
        }
        let lock = format!("{PREFIX}{}", io.dice.below(LOCKS));
        let key = format!("{PREFIX}{own}/{}", io.dice.u64());
        let is_written =
            units::run(&mut io, &[format!("SET {key} data PX 3000")]).await?.0 == WriteOutcome::Applied;
        if io.dice.coin() {
            // A lock may take the name of this key between a flush's listing and its deletion.
            let ttl_ms = io.dice.magnitude(1, 100);
            units::run(&mut io, &[format!("SET {lock} data NX PX {ttl_ms}")]).await?;
        }
        let flush = ["FLUSHDB", "FLUSHALL"][io.dice.index(2)].to_owned();
        let outcome = match io.dice.below(4) {
            0 => units::run(&mut io, &[format!("EXISTS {lock}"), flush]).await?.0,
            _ => fate(&io.ask(vec![command(&flush)]).await?)?,
        };
        if is_written
            && outcome == WriteOutcome::Applied
            && let (WriteOutcome::Applied, replies) = units::run(&mut io, &[format!("EXISTS {key}")]).await?
        {
            ensure!(number(&replies[0])? == 0, Linearizable, "{key} has survived a flush beside locks");
            io.ledger().count("flushes_beside_locks");
        }
    }
    Ok(())
}
