//! `haystack-bench`: closed-loop load on a cluster, and the floor that the kernel sets, in one run.

// The tests of the links hold their bounds on the same line.
#[path = "../../../wire/tests/bottleneck/mod.rs"]
mod bottleneck;
mod cluster;
mod compare;
mod floor;
mod links;
mod load;
mod messages;
mod others;
mod path;
mod process;
mod relay;
mod report;
mod scale;
mod stream;
mod transfer;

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

/// That of the daemon, so that a client's part in what is measured is as small.
#[global_allocator]
static ALLOCATOR: MiMalloc = MiMalloc;

#[derive(StructOpt)]
#[structopt(about = "Measures a cluster beside what the kernel gives")]
enum Command {
    /// Closed-loop load on a running cluster
    Load(LoadOptions),
    /// Ours beside the floor, and beside Redis and etcd where installed, on one core and on two, as a table; run it under
    /// `chrt -r 5`, so that nothing else on the host disturbs it
    Compare(CompareOptions),
    /// A bare UDP relay in the pattern of a replicated write: client, leader, two followers, leader, client
    Floor(FloorOptions),
    /// A state copied to a newcomer beside a plain copy of as many bytes, and what a client feels of it
    Transfer(TransferOptions),
    /// How cost grows with partitions, clients and the length of values, as tables; run it under `chrt -r 5`
    Scale(ScaleOptions),
    /// The path of an operation in memory, without the kernel: the same instructions in every run, for profilers
    Path(PathOptions),
    /// Goodput of a link at 100 Mbit/s and 50 ms for several rates of loss, in virtual time, and what a message costs, as tables
    Links(LinksOptions),
    /// Goodput of a link between two hosts, in Mbit/s: run it on one, then with --to on the other
    Stream(StreamOptions),
    #[structopt(setting = structopt::clap::AppSettings::Hidden)]
    Relay(RelayOptions),
}

#[derive(StructOpt)]
struct LoadOptions {
    /// Daemons, HOST:PORT[,...]
    #[structopt(long, default_value = "127.0.0.1:7400,127.0.0.1:7401,127.0.0.1:7402")]
    connect: String,
    /// The cluster's name
    #[structopt(long, default_value = haystack_wire::ids::DEFAULT_CLUSTER_NAME)]
    cluster: String,
    /// File with a client key or the cluster key
    #[structopt(long)]
    key_file: Option<PathBuf>,
    /// Connections, each with a socket of its own
    #[structopt(long, default_value = "1")]
    connections: usize,
    /// Operations that each connection keeps under way
    #[structopt(long, default_value = "1")]
    outstanding: usize,
    /// Bytes of each value
    #[structopt(long, default_value = "100")]
    value: usize,
    /// Different keys, up to 100,000,000
    #[structopt(long, default_value = "10000")]
    keys: u64,
    /// Draws keys at random, instead of taking them in order
    #[structopt(long)]
    random: bool,
    /// Share of gets
    #[structopt(long, default_value = "0")]
    get: u32,
    /// Share of puts
    #[structopt(long, default_value = "1")]
    put: u32,
    /// Share of compare-and-swaps, each on a key that only its connection writes
    #[structopt(long, default_value = "0")]
    cas: u32,
    /// Seconds
    #[structopt(long, default_value = "5")]
    duration: f64,
}

#[derive(StructOpt)]
struct FloorOptions {
    /// Closed-loop clients, each with a socket of its own
    #[structopt(long, default_value = "1")]
    connections: usize,
    /// Gather all requests of one wake-up into one datagram to each follower
    #[structopt(long)]
    batch: bool,
    /// Bytes of each request: a value and what goes with it
    #[structopt(long, default_value = "160")]
    bytes: usize,
    /// First of three UDP ports on 127.0.0.1
    #[structopt(long, default_value = "7480")]
    port: u16,
    /// Seconds
    #[structopt(long, default_value = "5")]
    duration: f64,
}

#[derive(StructOpt)]
struct CompareOptions {
    /// First of ten ports on 127.0.0.1, UDP and TCP, for the floor and the other systems
    #[structopt(long, default_value = "7480")]
    port: u16,
    /// Seconds for each of some sixty measurements, which are made in parts, in turns
    #[structopt(long, default_value = "2")]
    duration: f64,
}

#[derive(StructOpt)]
struct TransferOptions {
    /// Bytes of keys and values, in MiB
    #[structopt(long, default_value = "1024")]
    mib: u64,
    /// Bytes of each value
    #[structopt(long, default_value = "1024")]
    value: usize,
    /// Partitions that they are divided into
    #[structopt(long, default_value = "1")]
    partitions: u32,
    /// Seconds of load without a copy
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
    /// Operations in all
    #[structopt(long, default_value = "200000")]
    operations: u64,
    /// Clients
    #[structopt(long, default_value = "1")]
    clients: usize,
    /// Operations that each keeps under way
    #[structopt(long, default_value = "1")]
    outstanding: usize,
    /// Bytes of each value
    #[structopt(long, default_value = "100")]
    value: usize,
    /// Reads instead of writing
    #[structopt(long)]
    get: bool,
}

#[derive(StructOpt)]
struct LinksOptions {
    /// Seconds that pass on the line for each rate of loss
    #[structopt(long, default_value = "60")]
    duration: f64,
}

#[derive(StructOpt)]
struct StreamOptions {
    /// UDP address of this end, IP:PORT
    #[structopt(long, default_value = "0.0.0.0:7480")]
    listen: SocketAddr,
    /// The end that counts, IP:PORT; this one sends
    #[structopt(long)]
    to: Option<SocketAddr>,
    /// What limits how much is on its way: cubic or model
    #[structopt(long, default_value)]
    congestion: Congestion,
    /// Bytes of each message: few enough that a slow path delivers some in every second
    #[structopt(long, default_value = "8192")]
    message: usize,
    /// Seconds, from when both have met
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
        Command::Compare(options) => compare::run(options.port, options.duration),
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
    let measured = load::run(&load::Load {
        name: format!(
            "{} x {} get:put:cas {}:{}:{}",
            options.connections, options.outstanding, options.get, options.put, options.cas
        ),
        connections: options.connections,
        outstanding: options.outstanding,
        value: options.value,
        keys: options.keys,
        random: options.random,
        operations: u64::MAX,
        mix: (options.get, options.put, options.cas),
        warm_up: Duration::ZERO,
        duration: Duration::from_secs_f64(options.duration),
        client,
    })?;
    println!("{}", measured.line());
    Ok(())
}

fn floor(options: &FloorOptions) -> Result<(), String> {
    let relay = floor::Relay::start(options.port, options.batch).map_err(|error| error.to_string())?;
    let name = if options.batch { "floor, replica leg batched" } else { "floor" };
    let duration = Duration::from_secs_f64(options.duration);
    let measured = floor::run(name, &relay, options.connections, options.bytes, Duration::ZERO, duration);
    println!("{}", measured.map_err(|error| error.to_string())?.line());
    Ok(())
}
