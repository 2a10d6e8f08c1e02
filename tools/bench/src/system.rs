//! The servers under test: a cluster of daemons or a Valkey with its replicas, on loopback or in zones.

mod daemons;
mod valkey;

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::num::NonZeroU32;
use std::path::{Path, PathBuf};
use std::time::Duration;

use haystack_client::Status;

use crate::fill::Records;
use crate::hosts::{HOSTS, Hosts};
use crate::process::{family, memory, thread_times};
use crate::variants::Variant;
use crate::{Fallible, client};
pub(crate) use daemons::{Daemons, counter, partitions};
pub(crate) use valkey::Valkey;

/// A file system in memory, which every Linux has.
pub(crate) const MEMORY: &str = "/dev/shm";

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Product {
    /// Valkey, or Redis if only that is installed. If it is durable, it syncs every write.
    Valkey {
        durable: bool,
    },
    Haystack(Variant),
}

impl Product {
    /// Starts the servers, and returns once they serve clients.
    pub(crate) fn start(self, setup: Setup) -> Fallible<Box<dyn System>> {
        Ok(match self {
            Self::Valkey { durable } => Box::new(Valkey::start(durable, setup)?),
            Self::Haystack(variant) => Box::new(Daemons::start(variant, setup)?),
        })
    }
}

/// Where the servers of a system run.
#[derive(Clone)]
pub(crate) struct Setup {
    pub(crate) hosts: Hosts,
    /// The number of daemons, or of Valkey's primary and replicas.
    pub(crate) servers: u16,
    /// The parent of the servers' temporary directory.
    pub(crate) dir: PathBuf,
    /// The first server's Redis port, after which the others follow. Only daemons on loopback can do without.
    pub(crate) port: Option<u16>,
    /// If set, each daemon has its own ext4 of this size on a loop device, in a mount namespace that ends with it.
    pub(crate) disk_mib: Option<NonZeroU32>,
    /// Further lines of the daemons' configuration file.
    pub(crate) settings: String,
    /// The words of a command through which each daemon runs.
    pub(crate) wrapper: Vec<String>,
}

impl Setup {
    /// Three servers on loopback.
    pub(crate) fn new(dir: impl AsRef<Path>, port: impl Into<Option<u16>>) -> Self {
        let dir = dir.as_ref().to_owned();
        let port = port.into();
        Self {
            hosts: Hosts::Loopback,
            servers: HOSTS,
            dir,
            port,
            disk_mib: None,
            settings: String::new(),
            wrapper: Vec::new(),
        }
    }

    /// One server on loopback.
    pub(crate) fn single(dir: impl AsRef<Path>, port: u16) -> Self {
        Self { servers: 1, ..Self::new(dir, port) }
    }

    pub(crate) fn with_memory_limit(mut self, mib: u64) -> Self {
        self.settings += &format!("memory_limit = '{mib}MiB'\n");
        self
    }
}

/// Running servers, which end when this is dropped.
///
/// Clients are numbered. Consecutive numbers rotate over the zones, and over the servers that accept writes.
pub(crate) trait System {
    /// The title of its column in a table.
    fn name(&self) -> String;

    fn setup(&self) -> &Setup;

    fn pids(&self) -> Vec<u32>;

    /// The Redis ports that clients use. In zones, each is reachable from its own zone.
    fn addresses(&self) -> Vec<SocketAddr>;

    /// Fails if a server has exited by itself.
    fn check(&mut self) -> Fallible<()>;

    /// Waits until no work is left over from the start, or from earlier writes.
    fn await_rest(&self) -> Fallible<()>;

    /// The status of each initial daemon. Valkey has none.
    fn statuses(&self) -> Fallible<Vec<Status>>;

    /// Moves this thread to a client's zone, and returns that client's server. A single server has all clients in its zone.
    fn enter(&self, client: usize) -> Fallible<SocketAddr> {
        let Setup { hosts, servers, .. } = self.setup();
        hosts.enter((client % usize::from(*servers)) as u16)?;
        Ok(self.addresses().into_iter().cycle().nth(client).ok_or("the daemons have no Redis port")?)
    }

    fn connect(&self, client: usize) -> Fallible<redis::Connection> {
        client::connect(self.enter(client)?)
    }

    /// The number of a client of each server. Those of the daemons that lead the most partitions are first, and fastest.
    fn by_leadership(&self) -> Fallible<Vec<usize>> {
        let statuses = self.statuses()?;
        let mut clients = Vec::from_iter(0..statuses.len().max(1));
        clients.sort_by_key(|client| Reverse(statuses.get(*client).map(led_partitions)));
        Ok(clients)
    }

    /// The address of the server that leads the most partitions.
    fn fastest(&self) -> Fallible<SocketAddr> {
        self.enter(self.by_leadership()?[0])
    }

    /// Writes the records, and waits for the replication or checkpoint that this has caused.
    fn store(&self, records: Records) -> Fallible<()> {
        self.await_rest()?;
        records.store(self.fastest()?)?;
        self.await_rest()
    }

    /// The resident memory of the largest server, in MB.
    fn resident(&self) -> Fallible<f64> {
        self.pids().into_iter().try_fold(0.0, |largest, pid| Ok(memory(pid, "VmRSS:")?.max(largest)))
    }
}

/// The number of partitions that a daemon leads, according to its own status.
fn led_partitions(status: &Status) -> usize {
    partitions(status).filter(|group| group.leader.is_some_and(|ballot| ballot.node == status.node)).count()
}

/// Runs `work`, and returns the processor time that each thread of the servers and their interpreters has used meanwhile.
pub(crate) fn thread_usage<T>(
    system: &dyn System,
    work: impl FnOnce() -> Fallible<T>,
) -> Fallible<(T, Vec<Duration>)> {
    let times = || -> BTreeMap<PathBuf, Duration> {
        system.pids().into_iter().flat_map(family).flat_map(thread_times).flatten().collect()
    };
    let before = times();
    let result = work()?;
    let used = |(thread, time): (PathBuf, Duration)| {
        time.saturating_sub(before.get(&thread).copied().unwrap_or_default())
    };
    Ok((result, times().into_iter().map(used).collect()))
}
