//! Passes data through a cache on small disks, beside a queue in another database. Any failed command ends the run.

use std::fs;
use std::num::NonZeroU32;
use std::path::{Path, PathBuf};
use std::time::Duration;

use redis::{Commands as _, Connection};
use structopt::StructOpt;

use super::writes::{RECORD_BYTES, write};
use crate::background::{End, beside, peak};
use crate::report::{Measured, machine};
use crate::samples::{Samples, Unit};
use crate::system::{Daemons, Setup, System as _};
use crate::variants::{Common, Variant};
use crate::{Fallible, process, runner};

const MIB: f64 = (1 << 20) as f64;
const KEY_BYTES: u64 = 16;
const VALUE_BYTES: u64 = 10_000;
/// The writes in a pipeline of about 256 KiB.
const DEPTH: usize = 26;
const QUEUE_DATABASE: u8 = 5;
const JOB: [u8; 500] = [b'j'; 500];
/// The pause between two jobs, and between two looks at the disks.
const PERIOD: Duration = Duration::from_millis(10);

#[derive(StructOpt)]
pub(crate) struct Options {
    /// The memory limit in MiB
    #[structopt(long, default_value = "1024")]
    limit: NonZeroU32,
    /// The size of each of the three disks in MiB
    #[structopt(long, default_value = "4096")]
    disk: NonZeroU32,
    /// MiB of keys and values to write to the cache
    #[structopt(long, default_value = "5120")]
    written: NonZeroU32,
    #[structopt(flatten)]
    common: Common,
}

/// Pushes and pops one job at a time.
fn work(mut connection: Connection, end: &End) -> Fallible<Measured> {
    redis::cmd("SELECT").arg(QUEUE_DATABASE).exec(&mut connection)?;
    let mut jobs = Measured::new();
    while end.get().is_none() {
        let start = process::now();
        connection.lpush::<_, _, ()>("jobs", &JOB[..])?;
        if connection.rpop::<_, Vec<u8>>("jobs", None)? != JOB {
            return Err("a job was lost".into());
        }
        jobs.record(start.elapsed());
        process::pause(PERIOD);
    }
    Ok(jobs)
}

fn used_bytes(disk: &Path) -> Fallible<f64> {
    let stats = rustix::fs::statvfs(disk)?;
    Ok(((stats.f_blocks - stats.f_bfree) * stats.f_frsize) as f64)
}

/// The mean of the bytes that the disks' devices have written, which includes padding and the file system's journal.
fn device_bytes(disks: &[PathBuf]) -> Fallible<u64> {
    let of = |disk: &PathBuf| -> Fallible<u64> {
        let device = rustix::fs::stat(disk)?.st_dev;
        let path = format!("/sys/dev/block/{}:{}/stat", rustix::fs::major(device), rustix::fs::minor(device));
        // The seventh field counts the written sectors of 512 bytes.
        Ok(fs::read_to_string(path)?.split_whitespace().nth(6).unwrap_or_default().parse::<u64>()? * 512)
    };
    Ok(disks.iter().map(of).sum::<Fallible<u64>>()? / disks.len() as u64)
}

pub(crate) fn run(options: &Options) -> Fallible<()> {
    if !rustix::process::geteuid().is_root() {
        return Err("mounting the disks needs root".into());
    }
    let mut table = Samples::new(Variant::DEFAULT);
    runner::repeat(options.common.runs, |_| measure(options, &mut table))?;
    print!("{}\n{table}", machine());
    Ok(())
}

fn measure(options: &Options, table: &mut Samples) -> Fallible<()> {
    let setup =
        Setup::new(&options.common.dir, options.common.port).with_memory_limit(options.limit.get().into());
    let daemons = Daemons::start(Variant::DEFAULT, Setup { disk_mib: Some(options.disk), ..setup })?;
    daemons.await_rest()?;
    daemons.ctl(&["cache", "add", "--db", "0"])?;
    let mounted = |(pid, dir)| Ok(format!("/proc/{pid}/root{}", fs::canonicalize(dir)?.display()).into());
    let disks: Vec<PathBuf> =
        daemons.pids().into_iter().zip(daemons.state_dirs()).map(mounted).collect::<Fallible<_>>()?;

    let before = device_bytes(&disks)?;
    let keys = (u64::from(options.written.get()) << 20).div_ceil(KEY_BYTES + VALUE_BYTES);
    let write = || write(&daemons, keys * (RECORD_BYTES + VALUE_BYTES), [VALUE_BYTES as f64; 2], DEPTH);
    let queue = daemons.connect(0)?;
    let ((written, mut jobs), peak) =
        peak(&disks, |disk| used_bytes(disk), PERIOD, || beside([queue], work, write))?;
    let jobs = jobs.remove(0).map_err(|error| format!("the queue has failed: {error}"))?;
    let (writes, seconds) = written.map_err(|error| format!("a write to the cache has failed: {error}"))?;
    let bytes = writes * (KEY_BYTES + VALUE_BYTES) as f64;
    daemons.await_rest()?;
    let cached: u64 = daemons.partition_sizes()?.iter().map(|(_, bytes)| bytes).sum();

    for (row, unit, value) in [
        ("Writes", Unit::Rate, writes / seconds),
        ("MiB per second", Unit::Number, bytes / MIB / seconds),
        ("Disk bytes per byte", Unit::Ratio, (device_bytes(&disks)? - before) as f64 / bytes),
        ("Peak disk use, MiB", Unit::Number, peak / MIB),
        ("Final size of the cache, MiB", Unit::Number, cached as f64 / MIB),
        ("Jobs, all without an error", Unit::Total, jobs.done as f64),
        ("Push and pop, p99", Unit::Micros, jobs.percentile(0.99)),
        ("Push and pop, slowest", Unit::Micros, jobs.percentile(1.0)),
    ] {
        table.add(row, format!("limit {} MiB, disks {} MiB", options.limit, options.disk), unit, value);
    }
    Ok(())
}
