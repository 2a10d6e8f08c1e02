//! Pairs of endpoints with one bottleneck between them, in virtual time: what links make of a long path.

use std::collections::VecDeque;
use std::net::{Ipv4Addr, SocketAddr};

use bytes::Bytes;
use haystack_kit::{Faults, Network};
use haystack_wire::frame::Class;
use haystack_wire::ids::{Boot, LinkEnd, NetworkId, NodeId};
use haystack_wire::keys::{KeyRing, Role};
use haystack_wire::link::{Endpoint, EndpointConfig, Limits, LinkEvent, LinkId};
use haystack_wire::rng::Rng;
use haystack_wire::time::{Duration, Instant, earliest};

/// Bytes of the IPv4 and UDP headers of a datagram: they take their share of the line.
const HEADERS: u64 = 28;
/// Longest packet that the line takes, in bytes: Ethernet's.
const LONGEST: u64 = 1500;
/// Length of the messages that fill the line.
const BULK_BYTES: usize = 64 << 10;
/// Length of those of class 1 that go beside them, and the pause between two.
const URGENT_BYTES: usize = 200;
const URGENT_PAUSE: Duration = Duration::from_millis(20);
/// A driver sleeps whole milliseconds.
const SLEEP_NANOS: u64 = 1_000_000;
const NANOS: u64 = 1_000_000_000;

/// Who sends, and who receives.
const SENDER: usize = 0;
const RECEIVER: usize = 1;

/// A line, the same in both directions.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Line {
    /// Bytes per second.
    pub(crate) rate: u64,
    /// Round trip of an empty line.
    pub(crate) round_trip: Duration,
    /// Bytes that wait for the line at most; what comes then is dropped.
    pub(crate) queue: u64,
    /// Share of datagrams that are lost by chance.
    pub(crate) loss: f64,
    /// How much longer than the others a datagram may take, by chance: it is overtaken then.
    pub(crate) jitter: Duration,
}

impl Line {
    /// 100 Mbit/s, a round trip of 50 ms, and a queue of as much as is on its way then.
    pub(crate) const fn long(loss: f64) -> Self {
        Self {
            rate: 12_500_000,
            round_trip: Duration::from_millis(50),
            queue: 625_000,
            loss,
            jitter: Duration::ZERO,
        }
    }

    /// How long the line is busy with so many bytes.
    const fn takes(&self, bytes: u64) -> Duration {
        Duration::from_nanos(bytes * NANOS / self.rate)
    }
}

/// What a link made of it.
#[derive(Clone, Debug)]
pub(crate) struct Measured {
    /// Message bytes delivered, in Mbit/s.
    pub(crate) goodput: f64,
    /// Bytes that the sender put on the line for each of them.
    pub(crate) cost: f64,
    /// How much later than if it had left at once a message of class 1 arrives beside class 3.
    pub(crate) held: Delays,
    /// How much later than over an empty line, likewise: what is held back, and what waits for the line before it.
    pub(crate) late: Delays,
}

/// How long each of some messages took.
#[derive(Clone)]
pub(crate) struct Delays(Vec<Duration>);

impl Delays {
    fn new(mut all: Vec<Duration>) -> Self {
        all.sort_unstable();
        Self(all)
    }

    /// So many of a hundred are faster than this.
    pub(crate) fn percentile(&self, hundredths: usize) -> Duration {
        self.0.get(self.0.len() * hundredths / 100).copied().unwrap_or(Duration::MAX)
    }
}

impl std::fmt::Debug for Delays {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "p95 {:.1?}, p99 {:.1?}", self.percentile(95), self.percentile(99))
    }
}

/// A message of class 1 on its way.
struct Urgent {
    /// When it would arrive if it had left at once.
    expected: Instant,
    /// And if nothing had been on the line.
    ideal: Instant,
}

/// Two ends, and what is between them but the line.
struct Pair {
    endpoints: [Endpoint; 2],
    /// When the driver of each wakes up by itself.
    wake: [Option<Instant>; 2],
    link: Option<LinkId>,
    urgent_at: Instant,
    urgent: VecDeque<Urgent>,
    held: Vec<Duration>,
    late: Vec<Duration>,
    delivered: u64,
    sent: u64,
}

struct Bottleneck {
    now: Instant,
    line: Line,
    /// Connects the two sides. Each datagram carries the index of its pair.
    network: Network<(usize, Vec<u8>)>,
    pairs: Vec<Pair>,
    bulk: Bytes,
}

/// Where each end is.
pub(crate) const fn address(side: usize) -> SocketAddr {
    SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::new(10, 0, 0, side as u8 + 1)), 7400)
}

/// Fills the line with messages of class 3 for so long, from the first datagram on, with some of class 1 beside them; one
/// link for each of the limits, all at once.
pub(crate) fn measure<const LINKS: usize>(
    line: Line,
    limits: [Limits; LINKS],
    duration: Duration,
) -> [Measured; LINKS] {
    let mut rng = Rng::from_u64(1);
    let pairs = limits.map(|limits| Pair::new(limits, &mut rng));
    let faults = Faults {
        delay: line.round_trip / 2,
        jitter: line.jitter,
        bandwidth: line.rate,
        queue_max: line.takes(line.queue - LONGEST),
        mtu: LONGEST as usize,
        loss: line.loss,
        ..Faults::NONE
    };
    let mut net = Bottleneck {
        now: Instant::ZERO,
        line,
        network: Network::new(1, faults),
        pairs: pairs.into(),
        bulk: Bytes::from(vec![7; BULK_BYTES]),
    };
    for link in 0..LINKS {
        net.pairs[link].endpoints[SENDER].connect(net.now, address(RECEIVER));
        net.turn(link, SENDER);
    }
    while net.now < Instant::ZERO + duration {
        net.step();
    }
    let mut pairs = net.pairs.into_iter();
    [(); LINKS].map(|()| {
        let pair = pairs.next().expect("one for each");
        Measured {
            goodput: pair.delivered as f64 * 8.0 / 1e6 / duration.as_secs_f64(),
            cost: pair.sent as f64 / pair.delivered.max(1) as f64,
            held: Delays::new(pair.held),
            late: Delays::new(pair.late),
        }
    })
}

/// Two ends that have not met.
pub(crate) fn endpoints(limits: Limits, keys: &KeyRing, rng: &mut Rng) -> [Endpoint; 2] {
    [SENDER, RECEIVER].map(|side| {
        let config = EndpointConfig {
            local: LinkEnd { node: NodeId([side as u8 + 1; 16]), boot: Boot(0) },
            role: Role::Peer,
            network: NetworkId([9; 16]),
            keys: keys.clone(),
            accepts: true,
            limits,
        };
        Endpoint::new(config, Instant::ZERO, rng.fork())
    })
}

impl Pair {
    fn new(limits: Limits, rng: &mut Rng) -> Self {
        Self {
            endpoints: endpoints(limits, &KeyRing::empty(), rng),
            wake: [None; 2],
            link: None,
            urgent_at: Instant::ZERO,
            urgent: VecDeque::new(),
            held: Vec::new(),
            late: Vec::new(),
            delivered: 0,
            sent: 0,
        }
    }

    /// When one end has something to do, apart from what arrives.
    fn due(&self, side: usize) -> Option<Instant> {
        let urgent = (side == SENDER && self.link.is_some()).then_some(self.urgent_at);
        earliest([self.wake[side], urgent])
    }
}

impl Bottleneck {
    /// Lets time pass up to the next event.
    fn step(&mut self) {
        let due = |pair: &Pair| [SENDER, RECEIVER].into_iter().filter_map(|side| pair.due(side)).min();
        let arrivals = self.network.next_arrival().map(Instant::from_nanos);
        let next = self.pairs.iter().filter_map(due).chain(arrivals).min();
        self.now = self.now.max(next.expect("somebody always waits for something"));
        while let Some(arrived) = self.network.receive(self.now.as_nanos()) {
            let (link, mut datagram) = arrived.message;
            let pair = &mut self.pairs[link];
            pair.endpoints[arrived.to].handle_datagram(self.now, address(arrived.from), &mut datagram);
            pair.wake[arrived.to] = Some(self.now);
        }
        for link in 0..self.pairs.len() {
            for side in [SENDER, RECEIVER] {
                if self.pairs[link].due(side).is_some_and(|at| at <= self.now) {
                    self.turn(link, side);
                }
            }
        }
    }

    /// One turn of a driver, as [`Endpoint`] asks for it.
    fn turn(&mut self, link: usize, side: usize) {
        let now = self.now;
        let pair = &mut self.pairs[link];
        if pair.endpoints[side].poll_timeout().is_some_and(|at| at <= now) {
            pair.endpoints[side].handle_timeout(now);
        }
        while let Some(event) = pair.endpoints[side].poll_event() {
            match event {
                LinkEvent::Up { link, .. } if side == SENDER => pair.link = Some(link),
                LinkEvent::Deliver { class, message, .. } => {
                    pair.delivered += message.len() as u64;
                    if class == Class::Broadcast
                        && let Some(urgent) = pair.urgent.pop_front()
                    {
                        pair.held.push(now.saturating_since(urgent.expected));
                        pair.late.push(now.saturating_since(urgent.ideal));
                    }
                }
                _ => {}
            }
        }
        if side == SENDER {
            let free_at = Instant::from_nanos(self.network.busy_until(SENDER, RECEIVER));
            pair.send(now, &self.line, free_at, &self.bulk);
        }
        let mut datagram = Vec::new();
        while pair.endpoints[side].poll_transmit(now, &mut datagram).is_some() {
            if side == SENDER {
                pair.sent += datagram.len() as u64 + HEADERS;
            }
            let bytes = datagram.len() + HEADERS as usize;
            if let [Some(arrival), _] = self.network.route(now.as_nanos(), side, 1 - side, bytes) {
                self.network.deliver_at(arrival.at, side, 1 - side, (link, datagram.clone()));
            }
        }
        pair.wake[side] = pair.endpoints[side].poll_timeout().map(|at| {
            let sleep = (at.saturating_since(now).as_nanos() as u64).next_multiple_of(SLEEP_NANOS);
            now + Duration::from_nanos(sleep)
        });
    }
}

impl Pair {
    fn send(&mut self, now: Instant, line: &Line, free_at: Instant, bulk: &Bytes) {
        let Some(link) = self.link else { return };
        let endpoint = &mut self.endpoints[SENDER];
        while endpoint.send(now, link, Class::Bulk, bulk.clone()).is_ok() {}
        if self.urgent_at <= now {
            self.urgent_at = now + URGENT_PAUSE;
            if endpoint.send(now, link, Class::Broadcast, bulk.slice(..URGENT_BYTES)).is_ok() {
                let arrives = line.takes(URGENT_BYTES as u64) + line.round_trip / 2;
                self.urgent.push_back(Urgent { expected: free_at.max(now) + arrives, ideal: now + arrives });
            }
        }
    }
}
