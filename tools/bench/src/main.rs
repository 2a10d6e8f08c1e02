//! `haystack-bench`: closed-loop benchmarks of a cluster, with baselines from the same run.
//!
//! # Contract
//!
//! Each subcommand starts or connects to the servers that it measures, and prints its results.
//!
//! # Invariants
//!
//! Servers start through `haystack_launcher`, so none outlives the benchmark.
//!
//! # Where to start
//!
//! `system.rs` has the servers under test, `workloads.rs` the table of Redis workloads, and `closed_loop.rs` runs a row
//! on a system. `runner.rs` repeats measurements, and `samples.rs` prints their medians and ratios. `load.rs` is the closed
//! loop of the native client.

mod background;
mod backlog;
mod cache;
mod chart;
mod client;
mod closed_loop;
mod coordination;
mod etcd;
mod fill;
mod hosts;
mod interrupt;
mod keys;
mod large;
mod load;
mod memory;
mod native;
mod path;
mod process;
mod redis_port;
mod report;
mod runner;
mod samples;
mod scale_out;
mod system;
mod variants;
mod workloads;
mod zones;

use std::net::{SocketAddr, ToSocketAddrs};
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use haystack_client::core::Config;
use haystack_wire::ids::NetworkId;
use haystack_wire::keys::KeyRing;
use mimalloc::MiMalloc;
use structopt::StructOpt;

use fill::Fill;
use keys::Choice;
use load::{Load, Mix};

/// Any error, since all of them are only printed.
type Fallible<T> = Result<T, Box<dyn std::error::Error + Send + Sync>>;

/// The daemon's allocator, which keeps the load generator's overhead low.
#[global_allocator]
static ALLOCATOR: MiMalloc = MiMalloc;

#[derive(StructOpt)]
#[structopt(about = "Benchmark a stormy-haystack cluster")]
enum Command {
    /// Run a closed-loop workload against a running cluster, and leave its `bench-` keys there
    Load(LoadOptions),
    /// Write the keys with which `redis` and `zones` fill their stores to a running Redis port
    Fill {
        /// The Redis port, as IP:PORT
        #[structopt(long)]
        connect: SocketAddr,
        #[structopt(flatten)]
        fill: Fill,
    },
    /// Compare the Redis port with Redis, on strings, collections and job queues; Redis and redis-benchmark must be installed
    Redis(redis_port::Options),
    /// Compare the Redis port with Valkey or Redis in three zones, with delayed packets and syncs; needs root
    Zones(zones::Options),
    /// Compare the Rust client with etcd in the same zones, also with packet loss and failovers; needs root, etcd 3 and strace
    Native(native::Options),
    /// Compare watches and locks with etcd's in the same zones; needs root, etcd 3 and strace
    Coordination(coordination::Options),
    /// Measure BullMQ's drain and large values, and their cost to other clients; needs Valkey or Redis
    Backlog(backlog::Options),
    /// Compare a large store with Valkey or Redis: checkpoints, restarts, backups and flushes; or let it grow to five nodes
    Large(large::Options),
    /// Compare a full cache's misses with those of Valkey or Redis, and its write rate with that of a store that is not full
    Cache(cache::Options),
    /// Pass data through a cache on small disks, beside a queue; needs root and mkfs.ext4
    CacheDisk(cache::disk::Options),
    /// Compare resident memory with Valkey or Redis, which must be installed
    Memory(memory::Options),
    /// Measure throughput by cluster size, with an equal CPU quota per daemon; needs the right to create cgroups
    ScaleOut(scale_out::Options),
    /// Run operations deterministically in memory, without the kernel, for profiling
    Path(path::Options),
}

#[derive(StructOpt)]
struct LoadOptions {
    /// Nodes to contact, as HOST:PORT[,...]
    #[structopt(long, default_value = "127.0.0.1:7400,127.0.0.1:7401,127.0.0.1:7402")]
    connect: String,
    /// Cluster name
    #[structopt(long, default_value = haystack_wire::ids::DEFAULT_CLUSTER_NAME)]
    cluster: String,
    /// File with a client key or the cluster key
    #[structopt(long)]
    key_file: Option<PathBuf>,
    #[structopt(flatten)]
    load: Load,
    /// Choose keys at random instead of sequentially
    #[structopt(long)]
    random: bool,
    /// Choose keys from a Zipfian distribution, as YCSB does
    #[structopt(long, conflicts_with = "random")]
    zipfian: bool,
    /// Share of gets
    #[structopt(long, default_value = "0")]
    get: u32,
    /// Share of puts
    #[structopt(long, default_value = "1")]
    put: u32,
    /// Share of compare-and-swaps, each on a key that only its connection writes
    #[structopt(long, default_value = "0")]
    cas: u32,
    /// Increment keys instead. They must be new, or hold numbers
    #[structopt(long, conflicts_with = "transactions")]
    increments: bool,
    /// Put two keys of different partitions in each operation instead
    #[structopt(long)]
    transactions: bool,
    /// Duration in seconds
    #[structopt(long, default_value = "5")]
    duration: f64,
}

fn main() -> ExitCode {
    match run(Command::from_args()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(why) => {
            eprintln!("haystack-bench: {why}");
            ExitCode::FAILURE
        }
    }
}

fn run(command: Command) -> Fallible<()> {
    // These start no servers, so a signal may end them at once.
    if !matches!(command, Command::Load(_) | Command::Path(_)) {
        interrupt::catch()?;
    }
    match command {
        Command::Load(options) => load(&options),
        Command::Fill { connect, fill } => fill.records().store(connect),
        Command::Large(options) => large::run(&options),
        Command::Redis(options) => redis_port::run(&options),
        Command::Zones(options) => zones::run(&options),
        Command::Native(options) => native::run(&options),
        Command::Coordination(options) => coordination::run(&options),
        Command::Backlog(options) => backlog::run(&options),
        Command::Cache(options) => cache::run(&options),
        Command::CacheDisk(options) => cache::disk::run(&options),
        Command::Memory(options) => memory::run(&options),
        Command::ScaleOut(options) => scale_out::run(&options),
        Command::Path(options) => Ok(path::run(&options)?),
    }
}

fn load(options: &LoadOptions) -> Fallible<()> {
    let mut addresses = Vec::new();
    for address in options.connect.split(',') {
        let resolved = address.to_socket_addrs().map_err(|error| format!("--connect {address}: {error}"))?;
        addresses.extend(resolved.take(1));
    }
    let mut client = Config::new(addresses);
    client.network = NetworkId::of_cluster(&options.cluster);
    if let Some(file) = &options.key_file {
        let text = std::fs::read_to_string(file).map_err(|error| format!("{}: {error}", file.display()))?;
        client.keys =
            KeyRing::from_file_text(&text).map_err(|error| format!("{}: {error}", file.display()))?;
    }
    let Load { connections, outstanding, keys, .. } = options.load;
    if options.get + options.put + options.cas == 0 || connections == 0 || outstanding == 0 {
        return Err("--connections, --outstanding and one of --get, --put, --cas must be above 0".into());
    }
    let (mix, what) = match *options {
        LoadOptions { increments: true, .. } => (Mix::Increments, "increments".to_owned()),
        LoadOptions { transactions: true, .. } => (Mix::Pairs, "transactions".to_owned()),
        LoadOptions { get, put, cas, .. } => {
            (Mix::Plain(get, put, cas), format!("get:put:cas {get}:{put}:{cas}"))
        }
    };
    let name = format!("{connections} x {outstanding} {what}");
    let choice = match *options {
        LoadOptions { zipfian: true, .. } => Choice::zipfian(keys),
        LoadOptions { random: true, .. } => Choice::Uniform,
        _ => Choice::Sequential,
    };
    let load = Load { choice, mix, ..options.load };
    println!("{name:<28} {}", load.run(&client, Duration::from_secs_f64(options.duration))?);
    Ok(())
}
