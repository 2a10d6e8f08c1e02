//! Feeds a node arbitrary datagrams, corrupted replays, and invalid messages over valid links.
//!
//! The initial members behave correctly and keep running. A non-member daemon and a client with all rights send mutated
//! messages. An unvalidated address must get no more bytes than it sent, no node may fire timers or transmit in an
//! endless loop, and every group must end with a leader.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use haystack_core::config::Config;
use haystack_core::directory::identity_file::IdentityRecord;
use haystack_core::node::{Identity, Node, Record};
use haystack_kit::{Envelope, Faults, Network};
use haystack_wire::Instant;
use haystack_wire::codec::encode_whole;
use haystack_wire::frame::{Class, Frame, Part, decode_frames};
use haystack_wire::ids::{Boot, Epoch, GroupId, HistoryId, LinkEnd, LogIndex, NodeId, SessionId, Slot};
use haystack_wire::keys::{KeyRing, Role};
use haystack_wire::level::Level;
use haystack_wire::link::{Endpoint, EndpointConfig, Limits};
use haystack_wire::message::admin::{AdminRequest, SlotRange};
use haystack_wire::message::client::{Command, Expect, Request, RequestBody, Write};
use haystack_wire::message::directory::DirectoryMessage;
use haystack_wire::message::{ClientMessage, ForwardToken, PeerMessage};
use haystack_wire::rng::Rng;

/// All slots.
const SLOTS: SlotRange = SlotRange { first: Slot(0), last: Slot(16_383) };
/// The maximum number of actions per input.
const STEPS_MAX: usize = 48;
/// Longest datagram, in bytes: what fits into a jumbo frame over IPv4.
const JUMBO: usize = 8972;
/// More wake-ups or consecutive datagrams than this indicate an endless loop.
const TURNS_MAX: usize = 20_000;
/// The maximum number of datagrams, and of messages, that are recorded for replay.
const KEPT_MAX: usize = 64;
/// The number of initial members. The first input byte can keep one from starting, so that the bootstrap never
/// completes.
const FOUNDERS: u8 = 3;
/// The one-way network delay.
const FLIGHT: Duration = Duration::from_millis(1);
/// The time allowed for bootstrap, and for recovery after the last action.
const SETTLED: Duration = Duration::from_secs(3);
/// The bytes before (`HEADER`) and after (`CRC`) the frames of an unencrypted short-header datagram.
const HEADER: usize = 18;
const CRC: usize = 4;

/// Interprets the input as a sequence of actions on one node of a cluster, and runs them.
pub fn node(data: &[u8]) {
    let mut input = Input(data);
    let mut sim = Cluster::new(input.byte() & 1 == 0);
    sim.pass(SETTLED);
    for _ in 0..STEPS_MAX {
        if input.0.is_empty() {
            break;
        }
        sim.step(&mut input);
        sim.pass(FLIGHT * 2);
    }
    sim.pass(SETTLED);
    sim.check();
}

/// A cursor over the fuzz input that yields zeros at the end.
struct Input<'a>(&'a [u8]);

impl<'a> Input<'a> {
    fn byte(&mut self) -> u8 {
        let Some((first, rest)) = self.0.split_first() else { return 0 };
        self.0 = rest;
        *first
    }

    fn short(&mut self) -> usize {
        usize::from(self.byte()) << 8 | usize::from(self.byte())
    }

    /// Reads a length byte, and then four times that many bytes.
    fn bytes(&mut self) -> &'a [u8] {
        let len = (usize::from(self.byte()) * 4).min(self.0.len());
        let (taken, rest) = self.0.split_at(len);
        self.0 = rest;
        taken
    }
}

/// A non-member with valid keys.
struct Stranger {
    endpoint: Endpoint,
    addr: SocketAddr,
}

struct Cluster {
    now: Instant,
    nodes: Vec<Node>,
    network: Network<Vec<u8>, SocketAddr>,
    strangers: Vec<Stranger>,
    /// Whether all initial members run, so that the bootstrap can complete.
    is_founded: bool,
    /// Recorded datagrams to the node under test, with their source addresses.
    kept: Vec<(SocketAddr, Vec<u8>)>,
    /// The unfragmented messages in those datagrams.
    heard: Vec<Bytes>,
    /// Bytes from and to spoofed addresses.
    books: BTreeMap<SocketAddr, (usize, usize)>,
}

fn founder(number: u8) -> SocketAddr {
    // Avoid loopback addresses, for which the nodes would use larger datagrams.
    SocketAddr::from(([192, 0, 2, 1 + number], 7400))
}

/// An address at which nothing in the simulation listens.
fn nowhere(number: u8) -> SocketAddr {
    SocketAddr::from(([198, 51, 100, number & 3], 7400))
}

fn begin(number: u8, now: Instant) -> Node {
    let name = format!("n{number}");
    let mut config = Config::new(&name, founder(number), (0..FOUNDERS).map(founder).collect());
    config.bootstrap_delay = Duration::ZERO;
    config.partitions = 2;
    let node = NodeId([number + 1; 16]);
    let mut persisted = IdentityRecord::fresh(&name);
    persisted.begin(node);
    let identity = Identity { node, boot: Boot::default(), persisted };
    let log = slog::Logger::root(slog::Discard, slog::o!());
    Node::new(config, identity, now, Rng::from_u64(number.into()), log)
}

impl Cluster {
    fn new(is_founded: bool) -> Self {
        let now = Instant::from_nanos(1_000_000_000);
        let count = if is_founded { FOUNDERS } else { FOUNDERS - 1 };
        let mut sim = Self {
            now,
            nodes: (0..count).map(|number| begin(number, now)).collect(),
            network: Network::new(0, Faults { delay: FLIGHT, ..Faults::NONE }),
            strangers: Vec::new(),
            is_founded,
            kept: Vec::new(),
            heard: Vec::new(),
            books: BTreeMap::new(),
        };
        sim.invite(Role::Peer);
        sim.invite(KeyRing::empty().client_role());
        sim
    }

    fn invite(&mut self, role: Role) {
        let number = 10 + self.strangers.len() as u8;
        let config = EndpointConfig {
            local: LinkEnd { node: NodeId([number; 16]), boot: Boot(0) },
            role,
            network: Config::new("", founder(0), Vec::new()).network,
            keys: KeyRing::empty(),
            accepts: role == Role::Peer,
            limits: Limits { levels: Some(Level::LATEST.window()), ..Limits::default() },
        };
        let mut endpoint = Endpoint::new(config, self.now, Rng::from_u64(number.into()));
        endpoint.connect(self.now, founder(0));
        self.strangers.push(Stranger { endpoint, addr: founder(number) });
    }

    fn step(&mut self, input: &mut Input<'_>) {
        match input.byte() % 12 {
            0 | 1 => {
                let message = self.request(input);
                self.say(1, message, input);
            }
            2 | 3 => {
                let message = self.peer_message(input);
                self.say(0, message, input);
            }
            4 => self.say(input.byte(), input.bytes().to_vec(), &mut Input(&[])),
            5 => {
                let stranger = input.byte();
                let message = input.bytes();
                let stranger = &mut self.strangers[usize::from(stranger & 1)];
                if let Some(link) = stranger.endpoint.link_to(NodeId([1; 16])) {
                    let _ = stranger.endpoint.send_datagram(self.now, link, Bytes::copy_from_slice(message));
                }
            }
            6 => self.hand_in(nowhere(input.byte()), input.bytes().to_vec()),
            7 => self.hand_in(founder(input.byte() & 15), input.bytes().to_vec()),
            8 | 9 => self.again(input),
            10 => self.pass(Duration::from_millis(1 << (input.byte() % 12))),
            _ => {
                let stranger = &mut self.strangers[usize::from(input.byte() & 1)];
                if let Some(link) = stranger.endpoint.link_to(NodeId([1; 16])) {
                    stranger.endpoint.close(self.now, link);
                }
            }
        }
    }

    /// Generates a client message. Groups, sessions, sequence numbers and keys come from small sets, so that messages
    /// often share them.
    fn request(&self, input: &mut Input<'_>) -> Vec<u8> {
        let kind = input.byte();
        let group = GroupId(u32::from(input.byte() & 3));
        let key = Bytes::copy_from_slice(&[input.byte() & 7]);
        let session = SessionId { group, index: LogIndex(u64::from(input.byte() & 7)) };
        let seq = u64::from(input.byte() & 15);
        let ack_below = u64::from(input.byte() & 3);
        let value = Bytes::from(vec![kind; usize::from(input.byte())]);
        let write = match kind & 3 {
            0 => Write::Put { key: key.clone(), value },
            1 => Write::Delete { key: key.clone() },
            2 => Write::Cas { key: key.clone(), expect: Expect::Absent, value },
            _ => Write::Cas { key: key.clone(), expect: Expect::Value(value.clone()), value },
        };
        let body = match kind >> 2 & 7 {
            0 => RequestBody::Command(encode_whole(&Command::OpenSession)),
            1 => RequestBody::Command(encode_whole(&Command::Resolve { session, seq, key })),
            2 => RequestBody::Command(encode_whole(&Command::ExpireSessions { sessions: vec![session] })),
            5 => RequestBody::Command(encode_whole(&Command::CloseSession { session, ack_below })),
            3 => RequestBody::Get { key, stale: kind & 1 == 0 },
            4 => RequestBody::Scan {
                slots: SLOTS,
                after: (kind & 1 == 0).then_some(key),
                limit: u32::from(kind),
            },
            _ => RequestBody::Command(encode_whole(&Command::Write { session, seq, ack_below, write })),
        };
        let request = Request { id: seq, group, history: HistoryId(0), body };
        encode_whole(&match kind >> 5 {
            0 => ClientMessage::MapRequest { id: 1, held: Epoch(ack_below) },
            1 => ClientMessage::Admin { id: 2, request: AdminRequest::Status },
            2 => ClientMessage::Admin { id: 3, request: AdminRequest::AbandonOldData },
            _ => ClientMessage::Request(request),
        })
        .to_vec()
    }

    /// A recorded peer message, or a forwarded client request.
    fn peer_message(&self, input: &mut Input<'_>) -> Vec<u8> {
        let which = input.byte();
        if which & 3 == 0 {
            let request = self.request(input);
            let mut reader = haystack_wire::codec::Reader::new(&request);
            let Ok(ClientMessage::Request(request)) = haystack_wire::codec::Decode::decode(&mut reader)
            else {
                let pull = DirectoryMessage::MapPull { held: Epoch(0) };
                return encode_whole(&PeerMessage::Directory(pull)).to_vec();
            };
            return encode_whole(&PeerMessage::Forward { token: ForwardToken(which.into()), request })
                .to_vec();
        }
        let at = usize::from(which >> 2).checked_rem(self.heard.len());
        at.map_or_else(Vec::new, |at| self.heard[at].to_vec())
    }

    /// Mutates `message`, and sends it from a non-member.
    fn say(&mut self, who: u8, mut message: Vec<u8>, input: &mut Input<'_>) {
        for _ in 0..input.byte() & 3 {
            let at = input.short().checked_rem(message.len());
            let byte = input.byte();
            match at {
                Some(at) if byte == 0 => message.truncate(at),
                Some(at) => message[at] ^= byte,
                None => message.push(byte),
            }
        }
        let class = Class::ALL[usize::from(input.byte() & 3)];
        let stranger = &mut self.strangers[usize::from(who & 1)];
        if let Some(link) = stranger.endpoint.link_to(NodeId([1; 16])) {
            let _ = stranger.endpoint.send(self.now, link, class, message.into());
        }
    }

    /// Replays a recorded datagram, possibly mutated or from another address.
    fn again(&mut self, input: &mut Input<'_>) {
        let which = usize::from(input.byte()).checked_rem(self.kept.len());
        let Some((from, mut datagram)) = which.map(|at| self.kept[at].clone()) else { return };
        let how = input.byte();
        if how & 1 != 0 {
            let bit = input.short() % (datagram.len() * 8);
            datagram[bit / 8] ^= 1 << (bit % 8);
        }
        if how & 2 != 0 {
            datagram.truncate(input.short() % datagram.len() + 1);
        }
        let from = if how & 4 != 0 { nowhere(how) } else { from };
        self.hand_in(from, datagram);
    }

    fn hand_in(&mut self, from: SocketAddr, mut datagram: Vec<u8>) {
        self.books.entry(from).or_default().0 += datagram.len();
        self.nodes[0].handle_datagram(self.now, from, &mut datagram);
    }

    /// Advances time, and fires all timers.
    fn pass(&mut self, time: Duration) {
        let end = self.now + time;
        let mut turns = 0;
        loop {
            self.transmit();
            let arrival = self.network.next_arrival().map(Instant::from_nanos);
            let nodes = self.nodes.iter().filter_map(|node| node.poll_timeout().map(|(at, _)| at));
            let strangers = self.strangers.iter().filter_map(|stranger| stranger.endpoint.poll_timeout());
            let Some(at) = nodes.chain(strangers).chain(arrival).min().filter(|at| *at <= end) else { break };
            turns += 1;
            assert!(turns < TURNS_MAX, "{turns} wake-ups in {time:?}");
            self.now = self.now.max(at);
            while let Some(Envelope { from, to, mut message }) = self.network.receive(self.now.as_nanos()) {
                self.deliver(from, to, &mut message);
            }
            for node in &mut self.nodes {
                node.handle_timeout(self.now);
            }
            for stranger in &mut self.strangers {
                stranger.endpoint.handle_timeout(self.now);
            }
        }
        self.now = self.now.max(end);
    }

    fn transmit(&mut self) {
        let mut sent = 0;
        let mut buf = Vec::new();
        for (number, node) in (0..).zip(&mut self.nodes) {
            while let Some(Record::Identity { lsn, .. }) = node.poll_persist(self.now) {
                node.handle_persisted(self.now, lsn);
            }
            while node.poll_event().is_some() {}
            while let Some(transmit) = node.poll_transmit(self.now, &mut buf) {
                assert!(!buf.is_empty() && buf.len() <= JUMBO, "a datagram of {} bytes", buf.len());
                self.network.send_datagram(self.now.as_nanos(), founder(number), transmit.to, &buf);
                sent += 1;
                assert!(sent < TURNS_MAX, "{sent} datagrams at one instant");
            }
        }
        for stranger in &mut self.strangers {
            while stranger.endpoint.poll_event().is_some() {}
            while let Some(transmit) = stranger.endpoint.poll_transmit(self.now, &mut buf) {
                self.network.send_datagram(self.now.as_nanos(), stranger.addr, transmit.to, &buf);
            }
        }
    }

    fn deliver(&mut self, from: SocketAddr, to: SocketAddr, datagram: &mut [u8]) {
        if to == founder(0) {
            self.keep(from, datagram);
        }
        if let Some(at) = (0..self.nodes.len()).find(|at| founder(*at as u8) == to) {
            self.nodes[at].handle_datagram(self.now, from, datagram);
        } else if let Some(stranger) = self.strangers.iter_mut().find(|stranger| stranger.addr == to) {
            stranger.endpoint.handle_datagram(self.now, from, datagram);
        } else if let Some((sent_by_it, sent_to_it)) = self.books.get_mut(&to).filter(|_| from == founder(0))
        {
            *sent_to_it += datagram.len();
            // Initial members are exempt from the amplification limit: the node contacts them even if they never send
            // anything.
            let is_called = (0..FOUNDERS).any(|number| founder(number) == to);
            assert!(is_called || *sent_to_it <= *sent_by_it, "{to} gets more than it sent");
        }
    }

    /// Records a datagram to the node for replay, along with its unfragmented messages. These are readable because the
    /// cluster has no key.
    fn keep(&mut self, from: SocketAddr, datagram: &[u8]) {
        if self.kept.len() == KEPT_MAX {
            self.kept.remove(0);
        }
        self.kept.push((from, datagram.to_vec()));
        let is_peer = (0..self.nodes.len()).any(|at| founder(at as u8) == from);
        if datagram[0] & 0x80 != 0 || !is_peer || datagram.len() < HEADER + CRC {
            return;
        }
        for frame in decode_frames(&datagram[HEADER..datagram.len() - CRC]).flatten() {
            let payload = match frame {
                Frame::Message { part: Part::Whole, payload, .. } | Frame::Datagram(payload) => payload,
                _ => continue,
            };
            let message = Bytes::copy_from_slice(payload);
            if self.heard.len() < KEPT_MAX && !self.heard.contains(&message) {
                self.heard.push(message);
            }
        }
    }

    /// Asserts that the cluster has bootstrapped exactly if all initial members run, and that every group then has a
    /// leader.
    fn check(&self) {
        let node = &self.nodes[0];
        assert_eq!(node.cluster().is_some(), self.is_founded);
        if self.is_founded {
            assert_eq!(node.groups().count(), 3);
            for group in node.groups() {
                assert!(group.leader().is_some(), "group {} has no leader", group.id());
            }
        }
    }
}
