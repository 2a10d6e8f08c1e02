//! Rebuilds a store from snapshot pieces.

mod loader;
mod long;

use bytes::Bytes;
use haystack_instrument::mutation::mutate;
use haystack_wire::codec::{Decode, DecodeError, Reader};
use haystack_wire::ids::{GroupId, LogIndex, SessionId, Slot, Version};
use haystack_wire::message::COUNTER_LIMIT;
use haystack_wire::message::access::Principal;
use haystack_wire::message::client::{Effect, KEY_LIMIT, Outcome, SESSION_WINDOW, VALUE_LIMIT, Versioned};
use haystack_wire::message::data::TRANSACTION_BYTES_MAX;
use haystack_wire::message::large::LARGE_VALUE_LIMIT;
use haystack_wire::message::snapshot::Part;
use haystack_wire::slot::slot_of;
use thiserror::Error;

use crate::digest::{BlockSum, Digest, KeyHash};
use crate::frozen::{
    FORMAT, FORMAT_COLLECTIONS, FORMAT_FLUSHES, FORMAT_LARGE, FORMAT_TABLES, FrozenId, HAS_FIELD_SCHEDULE,
    HAS_LEASES, HAS_ORIGIN, HAS_OWNER, range,
};
use crate::layout::Collection;
use crate::limits::Limits;
use crate::locks::Locker;
use crate::machine::Store;
use crate::origin::Origin;
use crate::remains::Remains;
use crate::replies::{Answer, CachedReply};
use crate::reservations::Reservations;
use crate::rows::Rows;
use crate::sessions::Session;
use crate::split_tree::{SlotRule, SplitTree};
use crate::subscriptions::Subscriptions;
use crate::tables::Table;
use crate::tombstones::Tombstones;
use crate::tree::{self, COPIED_MAX, Change, Contents, Large};
use loader::Loader;
use long::{LongValues, decode_len};

/// Why a snapshot was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum RestoreError {
    /// A piece cannot be decoded.
    #[error("cannot decode snapshot: {0}")]
    Decode(#[from] DecodeError),
    /// The data violates the snapshot's ordering or bounds.
    #[error("malformed snapshot: {0}")]
    Malformed(&'static str),
    /// Some announced elements are missing.
    #[error("the snapshot is truncated")]
    Incomplete,
    /// The snapshot is well-formed, but its digest does not match.
    #[error("snapshot digest mismatch")]
    Digest,
}

/// Builds a store from snapshot pieces as they arrive, with parts in any order. It needs about as much memory as the
/// final store. The store is returned only when it is complete and its digest matches.
#[derive(Debug)]
pub struct Restore {
    id: FrozenId,
    store: Store,
    /// Whether the table of contents has arrived.
    begun: bool,
    /// Announced sessions that have not arrived yet.
    sessions: u64,
    last_session: Option<SessionId>,
    /// How many replies of the last session are still to come.
    replies: u64,
    /// The loader of the records, and then those of the tables that the snapshot has.
    loaders: Vec<Loader>,
    /// Whether all records have arrived, and their tree is in the store. Their deadlines and heads are then put into it.
    has_records: bool,
    long: LongValues,
    received: u64,
    /// The first error, which all later calls return.
    failed: Option<RestoreError>,
}

impl Restore {
    /// Starts restoring snapshot `id` of a group with the slots `first..=last`. After a split, the snapshot may cover
    /// fewer slots.
    pub fn new(group: GroupId, first: Slot, last: Slot, limits: Limits, id: FrozenId) -> Self {
        let mut store = Store::new(group, first, last, limits);
        store.keys.rows.applied = id.index;
        store.keys.rows.reservations = Reservations::new(store.slots(), id.index);
        store.keys.rows.tears.floor = id.index;
        Self {
            id,
            store,
            begun: false,
            sessions: 0,
            has_records: false,
            last_session: None,
            replies: 0,
            loaders: Vec::new(),
            long: LongValues::default(),
            received: 0,
            failed: None,
        }
    }

    /// Bytes received so far.
    pub const fn received(&self) -> u64 {
        self.received
    }

    /// Roughly the memory that the pieces received so far take, as [`Store::bytes`] will count it.
    pub fn bytes(&self) -> u64 {
        self.store.bytes() + self.loaders.iter().map(Loader::memory).sum::<u64>() + self.long.bytes()
    }

    /// Adds a piece from the start of `part`; `left` says whether more of the part follows. The table of contents must
    /// come first. Returns the further parts that may be added from now on, in any order. A checkpoint has its parts in such an
    /// order. No piece may be added twice.
    ///
    /// # Errors
    /// If the piece is invalid for this group. All later calls, and [`Self::finish`], then fail the same way.
    pub fn push(&mut self, part: &Part, bytes: &[u8], left: bool) -> Result<Vec<Part>, RestoreError> {
        self.push_hashed(part, bytes, left, PieceDigest::of(part, bytes))
    }

    /// Like [`Self::push`], for a piece whose digest another thread has computed.
    pub fn push_hashed(
        &mut self,
        part: &Part,
        bytes: &[u8],
        left: bool,
        digest: PieceDigest,
    ) -> Result<Vec<Part>, RestoreError> {
        if let Some(error) = self.failed {
            return Err(error);
        }
        self.received += bytes.len() as u64;
        self.store.keys.rows.digest = self.store.keys.rows.digest.with(digest.0);
        let mut reader = Reader::new(bytes);
        let mut parts = Vec::new();
        let result = match part {
            Part::Contents => self.contents(&mut reader).map(|announced| parts = announced),
            Part::Sessions { .. } => self.take_sessions(&mut reader),
            Part::Records { from, until } => self.take_range(&mut reader, None, from, until.as_ref(), left),
            Part::Range { table, from, until } => {
                self.take_range(&mut reader, Some(*table), from, until.as_ref(), left)
            }
            Part::Table { table, from } => self.take_range(&mut reader, Some(*table), from, None, left),
            Part::Long { table, key, offset, until } => {
                self.take_long(&mut reader, (*table, key), *offset, until.as_ref(), left)
            }
        };
        result.inspect_err(|error| self.failed = Some(*error))?;
        if !self.has_records && self.loaders.first().is_some_and(|records| records.missing == 0) {
            self.has_records = true;
            self.store.keys.rows.trees.tree_mut(None).fill(self.loaders[0].take_tree());
            parts.extend(self.parts_of_tables(|table| !Table::SEPARATE.contains(&table)));
        }
        Ok(parts)
    }

    /// Verifies and returns the restored store.
    ///
    /// # Errors
    /// If the snapshot is incomplete or its digest does not match.
    pub fn finish(mut self) -> Result<Store, RestoreError> {
        if let Some(error) = self.failed {
            return Err(error);
        }
        if !self.begun
            || self.sessions > 0
            || self.replies > 0
            || self.loaders.iter().any(|loader| loader.missing > 0)
        {
            return Err(RestoreError::Incomplete);
        }
        if self.store.digest() != self.id.digest {
            return Err(RestoreError::Digest);
        }
        for (table, loader) in Table::ALL.into_iter().zip(&mut self.loaders[1..]) {
            if Table::SEPARATE.contains(&table) {
                self.store.keys.rows.trees.tree_mut(Some(table)).fill(loader.take_tree());
            }
        }
        self.store.keys.locker = Locker::of(&self.store.keys.rows);
        mutate!(self.store.limits(), RestoreForgetsLocks => self.store.keys.rows.named_locks = Default::default());
        Ok(self.store)
    }

    /// Abandons the restore, returning its records for incremental freeing.
    pub fn into_remains(self) -> Remains {
        let bytes = self.bytes();
        let trees = self.store.keys.rows.trees;
        let sizes = self.loaders.iter().map(Loader::size).chain(trees.iter().map(SplitTree::size));
        let record_size = self.received / sizes.map(|size| size.records).sum::<u64>().max(1);
        let nodes = tree::Remains::of(trees.into_trees());
        let nodes = self.loaders.into_iter().fold(nodes, |nodes, loader| loader.abandon(nodes));
        Remains { nodes, record_size, bytes }
    }

    fn contents(&mut self, reader: &mut Reader<'_>) -> Result<Vec<Part>, RestoreError> {
        if core::mem::replace(&mut self.begun, true) {
            return Err(RestoreError::Malformed("duplicate table of contents"));
        }
        let format = reader.u8("format")?;
        let has_origin = format & HAS_ORIGIN != 0;
        let has_field_schedule = format & HAS_FIELD_SCHEDULE != 0;
        let has_leases = format & HAS_LEASES != 0;
        let format = format & !(HAS_ORIGIN | HAS_FIELD_SCHEDULE | HAS_LEASES);
        if !(FORMAT..=FORMAT_FLUSHES).contains(&format)
            || has_origin && format < FORMAT_TABLES
            || has_field_schedule && format < FORMAT_LARGE
            || has_leases && !has_field_schedule
        {
            return Err(RestoreError::Malformed("unknown format"));
        }
        let group = GroupId::decode(reader)?;
        let first = Slot::decode(reader)?;
        let last = Slot::decode(reader)?;
        let sessions = reader.varint("sessions")?;
        let records = reader.varint("records")?;
        let ours = self.store.keys.rows.first <= first && first <= last && last <= self.store.keys.rows.last;
        if group != self.store.keys.rows.group || !ours {
            return Err(RestoreError::Malformed("wrong group or slot range"));
        }
        self.store.keys.rows.first = first;
        self.store.keys.rows.last = last;
        self.store.keys.rows.reservations.shrink_to(self.store.slots());
        self.store.keys.rows.digest = Digest::new(group, first, last);
        self.sessions = sessions;
        self.loaders.push(Loader::new(group, records));
        if format >= FORMAT_TABLES {
            self.store.keys.rows.clock = reader.varint("clock")?;
            if !(1..=COUNTER_LIMIT).contains(&self.store.keys.rows.clock) {
                return Err(RestoreError::Malformed("invalid clock"));
            }
            if has_origin {
                self.store.keys.rows.origin = Origin::decode(reader, self.store.clock())?;
            }
            for _ in Table::TIMED {
                self.loaders.push(Loader::new(group, reader.varint("rows")?));
            }
            *self.store.keys.recorder.subscriptions = Subscriptions::decode(reader)?;
        }
        if format >= FORMAT_COLLECTIONS {
            self.store.keys.editor.next_number = reader.varint("collections")?;
            let tables = Table::LEVEL_4.len() + if format >= FORMAT_LARGE { Table::LEVEL_5.len() } else { 0 };
            for _ in 0..tables + usize::from(has_field_schedule) + usize::from(has_leases) {
                self.loaders.push(Loader::new(group, reader.varint("rows")?));
            }
            let has_rows =
                Table::COLLECTIONS.iter().any(|table| self.loaders[1 + *table as usize].missing > 0);
            if !(u64::from(has_rows)..=COUNTER_LIMIT / 4).contains(&self.store.keys.editor.next_number) {
                return Err(RestoreError::Malformed("invalid number of collections"));
            }
        }
        if format >= FORMAT_FLUSHES {
            self.store.keys.rows.tombstones = Tombstones::decode(reader)?;
        }
        while reader.remaining() > 0 {
            let tree = if format >= FORMAT_COLLECTIONS { reader.u8("tree")? } else { 0 };
            let skipped = if tree > 0 { Table::TIMED.len() } else { 0 };
            let loader = self
                .loaders
                .get_mut(skipped + usize::from(tree))
                .ok_or(RestoreError::Malformed("unknown table"))?;
            loader.divide(reader.bytes(KEY_LIMIT, "divider")?)?;
        }
        let mut parts = vec![Part::Sessions { after: None, skip: 0 }];
        parts.extend(self.loaders[0].ranges().map(|(from, until)| Part::Records { from, until }));
        parts.extend(self.parts_of_tables(|table| Table::SEPARATE.contains(&table)));
        Ok(parts)
    }

    /// The parts that the table of contents has announced for some tables.
    fn parts_of_tables(&self, is_wanted: impl Fn(Table) -> bool) -> impl Iterator<Item = Part> {
        let tables = Table::ALL.into_iter().zip(&self.loaders[1..]);
        tables.filter(move |(table, loader)| is_wanted(*table) && loader.missing > 0).flat_map(
            |(table, loader)| {
                loader.ranges().map(move |(from, until)| range(Some(table as u32), from, until.as_ref()))
            },
        )
    }

    fn take_sessions(&mut self, reader: &mut Reader<'_>) -> Result<(), RestoreError> {
        while reader.remaining() > 0 {
            match self.last_session.filter(|_| self.replies > 0) {
                Some(session) => self.reply(reader, session)?,
                None => self.session(reader)?,
            }
        }
        Ok(())
    }

    /// Adds a piece of the records, or of the table with this number.
    fn take_range(
        &mut self,
        reader: &mut Reader<'_>,
        number: Option<u32>,
        from: &Bytes,
        until: Option<&Bytes>,
        left: bool,
    ) -> Result<(), RestoreError> {
        let (table, loader) = loader_of(&mut self.loaders, number)?;
        if let Some(table) = table.filter(|table| !Table::SEPARATE.contains(table)) {
            return self.take_column(reader, table);
        }
        let rows = &mut self.store.keys.rows;
        let records = core::iter::from_fn(|| {
            let record = (reader.remaining() > 0).then(|| read_record(reader, rows, table))?;
            if let (None, Ok((key, _, value, _))) = (table, &record) {
                rows.named_locks.note(key, false, Some(value.value()));
            }
            Some(record)
        });
        loader.push(records, from, until, left)
    }

    /// Adds a piece of the long value under this table number and key.
    fn take_long(
        &mut self,
        reader: &mut Reader<'_>,
        (number, key): (Option<u32>, &Bytes),
        offset: u32,
        until: Option<&Bytes>,
        left: bool,
    ) -> Result<(), RestoreError> {
        let (table, loader) = loader_of(&mut self.loaders, number)?;
        if table.is_some_and(|table| !Table::SEPARATE.contains(&table)) {
            return Err(RestoreError::Malformed("invalid piece of a long value"));
        }
        let rows = &mut self.store.keys.rows;
        let (key_limit, value_limit) = size_limits(table);
        if key.len() > key_limit {
            return Err(RestoreError::Malformed("key is too long"));
        }
        // An empty piece checks that the range exists.
        loader.push(core::iter::empty(), key, until, true)?;
        let Some((version, value, is_patched)) =
            self.long.push((number, until.cloned()), key, offset as usize, value_limit, reader)?
        else {
            return Ok(());
        };
        check_record(rows, table, key, version)?;
        rows.named_locks.note(key, false, table.is_none().then_some(&value));
        let large = if is_patched {
            Large::patched(key, &value, BlockSum::of(&value))
        } else {
            rows.long_record(table, key, &value)
        };
        let contents = Contents::Shared(&large);
        rows.digest.add_record(KeyHash::new(key), contents.fingerprint(), version);
        loader.push([Ok((&key[..], version, contents, false))].into_iter(), key, until, left)
    }

    /// Adds a piece of a table that shares the tree of the records.
    fn take_column(&mut self, reader: &mut Reader<'_>, table: Table) -> Result<(), RestoreError> {
        let missing = &mut self.loaders[1 + table as usize].missing;
        while reader.remaining() > 0 {
            *missing = missing.checked_sub(1).ok_or(RestoreError::Malformed("too many rows"))?;
            let rows = &mut self.store.keys.rows;
            let (key, version, value, is_patched) = read_record(reader, rows, Some(table))?;
            if !self.has_records || is_patched {
                return Err(RestoreError::Malformed("a row precedes the records, or is patched"));
            }
            // The piece's digest covers the row already.
            let is_duplicate = rows.trees.update(Some(table), key, &mut rows.digest, |old, _| {
                (Change::Put(version, value), old.is_some())
            });
            if is_duplicate {
                return Err(RestoreError::Malformed("duplicate row"));
            }
            if table == Table::Heads
                && let Some(collection) = Collection::decode(key, value.value()).filter(|it| it.is_displaced)
            {
                rows.trees.tree_mut(Some(Table::Rows)).assign(collection.id, slot_of(key));
            }
        }
        Ok(())
    }

    fn session(&mut self, reader: &mut Reader<'_>) -> Result<(), RestoreError> {
        let id = SessionId::decode(reader)?;
        let ack_below = reader.varint("ack_below")?;
        let replies = reader.varint("replies")?;
        let owner = (replies & HAS_OWNER != 0).then(|| Principal::decode(reader)).transpose()?;
        let replies = replies & !HAS_OWNER;
        if self.last_session.is_some_and(|last| last >= id) {
            return Err(RestoreError::Malformed("sessions not in order"));
        }
        if id.group == self.store.keys.rows.group && id.index >= self.id.index {
            return Err(RestoreError::Malformed("session is newer than the snapshot"));
        }
        if !(1..=COUNTER_LIMIT + 1).contains(&ack_below) || replies > SESSION_WINDOW {
            return Err(RestoreError::Malformed("invalid window"));
        }
        self.last_session = Some(id);
        self.sessions = self.sessions.checked_sub(1).ok_or(RestoreError::Malformed("too many sessions"))?;
        let session = Session { ack_below, ..Session::new(LogIndex::ZERO, owner) };
        self.store.sessions.insert(id, session);
        self.replies = replies;
        Ok(())
    }

    fn reply(&mut self, reader: &mut Reader<'_>, id: SessionId) -> Result<(), RestoreError> {
        let ahead = reader.varint("seq")?;
        let slot = Slot::decode(reader)?;
        let answer = Self::answer(reader)?;
        if let Outcome::Applied { at, .. } | Outcome::Executed { at, .. } = answer.outcome()
            && at.group == self.store.keys.rows.group
            && at.index >= self.id.index
        {
            return Err(RestoreError::Malformed("reply is newer than the snapshot"));
        }
        if ahead >= SESSION_WINDOW {
            return Err(RestoreError::Malformed("a reply outside its window"));
        }
        let session = self.store.sessions.get(id).expect("the session was just inserted");
        let seq = session.ack_below + ahead;
        if session.replies.last().is_some_and(|last| last.seq >= seq) {
            return Err(RestoreError::Malformed("replies not in order"));
        }
        let mut session = self.store.sessions.open(id).expect("the session was just inserted");
        session.touch(LogIndex::ZERO);
        session.remember(CachedReply { seq, slot, answer });
        self.replies -= 1;
        Ok(())
    }

    fn answer(reader: &mut Reader<'_>) -> Result<Answer, RestoreError> {
        let kind = reader.u8("reply")?;
        if kind == 0 {
            return Ok(Answer::NeverApplies);
        }
        let at = Version::decode(reader)?;
        let effect = match kind {
            1 => Effect::Written,
            2 => Effect::Deleted { previous: None },
            3 => Effect::Deleted { previous: Some(Version::decode(reader)?) },
            4 => Effect::Mismatch { actual: None },
            5 => {
                let version = Version::decode(reader)?;
                let value = reader.bytes(VALUE_LIMIT, "value")?;
                Effect::Mismatch { actual: Some(Versioned { value, version }) }
            }
            6 => {
                let decision = reader.bytes(TRANSACTION_BYTES_MAX, "decision")?;
                return Ok(Answer::Executed(Box::new((at, decision))));
            }
            _ => return Err(RestoreError::Malformed("invalid reply")),
        };
        Ok(Answer::new(at, effect))
    }
}

/// The table with this number and its loader, or the loader of the records.
fn loader_of(
    loaders: &mut [Loader],
    number: Option<u32>,
) -> Result<(Option<Table>, &mut Loader), RestoreError> {
    let tables = [None].into_iter().chain(Table::ALL.map(Some));
    (tables.zip(loaders).find(|(table, _)| table.map(|table| table as u32) == number))
        .ok_or(RestoreError::Malformed("part is not in the table of contents"))
}

/// The most bytes in a key and in a value, of the records or of `table`.
fn size_limits(table: Option<Table>) -> (usize, usize) {
    table.map_or((KEY_LIMIT, LARGE_VALUE_LIMIT), Table::size_limits)
}

/// A key, a version, a value, and whether the value is a patched one.
type Decoded<'a> = (&'a [u8], Version, Contents<'a>, bool);

/// Decodes and validates the key, version and value of a record, or of a row of `table`.
fn read_record<'a>(
    reader: &mut Reader<'a>,
    rows: &Rows,
    table: Option<Table>,
) -> Result<Decoded<'a>, RestoreError> {
    let record @ (key, version, ..) = decode_record(reader, table)?;
    check_record(rows, table, key, version).map(|()| record)
}

#[inline]
fn check_record(rows: &Rows, table: Option<Table>, key: &[u8], version: Version) -> Result<(), RestoreError> {
    if version.group == rows.group && version.index >= rows.applied {
        return Err(RestoreError::Malformed("version is newer than the snapshot"));
    }
    let is_owned = match table.map_or(SlotRule::UserKeyAt(0), Table::slot_rule) {
        SlotRule::UserKeyAt(prefix) => rows.check_owned(key.get(prefix..).unwrap_or_default()).is_ok(),
        // Displaced collections, and their garbage, have rows of any slot.
        SlotRule::Leading => true,
        rule @ SlotRule::Trailing => rows.owned(rule.slot(key)).is_ok(),
    };
    if !is_owned {
        return Err(RestoreError::Malformed("a key of another group"));
    }
    Ok(())
}

/// Decodes a key, a version and a value, within the size limits of the records or of `table`.
#[inline]
fn decode_record<'a>(reader: &mut Reader<'a>, table: Option<Table>) -> Result<Decoded<'a>, DecodeError> {
    let (key_limit, value_limit) = size_limits(table);
    let key_len = reader.size(key_limit, "key")?;
    let version = Version::decode(reader)?;
    let (value_len, is_patched) = decode_len(reader, value_limit.min(COPIED_MAX))?;
    Ok((reader.take(key_len, "key")?, version, Contents::Copy(reader.take(value_len, "value")?), is_patched))
}

/// The digest of the records or rows in one piece of a snapshot.
#[derive(Clone, Copy, Debug)]
pub struct PieceDigest(Digest);

impl PieceDigest {
    /// Hashes a piece up to the first record that cannot be decoded. [`Restore`] rejects a piece with such a record.
    pub fn of(part: &Part, bytes: &[u8]) -> Self {
        let mut reader = Reader::new(bytes);
        let mut digest = Digest::NOTHING;
        let table = if let Part::Range { table, .. } | Part::Table { table, .. } = part {
            Table::ALL.get(*table as usize).copied()
        } else {
            None
        };
        if table.is_some() || matches!(part, Part::Records { .. }) {
            while let Ok((key, version, contents, is_patched)) = decode_record(&mut reader, table) {
                let value = contents.value();
                let sum = is_patched.then(|| BlockSum::of(value));
                digest.add_record(KeyHash::new(key), sum.as_ref().map_or(value, |sum| &sum.0), version);
            }
        }
        Self(digest)
    }
}
