//! Serves many HTTP connections on one thread, so that idle or slow ones delay no probe.
//!
//! Connections are limited in number, lifetime and memory. When a limit is reached, the oldest connection is closed.
//! Health probes finish quickly, so that is unlikely to affect one.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind, Write as _};
use std::net::{Shutdown, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use haystack_memory::{Budget, Share, Use};
use haystack_socket::bind_with_fallback;
use haystack_wire::Instant;
use haystack_wire::time::earliest;
use mio::net::{TcpListener, TcpStream};
use mio::{Events, Interest, Poll, Token, Waker};
use slog::{Logger, warn};

use super::http::{self, Answer, Request};
use crate::clock;

/// The maximum number of open connections: a quarter of the usual limit on file descriptors.
const CONNECTIONS_MAX: usize = 256;
/// Lifetime of a connection.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(5);
/// The most response bytes buffered for slow readers, not counting the newest response. A short budget allows fewer.
const BUFFERED_MAX: usize = 16 << 20;
/// Connections accepted before the open ones are served again.
const ACCEPT_BUDGET: usize = 32;
/// Pause in accepting after the system ran out of memory or file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_secs(1);
const LISTENER: Token = Token(0);
/// The waker's poll token. Connections use the tokens above it.
const WAKER: Token = Token(1);

/// The listening socket and its connections.
pub(super) struct Listener {
    socket: TcpListener,
    poll: Poll,
    /// The open connections, oldest first.
    connections: BTreeMap<Token, Connection>,
    last_token: Token,
    /// When to accept next, if connections may be waiting.
    accept_at: Option<Instant>,
    memory: Budget,
    /// Covers the buffered responses.
    share: Share,
}

struct Connection {
    stream: TcpStream,
    deadline: Instant,
    received: Vec<u8>,
    /// A complete request that has no response yet.
    deferred: Option<Request>,
    response: Option<Arc<str>>,
    written: usize,
}

impl Listener {
    pub(super) fn bind(addr: SocketAddr, memory: &Budget) -> io::Result<Self> {
        let mut socket = bind_with_fallback(addr, TcpListener::bind)?;
        let poll = Poll::new()?;
        poll.registry().register(&mut socket, LISTENER, Interest::READABLE)?;
        Ok(Self {
            socket,
            poll,
            connections: BTreeMap::new(),
            last_token: WAKER,
            accept_at: None,
            memory: memory.clone(),
            share: memory.share(Use::Connections),
        })
    }

    /// A waker that makes the listener retry its deferred requests.
    pub(super) fn waker(&self) -> io::Result<Waker> {
        Waker::new(self.poll.registry(), WAKER)
    }

    /// Serves until `is_done` or the poller fails. `answer` defers a request by returning `None`.
    pub(super) fn run(
        mut self,
        log: &Logger,
        is_done: impl Fn() -> bool,
        mut answer: impl FnMut(&Request) -> Option<Answer>,
    ) -> io::Result<()> {
        let mut events = Events::with_capacity(CONNECTIONS_MAX + 2);
        while !is_done() {
            let oldest = self.connections.values().next().map(|connection| connection.deadline);
            let timeout = earliest([oldest, self.accept_at]).map(|at| at.saturating_since(clock::now()));
            match self.poll.poll(&mut events, timeout) {
                Err(error) if error.kind() != ErrorKind::Interrupted => return Err(error),
                _ => {}
            }
            // Equal requests that arrive together share a response, and interrupt the event loop once.
            let mut responses = BTreeMap::new();
            let mut respond = |request: &Request| {
                let encode =
                    |request: &Request| Some(Arc::<str>::from(answer(request)?.encode(request.head)));
                responses.entry(request.clone()).or_insert_with_key(encode).clone()
            };
            let mut ready: Vec<Token> = events.iter().map(mio::event::Event::token).collect();
            if ready.contains(&WAKER) {
                ready.extend(
                    self.connections.iter().filter(|(_, it)| it.deferred.is_some()).map(|(token, _)| *token),
                );
            }
            for token in ready {
                if token == LISTENER {
                    self.accept_at.get_or_insert(Instant::ZERO);
                } else if let Some(connection) = self.connections.get_mut(&token)
                    && !connection
                        .advance(&mut respond)
                        .is_err_and(|error| error.kind() == ErrorKind::WouldBlock)
                {
                    self.connections.remove(&token);
                }
            }
            let now = clock::now();
            self.evict(now);
            if self.accept_at.is_some_and(|at| at <= now)
                && let Err(error) = self.accept(now)
            {
                warn!(log, "cannot accept a metrics connection"; "error" => %error);
                self.accept_at = Some(now + ACCEPT_PAUSE);
            }
        }
        Ok(())
    }

    fn accept(&mut self, now: Instant) -> io::Result<()> {
        for _ in 0..ACCEPT_BUDGET {
            let mut stream = match self.socket.accept() {
                Ok((stream, _)) => stream,
                Err(error) if error.kind() == ErrorKind::WouldBlock => {
                    self.accept_at = None;
                    break;
                }
                Err(error) if error.kind() == ErrorKind::ConnectionAborted => continue,
                // Out of descriptors or memory: close the oldest connection to make room.
                Err(error) => match self.connections.first_entry() {
                    Some(oldest) if oldest.get().deadline < now + CONNECTION_TIMEOUT => {
                        oldest.remove();
                        continue;
                    }
                    Some(_) => break,
                    None => return Err(error),
                },
            };
            if self.connections.len() == CONNECTIONS_MAX {
                self.connections.pop_first();
            }
            self.last_token.0 += 1;
            self.poll.registry().register(
                &mut stream,
                self.last_token,
                Interest::READABLE | Interest::WRITABLE,
            )?;
            let deadline = now + CONNECTION_TIMEOUT;
            let connection = Connection {
                stream,
                deadline,
                received: Vec::new(),
                deferred: None,
                response: None,
                written: 0,
            };
            self.connections.insert(self.last_token, connection);
        }
        Ok(())
    }

    /// Closes expired connections, and the oldest slow readers beyond [`BUFFERED_MAX`] or the budget.
    fn evict(&mut self, now: Instant) {
        let buffered = |connection: &Connection| connection.response.as_deref().map_or(0, str::len);
        let attainable = self.share.bytes() + self.memory.available(Use::Connections);
        let bytes_max = attainable.saturating_sub(self.memory.deficit()).min(BUFFERED_MAX as u64) as usize;
        let mut newer: usize = self.connections.values().map(buffered).sum();
        self.connections.retain(|_, connection| {
            newer -= buffered(connection);
            now < connection.deadline && (connection.response.is_none() || newer <= bytes_max)
        });
        self.share.set(self.connections.values().map(buffered).sum::<usize>() as u64);
    }
}

impl Connection {
    /// Reads the request and writes the response. Any result but `WouldBlock` ends the connection.
    fn advance(&mut self, respond: impl FnOnce(&Request) -> Option<Arc<str>>) -> io::Result<()> {
        let response = match &mut self.response {
            Some(response) => response,
            none => {
                let request = match self.deferred.take() {
                    Some(request) => Ok(request),
                    None => http::read(&mut self.stream, &mut self.received)?,
                };
                let response =
                    request.as_ref().map_or_else(|refusal| Some(refusal.encode(false).into()), respond);
                self.deferred = request.ok().filter(|_| response.is_none());
                none.insert(response.ok_or(ErrorKind::WouldBlock)?)
            }
        };
        while self.written < response.len() {
            self.written += self.stream.write(&response.as_bytes()[self.written..])?;
        }
        self.stream.shutdown(Shutdown::Write)
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read as _;
    use std::net::TcpStream;

    use super::*;

    #[test]
    fn deferred_request_does_not_block_others_and_is_answered_when_the_waker_fires() {
        let listener = Listener::bind(([127, 0, 0, 1], 0).into(), &Budget::default()).unwrap();
        let addr = listener.socket.local_addr().unwrap();
        let waker = listener.waker().unwrap();
        let (deferred, is_deferred) = std::sync::mpsc::channel();
        let (ready, is_ready) = std::sync::mpsc::channel();
        let answer = move |request: &Request| {
            let waits = request.path == "/late" && is_ready.try_recv().is_err() && deferred.send(()).is_ok();
            (!waits).then(|| Answer::text(200, &request.path))
        };
        std::thread::spawn(move || listener.run(&Logger::root(slog::Discard, slog::o!()), || false, answer));
        let get = |path: &str| {
            let mut stream = TcpStream::connect(addr).unwrap();
            stream.write_all(format!("GET {path} HTTP/1.1\r\n\r\n").as_bytes()).unwrap();
            stream
        };
        let late = get("/late");
        is_deferred.recv().unwrap();
        assert!(io::read_to_string(get("/probe")).unwrap().ends_with("/probe"));
        ready.send(()).unwrap();
        waker.wake().unwrap();
        assert!(io::read_to_string(late).unwrap().ends_with("/late"));
    }

    #[test]
    fn slow_readers_delay_no_probe_and_their_memory_is_bounded() {
        assert_older_response_is_dropped(&Budget::default(), BUFFERED_MAX);
    }

    #[test]
    fn unread_responses_draw_on_the_budget() {
        let memory = Budget::new(64 << 20);
        let mut records = memory.share(Use::Records);
        records.set(memory.attainable());
        assert_older_response_is_dropped(&memory, BUFFERED_MAX / 4 * 3);
    }

    fn assert_older_response_is_dropped(memory: &Budget, bytes: usize) {
        let listener = Listener::bind(([127, 0, 0, 1], 0).into(), memory).unwrap();
        let addr = listener.socket.local_addr().unwrap();
        let answer =
            |request: &Request| Some(Answer::text(200, &"x".repeat(request.path[1..].parse().unwrap())));
        std::thread::spawn(move || listener.run(&Logger::root(slog::Discard, slog::o!()), || false, answer));
        // The large responses exceed the kernel's buffers, and are not read until the probe is answered.
        let [older, newer, probe] = [bytes, bytes, 1].map(|len| {
            let mut stream = TcpStream::connect(addr).unwrap();
            write!(stream, "GET /{len} HTTP/1.1\r\n\r\n").unwrap();
            stream.peek(&mut [0]).unwrap();
            stream
        });
        let rest = |mut stream: TcpStream| {
            let mut bytes = Vec::new();
            stream.read_to_end(&mut bytes).unwrap();
            bytes
        };
        assert!(rest(probe).ends_with(b"\r\n\r\nx"));
        assert_eq!(memory.held(Use::Connections) / bytes as u64, 1);
        assert!(rest(newer).len() > bytes, "a slow reader gets the whole response");
        assert!(rest(older).len() < bytes, "the older one was evicted");
    }
}
