//! Copy-on-write snapshots: the state at one log position, readable in parts while writes continue.
//!
//! # The canonical encoding
//!
//! Numbers are varints unless noted. The encoding of a state's sessions, and of any key range, is the same on every
//! replica and for every piece size.
//!
//! Table of contents: format (1 byte, value 2), group, first slot and last slot (2 bytes each), number of sessions,
//! number of records. The rest is the sorted boundary keys (length and key) that divide the records into parts. Only
//! the boundary keys may differ between replicas. A partition whose clock has started uses format 3, which inserts the
//! clock, each table's row count and the subscriptions before the boundary keys.
//! A partition with collections or feeds uses format 4, which adds the next collection's number and the row counts of four
//! more tables. Each of its boundary keys follows a byte for the tree that it divides: 0 for the records, and 1 to 4 for
//! those tables.
//!
//! Sessions in ID order: group, index, `ack_below`, number of replies, then the replies in `seq` order. A reply is
//! `seq - ack_below`, slot (2 bytes), kind (1 byte) and, except for kind 0, a version. The kinds are: 0 never applies, 1
//! written, 2 deleted nothing, 3 deleted a value, 4 mismatch with nothing, 5 mismatch with a value, 6 transaction.
//! Kinds 3 and 5 add the version (group, index) of the record that was found. Kind 5 then adds its value, and kind 6
//! adds the decision or a forwarded command's wrapped reply, each as length and bytes.
//!
//! Records in key order: length of the key, version (group, index), length of the value, key, value. The rows of
//! a table look the same.
//!
//! A piece ends between two replies or two records.

use core::cmp::Ordering;
use core::iter::Peekable;
use core::ops::Bound;
use std::collections::BTreeMap;

use bytes::{BufMut, Bytes};
use haystack_wire::codec::{Encode, put_bytes, put_varint};
use haystack_wire::ids::{GroupId, LogIndex, SessionId};
use haystack_wire::message::client::{Effect, Outcome};
use haystack_wire::message::snapshot::Part;

use super::records::{Records, Walk};
use super::sessions::{Answer, Session, Sessions};
use super::tables::Table;
use super::tree::{Change, Contents, Iter, Record, Shape, Tree};
use super::{RECORD_OVERHEAD, REPLY_OVERHEAD, SESSION_OVERHEAD, Store};

/// First byte of the encoding.
pub(super) const FORMAT: u8 = 2;
/// The format byte of a state with a clock, tables and subscriptions.
pub(super) const FORMAT_TABLES: u8 = 3;
/// The format byte of a state that also has collections, or entries of feeds.
pub(super) const FORMAT_COLLECTIONS: u8 = 4;
/// Maximum bytes per chunk, about a millisecond of work. A single larger element may exceed it.
pub const CHUNK_LIMIT: usize = 1024 * 1024;
/// Maximum records and sessions scanned per chunk: a few milliseconds of work.
const WALK_LIMIT: usize = 32 * 1024;
/// Maximum number of record parts. Parts stay near 300 KiB for states up to 5 GiB.
const PARTS_LIMIT: usize = 16 * 1024;
/// Maximum length of a key used as a part boundary, which keeps the table of contents to a few MiB.
const DIVIDER_LIMIT: usize = 128;

/// The typical bytes of an encoded record apart from its key and value.
const ENCODED_OVERHEAD: u64 = 7;

/// Identifies a frozen state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct FrozenId {
    /// The state includes the entries below this index.
    pub index: LogIndex,
    /// The state's digest.
    pub digest: u128,
}

/// A piece of a frozen snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Chunk {
    /// The beginning of the part that was asked for.
    Bytes {
        /// Whole encoded records, sessions or replies. May be empty although more follow, if the scan budget ran out.
        bytes: Bytes,
        /// What is left of the part.
        rest: Option<Part>,
    },
    /// This replica has discarded the snapshot, or never had it.
    Gone,
}

/// A snapshot's overlay: the old form of everything that changed since the freeze.
#[derive(Debug)]
pub(super) struct Frozen {
    id: FrozenId,
    group: GroupId,
    pub(super) header: Vec<u8>,
    records: Tree,
    /// Indexed by [`Table`]. Holds only the tables of the state's format.
    tables: Vec<Tree>,
    sessions: BTreeMap<SessionId, Session>,
    session_bytes: u64,
    /// Whether the rows being saved belong to deleted collections.
    pub(super) is_freeing_garbage: bool,
    /// The bytes of such rows that have been saved.
    garbage_bytes: u64,
    /// How far a checkpoint has been read: the number of a tree (0 for the records, then the tables) and a key in that
    /// tree. The sessions and all earlier records are no longer needed. Always `None` in a snapshot.
    cursor: Option<(usize, Bytes)>,
}

impl Frozen {
    /// Approximate size of the overlay in bytes.
    pub(super) fn bytes(&self) -> u64 {
        let trees = self.tables.iter().chain([&self.records]);
        trees.map(|tree| tree.bytes() + tree.len() * RECORD_OVERHEAD).sum::<u64>() + self.session_bytes
    }

    /// The bytes that count towards the overlay's limit. Garbage is exempt: saving it takes no more memory than freeing
    /// it has released, and the leader that paces the freeing cannot see the overlays of other replicas.
    pub(super) fn limited_bytes(&self) -> u64 {
        let rows = self
            .tables
            .get(Table::Rows as usize)
            .map_or(0, |tree| tree.bytes() + tree.len() * RECORD_OVERHEAD);
        self.bytes() - self.garbage_bytes.min(rows)
    }

    /// The trees that hold saved records.
    pub(super) fn into_trees(self) -> impl Iterator<Item = Tree> {
        self.tables.into_iter().chain([self.records]).filter(|tree| tree.len() > 0)
    }

    /// Frees everything that precedes `next` in a checkpoint, and stops saving it.
    pub(super) fn advance_to(&mut self, next: &Part) {
        let (tree, from) = match next {
            Part::Contents | Part::Sessions { .. } => return,
            Part::Records { from, .. } => (0, from),
            Part::Table { table, from } | Part::Range { table, from, .. } => (*table as usize + 1, from),
        };
        (self.sessions, self.session_bytes) = (BTreeMap::new(), 0);
        for (number, saved) in [&mut self.records].into_iter().chain(&mut self.tables).enumerate() {
            drop_saved(saved, |key| (number, key) < (tree, &**from));
        }
        self.cursor = Some((tree, from.clone()));
    }

    /// The part that covers a whole table, if the state has that table.
    pub(super) fn whole_table(&self, table: u32) -> Option<Part> {
        let from = Bytes::new();
        let part = if table < Table::Heads as u32 {
            Part::Table { table, from }
        } else {
            Part::Range { table, from, until: None }
        };
        ((table as usize) < self.tables.len()).then_some(part)
    }

    /// Saves a record or table row before its first change since the freeze.
    pub(super) fn save_record(&mut self, table: Option<Table>, old: &Record<'_>) {
        let position = (table.map_or(0, |table| table as usize + 1), old.key);
        if self.current(old) && self.cursor.as_ref().is_none_or(|(tree, key)| position >= (*tree, &**key)) {
            let saved = table.map_or(&mut self.records, |table| &mut self.tables[table as usize]);
            saved.put(old.key, old.version, Contents::of(old));
            if self.is_freeing_garbage {
                self.garbage_bytes += old.size() as u64 + RECORD_OVERHEAD;
            }
        }
    }

    /// Saves a session before its first change since the freeze.
    pub(super) fn save_touched(&mut self, id: SessionId, session: &Session) {
        if self.unsaved(session) && self.cursor.is_none() {
            let replies = session.replies.len() as u64 * REPLY_OVERHEAD;
            self.session_bytes += SESSION_OVERHEAD + replies + session.pinned;
            self.sessions.insert(id, session.clone());
        }
    }

    /// Whether a session is unchanged since the freeze. False for sessions opened later.
    fn unsaved(&self, session: &Session) -> bool {
        session.touched < self.id.index
    }

    /// Whether a record was written before the freeze.
    fn current(&self, record: &Record<'_>) -> bool {
        record.version.group != self.group || record.version.index < self.id.index
    }

    /// The table of contents: the header, followed by the keys that split the records into parts.
    fn contents(&self, live: &Store) -> Vec<u8> {
        let mut out = self.header.clone();
        let is_format_4 = self.tables.len() == Table::ALL.len();
        let tables = Table::LEVEL_4.iter().filter(|_| is_format_4).map(|table| live.table(*table));
        let trees: Vec<&Records> = [&live.records].into_iter().chain(tables).collect();
        let total: u64 = trees.iter().map(|tree| tree.bytes()).sum();
        for (number, tree) in (0_u8..).zip(trees) {
            let share = PARTS_LIMIT as u64 * tree.bytes() / total.max(1);
            for key in tree.dividers(share as usize, DIVIDER_LIMIT) {
                out.extend(is_format_4.then_some(number));
                put_bytes(&mut out, key);
            }
        }
        out
    }

    /// Appends sessions to `out` and returns the remaining part.
    fn write_sessions(
        &self,
        live: &Sessions,
        mut after: Option<SessionId>,
        mut skip: u64,
        out: &mut Piece,
    ) -> Option<Part> {
        let from = after.map_or(Bound::Unbounded, Bound::Excluded);
        let mut saved = self.sessions.range((from, Bound::Unbounded)).peekable();
        let mut live = live.iter(after).peekable();
        loop {
            let id = match (saved.peek(), live.peek()) {
                (None, None) => return None,
                (Some((saved, _)), Some((live, _))) => *live.min(saved),
                (Some((saved, _)), None) => **saved,
                (None, Some((live, _))) => *live,
            };
            if out.is_full() {
                return Some(Part::Sessions { after, skip });
            }
            let saved = saved.next_if(|(saved, _)| **saved == id).map(|(_, session)| session);
            let live = live.next_if(|(live, _)| *live == id).map(|(_, session)| session);
            if let Some(session) = saved.or(live.filter(|session| self.unsaved(session))) {
                skip = write_session(id, session, skip, out);
                if skip < session.replies.len() as u64 {
                    return Some(Part::Sessions { after, skip });
                }
                skip = 0;
            }
            after = Some(id);
        }
    }

    /// Appends records or rows to `out` and returns the key to continue from.
    fn write_records(
        &self,
        (saved, live): (&Tree, &Records),
        from: &[u8],
        until: Option<&Bytes>,
        out: &mut Piece,
    ) -> Option<Bytes> {
        let mut saved = saved.iter_from(from).peekable();
        let mut live = live.iter_from(from).peekable();
        while let Some(record) = next_frozen(&mut saved, &mut live) {
            if until.is_some_and(|until| record.key >= &**until) {
                return None;
            }
            if out.is_full() || !out.has_room(record.size()) {
                return Some(Bytes::copy_from_slice(record.key));
            }
            if self.current(&record) {
                write_record(&record, &mut out.bytes);
            }
        }
        None
    }
}

/// Removes records from the start of `saved` while `is_read` holds for their keys.
pub(super) fn drop_saved(saved: &mut Tree, is_read: impl Fn(&[u8]) -> bool) {
    while let Some(row) = saved.iter(None).next().filter(|row| is_read(row.key)) {
        let key = row.key.to_vec();
        saved.update(&key, |_| (Change::Remove, ()));
    }
}

/// Merges saved and live records in key order, preferring the saved one. Records added since the freeze are included.
pub(super) fn next_frozen<'a>(
    saved: &mut Peekable<Iter<'a>>,
    live: &mut Peekable<Walk<'a>>,
) -> Option<Record<'a>> {
    match (saved.peek(), live.peek()) {
        (Some(first), Some(second)) => match first.key.cmp(second.key) {
            Ordering::Less => saved.next(),
            Ordering::Greater => live.next(),
            Ordering::Equal => {
                live.next();
                saved.next()
            }
        },
        (None, _) => live.next(),
        (_, None) => saved.next(),
    }
}

/// A piece that is being filled.
#[derive(Debug)]
struct Piece {
    bytes: Vec<u8>,
    limit: usize,
    /// How many more elements may be looked at.
    budget: usize,
}

impl Piece {
    /// Charges one element to the scan budget. Returns true if the size limit or the budget is exhausted.
    fn is_full(&mut self) -> bool {
        if self.budget == 0 || self.bytes.len() >= self.limit {
            return true;
        }
        self.budget -= 1;
        false
    }

    /// Whether `size` more bytes fit. The first element always does.
    fn has_room(&self, size: usize) -> bool {
        self.bytes.is_empty() || self.bytes.len() + size <= self.limit
    }
}

/// Appends a session without its first `skip` replies; returns how many replies are written or were skipped.
fn write_session(id: SessionId, session: &Session, skip: u64, out: &mut Piece) -> u64 {
    if skip == 0 {
        id.encode(&mut out.bytes);
        put_varint(&mut out.bytes, session.ack_below);
        put_varint(&mut out.bytes, session.replies.len() as u64);
    }
    let mut done = skip;
    for reply in session.replies.iter().skip(skip as usize) {
        // Always write the first reply: with `skip` still 0, the next request would repeat the session header.
        if done > 0 && !out.has_room(reply.answer.pinned() as usize) {
            break;
        }
        put_varint(&mut out.bytes, reply.seq - session.ack_below);
        reply.slot.encode(&mut out.bytes);
        write_answer(&reply.answer, &mut out.bytes);
        done += 1;
    }
    done
}

fn write_answer(answer: &Answer, out: &mut Vec<u8>) {
    let (at, effect) = match answer.outcome() {
        Outcome::Applied { at, effect } => (at, effect),
        Outcome::Executed { at, decision } => {
            out.put_u8(6);
            at.encode(out);
            return put_bytes(out, &decision);
        }
        _ => return out.put_u8(0),
    };
    let (kind, version, value) = match &effect {
        Effect::Written => (1, None, None),
        Effect::Deleted { previous } => (2 + u8::from(previous.is_some()), *previous, None),
        Effect::Mismatch { actual } => {
            let (version, value) = (actual.as_ref().map(|actual| actual.version), actual.as_ref());
            (4 + u8::from(actual.is_some()), version, value.map(|actual| &actual.value))
        }
    };
    out.put_u8(kind);
    at.encode(out);
    version.iter().for_each(|version| version.encode(out));
    if let Some(value) = value {
        put_bytes(out, value);
    }
}

fn write_record(record: &Record<'_>, out: &mut Vec<u8>) {
    put_varint(out, record.key.len() as u64);
    record.version.encode(out);
    put_varint(out, record.value.len() as u64);
    out.extend_from_slice(record.key);
    out.extend_from_slice(record.value);
}

impl Store {
    /// Freezes the current state as the snapshot at `index`. All entries below `index` must be applied. If a snapshot
    /// is already frozen, returns its ID instead, whatever its index: call [`Self::thaw`] first to get a newer one.
    /// Takes as long as [`Self::digest`].
    ///
    /// # Panics
    /// If an entry at or after `index` was applied.
    pub fn freeze(&mut self, index: LogIndex) -> FrozenId {
        if let Some(frozen) = &self.overlays.snapshot {
            return frozen.id;
        }
        let frozen = self.capture(index);
        self.stats.frozen += 1;
        self.overlays.snapshot.insert(frozen).id
    }

    pub(super) fn capture(&mut self, index: LogIndex) -> Box<Frozen> {
        assert!(index >= self.applied, "the state is at {}, not at {index}", self.applied);
        // Advance the applied index, so that no later change can have a position inside the snapshot.
        self.applied = index;
        let mut header = vec![if self.clock == 0 { FORMAT } else { FORMAT_TABLES }];
        self.group.encode(&mut header);
        self.first.encode(&mut header);
        self.last.encode(&mut header);
        put_varint(&mut header, self.sessions());
        put_varint(&mut header, self.len());
        let mut tables = Vec::new();
        if self.clock != 0 {
            put_varint(&mut header, self.clock);
            Table::TIMED.iter().for_each(|table| put_varint(&mut header, self.table(*table).len()));
            self.subscriptions.encode(&mut header);
            tables.extend(Table::TIMED.map(|_| Tree::new(self.group, Shape::DEFAULT)));
        }
        if self.has_collections() || self.table(Table::Feeds).len() > 0 {
            header[0] = FORMAT_COLLECTIONS;
            put_varint(&mut header, self.next_collection);
            Table::LEVEL_4.iter().for_each(|table| put_varint(&mut header, self.table(*table).len()));
            tables.extend(Table::LEVEL_4.map(|_| Tree::new(self.group, Shape::DEFAULT)));
        }
        let id = FrozenId { index, digest: self.digest() };
        Box::new(Frozen {
            id,
            group: self.group,
            header,
            records: Tree::new(self.group, Shape::DEFAULT),
            tables,
            sessions: BTreeMap::new(),
            session_bytes: 0,
            is_freeing_garbage: false,
            garbage_bytes: 0,
            cursor: None,
        })
    }

    /// The snapshot that is frozen.
    pub fn frozen(&self) -> Option<FrozenId> {
        self.overlays.snapshot.as_ref().map(|frozen| frozen.id)
    }

    /// The approximate size of the current state's encoding.
    pub fn snapshot_bytes(&self) -> u64 {
        self.bytes() - self.rows() * (RECORD_OVERHEAD - ENCODED_OVERHEAD)
    }

    /// Bytes of old data retained for the frozen snapshot.
    pub fn snapshot_overlay_bytes(&self) -> u64 {
        self.overlays.snapshot.as_ref().map_or(0, |frozen| frozen.bytes())
    }

    /// Releases the frozen snapshot, if any.
    pub fn thaw(&mut self) {
        self.overlays.discard_snapshot();
    }

    /// Drops the snapshot if its overlay exceeds the limit.
    pub(super) fn end_overrun(&mut self) {
        if self.overlays.snapshot.as_ref().is_some_and(|frozen| frozen.limited_bytes() > self.limits.overlay)
        {
            self.overlays.discard_snapshot();
            self.stats.overrun += 1;
        }
    }

    /// The beginning of a part of the frozen snapshot `id`, about `limit` bytes (at most [`CHUNK_LIMIT`]).
    pub fn chunk(&self, id: FrozenId, part: &Part, limit: usize) -> Chunk {
        let Some(frozen) = self.overlays.snapshot.as_deref().filter(|frozen| frozen.id == id) else {
            return Chunk::Gone;
        };
        let (bytes, rest) = self.read_frozen(frozen, part, limit);
        Chunk::Bytes { bytes, rest }
    }

    pub(super) fn read_frozen(&self, frozen: &Frozen, part: &Part, limit: usize) -> (Bytes, Option<Part>) {
        let limit = limit.clamp(1, CHUNK_LIMIT);
        let mut piece = Piece { bytes: Vec::new(), limit, budget: WALK_LIMIT };
        let rest = match part {
            Part::Contents => {
                piece.bytes = frozen.contents(self);
                None
            }
            Part::Sessions { after, skip } => {
                frozen.write_sessions(&self.sessions, *after, *skip, &mut piece)
            }
            Part::Records { from, until } => {
                piece.bytes.reserve(limit);
                let rest =
                    frozen.write_records((&frozen.records, &self.records), from, until.as_ref(), &mut piece);
                rest.map(|from| Part::Records { from, until: until.clone() })
            }
            Part::Table { table, from } => {
                let rows = frozen.tables.iter().zip(&*self.tables).nth(*table as usize);
                let rest = rows.and_then(|rows| frozen.write_records(rows, from, None, &mut piece));
                rest.map(|from| Part::Table { table: *table, from })
            }
            Part::Range { table, from, until } => {
                piece.bytes.reserve(limit);
                let rows = frozen.tables.iter().zip(&*self.tables).nth(*table as usize);
                let rest = rows.and_then(|rows| frozen.write_records(rows, from, until.as_ref(), &mut piece));
                rest.map(|from| Part::Range { table: *table, from, until: until.clone() })
            }
        };
        (Bytes::from(piece.bytes), rest)
    }
}
