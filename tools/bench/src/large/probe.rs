//! A paced load of reads and writes. Latencies count from when a request was due, so a stall delays all that it holds up.

use std::time::{Duration, Instant};

use haystack_launcher::requests::{Client, Request, Tally};
use haystack_wire::rng::Rng;

use crate::Fallible;
use crate::background::{End, beside};
use crate::fill::Records;
use crate::keys::record_key;
use crate::process::{now, pause};
use crate::report::Measured;
use crate::system::System;

/// Requests per second.
pub(super) const RATE: u32 = 1000;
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

/// Runs the load for as long as `work` takes, and prints its errors. Its connections are spread over the `ports`, so with
/// none there is no load.
pub(super) fn during<T>(
    name: &str,
    ports: &[u16],
    records: Records,
    work: impl FnOnce() -> T,
) -> (T, Measured) {
    let start = now();
    let client = |(index, &port): (u32, &u16), end: &End| {
        send(port, records, start + Duration::from_secs(index.into()) / RATE, end)
    };
    let (result, clients) = beside((0..CONNECTIONS).zip(ports.iter().cycle()), client, work);
    let mut sum = Measured::new();
    let mut outcomes = Tally::default();
    for (measured, tally) in clients {
        sum.add(&measured);
        outcomes.add(tally);
    }
    if sum.failed > 0 {
        outcomes.report(name);
    }
    (result, sum)
}

/// Sends one connection's requests, from `due` on.
fn send(port: u16, records: Records, mut due: Instant, end: &End) -> (Measured, Tally) {
    let period = Duration::from_secs(CONNECTIONS.into()) / RATE;
    let mut rng = Rng::from_u64(getrandom::u64().unwrap_or_default());
    let mut client = Client::new(port);
    let mut measured = Measured::new();
    while end.get().is_none_or(|end| due < *end) {
        if end.get().is_some_and(|end| end.elapsed() > TIMEOUT) {
            measured.failed += 1;
        } else {
            let request = request(records, &mut rng);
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
fn request(records: Records, rng: &mut Rng) -> Request {
    let key = record_key(rng.below(records.keys));
    let unique = rng.u64();
    let width = records.value;
    Request::new(&match rng.below(10) {
        0 => format!("HSET user:{} seen {unique}", rng.below(HASHES)),
        1 | 2 => format!("SET {key} {unique:v>width$} EX 86400"),
        _ => format!("GET {key}"),
    })
}
