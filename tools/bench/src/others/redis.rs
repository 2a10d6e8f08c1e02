//! Redis: requests and answers in its protocol (RESP 2), and a primary with its replicas.

use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::process::Stdio;

use super::drive::{Dialect, Operation};
use super::{PATIENCE, addr};
use crate::process::{Process, serve};

/// What one connection says and hears.
pub(crate) struct Resp {
    /// Whether a write counts only once a replica has it. One WAIT goes with all writes that are sent together.
    wait: bool,
    /// Writes asked since the last WAIT.
    asked: u64,
    /// Writes done at the primary, which no WAIT has answered yet.
    local: u64,
    answered: u64,
}

impl Resp {
    /// A new connection's.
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
            Operation::Put => {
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
fn command(words: &[&[u8]], out: &mut Vec<u8>) {
    out.extend_from_slice(format!("*{}\r\n", words.len()).as_bytes());
    for word in words {
        out.extend_from_slice(format!("${}\r\n", word.len()).as_bytes());
        out.extend_from_slice(word);
        out.extend_from_slice(b"\r\n");
    }
}

/// A primary at the first port, and so many replicas after it. If they are `durable`, each syncs every write.
///
/// # Errors
/// If they do not run within a while.
pub(super) fn start(
    program: &Path,
    port: u16,
    replicas: u16,
    directory: &Path,
    durable: bool,
) -> Result<Vec<Process>, String> {
    let primary = addr(port);
    let mut processes = Vec::new();
    for at in 0..=replicas {
        let directory = directory.join(at.to_string());
        fs::create_dir(&directory).map_err(|error| format!("{}: {error}", directory.display()))?;
        let started = Process::start(program, |command| {
            command.args(["--bind", "127.0.0.1", "--port", &(port + at).to_string(), "--save", ""]);
            command.args(["--appendonly", if durable { "yes" } else { "no" }, "--appendfsync", "always"]);
            command.args(["--repl-diskless-sync-delay", "0", "--dir"]).arg(directory);
            if at > 0 {
                command.args(["--replicaof", "127.0.0.1", &port.to_string()]);
            }
            command.stdout(Stdio::null());
        });
        processes.push(started.map_err(|error| format!("redis-server: {error}"))?);
    }
    // A write that all replicas have.
    let mut probe = Vec::new();
    command(&[b"SET", b"probe", b""], &mut probe);
    command(&[b"WAIT", replicas.to_string().as_bytes(), b"100"], &mut probe);
    let wanted = format!("+OK\r\n:{replicas}\r\n");
    let ready = serve(&mut processes, PATIENCE, || {
        let mut answer = vec![0; wanted.len()];
        let asked = TcpStream::connect(primary).and_then(|mut stream| {
            stream.write_all(&probe)?;
            stream.read_exact(&mut answer)
        });
        asked.is_ok() && answer == wanted.as_bytes()
    });
    if ready {
        Ok(processes)
    } else {
        Err(format!("redis-server does not answer at {primary}: is the port free?"))
    }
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
        assert_eq!(done, []);
        assert_eq!(resp.hear(b":1\r\n", &mut Vec::new(), &mut done), Ok(4));
        assert_eq!(done, [0, 1]);
        resp.hear(b"+OK\r\n:0\r\n", &mut Vec::new(), &mut done).unwrap_err();
    }

    #[test]
    fn a_value_is_heard_when_all_of_it_is_there() {
        let (mut resp, mut done) = (Resp::new(false), Vec::new());
        assert_eq!(resp.hear(b"$-1\r\n$4\r\nab\r\n\r", &mut Vec::new(), &mut done), Ok(5));
        assert_eq!(resp.hear(b"$4\r\nab\r\n\r\n+OK\r\n", &mut Vec::new(), &mut done), Ok(15));
        assert_eq!(done, [0, 1, 2]);
        assert_eq!(resp.hear(b"-ERR no\r\n", &mut Vec::new(), &mut done), Err("-ERR no".to_owned()));
    }
}
