//! Writes of 100 kB values. Each storage mode is compared with a Redis that uses the disk in the same way.

use std::cell::Cell;
use std::sync::atomic::AtomicBool;

use super::{Options, tool};
use crate::daemons::Daemons;
use crate::hosts::{HOSTS, Hosts};
use crate::others::Other;
use crate::report::Measured;
use crate::samples::{Samples, Unit};
use crate::turns;
use crate::variants::Variant;

/// The workload's name on the command line.
pub(super) const NAME: &str = "set-100k";
const VALUE_BYTES: u64 = 100_000;
/// The number of connections, and of keys.
const CLIENTS: u64 = 50;
/// A cluster's unmeasured requests. They fill the log twice over, after which it reuses its segments.
const CLUSTER_WARM_UP: u64 = 6000;
const REDIS_WARM_UP: u64 = 1500;
/// The most requests in a turn of a durable system, since the append-only files only grow.
const DURABLE_TURN_MAX: u64 = 3000;

/// A server, or the first daemon of a cluster.
struct System {
    name: String,
    port: u16,
    /// Requests per second in the latest turn.
    rate: Cell<f64>,
}

impl System {
    fn warmed_up(name: String, port: u16, requests: u64) -> Result<Self, String> {
        let system = Self { name, port, rate: Cell::new(0.0) };
        system.send(0, requests).map(|_| system)
    }

    fn send(&self, server: u16, requests: u64) -> Result<Measured, String> {
        let flags = format!("-c {CLIENTS} -r {CLIENTS} -d {VALUE_BYTES}");
        tool::measure(&self.name, self.port + server, requests, &flags, &["-t", "SET"])
            .inspect(|measured| self.rate.set(measured.rate()))
    }
}

/// Measures every selected variant, one at a time.
pub(super) fn run(options: &Options, over: &AtomicBool) -> Result<Samples, String> {
    let mut table = Samples::new(format!("SET of 100 kB, `-c {CLIENTS}`"));
    options.variants.all().into_iter().try_for_each(|variant| compare(options, variant, over, &mut table))?;
    Ok(table)
}

fn compare(
    options: &Options,
    variant: Variant,
    over: &AtomicBool,
    table: &mut Samples,
) -> Result<(), String> {
    let dir = &options.variants.dir;
    let running = Other::Replicated.start_in(Hosts::Loopback, dir, options.port, variant.durable)?;
    let running = running.ok_or("redis-server is not installed")?;
    running.store(options.fill.records(), over)?;
    let settings = options.fill.settings(2 * CLIENTS * VALUE_BYTES);
    let daemons = Daemons::with_redis_ports(variant, dir, &settings, options.port + HOSTS, over)?;
    daemons.store(options.fill.records(), over)?;
    let cluster = System::warmed_up(variant.to_string(), options.port + HOSTS, CLUSTER_WARM_UP)?;
    let redis = System::warmed_up(running.version.clone(), options.port, REDIS_WARM_UP)?;
    let most = if variant.durable { DURABLE_TURN_MAX } else { u64::MAX };
    let seconds = (options.duration / HOSTS.into()).as_secs_f64();
    let turn = |system: &System, server| {
        turns::check(over)?;
        // Replicas that still catch up would take their time from the next turn.
        running.await_replicas()?;
        system.send(server, ((system.rate.get() * seconds) as u64).clamp(CLIENTS, most))
    };
    for _ in 0..options.variants.runs.get() {
        let mut theirs = Measured::new(&redis.name);
        let mut ours = Measured::new(&cluster.name);
        // Each daemon gets a turn, because the port of a partition's leader is faster than the others.
        for daemon in 0..HOSTS {
            theirs.add(&turn(&redis, 0)?);
            ours.add(&turn(&cluster, daemon)?);
        }
        for (name, measured) in [(&redis.name[..], &theirs), ("Three daemons", &ours)] {
            let megabytes = measured.rate() * VALUE_BYTES as f64 / 1e6;
            table.add(variant, format!("{name}, per second"), Unit::Megabytes, megabytes);
        }
        table.add(variant, "Ratio", Unit::Ratio, ours.rate() / theirs.rate());
    }
    Ok(())
}
