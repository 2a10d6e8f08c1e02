//! Redis's string format of a HyperLogLog counter.
//!
//! The header has `HYLL`, the encoding, three unused bytes, and the last estimate in eight bytes, little-endian. The top bit
//! of that number marks it as outdated. A *dense* counter then has six bits per register, lowest bits first. A *sparse* one
//! has [runs](Run) of equal registers. Clients can store any bytes, so nothing here trusts them.

use std::borrow::Cow;

use super::registers::{REGISTERS, Registers};
use crate::limits::SPARSE_COUNTER_BYTES_MAX;
use crate::protocol::Reply;

const MAGIC: &[u8] = b"HYLL";
const ENCODING_AT: usize = 4;
const DENSE: u8 = 0;
const SPARSE: u8 = 1;
const ESTIMATE_AT: usize = 8;
const HEADER_BYTES: usize = 16;
/// Three bytes of a dense counter hold four registers.
const DENSE_BYTES: usize = HEADER_BYTES + REGISTERS / 4 * 3;
/// A new counter: one run of zeros.
const EMPTY: &[u8] = b"HYLL\x01\0\0\0\0\0\0\0\0\0\0\0\x7f\xff";
const RUN_RANK_MAX: u8 = 32;
/// The longest run of a rank above zero.
const RUN_LEN_MAX: usize = 4;
/// The longest run of zeros that fits one byte.
const SHORT_ZEROS_MAX: usize = 64;
/// How many runs Redis tries to join after a change. Joining more would give other bytes.
const JOIN_STEPS: usize = 5;

const NOT_A_COUNTER: Reply =
    Reply::Error(Cow::Borrowed("WRONGTYPE Key is not a valid HyperLogLog string value."));
const CORRUPTED: Reply = Reply::Error(Cow::Borrowed("INVALIDOBJ Corrupted HLL object detected"));

/// Consecutive registers with the same rank. `00llllll` and `01llllll llllllll` are zeros, and `1rrrrrll` has a rank. Both
/// numbers count from 1.
#[derive(Clone, Copy)]
struct Run {
    rank: u8,
    len: usize,
}

impl Run {
    /// The run at this offset, and the offset of the next one.
    fn read(bytes: &[u8], at: usize) -> Option<(Self, usize)> {
        let first = *bytes.get(at)?;
        let (rank, len, size) = match first {
            ..0x40 => (0, usize::from(first), 1),
            0x40..0x80 => (0, usize::from(u16::from_be_bytes([first & 0x3f, *bytes.get(at + 1)?])), 2),
            0x80.. => ((first >> 2 & 0x1f) + 1, usize::from(first & 3), 1),
        };
        Some((Self { rank, len: len + 1 }, at + size))
    }

    fn encode(self) -> impl Iterator<Item = u8> {
        let [high, low] = (self.len.saturating_sub(1) as u16).to_be_bytes();
        let (bytes, size) = match self {
            Self { len: 0, .. } => ([0, 0], 0),
            Self { rank: 0, len: ..=SHORT_ZEROS_MAX } => ([low, 0], 1),
            Self { rank: 0, .. } => ([0x40 | high, low], 2),
            Self { rank, .. } => ([0x80 | (rank - 1) << 2 | low, 0], 1),
        };
        bytes.into_iter().take(size)
    }
}

/// A counter with a valid header. Its bytes are copied at the first change.
pub(super) struct Counter<'a>(Cow<'a, [u8]>);

impl<'a> Counter<'a> {
    /// The counter in a key's value. An absent key counts as an empty one.
    pub(super) fn open(value: Option<&'a [u8]>) -> Result<Self, Reply> {
        let bytes = value.unwrap_or(EMPTY);
        let is_valid = bytes.len() >= HEADER_BYTES
            && bytes.starts_with(MAGIC)
            && matches!((bytes[ENCODING_AT], bytes.len()), (SPARSE, _) | (DENSE, DENSE_BYTES));
        if is_valid { Ok(Self(bytes.into())) } else { Err(NOT_A_COUNTER) }
    }

    pub(super) fn into_bytes(self) -> Vec<u8> {
        self.0.into_owned()
    }

    pub(super) fn is_dense(&self) -> bool {
        self.0[ENCODING_AT] == DENSE
    }

    pub(super) fn cached_estimate(&self) -> Option<i64> {
        self.0[ESTIMATE_AT..]
            .first_chunk()
            .map(|bytes| i64::from_le_bytes(*bytes))
            .filter(|count| *count >= 0)
    }

    pub(super) fn cache_estimate(&mut self, count: i64) {
        self.0.to_mut()[ESTIMATE_AT..HEADER_BYTES].copy_from_slice(&count.to_le_bytes());
    }

    pub(super) fn outdate_estimate(&mut self) {
        self.0.to_mut()[HEADER_BYTES - 1] |= 0x80;
    }

    /// Raises each register of `union` to this counter's.
    pub(super) fn add_to(&self, union: &mut Registers) -> Result<(), Reply> {
        if self.is_dense() {
            for ([a, b, c], ranks) in self.0[HEADER_BYTES..].as_chunks().0.iter().zip(union.as_chunks_mut().0)
            {
                let own = [*a, a >> 6 | b << 2, b >> 4 | c << 4, c >> 2];
                *ranks = [0, 1, 2, 3].map(|at| (own[at] & 0x3f).max(ranks[at]));
            }
            return Ok(());
        }
        let mut at = HEADER_BYTES;
        let mut rest = &mut union[..];
        while at < self.0.len() {
            let (run, next) = Run::read(&self.0, at).ok_or(CORRUPTED)?;
            let ranks = rest.split_off_mut(..run.len).ok_or(CORRUPTED)?;
            if run.rank > 0 {
                ranks.iter_mut().for_each(|rank| *rank = run.rank.max(*rank));
            }
            at = next;
        }
        if rest.is_empty() { Ok(()) } else { Err(CORRUPTED) }
    }

    pub(super) fn registers(&self) -> Result<Registers, Reply> {
        let mut registers = [0; REGISTERS];
        self.add_to(&mut registers).map(|()| registers)
    }

    pub(super) fn make_dense(&mut self) -> Result<(), Reply> {
        if !self.is_dense() {
            let mut bytes = Vec::with_capacity(DENSE_BYTES);
            bytes.extend(&self.0[..HEADER_BYTES]);
            bytes[ENCODING_AT] = DENSE;
            for [a, b, c, d] in self.registers()?.as_chunks().0 {
                bytes.extend([a | b << 6, b >> 2 | c << 4, c >> 4 | d << 2]);
            }
            self.0 = bytes.into();
        }
        Ok(())
    }

    /// Raises a register to at least this rank, and returns whether it was lower. Adds the bytes searched to `work`.
    pub(super) fn raise(&mut self, index: usize, rank: u8, work: &mut usize) -> Result<bool, Reply> {
        if !self.is_dense()
            && rank <= RUN_RANK_MAX
            && let Some(is_raised) = self.raise_sparse(index, rank, work)?
        {
            return Ok(is_raised);
        }
        self.make_dense()?;
        let at = HEADER_BYTES + index / 4 * 3;
        let shift = index % 4 * 6;
        let group = u32::from_le_bytes([self.0[at], self.0[at + 1], self.0[at + 2], 0]);
        let is_raised = u32::from(rank) > group >> shift & 0x3f;
        if is_raised {
            let group = group & !(0x3f << shift) | u32::from(rank) << shift;
            self.0.to_mut()[at..at + 3].copy_from_slice(&group.to_le_bytes()[..3]);
        }
        Ok(is_raised)
    }

    /// Returns `None`, and changes nothing, if the counter would outgrow the sparse encoding.
    fn raise_sparse(&mut self, index: usize, rank: u8, work: &mut usize) -> Result<Option<bool>, Reply> {
        let mut previous = HEADER_BYTES;
        let mut at = HEADER_BYTES;
        let mut before = index;
        let (old, end) = loop {
            match Run::read(&self.0, at).ok_or(CORRUPTED)? {
                (run, next) if run.len <= before => {
                    previous = at;
                    at = next;
                    before -= run.len;
                }
                found => break found,
            }
        };
        *work += end;
        if old.rank >= rank {
            return Ok(Some(false));
        }
        let runs =
            [Run { len: before, ..old }, Run { rank, len: 1 }, Run { len: old.len - before - 1, ..old }];
        let new: Vec<u8> = runs.into_iter().flat_map(Run::encode).collect();
        let growth = new.len().saturating_sub(end - at);
        if growth > 0 && self.0.len() + growth > SPARSE_COUNTER_BYTES_MAX {
            return Ok(None);
        }
        *work += self.0.len() - end;
        self.0.to_mut().splice(at..end, new);
        self.join_runs(previous);
        Ok(Some(true))
    }

    /// Joins equal runs near this offset.
    fn join_runs(&mut self, mut at: usize) {
        for _ in 0..JOIN_STEPS {
            let Some((left, next)) = Run::read(&self.0, at) else { return };
            match Run::read(&self.0, next) {
                Some((right, end))
                    if left.rank > 0 && left.rank == right.rank && left.len + right.len <= RUN_LEN_MAX =>
                {
                    self.0.to_mut().splice(at..end, Run { len: left.len + right.len, ..left }.encode());
                }
                _ => at = next,
            }
        }
    }
}
