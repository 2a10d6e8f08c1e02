//! Measures what takes long in a large store, and how a paced load fares meanwhile.

mod cluster;
mod growth;
mod maintenance;
mod parts;
mod probe;
mod valkey;

use std::num::{NonZeroU32, NonZeroU64};
use std::path::PathBuf;
use std::time::Duration;

use structopt::StructOpt;

use crate::fill::Records;
use crate::keys::VALUE;
use crate::process::wait_for;
use crate::report::machine;
use crate::samples::Samples;
use crate::system::{Daemons, Setup, System as _, Valkey};
use crate::variants::{Variant, seconds, select};
use crate::{Fallible, interrupt, runner};
use maintenance::Maintenance;
use parts::{PARTS, Part};

type Start = fn(&Options) -> Fallible<Box<dyn Maintenance>>;

/// Valkey is first, because ratios refer to it.
const SYSTEMS: [(&str, Start); 2] = [
    ("valkey", |options| Ok(Box::new(options.start_valkey()?))),
    ("auto", |options| Ok(Box::new(options.start_cluster(options.records())?))),
];
/// The share of the daemons' memory limit that the data fills.
const FULL_PERCENT: u64 = 60;
/// The least memory limit, which leaves a small store room for the data of the parts.
const LIMIT_MIN_MIB: u64 = 256;
/// The part that has a cluster of its own, and no counterpart in Valkey.
const GROW: &str = "grow";
const POLL_INTERVAL: Duration = Duration::from_millis(50);

#[derive(StructOpt)]
pub(crate) struct Options {
    /// Parts to measure; the others are `longest-log`, `flush` and `grow`
    #[structopt(
        long,
        default_value = "rest,checkpoint,replace,restart,backup,restore",
        use_delimiter = true,
        hide_possible_values = true,
        possible_values = &[&PARTS.map(|(name, _)| name)[..], &[GROW]].concat()
    )]
    parts: Vec<String>,
    /// Systems to measure, one after the other [default: both]
    #[structopt(long, use_delimiter = true, possible_values = &SYSTEMS.map(|(name, _)| name))]
    systems: Vec<String>,
    /// Number of keys. Each million takes about 1 GB of RAM and 3 GB of disk
    #[structopt(long, default_value = "10000000")]
    keys: NonZeroU64,
    /// MiB of data for `grow`, which takes five times as much RAM, and up to 15 times as much disk
    #[structopt(long, default_value = "3072")]
    grow_size: NonZeroU32,
    /// Requests per second of the paced load
    #[structopt(long, default_value = "1000")]
    rate: NonZeroU32,
    /// Seconds for `rest`
    #[structopt(long, default_value = "15", parse(try_from_str = seconds))]
    duration: Duration,
    /// Seconds after which a wait fails its part
    #[structopt(long, default_value = "600", parse(try_from_str = seconds))]
    timeout: Duration,
    /// Repetitions of each part on the same store, except for `grow`; the table shows medians
    #[structopt(long, default_value = "1")]
    runs: NonZeroU32,
    /// Directory on the disk to measure
    #[structopt(long, default_value = "/var/tmp")]
    dir: PathBuf,
    /// First of five TCP ports on 127.0.0.1
    #[structopt(long, default_value = "7480")]
    port: u16,
}

impl Options {
    const fn records(&self) -> Records {
        Records { keys: self.keys.get(), value: VALUE }
    }

    /// Starts and fills one Valkey that syncs every write.
    fn start_valkey(&self) -> Fallible<Valkey> {
        let valkey = Valkey::start(true, Setup::single(&self.dir, self.port))?;
        valkey.store(self.records()).map(|()| valkey)
    }

    /// Starts and fills three durable daemons.
    fn start_cluster(&self, records: Records) -> Fallible<Daemons> {
        let limit = ((records.bytes() * 100 / FULL_PERCENT) >> 20).max(LIMIT_MIN_MIB);
        let daemons =
            Daemons::start(Variant::DEFAULT, Setup::new(&self.dir, self.port).with_memory_limit(limit))?;
        daemons.store(records)?;
        eprintln!("keys and bytes of each partition: {:?}", daemons.partition_sizes()?);
        Ok(daemons)
    }

    /// Polls a condition. Fails with it, or after `--timeout`.
    fn wait(&self, goal: &str, condition: impl FnMut() -> Fallible<bool>) -> Fallible<()> {
        wait_for(goal, self.timeout, POLL_INTERVAL, condition)
    }

    /// Like [`Self::wait`], without pauses.
    fn repeat(&self, goal: &str, step: impl FnMut() -> Fallible<bool>) -> Fallible<()> {
        wait_for(goal, self.timeout, Duration::ZERO, step)
    }
}

/// Prints each figure when it is known, and then the table. A part that fails does not stop the later ones.
pub(crate) fn run(options: &Options) -> Fallible<()> {
    let mut table = Samples::new(format!("{} keys", options.keys));
    let mut growth = Samples::new(format!("Three nodes with {} MiB grow to five", options.grow_size));
    let mut failures = Vec::new();
    let mut note = |name: &str, result: Fallible<()>| {
        if let Err(error) = result {
            eprintln!("{name}: {error}");
            failures.push(format!("{name}: {error}"));
        }
    };
    let goes_on = || !interrupt::is_requested();
    let parts: Vec<(&str, Part)> = select(&PARTS.map(|named| (named.0, named)), &options.parts);
    let systems = select(&SYSTEMS, &options.systems);
    for start in systems.into_iter().filter(|_| !parts.is_empty() && goes_on()) {
        match start(options) {
            Ok(mut system) => {
                for (name, part) in parts.iter().filter(|_| goes_on()) {
                    let result = runner::repeat(options.runs, |_| {
                        system.await_checkpoints(options)?;
                        part(options, &mut *system, &mut table)
                    });
                    note(&format!("{}: {name}", system.name()), result);
                }
            }
            Err(error) => note("starting a store", Err(error)),
        }
    }
    if options.parts.iter().any(|name| name == GROW) && goes_on() {
        note(GROW, growth::measure(options, &mut growth));
    }
    print!("{}; {} requests per second\n{table}{growth}", machine(), options.rate);
    if failures.is_empty() { interrupt::check() } else { Err(failures.join("; ").into()) }
}
