//! Clients that flush the prefix of the native named locks in every way. The checks of the lock workload then show whether
//! a holder has lost its lock, and these clients check that the data beside the locks is gone.
//!
//! Those locks are brief. Further clients therefore turn data into locks that last through splits and restarts.

use haystack_wire::named_lock;

use super::call::WriteOutcome;
use super::connection::{Connection, command};
use super::flushes::log_in;
use super::replies::{fate, number};
use super::units;
use crate::check::{Check, ensure};
use crate::operations::locks::{LOCKS, PREFIX};
use crate::scenario::SECONDS;

/// The number of names that each client uses for data and for lasting locks in turn.
const NAMES: usize = 8;

/// Sleeps until the next whole second, at which other clients act too.
async fn await_rush(io: &Connection) {
    io.sleep(io.now().next_multiple_of(SECONDS) - io.now()).await;
}

pub(super) async fn work(mut io: Connection) -> Check {
    let user = if io.dice.coin() { "sweeper" } else { "pager" };
    log_in(&mut io, user).await?;
    let own = io.dice.u64();
    while io.think().await {
        if !io.dice.chance(300_000) {
            continue;
        }
        let lock = format!("{PREFIX}{}", io.dice.below(LOCKS));
        let key = format!("{PREFIX}{own}/{}", io.dice.u64());
        let is_written =
            units::run(&mut io, &[format!("SET {key} data PX 3000")]).await?.0 == WriteOutcome::Applied;
        if io.dice.coin() {
            await_rush(&io).await;
        }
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

/// Writes data under some names, replaces it by locks while flushes run, and checks that every lock stays.
pub(super) async fn hold(mut io: Connection) -> Check {
    let own = io.dice.u64();
    let name = |at: usize| format!("{PREFIX}{own}/{at}");
    let owner = String::from_utf8_lossy(&named_lock::owner("holder", own.into())).into_owned();
    let mut is_held = [false; NAMES];
    while io.think().await {
        let renewed = Vec::from_iter((0..NAMES).filter(|at| !is_held[*at] || io.dice.coin()));
        for at in &renewed {
            fate(&io.ask(vec![command(&format!("SET {} data", name(*at)))]).await?)?;
        }
        await_rush(&io).await;
        for at in renewed {
            let set = vec!["SET".to_owned(), name(at), owner.clone()];
            is_held[at] = fate(&io.ask(vec![set]).await?)? == WriteOutcome::Applied;
        }
        io.think().await;
        for name in (0..NAMES).filter(|at| is_held[*at]).map(name) {
            let reply = io.ask(vec![command(&format!("EXISTS {name}"))]).await?;
            if fate(&reply)? == WriteOutcome::Applied {
                ensure!(number(&reply)? == 1, Lock, "a flush has deleted the lock {name}");
                io.ledger().count("locks_found_held");
            }
        }
    }
    Ok(())
}
