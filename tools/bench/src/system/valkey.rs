//! Valkey as a primary with asynchronous replicas, or Redis if only that is on the `PATH`.

use std::fs;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Duration;

use haystack_client::Status;
use haystack_launcher::text;
use redis::cmd;
use tempfile::TempDir;

use super::{Setup, System};
use crate::process::{Process, installed, temp_dir_in, wait};
use crate::{Fallible, client};

/// The timeout of the replicas' catching up.
const TIMEOUT: Duration = Duration::from_secs(20);

/// The order of the fields ends the processes before their directory is removed.
pub(crate) struct Valkey {
    /// The product's name and version.
    name: String,
    program: PathBuf,
    setup: Setup,
    port: u16,
    /// The primary is first.
    processes: Vec<Process>,
    dir: TempDir,
}

impl Valkey {
    /// Returns once the replicas follow the primary. If `durable`, all servers sync every write.
    pub(crate) fn start(durable: bool, setup: Setup) -> Fallible<Self> {
        let products = [("Valkey", "valkey-server"), ("Redis", "redis-server")];
        let found = products.iter().find_map(|(product, program)| Some((product, installed(program)?)));
        let (product, program) = found.ok_or("neither valkey-server nor redis-server is on the PATH")?;
        let version = text(&Command::new(&program).arg("--version").output()?.stdout);
        // The version is the third word, as in `Redis server v=7.0.15 sha=...`.
        let version = version.split_whitespace().nth(2).unwrap_or_default().trim_start_matches("v=");
        let name = format!("{product} {version}");
        let port = setup.port.ok_or("Valkey needs a port")?;
        let dir = temp_dir_in(&setup.dir)?;
        let mut valkey = Self { name, program, setup, port, processes: Vec::new(), dir };
        (0..valkey.setup.servers).try_for_each(|_| valkey.add_server(durable))?;
        wait(&format!("{product} on port {port}"), || valkey.check().map(|()| valkey.await_rest().is_ok()))?;
        Ok(valkey)
    }

    /// Starts the primary if no server runs, or else a further replica, without waiting for it.
    pub(crate) fn add_server(&mut self, durable: bool) -> Fallible<()> {
        let server = self.processes.len() as u16;
        let address = self.address(server);
        let primary = self.address(0);
        let appends = if durable { "yes" } else { "no" };
        let mut flags = format!(
            "--bind {} --port {} --appendonly {appends} --appendfsync always --auto-aof-rewrite-percentage 0 \
             --protected-mode no --repl-diskless-sync-delay 0",
            address.ip(),
            address.port()
        );
        if server > 0 {
            flags += &format!(" --replicaof {} {}", primary.ip(), primary.port());
        }
        fs::create_dir_all(self.dir(server))?;
        let mut command = self.setup.hosts.command(server, &self.program);
        command.args(flags.split(' ')).args(["--save", "", "--dir"]).arg(self.dir(server));
        self.processes.push(Process(command.stdout(Stdio::null()).spawn()?));
        Ok(())
    }

    /// The address of a server. Number 0 is the primary.
    pub(crate) fn address(&self, server: u16) -> SocketAddr {
        self.setup.hosts.addr(server, self.port + server)
    }

    /// The directory of a server's files.
    pub(crate) fn dir(&self, server: u16) -> PathBuf {
        self.dir.path().join(server.to_string())
    }

    /// Kills all servers, and keeps their files.
    pub(crate) fn kill(&mut self) {
        self.processes.clear();
    }

    /// Kills the replicas, and deletes their files.
    pub(crate) fn remove_replicas(&mut self) -> Fallible<()> {
        for (process, server) in self.processes.split_off(1).into_iter().zip(1..) {
            drop(process);
            fs::remove_dir_all(self.dir(server))?;
        }
        Ok(())
    }
}

impl System for Valkey {
    fn name(&self) -> String {
        self.name.clone()
    }

    fn setup(&self) -> &Setup {
        &self.setup
    }

    fn pids(&self) -> Vec<u32> {
        self.processes.iter().map(|process| process.0.id()).collect()
    }

    fn addresses(&self) -> Vec<SocketAddr> {
        vec![self.address(0)]
    }

    fn check(&mut self) -> Fallible<()> {
        if self.processes.iter_mut().any(|process| !matches!(process.0.try_wait(), Ok(None))) {
            return Err(format!("{} has exited; are the ports from {} on free?", self.name, self.port).into());
        }
        Ok(())
    }

    /// Waits until the replicas have every write so far.
    fn await_rest(&self) -> Fallible<()> {
        let replicas = self.processes.len() - 1;
        let connection = &mut client::connect(self.address(0))?;
        // WAIT covers only the writes up to its own connection's last one.
        cmd("SET").arg("ready").arg(0).exec(connection)?;
        let current: usize = cmd("WAIT").arg(replicas).arg(TIMEOUT.as_millis() as u64).query(connection)?;
        if current < replicas {
            return Err(format!("{}: only {current} of {replicas} replicas have caught up", self.name).into());
        }
        Ok(())
    }

    fn statuses(&self) -> Fallible<Vec<Status>> {
        Ok(Vec::new())
    }
}
