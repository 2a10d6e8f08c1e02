//! Closed-loop load over TCP, with the same structure as [`mod@crate::load`].

use std::collections::VecDeque;
use std::io::{self, ErrorKind, Read, Write};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use haystack_wire::rng::Rng;
use haystack_wire::slot::{SLOTS, slot_of};
use mio::net::TcpStream;
use mio::{Events, Interest, Poll, Token};

use crate::keys::{Choice, randomize};
use crate::load::numbered;
use crate::report::{Measured, Stopwatch};

/// A run fails if the system under test sends nothing for this long.
const SILENCE: Duration = Duration::from_secs(10);
/// Bytes read at a time.
const PIECE: usize = 64 << 10;

/// The operation on each key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Operation {
    Get,
    Put,
    /// Writes a value of new random bytes.
    PutRandom,
    /// Atomically writes the key and its [partner](crate::load::partner).
    PutPair,
}

/// The client side of a wire protocol, for one connection.
pub(crate) trait Dialect {
    /// Appends a request to `out`. Requests are numbered from 0, in the order of these calls.
    fn ask(&mut self, operation: Operation, key: &[u8], value: &[u8], out: &mut Vec<u8>);

    /// Ends the batch of requests that is about to be sent.
    fn seal(&mut self, _out: &mut Vec<u8>) {}

    /// Parses the complete replies at the start of `inbound`, and returns the bytes consumed. Appends the numbers of
    /// completed requests to `done`, and any protocol-level acknowledgements to `out`.
    ///
    /// # Errors
    /// If a request failed.
    fn hear(&mut self, inbound: &[u8], out: &mut Vec<u8>, done: &mut Vec<u64>) -> Result<usize, String>;
}

/// The parameters of a load.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Shape {
    /// The number of clients. Each has a connection to every shard.
    pub(crate) connections: usize,
    /// Operations in flight per client.
    pub(crate) outstanding: usize,
    pub(crate) operation: Operation,
    /// The percentage of requests that are reads instead of `operation`.
    pub(crate) reads: u32,
    /// Bytes of each value.
    pub(crate) value: usize,
    /// The number of distinct keys.
    pub(crate) keys: u64,
    pub(crate) choice: Choice,
    /// The load ends after this many operations, or after `duration`.
    pub(crate) operations: u64,
    pub(crate) duration: Duration,
    /// Unmeasured time before `duration` starts.
    pub(crate) warm_up: Duration,
}

struct Connection<D> {
    stream: TcpStream,
    dialect: D,
    asked: u64,
    /// Requests in flight with their send times, roughly in the order of their replies.
    sent: VecDeque<(u64, Instant)>,
    out: Vec<u8>,
    inbound: Vec<u8>,
}

impl<D: Dialect> Connection<D> {
    fn ask(&mut self, now: Instant, operation: Operation, key: &[u8], value: &[u8]) {
        self.sent.push_back((self.asked, now));
        self.asked += 1;
        self.dialect.ask(operation, key, value, &mut self.out);
    }

    fn flush(&mut self) -> io::Result<()> {
        self.dialect.seal(&mut self.out);
        while !self.out.is_empty() {
            match self.stream.write(&self.out) {
                Ok(written) => drop(self.out.drain(..written)),
                // The poller reports when the socket is writable again.
                Err(error) if error.kind() == ErrorKind::WouldBlock => break,
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Reads pending input, and collects the completed requests.
    fn hear(&mut self, piece: &mut [u8], done: &mut Vec<u64>) -> Result<(), String> {
        loop {
            let len = match self.stream.read(piece) {
                Ok(0) => return Err("the connection was closed".to_owned()),
                Ok(len) => len,
                Err(error) if error.kind() == ErrorKind::WouldBlock => break,
                Err(error) => return Err(error.to_string()),
            };
            self.inbound.extend_from_slice(&piece[..len]);
            // A short read has drained the socket (epoll(7)), so no second call is needed.
            if len < piece.len() {
                break;
            }
        }
        let taken = self.dialect.hear(&self.inbound, &mut self.out, done)?;
        self.inbound.drain(..taken);
        Ok(())
    }
}

/// The first slot of `shard`, when the slots are divided evenly among `shards` shards.
pub(super) const fn first_slot(shard: usize, shards: usize) -> usize {
    (shard * SLOTS as usize).div_ceil(shards)
}

pub(super) fn shard_of(key: &[u8], shards: usize) -> usize {
    if shards == 1 { 0 } else { usize::from(slot_of(key).0) * shards / usize::from(SLOTS) }
}

/// Runs the load until it completes or `over` is set. Each connection has its own protocol state.
///
/// # Errors
/// If the system cannot be reached, or fails an operation.
#[expect(clippy::disallowed_methods, reason = "a benchmark is where time is measured")]
pub(crate) fn run<D: Dialect>(
    name: &str,
    servers: &[SocketAddr],
    shape: &Shape,
    dialect: impl Fn() -> D,
    over: &AtomicBool,
) -> Result<Measured, String> {
    let told = |error: io::Error| format!("{name}: {error}");
    let mut poll = Poll::new().map_err(told)?;
    let (mut counter, mut value) = (0, vec![b'v'; shape.value]);
    let mut rng = Rng::from_u64(getrandom::u64().map_err(|error| format!("generating a seed: {error}"))?);
    let shards = servers.len();
    let mut ask = |all: &mut [Connection<D>], client: usize, now| {
        counter += 1;
        let key = numbered(shape.choice.pick(shape.keys, counter, &mut rng));
        let is_read = shape.reads > 0 && rng.below(100) < shape.reads.into();
        let operation = if is_read { Operation::Get } else { shape.operation };
        if operation == Operation::PutRandom {
            randomize(&mut value, &mut rng);
        }
        all[client * shards + shard_of(&key, shards)].ask(now, operation, &key, &value);
    };
    let mut all = Vec::with_capacity(shape.connections * shards);
    for token in 0..shape.connections * shards {
        let stream = std::net::TcpStream::connect(servers[token % shards]).map_err(told)?;
        stream.set_nodelay(true).and_then(|()| stream.set_nonblocking(true)).map_err(told)?;
        let mut stream = TcpStream::from_std(stream);
        let interest = Interest::READABLE | Interest::WRITABLE;
        poll.registry().register(&mut stream, Token(token), interest).map_err(told)?;
        let (out, inbound) = (Vec::new(), Vec::new());
        all.push(Connection { stream, dialect: dialect(), asked: 0, sent: VecDeque::new(), out, inbound });
    }
    let mut measured = Measured::new(name);
    // Connecting is not measured: the time starts when each client has had an answer.
    let (mut strangers, mut watch) = (shape.connections, Stopwatch::start(shape.warm_up));
    let mut has_heard = vec![false; shape.connections];
    for client in 0..shape.connections {
        (0..shape.outstanding).for_each(|_| ask(&mut all, client, Instant::now()));
    }
    all.iter_mut().try_for_each(Connection::flush).map_err(told)?;
    let (mut events, mut piece, mut done) = (Events::with_capacity(1_024), vec![0; PIECE], Vec::new());
    loop {
        let is_over = watch.read(&mut measured) >= shape.duration || measured.done >= shape.operations;
        if strangers == 0 && is_over && measured.took.is_zero() {
            measured.took = watch.read(&mut measured);
        }
        // Drain outstanding replies without counting them. Otherwise this system would still be busy while the next
        // system is measured.
        let is_ending = !measured.took.is_zero();
        if is_ending && all.iter().all(|connection| connection.sent.is_empty()) {
            return Ok(measured);
        }
        match poll.poll(&mut events, Some(SILENCE)) {
            Err(error) if error.kind() != ErrorKind::Interrupted => return Err(told(error)),
            _ if over.load(Ordering::Relaxed) => return Err("interrupted".to_owned()),
            _ if events.is_empty() => return Err(format!("{name}: no answer for {} s", SILENCE.as_secs())),
            _ => {}
        }
        for event in &events {
            let (token, client) = (event.token().0, event.token().0 / shards);
            all[token].hear(&mut piece, &mut done).map_err(|why| format!("{name}: {why}"))?;
            let now = Instant::now();
            for number in done.drain(..) {
                let connection = &mut all[token];
                let at = connection.sent.iter().position(|(asked, _)| *asked == number);
                let (_, sent) = at.and_then(|at| connection.sent.remove(at)).ok_or("unsolicited response")?;
                if is_ending {
                    continue;
                }
                measured.record(now - sent);
                ask(&mut all, client, now);
                if !std::mem::replace(&mut has_heard[client], true) {
                    strangers -= 1;
                    if strangers == 0 {
                        (measured, watch) = (Measured::new(name), Stopwatch::start(shape.warm_up));
                    }
                }
            }
        }
        // Send only after all clients have read their replies, as `crate::load` does.
        for event in &events {
            let first = event.token().0 / shards * shards;
            all[first..first + shards].iter_mut().try_for_each(Connection::flush).map_err(told)?;
        }
    }
}
