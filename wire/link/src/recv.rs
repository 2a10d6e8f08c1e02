//! Tracks received packet numbers and decides when to acknowledge them.
//!
//! All frames except PAD, ACK, CLOSE and DGRAM elicit an ACK. The receiver normally delays the ACK by 5 ms (25 ms in
//! clients). It sends the ACK at once after a gap in the packet numbers, on the sender's request, or when two full or ten
//! small packets are unacknowledged.
//!
//! The receiver drops duplicates, and packets that are older than its window of packet numbers.

use core::ops::RangeInclusive;

use haystack_base::time::{Duration, Instant};

use super::ranges::RangeSet;

/// Size of the duplicate detection window. Packets this far below the highest received number are dropped without
/// processing (docs/internals/links.md#loss-recovery).
const WINDOW: u64 = 16_384;
/// Maximum tracked gaps. A packet reordered past more gaps is dropped as stale, and its data is retransmitted.
const RANGES_MAX: usize = 256;
/// Maximum tracked gaps on an idle link, where missing data has long been retransmitted.
const RANGES_IDLE_MAX: usize = 8;
/// Unacknowledged frame bytes that trigger an immediate ACK: just under two full packets (RFC 9000, section 13.2.2).
const ELICITING_BYTES: usize = 2_000;
/// The number of unacknowledged small packets that triggers an immediate ACK. Replies usually carry the ACK anyway. If
/// every second packet were acknowledged, ACKs would make up a third of all datagrams when there are many clients.
const ELICITING_MAX: u32 = 10;
/// Each packet has weight 1/128 in the moving average of inbound loss.
const LOSS_SHIFT: u32 = 7;
/// A larger gap in packet numbers counts as a path reset rather than as loss.
const LOSS_JUMP_MAX: u64 = 64;

/// Why a packet is dropped without processing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stale {
    /// The packet was already received.
    Duplicate,
    /// The packet is below the duplicate detection window.
    Old,
}

/// Packet numbers received on one association.
#[derive(Debug, Default)]
pub(super) struct Received {
    numbers: RangeSet,
    /// Packet numbers below this are stale.
    edge: u64,
    /// Highest number received plus 1.
    next: u64,
    largest_at: Instant,
    /// Whether packets have arrived since the last ACK was sent.
    unreported: bool,
    eliciting: u32,
    /// Frame bytes in unacknowledged ack-eliciting packets.
    eliciting_bytes: usize,
    /// Whether an ACK must be sent now, even in a datagram of its own.
    urgent: bool,
    due: Option<Instant>,
    /// The remote has received our ACKs for all packet numbers below this.
    known_below: u64,
    /// Inbound loss rate as a fixed-point fraction, where `u32::MAX` is 100 %.
    loss: u32,
}

impl Received {
    /// Returns why packet `number` must be dropped, or `None` if it is new.
    pub(super) fn stale(&self, number: u64) -> Option<Stale> {
        // Below the edge, a new packet cannot be told from a duplicate, so both are dropped. That loses no reliable
        // message: a dropped packet is not acknowledged, so its data is retransmitted under a new number.
        if number < self.edge {
            Some(Stale::Old)
        } else if number < self.next && self.numbers.contains(number) {
            Some(Stale::Duplicate)
        } else {
            None
        }
    }

    /// Records a new authenticated packet. Returns whether it has the highest number so far. Only such a packet proves
    /// that the remote is alive.
    pub(super) fn note(&mut self, now: Instant, number: u64) -> bool {
        let newest = number >= self.next;
        if newest {
            self.measure_loss(number - self.next);
            if number > self.next {
                // A gap suggests a loss. Report it at once, so that the sender can retransmit without waiting for a
                // timer.
                self.urgent |= self.next > 0;
            }
            self.next = number + 1;
            self.largest_at = now;
        } else {
            // A late packet fills a gap. Acknowledge it at once, so that the sender does not declare it lost.
            self.urgent = true;
            self.loss = self.loss.saturating_sub(u32::MAX >> LOSS_SHIFT);
        }
        self.numbers.insert(number..number + 1, |_| ());
        // Bounded memory: old numbers are forgotten, but only by raising the edge above them, so a forgotten packet is
        // never accepted again.
        self.edge = self.edge.max(self.next.saturating_sub(WINDOW));
        while self.numbers.len() > RANGES_MAX {
            self.edge = self.numbers.pop_first().map_or(self.edge, |end| self.edge.max(end));
        }
        self.numbers.remove_below(self.edge);
        self.unreported = true;
        newest
    }

    fn measure_loss(&mut self, missing: u64) {
        let step = |rate: u32| rate - (rate >> LOSS_SHIFT);
        if missing <= LOSS_JUMP_MAX {
            for _ in 0..missing {
                self.loss = step(self.loss) + (u32::MAX >> LOSS_SHIFT);
            }
        }
        self.loss = step(self.loss);
    }

    /// The inbound loss rate, in parts per million.
    pub(super) fn loss_ppm(&self) -> u32 {
        ((u64::from(self.loss) * 1_000_000) >> 32) as u32
    }

    /// Carries over the loss estimate of an earlier association on the same path.
    pub(super) const fn inherit_loss(&mut self, earlier: &Self) {
        self.loss = earlier.loss;
    }

    /// Schedules an ACK within `hold` for an ack-eliciting packet with `bytes` of frames.
    #[inline(always)]
    pub(super) fn elicit(&mut self, now: Instant, hold: Duration, bytes: usize) {
        self.eliciting += 1;
        self.eliciting_bytes += bytes;
        self.urgent |= hold.is_zero()
            || self.eliciting >= ELICITING_MAX
            || self.eliciting > 1 && self.eliciting_bytes >= ELICITING_BYTES;
        // The first deadline stands, so a steady trickle of packets cannot postpone the ACK.
        self.due.get_or_insert(now + hold);
    }

    /// Whether an ACK must be sent now, even if there is no other data to send.
    pub(super) fn wants_datagram(&self, now: Instant) -> bool {
        self.eliciting > 0 && (self.urgent || self.due.is_some_and(|due| due <= now))
    }

    /// Whether there are unacknowledged packets, so that an outgoing datagram should piggyback an ACK.
    pub(super) const fn has_news(&self) -> bool {
        self.unreported
    }

    /// The deadline of the delayed ACK.
    pub(super) const fn due(&self) -> Option<Instant> {
        self.due
    }

    /// Highest number received plus 1.
    pub(super) const fn next(&self) -> u64 {
        self.next
    }

    /// How long the highest packet has waited for its acknowledgement, in microseconds.
    pub(super) fn delay_us(&self, now: Instant) -> u64 {
        now.nanos_since(self.largest_at) / 1000
    }

    /// The ranges to acknowledge, highest first, omitting those whose ACK the remote has received.
    pub(super) fn ranges(&self) -> impl Iterator<Item = RangeInclusive<u64>> + '_ {
        // ACKs are not retransmitted. Instead, later ACKs repeat a range until the remote has acknowledged a packet
        // that carried it. Omitting a range is always safe: at worst its data is sent again.
        let known = self.known_below;
        self.numbers
            .iter()
            .rev()
            .enumerate()
            .take_while(move |(at, range)| *at == 0 || range.end > known)
            .map(|(_, range)| range.start..=range.end - 1)
    }

    /// Clears the pending ACK state after an ACK frame has been written.
    pub(super) fn on_reported(&mut self) {
        self.unreported = false;
        self.eliciting = 0;
        self.eliciting_bytes = 0;
        self.urgent = false;
        self.due = None;
    }

    /// Schedules an immediate ACK because recent ones were lost.
    pub(super) fn report_again(&mut self, now: Instant) {
        self.unreported = true;
        self.eliciting = self.eliciting.max(1);
        self.urgent = true;
        self.due.get_or_insert(now);
    }

    /// Records that the remote has received our ACKs for all packet numbers below `below`.
    pub(super) fn on_known(&mut self, below: u64) {
        self.known_below = self.known_below.max(below);
    }

    pub(super) fn memory(&self) -> usize {
        self.numbers.memory()
    }

    /// Releases spare capacity.
    pub(super) fn tidy(&mut self) {
        while self.numbers.len() > RANGES_IDLE_MAX {
            self.edge = self.numbers.pop_first().map_or(self.edge, |end| self.edge.max(end));
        }
        self.numbers.shrink();
    }
}

#[cfg(test)]
mod tests {
    use haystack_base::time::Duration;

    use super::*;
    use crate::rtt::ACK_HOLD;

    fn noted(numbers: impl IntoIterator<Item = u64>) -> Received {
        let mut received = Received::default();
        for number in numbers {
            assert_eq!(received.stale(number), None, "{number}");
            received.note(Instant::ZERO, number);
        }
        received
    }

    #[test]
    fn duplicate_and_below_window_packets_are_stale() {
        let received = noted([0, 1, 5, 3, 20_000]);
        for (number, expected) in [
            (3, Some(Stale::Old)),
            (4, Some(Stale::Old)),
            (20_000, Some(Stale::Duplicate)),
            (20_001 - WINDOW - 1, Some(Stale::Old)),
            (20_001 - WINDOW, None),
            (19_999, None),
        ] {
            assert_eq!(received.stale(number), expected, "{number}");
        }
    }

    #[test]
    fn only_a_new_highest_packet_proves_liveness() {
        let mut received = noted([4]);
        assert!(!received.note(Instant::ZERO, 3));
        assert!(received.note(Instant::ZERO, 5));
    }

    #[test]
    fn number_of_tracked_gaps_is_bounded() {
        let received = noted((0..2 * RANGES_MAX as u64).map(|at| 2 * at));
        assert_eq!(received.numbers.len(), RANGES_MAX);
        assert_eq!(received.stale(1), Some(Stale::Old));
        assert_eq!(received.stale(2 * RANGES_MAX as u64 + 1), None);
    }

    #[test]
    fn ack_is_immediate_after_two_large_packets_or_a_gap() {
        let now = Instant::ZERO;
        let mut received = noted([0]);
        received.elicit(now, ACK_HOLD, 1_400);
        assert!(!received.wants_datagram(now) && received.has_news());
        assert!(received.wants_datagram(now + Duration::from_millis(5)));
        received.note(now, 1);
        received.elicit(now, ACK_HOLD, 1_400);
        assert!(received.wants_datagram(now));
        received.on_reported();
        assert!(!received.wants_datagram(now + Duration::from_secs(1)) && !received.has_news());
        received.note(now, 3);
        received.elicit(now, ACK_HOLD, 100);
        assert!(received.wants_datagram(now), "a gap");
        assert_eq!(received.ranges().collect::<Vec<_>>(), [3..=3, 0..=1]);
        received.on_known(3);
        assert!(received.ranges().eq(core::iter::once(3..=3)));
        received.on_reported();
        let mut short = 0;
        while !received.wants_datagram(now) {
            short += 1;
            received.elicit(now, ACK_HOLD, 100);
        }
        assert_eq!(short, ELICITING_MAX);
    }

    #[test]
    fn loss_is_measured_from_gaps_and_silence_does_not_raise_it() {
        let received = noted((0..10_000).filter(|number| number % 10 != 3));
        assert!((80_000..120_000).contains(&received.loss_ppm()), "{}", received.loss_ppm());
        let received = noted([0, 1, 2, 1_000_000]);
        assert_eq!(received.loss_ppm(), 0);
    }
}
