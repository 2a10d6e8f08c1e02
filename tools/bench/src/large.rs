//! Measures what takes long in a large store, and how a paced load fares meanwhile.

mod cluster;
mod growth;
mod parts;
mod probe;
mod system;
mod valkey;

use std::num::{NonZeroU32, NonZeroU64};
use std::path::PathBuf;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use structopt::StructOpt;

use crate::fill::Records;
use crate::keys::VALUE;
use crate::process::{now, pause};
use crate::report::machine;
use crate::samples::Samples;
use crate::turns;
use crate::variants::{seconds, select};
use cluster::Cluster;
use parts::{PARTS, Part};
use system::System;
use valkey::Valkey;

/// Any error, since all of them are only printed.
type Fallible<T> = Result<T, Box<dyn std::error::Error>>;
type Start = for<'a> fn(Bench<'a>) -> Fallible<Box<dyn System + 'a>>;

/// Valkey is first, because ratios refer to it.
const SYSTEMS: [(&str, Start); 2] = [
    ("valkey", |bench| Ok(Box::new(Valkey::start(bench)?))),
    ("auto", |bench| Ok(Box::new(Cluster::start(bench, bench.records())?))),
];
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

/// What all parts need.
#[derive(Clone, Copy)]
struct Bench<'a> {
    options: &'a Options,
    over: &'a AtomicBool,
}

impl Bench<'_> {
    const fn records(self) -> Records {
        Records { keys: self.options.keys.get(), value: VALUE }
    }

    /// Repeats a step until it returns true. Fails with the step, or after `--timeout`.
    fn repeat(self, goal: &str, mut step: impl FnMut() -> Fallible<bool>) -> Fallible<()> {
        let deadline = now() + self.options.timeout;
        while !step()? {
            turns::check(self.over)?;
            if now() > deadline {
                return Err(format!("timed out waiting for {goal}; raise --timeout").into());
            }
        }
        Ok(())
    }

    /// Like [`Self::repeat`], with pauses.
    fn wait(self, goal: &str, mut condition: impl FnMut() -> Fallible<bool>) -> Fallible<()> {
        self.repeat(goal, || {
            let holds = condition()?;
            if !holds {
                pause(POLL_INTERVAL);
            }
            Ok(holds)
        })
    }
}

/// Prints each figure when it is known, and then the table. A part that fails does not stop the later ones.
pub(crate) fn run(options: &Options) -> Result<(), String> {
    let over = &*turns::catch_signals()?;
    let bench = Bench { options, over };
    let mut table = Samples::new(format!("{} keys", options.keys));
    let mut growth = Samples::new(format!("Three nodes with {} MiB grow to five", options.grow_size));
    let mut failures = Vec::new();
    let mut note = |name: &str, result: Fallible<()>| {
        if let Err(error) = result {
            eprintln!("{name}: {error}");
            failures.push(format!("{name}: {error}"));
        }
    };
    let goes_on = || turns::check(bench.over).is_ok();
    let parts: Vec<(&str, Part)> = select(&PARTS.map(|named| (named.0, named)), &options.parts);
    let systems = select(&SYSTEMS, &options.systems);
    for start in systems.into_iter().filter(|_| !parts.is_empty() && goes_on()) {
        match start(bench) {
            Ok(mut system) => {
                for (name, part) in parts.iter().filter(|_| goes_on()) {
                    let result =
                        (0..options.runs.get()).try_for_each(|_| part(bench, &mut *system, &mut table));
                    note(&format!("{}: {name}", system.name()), result);
                }
            }
            Err(error) => note("starting a store", Err(error)),
        }
    }
    if options.parts.iter().any(|name| name == GROW) && goes_on() {
        note(GROW, growth::measure(bench, &mut growth));
    }
    print!("{}; {} requests per second\n{table}{growth}", machine(), options.rate);
    if failures.is_empty() { turns::check(bench.over) } else { Err(failures.join("; ")) }
}
