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

use crate::report::machine;
use crate::turns;
use crate::variants::{Variants, seconds, select};
use comparison::Comparison;

#[derive(StructOpt)]
pub(crate) struct Options {
    #[structopt(flatten)]
    variants: Variants,
    /// Workloads to measure [default: all but set-100k, which needs up to 10 GB of disk, and celery, bullmq and costs, which install their libraries]
    #[structopt(long, use_delimiter = true, possible_values = &workload_names())]
    workloads: Vec<String>,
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
    if names.iter().any(|name| name == costs::NAME) {
        tables += &costs::run(options, &over)?.to_string();
    }
    print!("{}\n{tables}", machine());
    Ok(())
}

/// Runs the workloads that share one set of servers, and returns their tables.
fn compare(options: &Options, over: &AtomicBool) -> Result<String, String> {
    let names = &options.workloads;
    let mut comparison = Comparison::start(options, over)?;
    let libraries = if names.is_empty() { Vec::new() } else { select(&queues::WORKLOADS, names) };
    let jobs = queues::run(&comparison, &libraries)?;
    strings::run(&mut comparison, &select(&strings::WORKLOADS, names))?;
    collections::run(&mut comparison, &select(&collections::WORKLOADS, names))?;
    Ok(format!("{comparison}{jobs}"))
}
