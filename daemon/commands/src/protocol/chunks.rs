//! Encodes a large reply in chunks, so that no buffer has to grow to its size.

use bytes::Bytes;

use super::reply::{Protocol, Reply, put_number};

/// A chunk ends at this size. A string of this size is a chunk of its own, and is not copied.
const CHUNK_BYTES: usize = 256 << 10;
/// The bytes around the text of a typical element.
const FRAMING_BYTES: usize = 10;

struct Chunks {
    protocol: Protocol,
    finished: Vec<Bytes>,
    current: Vec<u8>,
}

impl Chunks {
    fn finish_current(&mut self) {
        if !self.current.is_empty() {
            self.finished.push(Bytes::copy_from_slice(&self.current));
            self.current.clear();
        }
    }

    fn share(&mut self, bytes: Bytes) {
        self.finish_current();
        self.finished.push(bytes);
    }

    fn add(&mut self, reply: Reply) {
        let pair_header = reply.put_header(self.protocol, &mut self.current);
        match reply {
            Reply::Bulk(bytes) if bytes.len() >= CHUNK_BYTES => {
                put_number(&mut self.current, b'$', bytes.len());
                self.share(bytes);
                self.current.extend_from_slice(b"\r\n");
            }
            Reply::Encoded(bytes) if bytes.len() >= CHUNK_BYTES => self.share(bytes),
            Reply::Array(items) | Reply::Set(items) => items.into_iter().for_each(|item| self.add(item)),
            Reply::Map(pairs) | Reply::Pairs(pairs) | Reply::NestedMap(pairs) => {
                for (first, second) in pairs {
                    self.current.extend_from_slice(pair_header);
                    self.add(first);
                    self.add(second);
                }
            }
            Reply::Entry(entry) => entry.words().for_each(|word| self.add(Reply::Bulk(word))),
            other => other.encode(self.protocol, &mut self.current),
        }
        if self.current.len() >= CHUNK_BYTES {
            self.finish_current();
        }
    }
}

impl Reply {
    /// The memory of the reply and of its [chunks](Self::into_chunks), without the buffers that it shares with others.
    pub fn footprint(&self) -> usize {
        let copied = |len: usize| if len < CHUNK_BYTES { len } else { 0 };
        let contents = match self {
            Self::Bulk(bytes) | Self::Encoded(bytes) => {
                copied(bytes.len()) + if bytes.is_unique() { bytes.len() } else { 0 }
            }
            Self::Array(items) | Self::Set(items) => items.iter().map(Self::footprint).sum(),
            Self::Map(pairs) | Self::Pairs(pairs) | Self::NestedMap(pairs) => {
                pairs.iter().map(|(first, second)| first.footprint() + second.footprint()).sum()
            }
            Self::Entry(entry) if entry.encoded_bytes() < CHUNK_BYTES => {
                size_of_val(&**entry) + entry.encoded_bytes()
            }
            Self::Entry(entry) => entry.words().map(|word| FRAMING_BYTES + copied(word.len())).sum(),
            Self::Integer(_) | Self::Nil => 0,
            other => other.size(),
        };
        size_of::<Self>() + FRAMING_BYTES + contents
    }

    /// Encodes the reply. Each element is freed once it is encoded, so the memory in use does not double.
    pub fn into_chunks(self, protocol: Protocol) -> Vec<Bytes> {
        let mut chunks = Chunks { protocol, finished: Vec::new(), current: Vec::new() };
        chunks.add(self);
        chunks.finish_current();
        chunks.finished
    }
}

#[cfg(test)]
mod tests {
    use haystack_wire::layout::stream::{self, Id};

    use super::*;
    use crate::protocol::entry::StreamEntry;

    #[test]
    fn an_entry_is_encoded_like_an_array_of_its_id_and_its_words() {
        let id = Id { ms: u64::MAX, seq: u64::MAX };
        let words = [0, 9, 10, CHUNK_BYTES].map(|len| Bytes::from(vec![b'x'; len]));
        let row = stream::row_value(&words);
        let entry = Reply::Entry(Box::new(StreamEntry::new(id, row.clone())));
        let [mut plain, mut expected] = [Vec::new(), Vec::new()];
        entry.encode(Protocol::V2, &mut plain);
        Reply::Array(vec![Reply::bulk(id.to_string()), Reply::strings(words)])
            .encode(Protocol::V2, &mut expected);
        assert!(plain == expected);
        assert!((plain.len()..plain.len() + 64).contains(&entry.size()));
        assert!(entry.footprint() < 256);
        let chunks = entry.into_chunks(Protocol::V2);
        assert!(chunks.concat() == expected);
        assert!(chunks.iter().any(|chunk| row.as_ptr_range().contains(&chunk.as_ptr())));
    }

    #[test]
    fn chunks_equal_the_plain_encoding_and_share_long_strings() {
        let long = Bytes::from(vec![b'x'; CHUNK_BYTES]);
        let pairs = vec![(Reply::Bulk(long.clone()), Reply::Double(1.5)), (Reply::Nil, Reply::bulk("a"))];
        let reply = Reply::Array(vec![
            Reply::Map(pairs.clone()),
            Reply::Pairs(pairs.clone()),
            Reply::NestedMap(pairs),
            Reply::Set(vec![Reply::Bulk(long.slice(..1000)); 600]),
        ]);
        for protocol in [Protocol::V2, Protocol::V3] {
            let chunks = reply.clone().into_chunks(protocol);
            let mut plain = Vec::new();
            reply.encode(protocol, &mut plain);
            assert!(chunks.concat() == plain);
            assert!(chunks.iter().all(|chunk| chunk.len() < 2 * CHUNK_BYTES));
            assert_eq!(chunks.iter().filter(|chunk| chunk.as_ptr() == long.as_ptr()).count(), 3);
        }
    }
}
