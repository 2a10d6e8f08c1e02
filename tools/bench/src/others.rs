//! Runs Valkey for comparison, or Redis if only that is on the `PATH`.

mod redis;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use haystack_wire::rng::Rng;
use tempfile::TempDir;

use crate::fill::Records;
use crate::hosts::{HOSTS, Hosts};
use crate::keys::{Choice, randomize};
use crate::load::numbered;
use crate::process::{Process, memory};

/// The start-up timeout.
const PATIENCE: Duration = Duration::from_secs(20);
/// Writes in flight while a server is filled.
const PIPELINE: usize = 256;
/// A file system in memory, which every Linux has.
pub(crate) const MEMORY: &str = "/dev/shm";

/// A system to compare with.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Other {
    /// An unreplicated Redis.
    Redis,
    /// Redis with two replicas.
    Replicated,
}

impl Other {
    /// Starts the system in memory, on consecutive ports from `port`. Returns `None` if it is not installed.
    ///
    /// # Errors
    /// If it does not become ready.
    pub(crate) fn start(self, port: u16) -> Result<Option<Running>, String> {
        self.start_in(Hosts::Loopback, Path::new(MEMORY), port, false)
    }

    /// Starts the system with its files in `parent`. If `durable`, it syncs every write.
    pub(crate) fn start_in(
        self,
        hosts: Hosts,
        parent: &Path,
        port: u16,
        durable: bool,
    ) -> Result<Option<Running>, String> {
        let products = [("Valkey", "valkey-server"), ("Redis", "redis-server")];
        let found = products.iter().find_map(|(product, program)| Some((*product, installed(program)?)));
        let Some((product, program)) = found else { return Ok(None) };
        let directory = tempfile::Builder::new().prefix("haystack-bench-").tempdir_in(parent);
        let directory = directory.map_err(|error| format!("{}: {error}", parent.display()))?;
        let version = Command::new(&program).arg("--version").output().map_err(|error| error.to_string())?;
        let version = String::from_utf8_lossy(&version.stdout);
        // The version is the third word, as in `Redis server v=7.0.15 sha=...`.
        let version = version.split_whitespace().nth(2).unwrap_or_default().trim_start_matches("v=");
        let redis = redis::Servers { program, hosts, port, directory: directory.path().to_owned(), durable };
        let processes = redis.replicated(if self == Self::Replicated { HOSTS - 1 } else { 0 })?;
        Ok(Some(Running {
            version: format!("{product} {version}"),
            primary: hosts.addr(0, port),
            processes,
            servers: redis,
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
    /// The product's name and version.
    pub(crate) version: String,
    primary: SocketAddr,
    pub(crate) processes: Vec<Process>,
    servers: redis::Servers,
    _directory: TempDir,
}

impl Running {
    /// Stores `keys` records with random values of `value` bytes, in the order in which the daemons get them.
    pub(crate) fn fill(&self, keys: u64, value: usize) -> ::redis::RedisResult<()> {
        let mut connection = ::redis::Client::open(format!("redis://{}", self.primary))?.get_connection()?;
        let mut rng = Rng::from_u64(0);
        let mut value = vec![0; value];
        (0..keys).step_by(PIPELINE).try_for_each(|first| {
            let mut sets = ::redis::pipe();
            for number in (first..keys).take(PIPELINE) {
                randomize(&mut value, &mut rng);
                sets.set(&numbered(Choice::Permuted.pick(keys, number, &mut rng))[..], &value);
            }
            sets.exec(&mut connection)
        })
    }

    /// Writes the records, and waits until the replicas have them.
    pub(crate) fn store(&self, records: Records, over: &AtomicBool) -> Result<(), String> {
        records.store(self.primary, over)?;
        self.await_replicas()
    }

    /// Kills all servers, and keeps their files.
    pub(crate) fn kill(&mut self) {
        self.processes.drain(..).for_each(Process::kill);
    }

    /// Starts the primary again after [`Self::kill`], without waiting for it.
    pub(crate) fn start_primary(&mut self) -> Result<(), String> {
        self.processes.push(self.servers.start(0)?);
        Ok(())
    }

    /// Starts a further replica, which has no append-only file, without waiting for it.
    pub(crate) fn start_replica(&mut self) -> Result<(), String> {
        let servers = redis::Servers { durable: false, ..self.servers.clone() };
        self.processes.push(servers.start(self.processes.len() as u16)?);
        Ok(())
    }

    /// Kills the replicas, and deletes their files.
    pub(crate) fn remove_replicas(&mut self) -> Result<(), String> {
        self.processes.drain(1..).zip(1..).try_for_each(|(process, server)| {
            process.kill();
            let dir = self.servers.dir(server);
            std::fs::remove_dir_all(&dir).map_err(|error| format!("{}: {error}", dir.display()))
        })
    }

    /// The directory of the primary's files.
    pub(crate) fn primary_dir(&self) -> PathBuf {
        self.servers.dir(0)
    }

    /// Waits until the replicas have every write so far.
    pub(crate) fn await_replicas(&self) -> Result<(), String> {
        let replicas = self.processes.len() - 1;
        let wait = || {
            let mut connection =
                ::redis::Client::open(format!("redis://{}", self.primary))?.get_connection()?;
            // WAIT covers only the writes up to its own connection's last one.
            ::redis::cmd("SET").arg("ready").arg(0).exec(&mut connection)?;
            ::redis::cmd("WAIT")
                .arg(replicas)
                .arg(PATIENCE.as_millis() as u64)
                .query::<usize>(&mut connection)
        };
        match wait().map_err(|error| format!("{}: {error}", self.version))? {
            current if current < replicas => {
                Err(format!("{}: only {current} of {replicas} replicas have caught up", self.version))
            }
            _ => Ok(()),
        }
    }

    /// The primary's resident memory in MB.
    pub(crate) fn resident(&self) -> Result<f64, String> {
        memory(self.processes[0].0.id(), "VmRSS:")
    }
}
