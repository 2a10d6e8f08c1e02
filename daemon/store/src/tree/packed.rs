//! A packed block: the [entries](super::entry) of neighboring records, in order.
//!
//! Only the first entry has its whole key, so a search reads the block from its start. A change rewrites one entry and the
//! head of the next. The functions here only compute those bytes, and the heap splices them in.

use core::cmp::Ordering;
use core::ops::Range;

use haystack_wire::ids::Version;

use super::entry::{Header, Origin, Stamp, write_head};
use super::{ByColumn, Column, Key, Name, Stored, common};

/// A block is divided where its halves lose the fewest shared bytes. Each such byte weighs as much as being this many bytes
/// away from the middle.
const SHARED_WEIGHT: usize = 32;

/// Where a name is in a block, or where it belongs. It is small, because every lookup copies it several times.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Position {
    /// The offset of the first entry that is not below the name.
    at: u16,
    /// The bytes that the name's key has in common with the key before that entry.
    shared: u16,
    /// The offset of the last earlier entry that has a stamp.
    stamped: u16,
    pub(super) is_found: bool,
}

impl Position {
    #[inline(always)]
    pub(super) const fn at(self) -> usize {
        self.at as usize
    }

    #[inline(always)]
    pub(super) const fn shared(self) -> usize {
        self.shared as usize
    }

    /// A position in a block of one record, which has this order to the name.
    pub(super) fn beside(order: Ordering) -> Self {
        Self { at: order.is_lt().into(), is_found: order.is_eq(), ..Self::default() }
    }

    /// Where the search for a later key can begin, if that has this many bytes in common with the key of this position.
    #[inline]
    pub(super) fn sharing(self, shared: usize) -> Self {
        Self { shared: self.shared().min(shared) as u16, ..self }
    }
}

/// The entries of a block.
#[derive(Clone, Copy, Debug)]
pub(super) struct Packed<'a> {
    pub(super) bytes: &'a [u8],
    pub(super) origin: Origin,
}

impl<'a> Packed<'a> {
    /// The entry at an offset, with all bytes from there on.
    #[inline(always)]
    fn entry(self, at: usize) -> Option<(Header, &'a [u8])> {
        let bytes = self.bytes.get(at..)?;
        Some((Header::read(bytes)?, bytes))
    }

    #[inline]
    pub(super) fn first(self) -> Name<'a> {
        let (header, bytes) = self.entry(0).expect("a block has a record");
        Name { key: &bytes[header.suffix()], column: header.column() }
    }

    /// The number of records before an offset.
    pub(super) fn counts_before(self, end: usize) -> ByColumn<u8> {
        let mut counts = [0; _];
        let mut rest = &self.bytes[..end];
        while let Some(header) = Header::read(rest) {
            counts[header.column() as usize] += 1;
            rest = &rest[header.len..];
        }
        counts
    }

    /// Whether all records have the same key.
    pub(super) fn has_one_key(self) -> bool {
        let read = |at| Some((at, self.entry(at)?.0));
        let entries = core::iter::successors(read(0), |(at, header)| read(at + header.len));
        entries.skip(1).all(|(_, header)| header.repeats_key())
    }

    /// Finds a name without reassembling any key.
    #[inline]
    pub(super) fn seek(self, name: Name<'_>) -> Position {
        self.seek_from(Position::default(), name)
    }

    /// Like [`Self::seek`], for a name above all records before `start`.
    pub(super) fn seek_from(self, start: Position, Name { key, column }: Name<'_>) -> Position {
        let mut rest = &self.bytes[start.at()..];
        let mut shared = start.shared();
        let mut stamped = self.bytes.len() - usize::from(start.stamped);
        let mut is_found = false;
        // The previous key is below `key`, and differs from it first at `shared`. A key that shares more with the previous one
        // has the same byte there, so it is below too. One that shares less exceeds both at an earlier byte.
        while let Some(header) = Header::read(rest)
            && header.shared >= shared
        {
            if header.shared == shared {
                let suffix = &rest[header.suffix()];
                let wanted = &key[shared..];
                let more = common(suffix, wanted);
                let order = suffix.get(more).cmp(&wanted.get(more)).then(header.column().cmp(&column));
                if order.is_ge() {
                    is_found = order.is_eq();
                    break;
                }
                shared += more;
            }
            stamped = if header.stamp > 0 { rest.len() } else { stamped };
            rest = &rest[header.len..];
        }
        let offset = |left: usize| (self.bytes.len() - left) as u16;
        Position { at: offset(rest.len()), shared: shared as u16, stamped: offset(stamped), is_found }
    }

    /// The version of the record before a position.
    #[inline]
    fn version_before(self, position: Position) -> Option<Version> {
        let (header, bytes) = self.entry(position.stamped.into()).filter(|_| position.at() > 0)?;
        Stamp::read(&bytes[header.stamp()], self.origin)
    }

    /// The record at a position, if it was found.
    #[inline]
    pub(super) fn stored(self, position: Position) -> Option<Stored<'a>> {
        let (header, bytes) = self.entry(position.at()).filter(|_| position.is_found)?;
        let version =
            Stamp::read(&bytes[header.stamp()], self.origin).or_else(|| self.version_before(position));
        Some(Stored::borrowed(&bytes[header.value()], version?))
    }

    /// The records from the position of `key` on.
    #[inline]
    pub(super) fn cursor(self, position: Position, key: &[u8]) -> Cursor<'a> {
        Cursor {
            rest: Self { bytes: &self.bytes[position.at()..], ..self },
            key: Key::from(&key[..position.shared()]),
            shared: 0,
            version: self.version_before(position),
        }
    }

    /// The header of the record at `position`, if a stamp and a value of these lengths can overwrite its own.
    #[inline]
    pub(super) fn overwritable(self, position: Position, stamp: usize, value: usize) -> Option<Header> {
        let (header, _) = self.entry(position.at())?;
        // A successor without a stamp would get the new version too.
        let is_inherited = || self.entry(position.at() + header.len).is_some_and(|(next, _)| next.stamp == 0);
        (header.stamp == stamp && header.value().len() == value && !is_inherited()).then_some(header)
    }

    /// Appends the bytes that put a record at its position to `out`, and returns the range that they replace.
    pub(super) fn put(
        self,
        position: Position,
        Name { key, column }: Name<'_>,
        (version, value): (Version, &[u8]),
        out: &mut Vec<u8>,
    ) -> Range<usize> {
        let at = position.at();
        let shared = position.shared();
        let mut previous = self.version_before(position);
        let stamp = Stamp::after(previous, version, value.len(), self.origin);
        write_head(out, column, (shared, &key[shared..]), &stamp, value.len());
        out.extend_from_slice(value);
        let mut end = at;
        if let Some((old, bytes)) = self.entry(at).filter(|_| position.is_found) {
            previous = Stamp::read(&bytes[old.stamp()], self.origin).or(previous);
            end += old.len;
        }
        if let Some((next, bytes)) = self.entry(end) {
            // `key` lies between the successor and the key before it, so it has all that those two share.
            let suffix = &bytes[next.suffix()];
            let more = common(&key[next.shared..], suffix);
            let own = Stamp::read(&bytes[next.stamp()], self.origin).or(previous);
            let stamp = Stamp::after(
                Some(version),
                own.expect("the first entry has a stamp"),
                next.value().len(),
                self.origin,
            );
            write_head(out, next.column(), (next.shared + more, &suffix[more..]), &stamp, next.value().len());
            end += next.value().start;
        }
        at..end
    }

    /// Like [`Self::put`], for removing the records from the position of `key` on, for as long as `take` accepts them.
    pub(super) fn remove_while(
        self,
        position: Position,
        key: &[u8],
        out: &mut Vec<u8>,
        mut take: impl FnMut(Name<'_>, Stored<'a>) -> bool,
    ) -> Range<usize> {
        let mut cursor = self.cursor(position, key);
        let previous = cursor.version;
        // Two keys have in common what all the keys between them share.
        let mut shared = usize::MAX;
        while let Some((column, stored)) = cursor.step() {
            shared = shared.min(cursor.shared);
            if !take(Name { key: &cursor.key, column }, stored) {
                let stamp = Stamp::after(previous, stored.version, stored.value.len(), self.origin);
                write_head(out, column, (shared, &cursor.key[shared..]), &stamp, stored.value.len());
                return position.at()..self.bytes.len() - cursor.rest.bytes.len() - stored.value.len();
            }
        }
        position.at()..self.bytes.len()
    }

    /// Appends the bytes that add the records of the following block to `out`.
    pub(super) fn extend(self, right: Packed<'_>, out: &mut Vec<u8>) {
        let name = right.first();
        let first = right.stored(Position::beside(Ordering::Equal)).expect("a block has a record");
        self.put(self.seek(name), name, (first.version, first.value), out);
        out.extend_from_slice(&right.bytes[right.entry(0).map_or(0, |(header, _)| header.len)..]);
    }

    /// The best offset at which to divide a block of several records. It is usually near the middle, but prefers the boundary
    /// between two collections, after which each of them can fill its block from that end.
    pub(super) fn divider(self) -> usize {
        let mut at = self.entry(0).map_or(0, |(first, _)| first.len);
        let mut best = (usize::MAX, at);
        while let Some((header, _)) = self.entry(at) {
            let apart = if header.repeats_key() { self.bytes.len() } else { 0 };
            best = best.min((apart + header.shared * SHARED_WEIGHT + at.abs_diff(self.bytes.len() / 2), at));
            at += header.len;
        }
        best.1
    }

    /// The block of the records from an offset on. The bytes before that offset are a block already.
    pub(super) fn tail(self, at: usize) -> Vec<u8> {
        let mut cursor = self.cursor(Position::default(), &[]);
        let mut out = Vec::with_capacity(self.bytes.len());
        while let Some((column, stored)) = cursor.step() {
            let end = self.bytes.len() - cursor.rest.bytes.len();
            if end > at {
                let stamp = Stamp::new(stored.version, self.origin);
                write_head(&mut out, column, (0, &cursor.key), &stamp, stored.value.len());
                out.extend_from_slice(&self.bytes[end - stored.value.len()..]);
                break;
            }
        }
        out
    }
}

/// Walks over a block, and reassembles each key.
#[derive(Debug)]
pub(super) struct Cursor<'a> {
    pub(super) rest: Packed<'a>,
    /// The key of the latest record.
    pub(super) key: Key,
    /// The bytes of that key that the record before it has too.
    shared: usize,
    version: Option<Version>,
}

impl<'a> Cursor<'a> {
    /// A cursor without records.
    pub(super) fn empty(origin: Origin) -> Self {
        Self { rest: Packed { bytes: &[], origin }, key: Key::new(), shared: 0, version: None }
    }

    #[inline]
    pub(super) fn step(&mut self) -> Option<(Column, Stored<'a>)> {
        let header = Header::read(self.rest.bytes)?;
        let (bytes, rest) = self.rest.bytes.split_at(header.len);
        self.rest.bytes = rest;
        self.shared = header.shared;
        self.key.truncate(header.shared);
        self.key.extend_from_slice_copy(&bytes[header.suffix()]);
        self.version = Stamp::read(&bytes[header.stamp()], self.rest.origin).or(self.version);
        Some((header.column(), Stored::borrowed(&bytes[header.value()], self.version?)))
    }
}
