//! Compares the daemon's Redis port with a Redis primary that has two asynchronous replicas.

mod bulk;
mod collections;
mod comparison;
mod costs;
mod queues;
mod strings;
mod tool;

use std::sync::atomic::AtomicBool;
use std::time::Duration;

use structopt::StructOpt;

use crate::fill::Fill;
use crate::report::machine;
use crate::samples::Samples;
use crate::turns;
use crate::variants::{Variants, seconds, select};
use comparison::Comparison;

#[derive(StructOpt)]
pub(crate) struct Options {
    #[structopt(flatten)]
    variants: Variants,
    #[structopt(flatten)]
    fill: Fill,
    /// Workloads to measure [default: all but set-100k, which needs up to 10 GB of disk, and celery, bullmq and costs, which install their libraries]
    #[structopt(long, use_delimiter = true, possible_values = &workload_names())]
    workloads: Vec<String>,
    /// Ratios that `costs` measures [default: all]
    #[structopt(long, use_delimiter = true, possible_values = &costs::ratio_names())]
    ratios: Vec<String>,
    /// Database for the queue libraries
    #[structopt(long, default_value = "0")]
    database: u8,
    /// First TCP port on 127.0.0.1; Redis and each cluster use three
    #[structopt(long, default_value = "7480")]
    port: u16,
    /// Seconds per measurement
    #[structopt(long, default_value = "3", parse(try_from_str = seconds))]
    duration: Duration,
}

fn workload_names() -> Vec<&'static str> {
    [
        &strings::WORKLOADS.map(|(name, _)| name)[..],
        &collections::WORKLOADS.map(|(name, _)| name),
        &queues::WORKLOADS.map(|(name, _)| name),
        &[bulk::NAME, costs::NAME],
    ]
    .concat()
}

/// Runs the selected measurements and prints the tables.
pub(crate) fn run(options: &Options) -> Result<(), String> {
    let names = &options.workloads;
    let over = turns::catch_signals()?;
    let mut tables = String::new();
    if names.is_empty() || names.iter().any(|name| name != bulk::NAME && name != costs::NAME) {
        tables += &compare(options, &over)?;
    }
    if names.iter().any(|name| name == bulk::NAME) {
        tables += &bulk::run(options, &over)?.to_string();
    }
    let mut ratios = Samples::new("Processor time of all servers");
    let has_costs = names.iter().any(|name| name == costs::NAME);
    let result = if has_costs { costs::run(options, &mut ratios, &over) } else { Ok(()) };
    print!("{}; filled with {} keys\n{tables}{ratios}", machine(), options.fill.records().keys);
    result
}

/// Runs the workloads that share one set of servers, and returns their tables.
fn compare(options: &Options, over: &AtomicBool) -> Result<String, String> {
    let names = &options.workloads;
    let libraries = if names.is_empty() { Vec::new() } else { select(&queues::WORKLOADS, names) };
    let on_strings = select(&strings::WORKLOADS, names);
    let on_collections = select(&collections::WORKLOADS, names);
    let seconds = options.duration.as_secs_f64();
    let per_run: u64 = libraries.iter().map(|library| library.added_bytes(seconds)).sum();
    let added = per_run * u64::from(options.variants.runs.get())
        + if on_strings.is_empty() { 0 } else { strings::ADDED_BYTES }
        + on_collections.len() as u64 * collections::ADDED_BYTES;
    let mut comparison = Comparison::start(options, added, over)?;
    let jobs = queues::run(&comparison, &libraries)?;
    strings::run(&mut comparison, &on_strings)?;
    collections::run(&mut comparison, &on_collections)?;
    Ok(format!("{comparison}{jobs}"))
}
