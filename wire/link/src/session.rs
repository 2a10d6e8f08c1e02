//! The state of one link: a session between two processes and its current association, if any. The session outlives its
//! associations.

use core::ops::Range;
use std::collections::VecDeque;
use std::net::SocketAddr;

use bytes::Bytes;
use haystack_base::cache::prefetch;
use haystack_base::ids::LinkEnd;
use haystack_base::time::{Duration, Instant, earliest, span};

use super::config::{Credit, Limits};
use super::congestion::LossSample;
use super::inbox::{RecvClass, Taken};
use super::path::Path;
use super::recv::Stale;
use super::rtt::ACK_HOLD;
use super::send::{Run, SendClass, Stall};
use super::stats::LinkStats;
use super::{DownReason, LinkEvent, LinkId};
use crate::arena::Arena;
use crate::datagram::DropReason;
use crate::frame::{Class, Frame, decode_frames};
use crate::keys::Role;

/// The index of the only class that client links use.
const CLIENT: usize = Class::Client.index();
/// Idle time after which a link releases spare memory. Longer than any pause of a busy link.
const TIDY_AFTER: Duration = Duration::from_secs(1);
/// Maximum backoff between BLOCKED frames of a class without credit (docs/internals/links.md#flow-control).
const BLOCKED_MAX: Duration = Duration::from_secs(1);

/// Under memory pressure, a client with unacknowledged data is disconnected after this much silence: the longest
/// assumed packet delay (docs/internals/links.md#lifetime).
const STALLED_CLIENT_TIMEOUT: Duration = Duration::from_secs(10);

/// Silence after which an unresponsive path is redialled. Loss alone rarely lasts this long, and a restarted process is
/// still found within about a second.
const SUSPECT_AFTER: Duration = Duration::from_secs(1);

/// Endpoint state that a link borrows while it is processed.
#[derive(Debug)]
pub(super) struct Context<'a> {
    pub(super) stats: &'a mut LinkStats,
    pub(super) arena: &'a mut Arena,
    pub(super) events: &'a mut VecDeque<LinkEvent>,
    /// The contents of the datagram being built.
    pub(super) runs: &'a mut Vec<Run>,
    pub(super) limits: &'a Limits,
    /// Whether reassembly memory is exhausted, so frames that need buffering are dropped.
    pub(super) assembly_full: bool,
}

/// Tells the endpoint to end the link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Ended(pub(super) DownReason);

/// The effects of a datagram that the endpoint must handle.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Heard {
    /// The packet has the highest number so far, which proves that the remote is alive.
    pub(super) alive: bool,
    /// The data of a received PATH_CHALLENGE.
    pub(super) challenge: Option<[u8; 8]>,
    pub(super) response: Option<[u8; 8]>,
}

/// The state of a link to one remote process.
#[derive(Debug)]
pub(super) struct Link {
    pub(super) id: LinkId,
    pub(super) remote: LinkEnd,
    pub(super) role: Role,
    /// Whether either end is a client. Only such links time out.
    pub(super) of_client: bool,
    /// The session number, agreed in the handshake.
    pub(super) session: u64,
    /// Whether a packet was received in this session, which proves that the remote has it too.
    pub(super) confirmed: bool,
    pub(super) send: [SendClass; Class::COUNT],
    pub(super) recv: [RecvClass; Class::COUNT],
    /// Watches the class of log entries on a link between peers.
    pub(super) broadcast_stall: Stall,
    /// The sum of [`RecvClass::buffered`] over all classes.
    buffered: usize,
    pub(super) datagrams: VecDeque<Bytes>,
    /// Whether the first of `datagrams` is to be sent alone, and padded.
    pub(super) pads_first: bool,
    pub(super) path: Option<Box<Path>>,
    pub(super) last_heard: Instant,
    /// When the link's last association began.
    pub(super) attached: Instant,
    /// The remote's last known address.
    pub(super) addr: SocketAddr,
    /// Deficit round robin over classes 1 to 3.
    pub(super) turn: Turn,
    /// Dialled addresses that lead to this link.
    pub(super) dials: Vec<SocketAddr>,
    /// Whether the link is in the endpoint's ready queue.
    pub(super) queued: bool,
    /// The deadline registered for the link, not later than [`Link::next_timeout`].
    pub(super) deadline: Option<Instant>,
    tidy_at: Option<Instant>,
    /// Authenticated datagram bytes received.
    pub(super) bytes_in: u64,
    /// Datagram bytes sent.
    pub(super) bytes_out: u64,
}

/// Deficit round robin state across message classes.
#[derive(Debug)]
pub(super) struct Turn {
    pub(super) class: u8,
    /// Whether the current class has yet to receive its quantum in this round.
    pub(super) fresh: bool,
    pub(super) deficit: [i32; Class::COUNT],
}

/// The identity and role of the remote process.
#[derive(Clone, Copy, Debug)]
pub(super) struct Party {
    pub(super) remote: LinkEnd,
    pub(super) role: Role,
    pub(super) of_client: bool,
}

impl Link {
    pub(super) fn new(
        id: LinkId,
        now: Instant,
        party: Party,
        session: u64,
        addr: SocketAddr,
        limits: &Limits,
    ) -> Self {
        Self {
            id,
            remote: party.remote,
            role: party.role,
            of_client: party.of_client,
            session,
            confirmed: false,
            send: Class::ALL.map(|class| SendClass::new(class, limits.classes[class.index()])),
            recv: Class::ALL.map(|class| RecvClass::new(class, limits.classes[class.index()])),
            broadcast_stall: Stall::default(),
            buffered: 0,
            datagrams: VecDeque::new(),
            pads_first: false,
            path: None,
            last_heard: now,
            attached: now,
            addr,
            turn: Turn { class: 1, fresh: true, deficit: [0; Class::COUNT] },
            dials: Vec::new(),
            queued: false,
            deadline: None,
            tidy_at: None,
            bytes_in: 0,
            bytes_out: 0,
        }
    }

    /// Indexes of the classes in use. Client links have only one, and skipping the others saves cache misses.
    pub(super) const fn classes(&self) -> Range<usize> {
        if self.of_client { CLIENT..CLIENT + 1 } else { 0..Class::COUNT }
    }

    /// The bit set of the classes in use whose index passes `test`.
    #[inline(always)]
    pub(super) fn classes_where(&self, test: impl Fn(usize) -> bool) -> u8 {
        let bit = |class| u8::from(test(class)) << class;
        if self.of_client { bit(CLIENT) } else { (0..Class::COUNT).fold(0, |set, class| set | bit(class)) }
    }

    /// Prefetches a client link's hot state. A busy endpoint has more clients than fit in the CPU cache.
    #[inline]
    pub(super) fn prefetch(&self) {
        if let Some(path) = self.path.as_deref().filter(|_| self.of_client && !self.queued) {
            self.prefetch_client(path);
        }
    }

    #[inline(never)]
    fn prefetch_client(&self, path: &Path) {
        prefetch(path);
        prefetch(&self.send[CLIENT]);
        prefetch(&self.recv[CLIENT]);
        prefetch(&*path.congestion);
        path.agreed.rx.prefetch();
        path.agreed.tx.prefetch();
        path.sent.prefetch();
        self.send[CLIENT].prefetch();
    }

    /// Messages that were not wholly acknowledged.
    pub(super) fn unacked(&self) -> u64 {
        self.send[self.classes()].iter().map(SendClass::unacked).sum()
    }

    /// Whether the link may continue in a new session as it is. Nothing was received in an unconfirmed session, so its
    /// sequences still start at 0. But the remote may have delivered a transmitted message in a session that it has since
    /// ended, and would deliver it again (PL2).
    pub(super) fn is_unused(&self) -> bool {
        !self.confirmed && !self.send.iter().any(SendClass::has_transmitted)
    }

    /// Bytes of messages that cannot be delivered yet.
    pub(super) const fn buffered(&self) -> usize {
        self.buffered
    }

    /// Resumes the session on a new association. Unacknowledged data is retransmitted, and the receiver deduplicates
    /// it.
    pub(super) fn attach(&mut self, now: Instant, path: Box<Path>) {
        // The tags of a sealed association already cover every byte.
        let has_crc = !path.agreed.tx.is_sealed();
        self.send.iter_mut().for_each(|send| send.has_crc = has_crc);
        self.recv.iter_mut().for_each(|recv| recv.has_crc = has_crc);
        self.addr = path.agreed.addr;
        self.path = Some(path);
        self.last_heard = now;
        self.attached = now;
        // The last CREDIT may have been lost with the old association. Credits are cumulative, so repeating one grants
        // nothing twice.
        let classes = self.classes();
        self.recv[classes].iter_mut().for_each(RecvClass::announce_again);
        self.touch(now);
    }

    /// Removes the association and queues its in-flight data for retransmission. The session continues.
    pub(super) fn detach(&mut self) -> Option<Box<Path>> {
        let mut path = self.path.take()?;
        // PL1: packet numbers end with the association, so no ACK for these packets can follow. Those that did arrive
        // are sent again too, and the receiver discards their messages by sequence.
        path.sent.lose_all(|run| requeue(&mut self.send, &mut self.recv, run));
        Some(path)
    }

    /// Migrates to a validated address and retransmits everything in flight.
    pub(super) fn follow(&mut self, now: Instant, addr: SocketAddr, limits: &Limits) {
        self.addr = addr;
        if let Some(path) = self.path.as_deref_mut() {
            path.sent.lose_all(|run| requeue(&mut self.send, &mut self.recv, run));
            path.follow(now, addr, limits.congestion);
        }
    }

    fn touch(&mut self, now: Instant) {
        self.tidy_at = Some(now + TIDY_AFTER);
    }

    /// Authenticates a short datagram and processes its frames.
    pub(super) fn handle(
        &mut self,
        now: Instant,
        datagram: &mut [u8],
        context: &mut Context<'_>,
    ) -> Result<Heard, Ended> {
        let len = datagram.len();
        let Some(path) = self.path.as_deref_mut() else { return Ok(Heard::default()) };
        // PL3: no frame is read before the datagram is authenticated. A failure never ends the link, because anyone who
        // sees a connection ID can send such a datagram.
        let opened = match path.agreed.rx.open(datagram) {
            Ok(opened) => opened,
            Err(reason) => {
                path.rejected += 1;
                context.stats.dropped[reason.index()] += 1;
                return Ok(Heard::default());
            }
        };
        self.bytes_in += len as u64;
        // A replay is authentic too. Dropping it here keeps fair-loss messages, which have no sequence, from being
        // delivered twice.
        if let Some(stale) = path.received.stale(opened.packet_number) {
            match stale {
                Stale::Duplicate => context.stats.drop_duplicate += 1,
                Stale::Old => context.stats.drop_old += 1,
            }
            return Ok(Heard::default());
        }
        let refuse = context.assembly_full && self.keeps(opened.frames);
        let Some(path) = self.path.as_deref_mut() else { return Ok(Heard::default()) };
        let mut heard = Heard::default();
        if refuse {
            // Leave the packet unacknowledged, so that its data is retransmitted. It still proves liveness.
            context.stats.drop_assembly_full += 1;
            heard.alive = opened.packet_number >= path.received.next();
        } else {
            // PL1: from here on the packet will be acknowledged, and the sender will free its messages. Each of them is
            // therefore delivered, buffered or recognized as a duplicate below, or else the link ends.
            heard.alive = path.received.note(now, opened.packet_number);
        }
        if heard.alive {
            self.last_heard = now;
        }
        // The remote sends on an association only after it has joined the session, so any authentic packet proves that.
        self.confirmed = true;
        let mut eliciting = false;
        for frame in decode_frames(opened.frames) {
            let frame = match &frame {
                Ok(frame) => frame,
                Err(error) => {
                    // The datagram is authentic, so its sender is faulty. Skipping the rest would acknowledge messages
                    // that were never read.
                    context.stats.dropped[DropReason::from(*error).index()] += 1;
                    return Err(Ended(DownReason::Violation));
                }
            };
            // Control frames still apply, so that this end's own sending goes on. They are idempotent, which matters
            // because the packet was not recorded, and a duplicate would be processed again.
            if refuse && matches!(frame, Frame::Message { .. } | Frame::Datagram(_)) {
                continue;
            }
            // Fair-loss messages do not elicit an ACK; they are only acknowledged along with other traffic.
            eliciting |= frame.is_ack_eliciting() && !matches!(frame, Frame::Datagram(_));
            match *frame {
                Frame::PathChallenge(data) => heard.challenge = Some(data),
                Frame::PathResponse(data) => heard.response = Some(data),
                _ => self.handle_frame(now, frame, context)?,
            }
        }
        if let Some(path) = self.path.as_deref_mut()
            && eliciting
            && !refuse
        {
            let mut hold = ACK_HOLD;
            if self.role != Role::Peer {
                path.rtt.set_ack_hold(path.client_ack_hold());
            } else if self.of_client {
                hold = path.client_ack_hold();
                // Send the first ACK immediately, because the daemon does not subtract the ACK delay from its first RTT
                // sample.
                if hold > ACK_HOLD && !core::mem::replace(&mut path.has_acked, true) {
                    hold = Duration::ZERO;
                }
            }
            let hold = if opened.immediate_ack { Duration::ZERO } else { hold };
            path.received.elicit(now, hold, opened.frames.len());
        }
        if !self.of_client {
            self.broadcast_stall.review(now, &self.send[Class::Broadcast.index()]);
        }
        self.touch(now);
        Ok(heard)
    }

    /// Whether any frame would need reassembly memory.
    #[cold]
    fn keeps(&self, frames: &[u8]) -> bool {
        decode_frames(frames).any(|frame| match frame {
            Ok(Frame::Message { class, sequence, part, .. }) => {
                self.recv[class.index()].keeps(sequence, part)
            }
            _ => false,
        })
    }

    fn handle_frame(
        &mut self,
        now: Instant,
        frame: &Frame<'_>,
        context: &mut Context<'_>,
    ) -> Result<(), Ended> {
        match *frame {
            Frame::Pad | Frame::Ping | Frame::PathChallenge(_) | Frame::PathResponse(_) => {}
            Frame::Ack { largest, delay_us, ref ranges } => {
                if let Some(path) = self.path.as_deref_mut()
                    && path.mtu.on_ack(now, ranges.iter())
                {
                    path.congestion.set_packet(path.mtu.get());
                }
                self.handle_ack(now, largest, delay_us, ranges.iter(), context)?;
            }
            Frame::Close { .. } => return Err(Ended(DownReason::Closed)),
            Frame::Credit { class, bytes, messages } => {
                self.send[class.index()].on_credit(Credit { bytes, messages });
            }
            Frame::Blocked { class } => self.recv[class.index()].announce_again(),
            Frame::Datagram(payload) => {
                context.stats.fair_loss_in += 1;
                let message = context.arena.copy(payload);
                context.events.push_back(LinkEvent::Datagram { link: self.id, message });
            }
            // Clients may use only the client class, so they cannot fill the other windows.
            Frame::Message { class, .. } if !self.classes().contains(&class.index()) => {
                return Err(Ended(DownReason::Violation));
            }
            Frame::Message { class, sequence, part, payload } => {
                let link = self.id;
                let recv = &mut self.recv[class.index()];
                let before = recv.buffered();
                let taken = recv.receive(sequence, part, payload, context.arena, |message| {
                    context.stats.messages_in += 1;
                    context.events.push_back(LinkEvent::Deliver { link, class, message });
                });
                self.buffered = self.buffered - before + recv.buffered();
                match taken {
                    Ok(Taken::Delivered | Taken::Kept) => {}
                    Ok(Taken::Duplicate) => context.stats.duplicate_messages += 1,
                    Err(_) => return Err(Ended(DownReason::Violation)),
                }
            }
            Frame::Unknown { .. } if frame.closes_if_unknown() => return Err(Ended(DownReason::Violation)),
            Frame::Unknown { .. } => context.stats.unknown_frames += 1,
        }
        Ok(())
    }

    fn handle_ack(
        &mut self,
        now: Instant,
        largest: u64,
        delay_us: u64,
        ranges: impl Iterator<Item = core::ops::RangeInclusive<u64>>,
        context: &mut Context<'_>,
    ) -> Result<(), Ended> {
        let Some(path) = self.path.as_deref_mut() else { return Ok(()) };
        let in_flight = path.sent.in_flight();
        let send = &mut self.send;
        let acked = path.sent.on_ack(now, largest, ranges, |run| match run {
            Run::Whole { class, .. } | Run::Piece { class, .. } => send[class.index()].on_arrived(run),
            Run::Credit { .. } => {}
        });
        // A remote that acknowledges unsent packets cannot be trusted to have received the others.
        let Ok(acked) = acked else { return Err(Ended(DownReason::Violation)) };
        if path.mtu.on_arrived(now, acked.longest) {
            path.on_narrowed(context.stats);
        }
        context.stats.packets_spuriously_lost += acked.spurious;
        let owed = matches!(acked.rtt, Some((_, true)));
        let delay = span(delay_us.saturating_mul(1000));
        path.on_acked(now, &acked, if owed { delay.min(path.rtt.ack_delay_max()) } else { delay }, in_flight);
        if path.sent.may_have_losses() {
            self.detect_loss(now, context);
        }
        if self.classes_where(|class| self.send[class].has_refused()) == 0 {
            return Ok(());
        }
        for class in &Class::ALL[self.classes()] {
            if self.send[class.index()].take_writable() {
                context.events.push_back(LinkEvent::Writable { link: self.id, class: *class });
            }
        }
        Ok(())
    }

    fn detect_loss(&mut self, now: Instant, context: &mut Context<'_>) {
        let Some(path) = self.path.as_deref_mut() else { return };
        let lost = path.sent.detect_loss(now, &path.rtt, |run| requeue(&mut self.send, &mut self.recv, run));
        context.stats.packets_lost += lost.packets;
        if path.mtu.on_lost(now, lost.shortest) {
            path.on_narrowed(context.stats);
        }
        if let Some(newest_sent_at) = lost.newest {
            let in_flight = path.sent.in_flight();
            let has_queue = path.rtt.shows_queue();
            let sample = LossSample { now, newest_sent_at, lost: lost.bytes, in_flight, has_queue };
            if path.congestion.on_loss(&sample) {
                path.sent.begin_recovery(lost.packets);
            }
        }
    }

    /// Fires the link's due timers. Spurious calls are harmless.
    pub(super) fn handle_timeout(&mut self, now: Instant, context: &mut Context<'_>) -> Result<(), Ended> {
        // Only client links expire. A silent peer may be behind a network partition, and ending its link would break
        // PL1.
        if self.of_client && self.last_heard + context.limits.client_idle <= now {
            return Err(Ended(DownReason::Idle));
        }
        if let Some(path) = self.path.as_deref_mut() {
            if path.sent.loss_at().is_some_and(|at| at <= now) {
                self.detect_loss(now, context);
            } else if path.sent.probe_at(&path.rtt).is_some_and(|at| at <= now) {
                self.probe(now, context);
            }
        }
        if let Some(path) = self.path.as_deref_mut()
            && path.blocked_at.is_some_and(|at| at <= now)
        {
            let pause = path.rtt.probe_timeout() * (1 << path.blocked_for.min(8));
            path.blocked_at = Some(now + pause.min(BLOCKED_MAX.max(path.rtt.probe_timeout())));
            path.blocked_for = path.blocked_for.saturating_add(1);
            path.blocked_due = true;
        }
        if self.tidy_at.is_some_and(|at| at <= now) {
            self.tidy_at = None;
            self.tidy();
        }
        if self.path.is_none() && self.is_stalled_client(now) {
            // Without a path there is no probe timer, so schedule another check for memory pressure.
            self.touch(now);
        }
        Ok(())
    }

    fn probe(&mut self, now: Instant, context: &mut Context<'_>) {
        /// Datagrams per probe timeout (docs/internals/links.md#loss-recovery).
        const PROBES: u8 = 2;
        let Some(path) = self.path.as_deref_mut() else { return };
        context.stats.probe_timeouts += 1;
        let lost =
            path.sent.on_probe_timeout(path.is_lossy(), |run| requeue(&mut self.send, &mut self.recv, run));
        context.stats.packets_lost += lost.packets;
        if path.mtu.on_silence(now, lost.shortest) {
            path.on_narrowed(context.stats);
        }
        if path.sent.is_blackout() {
            path.congestion.on_blackout();
        }
        path.probes = PROBES;
    }

    fn tidy(&mut self) {
        self.send.iter_mut().for_each(SendClass::tidy);
        self.recv.iter_mut().for_each(RecvClass::tidy);
        self.datagrams.shrink_to(0);
        if let Some(path) = self.path.as_deref_mut() {
            path.sent.tidy();
            path.received.tidy();
        }
    }

    /// The next deadline for [`Link::handle_timeout`] or [`Link::transmit`].
    pub(super) fn next_timeout(&mut self, limits: &Limits) -> Option<Instant> {
        let idle = self.of_client.then(|| self.last_heard + limits.client_idle);
        let Some(path) = self.path.as_deref_mut() else {
            let silence = self.awaits_client_ack().then(|| self.last_heard + STALLED_CLIENT_TIMEOUT);
            return earliest([idle, self.tidy_at.or(silence)]);
        };
        earliest([
            idle,
            self.tidy_at,
            path.sent.loss_at().or_else(|| path.sent.probe_at(&path.rtt)),
            path.received.due(),
            path.blocked_at,
            path.held_until,
            (!self.datagrams.is_empty()).then(|| path.exempt_at()),
        ])
    }

    /// Memory used by the link in bytes, excluding outgoing payloads and the cipher's internal allocations.
    pub(super) fn memory(&self) -> usize {
        let path = self.path.as_deref().map_or(0, |path| {
            let keys = 2 * size_of::<ring::aead::LessSafeKey>();
            size_of::<Path>()
                + size_of_val(&*path.congestion)
                + keys
                + path.sent.memory()
                + path.received.memory()
        });
        let send: usize = self.send.iter().map(SendClass::memory).sum();
        let recv: usize = self.recv.iter().map(RecvClass::memory).sum();
        let queues =
            self.datagrams.capacity() * size_of::<Bytes>() + self.dials.capacity() * size_of::<SocketAddr>();
        size_of::<Self>() + path + send + recv + queues
    }

    /// Bytes of messages that are not acknowledged yet.
    pub(super) fn unacknowledged(&self) -> usize {
        self.send[self.classes()].iter().map(SendClass::unacknowledged).sum()
    }

    /// Bytes that the other end has not acknowledged if it is a client, and otherwise 0.
    pub(super) fn owed(&self) -> usize {
        if matches!(self.role, Role::Peer) { 0 } else { self.send[CLIENT].unacknowledged() }
    }

    /// Whether the other end is a client that has messages to acknowledge.
    fn awaits_client_ack(&self) -> bool {
        self.owed() > 0
    }

    /// Whether the remote is a client with unacknowledged data that has been silent for [`STALLED_CLIENT_TIMEOUT`].
    pub(super) fn is_stalled_client(&self, now: Instant) -> bool {
        self.last_heard + STALLED_CLIENT_TIMEOUT <= now && self.awaits_client_ack()
    }

    /// Whether the path is missing, or has been unresponsive for long enough to redial.
    pub(super) fn is_suspect(&self, now: Instant) -> bool {
        let silent = self.last_heard + SUSPECT_AFTER <= now;
        self.path.as_deref().is_none_or(|path| silent && path.sent.is_unresponsive())
    }
}

/// Schedules a lost `run` for retransmission.
fn requeue(send: &mut [SendClass; Class::COUNT], recv: &mut [RecvClass; Class::COUNT], run: &Run) {
    match run {
        Run::Whole { class, .. } | Run::Piece { class, .. } => send[class.index()].on_lost(run),
        Run::Credit { class } => recv[class.index()].announce_again(),
    }
}
