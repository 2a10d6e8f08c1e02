//! A snapshot transfer to a learner, compared with a plain TCP copy, and its effect on client latency.

use std::io::{Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use haystack_client::core::Config;
use haystack_client::{Connection, Options, PartitionMap};

use crate::cluster::Cluster;
use crate::keys::Choice;
use crate::load::{self, KEY, Load};
use crate::report::Measured;

/// Replicas of every partition.
const REPLICAS: usize = 3;
/// The cluster has one more node than replicas. The extra node receives the snapshots.
const NODES: usize = REPLICAS + 1;
/// Bytes that the plain copy writes and reads at a time.
const PIECE: usize = 256 << 10;
/// How often the transfer's progress is polled.
const LOOK: Duration = Duration::from_millis(10);
/// The timeout for a snapshot transfer.
const PATIENCE: Duration = Duration::from_secs(600);

/// The parameters of a transfer.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Transfer {
    /// Bytes of keys and values together.
    pub(crate) bytes: u64,
    /// Bytes of each value.
    pub(crate) value: usize,
    pub(crate) partitions: u32,
    /// How long to measure the baseline client latency, with no transfer running.
    pub(crate) duration: Duration,
}

/// Measures how long it takes to send `bytes` bytes over one TCP connection on loopback.
#[expect(clippy::disallowed_methods, reason = "a benchmark is where time is measured")]
fn plain(bytes: u64) -> Result<Duration, std::io::Error> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
    let addr = listener.local_addr()?;
    let begin = Instant::now();
    let writer = thread::spawn(move || {
        let mut stream = TcpStream::connect(addr)?;
        let piece = vec![7; PIECE];
        let mut left = bytes;
        while left > 0 {
            let len = left.min(PIECE as u64);
            stream.write_all(&piece[..len as usize])?;
            left -= len;
        }
        Ok::<(), std::io::Error>(())
    });
    let (mut stream, _) = listener.accept()?;
    let mut piece = vec![0; PIECE];
    while stream.read(&mut piece)? > 0 {}
    writer.join().unwrap_or_else(|_| Err(std::io::Error::other("the writer thread panicked")))?;
    Ok(begin.elapsed())
}

/// Asks every daemon for its partition map and returns the newest, since a daemon's map can lag by up to a second.
fn newest_map(addresses: &[SocketAddr]) -> Result<PartitionMap, String> {
    // An idle connection does not refresh its map, so open a new one.
    let ask = |addr: &SocketAddr| Connection::open(Options::new([addr.to_string()]))?.map();
    let maps: Result<Vec<PartitionMap>, _> = addresses.iter().map(ask).collect();
    let newest = maps.map_err(|error| error.to_string())?.into_iter().max_by_key(|map| map.epoch);
    newest.ok_or_else(|| "there is no daemon".to_owned())
}

/// Sets the replication factor, and waits until every partition has reached it.
#[expect(clippy::disallowed_methods, reason = "a benchmark is where time is measured")]
fn copy(addresses: &[SocketAddr], replicas: usize) -> Result<Duration, String> {
    let mut ctl = std::env::current_exe().map_err(|error| error.to_string())?;
    ctl.set_file_name("haystackctl");
    let connect: Vec<String> = addresses.iter().map(ToString::to_string).collect();
    let begin = Instant::now();
    let ordered = Command::new(&ctl)
        .args(["--connect", &connect.join(","), "set", "replicas", &replicas.to_string()])
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .status()
        .map_err(|error| format!("{}: {error}; build it first", ctl.display()))?;
    if !ordered.success() {
        return Err("the cluster rejected the admin request".to_owned());
    }
    while begin.elapsed() < PATIENCE {
        let map = newest_map(addresses)?;
        if map.partitions.iter().all(|partition| partition.replicas.len() == replicas) {
            return Ok(begin.elapsed());
        }
        thread::sleep(LOOK);
    }
    Err(format!("the snapshot transfer took more than {} s", PATIENCE.as_secs()))
}

/// Measures, and prints the ratios.
///
/// # Errors
/// If the cluster cannot be started or a snapshot transfer fails.
pub(crate) fn run(transfer: &Transfer) -> Result<(), String> {
    let partitions = transfer.partitions.to_string();
    let (nodes, replicas) = (NODES.to_string(), REPLICAS.to_string());
    let cluster = Cluster::start(&["--nodes", &nodes, "--replicas", &replicas, "--partitions", &partitions])?;
    let addresses = cluster.addresses();
    let keys = transfer.bytes / (KEY + transfer.value) as u64;
    let load = |name: &str, shape: (usize, usize), operations, duration| Load {
        name: name.to_owned(),
        connections: shape.0,
        outstanding: shape.1,
        value: transfer.value,
        keys,
        choice: Choice::Sequential,
        operations,
        mix: load::Mix::Plain(0, 1, 0),
        duration,
        warm_up: Duration::ZERO,
        client: Config::new(addresses.to_vec()),
    };
    let print = |measured: Measured| {
        eprintln!("{}", measured.line());
        measured
    };
    print(load::run(&load("filling", (4, 64), keys, PATIENCE))?);
    let without = print(load::run(&load("PUT, 1 client", (1, 1), u64::MAX, transfer.duration))?);
    let plain = plain(transfer.bytes).map_err(|error| format!("baseline TCP transfer: {error}"))?;
    let alone = copy(addresses, NODES)?;
    copy(addresses, REPLICAS)?;
    let over = AtomicBool::new(false);
    let (copied, during) = thread::scope(|scope| {
        let copying = scope.spawn(|| {
            let copied = copy(addresses, NODES);
            over.store(true, Ordering::Relaxed);
            copied
        });
        let during = load::run_until(&load("PUT, 1 client, copying", (1, 1), u64::MAX, PATIENCE), &over);
        (copying.join(), during)
    });
    let (copied, during) = (copied.map_err(|_| "the transfer thread panicked")??, print(during?));
    let rate = |took: Duration| transfer.bytes as f64 / 1e6 / took.as_secs_f64();
    println!("| measurement | baseline | haystack | ratio |");
    println!("|---|---|---|---|");
    for (name, took) in [("idle", alone), ("with one client", copied)] {
        println!(
            "| transfer of {} MB, {name}: TCP, snapshot | {:.0} MB/s | {:.0} MB/s | {:.0} % |",
            transfer.bytes / 1_000_000,
            rate(plain),
            rate(took),
            100.0 * rate(took) / rate(plain),
        );
    }
    for (name, quantile) in [("p50", 0.5), ("p99", 0.99)] {
        let (before, while_copying) = (without.percentile(quantile), during.percentile(quantile));
        let ratio = while_copying / before;
        println!("| PUT {name} | {before:.0} us | {while_copying:.0} us | {ratio:.2} |");
    }
    println!("\nfailed operations: {}", without.failed + during.failed);
    Ok(())
}
