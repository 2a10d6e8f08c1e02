//! Encodes a large reply in chunks, so that no buffer has to grow to its size.

use bytes::Bytes;

use super::reply::{Protocol, Reply, put_number};

/// A chunk ends at this size. A string of this size is a chunk of its own, and is not copied.
const CHUNK_BYTES: usize = 256 << 10;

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
            other => other.encode(self.protocol, &mut self.current),
        }
        if self.current.len() >= CHUNK_BYTES {
            self.finish_current();
        }
    }
}

impl Reply {
    /// Encodes the reply. Each element is freed once it is encoded, so the memory in use does not double.
    pub(crate) fn into_chunks(self, protocol: Protocol) -> Vec<Bytes> {
        let mut chunks = Chunks { protocol, finished: Vec::new(), current: Vec::new() };
        chunks.add(self);
        chunks.finish_current();
        chunks.finished
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
