//! One association: keys, connection ids, packet numbers, and what is known of the path.

use core::fmt;
use core::num::NonZeroU32;
use std::net::SocketAddr;

use haystack_base::time::{Duration, Instant};

use super::config::Congestion;
use super::congestion::{AckSample, Controller, Pacer, controller};
use super::loss::{Acked, Outgoing, Sent};
use super::mtu::Mtu;
use super::recv::Received;
use super::rtt::{ACK_HOLD, LAZY_ACK_HOLD, Rtt};
use super::stats::LinkStats;
use crate::datagram::ConnectionId;
use crate::keys::{KeyId, ResetToken};
use crate::seal::Sealer;

/// Fair-loss messages that may leave in spite of a full congestion window, per second
/// (docs/internals/links.md#congestion-control).
const EXEMPT_PER_SECOND: u64 = 20;
/// The inbound loss rate (1 %) at which a path counts as lossy. Lossy paths send ACKs and probes sooner to recover
/// faster.
const LOSSY_PPM: u32 = 10_000;
/// Bytes that a batch leaves free in a datagram for the header, tag, frame header, a typical ACK and a credit.
const BESIDE_BATCH: usize = 96;
/// The initiator sets this bit in the responder's connection ID to start a new session, and clears it to resume the one
/// in the WELCOME. Every datagram carries it, so any datagram can complete the handshake.
const FRESH: u64 = 1;

/// A new remote address that awaits validation.
#[derive(Clone, Copy, Debug)]
pub(super) struct Candidate {
    pub(super) addr: SocketAddr,
    pub(super) challenge: [u8; 8],
    /// Bytes received from the address since the last challenge: the anti-amplification budget.
    pub(super) received: usize,
    /// Earliest time of the next challenge.
    pub(super) again_at: Instant,
}

/// The connection ID without the [`FRESH`] bit.
pub(super) const fn base_id(id: ConnectionId) -> ConnectionId {
    ConnectionId(id.0 & !FRESH)
}

/// Whether the connection ID signals a new session.
pub(super) const fn is_fresh(id: ConnectionId) -> bool {
    id.0 & FRESH != 0
}

/// The connection ID with the [`FRESH`] bit set.
pub(super) const fn fresh_id(id: ConnectionId) -> ConnectionId {
    ConnectionId(id.0 | FRESH)
}

/// What a handshake agreed on.
#[derive(Debug)]
pub(super) struct Agreed {
    pub(super) addr: SocketAddr,
    /// The key of the handshake, which `tx` and `rx` are derived from.
    pub(super) key: KeyId,
    pub(super) local_id: ConnectionId,
    /// The remote's connection ID as sent, including the [`FRESH`] bit.
    pub(super) remote_id: ConnectionId,
    pub(super) tx: Sealer,
    pub(super) rx: Sealer,
    pub(super) reset_token: Option<ResetToken>,
    /// The highest feature level that the remote has announced.
    pub(super) level: Option<NonZeroU32>,
}

/// An association and the state of its path.
pub(super) struct Path {
    pub(super) agreed: Agreed,
    pub(super) mtu: Mtu,
    pub(super) sent: Sent,
    pub(super) received: Received,
    /// Packets that failed authentication.
    pub(super) rejected: u64,
    /// The [`Path::key_usage`] at which the keys are checked next.
    pub(super) next_key_check: u64,
    pub(super) rtt: Rtt,
    pub(super) congestion: Box<dyn Controller>,
    pub(super) pacer: Pacer,
    /// When pacing allows the next packet.
    pub(super) held_until: Option<Instant>,
    /// Probe datagrams still to send after a probe timeout. They ignore the congestion window.
    pub(super) probes: u8,
    /// Whether a PING must be sent.
    pub(super) ping: bool,
    /// A new remote address under validation.
    pub(super) candidate: Option<Candidate>,
    /// When to send the next BLOCKED frame.
    pub(super) blocked_at: Option<Instant>,
    pub(super) blocked_for: u8,
    pub(super) blocked_due: bool,
    /// Whether this association has sent its GREASE frame.
    pub(super) greased: bool,
    /// Whether a client with lazy ACKs has sent its first ACK, which is not delayed.
    pub(super) has_acked: bool,
    /// Token bucket for fair-loss messages that bypass a full congestion window.
    exempt: u64,
    exempt_since: Instant,
}

impl fmt::Debug for Path {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Path").field("agreed", &self.agreed).field("rtt", &self.rtt).finish_non_exhaustive()
    }
}

impl Path {
    /// Creates a path with the initial RTT, MTU and congestion state.
    pub(super) fn new(now: Instant, agreed: Agreed, congestion: Congestion) -> Self {
        let mtu = Mtu::new(now, agreed.addr);
        Self {
            congestion: controller(congestion, mtu.get()),
            agreed,
            mtu,
            sent: Sent::new(now),
            received: Received::default(),
            rejected: 0,
            next_key_check: 0,
            rtt: Rtt::default(),
            pacer: Pacer::new(now),
            held_until: None,
            probes: 0,
            ping: false,
            candidate: None,
            blocked_at: None,
            blocked_for: 0,
            blocked_due: false,
            greased: false,
            has_acked: false,
            exempt: EXEMPT_PER_SECOND,
            exempt_since: now,
        }
    }

    /// Takes over the RTT, MTU, loss and congestion state of the previous association if the address is unchanged.
    pub(super) fn inherit(&mut self, earlier: Self) {
        if earlier.agreed.addr == self.agreed.addr {
            self.rtt = earlier.rtt;
            self.congestion = earlier.congestion;
            self.mtu = earlier.mtu.over_new_numbers();
            self.received.inherit_loss(&earlier.received);
        }
    }

    /// Migrates to `addr`. Resets the path estimates unless only the port changed (RFC 9000, section 9.4).
    pub(super) fn follow(&mut self, now: Instant, addr: SocketAddr, congestion: Congestion) {
        if addr.ip() != self.agreed.addr.ip() {
            self.rtt = Rtt::default();
            self.mtu = Mtu::new(now, addr);
            self.congestion = controller(congestion, self.mtu.get());
            self.pacer = Pacer::new(now);
        }
        self.agreed.addr = addr;
        // Repeat the ACK, because recent ACKs went to the old address and may be lost.
        self.received.report_again(now);
    }

    /// Appends a datagram that does not count as in flight. `write` supplies its frames.
    pub(super) fn put_alone(
        &mut self,
        now: Instant,
        out: &mut Vec<u8>,
        write: impl FnOnce(&mut Vec<u8>),
    ) -> Option<()> {
        if !self.sent.has_room() {
            return None;
        }
        let start = out.len();
        let draft = self.agreed.tx.start(out, self.agreed.remote_id, self.sent.next(), false).ok()?;
        write(out);
        self.agreed.tx.finish(out, draft);
        self.sent.push(now, Outgoing { bytes: out.len() - start, eliciting: false, acknowledges: 0 }, &[]);
        Some(())
    }

    /// Passes a reduced MTU on to congestion control.
    pub(super) fn on_narrowed(&mut self, stats: &mut LinkStats) {
        stats.paths_narrowed += 1;
        self.congestion.set_packet(self.mtu.get());
    }

    /// Maximum batch size that fits in one datagram.
    pub(super) fn batch_room(&self) -> usize {
        self.mtu.get() - BESIDE_BATCH
    }

    /// How long the client on this path delays its ACKs. Each end computes this from its own inbound loss rate. If the
    /// ends disagree, the only effect is that the daemon probes too early or too late.
    pub(super) fn client_ack_hold(&self) -> Duration {
        if self.is_lossy() { ACK_HOLD } else { LAZY_ACK_HOLD }
    }

    /// Whether the path loses packets, judged by the inbound direction.
    pub(super) fn is_lossy(&self) -> bool {
        self.received.loss_ppm() >= LOSSY_PPM
    }

    /// Whether the congestion window has room.
    pub(super) fn is_open(&self) -> bool {
        self.sent.in_flight() < self.congestion.window() && self.sent.has_room()
    }

    /// Whether pacing allows a packet to be sent now. If not, sets `held_until`. Pacing applies only once a full burst
    /// is in flight, so an isolated message never waits for a timer.
    pub(super) fn is_in_pace(&mut self, now: Instant) -> bool {
        self.held_until = None;
        let burst = self.congestion.burst();
        if self.sent.in_flight() < burst {
            return true;
        }
        let rate = self.congestion.pacing_rate(self.rtt.smoothed());
        self.held_until = self.pacer.held_until(now, rate, burst);
        self.held_until.is_none()
    }

    /// Charges an ack-eliciting packet to the pacer.
    pub(super) fn on_paced(&mut self, now: Instant, bytes: usize) {
        if self.sent.in_flight() == bytes as u64 {
            // No earlier packet is in flight, so none can be waiting in a queue on the path.
            return self.pacer.restart(now, bytes);
        }
        let rate = self.congestion.pacing_rate(self.rtt.smoothed());
        self.pacer.on_sent(now, bytes, rate);
    }

    /// Whether a fair-loss message may go in spite of a full window.
    pub(super) fn may_exempt(&mut self, now: Instant) -> bool {
        let earned = now.saturating_since(self.exempt_since).as_millis() as u64 * EXEMPT_PER_SECOND / 1000;
        if earned > 0 {
            self.exempt = (self.exempt + earned).min(EXEMPT_PER_SECOND);
            self.exempt_since = now;
        }
        self.exempt > 0
    }

    /// Consumes a token for a datagram that bypassed the congestion window.
    pub(super) const fn on_exempted(&mut self) {
        self.exempt = self.exempt.saturating_sub(1);
    }

    /// When [`Path::may_exempt`] turns true.
    pub(super) fn exempt_at(&self) -> Instant {
        self.exempt_since + Duration::from_millis(1000 / EXEMPT_PER_SECOND)
    }

    /// Updates the RTT estimate and congestion control from an ACK.
    pub(super) fn on_acked(&mut self, now: Instant, acked: &Acked, delay: Duration, in_flight: u64) {
        match acked.rtt {
            Some((rtt, true)) => self.rtt.sample(rtt, delay),
            Some((rtt, false)) if delay < rtt => self.rtt.sample(rtt - delay, Duration::ZERO),
            _ => {}
        }
        self.received.on_known(acked.acknowledged_below);
        if let Some(newest) = acked.newest {
            self.congestion.on_ack(&AckSample {
                now,
                acked: acked.bytes,
                in_flight,
                largest_sent_at: newest.sent_at,
                app_limited: newest.app_limited,
                rtt: acked.rtt.map(|(rtt, _)| rtt),
                rate: newest.delivery_rate,
            });
        }
        if acked.spurious > 0 && self.sent.all_spurious(acked.spurious) {
            self.congestion.on_spurious();
        }
    }
}
