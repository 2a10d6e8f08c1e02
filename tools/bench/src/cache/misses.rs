//! Sends the same requests to two caches with equal numbers of keys. A key that misses is written.
//!
//! Valkey's clock for `allkeys-lru` counts seconds, so it favors slow traces. An exact LRU list shows its best case.

use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::AtomicBool;

use haystack_wire::rng::Rng;
use redis::{Connection, InfoDict};

use super::{Options, Outcome, connect};
use crate::others::Other;
use crate::samples::{Samples, Unit};
use crate::turns;
use crate::variants::Variant;

const LIMIT_MIB: u64 = 2;
const VALUE: [u8; 100] = [b'x'; 100];
const PIPELINE: u64 = 100;
/// In multiples of the cache's capacity: the popular keys, the requests that are not counted, and all requests.
const KEYS: u64 = 10;
const WARM_UP: u64 = 5;
const REQUESTS: u64 = 20;

/// Gives the key of a request from the request's number, the capacity, and a rank of popularity.
type Trace = fn(u64, u64, u64) -> u64;

const TRACES: [(&str, Trace); 3] = [
    ("All keys are renamed 7 times", |at, capacity, rank| {
        at * 8 / (REQUESTS * capacity) * KEYS * capacity + rank
    }),
    ("The newest keys are the most popular", |at, capacity, rank| KEYS * capacity + at / 10 - rank),
    ("A fifth of the requests are scans", |at, capacity, rank| {
        if (at / capacity).is_multiple_of(5) { KEYS * capacity + at } else { rank }
    }),
];

fn name(key: u64) -> String {
    format!("key:{key:012}")
}

fn write(connection: &mut Connection, keys: impl Iterator<Item = u64>) -> Outcome<()> {
    let mut sets = redis::pipe();
    keys.for_each(|key| _ = sets.set(name(key), &VALUE[..]));
    if sets.is_empty() { Ok(()) } else { Ok(sets.exec(connection)?) }
}

/// Writes keys that no trace uses.
fn fill(connection: &mut Connection, count: u64) -> Outcome<()> {
    let batch =
        |first| write(connection, (first..count.min(first + PIPELINE)).map(|key| key + 900_000_000_000));
    (0..count).step_by(PIPELINE as usize).try_for_each(batch)
}

fn count_keys(connection: &mut Connection) -> Outcome<u64> {
    Ok(redis::cmd("DBSIZE").query(connection)?)
}

/// Returns the misses. A key that repeats within the batch misses once.
fn request(connection: &mut Connection, keys: &[u64]) -> Outcome<usize> {
    let mut gets = redis::pipe();
    keys.iter().for_each(|key| _ = gets.get(name(*key)));
    let found: Vec<Option<Vec<u8>>> = gets.query(connection)?;
    let mut missed =
        Vec::from_iter(keys.iter().zip(found).filter(|(_, it)| it.is_none()).map(|(key, _)| *key));
    missed.sort_unstable();
    missed.dedup();
    write(connection, missed.iter().copied()).map(|()| missed.len())
}

#[derive(Default)]
struct ExactLru {
    used_at: HashMap<u64, u64>,
    by_use: BTreeMap<u64, u64>,
}

impl ExactLru {
    fn misses(&mut self, at: u64, key: u64, capacity: u64) -> bool {
        let last = self.used_at.insert(key, at).and_then(|last| self.by_use.remove(&last));
        self.by_use.insert(at, key);
        if self.by_use.len() as u64 > capacity
            && let Some((_, oldest)) = self.by_use.pop_first()
        {
            self.used_at.remove(&oldest);
        }
        last.is_none()
    }
}

pub(super) fn measure(
    options: &Options,
    variant: Variant,
    table: &mut Samples,
    over: &AtomicBool,
) -> Outcome<()> {
    for (row, trace) in TRACES {
        let _daemons = options.start(variant, LIMIT_MIB, true, over)?;
        let other = Other::Redis.start(options.port)?.ok_or("redis-server is not installed")?;
        let ours = &mut connect(options.port + 1)?;
        let theirs = &mut connect(options.port)?;
        fill(ours, (LIMIT_MIB << 20) / VALUE.len() as u64)?;
        let capacity = count_keys(ours)?;
        fill(theirs, capacity)?;
        let used: u64 = redis::cmd("INFO")
            .query::<InfoDict>(theirs)?
            .get("used_memory")
            .ok_or("INFO has no used_memory")?;
        redis::cmd("CONFIG")
            .arg(&["SET", "maxmemory-policy", "allkeys-lru", "maxmemory"])
            .arg(used)
            .exec(theirs)?;

        let mut rng = Rng::from_u64(1);
        let mut exact = ExactLru::default();
        let mut misses = [0; 3];
        for first in (0..REQUESTS * capacity).step_by(PIPELINE as usize) {
            turns::check(over)?;
            // Ranks that are uniform on a logarithmic scale have the weights of Zipf's law.
            let mut rank = || ((KEYS * capacity) as f64).powf(rng.u64() as f64 / u64::MAX as f64) as u64;
            let keys = Vec::from_iter((first..first + PIPELINE).map(|at| trace(at, capacity, rank())));
            let by_exact =
                (first..).zip(&keys).filter(|(at, key)| exact.misses(*at, **key, capacity)).count();
            let batch = [request(ours, &keys)?, request(theirs, &keys)?, by_exact];
            if first >= WARM_UP * capacity {
                misses.iter_mut().zip(batch).for_each(|(sum, count)| *sum += count);
            }
        }
        let counts = [count_keys(ours)?, count_keys(theirs)?, capacity];
        for ((column, misses), keys) in
            ["haystack", &other.version, "exact LRU"].into_iter().zip(misses).zip(counts)
        {
            let percent = 100.0 * misses as f64 / ((REQUESTS - WARM_UP) * capacity) as f64;
            table.add(format!("{row}: misses, %"), column, Unit::Number, percent);
            table.add(format!("{row}: keys"), column, Unit::Number, keys as f64);
        }
    }
    Ok(())
}
