//! Finds the same longest common subsequence as Redis, with one bit for each cell of its table instead of 32.
//!
//! Let `L(i, j)` be the length of that subsequence for the first `i` bytes of one string and the first `j` of the other.
//! Neighboring cells differ by 0 or 1, so a row of differences is a vector of bits. One addition yields the next row,
//! 64 cells at a time (Crochemore et al., "A fast and practical bit-vector algorithm for the longest common subsequence
//! problem", 2001).

const WORD_BITS: usize = u64::BITS as usize;
const BYTE_VALUES: usize = 256;

/// A part of the subsequence that is contiguous in both strings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Match {
    /// Its offset in each string.
    pub(super) starts: [usize; 2],
    pub(super) len: usize,
}

/// For each cell, whether `L(i, j) > L(i, j - 1)`.
pub(super) struct Table<'a> {
    first: &'a [u8],
    second: &'a [u8],
    /// The rows run along the longer string, since short rows would waste most of their words.
    is_along_first: bool,
    row_words: usize,
    /// One row for each byte of the shorter string.
    gains: Vec<u64>,
}

/// For each byte value in `short`, its positions in `long` as a row of bits. Other values have an empty row.
fn positions(short: &[u8], long: &[u8]) -> Vec<Vec<u64>> {
    let mut rows = vec![Vec::new(); BYTE_VALUES];
    for byte in short {
        rows[usize::from(*byte)].resize(long.len().div_ceil(WORD_BITS), 0);
    }
    for (at, byte) in long.iter().enumerate() {
        if let Some(word) = rows[usize::from(*byte)].get_mut(at / WORD_BITS) {
            *word |= 1 << (at % WORD_BITS);
        }
    }
    rows
}

impl<'a> Table<'a> {
    /// The most memory that comparing strings of these lengths takes.
    pub(super) fn bytes([first, second]: [usize; 2]) -> usize {
        let short = first.min(second);
        let rows = short + short.min(BYTE_VALUES) + 1;
        // A growing vector of matches may have twice the capacity that it needs.
        rows * first.max(second).div_ceil(WORD_BITS) * size_of::<u64>() + 2 * short * size_of::<Match>()
    }

    pub(super) fn new(first: &'a [u8], second: &'a [u8]) -> Self {
        let is_along_first = first.len() > second.len();
        let (short, long) = if is_along_first { (second, first) } else { (first, second) };
        let row_words = long.len().div_ceil(WORD_BITS);
        let positions = positions(short, long);
        let mut gains = Vec::with_capacity(short.len() * row_words);
        // A bit is set where the row does not rise.
        let mut row = vec![u64::MAX; row_words];
        for byte in short {
            let mut carry = false;
            gains.extend(row.iter_mut().zip(&positions[usize::from(*byte)]).map(|(word, equal)| {
                let matched = *word & equal;
                let sum;
                (sum, carry) = word.carrying_add(matched, carry);
                // The addition carries out of exactly those cells that exceed the same cell of the previous row.
                let above_previous_row = matched | (*word & !sum);
                *word = sum | (*word & !equal);
                if is_along_first { above_previous_row } else { !*word }
            }));
        }
        Self { first, second, is_along_first, row_words, gains }
    }

    /// Whether the subsequence of the strings up to these offsets gets shorter without the last byte of the second.
    fn needs_second(&self, [in_first, in_second]: [usize; 2]) -> bool {
        let (row, bit) = if self.is_along_first { (in_second, in_first) } else { (in_first, in_second) };
        self.gains[row * self.row_words + bit / WORD_BITS] >> (bit % WORD_BITS) & 1 == 1
    }

    /// The parts of the subsequence, from the last to the first.
    pub(super) fn matches(&self) -> Vec<Match> {
        let mut matches = Vec::<Match>::new();
        let mut ends = [self.first.len(), self.second.len()];
        while !ends.contains(&0) {
            let last = ends.map(|end| end - 1);
            if self.first[last[0]] != self.second[last[1]] {
                // Redis drops the second string's byte whenever that loses nothing, which decides among equally long results.
                ends[usize::from(!self.needs_second(last))] -= 1;
                continue;
            }
            match matches.last_mut() {
                Some(next) if next.starts == ends => *next = Match { starts: last, len: next.len + 1 },
                _ => matches.push(Match { starts: last, len: 1 }),
            }
            ends = last;
        }
        matches
    }
}

#[cfg(test)]
mod tests {
    use haystack_wire::rng::Rng;

    use super::*;

    /// The offsets of the subsequence's bytes, from the last to the first, by the textbook's table of lengths.
    fn by_lengths(first: &[u8], second: &[u8]) -> Vec<[usize; 2]> {
        let mut lens = vec![vec![0; second.len() + 1]; first.len() + 1];
        for (i, a) in first.iter().enumerate() {
            for (j, b) in second.iter().enumerate() {
                lens[i + 1][j + 1] = if a == b { lens[i][j] + 1 } else { lens[i][j + 1].max(lens[i + 1][j]) };
            }
        }
        let mut offsets = Vec::new();
        let [mut i, mut j] = [first.len(), second.len()];
        while i > 0 && j > 0 {
            if first[i - 1] == second[j - 1] {
                i -= 1;
                j -= 1;
                offsets.push([i, j]);
            } else if lens[i - 1][j] > lens[i][j - 1] {
                i -= 1;
            } else {
                j -= 1;
            }
        }
        offsets
    }

    #[test]
    fn the_table_of_bits_yields_the_same_subsequence_as_one_of_lengths() {
        for seed in 0..600 {
            let mut rng = Rng::from_u64(seed);
            let alphabet = [1, 2, 4, 26, 256][seed as usize % 5];
            let [first, second] = [(); 2].map(|()| {
                let len = [rng.below(8), 63 + rng.below(3), rng.below(260)][rng.below(3) as usize];
                Vec::from_iter((0..len).map(|_| rng.below(alphabet) as u8))
            });
            let matches = Table::new(&first, &second).matches();
            let offsets =
                matches.iter().flat_map(|it| (0..it.len).rev().map(|at| it.starts.map(|start| start + at)));
            assert_eq!(Vec::from_iter(offsets), by_lengths(&first, &second), "seed {seed}");
            let is_split =
                |[later, earlier]: &[Match; 2]| earlier.starts.map(|it| it + earlier.len) == later.starts;
            assert!(!matches.array_windows().any(is_split), "seed {seed}");
        }
    }
}
