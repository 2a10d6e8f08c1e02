//! Tracks sent packets: acknowledgements, loss detection and probe timeouts (RFC 9002).
//!
//! Packet numbers are consecutive, so sent packets are stored in a ring buffer indexed by number. A second ring records
//! the message data that each packet carried, which avoids an allocation per packet. If a packet exceeds the reordering
//! threshold ([`Sent::threshold`]) or the time threshold, so do all older packets. A single forward-moving cursor
//! therefore finds all losses.
//!
//! A packet that was declared lost stays for a while: if its acknowledgement comes after all, the loss was
//! spurious, the reordering threshold grows and the congestion window is restored.

use core::ops::{Range, RangeInclusive};
use std::collections::VecDeque;

use haystack_base::cache::prefetch_front;
use haystack_base::queue::Queue as _;
use haystack_base::time::{Duration, Instant};

use super::ranges::RangeSet;
use super::rtt::Rtt;
use super::send::Run;

/// Initial reordering threshold, in packets (RFC 9002, section 6.1.1).
const THRESHOLD_INITIAL: u64 = 3;
/// Maximum tracked packets, equal to the receiver's packet window (docs/internals/links.md#loss-recovery).
/// [`Sent::on_probe_timeout`] keeps a dead path below it.
pub(super) const TRACKED_MAX: usize = 16_384;
/// Packets that are no longer in flight are kept to detect spurious losses, until the ring reaches this length.
const SETTLED_MAX: usize = 1024;
/// Like [`SETTLED_MAX`], for packets older than [`LOST_KEPT`].
const SETTLED_OLD_MAX: usize = 64;
/// How long lost packets are remembered: the longest assumed packet delay (docs/internals/links.md#lifetime).
const LOST_KEPT: Duration = Duration::from_secs(10);
/// After this many consecutive probe timeouts, all packets in flight are declared lost. This bounds memory on a dead
/// path and frees the window for when it heals (RFC 9002, section 7.6).
const BLACKOUT_TIMEOUTS: u32 = 3;
/// The number of probe timeouts without backoff for a thin stream on a lossy path, like Linux's
/// `tcp_thin_linear_timeouts`. Such timeouts are mostly caused by random loss, so backing off would only raise tail
/// latency.
const LINEAR_TIMEOUTS: u32 = 6;
/// Maximum bytes in flight of a thin stream: four packets of the base MTU.
const THIN_BYTES: u64 = 4 * 1200;
/// Cap on the probe timeout's backoff, so that traffic resumes within about a second after a network partition heals
/// (docs/internals/links.md#loss-recovery).
const BACKOFF_MAX: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    /// Counts as in flight and awaits an ACK.
    InFlight,
    /// Not ack-eliciting, and never retransmitted.
    Passive,
    Acked,
    /// Declared lost by the packet or time threshold.
    Lost,
    /// Presumed lost after a probe timeout. A late ACK for it does not indicate reordering.
    Presumed,
}

/// One packet that was sent.
#[derive(Clone, Copy, Debug)]
struct Packet {
    sent_at: Instant,
    bytes: u32,
    /// Absolute index of the packet's first [`Run`].
    first_run: u64,
    runs: u16,
    state: State,
    app_limited: bool,
    /// One past the highest packet number that this packet's ACK frame acknowledged.
    acknowledges: u64,
    /// The delivery counters of [`Sent`] at send time, for rate sampling.
    delivered: u64,
    delivered_at: Instant,
    delivered_sent_at: Instant,
}

/// Describes a sent packet to [`Sent::push`].
#[derive(Clone, Copy, Debug)]
pub(super) struct Outgoing {
    /// Datagram size.
    pub(super) bytes: usize,
    /// Whether the packet is ack-eliciting; only such packets count as in flight.
    pub(super) eliciting: bool,
    /// One past the highest packet number that this packet's ACK frame acknowledges, or 0 if it has no ACK frame.
    pub(super) acknowledges: u64,
}

/// The result of processing an ACK.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Acked {
    /// Bytes taken out of flight.
    pub(super) bytes: u64,
    /// The newest in-flight packet that this ACK acknowledged.
    pub(super) newest: Option<Newest>,
    /// RTT of the largest packet number, if newly acknowledged, and whether that packet was ack-eliciting. If not, the
    /// ACK may have been delayed arbitrarily.
    pub(super) rtt: Option<(Duration, bool)>,
    /// Acknowledged packets that had been declared lost.
    pub(super) spurious: u64,
    /// The remote has received our ACKs for all packet numbers below this.
    pub(super) acknowledged_below: u64,
    /// Size of the largest newly acknowledged ack-eliciting packet.
    pub(super) longest: usize,
}

/// Measurements from the newest in-flight packet that an ACK acknowledged.
#[derive(Clone, Copy, Debug)]
pub(super) struct Newest {
    pub(super) sent_at: Instant,
    pub(super) app_limited: bool,
    /// The delivery rate in bytes per second since the packet was sent, if it can be measured.
    pub(super) delivery_rate: Option<u64>,
}

/// The packets declared lost in one pass.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Lost {
    /// The number of lost packets.
    pub(super) packets: u64,
    /// When the newest lost packet was sent.
    pub(super) newest: Option<Instant>,
    /// Total bytes lost.
    pub(super) bytes: u64,
    /// Size of the smallest lost packet, or 0.
    pub(super) shortest: usize,
}

/// An acknowledgement of a packet that was never sent: the other end is broken or lies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct NeverSent;

/// The sent packets of one association that may still be acknowledged.
#[derive(Debug, Default)]
pub(super) struct Sent {
    /// Number of the packet at the front of the ring.
    base: u64,
    packets: VecDeque<Packet>,
    runs: VecDeque<Run>,
    /// How many runs were taken off the front of `runs`.
    runs_base: u64,
    /// Packet numbers from `base` on that were acknowledged.
    acked: RangeSet,
    /// Packets below this number are no longer in flight.
    cursor: u64,
    largest_acked: Option<u64>,
    threshold: u64,
    /// The longest RTT of a spuriously lost packet. Raises the time threshold.
    reordering_delay: Duration,
    /// Losses since the last window reduction that have not proven spurious.
    lost_unproven: u64,
    in_flight: u64,
    eliciting_in_flight: u64,
    last_eliciting: Instant,
    loss_at: Option<Instant>,
    timeouts: u32,
    /// How many of `timeouts` did not back off.
    linear_timeouts: u32,
    delivered: u64,
    delivered_at: Instant,
    delivered_sent_at: Instant,
    /// Packets count as application-limited while `delivered` is below this.
    app_limited_until: u64,
}

impl Sent {
    pub(super) fn prefetch(&self) {
        prefetch_front(&self.packets);
        prefetch_front(&self.runs);
    }

    pub(super) fn new(now: Instant) -> Self {
        Self {
            threshold: THRESHOLD_INITIAL,
            last_eliciting: now,
            delivered_at: now,
            delivered_sent_at: now,
            ..Self::default()
        }
    }

    /// The number of the next packet.
    pub(super) fn next(&self) -> u64 {
        self.base + self.packets.len() as u64
    }

    /// Whether one more packet can be remembered.
    pub(super) fn has_room(&self) -> bool {
        self.packets.len() < TRACKED_MAX
            || self.packets.front().is_some_and(|first| first.state != State::InFlight)
    }

    /// Bytes in flight.
    pub(super) const fn in_flight(&self) -> u64 {
        self.in_flight
    }

    /// Whether any ack-eliciting packet is in flight.
    pub(super) const fn awaits(&self) -> bool {
        self.eliciting_in_flight > 0
    }

    /// Marks the sender as application-limited, so rate samples may underestimate the path.
    pub(super) const fn set_app_limited(&mut self) {
        self.app_limited_until = self.delivered + self.in_flight + 1;
    }

    /// Records a sent packet under the number [`Sent::next`]. `runs` describes the message data that it carried.
    #[inline(always)]
    pub(super) fn push(&mut self, now: Instant, packet: Outgoing, runs: &[Run]) {
        // Bounded memory: a packet that is not in flight can be forgotten, because its data is acknowledged or already
        // queued for retransmission. One in flight never is, since only its runs tell what to retransmit (PL1).
        while self.packets.len() >= SETTLED_OLD_MAX
            && let Some(first) = self.packets.front()
            && first.state != State::InFlight
            && (self.packets.len() >= SETTLED_MAX || first.sent_at + LOST_KEPT < now)
        {
            self.pop_front();
        }
        if self.in_flight == 0 {
            // Exclude idle time from the next rate sample.
            self.delivered_at = now;
            self.delivered_sent_at = now;
        }
        let state = if packet.eliciting { State::InFlight } else { State::Passive };
        if packet.eliciting {
            self.in_flight += packet.bytes as u64;
            self.eliciting_in_flight += 1;
            self.last_eliciting = now;
        }
        let first_run = self.runs_base + self.runs.len() as u64;
        runs.iter().for_each(|run| self.runs.push_back(*run));
        self.packets.push_back(Packet {
            sent_at: now,
            bytes: packet.bytes as u32,
            first_run,
            runs: runs.len() as u16,
            state,
            app_limited: self.delivered < self.app_limited_until,
            acknowledges: packet.acknowledges,
            delivered: self.delivered,
            delivered_at: self.delivered_at,
            delivered_sent_at: self.delivered_sent_at,
        });
    }

    /// Processes the ranges of an ACK frame, and calls `arrived` for every newly acknowledged run.
    ///
    /// # Errors
    /// If the ACK covers a packet that was never sent. The state is then unchanged.
    pub(super) fn on_ack(
        &mut self,
        now: Instant,
        largest: u64,
        ranges: impl Iterator<Item = RangeInclusive<u64>>,
        mut arrived: impl FnMut(&Run),
    ) -> Result<Acked, NeverSent> {
        // No range reaches above `largest`, so after this check no range can index past the end of the ring.
        if largest >= self.next() {
            return Err(NeverSent);
        }
        let mut result = Acked::default();
        let before = self.delivered;
        let newest = largest.checked_sub(self.base).filter(|_| self.largest_acked < Some(largest));
        if let Some(at) = newest {
            let packet = &self.packets[at as usize];
            result.rtt = Some((now.saturating_since(packet.sent_at), packet.state != State::Passive));
        }
        let mut newest_in_flight = None;
        for range in ranges {
            let range = (*range.start()).max(self.base)..*range.end() + 1;
            // Without loss, an ACK covers the oldest packets. They are retired below, so `acked` need not record them.
            let last = if range.start == self.base && self.acked.is_empty() {
                self.on_acked(now, range, &mut result, &mut arrived)
            } else {
                self.on_acked_around_gaps(now, range, &mut result, &mut arrived)
            };
            newest_in_flight = newest_in_flight.max(last);
        }
        result.newest = newest_in_flight.map(|number| self.measure(now, number));
        self.largest_acked = self.largest_acked.max(Some(largest));
        if self.delivered > before || result.spurious > 0 {
            // Only progress resets the backoff. An ACK that repeats old ranges does not show that packets get through
            // now.
            self.timeouts = 0;
            self.linear_timeouts = 0;
        }
        self.retire(now);
        Ok(result)
    }

    /// Takes a delivery rate sample from the newest acknowledged packet.
    fn measure(&mut self, now: Instant, number: u64) -> Newest {
        let packet = &self.packets[(number - self.base) as usize];
        // Use the longer interval, so that neither ACK compression nor send bursts inflate the rate.
        let arriving = now.nanos_since(packet.delivered_at);
        let leaving = packet.sent_at.nanos_since(packet.delivered_sent_at);
        let span = arriving.max(leaving);
        // Bounded by the bytes in flight, far below 2^34, so the product below fits.
        let bytes = self.delivered - packet.delivered;
        self.delivered_sent_at = self.delivered_sent_at.max(packet.sent_at);
        Newest {
            sent_at: packet.sent_at,
            app_limited: packet.app_limited,
            delivery_rate: (span > 0).then(|| bytes.saturating_mul(1_000_000_000) / span),
        }
    }

    /// Like [`Self::on_acked`], but skips the packets that earlier ACKs covered, and records `range` for later ACKs.
    #[inline(never)]
    fn on_acked_around_gaps(
        &mut self,
        now: Instant,
        range: Range<u64>,
        result: &mut Acked,
        arrived: &mut impl FnMut(&Run),
    ) -> Option<u64> {
        let mut acked = core::mem::take(&mut self.acked);
        let mut last = None;
        acked.insert(range, |fresh| last = last.max(self.on_acked(now, fresh, result, arrived)));
        self.acked = acked;
        last
    }

    /// Marks the packets `fresh` as acknowledged. Returns the last that was in flight.
    #[inline(always)]
    fn on_acked(
        &mut self,
        now: Instant,
        fresh: Range<u64>,
        result: &mut Acked,
        arrived: &mut impl FnMut(&Run),
    ) -> Option<u64> {
        let next = self.next();
        let mut last = None;
        for number in fresh {
            let at = (number - self.base) as usize;
            let packet = &mut self.packets[at];
            let state = core::mem::replace(&mut packet.state, State::Acked);
            result.acknowledged_below = result.acknowledged_below.max(packet.acknowledges);
            if matches!(state, State::InFlight | State::Lost | State::Presumed) {
                result.longest = result.longest.max(packet.bytes as usize);
            }
            match state {
                State::InFlight => {
                    self.in_flight -= u64::from(packet.bytes);
                    self.eliciting_in_flight -= 1;
                    result.bytes += u64::from(packet.bytes);
                    self.delivered += u64::from(packet.bytes);
                    self.delivered_at = now;
                    last = Some(number);
                }
                State::Lost | State::Presumed => {
                    result.spurious += 1;
                    self.delivered += u64::from(packet.bytes);
                    self.delivered_at = now;
                    if state == State::Lost {
                        let largest = self.largest_acked.unwrap_or_default();
                        let overtaken = largest.saturating_sub(number);
                        // Double the reordering threshold, since reordering grows with the window. Cap it at half the
                        // number of packets sent since this one, because above that the time threshold would fire first
                        // anyway.
                        let wanted = (self.threshold * 2).max(overtaken + 1);
                        self.threshold = self.threshold.max(wanted.min((next - number) / 2));
                        self.reordering_delay =
                            self.reordering_delay.max(now.saturating_since(packet.sent_at));
                    }
                }
                State::Passive => {}
                State::Acked => continue,
            }
            // This includes packets that were declared lost: their data did arrive, so a pending retransmission is
            // skipped.
            for run in self.runs_of(at) {
                arrived(&self.runs[run]);
            }
        }
        last
    }

    fn runs_of(&self, at: usize) -> Range<usize> {
        let packet = &self.packets[at];
        let first = (packet.first_run - self.runs_base) as usize;
        first..first + usize::from(packet.runs)
    }

    /// Whether [`Self::detect_loss`] has work: an ACK has overtaken a packet, or the loss timer is set.
    pub(super) fn may_have_losses(&self) -> bool {
        self.loss_at.is_some() || self.largest_acked.is_some_and(|largest| self.cursor < largest)
    }

    /// Detects lost packets, calls `missing` for each of their runs, and sets the loss timer.
    pub(super) fn detect_loss(&mut self, now: Instant, rtt: &Rtt, mut missing: impl FnMut(&Run)) -> Lost {
        let mut lost = Lost::default();
        self.loss_at = None;
        let Some(largest) = self.largest_acked else { return lost };
        // Spurious losses raise the time threshold, up to two RTTs.
        let delay = rtt.loss_delay().max(self.reordering_delay.min(2 * rtt.smoothed()));
        // Only a packet that a later one has overtaken is judged here; the probe timeout covers the rest. A wrong
        // verdict cannot duplicate a message, because the receiver discards the second copy by its sequence.
        while self.cursor < largest {
            let at = (self.cursor - self.base) as usize;
            let packet = self.packets[at];
            if packet.state == State::InFlight {
                let due = packet.sent_at + delay;
                if largest - self.cursor < self.threshold && due > now {
                    // Later packets are younger and closer to `largest`, so none of them is lost yet either.
                    self.loss_at = Some(due);
                    break;
                }
                self.lose(at, State::Lost, &mut lost, &mut missing);
            }
            self.cursor += 1;
        }
        self.lost_unproven += lost.packets;
        lost
    }

    fn lose(&mut self, at: usize, state: State, lost: &mut Lost, missing: &mut impl FnMut(&Run)) {
        let packet = &mut self.packets[at];
        packet.state = state;
        self.in_flight -= u64::from(packet.bytes);
        self.eliciting_in_flight -= 1;
        let bytes = packet.bytes as usize;
        lost.shortest = if lost.packets == 0 { bytes } else { lost.shortest.min(bytes) };
        lost.packets += 1;
        lost.bytes += bytes as u64;
        lost.newest = Some(packet.sent_at);
        // The data is retransmitted, never the packet. It gets a new packet number, so no nonce is reused and each ACK
        // identifies one transmission.
        let runs = self.runs_of(at);
        self.runs.range(runs).for_each(missing);
    }

    /// Handles a probe timeout: presumes the oldest packets lost, so that the probes retransmit their data. After
    /// [`BLACKOUT_TIMEOUTS`] in a row, presumes all lost. This is not a congestion signal.
    pub(super) fn on_probe_timeout(&mut self, is_lossy: bool, mut missing: impl FnMut(&Run)) -> Lost {
        /// Probes per timeout (docs/internals/links.md#loss-recovery).
        const PROBES: u64 = 2;
        self.timeouts = self.timeouts.saturating_add(1);
        self.linear_timeouts +=
            u32::from(is_lossy && self.in_flight <= THIN_BYTES && self.timeouts <= LINEAR_TIMEOUTS);
        let limit = if self.is_unresponsive() { u64::MAX } else { PROBES };
        let mut lost = Lost::default();
        while self.cursor < self.next() && lost.packets < limit {
            let at = (self.cursor - self.base) as usize;
            if self.packets[at].state == State::InFlight {
                self.lose(at, State::Presumed, &mut lost, &mut missing);
            }
            self.cursor += 1;
        }
        self.lost_unproven += lost.packets;
        self.loss_at = None;
        lost
    }

    /// Whether the path has been silent for so long that its congestion state is obsolete.
    pub(super) const fn is_blackout(&self) -> bool {
        self.timeouts - self.linear_timeouts >= BLACKOUT_TIMEOUTS
    }

    /// Whether several probes in a row went unanswered, with or without backoff.
    pub(super) const fn is_unresponsive(&self) -> bool {
        self.timeouts >= BLACKOUT_TIMEOUTS
    }

    /// Records that `spurious` packets were wrongly declared lost. Returns true once all losses since the
    /// last window reduction have proven spurious.
    pub(super) const fn all_spurious(&mut self, spurious: u64) -> bool {
        let before = self.lost_unproven;
        self.lost_unproven = before.saturating_sub(spurious);
        before > 0 && self.lost_unproven == 0
    }

    /// Records a new window reduction, which is undone only if its own losses prove spurious.
    pub(super) const fn begin_recovery(&mut self, lost: u64) {
        self.lost_unproven = lost;
    }

    /// When to call [`Sent::detect_loss`] next.
    pub(super) const fn loss_at(&self) -> Option<Instant> {
        self.loss_at
    }

    /// When to probe (RFC 9002, section 6.2).
    pub(super) fn probe_at(&self, rtt: &Rtt) -> Option<Instant> {
        // PL1: this timer runs for as long as anything is in flight, with no limit on retries. It recovers the last
        // packets of a burst, whose loss no later ACK reveals.
        self.awaits().then(|| self.last_eliciting + self.backed_off(rtt))
    }

    /// The probe timeout with its backoff.
    #[inline(always)]
    pub(super) fn backed_off(&self, rtt: &Rtt) -> Duration {
        let base = rtt.probe_timeout();
        if self.timeouts == 0 {
            return base;
        }
        (base * (1u32 << (self.timeouts - self.linear_timeouts).min(16))).min(BACKOFF_MAX.max(base))
    }

    /// Presumes all packets in flight lost, when the association ends or migrates.
    pub(super) fn lose_all(&mut self, mut missing: impl FnMut(&Run)) {
        let mut lost = Lost::default();
        for at in 0..self.packets.len() {
            if self.packets[at].state == State::InFlight {
                self.lose(at, State::Presumed, &mut lost, &mut missing);
            }
        }
        self.cursor = self.next();
    }

    /// Drops the oldest packets once an ACK for them no longer matters.
    fn retire(&mut self, now: Instant) {
        while let Some(packet) = self.packets.front() {
            let settled = match packet.state {
                State::Acked => true,
                State::InFlight => false,
                State::Lost | State::Presumed => packet.sent_at + LOST_KEPT < now,
                State::Passive => {
                    packet.sent_at + LOST_KEPT < now || self.largest_acked > Some(self.base + self.threshold)
                }
            };
            if !settled {
                return;
            }
            self.pop_front();
        }
    }

    #[inline(always)]
    fn pop_front(&mut self) {
        if let Some(packet) = self.packets.pop_oldest() {
            self.base += 1;
            self.cursor = self.cursor.max(self.base);
            for _ in 0..packet.runs {
                self.runs.pop_oldest();
            }
            self.runs_base += u64::from(packet.runs);
            self.acked.remove_below(self.base);
        }
    }

    pub(super) fn memory(&self) -> usize {
        self.packets.capacity() * size_of::<Packet>()
            + self.runs.capacity() * size_of::<Run>()
            + self.acked.memory()
    }

    /// Releases spare capacity.
    pub(super) fn tidy(&mut self) {
        let settled = |packet: &Packet| packet.state != State::InFlight;
        while self.packets.front().is_some_and(settled) {
            self.pop_front();
        }
        self.packets.shrink_to(0);
        self.runs.shrink_to(0);
        self.acked.shrink();
    }
}

#[cfg(test)]
mod tests;
