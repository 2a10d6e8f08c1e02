//! The restart time and the disk use of a durable cluster.

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicBool;
use std::thread;
use std::time::{Duration, Instant};

use haystack_core::config::StorageLimits;
use haystack_core::storage::DATA;
use rustix::fs::{Advice, fadvise};

use crate::daemons::{BULK, Daemons, counter};
use crate::durable::file_system;
use crate::keys::Choice;
use crate::load::{self, Load};
use crate::report::machine;
use crate::{process, turns};

/// The maximum number of records, because the load generator numbers its keys with eight digits.
const RECORDS_MAX: u64 = 100_000_000;
/// How often disk use is sampled.
const SAMPLE_PERIOD: Duration = Duration::from_millis(50);

/// Measures everything and prints the tables.
pub(crate) fn run(dir: &Path, sizes: &[u64], overwrites: u64) -> Result<(), String> {
    if let Some(records) = sizes.iter().find(|records| !(1..=RECORDS_MAX).contains(records)) {
        return Err(format!("--records {records}: must be from 1 to {RECORDS_MAX}"));
    }
    let over = &*turns::catch_signals()?;
    let (mut restarts, mut disk_use) = (Vec::new(), None);
    for records in sizes.iter().copied() {
        let mut daemons = Daemons::bootstrap(dir, true, over)?;
        daemons.fill(records, Choice::Sequential, over)?;
        restarts.push(measure_restarts(&mut daemons, &records.to_string(), records, over)?);
        if overwrites > 0 && disk_use.is_none() {
            disk_use = Some(overwrite(&daemons, records, overwrites, over)?);
            let what = format!("{records}, overwritten {overwrites} times");
            restarts.push(measure_restarts(&mut daemons, &what, records, over)?);
        }
    }
    println!("{}; {}\n", machine(), file_system(dir));
    println!("| records | on disk | log | restart | per million records | restart, page cache emptied |");
    println!("|---|---|---|---|---|---|\n{}", restarts.join("\n"));
    if let Some(row) = disk_use {
        println!(
            "\n| writes | state S | peak on disk | final | bound: S + 2W + a checkpoint | failed operations |"
        );
        println!("|---|---|---|---|---|---|\n{row}");
    }
    Ok(())
}

/// Kills and restarts the cluster twice: with a warm page cache, then with a cold one. Returns the table's row.
#[expect(clippy::disallowed_methods, reason = "a benchmark is where time is measured")]
fn measure_restarts(
    daemons: &mut Daemons,
    what: &str,
    records: u64,
    over: &AtomicBool,
) -> Result<String, String> {
    let statuses = daemons.observer()?()?;
    let log = megabytes(counter(&statuses, "storage.wal_bytes") / statuses.len() as u64);
    let on_disk = megabytes(disk_use(daemons));
    let mut restart = |is_cold| {
        daemons.kill();
        for path in daemons.state_dirs().iter().flat_map(|dir| files(dir)).filter(|_| is_cold) {
            let evicted = File::open(&path).and_then(|file| Ok(fadvise(file, 0, None, Advice::DontNeed)?));
            evicted.map_err(|error| format!("{}: {error}", path.display()))?;
        }
        let begin = Instant::now();
        daemons.start(over)?;
        let seconds = begin.elapsed().as_secs_f64();
        let found: u64 = partitions(daemons)?.iter().map(|(keys, _)| keys).sum();
        if found < records {
            return Err(format!("only {found} of {records} records are left after a restart"));
        }
        eprintln!("restart ({what}): {seconds:.2} s");
        Ok(seconds)
    };
    let (warm, cold) = (restart(false)?, restart(true)?);
    Ok(format!(
        "| {what} | {on_disk} | {log} | {warm:.1} s | {:.2} s | {cold:.1} s |",
        warm * 1e6 / records as f64
    ))
}

/// Overwrites random records while sampling the size of the largest data directory. Returns the table's row.
fn overwrite(daemons: &Daemons, records: u64, times: u64, over: &AtomicBool) -> Result<String, String> {
    let load = Load { operations: records * times, ..daemons.puts("overwrites", BULK, records) };
    let mut peak = 0;
    let measured = thread::scope(|scope| {
        let writer = scope.spawn(|| load::run_until(&load, over));
        while !writer.is_finished() {
            peak = peak.max(disk_use(daemons));
            process::pause(SAMPLE_PERIOD);
        }
        writer.join().map_err(|_| "the load panicked")?
    })?;
    turns::check(over)?;
    eprintln!("{}", measured.line());
    let last = disk_use(daemons);
    let (peak, sizes) = (peak.max(last), partitions(daemons)?.into_iter().map(|(_, bytes)| bytes));
    let (state, largest): (u64, u64) = (sizes.clone().sum(), sizes.max().unwrap_or(0));
    let bound = state + 2 * state.max(StorageLimits::default().log_min) + largest;
    let cells = [state, peak, last, bound].map(megabytes).join(" | ");
    Ok(format!("| {} | {cells} | {} |", measured.done, measured.failed))
}

/// Each partition's number of keys, and its size.
fn partitions(daemons: &Daemons) -> Result<Vec<(u64, u64)>, String> {
    let status = daemons.observer()?()?.swap_remove(0);
    let partitions = status.groups.iter().filter(|group| group.slots.is_some());
    let sizes = partitions.filter_map(|group| {
        group
            .replicas
            .iter()
            .filter_map(|replica| replica.report)
            .map(|report| (report.keys, report.bytes))
            .max()
    });
    Ok(sizes.collect())
}

/// The allocated bytes of the largest data directory. Files may disappear while they are counted.
fn disk_use(daemons: &Daemons) -> u64 {
    let size = |dir: PathBuf| {
        files(&dir).filter_map(|path| path.metadata().ok()).map(|file| file.blocks() * 512).sum()
    };
    daemons.state_dirs().map(size).into_iter().max().unwrap_or(0)
}

fn files(state_dir: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(state_dir.join(DATA)).into_iter().flatten().flatten().map(|entry| entry.path())
}

fn megabytes(bytes: u64) -> String {
    format!("{:.0} MB", bytes as f64 / 1e6)
}
