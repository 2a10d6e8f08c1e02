//! A paced load of reads and writes. Latencies count from when a request was due, so a stall delays all that it holds up.

use std::sync::OnceLock;
use std::thread;
use std::time::{Duration, Instant};

use haystack_launcher::requests::{Client, Request, Tally};
use haystack_wire::rng::Rng;

use crate::Fallible;
use crate::fill::Records;
use crate::keys::record_key;
use crate::process::{now, pause};
use crate::report::Measured;
use crate::system::System;

const CONNECTIONS: u32 = 32;
const HASHES: u64 = 10_000;
/// The time that overdue requests get after the end of the work. Those that remain count as failed.
const TIMEOUT: Duration = Duration::from_secs(30);

/// The Redis ports with the fastest first, and the index of the last one's server, which leads the fewest partitions.
pub(super) fn ranked_ports(system: &dyn System) -> Fallible<(Vec<u16>, usize)> {
    let ranked = system.by_leadership()?;
    let addresses = system.addresses();
    Ok((ranked.iter().map(|server| addresses[*server].port()).collect(), ranked[ranked.len() - 1]))
}

pub(super) struct Probe<'a> {
    /// The ports over which the connections are spread. With none, there is no load.
    pub(super) ports: &'a [u16],
    pub(super) records: Records,
    /// Requests per second.
    pub(super) rate: u32,
}

impl Probe<'_> {
    /// Runs the load for as long as `work` takes, and prints its errors.
    pub(super) fn during<T>(&self, name: &str, work: impl FnOnce() -> T) -> (T, Measured) {
        let start = now();
        let end = &OnceLock::new();
        let mut sum = Measured::new(name);
        let mut outcomes = Tally::default();
        let result = thread::scope(|scope| {
            let spawn = |(index, &port): (u32, &u16)| {
                let first = start + Duration::from_secs(index.into()) / self.rate;
                scope.spawn(move || self.send(port, first, end))
            };
            let clients: Vec<_> = (0..CONNECTIONS).zip(self.ports.iter().cycle()).map(spawn).collect();
            let result = work();
            end.get_or_init(now);
            for client in clients {
                let (measured, tally) = client.join().expect("a client does not panic");
                sum.add(&measured);
                outcomes.add(tally);
            }
            result
        });
        if sum.failed > 0 {
            outcomes.report(name);
        }
        (result, sum)
    }

    /// Sends one connection's requests, from `due` on.
    fn send(&self, port: u16, mut due: Instant, end: &OnceLock<Instant>) -> (Measured, Tally) {
        let period = Duration::from_secs(CONNECTIONS.into()) / self.rate;
        let mut rng = Rng::from_u64(getrandom::u64().unwrap_or_default());
        let mut client = Client::new(port);
        let mut measured = Measured::new("");
        while end.get().is_none_or(|end| due < *end) {
            if end.get().is_some_and(|end| end.elapsed() > TIMEOUT) {
                measured.failed += 1;
            } else {
                let request = self.request(&mut rng);
                pause(due.saturating_duration_since(now()));
                client.call(&request);
                measured.record(due.elapsed());
            }
            due += period;
        }
        measured.failed += client.tally.failed();
        (measured, client.tally)
    }

    /// Seven in ten requests are GETs, two are SETs with a time to live, and one is an HSET.
    fn request(&self, rng: &mut Rng) -> Request {
        let key = record_key(rng.below(self.records.keys));
        let unique = rng.u64();
        let width = self.records.value;
        Request::new(&match rng.below(10) {
            0 => format!("HSET user:{} seen {unique}", rng.below(HASHES)),
            1 | 2 => format!("SET {key} {unique:v>width$} EX 86400"),
            _ => format!("GET {key}"),
        })
    }
}
