//! Sends the same requests to two caches with equal numbers of keys. A key that misses is written.
//!
//! Valkey's clock for `allkeys-lru` counts seconds, so it favors slow traces. An exact LRU list shows its best case.

use std::collections::{BTreeMap, HashMap};

use haystack_wire::rng::Rng;
use redis::{Connection, InfoDict};

use super::Options;
use crate::hosts::HOSTS;
use crate::process::wait;
use crate::samples::{Samples, Unit};
use crate::system::{Daemons, MEMORY, Setup, System, Valkey};
use crate::variants::{Partitions, Variant};
use crate::{Fallible, interrupt};

const LIMIT_MIB: u64 = 2;
const VALUE: [u8; 100] = [b'x'; 100];
const PIPELINE: u64 = 100;
/// In multiples of the cache's capacity: the popular keys, the requests that are not counted, and all requests.
const KEYS: u64 = 10;
const WARM_UP: u64 = 5;
const REQUESTS: u64 = 20;

/// Gives the key of a request from the request's number, the capacity, and a rank of popularity.
type Trace = fn(u64, u64, u64) -> u64;

/// One of the [`STEPS`] of some maintenance, given its number. Requests pause during it.
type Maintenance = fn(&mut Daemons, usize) -> Fallible<()>;

const STEPS: u64 = HOSTS as u64;

#[derive(Clone, Copy)]
struct Case {
    name: &'static str,
    trace: Trace,
    /// Whether the trace has two databases, on four partitions.
    has_neighbor: bool,
    /// Only our cluster undergoes it.
    maintenance: Option<Maintenance>,
}

const fn alone(name: &'static str, trace: Trace) -> Case {
    Case { name, trace, has_neighbor: false, maintenance: None }
}

/// The keys from this number on are in the second database.
const NEIGHBOR: u64 = 950_000_000_000;
/// Half of the requests go to few keys in the second database, all equally popular.
const NEIGHBORS: Case = Case {
    has_neighbor: true,
    ..alone("Two databases on four partitions", |at, capacity, rank| {
        if at.is_multiple_of(2) { NEIGHBOR + Rng::from_u64(at).below(capacity / 3) } else { rank }
    })
};

const CASES: [Case; 6] = [
    alone("All keys are renamed 7 times", |at, capacity, rank| {
        at * 8 / (REQUESTS * capacity) * KEYS * capacity + rank
    }),
    alone("The newest keys are the most popular", |at, capacity, rank| KEYS * capacity + at / 10 - rank),
    alone("A fifth of the requests are scans", |at, capacity, rank| {
        if (at / capacity).is_multiple_of(5) { KEYS * capacity + at } else { rank }
    }),
    NEIGHBORS,
    Case { name: "The same through a rolling restart", maintenance: Some(restart), ..NEIGHBORS },
    Case { name: "The same through a drain", maintenance: Some(drain), ..NEIGHBORS },
];

fn restart(daemons: &mut Daemons, step: usize) -> Fallible<()> {
    daemons.stop_and_start(step);
    wait("a daemon to restart", || Ok(daemons.serves_redis()))?;
    daemons.ctl(&["wait", "--ready"]).map(drop)
}

/// A new node takes over from an old one, so that the capacity stays.
fn drain(daemons: &mut Daemons, step: usize) -> Fallible<()> {
    if step == 1 {
        daemons.join();
        wait("a daemon to join", || Ok(daemons.ctl(&["drain", "n3", "--plan"]).is_ok()))?;
        daemons.ctl(&["drain", "n3", "--wait"])?;
    }
    Ok(())
}

fn name(key: u64) -> String {
    format!("key:{key:012}")
}

/// A connection to each database of a trace.
struct Cache(Vec<Connection>);

impl Cache {
    fn open(system: &dyn System, databases: &[u8]) -> Fallible<Self> {
        let open = |database: &u8| {
            let mut connection = system.connect(0)?;
            redis::cmd("SELECT").arg(database).exec(&mut connection)?;
            Ok(connection)
        };
        databases.iter().map(open).collect::<Fallible<_>>().map(Self)
    }

    /// Writes keys that no trace uses.
    fn fill(&mut self, count: u64) -> Fallible<()> {
        let batch = |first| {
            write(&mut self.0[0], (first..count.min(first + PIPELINE)).map(|key| key + 900_000_000_000))
        };
        (0..count).step_by(PIPELINE as usize).try_for_each(batch)
    }

    fn count_keys(&mut self) -> Fallible<u64> {
        self.0.iter_mut().map(|connection| Ok(redis::cmd("DBSIZE").query::<u64>(connection)?)).sum()
    }

    /// Returns the misses.
    fn request(&mut self, keys: &[u64]) -> Fallible<usize> {
        let (first, second): (Vec<u64>, Vec<u64>) = keys.iter().partition(|key| **key < NEIGHBOR);
        self.0.iter_mut().zip([first, second]).map(|(connection, keys)| request(connection, &keys)).sum()
    }
}

fn write(connection: &mut Connection, keys: impl Iterator<Item = u64>) -> Fallible<()> {
    let mut sets = redis::pipe();
    keys.for_each(|key| _ = sets.set(name(key), &VALUE[..]));
    if sets.is_empty() { Ok(()) } else { Ok(sets.exec(connection)?) }
}

/// Returns the misses. A key that repeats within the batch misses once.
fn request(connection: &mut Connection, keys: &[u64]) -> Fallible<usize> {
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

pub(super) fn measure(options: &Options, variant: Variant, table: &mut Samples) -> Fallible<()> {
    for Case { name: row, trace, has_neighbor, maintenance } in CASES {
        let (databases, partitions): (&[u8], _) =
            if has_neighbor { (&[1, 2], Partitions::Count(4)) } else { (&[0], variant.partitions) };
        let mut daemons = options.start(Variant { partitions, ..variant }, LIMIT_MIB, databases)?;
        let valkey = Valkey::start(false, Setup::single(MEMORY, options.common.port))?;
        let mut ours = Cache::open(&daemons, databases)?;
        let mut theirs = Cache::open(&valkey, databases)?;
        ours.fill((LIMIT_MIB << 20) / VALUE.len() as u64)?;
        let capacity = ours.count_keys()?;
        theirs.fill(capacity)?;
        let used: u64 = redis::cmd("INFO")
            .query::<InfoDict>(&mut theirs.0[0])?
            .get("used_memory")
            .ok_or("INFO has no used_memory")?;
        redis::cmd("CONFIG")
            .arg(&["SET", "maxmemory-policy", "allkeys-lru", "maxmemory"])
            .arg(used)
            .exec(&mut theirs.0[0])?;

        let mut rng = Rng::from_u64(1);
        let mut exact = ExactLru::default();
        let mut misses = [0; 3];
        let mut steps = (0..STEPS).peekable();
        for first in (0..REQUESTS * capacity).step_by(PIPELINE as usize) {
            interrupt::check()?;
            if let Some(maintenance) = maintenance
                && let Some(step) =
                    steps.next_if(|step| first >= (WARM_UP + step * (REQUESTS - WARM_UP) / STEPS) * capacity)
            {
                maintenance(&mut daemons, step as usize)?;
                ours = Cache::open(&daemons, databases)?;
            }
            // Ranks that are uniform on a logarithmic scale have the weights of Zipf's law.
            let mut rank = || ((KEYS * capacity) as f64).powf(rng.u64() as f64 / u64::MAX as f64) as u64;
            let keys = Vec::from_iter((first..first + PIPELINE).map(|at| trace(at, capacity, rank())));
            let by_exact =
                (first..).zip(&keys).filter(|(at, key)| exact.misses(*at, **key, capacity)).count();
            let batch = [ours.request(&keys)?, theirs.request(&keys)?, by_exact];
            if first >= WARM_UP * capacity {
                misses.iter_mut().zip(batch).for_each(|(sum, count)| *sum += count);
            }
        }
        let counts = [ours.count_keys()?, theirs.count_keys()?, capacity];
        for ((column, misses), keys) in
            ["haystack", &valkey.name(), "exact LRU"].into_iter().zip(misses).zip(counts)
        {
            let percent = 100.0 * misses as f64 / ((REQUESTS - WARM_UP) * capacity) as f64;
            table.add(format!("{row}: misses, %"), column, Unit::Number, percent);
            table.add(format!("{row}: keys"), column, Unit::Number, keys as f64);
        }
    }
    Ok(())
}
