//! A stream's entry in a reply.

use bytes::Bytes;
use haystack_wire::codec::Reader;
use haystack_wire::layout::stream::Id;
use serde::{Deserialize, Serialize};

/// An upper bound on the encoding of an entry without its fields: two headers and an ID.
const HEAD_BYTES_MAX: usize = 64;

/// An ID, and an array of fields and values. These stay in the entry's row until they are encoded, since a short word
/// would otherwise take ten times its size.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StreamEntry {
    id: (u64, u64),
    row: Bytes,
    word_count: u32,
    encoded_bytes: u32,
}

impl StreamEntry {
    /// The entry whose row has this value.
    pub(crate) fn new(id: Id, row: Bytes) -> Self {
        let mut count = 0;
        let mut bytes = HEAD_BYTES_MAX;
        for word in words(&row) {
            count += 1;
            bytes += "$0\r\n\r\n".len() + word.len().max(1).ilog10() as usize + word.len();
        }
        Self { id: (id.ms, id.seq), row, word_count: count, encoded_bytes: bytes as u32 }
    }

    /// The entry's ID, as clients see it.
    pub fn id(&self) -> String {
        Id { ms: self.id.0, seq: self.id.1 }.to_string()
    }

    /// The fields and values, alternately.
    pub fn words(&self) -> impl Iterator<Item = Bytes> {
        words(&self.row)
    }

    /// The number of [words](Self::words).
    pub const fn word_count(&self) -> usize {
        self.word_count as usize
    }

    /// An upper bound on the encoded length.
    pub(super) const fn encoded_bytes(&self) -> usize {
        self.encoded_bytes as usize
    }
}

fn words(row: &Bytes) -> impl Iterator<Item = Bytes> {
    let mut reader = Reader::shared(row);
    std::iter::from_fn(move || reader.bytes(row.len(), "word").ok())
}
