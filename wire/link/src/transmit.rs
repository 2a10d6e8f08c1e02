//! Writing a link's next datagram: acknowledgement, credits, fair-loss messages, class 0, then classes 1 to 3 in
//! deficit round robin.

use std::net::SocketAddr;

use haystack_base::time::{Duration, Instant};

use super::config::MTU_ANY;
use super::loss::Outgoing;
use super::path::Path;
use super::send::{Filled, Run};
use super::session::{Context, Link};
use crate::frame::{Class, Extent, Frame, datagram_len, put_ack, put_datagram, strip_last_length};

/// The deficit round robin quantum of each class, in bytes. Classes 1 to 3 share bandwidth in the ratio 8:3:1
/// (docs/internals/links.md#flow-control).
const QUANTUM_BYTES: [i32; Class::COUNT] = [0, 8 << 10, 3 << 10, 1 << 10];
/// After this much silence, a PING accompanies fair-loss messages. A restart of the remote would otherwise go
/// unnoticed.
const SILENCE: Duration = Duration::from_secs(1);
/// The last frame of a datagram needs no length field. The field is removed only from frames up to this size, because
/// shifting a larger payload costs more than the two saved bytes are worth.
const STRIP_MAX_BYTES: usize = 512;

/// The first GREASE frame type. Receivers skip unknown even types from here on.
const GREASE_FIRST: u8 = 0x40;
/// Number of GREASE frame types.
const GREASE_KINDS: u64 = 96;

/// The last frame of a datagram, if that has a payload.
#[derive(Clone, Copy)]
struct Last {
    /// Offset of the frame in the output buffer.
    frame: usize,
    /// The frame's payload length in bytes.
    payload: usize,
}

/// Bit sets of the classes that have queued data.
#[derive(Clone, Copy, Default)]
struct Demand {
    /// Classes that can send now.
    ready: u8,
    /// Classes that wait for credit.
    blocked: u8,
}

/// The kinds of frame that the next datagram may carry.
struct SendPlan {
    /// Bit set of the classes that may send messages, as in [`Demand`].
    messages: u8,
    datagrams: bool,
    exempt: bool,
    control: bool,
    probe: bool,
    /// Whether to add a PING frame, which makes the datagram ack-eliciting.
    ping: bool,
}

impl SendPlan {
    const fn any(&self) -> bool {
        self.messages != 0 || self.datagrams || self.control || self.probe
    }
}

impl Link {
    /// Appends the link's next datagram to `out`. Returns its destination and whether the link may have more to send,
    /// or `None` if there is nothing to send.
    pub(super) fn transmit(
        &mut self,
        now: Instant,
        out: &mut Vec<u8>,
        context: &mut Context<'_>,
    ) -> Option<(SocketAddr, bool)> {
        if self.pads_first
            && let Some(addr) = self.put_padded(now, out)
        {
            return Some((addr, true));
        }
        let plan = self.plan(now)?;
        let path = self.path.as_deref_mut()?;
        // Check that the packet ring has room before recording an MTU probe. Otherwise the probe would not be sent, and
        // the ACK of the next packet, which reuses its number, would wrongly confirm the larger MTU.
        if path.mtu.is_wanted()
            && path.sent.has_room()
            && let Some(bytes) = path.mtu.probe(now, path.sent.backed_off(&path.rtt), path.sent.next())
        {
            context.stats.mtu_probes += 1;
            return Some((put_probe(path, now, bytes, out)?, true));
        }
        // After a probe timeout, use the base MTU, since the path MTU may have shrunk.
        let start = out.len();
        let base_room = start + path.mtu.base() - path.agreed.tx.trailer();
        let room = if plan.probe { base_room } else { start + path.mtu.get() - path.agreed.tx.trailer() };
        let number = path.sent.next();
        let draft = path.agreed.tx.start(out, path.agreed.remote_id, number, plan.probe).ok()?;
        let frames_start = draft.frames_start();
        context.runs.clear();
        let acknowledges = put_acknowledgement(path, now, out, room);
        let acks_end = out.len();
        let mut eliciting = (plan.ping || plan.control) && self.put_control(plan.ping, out, context.runs);
        let mut last_payload = None;
        let mut full = false;
        if plan.datagrams {
            // Stay within the base MTU. Lost fair-loss messages go unnoticed, so they would never reveal that the path
            // MTU has shrunk.
            (last_payload, full) = self.put_datagrams(out, base_room);
            if last_payload.is_some() && plan.exempt {
                self.path.as_deref_mut()?.on_exempted();
            }
        }
        if plan.messages != 0 && !full {
            let datagram = room - frames_start;
            let runs = &mut *context.runs;
            last_payload = self.put_messages(plan.messages, out, room, datagram, runs).or(last_payload);
        }
        if out.len() == frames_start {
            // No frame was written, because the data queued for retransmission has since been acknowledged.
            out.truncate(start);
            return None;
        }
        let left = self.demand();
        let path = self.path.as_deref_mut()?;
        if plan.messages != 0 && left.ready != 0 {
            path.mtu.want();
        }
        eliciting |= !context.runs.is_empty();
        path.probes = path.probes.saturating_sub(1);
        if let Some(last) = last_payload
            && out.len() - last.frame <= STRIP_MAX_BYTES
        {
            strip_last_length(out, last.frame, last.payload);
        }
        if out.len() == acks_end {
            context.stats.ack_only_out += 1;
        }
        path.agreed.tx.finish(out, draft);
        let bytes = out.len() - start;
        self.bytes_out += bytes as u64;
        path.sent.push(now, Outgoing { bytes, eliciting, acknowledges }, context.runs);
        if eliciting {
            path.on_paced(now, bytes);
        }
        let more = left.ready | left.blocked != 0 || path.probes > 0 || !self.datagrams.is_empty();
        if !more && path.is_open() {
            path.sent.set_app_limited();
        }
        Some((path.agreed.addr, more))
    }

    #[cold]
    fn put_padded(&mut self, now: Instant, out: &mut Vec<u8>) -> Option<SocketAddr> {
        self.pads_first = false;
        let message = self.datagrams.pop_front()?;
        let path = self.path.as_deref_mut()?;
        let frames_end = out.len() + MTU_ANY - path.agreed.tx.trailer();
        path.put_alone(now, out, |out| {
            put_datagram(out, &message, Extent::Delimited);
            pad(out, frames_end);
        })?;
        self.bytes_out += MTU_ANY as u64;
        Some(path.agreed.addr)
    }

    #[inline(always)]
    fn demand(&self) -> Demand {
        let mut demand = Demand::default();
        let mut queued = self.classes_where(|class| !self.send[class].is_idle());
        while queued != 0 {
            let at = queued.trailing_zeros() as usize;
            let is_blocked = self.send[at].is_blocked();
            demand.ready |= u8::from(!is_blocked || self.send[at].has_lost()) << at;
            demand.blocked |= u8::from(is_blocked) << at;
            queued &= !(1 << at);
        }
        demand
    }

    /// Decides what the next datagram may carry. `None` if there is nothing to send.
    fn plan(&mut self, now: Instant) -> Option<SendPlan> {
        let Demand { ready, blocked } = self.demand();
        let announces = self.classes_where(|class| self.recv[class].wants_announcement()) != 0;
        let path = self.path.as_deref_mut()?;
        let open = path.is_open();
        let probe = path.probes > 0 && path.sent.has_room();
        path.held_until = None;
        if open && ready == 0 {
            path.sent.set_app_limited();
        }
        // Only messages are paced. ACKs, credits and heartbeats are small and latency-sensitive.
        let may = ready != 0 && (probe || open && path.is_in_pace(now));
        if blocked == 0 {
            path.blocked_at = None;
            path.blocked_for = 0;
            path.blocked_due = false;
        } else if path.blocked_at.is_none() {
            path.blocked_at = Some(now + path.rtt.probe_timeout());
        }
        let waiting = !self.datagrams.is_empty();
        let datagrams = waiting && (open || path.may_exempt(now));
        let silent = datagrams && self.last_heard + SILENCE < now && !path.sent.awaits();
        let plan = SendPlan {
            messages: if may { ready } else { 0 },
            datagrams,
            exempt: !open,
            ping: path.ping || probe || silent,
            control: path.ping || path.blocked_due || announces,
            probe,
        };
        (plan.any() || path.received.wants_datagram(now)).then_some(plan)
    }

    /// Appends PING, CREDIT and BLOCKED frames. Returns whether any was written; all are ack-eliciting.
    #[inline(never)]
    fn put_control(&mut self, ping: bool, out: &mut Vec<u8>, runs: &mut Vec<Run>) -> bool {
        let classes = self.classes();
        let Some(path) = self.path.as_deref_mut() else { return false };
        let start = out.len();
        if ping {
            Frame::Ping.encode(out);
            path.ping = false;
        }
        for class in Class::ALL[classes].iter().copied() {
            let recv = &mut self.recv[class.index()];
            if recv.wants_announcement() {
                let credit = recv.announcement();
                Frame::Credit { class, bytes: credit.bytes, messages: credit.messages }.encode(out);
                runs.push(Run::Credit { class });
            }
            if path.blocked_due && self.send[class.index()].is_blocked() {
                Frame::Blocked { class }.encode(out);
            }
        }
        path.blocked_due = false;
        let any = out.len() > start;
        if any && !core::mem::replace(&mut path.greased, true) {
            // Send one unknown (GREASE) frame per association, to keep exercising the code that skips future frame
            // types.
            let kind = GREASE_FIRST + 2 * (path.agreed.remote_id.0 % GREASE_KINDS) as u8;
            Frame::Unknown { kind, body: &[] }.encode(out);
        }
        any
    }

    /// Appends fair-loss messages, oldest first. Returns the last frame and whether the datagram is full.
    #[inline(never)]
    fn put_datagrams(&mut self, out: &mut Vec<u8>, room: usize) -> (Option<Last>, bool) {
        let mut last = None;
        while let Some(message) = self.datagrams.front() {
            let space = room - out.len();
            let delimited = datagram_len(message.len(), Extent::Delimited) <= space;
            if !delimited && datagram_len(message.len(), Extent::Rest) > space {
                break;
            }
            last = Some(Last { frame: out.len(), payload: message.len() });
            put_datagram(out, message, if delimited { Extent::Delimited } else { Extent::Rest });
            self.datagrams.pop_front();
            if !delimited {
                return (last, true);
            }
        }
        (last, false)
    }

    /// Appends messages of the `ready` classes and returns the last frame.
    fn put_messages(
        &mut self,
        mut ready: u8,
        out: &mut Vec<u8>,
        room: usize,
        datagram: usize,
        runs: &mut Vec<Run>,
    ) -> Option<Last> {
        let mut last = None;
        // Class 0 has strict priority, and a single ready class needs no round robin.
        while ready & 1 != 0 || ready.is_power_of_two() {
            let class = ready.trailing_zeros();
            let frame = out.len();
            match self.send[class as usize].fill(out, room - frame, datagram, runs) {
                Filled::Frame { full, payload } => {
                    last = Some(Last { frame, payload });
                    if full {
                        return last;
                    }
                    ready &= !(u8::from(self.send[class as usize].is_idle()) << class);
                }
                Filled::NoRoom => return last,
                Filled::Nothing => ready &= !(1 << class),
            }
        }
        while ready != 0 {
            let class = usize::from(self.turn.class);
            if self.turn.fresh {
                self.turn.deficit[class] += QUANTUM_BYTES[class];
                self.turn.fresh = false;
            }
            if ready & 1 << class == 0 {
                // An idle class does not accumulate its quantum.
                self.turn.deficit[class] = self.turn.deficit[class].min(0);
            }
            while self.turn.deficit[class] > 0 {
                let frame = out.len();
                match self.send[class].fill(out, room - frame, datagram, runs) {
                    Filled::Frame { full, payload } => {
                        last = Some(Last { frame, payload });
                        self.turn.deficit[class] -= (out.len() - frame) as i32;
                        if full {
                            return last;
                        }
                    }
                    Filled::NoRoom => return last,
                    Filled::Nothing => {
                        self.turn.deficit[class] = 0;
                        ready &= !(1 << class);
                    }
                }
            }
            self.turn.class = (class % (Class::COUNT - 1) + 1) as u8;
            self.turn.fresh = true;
        }
        last
    }
}

/// Appends an MTU probe: a PING padded to `bytes`.
#[inline(never)]
fn put_probe(path: &mut Path, now: Instant, bytes: usize, out: &mut Vec<u8>) -> Option<SocketAddr> {
    let frames_end = out.len() + bytes - path.agreed.tx.trailer();
    path.put_alone(now, out, |out| {
        Frame::Ping.encode(out);
        pad(out, frames_end);
    })?;
    Some(path.agreed.addr)
}

fn pad(out: &mut Vec<u8>, end: usize) {
    while out.len() < end {
        Frame::Pad.encode(out);
    }
}

/// Appends an ACK if new packets have arrived. Returns the highest acknowledged number plus 1, or 0.
fn put_acknowledgement(path: &mut Path, now: Instant, out: &mut Vec<u8>, room: usize) -> u64 {
    if !path.received.has_news() {
        return 0;
    }
    let delay = path.received.delay_us(now);
    let space = room - out.len();
    if put_ack(out, space, delay, path.received.ranges()) == 0 {
        return 0;
    }
    path.received.on_reported();
    path.received.next()
}
