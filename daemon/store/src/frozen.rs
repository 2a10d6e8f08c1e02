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
//! those tables. A partition with parts of large commits or long events uses format 5, which adds three tables in the same way.
//! A partition with flushed keys uses format 6, which adds its [tombstones](crate::tombstones) before the boundary keys.
//! From format 3 on, the bit [`HAS_ORIGIN`] in the format byte says that the clock's origin and outages follow the clock.
//! From format 5 on, the bit [`HAS_FIELD_SCHEDULE`] adds one more table, and with it the bit [`HAS_LEASES`] another.
//!
//! Sessions in ID order: group, index, `ack_below`, number of replies, any [owner](HAS_OWNER), then the replies in `seq`
//! order. A reply is
//! `seq - ack_below`, slot (2 bytes), kind (1 byte) and, except for kind 0, a version. The kinds are: 0 never applies, 1
//! written, 2 deleted nothing, 3 deleted a value, 4 mismatch with nothing, 5 mismatch with a value, 6 transaction.
//! Kinds 3 and 5 add the version (group, index) of the record that was found. Kind 5 then adds its value, and kind 6
//! adds the decision or a forwarded command's wrapped reply, each as length and bytes.
//!
//! Records in key order: length of the key, version (group, index), length of the value, key, value. The rows of
//! a table look the same. The length of a patched value, here and in its first piece, has the bit [`PATCHED`].
//!
//! A piece ends between two replies or two records. A value beyond [`COPIED_MAX`] has pieces of its own ([`Part::Long`]): the
//! first begins with the version and the length of the value, and the others hold only its bytes.

use crate::limits::{REPLY_OVERHEAD, SESSION_OVERHEAD};
use crate::records::Walk;
use crate::replies::Answer;
use crate::sessions::{Session, Sessions};
use crate::tables::{Table, Trees};
use crate::tree::{COPIED_MAX, Column, Iter, Record, Shape, Stored, Tree};
use bytes::{BufMut, Bytes};
use core::cmp::Ordering;
use core::ops::Bound;
use core::ops::ControlFlow::{Break, Continue};
use haystack_wire::codec::{Encode, put_bytes, put_varint};
use haystack_wire::ids::{GroupId, LogIndex, SessionId};
use haystack_wire::message::client::{Effect, Outcome};
use haystack_wire::message::snapshot::Part;
use haystack_wire::unlisted_variant;
use std::collections::BTreeMap;

/// First byte of the encoding.
pub(super) const FORMAT: u8 = 2;
/// The format byte of a state with a clock, tables and subscriptions.
pub(super) const FORMAT_TABLES: u8 = 3;
/// The format byte of a state that also has collections, or entries of feeds.
pub(super) const FORMAT_COLLECTIONS: u8 = 4;
/// The format byte of a state that needs feature level 5.
pub(super) const FORMAT_LARGE: u8 = 5;
/// The format byte of a state that also has tombstones, and so needs feature level 8.
pub(super) const FORMAT_FLUSHES: u8 = 6;
/// Added to the format byte of a state whose clock has an origin, and which so needs feature level 9.
pub(super) const HAS_ORIGIN: u8 = 0x80;
/// Added to the format byte of a state with a schedule of hash fields, which needs feature level 9.
pub(super) const HAS_FIELD_SCHEDULE: u8 = 0x40;
/// Added to the format byte of a state with leases, which need feature level 10.
pub(super) const HAS_LEASES: u8 = 0x20;
/// Added to the number of a session's replies if its owner follows, which needs feature level 9.
pub(super) const HAS_OWNER: u64 = 0x80;
/// Marks the length of a value that the digest covers by its blocks. Such a value needs feature level 6.
pub(super) const PATCHED: usize = 1 << 29;
/// Maximum bytes per chunk, about a millisecond of work. A single larger element may exceed it.
pub const CHUNK_LIMIT: usize = 1024 * 1024;
/// Maximum records and sessions scanned per chunk: a few milliseconds of work.
const WALK_LIMIT: usize = 32 * 1024;
/// Maximum number of record parts. Parts stay near 300 KiB for states up to 5 GiB.
const PARTS_LIMIT: usize = 16 * 1024;
/// Maximum length of a key used as a part boundary, which keeps the table of contents to a few MiB.
const DIVIDER_LIMIT: usize = 128;

/// The typical bytes of an encoded record apart from its key and value.
pub(super) const ENCODED_OVERHEAD: u64 = 7;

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
    pub(super) id: FrozenId,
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
    /// The bytes that ticks have added to a snapshot by freeing flushed keys and their collections.
    pub(super) discarded_bytes: u64,
    /// The memory of a snapshot's records and rows at the freeze.
    pub(super) record_bytes: u64,
    /// How far a checkpoint has been read: the number of a tree (0 for the records, then the tables) and a key in that
    /// tree. The sessions and all earlier records are no longer needed. Always `None` in a snapshot.
    cursor: Option<(usize, Bytes)>,
}

impl Frozen {
    /// An empty overlay for a state whose format has this many tables.
    pub(super) fn new(id: FrozenId, group: GroupId, header: Vec<u8>, tables: usize) -> Box<Self> {
        let tree = || Tree::new(group, Shape::DEFAULT);
        Box::new(Self {
            id,
            group,
            header,
            records: tree(),
            tables: (0..tables).map(|_| tree()).collect(),
            sessions: BTreeMap::new(),
            session_bytes: 0,
            is_freeing_garbage: false,
            garbage_bytes: 0,
            discarded_bytes: 0,
            record_bytes: 0,
            cursor: None,
        })
    }

    /// About `limit` bytes from the start of `part`, and what is left of the part.
    pub(super) fn read(
        &self,
        live: &Trees,
        sessions: &Sessions,
        part: &Part,
        limit: usize,
    ) -> (Bytes, Option<Part>) {
        let limit = limit.clamp(1, CHUNK_LIMIT);
        let mut piece = Piece { bytes: Vec::new(), limit, budget: WALK_LIMIT };
        let rest = match part {
            Part::Contents => {
                piece.bytes = self.contents(live);
                None
            }
            Part::Sessions { after, skip } => self.write_sessions(sessions, *after, *skip, &mut piece),
            Part::Records { from, until } => self.write_records(live, None, from, until.as_ref(), &mut piece),
            Part::Table { table, from } => self.write_records(live, Some(*table), from, None, &mut piece),
            Part::Range { table, from, until } => {
                self.write_records(live, Some(*table), from, until.as_ref(), &mut piece)
            }
            Part::Long { table, key, offset, until } => {
                return self
                    .read_long(live, *table, key, *offset as usize, until.as_ref(), limit)
                    .unwrap_or_default();
            }
        };
        (Bytes::from(piece.bytes), rest)
    }

    /// Approximate size of the overlay in bytes.
    pub(super) fn bytes(&self) -> u64 {
        let trees = self.tables.iter().chain([&self.records]);
        trees.map(Tree::memory).sum::<u64>() + self.session_bytes
    }

    /// The bytes that count towards the overlay's limit. Garbage is exempt: saving it takes no more memory than freeing
    /// it has released, and the leader that paces the freeing cannot see the overlays of other replicas.
    pub(super) fn limited_bytes(&self) -> u64 {
        let rows = self.tables.get(Table::Rows as usize).map_or(0, Tree::memory);
        self.bytes() - self.garbage_bytes.min(rows)
    }

    /// The trees that hold saved records.
    pub(super) fn into_trees(self) -> impl Iterator<Item = Tree> {
        self.tables.into_iter().chain([self.records]).filter(|tree| tree.size().records > 0)
    }

    /// Frees everything that precedes `next` in a checkpoint, and stops saving it.
    pub(super) fn advance_to(&mut self, next: &Part) {
        let (tree, from) = match next {
            Part::Contents | Part::Sessions { .. } => return,
            Part::Records { from, .. } => (0, from),
            Part::Table { table, from } | Part::Range { table, from, .. } => (*table as usize + 1, from),
            Part::Long { table, key, .. } => (table.map_or(0, |table| table as usize + 1), key),
        };
        self.sessions = BTreeMap::new();
        self.session_bytes = 0;
        for (number, saved) in [&mut self.records].into_iter().chain(&mut self.tables).enumerate() {
            drop_saved(saved, |key| (number, key) < (tree, &**from));
        }
        self.cursor = Some((tree, from.clone()));
    }

    /// The part that covers a whole table, if the state has that table.
    pub(super) fn whole_table(&self, table: u32) -> Option<Part> {
        ((table as usize) < self.tables.len()).then(|| range(Some(table), Bytes::new(), None))
    }

    /// Saves a record or table row before its first change since the freeze.
    pub(super) fn save_record(&mut self, table: Option<Table>, key: &[u8], old: &Stored<'_>) {
        let position = (table.map_or(0, |table| table as usize + 1), key);
        if self.current(old) && self.cursor.as_ref().is_none_or(|(tree, key)| position >= (*tree, &**key)) {
            let saved = table.map_or(&mut self.records, |table| &mut self.tables[table as usize]);
            let before = saved.memory();
            saved.put(Column::Main, key, old.version, old.contents());
            if self.is_freeing_garbage {
                self.garbage_bytes += saved.memory().saturating_sub(before);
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
    fn current(&self, record: &Stored<'_>) -> bool {
        record.version.group != self.group || record.version.index < self.id.index
    }

    /// The table of contents: the header, followed by the keys that split the records into parts.
    fn contents(&self, live: &Trees) -> Vec<u8> {
        let mut out = self.header.clone();
        let names_trees = self.tables.len() > Table::TIMED.len();
        let tables = Table::ALL[..self.tables.len()].iter().skip(Table::TIMED.len()).copied().map(Some);
        let trees: Vec<_> = [None].into_iter().chain(tables).map(|table| live.get(table)).collect();
        let total: u64 = trees.iter().map(|tree| tree.size().bytes).sum();
        for (number, tree) in (0_u8..).zip(trees) {
            let share = PARTS_LIMIT as u64 * tree.size().bytes / total.max(1);
            for key in tree.dividers(share as usize, DIVIDER_LIMIT) {
                out.extend(names_trees.then_some(number));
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

    /// The saved and the live records, or rows of a table, from a key on.
    fn walks<'a>(&'a self, live: &'a Trees, table: Option<u32>, from: &[u8]) -> Option<(Iter<'a>, Walk<'a>)> {
        let (saved, live) = match table {
            None => (&self.records, live.records()),
            Some(table) => (self.tables.get(table as usize)?, live.table(Table::ALL[table as usize])),
        };
        Some((saved.main().iter_from(from), live.iter_from(from)))
    }

    /// The records, or the rows of a table, in a range of keys. Those added since the freeze are included.
    fn records<'a>(
        &'a self,
        live: &'a Trees,
        table: Option<u32>,
        from: &[u8],
        until: Option<&'a Bytes>,
    ) -> Option<impl Iterator<Item = Record<'a>> + use<'a>> {
        let (saved, live) = self.walks(live, table, from)?;
        let all = merged(saved, live);
        Some(all.take_while(move |record| until.is_none_or(|until| *record.key < **until)))
    }

    /// Appends records or rows to `out` and returns the remaining part.
    fn write_records(
        &self,
        live: &Trees,
        table: Option<u32>,
        from: &[u8],
        until: Option<&Bytes>,
        out: &mut Piece,
    ) -> Option<Part> {
        if table.is_none_or(|table| table >= Table::Heads as u32) {
            out.bytes.reserve(out.limit);
        }
        // Breaks with what is left of the part.
        let mut write = |key: &[u8], record: Stored<'_>| {
            if until.is_some_and(|until| key >= &**until) {
                return Break(None);
            }
            if record.value.len() > COPIED_MAX && self.current(&record) {
                let key = Bytes::copy_from_slice(key);
                return Break(Some(Part::Long { table, key, offset: 0, until: until.cloned() }));
            }
            if out.is_full() || !out.has_room(key.len() + record.value.len()) {
                return Break(Some(range(table, Bytes::copy_from_slice(key), until)));
            }
            if self.current(&record) {
                write_record(key, &record, &mut out.bytes);
            }
            Continue(())
        };
        // This merges as `merged` does, but without copying the key of each live record.
        let (saved, live) = self.walks(live, table, from)?;
        let mut saved = saved.peekable();
        let flow = live.try_visit(|key, record| {
            while saved.peek().is_some_and(|old| *old.key <= *key)
                && let Some(old) = saved.next()
            {
                write(&old.key, old.stored)?;
                if *old.key == *key {
                    return Continue(());
                }
            }
            write(key, record)
        });
        flow.break_value().or_else(|| saved.try_for_each(|old| write(&old.key, old.stored)).break_value())?
    }

    /// Reads a piece of a [`Part::Long`]. Returns `None` if the frozen state has no such bytes.
    fn read_long(
        &self,
        live: &Trees,
        table: Option<u32>,
        key: &Bytes,
        offset: usize,
        until: Option<&Bytes>,
        limit: usize,
    ) -> Option<(Bytes, Option<Part>)> {
        let mut records = self.records(live, table, key, until)?;
        let record =
            records.next().filter(|it| *it.key == **key && self.current(it) && offset < it.value.len())?;
        let end = record.value.len().min(offset + limit);
        let mut bytes = record.share().slice(offset..end);
        if offset == 0 {
            let mut first = Vec::new();
            record.version.encode(&mut first);
            put_varint(&mut first, marked_len(&record));
            first.extend_from_slice(&bytes);
            bytes = first.into();
        }
        let rest = if end < record.value.len() {
            Some(Part::Long { table, key: key.clone(), offset: end as u32, until: until.cloned() })
        } else {
            records.next().map(|next| range(table, next.share_key(), until))
        };
        Some((bytes, rest))
    }
}

/// The part for a range of the records, or of a table. The tables of feature level 3 are read to their end.
pub(super) fn range(table: Option<u32>, from: Bytes, until: Option<&Bytes>) -> Part {
    match table {
        None => Part::Records { from, until: until.cloned() },
        Some(table) if table < Table::Heads as u32 => Part::Table { table, from },
        Some(table) => Part::Range { table, from, until: until.cloned() },
    }
}

/// Removes records from the start of `saved` while `is_read` holds for their keys.
pub(super) fn drop_saved(saved: &mut Tree, is_read: impl Fn(&[u8]) -> bool) {
    saved.remove_while(&[], |key, _| is_read(key));
}

/// Merges saved and live records in key order, preferring the saved one. Records added since the freeze are included.
pub(super) fn merged<'a>(mut saved: Iter<'a>, mut live: Walk<'a>) -> impl Iterator<Item = Record<'a>> {
    let mut next_saved = saved.next();
    // A live record that was read, but has to wait for a saved one.
    let mut waiting = None;
    core::iter::from_fn(move || {
        let next_live = waiting.take().or_else(|| live.next());
        match (&next_saved, &next_live) {
            (None, _) => return next_live,
            (Some(old), Some(new)) => match old.key[..].cmp(&new.key) {
                Ordering::Less => waiting = next_live,
                Ordering::Equal => {}
                Ordering::Greater => return next_live,
            },
            (Some(_), None) => {}
        }
        core::mem::replace(&mut next_saved, saved.next())
    })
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
        put_varint(&mut out.bytes, session.replies.len() as u64 | session.owner.map_or(0, |_| HAS_OWNER));
        session.owner.iter().for_each(|owner| owner.encode(&mut out.bytes));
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
        Effect::Mismatch { actual: None } => (4, None, None),
        Effect::Mismatch { actual: Some(actual) } => (5, Some(actual.version), Some(&actual.value)),
        _ => unlisted_variant(),
    };
    out.put_u8(kind);
    at.encode(out);
    version.iter().for_each(|version| version.encode(out));
    if let Some(value) = value {
        put_bytes(out, value);
    }
}

fn marked_len(record: &Stored<'_>) -> u64 {
    (record.value.len() | record.block_sum().map_or(0, |_| PATCHED)) as u64
}

#[inline]
fn write_record(key: &[u8], record: &Stored<'_>, out: &mut Vec<u8>) {
    put_varint(out, key.len() as u64);
    record.version.encode(out);
    put_varint(out, marked_len(record));
    out.extend_from_slice(key);
    out.extend_from_slice(record.value);
}
