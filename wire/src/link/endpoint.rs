//! The links of one process: which datagram belongs to which, and who has something to send.

use std::collections::{BTreeSet, VecDeque};
use std::net::SocketAddr;

use super::config::{EndpointConfig, Features};
use super::handshake::Handshakes;
use super::incomplete::Incomplete;
use super::life::PEERS_MORE;
use super::path::base_id;
use super::ready::Ready;
use super::send::Run;
use super::session::{Context, Ended, Heard};
use super::stats::LinkStats;
use super::table::{LINKS_MAX, Table};
use super::{DownReason, LinkEvent, LinkId, Remote, Transmit};
use crate::arena::Arena;
use crate::datagram::{Peeked, peek};
use crate::frame::{Class, Frame};
use crate::ids::{LinkEnd, NodeId};
use crate::keys::Role;
use crate::queue::Queue as _;
use crate::rng::Rng;
use crate::time::{Duration, Instant};

/// Processes proven dead that are remembered. Their ids are random and never drawn again, so forgetting one after this
/// many others costs nothing but a useless handshake.
const GONE_MAX: usize = 4096;
/// Codes of CLOSE frames.
const CLOSE_POLITE: u8 = 0;
const CLOSE_VIOLATION: u8 = 1;

/// What has a time of its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Timer {
    /// A call to an address.
    Dial(SocketAddr),
    /// Handshakes half done.
    HalfOpen,
    /// A link.
    Link(LinkId),
}

/// The links of one process.
///
/// # The driver's contract
///
/// Hand in everything that has arrived ([`Endpoint::handle_datagram`]) and, when its time has come, call
/// [`Endpoint::handle_timeout`]; fetch all events ([`Endpoint::poll_event`]) and let the layer above answer; then
/// send what [`Endpoint::poll_transmit`] gives until it gives nothing, and wait no longer than
/// [`Endpoint::poll_timeout`] says. So acknowledgements ride along with answers, and all that is for one peer
/// shares datagrams. Time never goes back. Addresses must be given in one form: an IPv4 peer of a dual-stack socket
/// either always mapped or never. Messages count as taken from the network only once they are fetched: who does not
/// fetch slows the sender down.
#[derive(Debug)]
pub struct Endpoint {
    pub(super) config: EndpointConfig,
    pub(super) rng: Rng,
    pub(super) stats: LinkStats,
    pub(super) events: VecDeque<LinkEvent>,
    pub(super) handshakes: Handshakes,
    pub(super) accepts_peers: bool,
    pub(super) table: Table,
    pub(super) gone: BTreeSet<LinkEnd>,
    gone_order: VecDeque<LinkEnd>,
    pub(super) ready: Ready,
    pub(super) timers: BTreeSet<(Instant, Timer)>,
    due: Vec<Timer>,
    pub(super) outbox: VecDeque<(SocketAddr, Vec<u8>)>,
    /// Whether the last datagram came from there.
    outbox_sent: bool,
    /// From where gossip came last, and in which version.
    pub(super) gossip_heard: Option<(SocketAddr, u8)>,
    /// Gossip among the events.
    pub(super) gossip_waiting: usize,
    arena: Arena,
    runs: Vec<Run>,
    /// Of peers, and of clients.
    pub(super) incomplete: [Incomplete; 2],
    /// Bytes of messages that clients have not acknowledged.
    pub(super) owed: usize,
    /// Until then pacing holds messages back.
    pub(super) paced_until: Instant,
}

impl Endpoint {
    /// An endpoint without links.
    ///
    /// # Panics
    /// If the limits contradict each other, or the keys do not allow the role.
    pub fn new(config: EndpointConfig, _now: Instant, mut rng: Rng) -> Self {
        config.limits.check();
        assert!(config.limits.links + PEERS_MORE <= LINKS_MAX, "more links than places");
        let handshakes = Handshakes::new(&config, &mut rng);
        Self {
            config,
            rng,
            stats: LinkStats::default(),
            events: VecDeque::new(),
            handshakes,
            accepts_peers: true,
            table: Table::default(),
            gone: BTreeSet::new(),
            gone_order: VecDeque::new(),
            ready: Ready::default(),
            timers: BTreeSet::new(),
            due: Vec::new(),
            outbox: VecDeque::new(),
            outbox_sent: false,
            gossip_heard: None,
            gossip_waiting: 0,
            arena: Arena::default(),
            runs: Vec::new(),
            incomplete: Default::default(),
            owed: 0,
            paced_until: Instant::ZERO,
        }
    }

    /// Ends a link politely: the other end is told, once. What is not acknowledged by now may be lost.
    pub fn close(&mut self, now: Instant, link: LinkId) {
        self.say_close(link, CLOSE_POLITE);
        self.end(now, link, DownReason::ClosedHere);
    }

    /// The process at the other end is proven dead: ends the link and refuses the process for ever.
    pub fn gone(&mut self, link: LinkId) {
        let Some(found) = self.link(link) else { return };
        let (remote, now) = (found.remote, found.last_heard);
        if self.gone.insert(remote) {
            self.gone_order.push_back(remote);
            if self.gone_order.len() > GONE_MAX
                && let Some(oldest) = self.gone_order.pop_front()
            {
                self.gone.remove(&oldest);
            }
        }
        self.end(now, link, DownReason::Gone);
    }

    /// Bytes of messages of a class that were taken and are not wholly acknowledged.
    pub fn unacknowledged(&self, link: LinkId, class: Class) -> usize {
        self.link(link).map_or(0, |link| link.send[class.index()].unacknowledged())
    }

    /// The link to a peer; with several lives of one node, the latest.
    pub fn link_to(&self, peer: NodeId) -> Option<LinkId> {
        self.table.to(peer)
    }

    /// Bytes that all links take, with the messages in them.
    pub fn memory(&self) -> usize {
        self.table.iter().map(|link| link.memory() + link.unacknowledged()).sum()
    }

    /// What is known about the other end.
    pub fn remote(&self, link: LinkId) -> Option<Remote> {
        let link = self.link(link)?;
        let path = link.path.as_deref();
        let rtt = path.map(|path| path.rtt).unwrap_or_default();
        Some(Remote {
            end: link.remote,
            role: link.role,
            addr: link.addr,
            last_heard: link.last_heard,
            srtt: rtt.smoothed(),
            rttvar: rtt.variation(),
            loss_ppm: path.map_or(0, |path| path.received.loss_ppm()),
            established: path.is_some(),
            bytes_in: link.bytes_in,
            bytes_out: link.bytes_out,
        })
    }

    /// Whether both ends of a link have a feature. False while the link has no association.
    pub fn has_feature(&self, link: LinkId, feature: Features) -> bool {
        self.link(link)
            .and_then(|link| link.path.as_deref())
            .is_some_and(|path| path.agreed.features.has(feature))
    }

    /// About how long what waits in a class takes to arrive, a congestion window in each round trip. Unknown without an
    /// association.
    pub fn backlog(&self, link: LinkId, class: Class) -> Duration {
        let Some(path) = self.link(link).and_then(|link| link.path.as_deref()) else { return Duration::ZERO };
        let nanos = path.rtt.smoothed().as_nanos() * self.unacknowledged(link, class) as u128;
        let nanos = nanos / u128::from(path.congestion.window().max(1));
        Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX))
    }

    /// The role of the process that a link leads to at this address. Whoever is called there counts as a peer.
    pub fn role_at(&self, addr: SocketAddr) -> Option<Role> {
        if self.handshakes.dials.contains_key(&addr) {
            return Some(Role::Peer);
        }
        let link = self.table.by_addr.get(&addr).and_then(|id| self.link(*id));
        link.map(|link| link.role)
    }

    /// Takes in a datagram. Its bytes are of no use afterwards.
    pub fn handle_datagram(&mut self, now: Instant, from: SocketAddr, datagram: &mut [u8]) {
        self.stats.datagrams_in += 1;
        self.stats.bytes_in += datagram.len() as u64;
        match peek(datagram) {
            Ok(Peeked::Short { dst_cid, .. }) => match self.table.by_id.get(&base_id(dst_cid).0) {
                Some(link) => self.handle_short(now, from, *link, datagram),
                None => self.handle_unknown(now, from, dst_cid, datagram),
            },
            Ok(Peeked::Long { version, kind, dst_cid, src_cid }) => {
                if let Some(dial) = self.handshakes.dials.get_mut(&from) {
                    dial.last_arrival = Some(now);
                }
                self.handle_long(now, from, datagram, (version, kind), (dst_cid, src_cid));
            }
            Ok(Peeked::VersionNegotiation { dst_cid, versions, .. }) => {
                self.handle_version_negotiation(now, from, dst_cid, versions);
            }
            Ok(Peeked::Reset(reset)) => self.handle_reset(now, from, &reset),
            Err(reason) => self.stats.dropped[reason.index()] += 1,
        }
    }

    /// A short datagram for the link that drew its connection id.
    pub(super) fn handle_short(&mut self, now: Instant, from: SocketAddr, id: LinkId, datagram: &mut [u8]) {
        let len = datagram.len();
        let Some(role) = self.link(id).inspect(|link| link.prefetch()).map(|link| link.role) else { return };
        let assembly_full = self.must_wait(now, id, role);
        let Some(link) = self.table.get_mut(id) else { return };
        let (kept, owed, suspect) = (link.buffered(), link.unacknowledged(), link.is_suspect(now));
        let mut context = Context {
            stats: &mut self.stats,
            arena: &mut self.arena,
            events: &mut self.events,
            runs: &mut self.runs,
            limits: &self.config.limits,
            assembly_full,
        };
        let result = link.handle(now, datagram, &mut context);
        let kept_now = link.buffered();
        if role != Role::Peer {
            self.owed -= owed - link.unacknowledged();
        }
        if !core::mem::replace(&mut link.queued, true) {
            self.ready.push(id, link.of_client);
        }
        self.note_kept(now, id, role, kept, kept_now);
        match result {
            Ok(heard) => self.on_heard(now, id, suspect, heard, (from, len)),
            Err(Ended(reason)) => {
                if reason == DownReason::Violation {
                    self.stats.violations += 1;
                    self.say_close(id, CLOSE_VIOLATION);
                }
                self.end(now, id, reason);
            }
        }
    }

    /// What a datagram of so many bytes from this address means beyond its link, which was suspect or not.
    fn on_heard(
        &mut self,
        now: Instant,
        id: LinkId,
        suspect: bool,
        heard: Heard,
        (from, len): (SocketAddr, usize),
    ) {
        if heard.alive && suspect {
            self.on_recovered(id);
        }
        if let Some(data) = heard.challenge {
            self.say_alone(now, id, from, &Frame::PathResponse(data));
        }
        if let Some(data) = heard.response {
            self.on_path_response(now, id, data);
        }
        if heard.alive {
            self.on_source(now, id, from, len);
        }
    }

    /// Does what is due by `now`.
    pub fn handle_timeout(&mut self, now: Instant) {
        let mut due = core::mem::take(&mut self.due);
        while let Some((at, timer)) = self.timers.first().copied()
            && at <= now
        {
            self.timers.pop_first();
            due.push(timer);
        }
        for timer in due.drain(..) {
            match timer {
                Timer::Link(id) => self.handle_link_timeout(now, id),
                Timer::Dial(addr) => self.handle_dial_timeout(now, addr),
                Timer::HalfOpen => self.expire_half_open(now),
            }
        }
        self.due = due;
    }

    fn handle_link_timeout(&mut self, now: Instant, id: LinkId) {
        let Some(link) = self.table.get_mut(id) else { return };
        if link.id != id {
            return;
        }
        link.deadline = None;
        if self.owed > self.config.limits.unacknowledged_bytes / 2 && link.is_silent_debtor(now) {
            return self.end(now, id, DownReason::Idle);
        }
        let mut context = Context {
            stats: &mut self.stats,
            arena: &mut self.arena,
            events: &mut self.events,
            runs: &mut self.runs,
            limits: &self.config.limits,
            assembly_full: false,
        };
        match link.handle_timeout(now, &mut context) {
            Ok(()) => {
                let suspect = link.is_suspect(now);
                // The next deadline is registered once it has sent what is due.
                self.enqueue(id);
                if suspect {
                    self.on_suspect(now, id);
                }
            }
            Err(Ended(reason)) => self.end(now, id, reason),
        }
    }

    /// The next event.
    pub fn poll_event(&mut self) -> Option<LinkEvent> {
        let event = self.events.pop_oldest()?;
        self.gossip_waiting -= usize::from(matches!(event, LinkEvent::Gossip { .. }));
        if let LinkEvent::Deliver { link, class, message } = &event
            && let Some(found) = self.table.get_mut(*link)
            && found.id == *link
            && found.recv[class.index()].on_consumed(message.len())
            && !core::mem::replace(&mut found.queued, true)
        {
            self.ready.push(*link, found.of_client);
        }
        Some(event)
    }

    /// Writes the next datagram to be sent into `buf`, over whatever was there.
    pub fn poll_transmit(&mut self, now: Instant, buf: &mut Vec<u8>) -> Option<Transmit> {
        buf.clear();
        self.append_transmit(now, buf)
    }

    /// The same behind whatever is in `buf`: several that the kernel takes in one call are so written where they leave from.
    pub fn append_transmit(&mut self, now: Instant, buf: &mut Vec<u8>) -> Option<Transmit> {
        let start = buf.len();
        let transmit = self.next_transmit(now, buf)?;
        self.stats.datagrams_out += 1;
        self.stats.bytes_out += (buf.len() - start) as u64;
        Some(transmit)
    }

    /// What belongs to no link and what does take turns, so that a flood of calls, each of which is answered, silences no link.
    fn next_transmit(&mut self, now: Instant, buf: &mut Vec<u8>) -> Option<Transmit> {
        let is_of_links = core::mem::replace(&mut self.outbox_sent, false) || self.ready.is_in_burst();
        if !is_of_links && let Some(transmit) = self.next_of_outbox(buf) {
            return Some(transmit);
        }
        self.next_of_links(now, buf).or_else(|| self.next_of_outbox(buf))
    }

    fn next_of_outbox(&mut self, buf: &mut Vec<u8>) -> Option<Transmit> {
        let (to, datagram) = self.outbox.pop_front()?;
        buf.extend_from_slice(&datagram);
        self.outbox_sent = true;
        Some(Transmit { to })
    }

    fn next_of_links(&mut self, now: Instant, buf: &mut Vec<u8>) -> Option<Transmit> {
        while let Some(id) = self.ready.first() {
            if let Some(link) = self.table.get_mut(id) {
                // Receiving also queues a link, so this covers both directions.
                if link.path.as_deref().is_some_and(|path| path.key_usage() >= path.next_key_check) {
                    self.check_key_usage(now, id);
                    continue;
                }
                let mut context = Context {
                    stats: &mut self.stats,
                    arena: &mut self.arena,
                    events: &mut self.events,
                    runs: &mut self.runs,
                    limits: &self.config.limits,
                    assembly_full: false,
                };
                if let Some((to, more)) = link.transmit(now, buf, &mut context) {
                    if more {
                        self.ready.sent();
                    } else {
                        self.end_burst(id);
                    }
                    return Some(Transmit { to });
                }
            }
            self.end_burst(id);
        }
        None
    }

    /// The first link in the queue has nothing more to send now.
    fn end_burst(&mut self, id: LinkId) {
        self.ready.pop();
        if let Some(link) = self.table.get_mut(id) {
            link.queued = false;
            self.arm(id);
        }
    }

    /// When to call [`Endpoint::handle_timeout`] next. May be earlier than needed, never later.
    pub fn poll_timeout(&self) -> Option<Instant> {
        self.timers.first().map(|(at, _)| *at)
    }

    /// Whether that has to be punctual, since messages leave at a certain rate. Else some milliseconds are no matter: see
    /// [`nap`](crate::time::nap).
    pub fn is_pacing(&self, now: Instant) -> bool {
        self.paced_until > now
    }

    /// The counters.
    pub const fn stats(&self) -> &LinkStats {
        &self.stats
    }
}
