//! Compares the resident memory of a daemon with that of an unreplicated Valkey or Redis that holds the same records.

mod shapes;

use std::num::NonZeroU32;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use structopt::StructOpt;

use crate::collection::{Collection, Kind};
use crate::daemons::Daemons;
use crate::hosts::HOSTS;
use crate::keys::Choice;
use crate::load::{self, Load, Mix};
use crate::others::Other;
use crate::report::machine;
use crate::samples::{Samples, Unit};
use crate::variants::{Variants, select};
use crate::{process, turns};

/// The number of connections, and of writes in flight on each.
const CLIENTS: (usize, usize) = (4, 64);
/// The time that every system gets to release its buffers after the last write.
const IDLE: Duration = Duration::from_secs(2);
/// The default value sizes.
const VALUES: [usize; 2] = [100, 1000];

#[derive(StructOpt)]
pub(crate) struct Options {
    #[structopt(flatten)]
    variants: Variants,
    /// Number of records, each with a key of 16 bytes and a value of random bytes
    #[structopt(long, default_value = "1000000")]
    records: NonZeroU32,
    /// Value sizes in bytes [default: 100,1000, followed by thirteen typical shapes of data]
    #[structopt(long, use_delimiter = true)]
    values: Vec<usize>,
    /// Instead of records, measure one collection of each of these types, with --records elements. Fields and members
    /// have 16 bytes, and values and list elements 100
    #[structopt(long, use_delimiter = true, possible_values = &Kind::ALL.map(|(name, _)| name))]
    types: Vec<String>,
    /// First of 26 TCP ports on 127.0.0.1
    #[structopt(long, default_value = "7480")]
    port: u16,
}

/// Fills one system at a time, and prints the tables.
pub(crate) fn run(options: &Options) -> Result<(), String> {
    let over = &*turns::catch_signals()?;
    let mut tables =
        vec![if options.types.is_empty() { records(options, over)? } else { elements(options, over)? }];
    if options.types.is_empty() && options.values.is_empty() {
        for variant in options.variants.all() {
            tables.extend(shapes::measure(options, variant, over)?);
        }
    }
    println!("{}", machine());
    tables.iter().for_each(|table| print!("{table}"));
    Ok(())
}

fn records(options: &Options, over: &AtomicBool) -> Result<Samples, String> {
    let keys = u64::from(options.records.get());
    // Replies arrive out of order, so the load runs a little into a second pass over the keys.
    let operations = keys + (CLIENTS.0 * CLIENTS.1) as u64;
    let mut table = Samples::new(format!("Resident memory of the largest process, {keys} records"));
    let values = if options.values.is_empty() { &VALUES[..] } else { &options.values };
    for &value in (0..options.variants.runs.get()).flat_map(|_| values) {
        let row = format!("Values of {value} B");
        let redis = Other::Redis.start(options.port)?.ok_or("redis-server is not installed")?;
        redis.fill(keys, value).map_err(|error| format!("filling {}: {error}", redis.version))?;
        process::pause(IDLE);
        let baseline = redis.resident()?;
        table.add(&row, &redis.version, Unit::Megabytes, baseline);
        drop(redis);
        for variant in options.variants.all() {
            let daemons = Daemons::of(variant, HOSTS, &options.variants.dir, over)?;
            let puts = daemons.puts(&format!("{variant}: {row}"), CLIENTS, keys);
            let load = Load { value, operations, choice: Choice::Permuted, mix: Mix::RandomValues, ..puts };
            eprintln!("{}", load::run_until(&load, over)?.line());
            turns::check(over)?;
            process::pause(IDLE);
            let resident = daemons.resident()?;
            daemons.expect_records(keys)?;
            table.add(&row, variant, Unit::Megabytes, resident);
            table.add(format!("{row}, ratio"), variant, Unit::Ratio, resident / baseline);
        }
    }
    Ok(table)
}

fn elements(options: &Options, over: &AtomicBool) -> Result<Samples, String> {
    let count = options.records.get();
    let mut table = Samples::new(format!("Resident bytes per element, {count} elements"));
    for kind in (0..options.variants.runs.get()).flat_map(|_| select(&Kind::ALL, &options.types)) {
        let row = format!("{kind:?}");
        let growth = |port, resident: &dyn Fn() -> Result<f64, String>| {
            let empty = resident()?;
            Collection { port, kind, key: row.clone() }.resize(count.into())?;
            turns::check(over)?;
            process::pause(IDLE);
            resident().map(|full| (full - empty) * 1e6 / f64::from(count))
        };
        let redis = Other::Redis.start(options.port)?.ok_or("redis-server is not installed")?;
        let baseline = growth(options.port, &|| redis.resident())?;
        table.add(&row, &redis.version, Unit::Number, baseline.round());
        drop(redis);
        for variant in options.variants.all() {
            let port = options.port + 1;
            let daemons = Daemons::with_redis_ports(variant, &options.variants.dir, "", port, over)?;
            let bytes = growth(port, &|| daemons.resident())?;
            table.add(&row, variant, Unit::Number, bytes.round());
            table.add(format!("{row}, ratio"), variant, Unit::Ratio, bytes / baseline);
        }
    }
    Ok(table)
}
