//! A workload that writes more to a cache than fits, and the check of what was evicted. The reference log checks the reads.

use bytes::Bytes;
use haystack_wire::database::Database;
use haystack_wire::message::caches::CacheRule;
use haystack_wire::message::data::Action;

use super::Workload::Mixed;
use super::calls::{self, op};
use super::io::Io;
use super::locks;
use crate::check::model::Eviction;
use crate::check::{Check, ensure};
use crate::scenario::MILLIS;
use crate::scenario::gateways::POLICY_DATABASE;

const KEYS: u64 = 400;

pub(super) async fn work(mut io: Io) -> Check {
    while io.is_active() {
        let [written, read] = [(); 2].map(|()| Bytes::from(format!("v/{}", io.dice.below(KEYS))));
        let value = crate::value::encode(io.unique(), io.dice.range(1 << 10, 8 << 10) as usize);
        let mut ops = vec![op(&written, calls::put(value))];
        // A transaction across partitions locks its keys, which eviction must respect.
        ops.extend(io.dice.chance(200_000).then(|| op(&read, Action::Get)));
        io.run(Mixed, calls::all(ops)).await?;
        let pause = io.dice.wait(80 * MILLIS);
        io.sleep(pause).await;
    }
    Ok(())
}

/// Checks that no named lock was evicted, and that the most specific rule for each evicted key allowed its eviction.
pub(super) fn check(evictions: &[Eviction], rules: &[CacheRule]) -> Check {
    for Eviction { key, value, had_ttl, time, .. } in evictions {
        ensure!(
            !key.starts_with(locks::PREFIX.as_bytes()) || value == "data",
            Lock,
            "the lock {key:?} was evicted at {time} ns"
        );
        // The rule of this database changes, so its own workload checks its evictions.
        if Database::split(key).0.number() == POLICY_DATABASE {
            continue;
        }
        let (database, name) = Database::split(key);
        let matching =
            rules.iter().filter(|it| it.scope.database == database && name.starts_with(&it.scope.prefix));
        let rule = matching.max_by_key(|rule| rule.scope.prefix.len());
        let is_allowed = rule.is_some_and(|rule| *had_ttl || !rule.policy.is_volatile());
        ensure!(is_allowed, Memory, "{key:?} was evicted at {time} ns, and its rule is {rule:?}");
    }
    Ok(())
}
