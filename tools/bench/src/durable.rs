//! Compares durable mode with memory mode, a raw write and sync, etcd and Redis, all on one disk in one run.

mod checkpoints;
mod syncs;

use std::path::Path;
use std::process::Command;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use crate::daemons::{Daemons, VALUE};
use crate::keys::Choice;
use crate::load;
use crate::others::{Operation, Other, Running, Shape};
use crate::report::{CpuTime, Measured, machine};
use crate::turns::{self, Run, WARM_UP};
use checkpoints::Split;
use syncs::Files;

/// The number of keys from which each PUT picks one.
const KEYS: u64 = 1_000_000;
const CLIENTS: usize = 64;

/// The PUT results for durable mode, memory mode, etcd and Redis. The last two are `None` if not installed.
type Row = [Option<Measured>; 4];

struct Systems<'a> {
    durable: &'a Daemons,
    memory: Daemons,
    others: [Option<Running>; 2],
    duration: Duration,
    over: &'a AtomicBool,
}

/// Measures everything and prints the tables.
pub(crate) fn run(dir: &Path, port: u16, duration: Duration) -> Result<(), String> {
    let over = &*turns::catch_signals()?;
    let durable = Daemons::bootstrap(dir, true, over)?;
    let systems = Systems {
        durable: &durable,
        memory: Daemons::bootstrap(dir, false, over)?,
        others: [Other::Etcd.start_durable(dir, port)?, Other::RedisWait.start_durable(dir, port + 6)?],
        duration,
        over,
    };
    let files = &Files::create(dir).map_err(|error| format!("{}: {error}", dir.display()))?;
    let sync = |writers| -> Run<'_> { Box::new(move |duration| files.measure(writers, duration)) };
    let start = CpuTime::read();
    let (single, syncs) = systems.measure(1, vec![sync(1), sync(3)])?;
    let [sync_alone, sync] = turns::exactly(syncs)?;
    let middle = CpuTime::read();
    let (many, _) = systems.measure(CLIENTS, Vec::new())?;
    let stolen = (middle.percent_stolen_since(start), CpuTime::read().percent_stolen_since(middle));
    let [etcd, redis] = systems
        .others
        .each_ref()
        .map(|other| other.as_ref().map_or("not installed".into(), |it| it.version.clone()));
    drop(systems);

    let fill = durable.fill(KEYS, Choice::Sequential, over)?;
    let split = |clients| checkpoints::measure(&durable, clients, KEYS, duration, over);
    let splits = [(format!("{CLIENTS} clients"), split(CLIENTS)?), ("1 client".to_owned(), split(1)?)];

    println!("{}; {}", machine(), file_system(dir));
    println!("haystack {}, {etcd}, {redis}", durable.observer()?()?[0].version);
    println!("steal time: {:.0} % with 1 client, {:.0} % with {CLIENTS}", stolen.0, stolen.1);
    println!("write and sync of 4 KiB, p50: {} alone, {} with three writers\n", p50(&sync_alone), p50(&sync));
    println!(
        "| workload | durable | memory | etcd | Redis, `appendfsync always`, `WAIT 1` |\n|---|---|---|---|---|"
    );
    print_row("PUT p50, 1 client", &single, p50);
    print_row("PUT p99, 1 client", &single, p99);
    print_row(&format!("PUT, {CLIENTS} clients"), &many, rate);
    print_row(&format!("PUT p99, {CLIENTS} clients"), &many, p99);
    println!("\n| sustained PUTs | without checkpoints | p99 | during checkpoints | p99 | share of time |");
    println!("|---|---|---|---|---|---|");
    for (clients, Split { without, during }) in &splits {
        let share = 100.0 * during.took.div_duration_f64(during.took + without.took);
        println!(
            "| {clients} | {} | {} | {} | {} | {share:.0} % |",
            rate(without),
            p99(without),
            rate(during),
            p99(during)
        );
    }
    print_ratios(&single, &sync, &many, &splits);
    let splits = splits.iter().flat_map(|(_, split)| [&split.without, &split.during]);
    let all = single.iter().chain(&many).flatten().chain(splits).chain([&fill]);
    println!("\nfailed operations: {}", all.map(|measured| measured.failed).sum::<u64>());
    Ok(())
}

impl Systems<'_> {
    /// Measures PUTs to every system and the additional runs in `more`, in alternating time slices.
    fn measure(&self, clients: usize, more: Vec<Run<'_>>) -> Result<(Row, Vec<Measured>), String> {
        let what = &format!("PUT x {clients}");
        let mut runs: Vec<Run<'_>> = Vec::new();
        for (mode, daemons) in [("durable", self.durable), ("memory", &self.memory)] {
            let puts = daemons.puts(&format!("{mode}: {what}"), (clients, 1), KEYS);
            runs.push(load::in_turns(puts, self.over)?);
        }
        for other in self.others.iter().flatten() {
            runs.push(Box::new(move |duration| {
                let shape = Shape {
                    connections: clients,
                    outstanding: 1,
                    operation: Operation::Put,
                    reads: 0,
                    value: VALUE,
                    keys: KEYS,
                    choice: Choice::Uniform,
                    operations: u64::MAX,
                    duration,
                    warm_up: WARM_UP,
                };
                other.load(what, &shape, self.over)
            }));
        }
        runs.extend(more);
        let mut all = turns::alternate(&runs, self.duration, self.over)?.into_iter();
        let [etcd, redis] = self.others.each_ref().map(Option::is_some);
        Ok(([true, true, etcd, redis].map(|is_run| if is_run { all.next() } else { None }), all.collect()))
    }
}

fn p50(measured: &Measured) -> String {
    format!("{:.0} us", measured.percentile(0.5))
}

fn p99(measured: &Measured) -> String {
    format!("{:.0} us", measured.percentile(0.99))
}

fn rate(measured: &Measured) -> String {
    format!("{:.1}k/s", measured.rate() / 1e3)
}

fn print_row(what: &str, row: &Row, figure: fn(&Measured) -> String) {
    let cells = row.each_ref().map(|cell| cell.as_ref().map_or("not installed".to_owned(), figure));
    println!("| {what} | {} |", cells.join(" | "));
}

fn print_ratios(single: &Row, sync: &Measured, many: &Row, splits: &[(String, Split)]) {
    println!("\n| ratio | measured |\n|---|---|");
    if let [Some(durable), Some(memory), ..] = single {
        let syncs = (durable.percentile(0.5) - memory.percentile(0.5)) / sync.percentile(0.5);
        println!("| PUT p50 above memory mode, in syncs | {syncs:.2} |");
    }
    for (name, other) in ["etcd", "Redis"].iter().zip(&many[2..]) {
        if let (Some(durable), Some(other)) = (&many[0], other) {
            println!("| PUT, {CLIENTS} clients, to {name} | {:.2} |", durable.rate() / other.rate());
        }
    }
    for (clients, Split { without, during }) in splits {
        let ratio = during.percentile(0.99) / without.percentile(0.99);
        println!("| p99 during checkpoints to p99 without, {clients} | {ratio:.2} |");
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
