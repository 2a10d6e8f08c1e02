//! Endpoints on a simulated network, with a checker of the perfect-link properties.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use bytes::Bytes;
use haystack_base::ids::{Boot, LinkEnd, NetworkId, NodeId};
use haystack_base::rng::Rng;
use haystack_base::time::{Duration, Instant};
use haystack_kit::{Envelope, Faults, Network};

use super::super::*;
use crate::frame::Class;
use crate::keys::{KeyRing, Rights, Role, new_cluster_key};

pub(super) const MS: Duration = Duration::from_millis(1);
pub(super) const SECOND: Duration = Duration::from_secs(1);
pub(super) const NETWORK: NetworkId = NetworkId([9; 16]);
/// A healthy link with the UDP payload limit of Ethernet and IPv4.
pub(super) const ETHERNET: Faults = Faults { delay: MS, mtu: 1472, ..Faults::NONE };

/// A simulated process with its endpoint.
pub(super) struct Host {
    pub(super) endpoint: Endpoint,
    pub(super) end: LinkEnd,
    pub(super) role: Role,
    pub(super) addr: SocketAddr,
    /// Events that are not deliveries.
    pub(super) events: Vec<LinkEvent>,
    pub(super) datagrams: Vec<Bytes>,
    pub(super) links: Vec<LinkId>,
    /// Whether the harness polls this host's events.
    pub(super) fetching: bool,
    pub(super) sent: u64,
}

/// A datagram that was sent.
pub(super) type Wire = Envelope<Vec<u8>, SocketAddr>;

impl Host {
    pub(super) fn downs(&self, wanted: DownReason) -> usize {
        self.events
            .iter()
            .filter(|event| matches!(event, LinkEvent::Down { reason, .. } if *reason == wanted))
            .count()
    }
}

pub(super) struct LinkSim {
    pub(super) now: Instant,
    pub(super) rng: Rng,
    pub(super) hosts: Vec<Host>,
    pub(super) network: Network<Vec<u8>, SocketAddr>,
    /// Additional host addresses. A host replies from the address at which it was contacted.
    pub(super) aliases: Vec<(SocketAddr, usize)>,
    /// `(destination, source)`: datagrams to the destination get this source address.
    pub(super) routes: Vec<(SocketAddr, SocketAddr)>,
    /// Everything that was sent, if recorded.
    pub(super) record: Option<Vec<Wire>>,
    pub(super) checker: Checker,
    /// Whether to call `handle_timeout` on every step, even if no timer is due.
    pub(super) spurious: bool,
    /// A hash of the contents and send times of all datagrams, used to check determinism.
    pub(super) trace: u64,
    pub(super) keys: String,
}

/// Compares delivered messages with sent ones.
#[derive(Default)]
pub(super) struct Checker {
    sent: BTreeMap<(LinkEnd, LinkEnd, Class), Vec<u32>>,
    delivered: BTreeMap<(LinkEnd, LinkEnd, Class), Vec<bool>>,
    /// The first message number whose delivery is required.
    floor: BTreeMap<(LinkEnd, LinkEnd, Class), usize>,
    pub(super) deliveries: u64,
}

/// A message whose content is derived from its number.
pub(super) fn message(number: u64, len: usize) -> Bytes {
    let byte = |at: u64| (number.wrapping_mul(31) ^ at.wrapping_mul(7) ^ (at >> 8)) as u8;
    let mut bytes: Vec<u8> = (0..len.max(8)).map(|at| byte(at as u64)).collect();
    bytes[..8].copy_from_slice(&number.to_be_bytes());
    bytes.into()
}

impl Checker {
    pub(super) fn sent(&self, from: LinkEnd, to: LinkEnd, class: Class) -> u64 {
        self.sent.get(&(from, to, class)).map_or(0, |sent| sent.len() as u64)
    }

    fn on_sent(&mut self, from: LinkEnd, to: LinkEnd, class: Class, message: &Bytes) {
        self.sent.entry((from, to, class)).or_default().push(crc32fast::hash(message));
    }

    /// Checks a delivery for duplication (PL2), creation (PL3) and FIFO order.
    fn on_delivered(&mut self, from: LinkEnd, to: LinkEnd, class: Class, message: &Bytes) {
        let mut number = [0; 8];
        number.copy_from_slice(&message[..8]);
        let number = u64::from_be_bytes(number) as usize;
        let sent = self.sent.get(&(from, to, class)).expect("PL3: nothing was sent there");
        assert_eq!(
            sent.get(number).copied(),
            Some(crc32fast::hash(message)),
            "PL3: message {number} of {class:?}"
        );
        let delivered = self.delivered.entry((from, to, class)).or_default();
        if matches!(class, Class::Broadcast | Class::Bulk) {
            // Gaps are detected separately, by `missing`.
            assert!(delivered.len() <= number, "FIFO of {class:?}: {number} after {}", delivered.len());
        }
        if delivered.len() <= number {
            delivered.resize(number + 1, false);
        }
        assert!(
            !core::mem::replace(&mut delivered[number], true),
            "PL2: message {number} of {class:?} twice"
        );
        self.deliveries += 1;
    }

    pub(super) fn delivered(&self, from: LinkEnd, to: LinkEnd, class: Class) -> usize {
        self.delivered.get(&(from, to, class)).map_or(0, |all| all.iter().filter(|one| **one).count())
    }

    /// Stops requiring delivery of the messages sent so far, because their sessions have ended.
    pub(super) fn forget_missing(&mut self) {
        self.floor = self.sent.iter().map(|(key, sent)| (*key, sent.len())).collect();
    }

    /// Counts undelivered messages, to check reliable delivery (PL1).
    pub(super) fn missing(&self, from: LinkEnd, to: LinkEnd) -> usize {
        let missing = |class: &Class| {
            let key = (from, to, *class);
            let floor = self.floor.get(&key).copied().unwrap_or(0);
            let sent = self.sent.get(&key).map_or(0, Vec::len);
            let delivered =
                self.delivered.get(&key).map_or(0, |all| all.iter().skip(floor).filter(|one| **one).count());
            sent - floor.min(sent) - delivered
        };
        Class::ALL.iter().map(missing).sum()
    }
}

/// How a process is set up.
#[derive(Clone, Debug)]
pub(super) struct Setup {
    pub(super) role: Role,
    pub(super) accepts: bool,
    pub(super) limits: Limits,
    pub(super) keys: KeyRing,
}

impl LinkSim {
    /// Creates a simulation without hosts. If `sealed` is set, hosts use a random cluster key.
    pub(super) fn new(seed: u64, sealed: bool) -> Self {
        let mut rng = Rng::from_u64(seed);
        let keys = if sealed { new_cluster_key(rng.bytes()) } else { String::new() };
        Self {
            now: Instant::ZERO + SECOND,
            rng,
            hosts: Vec::new(),
            network: Network::new(seed, ETHERNET),
            aliases: Vec::new(),
            routes: Vec::new(),
            record: None,
            checker: Checker::default(),
            spurious: false,
            trace: 0,
            keys,
        }
    }

    pub(super) fn keys(&self) -> KeyRing {
        if self.keys.is_empty() { KeyRing::empty() } else { KeyRing::from_file_text(&self.keys).unwrap() }
    }

    pub(super) fn client_keys(&self) -> KeyRing {
        match self.keys().client_key(Rights::ALL) {
            Some(text) => KeyRing::from_file_text(&text).unwrap(),
            None => KeyRing::empty(),
        }
    }

    pub(super) fn peer(&self) -> Setup {
        Setup { role: Role::Peer, accepts: true, limits: Limits::default(), keys: self.keys() }
    }

    pub(super) fn client(&self) -> Setup {
        Setup {
            role: Role::Client(Rights::ALL),
            accepts: false,
            limits: Limits::default(),
            keys: self.client_keys(),
        }
    }

    fn endpoint(&mut self, setup: Setup) -> (Endpoint, LinkEnd) {
        let end = LinkEnd { node: NodeId(self.rng.bytes()), boot: Boot(0) };
        (self.endpoint_of(setup, end), end)
    }

    fn endpoint_of(&mut self, setup: Setup, end: LinkEnd) -> Endpoint {
        let Setup { role, accepts, limits, keys } = setup;
        let config = EndpointConfig { local: end, role, network: NETWORK, keys, accepts, limits };
        let rng = self.rng.fork();
        Endpoint::new(config, self.now, rng)
    }

    pub(super) fn add(&mut self, setup: Setup) -> usize {
        let at = self.hosts.len();
        self.add_at(setup, format!("10.0.0.{}:7400", at + 1).parse().unwrap())
    }

    pub(super) fn add_peers(&mut self, count: usize) {
        for _ in 0..count {
            self.add(self.peer());
        }
    }

    pub(super) fn add_at(&mut self, setup: Setup, addr: SocketAddr) -> usize {
        let role = setup.role;
        let (endpoint, end) = self.endpoint(setup);
        self.hosts.push(Host {
            endpoint,
            end,
            role,
            addr,
            events: Vec::new(),
            datagrams: Vec::new(),
            links: Vec::new(),
            fetching: true,
            sent: 0,
        });
        self.hosts.len() - 1
    }

    /// Adds a process with the given identity.
    pub(super) fn add_as(&mut self, setup: Setup, end: LinkEnd) -> usize {
        let host = self.add(setup.clone());
        self.hosts[host].endpoint = self.endpoint_of(setup, end);
        self.hosts[host].end = end;
        host
    }

    /// Ends the process and begins a new one at its address.
    pub(super) fn restart(&mut self, host: usize, setup: Setup) {
        let (endpoint, end) = self.endpoint(setup);
        let host = &mut self.hosts[host];
        host.endpoint = endpoint;
        host.end = end;
        host.links.clear();
        host.events.clear();
    }

    pub(super) fn connect(&mut self, from: usize, to: usize) {
        let now = self.now;
        let addr = self.hosts[to].addr;
        self.hosts[from].endpoint.connect(now, addr);
        self.flush();
    }

    /// The link from host `from` to the process now running on host `to`, if there is one.
    pub(super) fn link(&self, from: usize, to: usize) -> Option<LinkId> {
        let to = &self.hosts[to];
        self.hosts[from].endpoint.table.by_end.get(&(to.end, to.role)).copied()
    }

    /// Whether the link from host `from` to host `to` has an association at `to`'s current address.
    pub(super) fn is_established(&self, from: usize, to: usize) -> bool {
        let remote = self.link(from, to).and_then(|link| self.hosts[from].endpoint.remote(link));
        remote.is_some_and(|remote| remote.established && remote.addr == self.hosts[to].addr)
    }

    pub(super) fn stats(&self, host: usize) -> &LinkStats {
        self.hosts[host].endpoint.stats()
    }

    /// Bytes of incomplete messages at a host.
    pub(super) fn kept(&self, host: usize) -> usize {
        self.hosts[host].endpoint.incomplete.iter().map(|all| all.kept).sum()
    }

    /// The classes available between two hosts.
    pub(super) fn classes(&self, a: usize, b: usize) -> &'static [Class] {
        let peers = [a, b].iter().all(|host| self.hosts[*host].role == Role::Peer);
        if peers { &Class::ALL } else { &[Class::Client] }
    }

    /// Sends the next numbered message of a class, `len` bytes long.
    pub(super) fn send(&mut self, from: usize, to: usize, class: Class, len: usize) -> Result<(), SendError> {
        let link = self.link(from, to).ok_or(SendError::Gone)?;
        let me = self.hosts[from].end;
        let peer = self.hosts[to].end;
        let message = message(self.checker.sent(me, peer, class), len);
        self.hosts[from].endpoint.send(self.now, link, class, message.clone())?;
        self.checker.on_sent(me, peer, class, &message);
        Ok(())
    }

    /// Sends a datagram with hand-crafted frames from one host to another.
    pub(super) fn say(&mut self, from: usize, to: usize, frames: impl FnOnce(&mut Vec<u8>)) {
        let link = self.link(from, to).unwrap();
        let path = self.hosts[from].endpoint.link_mut(link).unwrap().path.as_deref_mut().unwrap();
        let mut out = Vec::new();
        let number = path.sent.next();
        let draft = path.agreed.tx.start(&mut out, path.agreed.remote_id, number, false).unwrap();
        frames(&mut out);
        path.agreed.tx.finish(&mut out, draft);
        let outgoing = loss::Outgoing { bytes: out.len(), eliciting: true, acknowledges: 0 };
        path.sent.push(self.now, outgoing, &[]);
        let addr = self.hosts[from].addr;
        self.inject(to, addr, &out);
        self.flush();
    }

    /// Sends a fair-loss message on every link.
    pub(super) fn heartbeats(&mut self) {
        for host in &mut self.hosts {
            for link in &host.links {
                let _ = host.endpoint.send_datagram(self.now, *link, Bytes::from_static(b"alive"));
            }
        }
    }

    /// Fetches events and puts everything that is to be sent on the wire.
    pub(super) fn flush(&mut self) {
        for at in 0..self.hosts.len() {
            self.fetch(at);
            // Start with a non-empty buffer, as in a GSO batch.
            let mut buf = b"others".to_vec();
            let from = self.hosts[at].addr;
            let before = buf.len();
            while let Some(transmit) = self.hosts[at].endpoint.append_transmit(self.now, &mut buf) {
                self.hosts[at].sent += 1;
                let message = buf.split_off(before);
                self.put_on_wire(Wire { from, to: transmit.to, message });
            }
            assert_eq!(buf, b"others");
        }
    }

    /// Flushes with `from` as the source address of host `at`.
    fn flush_as(&mut self, at: usize, from: SocketAddr) {
        let usual = core::mem::replace(&mut self.hosts[at].addr, from);
        self.flush();
        self.hosts[at].addr = usual;
    }

    fn fetch(&mut self, at: usize) {
        while self.hosts[at].fetching
            && let Some(event) = self.hosts[at].endpoint.poll_event()
        {
            let host = &mut self.hosts[at];
            match event {
                LinkEvent::Deliver { link, class, message } => {
                    let from = host.endpoint.remote(link).expect("delivered on a link that is up").end;
                    self.checker.on_delivered(from, host.end, class, &message);
                }
                LinkEvent::Datagram { message, .. } => host.datagrams.push(message),
                LinkEvent::Up { link, .. } => {
                    host.links.push(link);
                    host.events.push(event);
                }
                other => host.events.push(other),
            }
        }
    }

    fn put_on_wire(&mut self, mut wire: Wire) {
        wire.from = self.routes.iter().find(|(to, _)| *to == wire.to).map_or(wire.from, |(_, from)| *from);
        let sum = self.now.as_nanos() ^ u64::from(crc32fast::hash(&wire.message)) << 20;
        self.trace = self.trace.wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(17) ^ sum;
        self.network.send_datagram(self.now.as_nanos(), wire.from, wire.to, &wire.message);
        if let Some(record) = &mut self.record {
            record.push(wire);
        }
    }

    /// Hands a datagram in as if it came from `from`.
    pub(super) fn inject(&mut self, to: usize, from: SocketAddr, bytes: &[u8]) {
        let now = self.now;
        self.hosts[to].endpoint.handle_datagram(now, from, &mut bytes.to_vec());
    }

    /// The time of the next arrival or timeout.
    fn next(&self) -> Option<Instant> {
        let arrival = self.network.next_arrival().map(Instant::from_nanos);
        let timeouts = self.hosts.iter().filter_map(|host| host.endpoint.poll_timeout());
        timeouts.chain(arrival).min()
    }

    /// Advances time to the next event and processes it. If no event is due by `until`, advances to `until` and returns
    /// false.
    pub(super) fn step(&mut self, until: Instant) -> bool {
        self.flush();
        let Some(next) = self.next().filter(|next| *next <= until) else {
            self.now = until;
            return false;
        };
        self.now = self.now.max(next);
        while let Some(wire) = self.network.receive(self.now.as_nanos()) {
            let alias = self.aliases.iter().find(|(addr, _)| *addr == wire.to).map(|(_, host)| *host);
            let receiver = alias.or_else(|| self.hosts.iter().position(|host| host.addr == wire.to));
            if let Some(host) = receiver {
                self.inject(host, wire.from, &wire.message);
                if alias.is_some() {
                    self.flush_as(host, wire.to);
                }
            }
        }
        for host in &mut self.hosts {
            if self.spurious || host.endpoint.poll_timeout().is_some_and(|at| at <= self.now) {
                host.endpoint.handle_timeout(self.now);
            }
        }
        self.flush();
        // An ACK can make a probe due immediately, so allow a few passes.
        for _ in 0..3 {
            for host in &mut self.hosts {
                if host.endpoint.poll_timeout().is_some_and(|at| at <= self.now) {
                    host.endpoint.handle_timeout(self.now);
                }
            }
            self.flush();
        }
        for host in &self.hosts {
            let next = host.endpoint.poll_timeout();
            assert!(next.is_none_or(|at| at > self.now), "the event loop would spin");
        }
        true
    }

    pub(super) fn run(&mut self, duration: Duration) {
        let until = self.now + duration;
        while self.step(until) {}
    }

    /// Runs until `done`, and fails after `limit`.
    pub(super) fn run_until(
        &mut self,
        limit: Duration,
        what: &str,
        mut done: impl FnMut(&Self) -> bool,
    ) -> Duration {
        let start = self.now;
        while !done(self) {
            assert!(self.step(start + limit), "not within {limit:?}: {what}");
        }
        self.now - start
    }

    /// Two hosts with a link between them.
    pub(super) fn pair(seed: u64, sealed: bool) -> Self {
        Self::pair_at(seed, sealed, MS)
    }

    /// Two linked hosts with the given one-way delay.
    pub(super) fn pair_at(seed: u64, sealed: bool, delay: Duration) -> Self {
        let mut sim = Self::new(seed, sealed);
        sim.network.faults.delay = delay;
        sim.add_peers(2);
        sim.connect(0, 1);
        sim.run_until(SECOND, "up", |sim| sim.link(0, 1).is_some() && sim.link(1, 0).is_some());
        sim.run(SECOND);
        sim
    }

    /// Cuts both directions.
    pub(super) fn cut(&mut self, a: usize, b: usize) {
        self.network.cut_both(self.hosts[a].addr, self.hosts[b].addr);
    }
}
