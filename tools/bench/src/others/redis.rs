//! Starts Redis or Valkey as a primary with replicas.

use std::fs;
use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::PathBuf;
use std::process::Stdio;

use super::PATIENCE;
use crate::hosts::Hosts;
use crate::process::{Process, serve};

/// How servers are started. They use consecutive ports from `port` on.
#[derive(Clone, Debug)]
pub(super) struct Servers {
    pub(super) program: PathBuf,
    pub(super) hosts: Hosts,
    pub(super) port: u16,
    pub(super) directory: PathBuf,
    /// Whether the servers sync every write.
    pub(super) durable: bool,
}

impl Servers {
    /// Starts a primary and its replicas. The primary is first in the result.
    pub(super) fn replicated(&self, replicas: u16) -> Result<Vec<Process>, String> {
        let primary = self.hosts.addr(0, self.port);
        let mut processes = (0..=replicas).map(|server| self.start(server)).collect::<Result<Vec<_>, _>>()?;
        let commands = format!("SET ready 0\r\nWAIT {replicas} 3000");
        expect(&mut processes, primary, &commands, &format!("+OK\r\n:{replicas}\r\n"))?;
        Ok(processes)
    }

    /// The directory of a server's files.
    pub(super) fn dir(&self, server: u16) -> PathBuf {
        self.directory.join(server.to_string())
    }

    /// Starts a server without waiting for it. Number 0 is the primary.
    pub(super) fn start(&self, server: u16) -> Result<Process, String> {
        let primary = self.hosts.addr(0, self.port);
        let follows = format!("--replicaof {} {}", primary.ip(), primary.port());
        let flags = if server > 0 { &follows } else { "" };
        let addr = self.hosts.addr(server, self.port + server);
        let directory = self.dir(server);
        fs::create_dir_all(&directory).map_err(|error| format!("{}: {error}", directory.display()))?;
        let started = self.hosts.start(server, &self.program, |command| {
            command.args([
                "--bind",
                &addr.ip().to_string(),
                "--port",
                &addr.port().to_string(),
                "--save",
                "",
            ]);
            command.args([
                "--appendonly",
                if self.durable { "yes" } else { "no" },
                "--appendfsync",
                "always",
                "--auto-aof-rewrite-percentage",
                "0",
            ]);
            command
                .args(["--protected-mode", "no", "--repl-diskless-sync-delay", "0", "--dir"])
                .arg(directory);
            command.args(flags.split_whitespace()).stdout(Stdio::null());
        });
        started.map_err(|error| format!("{}: {error}", self.program.display()))
    }
}

/// Repeats inline commands until their replies start with `wanted`.
fn expect(processes: &mut [Process], server: SocketAddr, commands: &str, wanted: &str) -> Result<(), String> {
    let ask = || -> io::Result<String> {
        let mut stream = TcpStream::connect(server)?;
        let mut replies = String::new();
        stream.set_read_timeout(Some(PATIENCE))?;
        stream.write_all(format!("{commands}\r\nQUIT\r\n").as_bytes())?;
        stream.read_to_string(&mut replies).map(|_| replies)
    };
    let mut replies = String::new();
    let is_answered = serve(processes, PATIENCE, || {
        replies = ask().unwrap_or_else(|error| format!("{error}; is the port free?"));
        replies.starts_with(wanted)
    });
    if is_answered { Ok(()) } else { Err(format!("Redis at {server}: {commands:?}: {replies}")) }
}
