//! The mathematics of HyperLogLog. The hash and the estimator are those of Redis, so that counters can move between the two.

/// The low bits of a hash choose a register.
const INDEX_BITS: u32 = 14;
pub(super) const REGISTERS: usize = 1 << INDEX_BITS;
/// The highest rank: the position of the lowest one among the other bits of a hash, if they are all zero.
const RANK_MAX: usize = (u64::BITS - INDEX_BITS + 1) as usize;
const SEED: u64 = 0xadc8_3b19;

/// For each register, the highest rank that it has seen. All are below 64.
pub(super) type Registers = [u8; REGISTERS];

/// Austin Appleby's MurmurHash64A.
fn hash(bytes: &[u8]) -> u64 {
    const FACTOR: u64 = 0xc6a4_a793_5bd1_e995;
    let mix = |word: u64| word ^ word >> 47;
    let (words, tail) = bytes.as_chunks();
    let mut state = words.iter().fold(SEED ^ (bytes.len() as u64).wrapping_mul(FACTOR), |state, word| {
        (state ^ mix(u64::from_le_bytes(*word).wrapping_mul(FACTOR)).wrapping_mul(FACTOR))
            .wrapping_mul(FACTOR)
    });
    if !tail.is_empty() {
        state =
            (state ^ tail.iter().rfold(0, |word, byte| word << 8 | u64::from(*byte))).wrapping_mul(FACTOR);
    }
    mix(mix(state).wrapping_mul(FACTOR))
}

/// The index of an element's register, and the element's rank.
pub(super) fn place(element: &[u8]) -> (usize, u8) {
    let hash = hash(element);
    let rank = (hash >> INDEX_BITS | 1 << (RANK_MAX - 1)).trailing_zeros() + 1;
    (hash as usize % REGISTERS, rank as u8)
}

/// Adds terms to `sum` until they no longer change it.
fn series(mut sum: f64, mut term: impl FnMut() -> f64) -> f64 {
    loop {
        let next = sum + term();
        if next.to_bits() == sum.to_bits() {
            return sum;
        }
        sum = next;
    }
}

/// The correction for this share of empty registers, which must be below 1.
fn sigma(share: f64) -> f64 {
    let mut power = share;
    let mut weight = 0.5;
    series(share, || {
        power = power * power;
        weight *= 2.0;
        power * weight
    })
}

/// The correction for this share of registers that are not saturated.
fn tau(share: f64) -> f64 {
    let mut root = share;
    let mut weight = 1.0;
    let sum = series(1.0 - share, || {
        root = root.sqrt();
        weight /= 2.0;
        -((1.0 - root) * (1.0 - root) * weight)
    });
    sum / 3.0
}

/// The number of distinct elements, by algorithm 6 of Otmar Ertl, "New cardinality estimation algorithms for HyperLogLog
/// sketches".
pub(super) fn estimate(registers: &Registers) -> i64 {
    let mut counts = [0_u32; 1 << u8::BITS];
    registers.iter().for_each(|rank| counts[usize::from(*rank)] += 1);
    if counts[0] as usize == REGISTERS {
        return 0;
    }
    let all = REGISTERS as f64;
    let count = |rank: usize| f64::from(counts[rank]);
    let saturated = all * tau((all - count(RANK_MAX)) / all);
    let sum =
        (1..RANK_MAX).rfold(saturated, |sum, rank| (sum + count(rank)) / 2.0) + all * sigma(count(0) / all);
    (std::f64::consts::LOG2_E / 2.0 * all * all / sum).round() as i64
}
