//! The TTL workload: no key may expire before its TTL has elapsed in global simulation time, outlive it by more than the
//! documented delays, or reappear after expiry.
//!
//! Each key is created once, and only the task that created it updates it. Updates are conditional on the key's
//! existence, and stop after the first unknown outcome.

use std::collections::BTreeMap;

use bytes::Bytes;
use haystack_wire::message::data::{Action, Expiry, Test, Transaction, Verdict};

use super::Workload::Expiry as Expiring;
use super::calls::{self, Call, Outcome, condition, op};
use super::io::Io;
use super::{Clocks, mixed};
use crate::check::excuses::Excuses;
use crate::check::model::Eviction;
use crate::check::{Check, ensure};
use crate::scenario::MILLIS;

/// The longest time to live of any workload.
pub(crate) const TTL_MAX_MS: u64 = 8_000;
const PREFIX: &str = "e/";
/// The number of most recent keys from which readers choose.
const RECENT: usize = 6;

pub(crate) fn key(number: u64) -> Bytes {
    format!("{PREFIX}{number}").into()
}

pub(crate) fn create(key: &Bytes, ttl_ms: u64) -> Transaction {
    calls::all([op(key, Action::Put { value: "0".into(), expiry: Expiry::After(ttl_ms) })])
}

pub(crate) fn change(key: &Bytes, action: Action) -> Transaction {
    Transaction { conditions: vec![condition(key, Test::Present)], ..calls::all([op(key, action)]) }
}

pub(crate) fn read(key: &Bytes) -> Transaction {
    calls::all([op(key, Action::Get)])
}

/// Runs a transaction, sometimes with a second key, so that the expiring key may be locked when its TTL ends.
async fn run(io: &mut Io, mut transaction: Transaction) -> Result<Outcome, crate::check::Violation> {
    if io.dice.chance(250_000) {
        transaction.then.push(op(&mixed::key(&mut io.dice), Action::Inspect));
    }
    io.run(Expiring, transaction).await
}

/// Creates keys and renews them, often just before they expire.
pub(crate) async fn work(mut io: Io) -> Check {
    while io.think().await {
        let key = key(io.unique());
        let mut ttl_ms = io.dice.magnitude(20, TTL_MAX_MS);
        io.observed().expiring.push(key.clone());
        let mut next = create(&key, ttl_ms);
        loop {
            let due = io.now() + ttl_ms * MILLIS;
            if run(&mut io, next).await?.then().is_none() || io.dice.chance(300_000) {
                break;
            }
            let margin = io.dice.magnitude(MILLIS / 10, ttl_ms * MILLIS);
            io.sleep(due.saturating_sub(io.now() + margin)).await;
            if !io.is_active() {
                break;
            }
            if io.dice.coin() {
                run(&mut io, read(&key)).await?;
            }
            ttl_ms = io.dice.magnitude(20, TTL_MAX_MS);
            let action = match io.dice.below(8) {
                0 => Action::Expire(Expiry::Never),
                1 => Action::Increment(1),
                2 => Action::Put { value: "0".into(), expiry: Expiry::After(ttl_ms) },
                _ => Action::Expire(Expiry::After(ttl_ms)),
            };
            next = change(&key, action);
        }
    }
    Ok(())
}

/// Reads the keys of other tasks.
pub(crate) async fn observe(mut io: Io) -> Check {
    while io.think().await {
        let age = io.dice.index(RECENT);
        let key = io.observed().expiring.iter().rev().nth(age).cloned();
        if let Some(key) = key {
            run(&mut io, read(&key)).await?;
        }
    }
    Ok(())
}

/// Whether a call found its key, or `None` if the outcome does not show that.
fn found(call: &Call) -> Option<bool> {
    match (&call.outcome, call.transaction.conditions.is_empty()) {
        (Outcome::Done(verdict), false) => Some(matches!(verdict, Verdict::Then(_))),
        _ if call.transaction.is_read_only() => call.reads().next().map(|(_, item)| item.is_some()),
        _ => None,
    }
}

/// The expiry that a call sets. `None` if the call sets no expiry or was definitely not applied.
fn sets(call: &Call) -> Option<Expiry> {
    match call.transaction.then[0].action {
        Action::Put { expiry, .. } | Action::Expire(expiry) => call.may_apply().then_some(expiry),
        _ => None,
    }
}

fn by_key<'a>(calls: &[&'a Call]) -> BTreeMap<&'a Bytes, Vec<&'a Call>> {
    let mut keys: BTreeMap<&Bytes, Vec<&Call>> = BTreeMap::new();
    for call in calls {
        keys.entry(&call.transaction.then[0].key).or_default().push(call);
    }
    keys
}

/// Checks that no call finds a key that is overdue.
pub(super) fn check_lateness(calls: &[&Call], excuses: &Excuses) -> Check {
    for (key, calls) in by_key(calls) {
        for read in calls.iter().filter(|call| found(call) == Some(true)) {
            let earlier = calls.iter().filter(|call| call.start < read.end && !std::ptr::eq(**call, *read));
            // A key's writes follow each other. If the last one overlaps the read, its life is empty, and excuses it.
            let last =
                earlier.filter_map(|call| Some((call, sets(call)?))).max_by_key(|(call, _)| call.start);
            if let Some((write, Expiry::After(ttl_ms))) = last {
                let is_overdue = excuses.is_overdue(&(write.end..read.start), ttl_ms);
                ensure!(
                    !is_overdue,
                    Expiry,
                    "{key:?} expired late: it is present in {read:?} after {write:?}"
                );
            }
        }
    }
    Ok(())
}

pub(super) fn check(calls: &[&Call], clocks: &Clocks, evictions: &[Eviction]) -> Check {
    for (key, calls) in by_key(calls) {
        let writes: Vec<(&Call, Expiry)> =
            calls.iter().filter_map(|call| Some((*call, sets(call)?))).collect();
        // An absent key counts as expired only after some call has shown that it existed.
        let evidence = calls.iter().filter(|call| call.has_applied() && found(call) != Some(false));
        let Some(created) = evidence.map(|call| call.end).min() else { continue };
        let absent = calls.iter().filter(|call| call.start > created && found(call) == Some(false));
        let Some(gone) = absent.min_by_key(|call| call.end) else { continue };

        let revived = calls.iter().find(|call| call.start > gone.end && found(call) == Some(true));
        ensure!(revived.is_none(), Expiry, "{key:?} had expired in {gone:?}, and is back in {revived:?}");

        // The key existed at the last acknowledged write, so only the TTL of that write or a later one can have expired
        // it.
        let last = writes.iter().rposition(|(call, _)| call.has_applied()).unwrap_or(0);
        let may_be_due = |(call, expiry): &(&Call, Expiry)| match expiry {
            Expiry::After(ttl_ms) | Expiry::At { ttl_ms, .. } | Expiry::Since { ttl_ms, .. } => {
                clocks.may_count(call.start, gone.end) >= ttl_ms * MILLIS
            }
            Expiry::Keep | Expiry::Never => false,
        };
        let is_evicted = evictions.iter().any(|it| it.key == key && it.time <= gone.end);
        ensure!(
            is_evicted || writes[last..].iter().any(may_be_due),
            Expiry,
            "{key:?} expired early: it is absent in {gone:?} after {:?}",
            &writes[last..]
        );
    }
    Ok(())
}
