//! The time that `haystackctl load`, `haystackctl restore` and a restart take, and the disk use of a durable cluster.

use std::fs::{self, File};
use std::io::{self, BufWriter, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicBool;
use std::thread;
use std::time::{Duration, Instant};

use haystack_core::config::StorageLimits;
use haystack_core::storage::DATA;
use haystack_wire::rng::Rng;
use rustix::fs::{Advice, fadvise};
use structopt::StructOpt;

use crate::daemons::{BULK, Daemons, VALUE, counter};
use crate::durable::file_system;
use crate::hosts::HOSTS;
use crate::keys::Choice;
use crate::load::{self, KEYS_MAX, Load};
use crate::report::machine;
use crate::samples::{Samples, Unit};
use crate::variants::{Variant, Variants};
use crate::{process, turns};

/// How often disk use is sampled.
const SAMPLE_PERIOD: Duration = Duration::from_millis(50);

#[derive(StructOpt)]
pub(crate) struct Options {
    #[structopt(flatten)]
    variants: Variants,
    /// Data set sizes, in 100-byte records (at most 100,000,000)
    #[structopt(long, default_value = "1000000,10000000", use_delimiter = true)]
    records: Vec<u64>,
    /// How often to overwrite the records of the first size; 0 skips the measurement of disk use
    #[structopt(long, default_value = "20")]
    overwrites: u64,
    /// Leave out the restarts with an emptied page cache
    #[structopt(long)]
    no_cold: bool,
}

/// A row's name, its unit, and one cluster's value.
type Figure = (String, Unit, f64);

/// One data set, in the files from which every cluster is filled.
struct DataSet<'a> {
    records: u64,
    lines: PathBuf,
    backup: PathBuf,
    options: &'a Options,
    over: &'a AtomicBool,
}

/// Measures everything, and prints the tables of each size.
pub(crate) fn run(options: &Options) -> Result<(), String> {
    if let Some(records) = options.records.iter().find(|records| !(1..=KEYS_MAX).contains(records)) {
        return Err(format!("--records {records}: must be from 1 to {KEYS_MAX}"));
    }
    let (dir, over) = (&options.variants.dir, &*turns::catch_signals()?);
    let in_dir = |error: io::Error| format!("{}: {error}", dir.display());
    let reference = *options.variants.partitions.last().ok_or("--partitions needs a value")?;
    println!("{}; {}", machine(), file_system(dir));
    for &records in &options.records {
        let scratch = tempfile::tempdir_in(dir).map_err(in_dir)?;
        let [lines, backup] = ["records.tsv", "backup"].map(|name| scratch.path().join(name));
        let data = DataSet { records, lines, backup, options, over };
        data.write_lines().map_err(in_dir)?;
        let mut table = Samples::new(format!("{records} records"));
        let mut ratios = Samples::new(format!("Time relative to {reference} partitions"));
        let mut variants = options.variants.all();
        for _ in 0..options.variants.runs.get() {
            let all = variants.iter().map(|variant| data.measure(*variant)).collect::<Result<Vec<_>, _>>()?;
            for (variant, figures) in variants.iter().zip(&all) {
                figures.iter().for_each(|(row, unit, value)| table.add(row, variant, *unit, *value));
                let baseline = Variant { partitions: reference, ..*variant };
                let Some(at) = variants.iter().position(|other| *other == baseline && other != variant)
                else {
                    continue;
                };
                for ((row, unit, value), (.., baseline)) in figures.iter().zip(&all[at]) {
                    if matches!(unit, Unit::Seconds) {
                        ratios.add(row, variant, Unit::Ratio, value / baseline);
                    }
                }
            }
            // Alternate the order, so that a drift in the host's speed favors no variant.
            variants.reverse();
        }
        print!("{table}{ratios}");
    }
    Ok(())
}

impl DataSet<'_> {
    /// Writes the input of `haystackctl load`, with the keys in a scattered order.
    fn write_lines(&self) -> io::Result<()> {
        let (mut file, mut rng) = (BufWriter::new(File::create(&self.lines)?), Rng::from_u64(0));
        for line in 0..self.records {
            let key = load::numbered(Choice::Permuted.pick(self.records, line, &mut rng));
            let value = rng.bytes::<VALUE>().map(|byte| b'a' + byte % 26);
            file.write_all(&[&key[..], b"\t", &value, b"\n"].concat())?;
        }
        // Sync now, so that writing the file back does not slow the first cluster's disk.
        file.into_inner()?.sync_all()
    }

    fn measure(&self, variant: Variant) -> Result<Vec<Figure>, String> {
        eprintln!("{variant}: {} records", self.records);
        let bootstrap = || Daemons::of(variant, HOSTS, &self.options.variants.dir, self.over);
        let ctl = |daemons: &Daemons, command, file: &Path| {
            daemons.ctl(&[command, &file.to_string_lossy()]).map(drop)
        };
        let mut daemons = bootstrap()?;
        let mut figures =
            vec![self.time("`load`", &mut daemons, |daemons| ctl(daemons, "load", &self.lines))?];
        if variant.durable {
            figures.extend(self.restarts(&mut daemons, "")?);
        }
        if !self.backup.exists() {
            ctl(&daemons, "backup", &self.backup)?;
        }
        if variant.durable && self.options.overwrites > 0 && self.records == self.options.records[0] {
            figures.extend(overwrite(&daemons, self.records, self.options.overwrites, self.over)?);
            figures.extend(
                self.restarts(&mut daemons, &format!(", overwritten {} times", self.options.overwrites))?,
            );
        }
        drop(daemons);
        figures.push(
            self.time("`restore`", &mut bootstrap()?, |daemons| ctl(daemons, "restore", &self.backup))?,
        );
        Ok(figures)
    }

    /// Times a step, and checks that the cluster holds all records afterwards.
    #[expect(clippy::disallowed_methods, reason = "a benchmark is where time is measured")]
    fn time(
        &self,
        name: &str,
        daemons: &mut Daemons,
        step: impl FnOnce(&mut Daemons) -> Result<(), String>,
    ) -> Result<Figure, String> {
        let begin = Instant::now();
        step(daemons)?;
        let seconds = begin.elapsed().as_secs_f64();
        eprintln!("{name}: {seconds:.2} s");
        daemons.expect_records(self.records)?;
        Ok((name.to_owned(), Unit::Seconds, seconds))
    }

    /// Kills and restarts the cluster: with a warm page cache, then with a cold one. `suffix` ends each row's name.
    fn restarts(&self, daemons: &mut Daemons, suffix: &str) -> Result<Vec<Figure>, String> {
        let log = counter(&daemons.observer()?()?, "storage.wal_bytes") / u64::from(HOSTS);
        let mut figures =
            vec![size(&format!("On disk{suffix}"), disk_use(daemons)), size(&format!("Log{suffix}"), log)];
        let start = |daemons: &mut Daemons| daemons.start(self.over);
        daemons.kill();
        figures.push(self.time(&format!("Restart{suffix}"), daemons, start)?);
        if !self.options.no_cold {
            daemons.kill();
            for path in daemons.state_dirs().iter().flat_map(|dir| files(dir)) {
                let evicted =
                    File::open(&path).and_then(|file| Ok(fadvise(file, 0, None, Advice::DontNeed)?));
                evicted.map_err(|error| format!("{}: {error}", path.display()))?;
            }
            figures.push(self.time(&format!("Restart, page cache emptied{suffix}"), daemons, start)?);
        }
        Ok(figures)
    }
}

/// Overwrites random records while sampling the size of the largest data directory.
fn overwrite(daemons: &Daemons, records: u64, times: u64, over: &AtomicBool) -> Result<[Figure; 4], String> {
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
    let (peak, sizes) = (peak.max(last), daemons.partition_sizes()?.into_iter().map(|(_, bytes)| bytes));
    let (state, largest): (u64, u64) = (sizes.clone().sum(), sizes.max().unwrap_or(0));
    let bound = state + 2 * state.max(StorageLimits::default().log_min) + largest;
    Ok([
        size("State S", state),
        size("Peak on disk during the overwrites", peak),
        size("Bound: S + 2W + a checkpoint", bound),
        ("Failed overwrites".to_owned(), Unit::Total, measured.failed as f64),
    ])
}

/// The allocated bytes of the largest data directory. Files may disappear while they are counted.
fn disk_use(daemons: &Daemons) -> u64 {
    let size = |dir: PathBuf| {
        files(&dir).filter_map(|path| path.metadata().ok()).map(|file| file.blocks() * 512).sum()
    };
    daemons.state_dirs().into_iter().map(size).max().unwrap_or(0)
}

fn files(state_dir: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(state_dir.join(DATA)).into_iter().flatten().flatten().map(|entry| entry.path())
}

fn size(name: &str, bytes: u64) -> Figure {
    (name.to_owned(), Unit::Megabytes, bytes as f64 / 1e6)
}
