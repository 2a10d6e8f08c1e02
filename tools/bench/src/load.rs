//! Closed-loop load: each connection has its own socket, and keeps a fixed number of operations in flight.

mod source;

use std::collections::{BTreeSet, VecDeque};
use std::io::{self, ErrorKind, IsTerminal};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::ops::Range;
use std::time::{Duration, Instant as Wall};

use bytes::Bytes;
use haystack_client::core::{Answer, Client, Config, OpId, Operation, data};
use haystack_wire::Instant;
use haystack_wire::message::client::Effect;
use haystack_wire::message::data::{Action, Transaction, Verdict};
use haystack_wire::rng::Rng;
use haystack_wire::slot::slot_of;
use mio::net::UdpSocket;
use mio::{Events, Interest, Poll, Token};
use structopt::StructOpt;

use crate::keys::Choice;
use crate::report::Measured;
use crate::runner::Turn;
use crate::{Fallible, interrupt, process};
use source::Source;
pub(crate) use source::numbered;

/// The timeout of an operation.
const TIMEOUT: Duration = Duration::from_secs(10);
/// How often idle connections run their timers. Shorter sleeps are expensive: see [`nap`](haystack_wire::time::nap).
const TIMERS: Duration = Duration::from_millis(4);
/// The timer period for connections that have enough bytes in flight to be paced.
const PACED_TIMERS: Duration = Duration::from_millis(1);
const PACED_BYTES: usize = 8 << 10;
/// The number of connections opened at a time. Each new connection writes to every partition, so opening thousands at
/// once would flood the cluster.
const ENTERING: usize = 64;
/// Queued datagram bytes that trigger a send before the end of the loop iteration.
const GATHERED: usize = 64 << 10;
/// How long to keep polling after the last operation, so that the clients send their delayed acknowledgements.
const LAST_ACKS: Duration = Duration::from_millis(40);
/// The unmeasured time at the start of each turn. It keeps deferred work out of the measurement.
const WARM_UP: Duration = Duration::from_millis(100);
/// How often the progress line is updated.
const LIVE: Duration = Duration::from_millis(500);

#[derive(Clone, Copy, Debug, StructOpt)]
pub(crate) struct Load {
    /// Number of connections, each with its own socket
    #[structopt(long, default_value = "1")]
    pub(crate) connections: usize,
    /// Operations in flight per connection
    #[structopt(long, default_value = "1")]
    pub(crate) outstanding: usize,
    /// Value size in bytes
    #[structopt(long, default_value = "100")]
    pub(crate) value: usize,
    /// Number of distinct keys, up to 100,000,000
    #[structopt(long, default_value = "10000")]
    pub(crate) keys: u64,
    #[structopt(skip = Choice::Sequential)]
    pub(crate) choice: Choice,
    #[structopt(skip = Mix::Plain(0, 1, 0))]
    pub(crate) mix: Mix,
}

impl Load {
    /// Runs the load for `duration`, or until a signal arrives.
    pub(crate) fn run(self, client: &Config, duration: Duration) -> Fallible<Measured> {
        let mut fleet = Fleet::new(self, client)?;
        fleet.connect()?;
        let mut source = fleet.begin(self)?;
        fleet.measure(&mut source, duration)
    }

    /// Prepares a load that is measured in time slices alternating with other loads. Its connections stay open between
    /// slices, because reconnecting would leave the sessions of every earlier slice in the cluster.
    pub(crate) fn in_turns(self, client: &Config) -> Fallible<Turn<'static>> {
        let mut fleet = Fleet::new(self, client)?;
        fleet.connect()?;
        fleet.settle()?;
        Ok(Box::new(move |duration| {
            let mut source = fleet.begin(self)?;
            let warm_up = fleet.measure(&mut source, WARM_UP)?;
            let mut measured = fleet.measure(&mut source, duration)?;
            measured.failed += warm_up.failed + fleet.settle()?;
            Ok(measured)
        }))
    }
}

/// The operations of a load.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Mix {
    /// Relative weights of GET, PUT and CAS. At least one is above 0.
    Plain(u32, u32, u32),
    /// Puts in which each connection uses its own hash tag.
    Tagged,
    Increments,
    /// Transactions that put a key and its partner in another partition.
    Pairs,
}

struct Member {
    client: Client,
    socket: UdpSocket,
    /// Operations in flight, with their send times and pipeline slots, roughly in the order of their replies.
    sent: VecDeque<(OpId, Instant, usize)>,
    /// For each pipeline slot, the key reserved for that slot's CAS operations, and the key's current value.
    owned: Vec<(Bytes, Option<Bytes>)>,
    /// The hash tag for [`Mix::Tagged`]; empty in other loads.
    tag: String,
    /// Whether the socket may hold unread datagrams.
    unread: bool,
}

/// A batch of datagrams from several connections, stored back to back in one buffer.
#[derive(Default)]
struct Mail {
    bytes: Vec<u8>,
    /// Each datagram's connection index, remote address and range in `bytes`.
    letters: Vec<(usize, SocketAddr, Range<usize>)>,
}

impl Mail {
    fn note(&mut self, member: usize, other: SocketAddr, start: usize) {
        self.letters.push((member, other, start..self.bytes.len()));
    }

    fn push(&mut self, member: usize, other: SocketAddr, datagram: &[u8]) {
        let start = self.bytes.len();
        self.bytes.extend_from_slice(datagram);
        self.note(member, other, start);
    }
}

impl Member {
    fn read(&self, buf: &mut [u8]) -> Fallible<Option<(usize, SocketAddr)>> {
        match self.socket.recv_from(buf) {
            Ok(received) => Ok(Some(received)),
            // There is nothing to read, or the peer is not running.
            Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::ConnectionRefused) => {
                Ok(None)
            }
            Err(error) => Err(format!("receiving: {error}").into()),
        }
    }

    /// Reads all pending datagrams, and returns the time afterwards.
    fn drain(&mut self, buf: &mut [u8], origin: Wall) -> Fallible<Instant> {
        while let Some((len, from)) = self.read(buf)? {
            self.client.handle_datagram(since(origin), from, &mut buf[..len]);
        }
        self.unread = false;
        Ok(since(origin))
    }

    /// Records completed operations. If `source` is given, submits a new operation for each completed one.
    fn go_on(
        &mut self,
        mut source: Option<&mut Source>,
        measured: &mut Measured,
        now: Instant,
    ) -> Fallible<()> {
        while let Some(completion) = self.client.poll_completion() {
            let Some((_, sent, slot)) = self.take_sent(completion.op) else { continue };
            match completion.outcome {
                Ok(Answer::Applied { effect: Effect::Mismatch { actual }, .. }) => {
                    measured.failed += 1;
                    self.owned[slot].1 = actual.map(|actual| actual.value);
                }
                Ok(Answer::Executed { verdict: Verdict::Otherwise(_) | Verdict::Failed(_), .. }) | Err(_) => {
                    measured.failed += 1
                }
                Ok(_) => measured.record(now.saturating_since(sent)),
            }
            source.iter_mut().try_for_each(|source| self.submit(source, slot, now))?;
        }
        Ok(())
    }

    fn take_sent(&mut self, op: OpId) -> Option<(OpId, Instant, usize)> {
        let is_it = |(other, ..): &(OpId, _, _)| *other == op;
        let first = self.sent.pop_front_if(|first| is_it(first));
        first.or_else(|| self.sent.remove(self.sent.iter().position(is_it)?))
    }

    fn submit(&mut self, source: &mut Source, slot: usize, now: Instant) -> Fallible<()> {
        let deadline = now + TIMEOUT;
        source.counter += 1;
        let request: data::Request = match source.load.mix {
            Mix::Plain(get, put, cas) => source.next((get, put, cas), &mut self.owned[slot]).into(),
            Mix::Tagged => source.tagged_put(&self.tag).into(),
            Mix::Increments => Transaction::single(source.key(), Action::Increment(1)).into(),
            Mix::Pairs => source.pair().into(),
        };
        self.sent.push_back((self.client.submit(now, request, deadline)?, now, slot));
        Ok(())
    }
}

/// Binds a socket with the client library's options and buffer sizes.
fn bind(addr: SocketAddr) -> io::Result<UdpSocket> {
    let socket = socket2::Socket::new(socket2::Domain::for_address(addr), socket2::Type::DGRAM, None)?;
    socket.set_recv_buffer_size(4 << 20)?;
    socket.set_send_buffer_size(4 << 20)?;
    haystack_socket::keep_whole(&socket, addr)?;
    socket.set_nonblocking(true)?;
    socket.bind(&addr.into())?;
    Ok(UdpSocket::from_std(socket.into()))
}

fn since(origin: Wall) -> Instant {
    Instant::from_nanos(u64::try_from(origin.elapsed().as_nanos()).unwrap_or(u64::MAX))
}

struct Fleet {
    /// The origin of the clients' clock.
    origin: Wall,
    poll: Poll,
    members: Vec<Member>,
    rng: Rng,
    inbound: Vec<u8>,
    arrived: Mail,
    /// Outgoing datagrams that have not been sent yet, including those that did not fit into a socket buffer.
    leaving: Mail,
    events: Events,
    /// The timer period of all connections.
    timers: Duration,
    looked: Instant,
}

impl Fleet {
    fn new(load: Load, config: &Config) -> Fallible<Self> {
        let origin = process::now();
        let now = since(origin);
        let poll = Poll::new().map_err(|error| format!("opening an event queue: {error}"))?;
        let mut seed = [0; 32];
        getrandom::fill(&mut seed).map_err(|error| format!("generating a seed: {error}"))?;
        let mut rng = Rng::from_seed(seed);
        // Number the CAS keys from a random start, so that they do not collide with those of an earlier run.
        let number = rng.below(1 << 39);
        let mut members = Vec::with_capacity(load.connections);
        for token in 0..load.connections {
            let any: SocketAddr = match config.addresses.first() {
                Some(SocketAddr::V6(_)) => (Ipv6Addr::UNSPECIFIED, 0).into(),
                _ => (Ipv4Addr::UNSPECIFIED, 0).into(),
            };
            let mut socket = bind(any).map_err(|error| format!("opening a socket: {error}"))?;
            poll.registry()
                .register(&mut socket, Token(token), Interest::READABLE)
                .map_err(|error| format!("watching a socket: {error}"))?;
            let client = Client::new(config.clone(), now, rng.fork())?;
            // The CAS keys have the same length as all others.
            let first = number + (token * load.outstanding) as u64;
            let own = |slot: usize| Bytes::from(format!("bench-{:010x}", first + slot as u64));
            members.push(Member {
                client,
                socket,
                sent: VecDeque::new(),
                tag: match load.mix {
                    Mix::Tagged => source::hash_tag(token, load.connections),
                    _ => String::new(),
                },
                unread: false,
                owned: (0..load.outstanding).map(|slot| (own(slot), None)).collect(),
            });
        }
        let is_paced = load.value * load.outstanding > PACED_BYTES;
        Ok(Self {
            origin,
            poll,
            members,
            rng,
            inbound: vec![0; 65_536],
            arrived: Mail::default(),
            leaving: Mail::default(),
            events: Events::with_capacity(1_024),
            timers: if is_paced { PACED_TIMERS } else { TIMERS },
            looked: now,
        })
    }

    /// Writes once to every partition from every connection, so that the links, the partition map and the sessions are
    /// set up before the measurement starts.
    fn connect(&mut self) -> Fallible<()> {
        let key = |number: u32| Bytes::from(format!("bench-warm-{number}"));
        self.enter(0..1, &[key(0)])?;
        let Some(map) = self.members[0].client.map() else { return Ok(()) };
        let mut groups = BTreeSet::new();
        let keys = (0..).map(key).filter(|key| groups.insert(map.group_of(slot_of(key))));
        let keys: Vec<Bytes> = keys.take(map.partitions.len()).collect();
        for first in (0..self.members.len()).step_by(ENTERING) {
            let last = self.members.len().min(first + ENTERING);
            // Stay within the load's pipeline depth, or the connections would grow larger buffers than the load needs.
            for keys in keys.chunks(self.members[0].owned.len()) {
                self.enter(first..last, keys)?;
            }
        }
        Ok(())
    }

    /// Writes these keys from a batch of connections, and waits for the replies.
    fn enter(&mut self, members: Range<usize>, keys: &[Bytes]) -> Fallible<()> {
        let mut waiting = members.len() * keys.len();
        let at = since(self.origin);
        for member in members {
            for key in keys {
                let operation = Operation::put(key.clone(), Bytes::new());
                self.members[member].client.submit(at, operation, at + TIMEOUT)?;
            }
            self.collect(member, at);
        }
        let mut failed = None;
        while waiting > 0 && !interrupt::is_requested() {
            self.turn(|member, _| {
                while let Some(completion) = member.client.poll_completion() {
                    waiting -= 1;
                    failed = completion.outcome.err().or(failed.take());
                }
                Ok(())
            })?;
        }
        failed.map_or(Ok(()), |error| Err(format!("the cluster is unavailable: {error}").into()))
    }

    /// Waits until nothing is in flight, so that the cluster is idle while another system is measured. Returns how many of
    /// the remaining operations failed.
    fn settle(&mut self) -> Fallible<u64> {
        let mut rest = Measured::new();
        let mut busy_at = since(self.origin);
        while since(self.origin).saturating_since(busy_at) < LAST_ACKS && !interrupt::is_requested() {
            self.turn(|member, at| member.go_on(None, &mut rest, at))?;
            if self.members.iter().any(|member| member.client.outstanding() + member.client.closing() > 0) {
                busy_at = since(self.origin);
            }
        }
        Ok(rest.failed)
    }

    /// Fills every pipeline, and returns the source of the further operations.
    fn begin(&mut self, load: Load) -> Fallible<Source> {
        let mut source = Source::new(load, self.rng.fork());
        for member in 0..self.members.len() {
            (0..load.outstanding)
                .try_for_each(|slot| self.members[member].submit(&mut source, slot, since(self.origin)))?;
            self.collect(member, since(self.origin));
        }
        Ok(source)
    }

    /// Keeps the pipelines full for `duration`. The operations in flight then stay in flight.
    fn measure(&mut self, source: &mut Source, duration: Duration) -> Fallible<Measured> {
        let mut measured = Measured::new();
        let live = io::stderr().is_terminal();
        let mut shown = Duration::ZERO;
        let begin = process::now();
        while measured.took < duration && !interrupt::is_requested() {
            self.turn(|member, at| member.go_on(Some(source), &mut measured, at))?;
            measured.took = begin.elapsed();
            if live && measured.took >= shown + LIVE {
                shown = measured.took;
                eprint!("\r{measured}");
            }
        }
        if !shown.is_zero() {
            eprintln!();
        }
        Ok(measured)
    }

    /// One loop iteration: sends, waits, reads, and then calls `go_on` for each connection with input. As in the
    /// daemon, system calls are made back to back, because each one evicts data from the CPU caches.
    fn turn(&mut self, mut go_on: impl FnMut(&mut Member, Instant) -> Fallible<()>) -> Fallible<()> {
        self.send();
        match self.poll.poll(&mut self.events, Some(self.timers)) {
            Err(error) if error.kind() != ErrorKind::Interrupted => {
                return Err(format!("waiting: {error}").into());
            }
            _ => {}
        }
        let mut arrived = std::mem::take(&mut self.arrived);
        for place in self.events.iter().map(|event| event.token().0) {
            if let Some((len, from)) = self.members[place].read(&mut self.inbound)? {
                arrived.push(place, from, &self.inbound[..len]);
            }
        }
        for (place, from, datagram) in arrived.letters.drain(..) {
            let member = &mut self.members[place];
            let mut at = since(self.origin);
            member.client.handle_datagram(at, from, &mut arrived.bytes[datagram]);
            // Stop reading once no reply is outstanding, which saves a system call. Remaining datagrams are read with
            // the next reply, or before a timer fires.
            member.unread = true;
            if member.client.is_awaiting() {
                at = member.drain(&mut self.inbound, self.origin)?;
            }
            go_on(member, at)?;
            self.collect(place, at);
        }
        arrived.bytes.clear();
        self.arrived = arrived;
        let looks = since(self.origin);
        if looks.saturating_since(self.looked) < self.timers {
            return Ok(());
        }
        for place in 0..self.members.len() {
            let member = &mut self.members[place];
            if member.client.poll_timeout().is_some_and(|due| due <= looks) {
                let at = if member.unread {
                    member.drain(&mut self.inbound, self.origin)?
                } else {
                    since(self.origin)
                };
                member.client.handle_timeout(at);
                go_on(member, at)?;
                self.collect(place, at);
            }
        }
        self.looked = since(self.origin);
        Ok(())
    }

    /// Queues a connection's datagrams, and sends the queue if it is large.
    fn collect(&mut self, member: usize, now: Instant) {
        loop {
            let client = &mut self.members[member].client;
            let start = self.leaving.bytes.len();
            let Some(transmit) = client.append_transmit(now, &mut self.leaving.bytes) else { break };
            self.leaving.note(member, transmit.to, start);
        }
        if self.leaving.bytes.len() >= GATHERED {
            self.send();
        }
    }

    /// Sends the queued datagrams that fit into the socket buffers.
    fn send(&mut self) {
        let mut stuck = Mail::default();
        for (member, to, datagram) in self.leaving.letters.drain(..) {
            let datagram = &self.leaving.bytes[datagram];
            // A send error counts as packet loss, which the link repairs.
            let sent = self.members[member].socket.send_to(datagram, to);
            if sent.is_err_and(|error| error.kind() == ErrorKind::WouldBlock) {
                stuck.push(member, to, datagram);
            }
        }
        self.leaving.bytes.clear();
        if !stuck.letters.is_empty() {
            self.leaving = stuck;
        }
    }
}

impl Drop for Fleet {
    /// Closes the links. Otherwise the daemons would keep probing them while another system is measured.
    fn drop(&mut self) {
        let now = since(self.origin);
        for member in 0..self.members.len() {
            self.members[member].client.close(now);
            self.collect(member, now);
        }
        self.send();
    }
}
