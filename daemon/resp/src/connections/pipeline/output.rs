//! The bytes that wait to be sent on a connection.

use std::collections::VecDeque;

use bytes::{Buf as _, Bytes};
use haystack_wire::Instant;

/// An empty buffer keeps this much memory.
pub(crate) const KEPT_BYTES: usize = 4096;

#[derive(Debug, Default)]
pub(crate) struct Output {
    /// What precedes the buffer. Each chunk is marked if it belongs to a large reply or message.
    chunks: VecDeque<(Bytes, bool)>,
    /// The lengths of the marked chunks, which a reservation covers, and of all chunks.
    shared_bytes: usize,
    chunk_bytes: usize,
    /// The sent part of the first chunk, if that is marked. A chunk is freed only as a whole.
    shared_sent: usize,
    buffer: Vec<u8>,
    /// The sent part of the buffer. It is empty while there are chunks.
    sent: usize,
    /// When the output must be sent, if it waits for the replies to the rest of a pipeline.
    pub(crate) flush_at: Option<Instant>,
    /// Whether the next replies may be for other callers than the following commands, and so must not wait for those.
    pub(crate) is_urgent: bool,
}

impl Output {
    pub(crate) const fn len(&self) -> usize {
        self.chunk_bytes + self.buffer.len() - self.sent
    }

    pub(crate) const fn is_empty(&self) -> bool {
        self.len() == 0
    }

    pub(crate) const fn shared_bytes(&self) -> usize {
        self.shared_bytes
    }

    /// The memory that reservations cover.
    pub(crate) const fn reserved_bytes(&self) -> usize {
        self.shared_bytes + self.shared_sent
    }

    /// The memory that counts against the limits of connections.
    pub(crate) const fn memory(&self) -> usize {
        self.buffer.capacity() + self.chunk_bytes - self.shared_bytes
    }

    /// The bytes to send next.
    pub(crate) fn front(&self) -> &[u8] {
        self.chunks.front().map_or_else(|| &self.buffer[self.sent..], |(chunk, _)| chunk)
    }

    /// The end of the output, for appending.
    pub(crate) const fn buffer(&mut self) -> &mut Vec<u8> {
        &mut self.buffer
    }

    /// Appends a chunk without copying it.
    pub(crate) fn share(&mut self, chunk: Bytes) {
        let earlier = Bytes::copy_from_slice(&self.buffer[self.sent..]);
        self.buffer = Vec::new();
        self.sent = 0;
        self.chunk_bytes += earlier.len() + chunk.len();
        self.shared_bytes += chunk.len();
        self.chunks.extend([(earlier, false), (chunk, true)].into_iter().filter(|(it, _)| !it.is_empty()));
    }

    /// Removes bytes from the [front](Self::front).
    pub(crate) fn advance(&mut self, bytes: usize) {
        if let Some((chunk, is_shared)) = self.chunks.front_mut() {
            chunk.advance(bytes);
            self.chunk_bytes -= bytes;
            self.shared_bytes -= if *is_shared { bytes } else { 0 };
            self.shared_sent = if *is_shared && !chunk.is_empty() { self.shared_sent + bytes } else { 0 };
            self.chunks.pop_front_if(|(chunk, _)| chunk.is_empty());
            return self.chunks.shrink_to(2 * self.chunks.len());
        }
        self.sent += bytes;
        if self.sent > self.buffer.len() / 2 {
            self.buffer.drain(..std::mem::take(&mut self.sent));
            self.buffer.shrink_to(KEPT_BYTES.max(2 * self.buffer.len()));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shared_chunk_stays_reserved_until_all_of_it_is_sent() {
        let mut output = Output::default();
        output.share("abc".into());
        output.advance(2);
        assert_eq!(output.reserved_bytes(), 3);
        output.advance(1);
        assert_eq!(output.reserved_bytes(), 0);
    }

    #[test]
    fn shared_chunks_keep_their_place_among_buffered_bytes() {
        let mut output = Output::default();
        let mut sent = Vec::new();
        output.buffer().extend(b"abcd");
        output.advance(1);
        output.share("ef".into());
        output.buffer().extend(b"g");
        output.share("h".into());
        output.buffer().extend(b"ij");
        assert_eq!((output.len(), output.shared_bytes()), (9, 3));
        while let [byte, ..] = *output.front() {
            sent.push(byte);
            output.advance(1);
        }
        assert_eq!((&sent[..], output.len(), output.shared_bytes()), (&b"bcdefghij"[..], 0, 0));
    }
}
