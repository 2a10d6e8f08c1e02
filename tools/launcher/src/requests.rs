//! A Redis client that shares its encoded requests and discards its replies, so that a hundred fit beside the daemons.

use std::collections::BTreeMap;
use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::{Ipv4Addr, TcpStream};
use std::time::{Duration, Instant};

/// Large requests wait for each other.
const TIMEOUT: Duration = Duration::from_secs(600);

/// Appends a command.
pub fn command(words: &[&[u8]], out: &mut Vec<u8>) {
    out.extend_from_slice(format!("*{}\r\n", words.len()).as_bytes());
    for word in words {
        out.extend_from_slice(format!("${}\r\n", word.len()).as_bytes());
        out.extend_from_slice(word);
        out.extend_from_slice(b"\r\n");
    }
}

/// An encoded command.
#[derive(Debug)]
pub struct Request {
    line: String,
    encoded: Vec<u8>,
}

impl Request {
    /// A command whose words are separated by spaces.
    pub fn new(line: &str) -> Self {
        Self { line: line.to_owned(), encoded: Vec::new() }.with(0, 0)
    }

    /// The command with `count` further, distinct words of this length.
    pub fn with(self, count: usize, bytes: usize) -> Self {
        let numbered = |number: usize| {
            let mut word = number.to_string().into_bytes();
            word.resize(bytes, b'x');
            word
        };
        let further = (0..count).map(numbered).collect::<Vec<_>>();
        let mut encoded = Vec::new();
        let words = self.line.split(' ').map(str::as_bytes).chain(further.iter().map(Vec::as_slice));
        command(&words.collect::<Vec<_>>(), &mut encoded);
        Self { encoded, ..self }
    }

    /// The bytes that a client sends.
    pub fn encoded(&self) -> &[u8] {
        &self.encoded
    }
}

/// The outcomes of requests.
#[derive(Debug, Default)]
pub struct Tally {
    /// The number of replies that were no error.
    pub succeeded: u64,
    errors: BTreeMap<String, u64>,
    /// The longest time from a request to the end of its reply.
    pub longest: Duration,
}

impl Tally {
    /// Adds the outcomes of other requests.
    pub fn add(&mut self, other: Self) {
        self.succeeded += other.succeeded;
        self.longest = self.longest.max(other.longest);
        other.errors.into_iter().for_each(|(error, count)| *self.errors.entry(error).or_default() += count);
    }

    /// The number of errors and lost connections.
    pub fn failed(&self) -> u64 {
        self.errors.values().sum()
    }

    /// Prints the counts and the errors to standard error.
    pub fn report(&self, name: &str) {
        eprintln!("{name}: {} succeeded, the longest request took {:.3?}", self.succeeded, self.longest);
        self.errors.iter().for_each(|(error, count)| eprintln!("  {count} times: {error}"));
    }
}

/// A client of a server on loopback.
#[derive(Debug)]
pub struct Client {
    port: u16,
    stream: Option<BufReader<TcpStream>>,
    /// The outcomes of its requests so far.
    pub tally: Tally,
}

/// Reads one reply, and returns its line if it is an error.
fn skip_reply(stream: &mut BufReader<TcpStream>) -> io::Result<Option<String>> {
    let mut line = String::new();
    let mut left = 1;
    while left > 0 {
        line.clear();
        stream.read_line(&mut line)?;
        let (kind, rest) = line.trim_end().split_at_checked(1).ok_or(io::ErrorKind::UnexpectedEof)?;
        match (kind, rest.parse::<u64>()) {
            ("-", _) => return Ok(Some(rest.to_owned())),
            ("*", Ok(count)) => left += count,
            ("$", Ok(len)) => _ = io::copy(&mut stream.by_ref().take(len + 2), &mut io::sink())?,
            _ => {}
        }
        left -= 1;
    }
    Ok(None)
}

impl Client {
    /// A client that connects when it first sends.
    pub fn new(port: u16) -> Self {
        Self { port, stream: None, tally: Tally::default() }
    }

    /// Sends a request, and counts its outcome.
    #[expect(clippy::disallowed_methods, reason = "a client of real daemons measures real time")]
    pub fn call(&mut self, request: &Request) {
        let start = Instant::now();
        match self.exchange(request).unwrap_or_else(|error| Some(format!("connection: {error}"))) {
            None => self.tally.succeeded += 1,
            Some(error) => *self.tally.errors.entry(error).or_default() += 1,
        }
        self.tally.longest = self.tally.longest.max(start.elapsed());
    }

    /// After an error, the next request uses a new connection, since a server closes it after a protocol error.
    fn exchange(&mut self, request: &Request) -> io::Result<Option<String>> {
        let connect = || {
            let stream = TcpStream::connect((Ipv4Addr::LOCALHOST, self.port))?;
            stream.set_nodelay(true)?;
            stream.set_read_timeout(Some(TIMEOUT))?;
            stream.set_write_timeout(Some(TIMEOUT)).map(|()| BufReader::new(stream))
        };
        let mut stream = self.stream.take().map_or_else(connect, Ok)?;
        // A server may refuse a request, and close the connection, before it has read all of it.
        let sent = stream.get_mut().write_all(&request.encoded);
        let error = skip_reply(&mut stream).or_else(|error| sent.and(Err(error)))?;
        self.stream = error.is_none().then_some(stream);
        Ok(error)
    }
}
