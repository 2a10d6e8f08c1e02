//! What the Redis port needs real processes for: sockets, threads, signals, interpreters, memory, stock clients and
//! `haystackctl`. Its other behavior is tested in virtual time, in `tests/sim/src/lab/redis/tests/port`.

mod accounts;
mod audit;
mod availability;
mod bad_input;
mod batching;
mod blocking;
mod bulk;
mod caches;
mod ceiling;
mod connection_limit;
mod contention;
mod databases;
mod diagnosis;
pub(crate) mod differential;
mod field_expiry;
mod flushes;
pub(crate) mod grants;
mod host_password;
mod library;
mod limits;
mod monitoring;
mod ordinary;
mod passwords;
mod pubsub;
pub(crate) mod raw;
mod redis_rs_cluster;
mod soak;
mod sockets;
mod stalled_threads;
mod threads;
mod types;
mod unacked;
mod undeclared;

use std::net::SocketAddr;

use haystack_e2e::{Cluster, Timing, poll, ports};
use raw::Raw;

pub(crate) const NAMES: [&str; 3] = ["n1", "n2", "n3"];
/// One hash tag for each of four partitions.
pub(crate) const TAGS: [&str; 4] = ["{a}", "{b}", "{c}", "{d}"];

pub(crate) fn reserve_address() -> SocketAddr {
    ports::address().parse().unwrap()
}

/// A cluster in which every daemon holds all four partitions. The first three daemons have a Redis port.
pub(crate) struct Store {
    pub(crate) cluster: Cluster,
    pub(crate) ports: [SocketAddr; 3],
}

impl Store {
    fn start(flags: &[&str]) -> Self {
        Self::start_with(3, flags, |_| {})
    }

    /// Like [`Self::start`], for the tests of the default deadlines.
    fn with_default_deadlines(count: usize, flags: &[&str]) -> Self {
        Self::start_with(count, flags, |cluster| cluster.set_timing(Timing::Default))
    }

    fn start_with(count: usize, flags: &[&str], prepare: impl FnOnce(&mut Cluster)) -> Self {
        Self::launch(count, &[&["--partitions", "4"], flags].concat(), prepare)
    }

    /// Like [`Self::start_with`], but `flags` choose the partitions.
    fn launch(count: usize, flags: &[&str], prepare: impl FnOnce(&mut Cluster)) -> Self {
        let mut cluster = Cluster::for_redis(count, &[&["--replicas", &count.to_string()], flags].concat());
        let ports = NAMES.map(|_| reserve_address());
        for (name, port) in NAMES.iter().zip(ports).take(count) {
            cluster.add_flags(name, &["--resp", &port.to_string()]);
        }
        prepare(&mut cluster);
        cluster.start_all();
        Self { cluster, ports }
    }

    pub(crate) fn raw(&self, daemon: usize) -> Raw {
        raw::open(self.ports[daemon])
    }

    /// A connection of redis-rs, with its default options.
    fn connect(&self, daemon: usize) -> redis::Connection {
        redis::Client::open(format!("redis://{}", self.ports[daemon])).unwrap().get_connection().unwrap()
    }

    /// Makes a daemon the leader of a key's partition.
    fn lead(&self, key: &str, name: &str) {
        poll(&format!("{name} to lead {key}"), || {
            let place = self.cluster.ask(&["where", key]);
            let leads = place["leader"]["name"] == name;
            if !leads {
                self.cluster.ctl(&["transfer-leader", &place["group"].to_string(), name]);
            }
            leads.then_some(())
        });
    }
}
