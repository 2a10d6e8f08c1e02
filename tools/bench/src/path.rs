//! Measures the CPU cost of an operation without system calls: client, leader and followers run on one thread in
//! virtual time. The work is deterministic, so `valgrind --tool=callgrind` can profile it exactly.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::time::{Duration, Instant as Wall};

use bytes::Bytes;
use haystack_client::core::{Client, Config as ClientConfig, Operation};
use haystack_core::config::Config;
use haystack_core::directory::identity_file::IdentityRecord;
use haystack_core::node::{Identity, Node, Record};
use haystack_wire::Instant;
use haystack_wire::ids::{Boot, NodeId};
use haystack_wire::rng::Rng;
use slog::{Logger, o};
use structopt::StructOpt;

use crate::load::numbered;

const NODES: usize = 3;
/// The one-way delay of a datagram, which is also the clock's step.
const WAY: Duration = Duration::from_micros(20);
/// The timeout for bootstrap and for each operation, in virtual time.
const PATIENCE: Duration = Duration::from_secs(10);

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
    /// Number of partitions
    #[structopt(long, default_value = "8")]
    partitions: u32,
    /// Choose among a million keys at random, instead of 10,000 sequentially
    #[structopt(long)]
    random: bool,
}

struct World {
    now: Instant,
    nodes: Vec<Node>,
    clients: Vec<Client>,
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
        let client = |at: usize| {
            let config = ClientConfig::new(founders.clone());
            Client::new(config, Instant::ZERO, Rng::from_u64(1_000 + at as u64))
        };
        Ok(Self {
            now: Instant::ZERO,
            nodes: (0..NODES).map(node).collect(),
            clients: (0..options.clients)
                .map(client)
                .collect::<Result<_, _>>()
                .map_err(|error| error.to_string())?,
            mail: VecDeque::new(),
            spare: Vec::new(),
            datagrams: 0,
            rng: Rng::from_u64(0),
        })
    }

    /// One loop iteration of every process: input, timers, then output.
    fn turn(&mut self) {
        self.now += WAY;
        for _ in 0..self.mail.len() {
            let Some((from, to, mut datagram)) = self.mail.pop_front() else { break };
            let to = usize::from(to.port()) - 7400;
            match self.nodes.get_mut(to) {
                Some(node) => node.handle_datagram(self.now, from, &mut datagram),
                None => self.clients[to - NODES].handle_datagram(self.now, from, &mut datagram),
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
        for (at, client) in self.clients.iter_mut().enumerate() {
            if client.poll_timeout().is_some_and(|due| due <= self.now) {
                client.handle_timeout(self.now);
            }
            let mut buf = self.spare.pop().unwrap_or_default();
            while let Some(transmit) = client.poll_transmit(self.now, &mut buf) {
                self.datagrams += 1;
                self.mail.push_back((addr(NODES + at), transmit.to, std::mem::take(&mut buf)));
                buf = self.spare.pop().unwrap_or_default();
            }
            self.spare.push(buf);
        }
    }

    /// Runs operations to completion, and returns how many failed.
    fn run(&mut self, options: &Options, operations: u64) -> Result<u64, String> {
        let mut begun = 0;
        let mut done = 0;
        let mut failed = 0;
        let value = Bytes::from(vec![b'v'; options.value]);
        let mut free: Vec<usize> = vec![options.outstanding; self.clients.len()];
        while done < operations {
            for (client, free) in self.clients.iter_mut().zip(&mut free) {
                while *free > 0 && begun < operations {
                    let number = if options.random { self.rng.below(1_000_000) } else { begun % 10_000 };
                    let key = Bytes::copy_from_slice(&numbered(number));
                    let operation =
                        if options.get { Operation::get(key) } else { Operation::put(key, value.clone()) };
                    client
                        .submit(self.now, operation, self.now + PATIENCE)
                        .map_err(|error| error.to_string())?;
                    *free -= 1;
                    begun += 1;
                }
            }
            self.turn();
            for (client, free) in self.clients.iter_mut().zip(&mut free) {
                while let Some(completion) = client.poll_completion() {
                    *free += 1;
                    done += 1;
                    failed += u64::from(completion.outcome.is_err());
                }
            }
        }
        Ok(failed)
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
    let failed = world.run(options, 1_000.min(options.operations))?;
    let begin = Wall::now();
    let before = world.datagrams;
    let failed = failed + world.run(options, options.operations)?;
    let took = begin.elapsed();
    if failed > 0 {
        return Err(format!("{failed} operations failed"));
    }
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
