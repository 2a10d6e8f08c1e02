//! Other systems, as Debian packages them: what ours is compared with.

mod drive;
mod etcd;
mod redis;

use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use tempfile::TempDir;

use crate::process::Process;
use crate::report::Measured;
use crate::watch::{Audience, Watched};
pub(crate) use drive::{Operation, Shape};

/// A system that does not serve by then is taken for broken (judgement: etcd elects within two seconds).
const PATIENCE: Duration = Duration::from_secs(20);
/// A file system in memory, which every Linux has.
pub(crate) const MEMORY: &str = "/dev/shm";

/// A system to compare with.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Other {
    /// One Redis, which nobody replicates.
    Redis,
    /// Redis with two replicas; a write counts once one of them has it, too.
    RedisWait,
    /// Three members of etcd, asked at the one that leads.
    Etcd,
}

impl Other {
    /// All of them.
    pub(crate) const ALL: [Self; 3] = [Self::Redis, Self::RedisWait, Self::Etcd];

    /// Its name in the table.
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Redis => "Redis standalone",
            Self::RedisWait => "Redis, WAIT 1",
            Self::Etcd => "etcd",
        }
    }

    /// Starts it on loopback, with its data in memory and ports from `port` on. None if it is not installed.
    ///
    /// # Errors
    /// If it is, and does not serve.
    pub(crate) fn start(self, port: u16) -> Result<Option<Running>, String> {
        self.start_in(Path::new(MEMORY), port, false)
    }

    /// Like [`Self::start`], but it syncs every write to files in `parent`.
    pub(crate) fn start_durable(self, parent: &Path, port: u16) -> Result<Option<Running>, String> {
        self.start_in(parent, port, true)
    }

    fn start_in(self, parent: &Path, port: u16, durable: bool) -> Result<Option<Running>, String> {
        let program = if self == Self::Etcd { "etcd" } else { "redis-server" };
        let Some(program) = installed(program) else { return Ok(None) };
        let directory = tempfile::Builder::new().prefix("haystack-bench-").tempdir_in(parent);
        let directory = directory.map_err(|error| format!("{}: {error}", parent.display()))?;
        let version = Command::new(&program).arg("--version").output().map_err(|error| error.to_string())?;
        let version = String::from_utf8_lossy(&version.stdout);
        // "etcd Version: 3.4.23" or "Redis server v=7.0.15 sha=...".
        let version =
            version.split_whitespace().nth(2).unwrap_or_default().trim_start_matches("v=").to_owned();
        let processes = match self {
            Self::Redis => redis::start(&program, port, 0, directory.path(), durable),
            Self::RedisWait => redis::start(&program, port, 2, directory.path(), durable),
            Self::Etcd => etcd::start(&program, port, directory.path()),
        };
        Ok(Some(Running { system: self, version, port, processes: processes?, _directory: directory }))
    }
}

/// Closed-loop load on a Redis port of ours.
///
/// # Errors
/// If an operation fails, or it is over.
pub(crate) fn load_redis_port(
    name: &str,
    port: u16,
    shape: &Shape,
    over: &AtomicBool,
) -> Result<Measured, String> {
    drive::run(name, addr(port), shape, || redis::Resp::new(false), over)
}

/// Where a program is, if it is installed.
fn installed(program: &str) -> Option<PathBuf> {
    let path = std::env::var_os("PATH")?;
    std::env::split_paths(&path).map(|directory| directory.join(program)).find(|file| file.is_file())
}

fn addr(port: u16) -> SocketAddr {
    SocketAddr::from((Ipv4Addr::LOCALHOST, port))
}

/// A system for the time of the measurement. Its processes end before its directory goes.
#[derive(Debug)]
pub(crate) struct Running {
    system: Other,
    pub(crate) version: String,
    port: u16,
    processes: Vec<Process>,
    _directory: TempDir,
}

impl Running {
    /// Closed-loop load on it.
    ///
    /// # Errors
    /// If an operation fails, or it is over.
    pub(crate) fn load(&self, what: &str, shape: &Shape, over: &AtomicBool) -> Result<Measured, String> {
        let name = format!("{}: {what}", self.system.name());
        let first = addr(self.port);
        match self.system {
            Other::Redis => drive::run(&name, first, shape, || redis::Resp::new(false), over),
            Other::RedisWait => drive::run(&name, first, shape, || redis::Resp::new(true), over),
            Other::Etcd => {
                // It may have changed.
                drive::run(&name, etcd::leader(self.port)?, shape, etcd::Grpc::default, over)
            }
        }
    }

    /// Watchers at etcd's leader.
    ///
    /// # Errors
    /// If this is not etcd, or it does not serve.
    pub(crate) fn watchers(&self, audience: Audience) -> Result<impl Watched + use<>, String> {
        let watchers = etcd::watch::Watchers::start(etcd::leader(self.port)?, audience);
        watchers.map_err(|error| format!("starting etcd's watchers: {error}"))
    }

    /// Resident memory of its largest process, in MB.
    ///
    /// # Errors
    /// If one has ended.
    pub(crate) fn resident(&self) -> Result<f64, String> {
        self.processes.iter().try_fold(0.0, |largest: f64, process| Ok(largest.max(process.resident()?)))
    }
}
