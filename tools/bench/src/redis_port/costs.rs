//! Measures processor time, which depends much less than a rate on a host's other load and on its number of cores.

use std::rc::Rc;
use std::time::Duration;

use super::{CLIENTS, Options, load, queues, tool};
use crate::closed_loop::Length;
use crate::fill::Records;
use crate::hosts::HOSTS;
use crate::keys::VALUE;
use crate::samples::{Samples, Unit};
use crate::system::{Product, System, thread_usage};
use crate::variants::{Partitions, Variant, select};
use crate::workloads::{WORKING_SET, WORKLOADS, Workload};
use crate::{Fallible, interrupt, runner};

pub(super) const NAME: &str = "costs";
const THREADS: u16 = 4;
/// The commands of `redis-benchmark` in one measurement, for each second of `--duration`.
const COMMANDS_PER_S: f64 = 20_000.0;
/// The same for the operations of a row of the workload table.
const OPERATIONS_PER_S: f64 = 4000.0;
/// The number of keys or fields from which `redis-benchmark` chooses.
const TOOL_KEYS: u64 = 100_000;
/// An upper bound on the bytes that all commands of `redis-benchmark` add to a store.
const TOOL_BYTES: u64 = TOOL_KEYS * 500;

#[derive(Clone, Copy)]
enum Work {
    /// A command for `redis-benchmark`, which may have a `<value>`.
    Tool(&'static str),
    /// The name of a row of the workload table.
    Row(&'static str),
    /// The library, for half of `--duration`.
    BullMq,
}

/// What a cost is compared with.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Contrast {
    Valkey,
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
    ("hset", ("HSET on separate keys", Work::Tool("HSET hash:__rand_int__ field <value>"), Contrast::Valkey)),
    ("bullmq", ("A BullMQ job", Work::BullMq, Contrast::Valkey)),
    ("threads-hset", ("HSET on one key", Work::Tool("HSET hot __rand_int__ <value>"), Contrast::OneThread)),
    ("threads-set", ("SET", Work::Tool("SET key:__rand_int__ <value>"), Contrast::OneBusiestThread)),
    ("threads-get", ("GET", Work::Tool("GET key:__rand_int__"), Contrast::OneBusiestThread)),
    ("full-set", ("Pipelined SET EX", Work::Row("set-ex"), Contrast::Empty)),
    ("full-get", ("Pipelined GET", Work::Row("get-records"), Contrast::Empty)),
    ("full-mget", ("MGET of 20", Work::Row("mget"), Contrast::Empty)),
    ("full-multi", ("MULTI on three keys", Work::Row("multi"), Contrast::Empty)),
    ("full-bullmq", ("A BullMQ job", Work::BullMq, Contrast::Empty)),
    ("split", ("Pipelined SET EX of 1,000,000 keys", Work::Row("set-ex-1m"), Contrast::OnePartition)),
    ("split-few", ("Pipelined SET EX of 1,000 keys", Work::Row("set-ex-1k"), Contrast::OnePartition)),
    ("ttl", ("Pipelined SET", Work::Row("set-records"), Contrast::NoTtl)),
];

/// The values of `--ratios`.
pub(super) fn ratio_names() -> Vec<&'static str> {
    RATIOS.map(|(name, _)| name).into()
}

/// Measures every selected variant, one storage mode at a time. A ratio that fails does not stop the others.
pub(super) fn run(options: &Options, table: &mut Samples) -> Fallible<()> {
    let ratios = select(&RATIOS, &options.ratios);
    let runs = options.common.runs;
    let per_call: u64 = ratios.iter().map(|(_, work, _)| work.added_bytes(options.duration)).sum();
    let added = TOOL_BYTES + per_call * u64::from(runs.get()) * u64::from(HOSTS);
    let mut result = Ok(());
    for variants in options.variants.all().chunk_by(|a, b| a.durable == b.durable) {
        let mut pool = Pool { options, added, systems: Vec::new() };
        for &(title, work, contrast) in &ratios {
            let measured = runner::compare(runs, variants, |_, &variant| {
                let (ending, [subject, baseline]) = contrast.sides(variant, &mut pool)?;
                let cost = |system: Rc<dyn System>| {
                    work.cost(options, &*system, contrast == Contrast::OneBusiestThread)
                };
                let ratio = cost(subject)? / cost(baseline)?;
                table.add_and_print(format!("{title}{ending}"), variant, Unit::Ratio, ratio);
                Ok(())
            });
            interrupt::check()?;
            result = result.and(measured.inspect_err(|error| eprintln!("{title}: {error}")));
        }
    }
    result
}

fn row(name: &str) -> &'static Workload {
    WORKLOADS.iter().find(|workload| workload.name == name).expect("a ratio names a row of the table")
}

impl Work {
    /// An upper bound on the bytes that one measurement adds to a full store, beyond [`TOOL_BYTES`].
    fn added_bytes(self, duration: Duration) -> u64 {
        match self {
            Self::Tool(_) => 0,
            Self::Row(name) => row(name).added_bytes(duration),
            Self::BullMq => queues::added_bytes(duration / 2),
        }
    }

    /// The seconds of processor time of all threads, or of the busiest, as a mean over the ports that clients may use.
    fn cost(self, options: &Options, system: &dyn System, is_busiest_only: bool) -> Fallible<f64> {
        let seconds = options.duration.as_secs_f64();
        let addresses = system.addresses();
        let mut sum = Duration::ZERO;
        for (server, &address) in addresses.iter().enumerate() {
            let (_, threads) = match self {
                Self::Tool(command) => {
                    let command = command.replace("<value>", &"v".repeat(VALUE));
                    let arguments = format!("-c {CLIENTS} -r {TOOL_KEYS} {command}");
                    let requests = (COMMANDS_PER_S * seconds).max(1000.0) as u64;
                    thread_usage(system, || tool::measure(address, requests, &arguments).map(drop))?
                }
                Self::Row(name) => {
                    let operations = ((OPERATIONS_PER_S * seconds) as u64).max(CLIENTS.into());
                    let load = load(system, row(name), server);
                    load.prepare(operations * load.workload.depth as u64)?;
                    thread_usage(system, || {
                        load.run(Length::Operations(operations))?.without_errors().map(drop)
                    })?
                }
                Self::BullMq => {
                    thread_usage(system, || queues::rates(address, options.duration / 2).map(drop))?
                }
            };
            sum += if is_busiest_only {
                threads.into_iter().max().unwrap_or_default()
            } else {
                threads.iter().sum()
            };
        }
        Ok(sum.as_secs_f64() / addresses.len() as f64)
    }
}

impl Contrast {
    /// The end of the row's title, the system that is measured, and the one that it is compared with.
    fn sides(self, variant: Variant, pool: &mut Pool<'_>) -> Fallible<(String, [Rc<dyn System>; 2])> {
        let full = Side {
            product: Product::Haystack(variant),
            threads: None,
            keys: pool.options.fill.records().keys,
        };
        let empty = |variant| Side { product: Product::Haystack(variant), keys: 0, ..full };
        let threads = [THREADS, 1].map(|count| Side { threads: Some(count), ..full });
        let (ending, [subject, baseline]) = match self {
            Self::Valkey => {
                let valkey = Side { product: Product::Valkey { durable: variant.durable }, ..full };
                (format!(", to {}", pool.get(valkey)?.name()), [full, valkey])
            }
            Self::OneThread => (format!(" with {THREADS} threads, to one thread"), threads),
            Self::OneBusiestThread => {
                (format!(" with {THREADS} threads: the busiest thread, to one thread"), threads)
            }
            Self::Empty => {
                let sizes = [full.keys.max(WORKING_SET), WORKING_SET];
                (
                    format!(" among {} keys, to {WORKING_SET}", sizes[0]),
                    sizes.map(|keys| Side { keys, ..full }),
                )
            }
            Self::OnePartition => {
                let variants =
                    [4, 1].map(|count| Variant { partitions: Partitions::Count(count), ..variant });
                (" on four partitions, to one".to_owned(), variants.map(empty))
            }
            Self::NoTtl => {
                let binaries = pool.options.variants.against;
                let release = binaries.map_or_else(|| "a store".to_owned(), |dir| dir.display().to_string());
                let sides = [Side { keys: 1, ..full }, empty(Variant { binaries, ..variant })];
                (format!(" beside a TTL, to {release} without one"), sides)
            }
        };
        Ok((ending, [pool.get(subject)?, pool.get(baseline)?]))
    }
}

/// How one side of a ratio is configured and filled.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Side {
    product: Product,
    /// The threads of the Redis port, or `None` for `auto`.
    threads: Option<u16>,
    /// The number of records that it holds at first.
    keys: u64,
}

/// The systems of one storage mode. Each starts when it is first measured, and is then kept.
struct Pool<'a> {
    options: &'a Options,
    /// The bytes that the workloads add to a store.
    added: u64,
    systems: Vec<(Side, Rc<dyn System>)>,
}

impl Pool<'_> {
    fn get(&mut self, side: Side) -> Fallible<Rc<dyn System>> {
        if let Some((_, system)) = self.systems.iter().find(|(known, _)| *known == side) {
            return Ok(Rc::clone(system));
        }
        let mut setup = self.options.setup(&self.options.common.dir, self.systems.len(), self.added);
        setup.settings.extend(side.threads.map(|count| format!("resp_threads = {count}\n")));
        let system = Rc::<dyn System>::from(side.product.start(setup)?);
        system.store(Records { keys: side.keys, value: VALUE })?;
        self.systems.push((side, Rc::clone(&system)));
        Ok(system)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::workloads;

    #[test]
    fn every_row_that_a_ratio_names_exists() {
        for (_, (_, work, _)) in RATIOS {
            if let Work::Row(name) = work {
                assert!(workloads::names().contains(&name), "{name}");
            }
        }
    }
}
