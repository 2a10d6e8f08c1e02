//! Memory for messages that live for a moment: written one behind the other, so that none costs an allocation.

use bytes::{Bytes, BytesMut};

/// Bytes of the first chunk. Where nothing outlives the next message it is the only one, and stays in the processor's cache.
const CHUNK_LEAST: usize = 1 << 10;
/// Bytes of the longest chunks. Who keeps a message keeps its chunk.
const CHUNK_MOST: usize = 64 << 10;
/// Messages from so many bytes on have memory of their own, so that they keep no others.
pub const LONG: usize = CHUNK_MOST / 4;

/// Bytes of a message, fit to be kept for long: short ones are copied, so that they keep no chunk.
pub fn detached(bytes: &Bytes) -> Bytes {
    if bytes.len() < LONG { Bytes::copy_from_slice(bytes) } else { bytes.clone() }
}

/// Where messages live until all who were handed them let go.
#[derive(Debug, Default)]
pub(crate) struct Arena {
    /// What is left of the last chunk.
    chunk: BytesMut,
    /// Bytes of that chunk.
    size: usize,
}

impl Arena {
    /// A copy of `message`.
    pub(crate) fn copy(&mut self, message: &[u8]) -> Bytes {
        let len = message.len();
        if len >= LONG {
            return Bytes::copy_from_slice(message);
        }
        // The chunk from its start if nobody holds a part of it, or its rest; else as much is under way that longer ones are better.
        if !self.chunk.try_reclaim(self.size.max(len)) && self.chunk.capacity() < len {
            self.size = (2 * self.size).clamp(CHUNK_LEAST.max(len), CHUNK_MOST);
            self.chunk = BytesMut::with_capacity(self.size);
        }
        self.chunk.extend_from_slice(message);
        self.chunk.split().freeze()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_nobody_holds_is_written_over_and_what_is_held_never() {
        let mut arena = Arena::default();
        for round in 0..10_000_usize {
            assert_eq!(arena.copy(&[round as u8; 100]), [round as u8; 100][..]);
        }
        assert_eq!(arena.size, CHUNK_LEAST, "one chunk is enough");
        let held: Vec<Bytes> = (0..10_000).map(|round| arena.copy(&[round as u8; 100])).collect();
        assert!(held.iter().enumerate().all(|(round, message)| message[..] == [round as u8; 100]));
        assert_eq!(arena.size, CHUNK_MOST);
    }

    #[test]
    fn long_ones_and_empty_ones_take_nothing_of_the_chunk() {
        let mut arena = Arena::default();
        assert_eq!(arena.copy(&[]), Bytes::new());
        assert_eq!(arena.copy(&[7; LONG]), [7; LONG][..]);
        assert_eq!((arena.size, arena.chunk.capacity()), (0, 0));
        let middling = arena.copy(&[7; LONG - 1]);
        assert_eq!((middling.len(), arena.size), (LONG - 1, LONG - 1));
    }
}
