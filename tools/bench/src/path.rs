//! Measures the CPU cost of an operation without system calls: client, leader and followers run on one thread in
//! virtual time. The work is deterministic, so `valgrind --tool=callgrind` can profile it exactly.

mod native;
mod port;

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::time::{Duration, Instant as Wall};

use bytes::Bytes;
use haystack_client::core::Client;
use haystack_core::config::Config;
use haystack_core::directory::identity_file::IdentityRecord;
use haystack_core::node::{Identity, Node, Record};
use haystack_wire::Instant;
use haystack_wire::ids::{Boot, NodeId};
use haystack_wire::rng::Rng;
use slog::{Logger, o};
use structopt::StructOpt;

use crate::load::numbered;
use native::Native;
use port::{Connection, Workload};

const NODES: usize = 3;
/// The one-way delay of a datagram, which is also the clock's step.
const WAY: Duration = Duration::from_micros(20);
/// The timeout for bootstrap and for each operation, in virtual time.
const TIMEOUT: Duration = Duration::from_secs(10);

#[derive(StructOpt)]
pub(crate) struct Options {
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
    /// Send this through a Redis gateway instead: set, set-ex, hset, multi or script. Each client has a gateway of its own
    #[structopt(long, parse(try_from_str = port::workload), conflicts_with = "get")]
    redis: Option<&'static Workload>,
    /// Number of partitions
    #[structopt(long, default_value = "8")]
    partitions: u32,
    /// Choose among a million keys at random, instead of 10,000 sequentially
    #[structopt(long)]
    random: bool,
}

/// A source of operations.
trait Caller {
    /// The client that exchanges datagrams with the nodes.
    fn client(&mut self) -> &mut Client;
    /// Begins an operation on this key.
    fn begin(&mut self, now: Instant, key: &[u8]) -> Result<(), String>;
    /// Handles input and timers, and returns the number of operations that have ended. Fails if one of them has.
    fn run(&mut self, now: Instant) -> Result<usize, String>;
}

struct World {
    now: Instant,
    nodes: Vec<Node>,
    callers: Vec<Box<dyn Caller>>,
    /// The number of operations that each caller has in flight.
    in_flight: Vec<usize>,
    mail: VecDeque<(SocketAddr, SocketAddr, Vec<u8>)>,
    /// Buffers to use again.
    spare: Vec<Vec<u8>>,
    datagrams: u64,
    rng: Rng,
}

fn addr(at: usize) -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], 7400 + at as u16))
}

impl World {
    fn new(options: &Options) -> Result<Self, String> {
        let founders: Vec<SocketAddr> = (0..NODES).map(addr).collect();
        let node = |at: usize| {
            let mut config = Config::new(&format!("n{at}"), addr(at), founders.clone());
            config.bootstrap_delay = Duration::ZERO;
            config.partitions = options.partitions;
            let id = NodeId([at as u8 + 1; 16]);
            let mut persisted = IdentityRecord::fresh(&config.name);
            persisted.begin(id);
            let identity = Identity { node: id, boot: Boot::default(), persisted };
            let log = Logger::root(slog::Discard, o!());
            Node::new(config, identity, Instant::ZERO, Rng::from_u64(at as u64), log)
        };
        let caller = |at: usize| -> Result<Box<dyn Caller>, String> {
            let rng = Rng::from_u64(1_000 + at as u64);
            let value = vec![b'v'; options.value];
            Ok(match options.redis {
                Some(workload) => Box::new(Connection::new(founders.clone(), workload, value, rng)?),
                None => {
                    Box::new(Native::new(founders.clone(), (!options.get).then(|| Bytes::from(value)), rng)?)
                }
            })
        };
        Ok(Self {
            now: Instant::ZERO,
            nodes: (0..NODES).map(node).collect(),
            callers: (0..options.clients).map(caller).collect::<Result<_, _>>()?,
            in_flight: vec![0; options.clients],
            mail: VecDeque::new(),
            spare: Vec::new(),
            datagrams: 0,
            rng: Rng::from_u64(0),
        })
    }

    /// One loop iteration of every process: input, timers, then output.
    fn turn(&mut self) -> Result<(), String> {
        self.now += WAY;
        for _ in 0..self.mail.len() {
            let Some((from, to, mut datagram)) = self.mail.pop_front() else { break };
            let to = usize::from(to.port()) - 7400;
            match self.nodes.get_mut(to) {
                Some(node) => node.handle_datagram(self.now, from, &mut datagram),
                None => self.callers[to - NODES].client().handle_datagram(self.now, from, &mut datagram),
            }
            self.spare.push(datagram);
        }
        for (at, node) in self.nodes.iter_mut().enumerate() {
            if node.poll_timeout().is_some_and(|(due, _)| due <= self.now) {
                node.handle_timeout(self.now);
            }
            while let Some(Record::Identity { lsn, .. }) = node.poll_persist(self.now) {
                node.handle_persisted(self.now, lsn);
            }
            while node.poll_event().is_some() {}
            let mut buf = self.spare.pop().unwrap_or_default();
            while let Some(transmit) = node.poll_transmit(self.now, &mut buf) {
                self.datagrams += 1;
                self.mail.push_back((addr(at), transmit.to, std::mem::take(&mut buf)));
                buf = self.spare.pop().unwrap_or_default();
            }
            self.spare.push(buf);
        }
        for (at, caller) in self.callers.iter_mut().enumerate() {
            self.in_flight[at] -= caller.run(self.now)?;
            let client = caller.client();
            let mut buf = self.spare.pop().unwrap_or_default();
            while let Some(transmit) = client.poll_transmit(self.now, &mut buf) {
                self.datagrams += 1;
                self.mail.push_back((addr(NODES + at), transmit.to, std::mem::take(&mut buf)));
                buf = self.spare.pop().unwrap_or_default();
            }
            self.spare.push(buf);
        }
        Ok(())
    }

    /// Runs operations to completion.
    fn run(&mut self, options: &Options, operations: u64) -> Result<(), String> {
        let mut begun = 0;
        while begun < operations || self.in_flight.iter().any(|count| *count > 0) {
            for (caller, in_flight) in self.callers.iter_mut().zip(&mut self.in_flight) {
                while *in_flight < options.outstanding && begun < operations {
                    let number = if options.random { self.rng.below(1_000_000) } else { begun % 10_000 };
                    caller.begin(self.now, &numbered(number))?;
                    *in_flight += 1;
                    begun += 1;
                }
            }
            self.turn()?;
        }
        Ok(())
    }
}

/// Runs the operations, and prints the time per operation.
///
/// # Errors
/// If an operation fails.
#[expect(clippy::disallowed_methods, reason = "a benchmark is where time is measured")]
pub(crate) fn run(options: &Options) -> Result<(), String> {
    let mut world = World::new(options)?;
    // Warm up links, sessions and maps.
    world.run(options, 1_000.min(options.operations))?;
    let begin = Wall::now();
    let before = world.datagrams;
    world.run(options, options.operations)?;
    let took = begin.elapsed();
    let each = |total: f64| total / options.operations as f64;
    println!(
        "{} operations, {} clients with {} each: {:.0} ns and {:.2} datagrams per operation, summed over clients \
         and nodes",
        options.operations,
        options.clients,
        options.outstanding,
        each(took.as_nanos() as f64),
        each((world.datagrams - before) as f64),
    );
    Ok(())
}
