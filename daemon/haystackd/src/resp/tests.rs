//! Tests of what the port tells its threads and its node. Real nodes run in virtual time, and no thread is started.

use haystack_core::directory::identity_file::IdentityRecord;
use haystack_core::node::{Identity, Record};
use haystack_resp::Port;
use haystack_wire::ids::Boot;
use mio::{Poll, Token, Waker};
use structopt::StructOpt as _;

use super::date::MajorityDate;
use super::peers::Peers;
use super::threads::Message;
use super::*;
use crate::config::{Resolved, Settings, Source};

const STEP: Duration = Duration::from_millis(10);
/// The start has taken this long, as with a few million keys.
const START_TIME: Duration = Duration::from_secs(8);
const WAIT_MAX: Duration = Duration::from_secs(30);
/// The date at the origin of the monotonic clock.
const ORIGIN_MS: u64 = 1_800_000_000_000;
/// The wall clock of the port's host is this far ahead.
const AHEAD_MS: u64 = 86_400_000;

/// Three nodes, of which the first has the port.
struct Rig {
    now: Instant,
    nodes: Vec<Node>,
    /// The node whose datagrams are lost.
    cut_off: Option<usize>,
    port: RedisPort,
    mailbox: Mailbox,
    thread: Told,
}

/// What a thread has been told.
#[derive(Default)]
struct Told {
    is_informed: bool,
    has_level: bool,
    date: MajorityDate,
    node: Option<NodeId>,
    peers: Peers,
}

fn discard() -> Logger {
    Logger::root(slog::Discard, slog::o!())
}

/// No socket is bound to the addresses of these tests.
fn addr(at: usize) -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], 7400 + at as u16))
}

fn configuration(at: usize) -> Resolved {
    let line = format!(
        "run --name n{at} --listen {} --founders {},{},{} --resp {} --resp-sentinel {} --resp-threads 1 \
         --partitions 1 --durable false --state-dir unused",
        addr(at),
        addr(0),
        addr(1),
        addr(2),
        addr(10 + at),
        addr(20 + at)
    );
    let flags = Settings::from_iter_safe(line.split(' ')).unwrap();
    Source { flags, ..Source::default() }.load().unwrap()
}

/// Starts a node in memory mode, under the last of its `ids`.
pub(crate) fn start_node(config: Config, ids: &[NodeId], now: Instant) -> Node {
    let mut persisted = IdentityRecord::fresh(&config.name);
    ids.iter().for_each(|id| persisted.begin(*id));
    let node = *ids.last().unwrap();
    let identity = Identity { node, boot: Boot::default(), persisted };
    Node::new(config, identity, now, Rng::from_u64(node.0[0].into()), discard())
}

pub(crate) fn id(number: usize) -> NodeId {
    NodeId::new([number as u8 + 1; 16], false)
}

impl Rig {
    fn new() -> Self {
        let now = Instant::ZERO + START_TIME;
        let nodes = Vec::from_iter((0..3).map(|at| start_node(configuration(at).node, &[id(at)], now)));
        let mut threads = Threads::new(Arc::new(Channel::new(Vec::new(), 0..3)));
        let [inbox, _bulk_lane] =
            [(); 2].map(|()| threads.add(Waker::new(Poll::new().unwrap().registry(), Token(0)).unwrap()));
        let threads = Arc::new(threads);
        let mailbox = Mailbox::new(Arc::clone(&threads), inbox, 0, mpsc::sync_channel(1).0);
        let pool = Pool::new(1);
        let granted = pool.connection_limit();
        let config = configuration(0).resp.unwrap();
        let mut port = RedisPort::new(threads, pool, mpsc::channel().1, config, granted, discard());
        port.configure(&nodes[0]);
        Self { now, nodes, cut_off: None, port, mailbox, thread: Told::default() }
    }

    fn settled() -> Self {
        let mut rig = Self::new();
        rig.until("a ready cluster", Self::is_settled);
        rig
    }

    fn is_settled(&self) -> bool {
        self.nodes.iter().all(|node| node.readiness().is_ok())
            && self.thread.has_level
            && self.thread.is_informed
            && self.thread.peers.live.len() == 3
    }

    fn until(&mut self, what: &str, is_done: impl Fn(&Self) -> bool) {
        let limit = self.now + WAIT_MAX;
        while !is_done(self) {
            assert!(self.now < limit, "timed out waiting for {what}");
            self.step();
        }
    }

    /// One iteration of each node's event loop.
    fn step(&mut self) {
        self.now += STEP;
        let now = self.now;
        let unix_ms = self.unix_ms();
        let mut datagrams = Vec::new();
        for (at, node) in self.nodes.iter_mut().enumerate() {
            node.note_wall_clock(now, if at == 0 { unix_ms + AHEAD_MS } else { unix_ms });
            node.handle_timeout(now);
            while let Some(Record::Identity { lsn, .. }) = node.poll_persist(now) {
                node.handle_persisted(now, lsn);
            }
            let mut datagram = Vec::new();
            while let Some(transmit) = node.poll_transmit(now, &mut datagram) {
                let to = (0..3).find(|to| addr(*to) == transmit.to).unwrap();
                datagrams.push((at, to, datagram.clone()));
            }
        }
        for (from, to, mut datagram) in datagrams {
            if self.cut_off.is_none_or(|at| at != from && at != to) {
                self.nodes[to].handle_datagram(now, addr(from), &mut datagram);
            }
        }
        let node = &mut self.nodes[0];
        self.port.exchange(now, node, false);
        while let Some(event) = node.poll_event() {
            self.port.handle_event(&event);
            if matches!(event, Event::Configured) {
                self.port.configure(node);
            }
        }
        self.port.update(now, node);
        while let Some(Message::Order(order)) = self.mailbox.receive() {
            self.handle_order(order);
        }
    }

    fn handle_order(&mut self, order: Order) {
        match order {
            Order::Configure { is_informed, .. } => self.thread.is_informed = is_informed,
            Order::Level(level) => self.thread.has_level = level.is_some(),
            Order::Date(date) => self.thread.date = date,
            Order::Node(node) => self.thread.node = Some(node),
            Order::Peers(peers) => self.thread.peers = peers,
            _ => {}
        }
    }

    fn unix_ms(&self) -> u64 {
        ORIGIN_MS + self.now.as_nanos() / 1_000_000
    }

    fn assert_right_date(&self) {
        let date = self.thread.date.correct(self.now, self.unix_ms() + AHEAD_MS);
        let error = date.abs_diff(self.unix_ms());
        assert!(error < 1000, "the port's date is off by {error} ms");
    }

    fn replace_node(&mut self) {
        self.nodes[0] = start_node(configuration(0).node, &[id(0), id(3)], self.now);
        self.port.handle_new_node();
    }

    fn reports_refusal(&mut self, now: Instant) -> bool {
        self.port.findings(now, &self.nodes[0], true).contains(&Finding::of(Concern::NotServing))
    }
}

#[test]
fn the_threads_may_serve_only_with_the_newest_users_and_a_confirmed_date() {
    let mut rig = Rig::new();
    rig.step();
    assert!(!rig.thread.is_informed && !rig.thread.has_level);
    rig.until("a ready cluster", |rig| {
        assert_eq!(rig.thread.is_informed, rig.nodes[0].is_informed());
        if rig.thread.has_level {
            rig.assert_right_date();
        }
        rig.is_settled()
    });
}

#[test]
fn open_connections_keep_the_confirmed_date_while_a_new_node_hears_no_peer() {
    let mut rig = Rig::settled();
    rig.replace_node();
    rig.cut_off = Some(0);
    let end = rig.now + Duration::from_secs(1);
    rig.until("a second to pass", |rig| {
        rig.assert_right_date();
        rig.now >= end
    });
}

#[test]
fn a_peer_that_the_replaced_node_suspected_is_offered_again() {
    let mut rig = Rig::settled();
    rig.cut_off = Some(2);
    rig.until("a suspicion", |rig| !rig.thread.peers.live.contains(&id(2)));
    rig.replace_node();
    rig.cut_off = None;
    rig.step();
    assert_eq!(rig.thread.node, Some(id(3)));
    rig.until("the peer", |rig| rig.thread.peers.live.contains(&id(2)));
}

#[test]
fn a_refusal_is_reported_only_after_it_was_seen_to_last() {
    let mut rig = Rig::settled();
    let mut now = rig.now;
    for _ in 0..2 {
        rig.mailbox.set_serving(false);
        assert!(!rig.reports_refusal(now), "the time of a start or a stall does not count");
        assert!(rig.reports_refusal(now + REFUSAL_MAX));
        rig.mailbox.set_serving(true);
        assert!(!rig.reports_refusal(now + REFUSAL_MAX));
        now += 3 * REFUSAL_MAX;
    }
}

#[test]
fn a_stopping_sentinel_primary_keeps_its_node_until_its_clients_have_left_or_timed_out() {
    let mut rig = Rig::settled();
    rig.mailbox.set_serving(true);
    rig.until("the choice of the primary", |rig| rig.nodes[0].sentinel_primary() == Some(id(0)));
    let Rig { now, mut nodes, mut port, .. } = rig;
    let node = &mut nodes[0];
    let client = haystack_client_core::Config::new(vec![addr(0)]);
    let settings = haystack_resp::Config::default();
    let mut gateway =
        Gateway::in_pool(port.pool.clone(), 0, settings, client, now, Rng::from_u64(1)).unwrap();
    let connection = gateway.handle_connect(Port::Standalone, addr(10), addr(30)).unwrap();
    gateway.publish_stats();

    port.stop(now, node);
    assert!(port.delays_stop(now, node));
    assert!(!port.delays_stop(now + TIMEOUT, node));
    gateway.handle_disconnect(connection);
    gateway.run(now, 0);
    gateway.publish_stats();
    assert!(!port.delays_stop(now, node));
}
