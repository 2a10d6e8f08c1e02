//! Runs the systems that haystack is compared with, if their executables are on the `PATH`. Valkey is preferred to
//! Redis.

mod drive;
mod etcd;
mod redis;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use tempfile::TempDir;

use crate::hosts::{self, HOSTS, Hosts};
use crate::process::Process;
use crate::report::Measured;
use crate::watch::{Audience, Watched};
pub(crate) use drive::{Operation, Shape};
pub(crate) use redis::command;

/// The start-up timeout. etcd elects a leader within two seconds.
const PATIENCE: Duration = Duration::from_secs(20);
/// A file system in memory, which every Linux has.
pub(crate) const MEMORY: &str = "/dev/shm";

/// A system to compare with.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Other {
    /// An unreplicated Redis.
    Redis,
    /// Redis with two replicas. A write is complete once one replica has acknowledged it (`WAIT 1`).
    RedisWait,
    /// Redis Cluster with a primary on each host, each replicated like [`Self::RedisWait`].
    RedisCluster,
    /// Three etcd members, with all requests sent to the leader.
    Etcd,
}

impl Other {
    /// Every system, with its name on the command line.
    pub(crate) const ALL: [(&str, Self); 4] = [
        ("redis", Self::Redis),
        ("redis-wait", Self::RedisWait),
        ("redis-cluster", Self::RedisCluster),
        ("etcd", Self::Etcd),
    ];

    /// The number of ports that the system uses.
    pub(crate) const fn ports(self) -> u16 {
        match self {
            Self::Redis => 1,
            Self::RedisWait => HOSTS,
            Self::RedisCluster => HOSTS * HOSTS,
            Self::Etcd => 2 * HOSTS,
        }
    }

    /// Starts the system in memory, on consecutive ports from `port`. Returns `None` if it is not installed.
    ///
    /// # Errors
    /// If it does not become ready.
    pub(crate) fn start(self, hosts: Hosts, port: u16) -> Result<Option<Running>, String> {
        self.start_in(hosts, Path::new(MEMORY), port, false)
    }

    /// Starts the system on loopback, syncing every write to files in `parent`.
    pub(crate) fn start_durable(self, parent: &Path, port: u16) -> Result<Option<Running>, String> {
        self.start_in(Hosts::Loopback, parent, port, true)
    }

    /// Starts the system with its files in `parent`. If `durable`, it syncs every write.
    pub(crate) fn start_in(
        self,
        hosts: Hosts,
        parent: &Path,
        port: u16,
        durable: bool,
    ) -> Result<Option<Running>, String> {
        let products: &[(&str, &str)] = match self {
            Self::Etcd => &[("etcd", "etcd")],
            _ => &[("Valkey", "valkey-server"), ("Redis", "redis-server")],
        };
        let found = products.iter().find_map(|(product, program)| Some((*product, installed(program)?)));
        let Some((product, program)) = found else { return Ok(None) };
        let directory = tempfile::Builder::new().prefix("haystack-bench-").tempdir_in(parent);
        let directory = directory.map_err(|error| format!("{}: {error}", parent.display()))?;
        let version = Command::new(&program).arg("--version").output().map_err(|error| error.to_string())?;
        let version = String::from_utf8_lossy(&version.stdout);
        // The version is the third word, as in `etcd Version: 3.4.23` or `Redis server v=7.0.15 sha=...`.
        let version = version.split_whitespace().nth(2).unwrap_or_default().trim_start_matches("v=");
        let redis = redis::Servers { program: &program, hosts, port, directory: directory.path(), durable };
        let (variant, servers, processes) = match self {
            Self::Redis => (", unreplicated", 1, redis.replicated(0)?),
            Self::RedisWait => (", WAIT 1", 1, redis.replicated(HOSTS - 1)?),
            Self::RedisCluster => (" Cluster, WAIT 1", HOSTS, redis.cluster()?),
            Self::Etcd => ("", HOSTS, etcd::start(&program, hosts, port, directory.path())?),
        };
        Ok(Some(Running {
            system: self,
            name: format!("{product}{variant}"),
            version: format!("{product} {version}"),
            servers: hosts.addrs(servers, port),
            processes,
            _directory: directory,
        }))
    }
}

/// Where a program is, if it is installed.
pub(crate) fn installed(program: &str) -> Option<PathBuf> {
    let path = std::env::var_os("PATH")?;
    std::env::split_paths(&path).map(|directory| directory.join(program)).find(|file| file.is_file())
}

/// A running system. On drop, its processes end before its directory is removed.
#[derive(Debug)]
pub(crate) struct Running {
    pub(crate) system: Other,
    pub(crate) name: String,
    /// The product's name and version.
    pub(crate) version: String,
    /// The addresses of the Redis primaries or of the etcd members.
    servers: Vec<SocketAddr>,
    pub(crate) processes: Vec<Process>,
    _directory: TempDir,
}

impl Running {
    /// Runs a closed-loop load against the system.
    ///
    /// # Errors
    /// If an operation fails, or `over` is set.
    pub(crate) fn load(&self, what: &str, shape: &Shape, over: &AtomicBool) -> Result<Measured, String> {
        let name = format!("{}: {what}", self.name);
        match self.system {
            Other::Etcd => {
                drive::run(&name, &[etcd::leader(&self.servers)?], shape, etcd::Grpc::default, over)
            }
            system => {
                drive::run(&name, &self.servers, shape, || redis::Resp::new(system != Other::Redis), over)
            }
        }
    }

    /// Starts watchers that are connected to etcd's leader.
    ///
    /// # Errors
    /// If this system is not etcd, or etcd is unavailable.
    pub(crate) fn watchers(&self, audience: Audience) -> Result<impl Watched + use<>, String> {
        let watchers = etcd::watch::Watchers::start(etcd::leader(&self.servers)?, audience);
        watchers.map_err(|error| format!("starting etcd's watchers: {error}"))
    }

    /// The resident memory in MB of the host on which this system uses the most.
    ///
    /// # Errors
    /// If a process has exited.
    pub(crate) fn resident(&self) -> Result<f64, String> {
        hosts::resident(&self.processes)
    }
}
