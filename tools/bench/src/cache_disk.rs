//! Passes data through a cache on small disks, beside a queue in another database. Any failed command ends the run.
//!
//! Each daemon has its own ext4 on a loop device, in a mount namespace that ends with the daemon.

use std::fs;
use std::num::NonZeroU32;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use haystack_wire::rng::Rng;
use redis::{Commands as _, Connection};
use structopt::StructOpt;

use crate::client::{self, Pipeline};
use crate::keys::randomize;
use crate::report::{Measured, machine};
use crate::samples::{Samples, Unit};
use crate::system::{Daemons, Setup, System};
use crate::variants::{Partitions, Variant};
use crate::{Fallible, process};

const MIB: f64 = (1 << 20) as f64;
const WRITERS: usize = 6;
const KEY_BYTES: u64 = 16;
/// A pipeline has at most this many writes, and about this many bytes.
const PIPELINE: (u64, u64) = (64, 256 << 10);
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
    /// Value size in bytes
    #[structopt(long, default_value = "10000")]
    value: u32,
    /// Number of partitions, or `auto`
    #[structopt(long, default_value = "auto")]
    partitions: Partitions,
    /// Directory for the images of the disks
    #[structopt(long, default_value = "/var/tmp")]
    dir: PathBuf,
    /// First of three TCP ports on 127.0.0.1
    #[structopt(long, default_value = "7490")]
    port: u16,
}

impl Options {
    /// The command that mounts a new disk on `state_dir`, and then runs its further arguments.
    fn wrapper(&self, state_dir: &Path) -> Vec<String> {
        let script = format!(
            r#"truncate -s {}M "$0.img"; mkfs.ext4 -q -m 0 -b 4096 -T largefile "$0.img"; mkdir -p "$0"
            mount -o loop "$0.img" "$0"; rm "$0.img"; chmod 700 "$0"; exec "$@""#,
            self.disk
        );
        ["unshare", "--mount", "sh", "-ec", &script, &state_dir.to_string_lossy()].map(str::to_owned).into()
    }

    fn record_bytes(&self) -> u64 {
        KEY_BYTES + u64::from(self.value)
    }

    /// Writes new keys, and returns their number.
    fn write(&self, system: &dyn System) -> Fallible<u64> {
        let mut rng = Rng::from_u64(0);
        let mut value = vec![0; self.value as usize];
        randomize(&mut value, &mut rng);
        let depth = (PIPELINE.1 / self.record_bytes()).clamp(1, PIPELINE.0);
        let rounds = (u64::from(self.written.get()) << 20).div_ceil(depth * self.record_bytes());
        let pipelines = (0..rounds).map(|_| {
            let mut sets = Pipeline::default();
            (0..depth).for_each(|_| sets.push(&[b"SET", format!("{:016x}", rng.u64()).as_bytes(), &value]));
            Ok(sets)
        });
        let sent = client::send_all(&system.addresses(), WRITERS, pipelines);
        sent.map_err(|error| format!("a write to the cache has failed: {error}"))?;
        Ok(rounds * depth)
    }
}

/// Pushes and pops one job at a time.
fn work(connection: &mut Connection, is_done: &AtomicBool) -> Fallible<Measured> {
    redis::cmd("SELECT").arg(QUEUE_DATABASE).exec(connection)?;
    let mut jobs = Measured::new("jobs");
    while !is_done.load(Ordering::Relaxed) {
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

/// The most bytes that were in use on any of the disks.
fn peak_use(disks: &[PathBuf], is_done: &AtomicBool) -> Fallible<u64> {
    let mut peak = 0;
    while !is_done.load(Ordering::Relaxed) {
        for disk in disks {
            let stats = rustix::fs::statvfs(disk)?;
            peak = peak.max((stats.f_blocks - stats.f_bfree) * stats.f_frsize);
        }
        process::pause(PERIOD);
    }
    Ok(peak)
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
    let variant = Variant { partitions: options.partitions, ..Variant::DEFAULT };
    let setup = Setup::new(&options.dir, options.port).with_memory_limit(options.limit.get().into());
    let daemons = Daemons::start_wrapped(variant, setup, |state_dir| options.wrapper(state_dir))?;
    daemons.await_rest()?;
    daemons.ctl(&["cache", "add", "--db", "0"])?;
    let mounted = |(pid, dir)| Ok(format!("/proc/{pid}/root{}", fs::canonicalize(dir)?.display()).into());
    let disks: Vec<PathBuf> =
        daemons.pids().into_iter().zip(daemons.state_dirs()).map(mounted).collect::<Fallible<_>>()?;

    let before = device_bytes(&disks)?;
    let mut queue = daemons.connect(0)?;
    let is_done = AtomicBool::new(false);
    let start = process::now();
    let (writes, jobs, peak) = thread::scope(|scope| {
        let jobs = scope.spawn(|| work(&mut queue, &is_done));
        let peak = scope.spawn(|| peak_use(&disks, &is_done));
        let writes = options.write(&daemons);
        is_done.store(true, Ordering::Relaxed);
        (
            writes,
            jobs.join().expect("the worker does not panic"),
            peak.join().expect("the observer does not panic"),
        )
    });
    let seconds = start.elapsed().as_secs_f64();
    let jobs = jobs.map_err(|error| format!("the queue has failed: {error}"))?;
    let writes = writes? as f64;
    let bytes = writes * options.record_bytes() as f64;
    daemons.await_rest()?;
    let cached: u64 = daemons.partition_sizes()?.iter().map(|(_, bytes)| bytes).sum();

    let mut table = Samples::new(variant);
    for (row, unit, value) in [
        ("Writes", Unit::Rate, writes / seconds),
        ("MiB per second", Unit::Number, bytes / MIB / seconds),
        ("Disk bytes per byte", Unit::Ratio, (device_bytes(&disks)? - before) as f64 / bytes),
        ("Peak disk use, MiB", Unit::Number, peak? as f64 / MIB),
        ("Final size of the cache, MiB", Unit::Number, cached as f64 / MIB),
        ("Jobs, all without an error", Unit::Total, jobs.done as f64),
        ("Push and pop, p99", Unit::Micros, jobs.percentile(0.99)),
        ("Push and pop, slowest", Unit::Micros, jobs.percentile(1.0)),
    ] {
        table.add(row, format!("limit {} MiB, disks {} MiB", options.limit, options.disk), unit, value);
    }
    print!("{}\n{table}", machine());
    Ok(())
}
