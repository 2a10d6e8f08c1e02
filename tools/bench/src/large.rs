//! Measures what takes long in a large store, and how a paced load fares meanwhile.

mod cluster;
mod growth;
mod maintenance;
mod parts;
mod probe;
mod valkey;

use std::num::{NonZeroU32, NonZeroU64};
use std::time::Duration;

use structopt::StructOpt;

use crate::fill::Records;
use crate::keys::VALUE;
use crate::report::machine;
use crate::samples::Samples;
use crate::system::{Daemons, Setup, System as _, Valkey};
use crate::variants::{Common, Variant, seconds, select};
use crate::{Fallible, interrupt, runner};
use maintenance::Maintenance;
use parts::{PARTS, Part, Trial};

type Start = fn(&Options) -> Fallible<Box<dyn Maintenance>>;

/// Valkey is first, because ratios refer to it.
const SYSTEMS: [Start; 2] = [
    |options| Ok(Box::new(options.start_valkey()?)),
    |options| Ok(Box::new(options.start_cluster(options.records())?)),
];
/// The share of the daemons' memory limit that the data fills.
const FULL_PERCENT: u64 = 60;
/// The least memory limit, which leaves a small store room for the data of the parts.
const LIMIT_MIN_MIB: u64 = 256;
/// The part that has a cluster of its own, and no counterpart in Valkey.
const GROW: &str = "grow";

#[derive(StructOpt)]
pub(crate) struct Options {
    /// Parts to measure; the others are `longest-log`, `flush`, and `grow`, which ignores --runs
    #[structopt(
        long,
        default_value = "rest,checkpoint,replace,restart,backup,restore",
        use_delimiter = true,
        hide_possible_values = true,
        possible_values = &[&PARTS.map(|(name, _)| name)[..], &[GROW]].concat()
    )]
    parts: Vec<String>,
    /// Number of keys. Each million takes about 1 GB of RAM and 3 GB of disk
    #[structopt(long, default_value = "10000000")]
    keys: NonZeroU64,
    /// MiB of data for `grow`, which takes five times as much RAM, and up to 15 times as much disk
    #[structopt(long, default_value = "3072")]
    grow_size: NonZeroU32,
    /// Seconds for `rest`
    #[structopt(long, default_value = "15", parse(try_from_str = seconds))]
    duration: Duration,
    #[structopt(flatten)]
    common: Common,
}

impl Options {
    const fn records(&self) -> Records {
        Records { keys: self.keys.get(), value: VALUE }
    }

    /// Starts and fills one Valkey that syncs every write.
    fn start_valkey(&self) -> Fallible<Valkey> {
        let valkey = Valkey::start(true, Setup::single(&self.common.dir, self.common.port))?;
        valkey.store(self.records()).map(|()| valkey)
    }

    /// Starts and fills three durable daemons.
    fn start_cluster(&self, records: Records) -> Fallible<Daemons> {
        let limit = ((records.bytes() * 100 / FULL_PERCENT) >> 20).max(LIMIT_MIN_MIB);
        let setup = Setup::new(&self.common.dir, self.common.port).with_memory_limit(limit);
        let daemons = Daemons::start(Variant::DEFAULT, setup)?;
        daemons.store(records)?;
        eprintln!("keys and bytes of each partition: {:?}", daemons.partition_sizes()?);
        Ok(daemons)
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
    for start in SYSTEMS.into_iter().filter(|_| !parts.is_empty() && goes_on()) {
        match start(options) {
            Ok(mut system) => {
                for (name, part) in parts.iter().filter(|_| goes_on()) {
                    let result = runner::repeat(options.common.runs, |_| {
                        system.await_checkpoints()?;
                        part(&mut Trial { options, system: &mut *system, table: &mut table })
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
    print!("{}; {} requests per second\n{table}{growth}", machine(), probe::RATE);
    if failures.is_empty() { interrupt::check() } else { Err(failures.join("; ").into()) }
}
