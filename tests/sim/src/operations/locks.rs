//! The named-lock workload. It checks that no two clients hold a lock at the same time, that fencing tokens increase,
//! and that the fenced writes of different holders do not interleave, even if a lock's key is deleted. In a healthy cluster,
//! waiters must get the lock in their order of arrival.

use std::time::Duration;

use bytes::Bytes;
use haystack_client::core::data::{Lease, LeaseState};
use haystack_wire::message::data::{Action, OpResult, Test, Transaction};

use super::Clocks;
use super::Workload::Locks;
use super::calls::{self, Outcome, condition, op};
use super::io::{Driver, Io};
use crate::check::excuses::Excuses;
use crate::check::{Check, ensure};
use crate::scenario::{MILLIS, SECONDS};

pub(crate) const PREFIX: &str = "n/";
pub(crate) const LOCKS: u64 = 2;

/// The time during which a client believed that it held a lock.
#[derive(Debug)]
pub(crate) struct Tenure {
    lock: u64,
    token: u64,
    ttl: u64,
    /// When the client began to wait.
    asked: u64,
    from: u64,
    until: u64,
    /// The positions of this holder's writes among all writes that the lock protects.
    writes: Vec<i64>,
    /// The time at which fencing first rejected a write of this holder.
    refused: Option<u64>,
}

/// Builds a write to the resource that a lock protects. For lock 0, the write requires that the lock's key still names
/// `owner`. For other locks, it requires that the resource has seen no higher fencing token.
fn fenced_write(lock: u64, name: &Bytes, owner: &Bytes, token: u64) -> Transaction {
    let count = format!("r/{lock}").into();
    let fence = format!("r/{lock}/token").into();
    let guard = match lock {
        0 => condition(name, Test::Value(owner.clone())),
        _ => condition(&fence, Test::AtMost(token.cast_signed())),
    };
    let writes = [op(&count, Action::Increment(1)), op(&fence, calls::put(token.to_string()))];
    Transaction { conditions: vec![guard], ..calls::all(writes) }
}

pub(super) async fn work(mut io: Io) -> Check {
    while io.think().await {
        let lock = io.dice.below(LOCKS);
        let ttl = io.dice.magnitude(200, 3_000) * MILLIS;
        let name: Bytes = format!("{PREFIX}{lock}").into();
        let owner = Lease::owner("client", io.unique().into());
        let lease =
            Lease::new(name.clone(), owner.clone(), Duration::from_nanos(ttl), io.dice.chance(900_000));
        let mut driver = Driver::new(lease.expect("the time to live is valid"));

        let asked = io.now();
        let gives_up = asked + io.dice.magnitude(50 * MILLIS, 8 * SECONDS);
        while driver.machine.state(io.local()) == LeaseState::Acquiring && io.now() < gives_up {
            driver.step(&mut io, gives_up).await;
        }
        if let LeaseState::Held { fencing_token: token, .. } = driver.machine.state(io.local()) {
            let from = io.now();
            let writes = Vec::new();
            io.observed().tenures.push(Tenure {
                lock,
                token,
                ttl,
                asked,
                from,
                until: from,
                writes,
                refused: None,
            });
            hold(&mut io, &mut driver, fenced_write(lock, &name, &owner, token), ttl).await?;
            if io.dice.chance(150_000) {
                io.count("locks_abandoned");
                continue;
            }
            let mut observed = io.observed();
            let mut own =
                observed.tenures.iter_mut().filter(|tenure| (tenure.lock, tenure.from) == (lock, from));
            own.next().into_iter().for_each(|tenure| tenure.until = tenure.until.min(io.now()));
        }
        driver.machine.release();
        while driver.machine.state(io.local()) == LeaseState::Releasing {
            driver.step(&mut io, u64::MAX).await;
        }
    }
    Ok(())
}

/// Deletes the key of the last lock now and then. Its holder does not test that key before it writes.
pub(super) async fn delete(mut io: Io) -> Check {
    let name = format!("{PREFIX}{}", LOCKS - 1).into();
    while io.think().await && io.observed().began_finalized {
        let pause = io.dice.wait(2 * SECONDS).min(3 * SECONDS);
        io.sleep(pause).await;
        if io.run(Locks, calls::all([op(&name, Action::Delete)])).await?.then().is_some() {
            io.count("locks_deleted");
        }
    }
    Ok(())
}

/// Keeps renewing the most recently acquired lock for a random time, while repeatedly running `write`. The holder may
/// stall between checking its lease and writing.
async fn hold(io: &mut Io, driver: &mut Driver<Lease>, write: Transaction, ttl: u64) -> Check {
    let number = io.observed().tenures.len() - 1;
    let ends = io.now() + io.dice.magnitude(10 * MILLIS, 3 * ttl);
    let mut next_write = io.now();
    while let LeaseState::Held { valid_until, .. } = driver.machine.state(io.local()) {
        io.observed().tenures[number].until = io.clock().when(valid_until);
        if io.now() >= ends {
            return Ok(());
        }
        if io.now() < next_write {
            driver.step(io, ends.min(next_write)).await;
            continue;
        }
        if io.dice.chance(50_000) {
            io.sleep(2 * ttl).await;
        }
        let outcome = io.run(Locks, write.clone()).await?;
        next_write = io.now() + io.dice.wait(ttl / 4);
        let tenure = &mut io.observed().tenures[number];
        match (outcome.then(), &outcome) {
            (Some([OpResult::Number(position), _]), _) => tenure.writes.push(*position),
            (_, Outcome::Done(_)) => drop(tenure.refused.get_or_insert(io.now())),
            _ => {}
        }
    }
    io.count("locks_lost");
    Ok(())
}

impl Tenure {
    pub(super) const fn was_fenced_off(&self) -> bool {
        self.refused.is_some()
    }
}

pub(super) fn check(tenures: &[Tenure], clocks: &Clocks) -> Check {
    for lock in 0..LOCKS {
        let mut tenures: Vec<&Tenure> = tenures.iter().filter(|tenure| tenure.lock == lock).collect();
        tenures.sort_by_key(|tenure| tenure.token);
        let mut last_write = 0;
        for (at, tenure) in tenures.iter().enumerate() {
            // Count the excess drift twice: the holder's clock may run slow while the partition's runs fast.
            let excess = 2 * clocks.excess(tenure.from.saturating_sub(tenure.ttl), tenure.until);
            let until = tenure.until.saturating_sub(excess);
            let next = tenures[at + 1..].iter().find(|next| next.token == tenure.token || next.from < until);
            ensure!(next.is_none(), Lock, "{next:?} began before the end of {tenure:?}");
            ensure!(tenure.refused.is_none_or(|at| at >= until), Lock, "a holder was fenced off: {tenure:?}");
            for write in &tenure.writes {
                ensure!(
                    *write > last_write,
                    Lock,
                    "{tenure:?} wrote before an earlier holder's write {last_write}"
                );
                last_write = *write;
            }
        }
    }
    Ok(())
}

/// Checks that no client has passed one that was already waiting. A new leader knows only the waiters that have returned.
pub(super) fn check_order(tenures: &[Tenure], excuses: &Excuses) -> Check {
    // A waiter has its place after a few round trips and a commit.
    let margin = 100 * MILLIS + 8 * excuses.handover_loss;
    for waiter in tenures {
        let wait = waiter.asked..waiter.from;
        let has_passed = |it: &&Tenure| {
            it.lock == waiter.lock && it.asked > waiter.asked + margin && it.token < waiter.token
        };
        let is_excused = excuses.has_fault(&wait) || excuses.has_reconfiguration(&wait);
        let passer = tenures.iter().find(has_passed).filter(|_| !is_excused);
        ensure!(passer.is_none(), Lock, "{passer:?} has passed {waiter:?}");
    }
    Ok(())
}
