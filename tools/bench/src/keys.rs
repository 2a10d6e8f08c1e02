//! Which key each operation of a load uses, and random values.

use haystack_wire::rng::Rng;

/// Bytes of each value.
pub(crate) const VALUE: usize = 100;
/// The skew of YCSB's Zipfian workloads.
const THETA: f64 = 0.99;
/// A prime that scatters consecutive numbers over all keys.
const SCATTER: u64 = 2_654_435_761;

/// The distribution of keys.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Choice {
    /// Ascending order, wrapping around after the last key.
    Sequential,
    Uniform,
    /// See [`Self::zipfian`].
    Zipfian {
        /// The sum of all keys' weights.
        zeta: f64,
        /// The constant with which the method of Gray et al. computes ranks beyond the first two.
        eta: f64,
    },
}

impl Choice {
    /// Zipfian over `keys` keys, by the method of Gray et al., "Quickly Generating Billion-Record Synthetic Databases".
    pub(crate) fn zipfian(keys: u64) -> Self {
        let zeta = zeta(keys);
        let eta = (1.0 - (2.0 / keys as f64).powf(1.0 - THETA)) / (1.0 - self::zeta(2) / zeta);
        Self::Zipfian { zeta, eta }
    }

    /// The key of operation number `counter`, as a number below `keys`.
    pub(crate) fn pick(self, keys: u64, counter: u64, rng: &mut Rng) -> u64 {
        let keys = keys.max(1);
        match self {
            Self::Sequential => counter % keys,
            Self::Uniform => rng.below(keys),
            Self::Zipfian { zeta, eta } => {
                let uniform = (rng.u64() >> 11) as f64 / (1_u64 << 53) as f64;
                let rank = match uniform * zeta {
                    weight if weight < 1.0 => 0,
                    weight if weight < self::zeta(2) => 1,
                    _ => (keys as f64 * (eta * uniform - eta + 1.0).powf(1.0 / (1.0 - THETA))) as u64,
                };
                rank * SCATTER % keys
            }
        }
    }
}

/// The key of the record of `--fill` with this number. It has 40 bytes, and is the same in every run.
pub(crate) fn record_key(number: u64) -> String {
    let high = scramble(number);
    format!("session:{high:016x}{:016x}", scramble(high))
}

/// SplitMix64, which maps different numbers to different results.
const fn scramble(number: u64) -> u64 {
    let mut bits = number.wrapping_add(0x9e37_79b9_7f4a_7c15);
    bits = (bits ^ (bits >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    bits = (bits ^ (bits >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    bits ^ (bits >> 31)
}

/// Fills a value with random bytes, which no store can compress.
pub(crate) fn randomize(value: &mut [u8], rng: &mut Rng) {
    value.chunks_mut(8).for_each(|chunk| chunk.copy_from_slice(&rng.u64().to_le_bytes()[..chunk.len()]));
}

fn zeta(keys: u64) -> f64 {
    (1..=keys).map(|rank| (rank as f64).powf(-THETA)).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn zipfian_key_frequencies_match_their_weights() {
        let keys = 10_000;
        let draws = 200_000;
        let mut rng = Rng::from_u64(1);
        let choice = Choice::zipfian(keys);
        let mut counts = vec![0_u32; keys as usize];
        (0..draws).for_each(|counter| counts[choice.pick(keys, counter, &mut rng) as usize] += 1);
        counts.sort_unstable_by(|a, b| b.cmp(a));
        for top in [1, 10, 100, 1_000] {
            let share = f64::from(counts[..top].iter().sum::<u32>()) / draws as f64;
            assert!((share - zeta(top as u64) / zeta(keys)).abs() < 0.02, "the first {top} have {share}");
        }
    }
}
