//! The haystack side of the watch benchmark: the watchers and the client that writes the watched keys, on one thread.
#![expect(clippy::disallowed_methods, reason = "a benchmark is where time is measured")]

use std::collections::BTreeMap;
use std::error::Error;
use std::io::ErrorKind;
use std::net::{Ipv4Addr, SocketAddr};
use std::time::{Duration, Instant as Wall};

use haystack_client::core::data::{Tag, Watcher};
use haystack_client::core::{Client, Config, OpId, Operation};
use haystack_wire::Instant;
use haystack_wire::message::data::Pattern;
use haystack_wire::rng::Rng;
use mio::net::UdpSocket;
use mio::{Events, Interest, Poll, Token};

use crate::daemons::VALUE;
use crate::relay;
use crate::watch::{Arrived, Audience, CONNECTIONS, PATIENCE, PER_CONNECTION, Watched};

/// How often all connections run their timers.
const TIMERS: Duration = Duration::from_millis(4);

type Fallible<T> = Result<T, Box<dyn Error>>;

struct Connection {
    client: Client,
    socket: UdpSocket,
    watchers: Vec<Watcher>,
    /// The watchers' requests in flight.
    requests: BTreeMap<OpId, (usize, Tag)>,
}

impl Connection {
    /// Takes a watcher's events, and submits its requests.
    fn advance(&mut self, index: usize, now: Instant, arrived: &mut Arrived) -> Fallible<()> {
        let watcher = &mut self.watchers[index];
        while watcher.poll_event()?.is_some() {
            arrived.events += 1;
        }
        while let Some((tag, request)) = self.client.map().and_then(|map| watcher.poll_request(map, now)) {
            self.requests.insert(self.client.submit_data(now, request, now + PATIENCE)?, (index, tag));
        }
        Ok(())
    }

    fn complete(&mut self, now: Instant, arrived: &mut Arrived) -> Fallible<()> {
        while let Some(completion) = self.client.poll_completion() {
            completion.outcome?;
            arrived.is_acknowledged = true;
        }
        while let Some(completion) = self.client.poll_data_completion() {
            let (index, tag) = self.requests.remove(&completion.op).ok_or("an unknown completion")?;
            self.watchers[index].handle_outcome(tag, Ok(completion.outcome?), now);
            self.advance(index, now, arrived)?;
        }
        Ok(())
    }

    fn send(&mut self, now: Instant, buf: &mut Vec<u8>) {
        while let Some(transmit) = self.client.poll_transmit(now, buf) {
            // A send error counts as packet loss, which the link repairs.
            let _ = self.socket.send_to(buf, transmit.to);
        }
    }
}

pub(super) struct Watchers {
    poll: Poll,
    events: Events,
    /// The watchers' connections, then the writer's.
    connections: Vec<Connection>,
    origin: Wall,
    next_timers: Instant,
    inbound: Vec<u8>,
    outbound: Vec<u8>,
}

impl Watchers {
    pub(super) fn start(config: &Config, audience: Audience) -> Result<Self, String> {
        Self::establish(config, audience).map_err(|error| format!("starting the watchers: {error}"))
    }

    fn establish(config: &Config, audience: Audience) -> Fallible<Self> {
        let (poll, mut connections) = (Poll::new()?, Vec::new());
        let mut rng = Rng::from_u64(getrandom::u64()?);
        for place in 0..=CONNECTIONS {
            let mut socket = relay::bind(SocketAddr::from((Ipv4Addr::LOCALHOST, 0)))?;
            poll.registry().register(&mut socket, Token(place), Interest::READABLE)?;
            let count = if place < CONNECTIONS { PER_CONNECTION } else { 0 };
            let keys = (0..count).map(|index| audience.key(place * PER_CONNECTION + index));
            let watchers = keys.map(|key| Watcher::new(Pattern::Key(key.into()))).collect();
            let client = Client::new(config.clone(), Instant::ZERO, rng.fork())?;
            connections.push(Connection { client, socket, watchers, requests: BTreeMap::new() });
        }
        let mut all = Self {
            poll,
            events: Events::with_capacity(64),
            connections,
            origin: Wall::now(),
            next_timers: Instant::ZERO,
            inbound: vec![0; 65_536],
            outbound: Vec::new(),
        };
        while !all.connections.iter().flat_map(|connection| &connection.watchers).all(Watcher::is_established)
        {
            let now = all.now();
            if now > Instant::ZERO + PATIENCE {
                return Err("they were not established in time".into());
            }
            for connection in &mut all.connections {
                (0..connection.watchers.len())
                    .try_for_each(|index| connection.advance(index, now, &mut Arrived::default()))?;
            }
            all.turn()?;
        }
        Ok(all)
    }

    fn now(&self) -> Instant {
        Instant::ZERO + self.origin.elapsed()
    }

    fn turn(&mut self) -> Fallible<Arrived> {
        match self.poll.poll(&mut self.events, Some(TIMERS)) {
            Err(error) if error.kind() != ErrorKind::Interrupted => return Err(error.into()),
            _ => {}
        }
        let (mut arrived, now) = (Arrived::default(), self.now());
        for event in &self.events {
            let connection = &mut self.connections[event.token().0];
            while let Some((len, from)) = relay::receive(&connection.socket, &mut self.inbound)? {
                connection.client.handle_datagram(now, from, &mut self.inbound[..len]);
            }
            connection.complete(now, &mut arrived)?;
            connection.send(now, &mut self.outbound);
        }
        if now >= self.next_timers {
            self.next_timers = now + TIMERS;
            for connection in &mut self.connections {
                connection.client.handle_timeout(now);
                connection.complete(now, &mut arrived)?;
                connection.send(now, &mut self.outbound);
            }
        }
        Ok(arrived)
    }
}

impl Watched for Watchers {
    fn write(&mut self, key: &[u8]) -> Result<(), String> {
        let (now, writer) = (self.now(), &mut self.connections[CONNECTIONS]);
        let put = Operation::put(key.to_vec(), vec![b'v'; VALUE]);
        writer.client.submit(now, put, now + PATIENCE).map_err(|error| error.to_string())?;
        writer.send(now, &mut self.outbound);
        Ok(())
    }

    fn poll(&mut self) -> Result<Arrived, String> {
        self.turn().map_err(|error| format!("watching: {error}"))
    }
}

impl Drop for Watchers {
    /// Closes the links, so that the daemons do not retransmit to these clients during later measurements.
    fn drop(&mut self) {
        let now = self.now();
        for connection in &mut self.connections {
            connection.client.close(now);
            connection.send(now, &mut self.outbound);
        }
    }
}
