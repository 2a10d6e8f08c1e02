//! Simulates pairs of endpoints that share a bottleneck on a high-latency path.

use std::collections::VecDeque;
use std::net::{Ipv4Addr, SocketAddr};

use bytes::Bytes;
use haystack_base::ids::{Boot, LinkEnd, NetworkId, NodeId};
use haystack_base::rng::Rng;
use haystack_base::time::{Duration, Instant, earliest};
use haystack_kit::{Faults, Network};

use crate::frame::Class;
use crate::keys::{KeyRing, Role};
use crate::{Endpoint, EndpointConfig, Limits, LinkEvent, LinkId};

/// IPv4 and UDP header bytes, which also consume bandwidth.
const HEADERS: u64 = 28;
/// The bottleneck's MTU in bytes.
const LONGEST: u64 = 1500;
/// Size of the bulk messages that saturate the bottleneck.
const BULK_BYTES: usize = 64 << 10;
/// Size of the latency-sensitive class 1 messages sent alongside the bulk traffic.
const URGENT_BYTES: usize = 200;
const URGENT_PAUSE: Duration = Duration::from_millis(20);
/// Timer granularity of the simulated event loop.
const SLEEP_NANOS: u64 = 1_000_000;
const NANOS: u64 = 1_000_000_000;

/// Indexes of the two sides.
const SENDER: usize = 0;
const RECEIVER: usize = 1;

/// A symmetric bottleneck.
#[derive(Clone, Copy, Debug)]
pub(super) struct Line {
    /// The bottleneck's bandwidth in bytes per second.
    pub(super) rate: u64,
    /// RTT with an empty queue.
    pub(super) round_trip: Duration,
    /// Capacity of the tail-drop queue in bytes.
    pub(super) queue: u64,
    /// Share of datagrams that are lost by chance.
    pub(super) loss: f64,
    /// Maximum random extra delay.
    pub(super) jitter: Duration,
    /// Whether a delayed datagram holds up the next ones, instead of being overtaken.
    pub(super) keeps_order: bool,
}

impl Line {
    /// 100 Mbit/s, 50 ms RTT, and a queue of one bandwidth-delay product.
    pub(super) const fn long(loss: f64) -> Self {
        Self {
            rate: 12_500_000,
            round_trip: Duration::from_millis(50),
            queue: 625_000,
            loss,
            jitter: Duration::ZERO,
            keeps_order: false,
        }
    }

    /// Transmission time of `bytes`.
    const fn takes(&self, bytes: u64) -> Duration {
        Duration::from_nanos(bytes * NANOS / self.rate)
    }
}

/// The results for one link.
#[derive(Clone, Debug)]
pub(super) struct Measured {
    /// Message bytes delivered, in Mbit/s.
    pub(super) goodput: f64,
    /// Bytes sent per message byte delivered.
    pub(super) cost: f64,
    /// Delay of class 1 messages inside the sender.
    pub(super) held: Delays,
    /// Delay of class 1 messages inside the sender and in the bottleneck queue.
    pub(super) late: Delays,
}

/// Delay samples.
#[derive(Clone)]
pub(super) struct Delays(Vec<Duration>);

impl Delays {
    fn new(mut all: Vec<Duration>) -> Self {
        all.sort_unstable();
        Self(all)
    }

    pub(super) fn percentile(&self, hundredths: usize) -> Duration {
        self.0.get(self.0.len() * hundredths / 100).copied().unwrap_or(Duration::MAX)
    }
}

impl std::fmt::Debug for Delays {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "p95 {:.1?}, p99 {:.1?}", self.percentile(95), self.percentile(99))
    }
}

/// The reference arrival times of a class 1 message in flight, used to measure its delay.
struct Urgent {
    /// Arrival time if the sender had not delayed the message.
    expected: Instant,
    /// Arrival time if the bottleneck queue had also been empty.
    ideal: Instant,
}

/// A sender and its receiver.
struct Pair {
    endpoints: [Endpoint; 2],
    /// The next timer wake-up of each side.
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

const fn address(side: usize) -> SocketAddr {
    SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::new(10, 0, 0, side as u8 + 1)), 7400)
}

/// Saturates the bottleneck with class 3 messages, mixed with a few of class 1, using one concurrent link per entry of
/// `limits`.
pub(super) fn measure<const LINKS: usize>(
    line: Line,
    limits: [Limits; LINKS],
    duration: Duration,
) -> [Measured; LINKS] {
    let mut rng = Rng::from_u64(1);
    let pairs = limits.map(|limits| Pair::new(limits, &mut rng));
    let faults = Faults {
        delay: line.round_trip / 2,
        jitter: line.jitter,
        fifo: line.keeps_order,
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
        let pair = pairs.next().expect("one pair per link");
        Measured {
            goodput: pair.delivered as f64 * 8.0 / 1e6 / duration.as_secs_f64(),
            cost: pair.sent as f64 / pair.delivered.max(1) as f64,
            held: Delays::new(pair.held),
            late: Delays::new(pair.late),
        }
    })
}

/// Two unconnected endpoints.
fn endpoints(limits: Limits, keys: &KeyRing, rng: &mut Rng) -> [Endpoint; 2] {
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

    /// The next timer or scheduled send of one side.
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
        self.now = self.now.max(next.expect("an event is always pending"));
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

    /// Runs one event loop iteration, following the contract of [`Endpoint`].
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
