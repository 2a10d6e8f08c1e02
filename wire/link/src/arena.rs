//! A bump allocator for short-lived messages, which avoids one allocation per message.

use bytes::{Bytes, BytesMut};

/// Size of the first chunk. If messages are dropped promptly, it is reused and stays in the CPU cache.
const CHUNK_MIN: usize = 1 << 10;
/// Maximum chunk size. A retained message pins its whole chunk.
const CHUNK_MAX: usize = 64 << 10;
/// Messages of at least this many bytes get their own allocation.
pub const LONG: usize = CHUNK_MAX / 4;

/// Prepares a message for long-term storage. Short ones are copied, so that they do not pin a chunk.
pub fn detached(bytes: &Bytes) -> Bytes {
    if bytes.len() < LONG { Bytes::copy_from_slice(bytes) } else { bytes.clone() }
}

/// Copies messages into shared, reference-counted chunks.
#[derive(Debug, Default)]
pub(crate) struct Arena {
    /// The unused part of the current chunk.
    chunk: BytesMut,
    /// The full size of the current chunk.
    size: usize,
}

impl Arena {
    /// A copy of `message`.
    #[inline(always)]
    pub(crate) fn copy(&mut self, message: &[u8]) -> Bytes {
        let len = message.len();
        if len >= LONG {
            return Bytes::copy_from_slice(message);
        }
        // Within the first kilobyte of a chunk, going back to its start would gain nothing.
        if self.size == 0 || self.size + len > self.chunk.capacity() + CHUNK_MIN {
            self.make_room(len);
        }
        self.chunk.extend_from_slice(message);
        self.chunk.split().freeze()
    }

    /// Reuses the chunk if no message pins it, or else keeps its remainder. Failing both, allocates a larger one.
    #[inline(never)]
    fn make_room(&mut self, len: usize) {
        if !self.chunk.try_reclaim(self.size.max(len)) && self.chunk.capacity() < len {
            self.size = (2 * self.size).clamp(CHUNK_MIN.max(len), CHUNK_MAX);
            self.chunk = BytesMut::with_capacity(self.size);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chunk_is_reused_only_when_no_message_references_it() {
        let mut arena = Arena::default();
        for round in 0..10_000_usize {
            assert_eq!(arena.copy(&[round as u8; 100]), [round as u8; 100][..]);
        }
        assert_eq!(arena.size, CHUNK_MIN, "one chunk is enough");
        let held: Vec<Bytes> = (0..10_000).map(|round| arena.copy(&[round as u8; 100])).collect();
        assert!(held.iter().enumerate().all(|(round, message)| message[..] == [round as u8; 100]));
        assert_eq!(arena.size, CHUNK_MAX);
    }

    #[test]
    fn large_and_empty_messages_use_no_chunk_space() {
        let mut arena = Arena::default();
        assert_eq!(arena.copy(&[]), Bytes::new());
        assert_eq!(arena.copy(&[7; LONG]), [7; LONG][..]);
        assert_eq!((arena.size, arena.chunk.capacity()), (0, 0));
        let middling = arena.copy(&[7; LONG - 1]);
        assert_eq!((middling.len(), arena.size), (LONG - 1, LONG - 1));
    }
}
