//! Starts Redis or Valkey, as a primary with replicas or as a cluster, and sends it requests in RESP2.

use std::fs;
use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::process::Stdio;

use super::PATIENCE;
use super::drive::{Dialect, Operation, first_slot, shard_of};
use crate::hosts::{HOSTS, Hosts};
use crate::load::numbered;
use crate::process::{Process, serve};

/// The RESP state of one connection.
pub(crate) struct Resp {
    /// Whether a write counts as complete only after a replica has received it. If so, each batch of writes ends with
    /// one WAIT.
    wait: bool,
    /// Writes sent since the last WAIT.
    asked: u64,
    /// The number of writes that the primary has acknowledged but no WAIT reply has confirmed yet.
    local: u64,
    answered: u64,
}

impl Resp {
    pub(crate) const fn new(wait: bool) -> Self {
        Self { wait, asked: 0, local: 0, answered: 0 }
    }

    fn answer(&mut self, count: u64, done: &mut Vec<u64>) {
        done.extend(self.answered..self.answered + count);
        self.answered += count;
    }
}

impl Dialect for Resp {
    fn ask(&mut self, operation: Operation, key: &[u8], value: &[u8], out: &mut Vec<u8>) {
        match operation {
            Operation::Get => command(&[b"GET", key], out),
            Operation::PutPair => unreachable!("only etcd is compared on transactions"),
            Operation::Put | Operation::PutRandom => {
                command(&[b"SET", key, value], out);
                self.asked += 1;
            }
        }
    }

    fn seal(&mut self, out: &mut Vec<u8>) {
        if self.wait && self.asked > 0 {
            command(&[b"WAIT", b"1", b"0"], out);
        }
        self.asked = 0;
    }

    fn hear(&mut self, inbound: &[u8], _out: &mut Vec<u8>, done: &mut Vec<u64>) -> Result<usize, String> {
        let mut at = 0;
        while let Some(end) = inbound[at..].windows(2).position(|two| two == b"\r\n") {
            let line = &inbound[at..at + end];
            let mut next = at + end + 2;
            let text = || String::from_utf8_lossy(line).into_owned();
            match line.split_first() {
                Some((b'+', _)) if self.wait => self.local += 1,
                Some((b'+', _)) => self.answer(1, done),
                Some((b':', b"0")) => return Err("a write reached no replica".to_owned()),
                Some((b':', _)) => {
                    let count = std::mem::take(&mut self.local);
                    self.answer(count, done);
                }
                Some((b'$', b"-1")) => self.answer(1, done),
                Some((b'$', len)) => {
                    let len = std::str::from_utf8(len).ok().and_then(|len| len.parse::<usize>().ok());
                    next += len.ok_or_else(text)? + 2;
                    if next > inbound.len() {
                        break;
                    }
                    self.answer(1, done);
                }
                _ => return Err(text()),
            }
            at = next;
        }
        Ok(at)
    }
}

/// Appends a command.
pub(crate) fn command(words: &[&[u8]], out: &mut Vec<u8>) {
    out.extend_from_slice(format!("*{}\r\n", words.len()).as_bytes());
    for word in words {
        out.extend_from_slice(format!("${}\r\n", word.len()).as_bytes());
        out.extend_from_slice(word);
        out.extend_from_slice(b"\r\n");
    }
}

/// How servers are started. They use consecutive ports from `port` on.
pub(super) struct Servers<'a> {
    pub(super) program: &'a Path,
    pub(super) hosts: Hosts,
    pub(super) port: u16,
    pub(super) directory: &'a Path,
    /// Whether the servers sync every write.
    pub(super) durable: bool,
}

impl Servers<'_> {
    /// Starts a primary and its replicas. The primary is first in the result.
    pub(super) fn replicated(&self, replicas: u16) -> Result<Vec<Process>, String> {
        let primary = self.hosts.addr(0, self.port);
        let follows = format!("--replicaof {} {}", primary.ip(), primary.port());
        let start = |server| self.start(server, if server > 0 { &follows } else { "" });
        let mut processes = (0..=replicas).map(start).collect::<Result<Vec<_>, _>>()?;
        await_replicas(&mut processes, primary, 0, replicas)?;
        Ok(processes)
    }

    /// Starts a Redis Cluster with one primary per host, each replicated to the other hosts. The primaries are first in
    /// the result.
    pub(super) fn cluster(&self) -> Result<Vec<Process>, String> {
        let (all, shards) = (self.hosts.addrs(HOSTS * HOSTS, self.port), usize::from(HOSTS));
        let start = |server| self.start(server, "--cluster-enabled yes");
        let mut processes = (0..HOSTS * HOSTS).map(start).collect::<Result<Vec<_>, _>>()?;
        let mut ids = Vec::new();
        for (shard, primary) in all[..shards].iter().enumerate() {
            let (first, end) = (first_slot(shard, shards), first_slot(shard + 1, shards));
            expect(&mut processes, *primary, &format!("CLUSTER ADDSLOTSRANGE {first} {}", end - 1), "+OK")?;
            let id = expect(&mut processes, *primary, "CLUSTER MYID", "$40")?;
            ids.push(id.lines().nth(1).unwrap_or_default().to_owned());
        }
        for server in &all[1..] {
            expect(
                &mut processes,
                *server,
                &format!("CLUSTER MEET {} {}", all[0].ip(), all[0].port()),
                "+OK",
            )?;
        }
        for (server, replica) in all.iter().enumerate().skip(shards) {
            let primary = &ids[(server + server / shards) % shards];
            expect(&mut processes, *replica, &format!("CLUSTER REPLICATE {primary}"), "+OK")?;
        }
        for (shard, primary) in all[..shards].iter().enumerate() {
            let key = (0..).find(|number| shard_of(&numbered(*number), shards) == shard).unwrap_or_default();
            await_replicas(&mut processes, *primary, key, HOSTS - 1)?;
        }
        Ok(processes)
    }

    fn start(&self, server: u16, flags: &str) -> Result<Process, String> {
        let (addr, directory) =
            (self.hosts.addr(server, self.port + server), self.directory.join(server.to_string()));
        fs::create_dir(&directory).map_err(|error| format!("{}: {error}", directory.display()))?;
        let started = self.hosts.start(server, self.program, |command| {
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

/// Waits until a write of the key with this number reaches all replicas.
fn await_replicas(
    processes: &mut [Process],
    primary: SocketAddr,
    key: u64,
    replicas: u16,
) -> Result<(), String> {
    let commands = format!("SET {} 0\r\nWAIT {replicas} 3000", numbered(key).escape_ascii());
    expect(processes, primary, &commands, &format!("+OK\r\n:{replicas}\r\n")).map(drop)
}

/// Repeats inline commands until their replies start with `wanted`, and returns the replies.
fn expect(
    processes: &mut [Process],
    server: SocketAddr,
    commands: &str,
    wanted: &str,
) -> Result<String, String> {
    let ask = || -> io::Result<String> {
        let (mut stream, mut replies) = (TcpStream::connect(server)?, String::new());
        stream.set_read_timeout(Some(PATIENCE))?;
        stream.write_all(format!("{commands}\r\nQUIT\r\n").as_bytes())?;
        stream.read_to_string(&mut replies).map(|_| replies)
    };
    let mut replies = String::new();
    let is_answered = serve(processes, PATIENCE, || {
        replies = ask().unwrap_or_else(|error| format!("{error}; is the port free?"));
        replies.starts_with(wanted)
    });
    if is_answered { Ok(replies) } else { Err(format!("Redis at {server}: {commands:?}: {replies}")) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_write_is_done_once_a_replica_has_it() {
        let (mut resp, mut out, mut done) = (Resp::new(true), Vec::new(), Vec::new());
        resp.ask(Operation::Put, b"k", b"v", &mut out);
        resp.ask(Operation::Put, b"l", b"", &mut out);
        resp.seal(&mut out);
        let sent = "*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$1\r\nv\r\n*3\r\n$3\r\nSET\r\n$1\r\nl\r\n$0\r\n\r\n\
                    *3\r\n$4\r\nWAIT\r\n$1\r\n1\r\n$1\r\n0\r\n";
        assert_eq!(String::from_utf8(out).unwrap(), sent);
        assert_eq!(resp.hear(b"+OK\r\n+OK\r\n:", &mut Vec::new(), &mut done), Ok(10));
        assert!(done.is_empty());
        assert_eq!(resp.hear(b":1\r\n", &mut Vec::new(), &mut done), Ok(4));
        assert_eq!(done, [0, 1]);
        resp.hear(b"+OK\r\n:0\r\n", &mut Vec::new(), &mut done).unwrap_err();
    }

    #[test]
    fn a_bulk_reply_is_parsed_only_when_complete() {
        let (mut resp, mut done) = (Resp::new(false), Vec::new());
        assert_eq!(resp.hear(b"$-1\r\n$4\r\nab\r\n\r", &mut Vec::new(), &mut done), Ok(5));
        assert_eq!(resp.hear(b"$4\r\nab\r\n\r\n+OK\r\n", &mut Vec::new(), &mut done), Ok(15));
        assert_eq!(done, [0, 1, 2]);
        assert_eq!(resp.hear(b"-ERR no\r\n", &mut Vec::new(), &mut done), Err("-ERR no".to_owned()));
    }
}
