//! `haystack-bench`: closed-loop benchmarks of a cluster, with baselines from the same run.

// The simulated network path is shared with the link tests, so that they and this benchmark measure the same
// conditions.
#[path = "../../../wire/tests/bottleneck/mod.rs"]
mod bottleneck;
mod chart;
mod cluster;
mod collection;
mod compare;
mod contention;
mod daemons;
mod durable;
mod floor;
mod growth;
mod hosts;
mod keys;
mod large;
mod links;
mod load;
mod memory;
mod messages;
mod operations;
mod others;
mod page;
mod path;
mod process;
mod redis_port;
mod relay;
mod report;
mod restart;
mod samples;
mod scale;
mod scale_out;
mod scenario;
mod stream;
mod traffic;
mod transfer;
mod turns;
mod variants;
mod watch;
mod zones;

use std::net::{SocketAddr, ToSocketAddrs};
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use haystack_client::core::Config;
use haystack_wire::ids::NetworkId;
use haystack_wire::keys::KeyRing;
use haystack_wire::link::Congestion;
use mimalloc::MiMalloc;
use structopt::StructOpt;

use hosts::Hosts;
use keys::Choice;

/// The daemon's allocator, which keeps the load generator's overhead low.
#[global_allocator]
static ALLOCATOR: MiMalloc = MiMalloc;

#[derive(StructOpt)]
#[structopt(about = "Benchmark a stormy-haystack cluster against a raw UDP baseline")]
enum Command {
    /// Run a closed-loop workload against a running cluster
    Load(LoadOptions),
    /// Compare `auto` and 64 partitions with the raw UDP baseline, and with Valkey or Redis and etcd if installed, on
    /// two cores
    Compare(compare::Options),
    /// Compare durable mode with memory mode and a bare sync, and with Redis and etcd on the same disk if installed
    Durable(durable::Options),
    /// Compare counters, transactions, watches and expiry with plain writes and with etcd, which must be installed
    Operations(OperationsOptions),
    /// Compare the Redis port with Redis, on strings, collections and job queues; Redis and redis-benchmark must be installed
    Redis(redis_port::Options),
    /// Compare the Redis port with Valkey or Redis in three zones, with a set round trip and sync time; needs root
    Zones(zones::Options),
    /// Measure Redis transactions and scripts that compete for a few keys
    Contention(ContentionOptions),
    /// Measure what ten open status pages cost a loaded cluster
    Page(PageOptions),
    /// Measure how long `haystackctl load`, `restore` and a restart take, and the disk use while data is overwritten
    Restart(restart::Options),
    /// Compare resident memory with Valkey or Redis, which must be installed
    Memory(memory::Options),
    /// Grow a cluster's data and nodes under load, and report how it splits, balances and settles
    Growth(growth::Options),
    /// Kill and rebuild the leader of one large partition under saturating writes
    Large(large::Options),
    /// Measure throughput by cluster size, with an equal CPU quota per daemon; needs the right to create cgroups
    ScaleOut(scale_out::Options),
    /// Measure the baseline: a raw UDP relay with the message pattern of a replicated write
    Floor(FloorOptions),
    /// Compare a snapshot transfer with a plain TCP transfer, and measure its effect on client latency
    Transfer(TransferOptions),
    /// Measure scaling with partitions, clients and value size. Run it under `chrt -r 5` to reduce noise
    Scale(ScaleOptions),
    /// Run operations deterministically in memory, without the kernel, for profiling
    Path(PathOptions),
    /// Measure per-message overhead, and the goodput of a simulated 100 Mbit/s, 50 ms link at several loss rates
    Links(LinksOptions),
    /// Measure goodput between two hosts in Mbit/s: start the receiver, then the sender with --to
    Stream(StreamOptions),
    #[structopt(setting = structopt::clap::AppSettings::Hidden)]
    Relay(RelayOptions),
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
    /// Number of connections, each with its own socket
    #[structopt(long, default_value = "1")]
    connections: usize,
    /// Operations in flight per connection
    #[structopt(long, default_value = "1")]
    outstanding: usize,
    /// Value size in bytes
    #[structopt(long, default_value = "100")]
    value: usize,
    /// Number of distinct keys, up to 100,000,000
    #[structopt(long, default_value = "10000")]
    keys: u64,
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

#[derive(StructOpt)]
struct FloorOptions {
    /// Number of closed-loop clients, each with its own socket
    #[structopt(long, default_value = "1")]
    connections: usize,
    /// Batch the requests of each wake-up into one datagram per follower
    #[structopt(long)]
    batch: bool,
    /// Request size in bytes, including overhead
    #[structopt(long, default_value = "160")]
    bytes: usize,
    /// First of three UDP ports on 127.0.0.1
    #[structopt(long, default_value = "7480")]
    port: u16,
    /// Duration in seconds
    #[structopt(long, default_value = "5")]
    duration: f64,
}

#[derive(StructOpt)]
struct ContentionOptions {
    /// Directory on the disk to measure; needs 3 GB
    #[structopt(long, default_value = "/var/tmp")]
    dir: PathBuf,
    /// First of three TCP ports on 127.0.0.1 for the servers
    #[structopt(long, default_value = "7480")]
    port: u16,
    /// Seconds per measurement
    #[structopt(long, default_value = "3")]
    duration: f64,
}

#[derive(StructOpt)]
struct OperationsOptions {
    /// Measure durable mode on the disk of this directory, instead of memory mode
    #[structopt(long)]
    dir: Option<PathBuf>,
    /// First of six TCP ports on 127.0.0.1, for etcd
    #[structopt(long, default_value = "7480")]
    port: u16,
    /// Seconds per measurement
    #[structopt(long, default_value = "3")]
    duration: f64,
}

#[derive(StructOpt)]
struct PageOptions {
    /// First of three TCP ports on 127.0.0.1
    #[structopt(long, default_value = "7480")]
    port: u16,
    /// Number of partitions
    #[structopt(long, default_value = "64")]
    partitions: u32,
    /// Seconds with pages, and as many without
    #[structopt(long, default_value = "60")]
    duration: f64,
}

#[derive(StructOpt)]
struct TransferOptions {
    /// Total size of keys and values in MiB
    #[structopt(long, default_value = "1024")]
    mib: u64,
    /// Value size in bytes
    #[structopt(long, default_value = "1024")]
    value: usize,
    /// Number of partitions
    #[structopt(long, default_value = "1")]
    partitions: u32,
    /// Seconds of baseline load, without a transfer
    #[structopt(long, default_value = "5")]
    duration: f64,
}

#[derive(StructOpt)]
struct ScaleOptions {
    /// Seconds for each measurement
    #[structopt(long, default_value = "3")]
    duration: f64,
}

#[derive(StructOpt)]
struct PathOptions {
    /// Total number of operations
    #[structopt(long, default_value = "200000")]
    operations: u64,
    /// Number of clients
    #[structopt(long, default_value = "1")]
    clients: usize,
    /// Operations in flight per client
    #[structopt(long, default_value = "1")]
    outstanding: usize,
    /// Value size in bytes
    #[structopt(long, default_value = "100")]
    value: usize,
    /// Read instead of writing
    #[structopt(long)]
    get: bool,
    /// Number of partitions
    #[structopt(long, default_value = "8")]
    partitions: u32,
    /// Choose among a million keys at random, instead of 10,000 sequentially
    #[structopt(long)]
    random: bool,
}

#[derive(StructOpt)]
struct LinksOptions {
    /// Simulated seconds per loss rate
    #[structopt(long, default_value = "60")]
    duration: f64,
}

#[derive(StructOpt)]
struct StreamOptions {
    /// Local UDP address, as IP:PORT
    #[structopt(long, default_value = "0.0.0.0:7480")]
    listen: SocketAddr,
    /// Send to the receiver at this IP:PORT
    #[structopt(long)]
    to: Option<SocketAddr>,
    /// Congestion control: cubic or model
    #[structopt(long, default_value)]
    congestion: Congestion,
    /// Message size in bytes; keep it small enough for the path to deliver several per second
    #[structopt(long, default_value = "8192")]
    message: usize,
    /// Duration in seconds, measured from connection
    #[structopt(long, default_value = "10")]
    duration: f64,
}

#[derive(StructOpt)]
struct RelayOptions {
    #[structopt(long)]
    listen: SocketAddr,
    #[structopt(long)]
    follower: Vec<SocketAddr>,
    #[structopt(long)]
    batch: bool,
}

fn main() -> ExitCode {
    let result = match Command::from_args() {
        Command::Load(options) => load(&options),
        Command::Compare(options) => compare::run(&options),
        Command::Durable(options) => durable::run(&options),
        Command::Operations(options) => {
            operations::run(options.dir.as_deref(), options.port, Duration::from_secs_f64(options.duration))
        }
        Command::Redis(options) => redis_port::run(&options),
        Command::Zones(options) => zones::run(&options).map_err(|error| error.to_string()),
        Command::Contention(options) => {
            contention::run(&options.dir, options.port, Duration::from_secs_f64(options.duration))
        }
        Command::Page(options) => {
            page::run(options.port, options.partitions, Duration::from_secs_f64(options.duration))
        }
        Command::Restart(options) => restart::run(&options),
        Command::Memory(options) => memory::run(&options),
        Command::Growth(options) => growth::run(&options),
        Command::Large(options) => large::run(&options),
        Command::ScaleOut(options) => scale_out::run(&options),
        Command::Floor(options) => floor(&options),
        Command::Transfer(options) => transfer::run(&transfer::Transfer {
            bytes: options.mib << 20,
            value: options.value,
            partitions: options.partitions,
            duration: Duration::from_secs_f64(options.duration),
        }),
        Command::Scale(options) => scale::run(Duration::from_secs_f64(options.duration)),
        Command::Path(options) => path::run(&path::Path {
            operations: options.operations,
            clients: options.clients,
            outstanding: options.outstanding,
            value: options.value,
            get: options.get,
            partitions: options.partitions,
            random: options.random,
        }),
        Command::Links(options) => {
            links::run(Duration::from_secs_f64(options.duration));
            println!();
            messages::run();
            Ok(())
        }
        Command::Stream(options) => stream::run(&stream::Stream {
            listen: options.listen,
            to: options.to,
            congestion: options.congestion,
            message: options.message,
            duration: Duration::from_secs_f64(options.duration),
        })
        .map_err(|error| error.to_string()),
        Command::Relay(options) if options.follower.is_empty() => {
            relay::follower(options.listen).map_err(|error| error.to_string())
        }
        Command::Relay(options) => {
            relay::leader(options.listen, &options.follower, options.batch).map_err(|error| error.to_string())
        }
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(why) => {
            eprintln!("haystack-bench: {why}");
            ExitCode::FAILURE
        }
    }
}

fn load(options: &LoadOptions) -> Result<(), String> {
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
    if options.get + options.put + options.cas == 0 || options.connections == 0 || options.outstanding == 0 {
        return Err("--connections, --outstanding and one of --get, --put, --cas must be above 0".to_owned());
    }
    let (mix, what) = match *options {
        LoadOptions { increments: true, .. } => (load::Mix::Increments, "increments".to_owned()),
        LoadOptions { transactions: true, .. } => (load::Mix::Pairs, "transactions".to_owned()),
        LoadOptions { get, put, cas, .. } => {
            (load::Mix::Plain(get, put, cas), format!("get:put:cas {get}:{put}:{cas}"))
        }
    };
    let measured = load::run(&load::Load {
        name: format!("{} x {} {what}", options.connections, options.outstanding),
        connections: options.connections,
        outstanding: options.outstanding,
        value: options.value,
        keys: options.keys,
        choice: match *options {
            LoadOptions { zipfian: true, keys, .. } => Choice::zipfian(keys),
            LoadOptions { random: true, .. } => Choice::Uniform,
            _ => Choice::Sequential,
        },
        operations: u64::MAX,
        mix,
        warm_up: Duration::ZERO,
        duration: Duration::from_secs_f64(options.duration),
        client,
    })?;
    println!("{}", measured.line());
    Ok(())
}

fn floor(options: &FloorOptions) -> Result<(), String> {
    let relay = floor::Relay::start(Hosts::Loopback, options.port, options.batch)
        .map_err(|error| error.to_string())?;
    let name = if options.batch { "baseline, batched" } else { "baseline" };
    let duration = Duration::from_secs_f64(options.duration);
    let measured = floor::run(name, &relay, options.connections, options.bytes, Duration::ZERO, duration);
    println!("{}", measured.map_err(|error| error.to_string())?.line());
    Ok(())
}
