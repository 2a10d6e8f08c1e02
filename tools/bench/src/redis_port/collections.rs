//! Writes to one collection of a thousand elements, and to one of a million.
//!
//! Nearly every request changes the collection. HSET and ZADD give an existing element one of as many random values as
//! there are elements, so at most 0.1 % of them change nothing. SADD draws from two billion new members.
//! LPUSH, RPOP and SADD change the size, which is restored between bursts of requests.

use std::sync::atomic::{AtomicU16, Ordering};

use super::comparison::Comparison;
use super::tool;
use crate::collection::{Collection, Kind};
use crate::keys::VALUE;
use crate::report::Measured;
use crate::turns::Run;

const SIZES: [u64; 2] = [1000, 1_000_000];
/// An upper bound on the bytes that one workload adds to a store.
pub(super) const ADDED_BYTES: u64 = SIZES[1] * 200;
const CONNECTIONS: u64 = 64;
/// The number of requests after which the size is restored. A shorter burst would be timed poorly, because
/// `redis-benchmark` counts whole milliseconds.
const BURST: u64 = 80 * CONNECTIONS;
const NEW_MEMBERS: u64 = 2_000_000_000;
/// `redis-benchmark` replaces each occurrence with a different random number of the same length.
const RANDOM: &str = "__rand_int__";
const MEMBER: &str = "key:__rand_int__";

#[derive(Clone, Copy)]
pub(super) enum Workload {
    Lpush,
    Rpop,
    Hset,
    Sadd,
    Zadd,
}

/// Every workload, with its name on the command line.
pub(super) const WORKLOADS: [(&str, Workload); 5] = [
    ("lpush", Workload::Lpush),
    ("rpop", Workload::Rpop),
    ("hset", Workload::Hset),
    ("sadd", Workload::Sadd),
    ("zadd", Workload::Zadd),
];

impl Workload {
    const fn command(self) -> (&'static str, Kind) {
        match self {
            Self::Lpush => ("LPUSH", Kind::List),
            Self::Rpop => ("RPOP", Kind::List),
            Self::Hset => ("HSET", Kind::Hash),
            Self::Sadd => ("SADD", Kind::Set),
            Self::Zadd => ("ZADD", Kind::SortedSet),
        }
    }

    /// The numbers of elements before and after a burst.
    const fn sizes(self, size: u64) -> (u64, u64) {
        match self {
            Self::Lpush | Self::Sadd => (size, size + BURST),
            Self::Rpop => (size + BURST, size),
            Self::Hset | Self::Zadd => (size, size),
        }
    }

    fn title(self, size: u64) -> String {
        let (command, _) = self.command();
        let (before, after) = self.sizes(size);
        if before == after {
            format!("{command}, {size} elements")
        } else {
            format!("{command}, {before} to {after} elements")
        }
    }

    /// Fills the collection, and returns its benchmark.
    fn prepare(self, name: String, port: u16, size: u64) -> Result<Run<'static>, String> {
        let (command, kind) = self.command();
        let (before, after) = self.sizes(size);
        let collection = Collection { port, kind, key: format!("{kind:?}:{size}") };
        collection.resize(before)?;
        let value = format!("{RANDOM:v>VALUE$}");
        let burst = move |name: &str, key: &str| {
            // `redis-benchmark` seeds its generator from the time and its process ID, so two bursts can draw the same numbers.
            static BURSTS: AtomicU16 = AtomicU16::new(0);
            let new_member = format!("{:04x}{RANDOM}", BURSTS.fetch_add(1, Ordering::Relaxed));
            let (range, arguments): (u64, &[&str]) = match self {
                Self::Lpush => (size, &[&value]),
                Self::Rpop => (size, &[]),
                Self::Hset => (size, &[MEMBER, &value]),
                Self::Sadd => (NEW_MEMBERS, &[&new_member]),
                Self::Zadd => (size, &[RANDOM, MEMBER]),
            };
            let words = [&[command, key], arguments].concat();
            tool::measure(name, port, BURST, &format!("-c {CONNECTIONS} -r {range}"), &words)
        };
        Ok(Box::new(move |duration| {
            let mut sum = Measured::new(&name);
            while sum.took < duration {
                sum.add(&burst(&name, &collection.key)?);
                let found = collection.resize(before)?;
                // The tolerance covers repeated members, and requests in flight when `redis-benchmark` exits.
                if found.abs_diff(after) > CONNECTIONS {
                    return Err(format!(
                        "{name}: expected {after} elements after a burst, but found {found}"
                    ));
                }
            }
            Ok(sum)
        }))
    }
}

pub(super) fn run(comparison: &mut Comparison<'_>, workloads: &[Workload]) -> Result<(), String> {
    workloads.iter().try_for_each(|workload| {
        let rows = SIZES.map(|size| workload.title(size));
        comparison.measure(&rows, |row, name, port| workload.prepare(name, port, SIZES[row]))
    })
}
