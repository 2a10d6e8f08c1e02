//! Measures processor time, which depends much less than a rate on a host's other load and on its number of cores.

mod servers;
mod work;

use std::sync::atomic::AtomicBool;

use super::Options;
use crate::hosts::HOSTS;
use crate::samples::{Samples, Unit};
use crate::turns;
use crate::variants::{Partitions, Variant, select};
use servers::{Cost, Pool, Servers, Setup};
use work::{WORKING_SET, Work};

pub(super) const NAME: &str = "costs";
const THREADS: u16 = 4;

/// What a cost is compared with.
#[derive(Clone, Copy)]
enum Contrast {
    Redis,
    /// One thread for the Redis port, instead of several.
    OneThread,
    /// The same, but only the busiest thread of all daemons counts.
    OneBusiestThread,
    /// A store that holds only the working set.
    Empty,
    /// One partition instead of four. Both stores start empty.
    OnePartition,
    /// An empty store of the release that `--against` names, instead of one that has a single key with a time to live.
    NoTtl,
}

/// A title, the requests, and their comparison.
type Ratio = (&'static str, Work, Contrast);

/// Every ratio, with its name on the command line.
const RATIOS: [(&str, Ratio); 13] = [
    ("hset", ("HSET on separate keys", Work::SeparateHsets, Contrast::Redis)),
    ("bullmq", ("A BullMQ job", Work::BullMq, Contrast::Redis)),
    ("threads-hset", ("HSET on one key", Work::HotHset, Contrast::OneThread)),
    ("threads-set", ("SET", Work::Set, Contrast::OneBusiestThread)),
    ("threads-get", ("GET", Work::Get, Contrast::OneBusiestThread)),
    ("full-set", ("Pipelined SET EX", Work::ExpiringSets(WORKING_SET), Contrast::Empty)),
    ("full-get", ("Pipelined GET", Work::Gets, Contrast::Empty)),
    ("full-mget", ("MGET of 20", Work::Mget, Contrast::Empty)),
    ("full-multi", ("MULTI on three keys", Work::Multi, Contrast::Empty)),
    ("full-bullmq", ("A BullMQ job", Work::BullMq, Contrast::Empty)),
    ("split", ("Pipelined SET EX of 1,000,000 keys", Work::ExpiringSets(1_000_000), Contrast::OnePartition)),
    ("split-few", ("Pipelined SET EX of 1,000 keys", Work::ExpiringSets(1000), Contrast::OnePartition)),
    ("ttl", ("Pipelined SET", Work::PlainSets, Contrast::NoTtl)),
];

/// The values of `--ratios`.
pub(super) fn ratio_names() -> [&'static str; RATIOS.len()] {
    RATIOS.map(|(name, _)| name)
}

/// Measures every selected variant, one storage mode at a time. A ratio that fails does not stop the others.
pub(super) fn run(options: &Options, table: &mut Samples, over: &AtomicBool) -> Result<(), String> {
    let ratios = select(&RATIOS, &options.ratios);
    let runs = options.variants.runs.get();
    let queues = ratios.iter().filter(|(_, work, _)| matches!(work, Work::BullMq)).count() as u64;
    let added = work::added_bytes(options, queues * u64::from(runs) * u64::from(HOSTS));
    let mut result = Ok(());
    for variants in options.variants.all().chunk_by(|a, b| a.durable == b.durable) {
        let mut pool = Pool::new(options, added, over);
        for &ratio in &ratios {
            // The variants take turns within each row, so that they meet the same load on the host.
            let measured = (0..runs).flat_map(|_| variants).try_for_each(|&variant| {
                let (row, value) = measure(options, ratio, variant, &mut pool, over)?;
                table.add_and_print(row, variant, Unit::Ratio, value);
                Ok(())
            });
            turns::check(over)?;
            result = result.and(measured.inspect_err(|error: &String| eprintln!("{}: {error}", ratio.0)));
        }
    }
    result
}

/// Measures both sides of a ratio once, and returns its row and value.
fn measure(
    options: &Options,
    (title, work, contrast): Ratio,
    variant: Variant,
    pool: &mut Pool<'_>,
    over: &AtomicBool,
) -> Result<(String, f64), String> {
    let (row, subject, baseline) = contrast.sides(options, variant, pool)?;
    let cost = |servers: Servers| {
        let Cost { total, busiest_thread } =
            servers.cost(|port| turns::check(over).and_then(|()| work.run(options, port)))?;
        Ok::<_, String>(if matches!(contrast, Contrast::OneBusiestThread) { busiest_thread } else { total })
    };
    Ok((format!("{title}{row}"), cost(subject)? / cost(baseline)?))
}

impl Contrast {
    /// The end of the row's title, the servers that are measured, and those that they are compared with.
    fn sides(
        self,
        options: &Options,
        variant: Variant,
        pool: &mut Pool<'_>,
    ) -> Result<(String, Servers, Servers), String> {
        let full = Setup { variant, threads: None, keys: options.fill.records().keys };
        let empty = Setup { keys: 0, ..full };
        let threads = [THREADS, 1].map(|count| Setup { threads: Some(count), ..full });
        let (row, [subject, baseline]) = match self {
            Self::Redis => {
                let (name, redis) = pool.redis(variant.durable)?;
                return Ok((format!(", to {name}"), pool.cluster(full)?, redis));
            }
            Self::OneThread => (format!(" with {THREADS} threads, to one thread"), threads),
            Self::OneBusiestThread => {
                (format!(" with {THREADS} threads: the busiest thread, to one thread"), threads)
            }
            Self::Empty => {
                let sizes = [full.keys.max(WORKING_SET), WORKING_SET];
                (
                    format!(" among {} keys, to {WORKING_SET}", sizes[0]),
                    sizes.map(|keys| Setup { keys, ..full }),
                )
            }
            Self::OnePartition => {
                let variants =
                    [4, 1].map(|count| Variant { partitions: Partitions::Count(count), ..variant });
                (" on four partitions, to one".to_owned(), variants.map(|variant| Setup { variant, ..empty }))
            }
            Self::NoTtl => {
                let binaries = options.variants.against;
                let release = binaries.map_or_else(|| "a store".to_owned(), |dir| dir.display().to_string());
                let without = Setup { variant: Variant { binaries, ..variant }, ..empty };
                (format!(" beside a TTL, to {release} without one"), [Setup { keys: 1, ..empty }, without])
            }
        };
        Ok((row, pool.cluster(subject)?, pool.cluster(baseline)?))
    }
}
