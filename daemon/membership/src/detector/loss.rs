//! Estimates a peer's heartbeat loss, and how many consecutive losses to tolerate.
//!
//! Integers only: the timeouts of a simulated run are the same on every machine.

/// Heartbeats in the measurement window, about 51 s. At 30 % loss the standard error is two percentage points, which
/// changes the timeout by less than 0.2 s.
const WINDOW: u32 = WORDS as u32 * 64;
/// The window size in 64-bit words.
const WORDS: usize = 8;
/// The initial estimate, as a number of assumed heartbeats and their loss rate in ppm. Each real heartbeat replaces an
/// assumed one. This dampens the effect of an early loss, and prevents false suspicions before loss is measured.
const PRESUMED: (u32, u32) = (32, 100_000);
/// Heartbeats in the short window, about 6 s, which detects the onset of loss quickly.
const RECENT: u32 = 64;
/// The longest sequence gap that counts as loss: 10 s of heartbeats. A longer gap is an outage or invalid.
const GAP_LIMIT: u64 = 100;

/// Minimum number of consecutive losses before a suspicion.
pub(super) const ROW_MIN: u32 = 5;
/// Maximum number of consecutive losses before a suspicion.
pub(super) const ROW_MAX: u32 = 20;
/// The highest loss rate, in ppm, at which n = 5, 6, ... consecutive independent losses occur only once a year:
/// e^(-ln(7 * 3.15e7) / n). The factor 7 is the number of possible burst starts per second at 30 % loss.
const ROW_LOSS_PPM: [u32; (ROW_MAX - ROW_MIN) as usize] = [
    21_444, 40_684, 64_281, 90_588, 118_291, 146_439, 174_384, 201_704, 228_138, 253_537, 277_825, 300_979,
    323_006, 343_935, 363_808,
];

/// A heartbeat's order relative to those already received.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Arrival {
    /// The heartbeat has the highest sequence number so far.
    Newest {
        /// Whether the heartbeat follows a gap that does not count as loss.
        excused: bool,
    },
    /// The heartbeat is reordered or a duplicate.
    Old,
}

/// Which of a peer's latest heartbeats arrived.
#[derive(Clone, Debug, Default)]
pub(super) struct Loss {
    /// A bit per heartbeat, set for those that arrived; the newest is the lowest bit of the first word.
    bits: [u64; WORDS],
    /// The number of valid bits in `bits`.
    len: u32,
    /// The newest and oldest sequence numbers of the range that `bits` covers contiguously.
    known: Option<(u64, u64)>,
}

impl Loss {
    /// Resets the sequence after a peer restart, keeping the loss estimate.
    pub(super) fn restart(&mut self) {
        self.known = None;
    }

    /// Records a heartbeat. If `excused`, a preceding gap does not count as loss.
    pub(super) fn arrive(&mut self, sequence: u64, excused: bool) -> Arrival {
        let Some((newest, base)) = self.known else {
            self.known = Some((sequence, sequence));
            self.push(0);
            return Arrival::Newest { excused: false };
        };
        if sequence <= newest {
            let back = newest - sequence;
            if sequence >= base && back < u64::from(self.len) {
                self.bits[(back / 64) as usize] |= 1 << (back % 64);
            }
            return Arrival::Old;
        }
        let gap = sequence - newest - 1;
        let excused = gap > 0 && (excused || gap > GAP_LIMIT);
        let (base, lost) = if excused { (sequence, 0) } else { (base, gap as u32) };
        self.known = Some((sequence, base));
        self.push(lost);
        Arrival::Newest { excused }
    }

    /// Appends `lost` missing heartbeats and one that arrived.
    fn push(&mut self, lost: u32) {
        let by = lost as usize + 1;
        let words = by / 64;
        let bits = by % 64;
        let old = self.bits;
        let word = |at: usize| at.checked_sub(words).map_or(0, |from| old[from]);
        for (at, new) in self.bits.iter_mut().enumerate() {
            let carried = if bits > 0 && at > 0 { word(at - 1) >> (64 - bits) } else { 0 };
            *new = word(at) << bits | carried;
        }
        self.bits[0] |= 1;
        self.len = (self.len + lost + 1).min(WINDOW);
    }

    /// The loss in ppm: the greater of the whole window's rate and the recent rate minus two standard deviations.
    pub(super) fn ppm(&self) -> u32 {
        let lost = self.len - self.bits.iter().map(|word| word.count_ones()).sum::<u32>();
        let (presumed, their_loss) = PRESUMED;
        let all =
            (lost * 1_000_000 + presumed.saturating_sub(self.len) * their_loss) / self.len.max(presumed);
        if self.len <= RECENT {
            return all;
        }
        let missing = self.bits[0].count_zeros();
        let doubt = (missing * (RECENT - missing) / (RECENT / 4)).isqrt();
        all.max(missing.saturating_sub(doubt) * 1_000_000 / RECENT)
    }

    /// The number of consecutive lost heartbeats that triggers a suspicion.
    pub(super) fn row(&self) -> u32 {
        let ppm = self.ppm();
        ROW_MIN + ROW_LOSS_PPM.iter().filter(|most| **most < ppm).count() as u32
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use haystack_wire::rng::Rng;

    fn feed(loss: &mut Loss, rng: &mut Rng, from: u64, count: u64, p: f64) {
        for sequence in from..from + count {
            if !rng.chance(p) {
                loss.arrive(sequence, false);
            }
        }
    }

    #[test]
    fn loss_thresholds_give_one_false_suspicion_per_link_year() {
        for (at, ppm) in ROW_LOSS_PPM.iter().enumerate() {
            let n = f64::from(ROW_MIN) + at as f64;
            let most = (-(7.0 * 3.15e7_f64).ln() / n).exp() * 1e6;
            assert!((most - f64::from(*ppm)).abs() <= 1.0, "n = {n}: {most} and not {ppm}");
        }
        for (loss, n) in [(0.01_f64, 5), (0.05, 7), (0.10, 9), (0.20, 12), (0.30, 16)] {
            let formula = ((7.0 * 3.15e7_f64).ln() / (1.0 / loss).ln()).ceil().max(5.0);
            assert_eq!(formula as u32, n);
            let table =
                ROW_MIN + ROW_LOSS_PPM.iter().filter(|most| f64::from(**most) < loss * 1e6).count() as u32;
            assert_eq!(table, n, "at {loss}");
        }
    }

    #[test]
    fn loss_estimate_tolerates_reordered_heartbeats() {
        let mut ordered = Loss::default();
        let mut shuffled = Loss::default();
        let lost = |sequence: u64| sequence % 7 == 3 || sequence % 64 == 9;
        let there: Vec<u64> = (0..2_000).filter(|sequence| !lost(*sequence)).collect();
        there.iter().for_each(|sequence| _ = ordered.arrive(*sequence, false));
        for pair in there.chunks(3) {
            pair.iter().rev().for_each(|sequence| _ = shuffled.arrive(*sequence, false));
        }
        assert_eq!(ordered.bits, shuffled.bits);
        assert_eq!(ordered.ppm(), shuffled.ppm());
        let share = (0..512).filter(|back| lost(there[there.len() - 1] - back)).count() as u32;
        assert_eq!(ordered.ppm(), share * 1_000_000 / 512);
    }

    #[test]
    fn steady_loss_is_estimated_within_few_percentage_points() {
        for (seed, p) in [(1, 0.0), (2, 0.01), (3, 0.05), (4, 0.1), (5, 0.2), (6, 0.3)] {
            let mut loss = Loss::default();
            let mut rng = Rng::from_u64(seed);
            let mut within = 0;
            for turn in 0..200 {
                feed(&mut loss, &mut rng, turn * 512, 512, p);
                let measured = f64::from(loss.ppm()) / 1e6;
                within += u32::from((measured - p).abs() <= 0.02 + p / 6.0);
            }
            assert!(within >= 190, "at {p}: {within} of 200");
        }
    }

    #[test]
    fn onset_of_loss_is_detected_within_ten_seconds() {
        let mut rows = 0;
        for seed in 0..50 {
            let mut loss = Loss::default();
            let mut rng = Rng::from_u64(seed);
            feed(&mut loss, &mut rng, 0, 1_000, 0.0);
            assert_eq!(loss.row(), ROW_MIN);
            feed(&mut loss, &mut rng, 1_000, 100, 0.3);
            rows += loss.row();
        }
        assert!(rows >= 50 * 10, "{} in the mean", f64::from(rows) / 50.0);
    }

    #[test]
    fn excused_and_oversized_gaps_do_not_count_as_loss() {
        let mut loss = Loss::default();
        (0..600).for_each(|sequence| _ = loss.arrive(sequence, false));
        assert_eq!(loss.arrive(700, true), Arrival::Newest { excused: true });
        assert_eq!(loss.arrive(701, true), Arrival::Newest { excused: false }, "there is no gap");
        assert_eq!(loss.arrive(u64::MAX - 1, false), Arrival::Newest { excused: true });
        assert_eq!(loss.arrive(u64::MAX, false), Arrival::Newest { excused: false });
        assert_eq!(loss.ppm(), 0);
        assert_eq!(loss.arrive(650, false), Arrival::Old, "a late heartbeat in an excused gap is ignored");
        assert_eq!((loss.ppm(), loss.arrive(0, false)), (0, Arrival::Old));
    }

    #[test]
    fn largest_counted_sequence_gaps_raise_the_loss_tolerance_to_its_maximum() {
        let mut loss = Loss::default();
        assert_eq!(loss.row(), 9, "the initial estimate is 10 % loss");
        (0..10).for_each(|sequence| _ = loss.arrive(sequence, false));
        for turn in 1..40 {
            loss.arrive(9 + turn * (GAP_LIMIT + 1), false);
        }
        let expected = 1_000_000 - 6 * 1_000_000 / 512;
        assert!(loss.ppm().abs_diff(expected) < 5_000, "{}", loss.ppm());
        assert_eq!(loss.row(), ROW_MAX);
    }
}
