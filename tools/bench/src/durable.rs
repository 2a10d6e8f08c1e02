//! Compares durable mode with memory mode, a raw write and sync, etcd and Redis, all on one disk in one run.

mod checkpoints;
mod syncs;

use std::path::Path;
use std::process::Command;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use structopt::StructOpt;

use crate::daemons::{Daemons, VALUE};
use crate::hosts::HOSTS;
use crate::keys::Choice;
use crate::load;
use crate::others::{Operation, Other, Running, Shape};
use crate::report::{CpuTime, machine};
use crate::samples::{Samples, Unit};
use crate::turns::{self, Run, WARM_UP};
use crate::variants::{Variant, Variants, seconds, select};
use checkpoints::Split;
use syncs::Files;

/// The number of keys from which each PUT picks one.
const KEYS: u64 = 1_000_000;
const CLIENTS: usize = 64;
const OTHERS: [(&str, Other); 2] = [("etcd", Other::Etcd), ("redis-wait", Other::RedisWait)];
const WORKLOADS: [(&str, Workload); 3] =
    [("put-1", Workload::Puts(1)), ("put", Workload::Puts(CLIENTS)), ("checkpoints", Workload::Checkpoints)];

#[derive(Clone, Copy)]
enum Workload {
    /// PUTs from this many clients.
    Puts(usize),
    Checkpoints,
}

#[derive(StructOpt)]
pub(crate) struct Options {
    #[structopt(flatten)]
    variants: Variants,
    /// Workloads to measure [default: all]
    #[structopt(long, use_delimiter = true, possible_values = &WORKLOADS.map(|(name, _)| name))]
    workloads: Vec<String>,
    /// Systems to compare with; Valkey replaces Redis if it is installed [default: all that are installed]
    #[structopt(long, use_delimiter = true, possible_values = &OTHERS.map(|(name, _)| name))]
    others: Vec<String>,
    /// First of nine TCP ports on 127.0.0.1 for the other systems
    #[structopt(long, default_value = "7480")]
    port: u16,
    /// Seconds per measurement
    #[structopt(long, default_value = "3", parse(try_from_str = seconds))]
    duration: Duration,
}

struct Systems<'a> {
    ours: Vec<(Variant, Daemons)>,
    others: Vec<Running>,
    options: &'a Options,
    over: &'a AtomicBool,
}

/// Runs the selected measurements, and prints a table for each.
pub(crate) fn run(options: &Options) -> Result<(), String> {
    let (dir, over) = (&options.variants.dir, &*turns::catch_signals()?);
    let mut systems = Systems { ours: Vec::new(), others: Vec::new(), options, over };
    for variant in options.variants.all() {
        systems.ours.push((variant, Daemons::of(variant, HOSTS, dir, over)?));
    }
    let mut port = options.port;
    for other in select(&OTHERS, &options.others) {
        systems.others.extend(other.start_durable(dir, port)?);
        port += other.ports();
    }
    let mut versions = vec![format!("haystack {}", systems.ours[0].1.observer()?()?[0].version)];
    versions.extend(systems.others.iter().map(|other| other.version.clone()));
    println!("{}; {}; {}", machine(), file_system(dir), versions.join(", "));
    for workload in select(&WORKLOADS, &options.workloads) {
        let start = CpuTime::read();
        let table = match workload {
            Workload::Puts(clients) => systems.puts(clients)?,
            Workload::Checkpoints => systems.checkpoints()?,
        };
        println!("{table}\nsteal time: {:.0} %", CpuTime::read().percent_stolen_since(start));
    }
    Ok(())
}

impl Systems<'_> {
    /// Measures PUTs to every system in alternating turns. A single client is also compared with bare syncs.
    fn puts(&self, clients: usize) -> Result<Samples, String> {
        let (what, dir) = (&format!("PUT x {clients}"), &self.options.variants.dir);
        let files = &Files::create(dir).map_err(|error| format!("{}: {error}", dir.display()))?;
        let mut runs: Vec<(String, Run<'_>)> = Vec::new();
        for (variant, daemons) in &self.ours {
            let puts = daemons.puts(&format!("{variant}: {what}"), (clients, 1), KEYS);
            runs.push((variant.to_string(), load::in_turns(puts, self.over)?));
        }
        for other in &self.others {
            let run = move |duration| other.load(what, &shape(clients, duration), self.over);
            runs.push((other.name.clone(), Box::new(run)));
        }
        for writers in [1, 3].into_iter().filter(|_| clients == 1) {
            let run = move |duration| files.measure(writers, duration);
            runs.push((format!("Sync of 4 KiB x {writers}"), Box::new(run)));
        }
        let (names, runs): (Vec<_>, Vec<_>) = runs.into_iter().unzip();
        let mut table = Samples::new(what);
        for _ in 0..self.options.variants.runs.get() {
            let all = turns::alternate(&runs, self.options.duration, self.over)?;
            for (name, measured) in names.iter().zip(&all) {
                table.add("Throughput", name, Unit::Rate, measured.rate());
                table.add("p50", name, Unit::Micros, measured.percentile(0.5));
                table.add("p99", name, Unit::Micros, measured.percentile(0.99));
                table.add("Failed operations", name, Unit::Total, measured.failed as f64);
            }
            let ours = self.ours.iter().map(|(variant, _)| *variant).zip(&all);
            let (others, syncs) = all[self.ours.len()..].split_at(self.others.len());
            for (variant, measured) in ours.clone().filter(|(variant, _)| variant.durable) {
                for (other, theirs) in self.others.iter().zip(others) {
                    table.add(
                        format!("Throughput to {}", other.name),
                        variant,
                        Unit::Ratio,
                        measured.rate() / theirs.rate(),
                    );
                }
                let in_memory =
                    ours.clone().find(|(other, _)| *other == Variant { durable: false, ..variant });
                if let Some(((_, in_memory), sync)) = in_memory.zip(syncs.last()) {
                    let extra = measured.percentile(0.5) - in_memory.percentile(0.5);
                    table.add(
                        "p50 above memory mode, in syncs",
                        variant,
                        Unit::Ratio,
                        extra / sync.percentile(0.5),
                    );
                }
            }
        }
        Ok(table)
    }

    /// Measures what checkpoints cost each durable cluster. This is the last workload, because it stops all systems.
    fn checkpoints(&mut self) -> Result<Samples, String> {
        self.others.clear();
        self.ours.retain(|(variant, _)| variant.durable);
        let mut table = Samples::new("Sustained PUTs");
        for (variant, daemons) in self.ours.drain(..) {
            daemons.fill(KEYS, Choice::Sequential, self.over)?;
            for clients in (0..self.options.variants.runs.get()).flat_map(|_| [CLIENTS, 1]) {
                let Split { without, during } =
                    checkpoints::measure(&daemons, clients, KEYS, self.options.duration, self.over)?;
                for (column, unit, value) in [
                    ("Without checkpoints", Unit::Rate, without.rate()),
                    ("During checkpoints", Unit::Rate, during.rate()),
                    ("p99 without", Unit::Micros, without.percentile(0.99)),
                    ("p99 during", Unit::Micros, during.percentile(0.99)),
                    ("p99 ratio", Unit::Ratio, during.percentile(0.99) / without.percentile(0.99)),
                    ("Share of time", Unit::Share, during.took.div_duration_f64(during.took + without.took)),
                    ("Failed", Unit::Total, (without.failed + during.failed) as f64),
                ] {
                    table.add(format!("{variant}: PUT x {clients}"), column, unit, value);
                }
            }
        }
        Ok(table)
    }
}

fn shape(connections: usize, duration: Duration) -> Shape {
    Shape {
        connections,
        outstanding: 1,
        operation: Operation::Put,
        reads: 0,
        value: VALUE,
        keys: KEYS,
        choice: Choice::Uniform,
        operations: u64::MAX,
        duration,
        warm_up: WARM_UP,
    }
}

/// The type and device of the file system that holds `dir`.
pub(crate) fn file_system(dir: &Path) -> String {
    let found = Command::new("findmnt")
        .args(["--raw", "--noheadings", "-o", "FSTYPE,SOURCE", "--target"])
        .arg(dir)
        .output();
    let found = found.map(|output| String::from_utf8_lossy(&output.stdout).trim().replace(' ', " on "));
    found.unwrap_or_else(|_| "unknown file system".to_owned())
}
