//! A minimal Redis client that can send arbitrary bytes, and returns replies without interpreting them.

use std::fmt;
use std::io::{BufRead, BufReader, ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

const PATIENCE: Duration = Duration::from_secs(60);

/// A reply. Bytes that are not printable are escaped.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Frame {
    /// The reply's first line, including its type byte.
    pub(crate) line: String,
    /// The content of a string.
    pub(crate) body: String,
    pub(crate) items: Vec<Frame>,
}

impl fmt::Display for Frame {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}{}", self.line, if self.body.is_empty() { "" } else { " " }, self.body)?;
        self.items.iter().try_for_each(|item| write!(f, " {item}"))
    }
}

pub(crate) fn escaped(bytes: &[u8]) -> String {
    bytes.escape_ascii().to_string().replace("\\'", "'")
}

pub(crate) fn encode(words: &[impl AsRef<[u8]>]) -> Vec<u8> {
    let mut bytes = format!("*{}\r\n", words.len()).into_bytes();
    for word in words.iter().map(AsRef::as_ref) {
        bytes.extend([format!("${}\r\n", word.len()).as_bytes(), word, b"\r\n"].concat());
    }
    bytes
}

pub(crate) struct Raw(pub(crate) BufReader<TcpStream>);

impl Raw {
    pub(crate) fn connect(addr: SocketAddr) -> Self {
        let stream = haystack_e2e::poll("a Redis port", || TcpStream::connect(addr).ok());
        stream.set_nodelay(true).unwrap();
        stream.set_read_timeout(Some(PATIENCE)).unwrap();
        stream.set_write_timeout(Some(PATIENCE)).unwrap();
        Self(BufReader::with_capacity(1024, stream))
    }

    /// Sends raw bytes, and returns whether the connection is still open.
    pub(crate) fn send(&mut self, bytes: &[u8]) -> bool {
        let sent = self.0.get_mut().write_all(bytes);
        sent.inspect_err(|error| assert_ne!(error.kind(), ErrorKind::WouldBlock, "nobody reads")).is_ok()
    }

    /// The next reply, unless the connection is closed.
    pub(crate) fn next(&mut self) -> Option<Frame> {
        let mut line = Vec::new();
        let read = self.0.read_until(b'\n', &mut line);
        read.inspect_err(|error| assert_ne!(error.kind(), ErrorKind::WouldBlock, "no reply")).ok()?;
        let line = escaped(line.strip_suffix(b"\r\n")?);
        let mut body = String::new();
        let mut items = Vec::new();
        match (&line[..1], line[1..].parse::<usize>()) {
            ("$" | "=", Ok(len)) => {
                let mut bytes = vec![0; len + 2];
                self.0.read_exact(&mut bytes).unwrap();
                body = escaped(bytes.strip_suffix(b"\r\n").unwrap());
            }
            ("*" | "~" | ">", Ok(len)) => items = (0..len).map(|_| self.next().unwrap()).collect(),
            ("%", Ok(len)) => items = (0..2 * len).map(|_| self.next().unwrap()).collect(),
            _ => {}
        }
        Some(Frame { line, body, items })
    }

    pub(crate) fn call(&mut self, words: &[impl AsRef<[u8]>]) -> Frame {
        self.send(&encode(words));
        self.next().expect("the connection was closed")
    }

    /// Sends a command, and returns its reply as one line of text.
    pub(crate) fn ask(&mut self, words: &[&str]) -> String {
        self.call(words).to_string()
    }

    /// Sends inline commands, which `; ` separates, as one pipeline. Returns their replies separated in the same way.
    pub(crate) fn pipeline(&mut self, commands: &str) -> String {
        self.send((commands.replace("; ", "\r\n") + "\r\n").as_bytes());
        commands.split("; ").map(|_| self.next().unwrap().to_string()).collect::<Vec<_>>().join("; ")
    }

    /// Runs a SCAN to completion, and returns its keys sorted and deduplicated. `page` sends one SCAN with the given
    /// cursor.
    pub(crate) fn scan(mut page: impl FnMut(&str) -> Frame) -> Vec<String> {
        let mut cursor = "0".to_owned();
        let mut keys = std::collections::BTreeSet::new();
        loop {
            let reply = page(&cursor);
            let [next, found] = &reply.items[..] else { panic!("SCAN {cursor}: {reply}") };
            keys.extend(found.items.iter().map(|key| key.body.clone()));
            if next.body == "0" {
                return keys.into_iter().collect();
            }
            cursor.clone_from(&next.body);
        }
    }
}
