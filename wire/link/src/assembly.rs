//! Reassembly of fragmented messages.
//!
//! A log entry of 64 KiB or more travels in a message of its own, which each follower's log keeps as it was reassembled. A
//! value that fills such an entry stays in that buffer when it is stored. The link therefore copies a message whose buffer
//! is over 3 % too long.

use std::collections::BTreeMap;

use bytes::Bytes;
use crc32fast::Hasher;

use crate::frame::Part;

/// Minimum buffer growth once a message is this long. Buffers grow as data arrives, never from a length that the sender
/// claims (docs/internals/links.md#flow-control).
const STEP_BYTES: usize = 64 << 10;
/// Buffers are preallocated for the previous message's length to avoid copying, but to at most this multiple of the
/// bytes received, so that a tiny fragment cannot claim much memory.
const PREALLOCATION_FACTOR: usize = 16;

/// A preallocated buffer exceeds the previous message by one part in this many.
const SLACK_DIVISOR: usize = 64;

/// A partially received message.
///
/// In-order fragments extend the buffer and its CRC. Out-of-order fragments are stored separately.
#[derive(Debug, Default)]
pub(super) struct Assembly {
    /// The message up to the first byte that is missing.
    head: Vec<u8>,
    crc: Hasher,
    /// Whether a fragment came on an association that omits the CRC of messages.
    skips_crc: bool,
    /// Non-overlapping out-of-order fragments by offset. A tree, because the sender controls their number.
    early: BTreeMap<usize, Vec<u8>>,
    /// The message's length and CRC-32, known once its final fragment has arrived.
    end: Option<(usize, u32)>,
    /// Expected length, for preallocation.
    likely: usize,
}

/// The fragments are inconsistent with each other or with the CRC.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Contradiction;

impl Assembly {
    /// Starts reassembling a message. `len` is the length of the previous message, and guides preallocation.
    pub(super) fn after(len: usize) -> Self {
        Self { likely: len + len / SLACK_DIVISOR, ..Self::default() }
    }

    /// Stops checking the CRC. A session may change its association in the middle of a message, so one fragment without
    /// a CRC exempts the whole message.
    pub(super) const fn skip_crc(&mut self) {
        self.skips_crc = true;
    }

    /// Adds a fragment and returns the number of new bytes.
    ///
    /// # Errors
    /// If the fragment disagrees with earlier ones about the length or CRC of the message, or `part` is `Part::Whole`.
    pub(super) fn insert(&mut self, part: Part, payload: &[u8]) -> Result<usize, Contradiction> {
        let (offset, last) = match part {
            Part::Whole => return Err(Contradiction),
            Part::Piece { offset } => (offset as usize, None),
            Part::Last { offset, crc } => (offset as usize, Some(crc)),
        };
        let end = offset + payload.len();
        let highest = self.early.last_key_value().map_or(self.head.len(), |(at, piece)| at + piece.len());
        // PL3: all fragments must agree on where the message ends. No stored byte then lies beyond that end, so the
        // message is complete exactly when `head` reaches it.
        match (self.end, last) {
            (Some((total, known)), Some(crc)) if total != end || known != crc && !self.skips_crc => {
                return Err(Contradiction);
            }
            (Some((total, _)), None) if end > total => return Err(Contradiction),
            (None, Some(_)) if highest > end => return Err(Contradiction),
            (None, Some(crc)) => self.end = Some((end, crc)),
            _ => {}
        }
        Ok(self.keep(offset, payload))
    }

    /// Stores the bytes of a fragment and returns how many were new. Stored fragments that lie entirely within the new
    /// fragment are replaced, so that later insertions need not scan them again.
    fn keep(&mut self, offset: usize, payload: &[u8]) -> usize {
        let Self { head, crc, skips_crc, early, likely, .. } = self;
        let mut crc = (!*skips_crc).then_some(crc);
        let reaches = |(at, piece): (&usize, &Vec<u8>)| (*at, at + piece.len());
        let before = early.range(..=offset).next_back().map_or(0, |piece| reaches(piece).1);
        // A retransmission may be cut differently from the original. Trim the fragment at both ends, so that stored
        // fragments never overlap and each byte is stored and counted once.
        let start = offset.max(head.len()).max(before);
        let end = offset + payload.len();
        let behind = early.range(..end).next_back().map(reaches).filter(|(_, reach)| *reach > end);
        let end = behind.map_or(end, |(at, _)| at);
        if start >= end {
            return 0;
        }
        let mut new = end - start;
        while let Some(at) = early.range(start..end).next().map(|(at, _)| *at) {
            new -= early.remove(&at).map_or(0, |piece| piece.len());
        }
        let bytes = &payload[start - offset..end - offset];
        if start > head.len() {
            early.insert(start, bytes.to_vec());
            return new;
        }
        // `head` grows only at its end and without gaps, so the running CRC sees each byte once and in order.
        append(head, crc.as_deref_mut(), bytes, *likely);
        while let Some(first) = early.first_entry()
            && *first.key() == head.len()
        {
            append(head, crc.as_deref_mut(), &first.remove(), *likely);
        }
        new
    }

    /// Bytes received, each counted once.
    pub(super) fn buffered(&self) -> usize {
        self.head.len() + self.early.values().map(Vec::len).sum::<usize>()
    }

    /// Bytes that are preallocated and not received yet.
    pub(super) fn preallocated(&self) -> usize {
        self.head.capacity().min(self.likely).saturating_sub(self.head.len())
    }

    /// Number of out-of-order fragments.
    pub(super) fn scattered(&self) -> usize {
        self.early.len()
    }

    /// Whether no piece is missing.
    pub(super) fn is_complete(&self) -> bool {
        self.end.is_some_and(|(total, _)| self.head.len() == total)
    }

    /// Returns the reassembled message. If it `is_kept` for long, its buffer has almost no unused capacity.
    ///
    /// # Errors
    /// If the message is incomplete or its CRC does not match.
    pub(super) fn finish(self, is_kept: bool) -> Result<Bytes, Contradiction> {
        let (total, crc) = self.end.ok_or(Contradiction)?;
        let mut head = self.head;
        // PL3: each fragment was authenticated on its own. The sender's CRC of the whole message also catches a mistake
        // in cutting or joining them.
        if head.len() != total || !self.skips_crc && self.crc.finalize() != crc {
            return Err(Contradiction);
        }
        let unused = head.capacity() - total;
        if is_kept && unused > 2 * total / SLACK_DIVISOR {
            // Shrinking would not do: the allocator leaves a block as it is if half of it stays in use.
            return Ok(Bytes::copy_from_slice(&head));
        }
        if unused > total / 4 {
            head.shrink_to_fit();
        }
        Ok(Bytes::from(head))
    }
}

/// Appends `bytes` to the contiguous prefix and updates its CRC.
fn append(head: &mut Vec<u8>, crc: Option<&mut Hasher>, bytes: &[u8], likely: usize) {
    let len = head.len() + bytes.len();
    if len > head.capacity() {
        let likely = likely.min(PREALLOCATION_FACTOR * len);
        if likely >= len {
            head.reserve_exact(likely - head.len());
        } else if head.len() >= STEP_BYTES {
            head.reserve_exact(bytes.len().max(STEP_BYTES).max(head.len() / 2));
        }
    }
    head.extend_from_slice(bytes);
    if let Some(crc) = crc {
        crc.update(bytes);
    }
}

#[cfg(test)]
mod tests {
    use haystack_base::rng::Rng;

    use super::*;

    #[test]
    fn shuffled_and_duplicated_fragments_reassemble() {
        for seed in 0..40 {
            let mut rng = Rng::from_u64(seed);
            let total = 1 + rng.below(200_000) as usize;
            let message: Vec<u8> = (0..total).map(|at| (at * 31 + seed as usize) as u8).collect();
            let crc = crc32fast::hash(&message);
            let mut pieces = Vec::new();
            let mut at = 0;
            while at < total {
                let len = (1 + rng.below(9_000) as usize).min(total - at);
                pieces.push((at, len));
                at += len;
            }
            pieces.extend(pieces.clone());
            let mut assembly = Assembly::default();
            let mut new = 0;
            while !pieces.is_empty() {
                let (offset, len) = pieces.swap_remove(rng.below(pieces.len() as u64) as usize);
                let bytes = &message[offset..offset + len];
                let offset = offset as u32;
                let last = offset as usize + len == total;
                let part = if last { Part::Last { offset, crc } } else { Part::Piece { offset } };
                new += assembly.insert(part, bytes).unwrap();
                assert_eq!(assembly.buffered(), new);
                assert_eq!(assembly.is_complete(), new == total);
            }
            assert_eq!(assembly.finish(false).unwrap(), message);
        }
    }

    #[test]
    fn fragment_at_high_offset_allocates_nothing_for_the_gap() {
        let mut assembly = Assembly::default();
        assembly.insert(Part::Piece { offset: 16 << 20 }, &[7; 100]).unwrap();
        let early: usize = assembly.early.values().map(Vec::capacity).sum();
        assert_eq!((assembly.head.capacity(), early), (0, 100));
    }

    #[test]
    fn buffer_is_preallocated_from_previous_message_length() {
        let mut assembly = Assembly::after(100_000);
        let mut insert = |offset, len| {
            assembly.insert(Part::Piece { offset }, &vec![7; len]).unwrap();
            assembly.head.capacity()
        };
        assert_eq!(insert(0, 1), PREALLOCATION_FACTOR, "a byte does not take much");
        assert_eq!([insert(1, 9_999), insert(10_000, 90_000)], [101_562; 2]);
    }

    #[test]
    fn a_message_that_is_kept_is_copied_only_if_its_buffer_is_too_long() {
        for (len, is_copied) in [(100_000, false), (99_000, false), (90_000, true)] {
            let mut assembly = Assembly::after(100_000);
            assembly.skip_crc();
            assembly.insert(Part::Last { offset: 0, crc: 0 }, &vec![7; len]).unwrap();
            let buffer = assembly.head.as_ptr();
            assert_eq!(assembly.finish(true).unwrap().as_ptr() != buffer, is_copied, "{len}");
        }
    }

    #[test]
    fn overlapping_fragments_use_only_the_accounted_memory() {
        let mut assembly = Assembly::default();
        let mut counted = 0;
        for offset in 1..2000 {
            counted += assembly.insert(Part::Piece { offset }, &[7; 1000]).unwrap();
        }
        let kept: usize = assembly.early.values().map(Vec::capacity).sum();
        assert_eq!((kept, assembly.buffered()), (counted, counted));
        counted +=
            assembly.insert(Part::Last { offset: 0, crc: crc32fast::hash(&[7; 3000]) }, &[7; 3000]).unwrap();
        assert_eq!(counted, 3000);
        assert_eq!(assembly.finish(false).unwrap(), &[7; 3000][..]);
    }

    #[test]
    fn inconsistent_fragments_are_rejected() {
        let mut assembly = Assembly::default();
        assembly.insert(Part::Last { offset: 10, crc: 1 }, &[0; 10]).unwrap();
        assert_eq!(assembly.insert(Part::Piece { offset: 15 }, &[0; 6]), Err(Contradiction));
        assert_eq!(assembly.insert(Part::Last { offset: 10, crc: 2 }, &[0; 10]), Err(Contradiction));
        assert_eq!(assembly.insert(Part::Last { offset: 5, crc: 1 }, &[0; 10]), Err(Contradiction));
        assembly.insert(Part::Piece { offset: 0 }, &[0; 10]).unwrap();
        assert!(assembly.is_complete());
        assert_eq!(assembly.finish(false), Err(Contradiction), "the CRC is wrong");
        let mut assembly = Assembly::default();
        assembly.insert(Part::Piece { offset: 15 }, &[0; 6]).unwrap();
        assert_eq!(assembly.insert(Part::Last { offset: 10, crc: 1 }, &[0; 10]), Err(Contradiction));
    }

    #[test]
    fn crc_is_not_checked_once_a_fragment_has_come_without_one() {
        let real = crc32fast::hash(&[7; 20]);
        for (first, second) in [(real, 0), (0, real)] {
            let mut assembly = Assembly::default();
            for crc in [first, second] {
                if crc == 0 {
                    assembly.skip_crc();
                }
                assembly.insert(Part::Last { offset: 10, crc }, &[7; 10]).unwrap();
            }
            assert_eq!(assembly.insert(Part::Last { offset: 5, crc: 0 }, &[7; 10]), Err(Contradiction));
            assembly.insert(Part::Piece { offset: 0 }, &[7; 10]).unwrap();
            assert_eq!(assembly.finish(false).unwrap(), &[7; 20][..]);
        }
    }

    /// This test would take minutes if insertion were linear in the number of fragments.
    #[test]
    #[ignore = "tests/run full-size"]
    fn reassembly_handles_a_million_out_of_order_fragments() {
        const MANY: u32 = 400_000;
        let mut assembly = Assembly::default();
        let mut insert = |offset| assembly.insert(Part::Piece { offset }, &[7]).unwrap();
        let outside = (0..MANY).flat_map(|at| [1 + 2 * at, 4 * MANY + 2 * at]);
        let between = (0..MANY / 2).map(|at| 3 * MANY - 2 * at);
        let new: usize = outside.chain(between).map(&mut insert).sum();
        assert_eq!(new, 1_000_000);
        assert_eq!((assembly.scattered(), assembly.buffered()), (new, new));
        // A fragment that covers all others replaces them.
        let all = vec![7; 6 * MANY as usize];
        assert_eq!(assembly.insert(Part::Piece { offset: 0 }, &all), Ok(all.len() - new));
        assert_eq!((assembly.scattered(), assembly.buffered()), (0, all.len()));
    }
}
