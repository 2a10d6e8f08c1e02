//! Log entries. They have the same encoding on the wire and in memory, so runs of them are copied as one block.

use core::fmt;
use core::ops::Range;

use bytes::{BufMut, Bytes};

use crate::arena;
use crate::codec::{Decode, DecodeError, Encode, Reader, put_varint, varint_len};
use crate::message::{MESSAGE_LIMIT, MESSAGE_ROOM};
use crate::rope::Rope;

/// Maximum size of an entry's body, chosen so that a message with a single entry fits within the link's message limit.
pub const ENTRY_LIMIT: usize = MESSAGE_LIMIT - MESSAGE_ROOM;
/// Maximum entries in one message. Messages with several entries are limited to 256 KiB, and each entry takes at least
/// two bytes.
pub const ENTRIES_LIMIT: usize = 128 * 1024;

/// An entry starts with a varint that holds its kind in these low bits and its length in the rest.
const KIND_BITS: u32 = 3;

/// The kinds of entry that consensus must distinguish.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EntryKind {
    /// A command of the group's state machine.
    Command = 1,
    /// The last entry of a view.
    StopSign = 2,
}

/// A log entry with an owned or borrowed body.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Entry<Body = Bytes> {
    /// Command or stop-sign.
    pub kind: EntryKind,
    /// The encoded command or stop-sign.
    pub body: Body,
}

impl<Body: AsRef<[u8]>> Entry<Body> {
    fn head(&self) -> u64 {
        ((self.body.as_ref().len() as u64) << KIND_BITS) | self.kind as u64
    }
}

impl<Body: AsRef<[u8]>> Encode for Entry<Body> {
    fn encode<B: BufMut>(&self, out: &mut B) {
        let body = self.body.as_ref();
        assert!(body.len() <= ENTRY_LIMIT, "entry of {} bytes", body.len());
        put_varint(out, self.head());
        out.put_slice(body);
    }

    fn encoded_len(&self) -> usize {
        varint_len(self.head()) + self.body.as_ref().len()
    }
}

impl<'a> Entry<&'a [u8]> {
    #[inline]
    fn read(reader: &mut Reader<'a>) -> Result<Self, DecodeError> {
        let head = reader.varint("Entry.kind")?;
        let kind = match head & ((1 << KIND_BITS) - 1) {
            1 => EntryKind::Command,
            2 => EntryKind::StopSign,
            _ => return Err(DecodeError::Invalid("Entry.kind")),
        };
        let len = usize::try_from(head >> KIND_BITS).unwrap_or(usize::MAX);
        if len > ENTRY_LIMIT {
            return Err(DecodeError::TooLong("Entry.body"));
        }
        Ok(Self { kind, body: reader.take(len, "Entry.body")? })
    }

    /// Copies the body into an owned entry.
    pub fn copied(self) -> Entry {
        Entry { kind: self.kind, body: Bytes::copy_from_slice(self.body) }
    }
}

/// A run of consecutive encoded entries.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Entries {
    count: usize,
    bytes: Bytes,
}

impl Entries {
    /// Wraps `count` encoded entries without validation. Use [`Decode`] for untrusted bytes.
    pub const fn from_encoded(count: usize, bytes: Bytes) -> Self {
        Self { count, bytes }
    }

    /// The number of entries.
    pub const fn len(&self) -> usize {
        self.count
    }

    /// Whether there are no entries.
    pub const fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// The concatenated encodings.
    pub const fn bytes(&self) -> &Bytes {
        &self.bytes
    }

    /// The entries.
    pub fn iter(&self) -> impl Iterator<Item = Entry<&[u8]>> {
        self.placed().map(|(entry, _)| entry)
    }

    /// The entries, each with its range in [`bytes`](Self::bytes).
    ///
    /// # Panics
    /// If [`from_encoded`](Self::from_encoded) was given invalid bytes.
    pub fn placed(&self) -> impl Iterator<Item = (Entry<&[u8]>, Range<usize>)> {
        let mut reader = Reader::new(&self.bytes);
        let len = self.bytes.len();
        let mut end = 0;
        (0..self.count).map(move |_| {
            let entry = Entry::read(&mut reader).expect("entries are checked where they arrive");
            let start = core::mem::replace(&mut end, len - reader.remaining());
            (entry, start..end)
        })
    }

    /// A copy that [pins no arena chunk](arena::detached).
    #[must_use]
    pub fn detached(&self) -> Self {
        Self { count: self.count, bytes: arena::detached(&self.bytes) }
    }

    #[inline]
    fn put_count<B: BufMut>(&self, out: &mut B) {
        assert!(self.count <= ENTRIES_LIMIT, "{} entries in one message", self.count);
        put_varint(out, self.count as u64);
    }

    /// The entries in `range` (0-based), without copying.
    ///
    /// # Panics
    /// If `range` is out of bounds.
    #[must_use]
    pub fn slice(&self, range: Range<usize>) -> Self {
        let start_of = |nth| match nth == self.count {
            true => self.bytes.len(),
            false => self.placed().nth(nth).expect("one of these entries").1.start,
        };
        Self { count: range.len(), bytes: self.bytes.slice(start_of(range.start)..start_of(range.end)) }
    }
}

impl<Body: AsRef<[u8]>> FromIterator<Entry<Body>> for Entries {
    fn from_iter<I: IntoIterator<Item = Entry<Body>>>(entries: I) -> Self {
        let mut count = 0;
        let mut bytes = Vec::new();
        for entry in entries {
            entry.encode(&mut bytes);
            count += 1;
        }
        Self { count, bytes: bytes.into() }
    }
}

impl fmt::Debug for Entries {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.iter().map(Entry::copied)).finish()
    }
}

impl Encode for Entries {
    fn encode<B: BufMut>(&self, out: &mut B) {
        self.put_count(out);
        out.put_slice(&self.bytes);
    }

    #[inline]
    fn encode_shared(&self, out: &mut Rope) {
        self.put_count(out.own());
        out.push(&self.bytes);
    }

    fn encoded_len(&self) -> usize {
        varint_len(self.count as u64) + self.bytes.len()
    }
}

impl Decode for Entries {
    fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let count = reader.size(ENTRIES_LIMIT, "Entries")?;
        let mut ahead = Reader::new(reader.rest());
        for _ in 0..count {
            Entry::read(&mut ahead)?;
        }
        Ok(Self { count, bytes: reader.take_bytes(reader.remaining() - ahead.remaining(), "Entries")? })
    }
}
