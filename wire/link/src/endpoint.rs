//! The endpoint: dispatches incoming datagrams to links and schedules their transmissions.

use std::collections::{BTreeSet, VecDeque};
use std::net::SocketAddr;

use haystack_base::ids::{LinkEnd, NodeId};
use haystack_base::queue::Queue as _;
use haystack_base::rng::Rng;
use haystack_base::time::{Duration, Instant};

use super::compatibility::Incompatible;
use super::config::EndpointConfig;
use super::handshake::Handshakes;
use super::path::base_id;
use super::ready::Ready;
use super::send::Run;
use super::session::{Context, Ended, Heard};
use super::stats::LinkStats;
use super::table::{LINKS_MAX, PEER_LINK_RESERVE, Table};
use super::{DownReason, LinkEvent, LinkId, Remote, Transmit};
use crate::arena::Arena;
use crate::datagram::{Peeked, peek};
use crate::frame::{Class, Frame};
use crate::keys::Role;

/// How many dead processes are remembered. IDs are never reused, so forgetting one costs at most a useless handshake.
const GONE_MAX: usize = 4096;
/// Codes of CLOSE frames.
const CLOSE_POLITE: u8 = 0;
const CLOSE_VIOLATION: u8 = 1;

/// Identifies what to handle when a deadline expires.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Timer {
    /// HELLO retransmission to an address.
    Dial(SocketAddr),
    /// Expiry of half-open handshakes.
    HalfOpen,
    /// The earliest deadline of a link.
    Link(LinkId),
}

/// The reassembly memory of all peer links or of all client links.
#[derive(Debug, Default)]
pub(super) struct Incomplete {
    /// Buffered bytes.
    pub(super) kept: usize,
    /// The only link that may buffer more while the budget is exceeded, and when that right expires. Exempting one link
    /// guarantees that some message completes.
    pub(super) turn: Option<(LinkId, Instant)>,
}

/// The links of one process.
///
/// # The driver's contract
///
/// 1. Pass every received datagram to [`Endpoint::handle_datagram`], and call [`Endpoint::handle_timeout`] when due.
/// 2. Drain [`Endpoint::poll_event`] and queue the replies. Unpolled messages apply backpressure to their sender.
/// 3. Drain [`Endpoint::poll_transmit`], then wait at most until [`Endpoint::poll_timeout`].
///
/// This order piggybacks ACKs on replies and packs messages into few datagrams. Time must be monotonic. On a dual-stack
/// socket, IPv4 addresses must be either always or never IPv6-mapped.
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
    /// Whether the last datagram sent came from `outbox`.
    outbox_sent: bool,
    /// Source address and wire version of the last gossip received.
    pub(super) gossip_heard: Option<(SocketAddr, u8)>,
    /// The latest senders of datagrams with an unknown key, whether that was gossip, and when it arrived, oldest first.
    pub(super) other_keys: VecDeque<((SocketAddr, bool), Instant)>,
    /// The latest processes whose release does not work with this one, and when that was seen, oldest first.
    pub(super) incompatible: VecDeque<(Incompatible, Instant)>,
    /// Number of gossip messages in `events`.
    pub(super) gossip_waiting: usize,
    arena: Arena,
    runs: Vec<Run>,
    /// Reassembly memory accounting for peers (index 0) and clients (index 1).
    pub(super) incomplete: [Incomplete; 2],
    /// Bytes of messages that clients have not acknowledged.
    pub(super) owed: usize,
    /// The latest time until which pacing delays any link.
    pub(super) paced_until: Instant,
}

/// Borrows the fields of an endpoint that its links share. A method would also borrow the table of links.
macro_rules! context {
    ($endpoint:ident) => {
        Context {
            stats: &mut $endpoint.stats,
            arena: &mut $endpoint.arena,
            events: &mut $endpoint.events,
            runs: &mut $endpoint.runs,
            limits: &$endpoint.config.limits,
            assembly_full: false,
        }
    };
}

impl Endpoint {
    /// An endpoint without links.
    ///
    /// # Panics
    /// If the limits contradict each other, or the keys do not allow the role.
    pub fn new(config: EndpointConfig, _now: Instant, mut rng: Rng) -> Self {
        config.limits.check();
        assert!(config.limits.links + PEER_LINK_RESERVE <= LINKS_MAX, "link limit exceeds the table size");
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
            other_keys: VecDeque::new(),
            incompatible: VecDeque::new(),
            gossip_waiting: 0,
            arena: Arena::default(),
            runs: Vec::new(),
            incomplete: Default::default(),
            owed: 0,
            paced_until: Instant::ZERO,
        }
    }

    /// Closes a link and sends one CLOSE frame. Unacknowledged messages may be lost.
    pub fn close(&mut self, now: Instant, link: LinkId) {
        self.send_close(link, CLOSE_POLITE);
        self.end(now, link, DownReason::ClosedHere);
    }

    /// Ends the link to a process that is known to be dead, and refuses further handshakes from that process.
    pub fn gone(&mut self, link: LinkId) {
        let Some(found) = self.link(link) else { return };
        let remote = found.remote;
        let now = found.last_heard;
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

    /// Bytes of a class's queued messages that are not fully acknowledged.
    pub fn unacknowledged(&self, link: LinkId, class: Class) -> usize {
        self.link(link).map_or(0, |link| link.send[class.index()].unacknowledged())
    }

    /// The link to the latest boot of a peer.
    pub fn link_to(&self, peer: NodeId) -> Option<LinkId> {
        self.table.to(peer)
    }

    /// Memory used by all links and their messages, in bytes.
    pub fn memory(&self) -> usize {
        self.table.iter().map(|link| link.memory() + link.unacknowledged()).sum()
    }

    /// A link's shortest round trip since the last call, if any was measured. Unlike [`Remote::min_rtt`], it follows a
    /// path that gets longer.
    pub fn take_recent_rtt(&mut self, link: LinkId) -> Option<Duration> {
        self.link_mut(link)?.path.as_deref_mut()?.rtt.take_recent_min()
    }

    /// The highest feature level that both ends have announced, while the link is established.
    pub fn common_level(&self, link: LinkId) -> Option<u32> {
        let remote = self.link(link)?.path.as_deref()?.agreed.level?;
        Some(remote.get().min(self.config.limits.levels?.latest))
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
            min_rtt: rtt.min().unwrap_or_default(),
            rttvar: rtt.variation(),
            loss_ppm: path.map_or(0, |path| path.received.loss_ppm()),
            established: path.is_some(),
            bytes_in: link.bytes_in,
            bytes_out: link.bytes_out,
        })
    }

    /// For how long the oldest data of [`Class::Broadcast`] has failed to arrive while the peer was heard. The time of a few
    /// retransmissions does not count.
    pub fn broadcast_stall(&self, link: LinkId) -> Duration {
        let stall = self.link(link).and_then(|link| {
            let stalled = link.last_heard.saturating_since(link.broadcast_stall.since()?);
            Some(stalled.saturating_sub(4 * link.path.as_deref()?.rtt.smoothed()))
        });
        stall.unwrap_or_default()
    }

    /// Estimated time to deliver a class's queue at one congestion window per RTT. Zero without an association.
    pub fn backlog(&self, link: LinkId, class: Class) -> Duration {
        let Some(path) = self.link(link).and_then(|link| link.path.as_deref()) else { return Duration::ZERO };
        let nanos = path.rtt.smoothed().as_nanos() * self.unacknowledged(link, class) as u128;
        let nanos = nanos / u128::from(path.congestion.window().max(1));
        Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX))
    }

    /// The role of the process linked at `addr`. A dialled address always counts as a peer.
    pub fn role_at(&self, addr: SocketAddr) -> Option<Role> {
        if self.handshakes.dials.contains_key(&addr) {
            return Some(Role::Peer);
        }
        let link = self.table.by_addr.get(&addr).and_then(|id| self.link(*id));
        link.map(|link| link.role)
    }

    /// Processes a received datagram, decrypting it in place.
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

    /// Processes a short datagram whose connection ID belongs to link `id`.
    #[inline(never)]
    pub(super) fn handle_short(&mut self, now: Instant, from: SocketAddr, id: LinkId, datagram: &mut [u8]) {
        let len = datagram.len();
        self.table.prefetch(id);
        let Some(role) = self.link(id).map(|link| link.role) else { return };
        let assembly_full = self.must_wait(now, id, role);
        let Some(link) = self.table.get_mut(id) else { return };
        let kept = link.buffered();
        let owed = link.owed();
        let suspect = link.is_suspect(now);
        let mut context = Context { assembly_full, ..context!(self) };
        let result = link.handle(now, datagram, &mut context);
        let kept_now = link.buffered();
        self.owed -= owed - link.owed();
        if !core::mem::replace(&mut link.queued, true) {
            self.ready.push(id, link.of_client);
        }
        self.note_kept(now, id, role, kept, kept_now);
        match result {
            Ok(heard) => self.on_heard(now, id, suspect, heard, (from, len)),
            Err(Ended(reason)) => {
                if reason == DownReason::Violation {
                    self.stats.violations += 1;
                    self.send_close(id, CLOSE_VIOLATION);
                }
                self.end(now, id, reason);
            }
        }
    }

    /// Applies a datagram's endpoint-level effects: recovery of a suspected link, and path validation.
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
            self.send_frame_to(now, id, from, &Frame::PathResponse(data));
        }
        if let Some(data) = heard.response {
            self.on_path_response(now, id, data);
        }
        if heard.alive {
            self.on_source(now, id, from, len);
        }
    }

    /// Fires all timers that are due at `now`.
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
        link.deadline = None;
        if self.owed > self.config.limits.unacknowledged_bytes / 2 && link.is_stalled_client(now) {
            return self.end(now, id, DownReason::Idle);
        }
        match link.handle_timeout(now, &mut context!(self)) {
            Ok(()) => {
                let suspect = link.is_suspect(now);
                // The link's next deadline is registered after it has transmitted.
                self.enqueue(id);
                if suspect {
                    self.on_suspect(now, id);
                }
            }
            Err(Ended(reason)) => self.end(now, id, reason),
        }
    }

    /// Whether [`Self::poll_event`] has an event.
    pub fn has_event(&self) -> bool {
        !self.events.is_empty()
    }

    /// The next event.
    #[inline]
    pub fn poll_event(&mut self) -> Option<LinkEvent> {
        let event = self.events.pop_oldest()?;
        self.gossip_waiting -= usize::from(matches!(event, LinkEvent::Gossip { .. }));
        if let LinkEvent::Deliver { link, class, message } = &event
            && let Some(found) = self.table.get_mut(*link)
            && found.recv[class.index()].on_consumed(message.len())
            && !core::mem::replace(&mut found.queued, true)
        {
            self.ready.push(*link, found.of_client);
        }
        Some(event)
    }

    /// Writes the next datagram to be sent into `buf`, over whatever was there.
    #[inline]
    pub fn poll_transmit(&mut self, now: Instant, buf: &mut Vec<u8>) -> Option<Transmit> {
        buf.clear();
        self.append_transmit(now, buf)
    }

    /// Like [`Self::poll_transmit`], but appends to `buf`, so a GSO batch is built without copying.
    #[inline]
    pub fn append_transmit(&mut self, now: Instant, buf: &mut Vec<u8>) -> Option<Transmit> {
        // Drivers poll until nothing is left, so most calls end here.
        if self.ready.is_empty() && self.outbox.is_empty() {
            self.outbox_sent = false;
            return None;
        }
        let start = buf.len();
        let transmit = self.next_transmit(now, buf)?;
        self.stats.datagrams_out += 1;
        self.stats.bytes_out += (buf.len() - start) as u64;
        Some(transmit)
    }

    /// Alternates between the outbox and the links, so that answering a HELLO flood cannot starve established links.
    #[inline(never)]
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
                // A link is also queued when it receives a packet, so this check covers the send key and the receive
                // key.
                if link.path.as_deref().is_some_and(|path| path.key_usage() >= path.next_key_check) {
                    self.check_key_usage(now, id);
                    continue;
                }
                if let Some((to, more)) = link.transmit(now, buf, &mut context!(self)) {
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

    /// Removes link `id`, which has nothing more to send, from the front of the ready queue and sets its timer.
    fn end_burst(&mut self, id: LinkId) {
        self.ready.pop();
        if let Some(link) = self.table.get_mut(id) {
            link.queued = false;
            self.arm(id);
        }
    }

    /// When to call [`Endpoint::handle_timeout`] next. May be earlier than needed, never later.
    #[inline]
    pub fn poll_timeout(&self) -> Option<Instant> {
        self.timers.first().map(|(at, _)| *at)
    }

    /// Whether pacing needs the next timeout to be precise. Otherwise it may be a few milliseconds late: see
    /// [`nap`](haystack_base::time::nap).
    pub fn is_pacing(&self, now: Instant) -> bool {
        self.paced_until > now
    }

    /// The counters.
    pub const fn stats(&self) -> &LinkStats {
        &self.stats
    }
}
