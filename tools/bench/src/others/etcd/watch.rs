//! etcd's watchers and their writer, on one thread. Each connection has one `Watch` stream.

use std::io::{self, ErrorKind, Read, Write};
use std::net::SocketAddr;

use mio::net::TcpStream;
use mio::{Events, Interest, Poll, Token};

use super::{DATA, END_HEADERS, Grpc, HEADER, HEADERS, field, frame, header_block, message};
use crate::daemons::VALUE;
use crate::others::drive::{Dialect as _, Operation};
use crate::watch::{Arrived, Audience, CONNECTIONS, PATIENCE, PER_CONNECTION, Watched};

struct Connection {
    stream: TcpStream,
    grpc: Grpc,
    inbound: Vec<u8>,
    /// Payload bytes of DATA frames that do not yet form a complete gRPC message.
    body: Vec<u8>,
}

impl Connection {
    /// Reads pending input. Returns the number of gRPC messages received and the number of calls that completed.
    fn read(&mut self, piece: &mut [u8]) -> io::Result<(usize, usize)> {
        loop {
            match self.stream.read(piece) {
                Ok(0) => return Err(ErrorKind::UnexpectedEof.into()),
                Ok(len) => self.inbound.extend_from_slice(&piece[..len]),
                Err(error) if error.kind() == ErrorKind::WouldBlock => break,
                Err(error) => return Err(error),
            }
        }
        let (mut out, mut done) = (Vec::new(), Vec::new());
        let taken = self.grpc.hear(&self.inbound, &mut out, &mut done).map_err(io::Error::other)?;
        self.stream.write_all(&out)?;
        let mut frames = &self.inbound[..taken];
        while let Some(([a, b, c, kind, ..], rest)) = frames.split_first_chunk::<HEADER>() {
            let payload;
            (payload, frames) = rest.split_at(u32::from_be_bytes([0, *a, *b, *c]) as usize);
            if *kind == DATA {
                self.body.extend_from_slice(payload);
            }
        }
        self.inbound.drain(..taken);
        let (mut messages, mut body) = (0, &self.body[..]);
        while let Some(([_, len @ ..], rest)) = body.split_first_chunk::<5>()
            && let Some(rest) = rest.get(u32::from_be_bytes(*len) as usize..)
        {
            (messages, body) = (messages + 1, rest);
        }
        self.body = body.to_vec();
        Ok((messages, done.len()))
    }
}

pub(crate) struct Watchers {
    poll: Poll,
    events: Events,
    /// The watchers' connections, then the writer's.
    connections: Vec<Connection>,
    piece: Vec<u8>,
}

impl Watchers {
    pub(in crate::others) fn start(addr: SocketAddr, audience: Audience) -> io::Result<Self> {
        let (poll, mut connections) = (Poll::new()?, Vec::new());
        for place in 0..=CONNECTIONS {
            let mut stream = std::net::TcpStream::connect(addr)?;
            stream.set_nodelay(true)?;
            if place < CONNECTIONS {
                stream.write_all(&subscribe(
                    (0..PER_CONNECTION).map(|index| audience.key(place * PER_CONNECTION + index)),
                ))?;
            }
            stream.set_nonblocking(true)?;
            let mut stream = TcpStream::from_std(stream);
            poll.registry().register(&mut stream, Token(place), Interest::READABLE)?;
            connections.push(Connection {
                stream,
                grpc: Grpc::default(),
                inbound: Vec::new(),
                body: Vec::new(),
            });
        }
        let mut all = Self { poll, events: Events::with_capacity(64), connections, piece: vec![0; 64 << 10] };
        // Wait for each watcher's first message, which confirms its creation. Every later message carries exactly one
        // event, because only one write is in flight at a time.
        let mut created = 0;
        while created < CONNECTIONS * PER_CONNECTION {
            created += all.turn()?.events;
        }
        Ok(all)
    }

    fn turn(&mut self) -> io::Result<Arrived> {
        self.poll.poll(&mut self.events, Some(PATIENCE))?;
        if self.events.is_empty() {
            return Err(ErrorKind::TimedOut.into());
        }
        let mut arrived = Arrived::default();
        for place in self.events.iter().map(|event| event.token().0) {
            let (messages, ended) = self.connections[place].read(&mut self.piece)?;
            if place < CONNECTIONS {
                arrived.events += messages;
            } else {
                arrived.is_acknowledged = ended > 0;
            }
        }
        Ok(arrived)
    }
}

/// Encodes the connection preface, followed by a `Watch` call that creates a watcher for each key.
fn subscribe(keys: impl Iterator<Item = Vec<u8>>) -> Vec<u8> {
    let mut out = Vec::new();
    Grpc::greet(&mut out);
    frame(HEADERS, END_HEADERS, 1, &header_block("/etcdserverpb.Watch/Watch"), &mut out);
    for key in keys {
        let (mut create, mut request) = (Vec::new(), Vec::new());
        field(1, &key, &mut create);
        field(1, &create, &mut request);
        frame(DATA, 0, 1, &message(&request), &mut out);
    }
    out
}

impl Watched for Watchers {
    fn write(&mut self, key: &[u8]) -> Result<(), String> {
        let (writer, mut out) = (&mut self.connections[CONNECTIONS], Vec::new());
        writer.grpc.ask(Operation::Put, key, &[b'v'; VALUE], &mut out);
        writer.stream.write_all(&out).map_err(|error| format!("writing to etcd: {error}"))
    }

    fn poll(&mut self) -> Result<Arrived, String> {
        self.turn().map_err(|error| format!("watching etcd: {error}"))
    }
}
