//! The write buffer: a private, partial copy of the store, on which commands are evaluated.
//!
//! An optimistic transaction reads the heads of its keys, and the rows that each command's definition predicts. Whatever
//! else a command asks for is a *miss*. The transaction reads all misses together, and evaluates its commands again in
//! another *pass*. Rows that were read at different times are consistent if the collection's version is the same. If the
//! version has changed, the transaction takes a latch. The commit tests only versions.
//!
//! A command assumes that a missed row is absent, and its result is kept if the read confirms that. A missed rank or
//! range interrupts its command. Commands that miss the same range are probably pops, so each of them extends the read,
//! as does each pass.

mod bounds;
mod cells;
mod changed_blocks;
mod collection;
pub mod costs;
mod cuts;
mod journal;
mod listings;
mod meter;
mod needs;
mod outbox;
mod overlay;
mod pending;
mod removal;
mod sample;
mod sparse;
mod stored;
mod strings;
mod supply;
mod unacked_changes;
mod uses;

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use haystack_wire::message::data::{Action, Date, Expiry, Item, Op, TTL_MAX_MS, UNCOMMITTED};
use haystack_wire::message::rows::{Base, Edit, Index, RowState, Select, Type};
use haystack_wire::slot::slot_of;
use serde::{Deserialize, Serialize};

use crate::limits::Limits;
use crate::protocol::{Reply, WRONG_TYPE};
pub(crate) use bounds::over_limit;
use cells::Cells;
use changed_blocks::ChangedBlocks;
pub(crate) use collection::{Collection, row_bytes};
pub use journal::Effects;
pub use listings::{Listed, Listing, Listings};
pub use meter::{Lender, Meter, STEP_BYTES};
pub use needs::{Misses, Need, Needs};
pub use outbox::Outbox;
use pending::{Pending, RowChange};
use removal::Removal;
pub use sparse::Sparse;
pub use stored::Stored;
pub use supply::Supply;
pub(crate) use unacked_changes::UnackedChanges;
pub use uses::Uses;

/// Copying or comparing this many bytes counts as the work of one row.
const BYTES_PER_WORK: u64 = 256;

/// The state of an existing key, without a collection's rows.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// The key's value. It is empty for a collection, and if no command needs all of it.
    pub value: Bytes,
    /// Stands for the value of a long string of which only parts were read.
    pub sparse: Option<Arc<Sparse>>,
    /// The type of the collection, or `None` for a string.
    pub kind: Option<Type>,
    /// The time to live, if the key expires.
    pub ttl_ms: Option<u64>,
    /// The date at which the key expires, if a client gave one.
    pub date: Option<Date>,
    /// The fencing token: the log position of the last write, or `None` if that write is not committed yet.
    pub token: Option<u64>,
}

impl From<Item> for Entry {
    fn from(item: Item) -> Self {
        let token = (item.version.group != UNCOMMITTED.group).then_some(item.version.index.0);
        Self { value: item.value, sparse: None, kind: None, ttl_ms: item.ttl_ms, date: item.date, token }
    }
}

impl Entry {
    /// The Unix time at which the key expires. `now_ms` is the date from which its time to live is measured.
    pub(crate) fn expires_at(&self, now_ms: u64) -> Option<u64> {
        self.ttl_ms.map(|ms| self.date.map_or(now_ms.saturating_add(ms), Date::get))
    }
}

/// A collection with its uncommitted changes.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Draft {
    /// The key that holds the stored rows, unless the collection is new.
    origin: Option<Bytes>,
    /// What is known of the stored rows that the cuts have left.
    stored: Arc<Stored>,
    cuts: Vec<Removal>,
    metadata: Bytes,
    pending: [Pending; 2],
    /// The result of [`Stored::implied_names`], once a command has needed it.
    #[serde(skip)]
    implied_names: OnceLock<Arc<BTreeMap<Bytes, Bytes>>>,
}

impl Draft {
    fn new(origin: Option<Bytes>, stored: Arc<Stored>, metadata: Bytes) -> Box<Self> {
        Box::new(Self {
            origin,
            stored,
            cuts: Vec::new(),
            metadata,
            pending: Default::default(),
            implied_names: OnceLock::new(),
        })
    }

    /// The stored state of a subkey, if it is known.
    fn stored_row(&self, index: Index, subkey: &[u8], meter: &mut Meter) -> Option<Option<&Bytes>> {
        let known = self.stored.index(index).get(subkey);
        if known.is_some() || (self.stored.kind, index) != (Type::SortedSet, Index::Names) {
            return known;
        }
        // Schedulers list a sorted set's first member and then remove it by name, which would cost a pass per member.
        let derive = || {
            let fits = meter.hold(self.stored.index(Index::Order).known_rows() * costs::COPIED_ROW);
            Arc::new(if fits { self.stored.implied_names() } else { BTreeMap::new() })
        };
        self.implied_names.get_or_init(derive).get(subkey).map(Some)
    }

    fn rows(&self, index: Index) -> u64 {
        self.pending[index.position()].len(self.stored.index(index))
    }

    /// Whether the collection has lost its last element, which deletes it.
    fn is_emptied(&self) -> bool {
        self.stored.kind != Type::Stream && self.rows(self.stored.kind.main_index()) == 0
    }

    fn edit(&self, key: &Bytes, expiry: Expiry, rows: Vec<RowState>, limits: &Limits) -> Edit {
        // A large commit moves rows between slots by itself.
        let adopts = limits.allows_moves && !limits.policy().commits_in_parts;
        let base = match &self.origin {
            None => Base::Empty,
            Some(origin) if origin == key => Base::Own,
            Some(origin) if adopts && slot_of(origin) != slot_of(key) => Base::Adopted(origin.clone()),
            Some(origin) => Base::Moved(origin.clone()),
        };
        Edit { kind: self.stored.kind, base, metadata: self.metadata.clone(), expiry, rows }
    }

    fn changed_rows(&self) -> Vec<RowState> {
        let rows = self.stored.kind.indexes().into_iter().zip(&self.pending).flat_map(|(index, pending)| {
            pending.net_changes().map(move |(subkey, value)| RowState {
                index,
                subkey: subkey.clone(),
                value: value.clone(),
            })
        });
        rows.collect()
    }

    fn take_changed_rows(&mut self) -> Vec<RowState> {
        let mut rows = Vec::with_capacity(self.pending.iter().map(Pending::changed_rows).sum());
        for (index, pending) in self.stored.kind.indexes().into_iter().zip(&mut self.pending) {
            rows.extend(pending.take_net_changes().map(|(subkey, value)| RowState { index, subkey, value }));
        }
        rows
    }
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Cell {
    entry: Option<Entry>,
    draft: Option<Box<Draft>>,
    /// Whether the key holds a string whose whole value was not read.
    lacks_value: bool,
    /// Whether the key was not read, and is only guessed to have been absent.
    is_guess: bool,
    /// Whether the key existed when it was read.
    is_stored: bool,
    is_written: bool,
    /// The [part](WriteBuffer::end_part) that has last written the key.
    #[serde(skip)]
    writer: u32,
    has_new_deadline: bool,
    /// Set while only patches have changed a string that was read whole. An interpreter commits nothing, and needs none.
    #[serde(skip)]
    changed_blocks: Option<Box<ChangedBlocks>>,
}

impl Cell {
    fn read(key: &Bytes, entry: Option<Entry>, stored: Option<&Arc<Stored>>, has_value: bool) -> Self {
        let draft =
            stored.map(|stored| Draft::new(Some(key.clone()), Arc::clone(stored), stored.metadata.clone()));
        let lacks_value =
            entry.as_ref().is_some_and(|entry| !has_value || entry.sparse.is_some()) && draft.is_none();
        Self { is_stored: entry.is_some(), entry, draft, lacks_value, ..Self::default() }
    }

    fn guess() -> Self {
        Self { is_guess: true, ..Self::default() }
    }

    fn counted_guess(key: &[u8], meter: &mut Meter) -> Self {
        meter.hold(costs::GUESSED_KEY + key.len());
        Self::guess()
    }

    fn is_sparse(&self) -> bool {
        self.entry.as_ref().is_some_and(|entry| entry.sparse.is_some())
    }

    fn bytes(&self) -> usize {
        let value_bytes = |entry: &Entry| entry.sparse.as_ref().map_or(entry.value.len(), |it| it.read_bytes);
        self.entry.as_ref().map_or(0, value_bytes)
            + self.draft.as_ref().map_or(0, |draft| draft.stored.read_bytes)
    }

    /// Replaces the key's contents, and keeps its expiry.
    fn fill(&mut self, value: Bytes, draft: Option<Box<Draft>>) {
        let entry = self.entry.get_or_insert_default();
        entry.value = value;
        entry.sparse = None;
        entry.kind = draft.as_ref().map(|draft| draft.stored.kind);
        self.draft = draft;
        self.lacks_value = false;
        self.changed_blocks = None;
    }

    fn expire(&mut self, expiry: Expiry, unix_ms: Option<u64>) {
        if let Some(entry) = self.entry.as_mut().filter(|_| expiry != Expiry::Keep) {
            let until_date = expiry.date().zip(unix_ms).map(|(date, now)| date.get().saturating_sub(now));
            entry.ttl_ms = until_date.map(|ms| ms.min(TTL_MAX_MS)).or(expiry.new_ttl_ms());
            entry.date = expiry.date();
            self.has_new_deadline = true;
        }
    }

    /// Whether an earlier part than this one has written the key.
    const fn is_written_before(&self, part: u32) -> bool {
        self.is_written && self.writer != part
    }

    /// Deletes the key, and returns its previous state.
    fn take(&mut self) -> Self {
        std::mem::replace(
            self,
            Self { is_stored: self.is_stored, is_written: true, has_new_deadline: true, ..Self::default() },
        )
    }
}

/// A change to one key.
#[derive(Clone, Debug, Serialize, Deserialize)]
enum Write {
    Put(Bytes, Expiry),
    /// Overwrites a string from this offset on.
    Patch(usize, Bytes),
    Expire(Expiry),
    Delete,
    /// Renames this other key to the written one.
    Take(Bytes),
    /// Makes the key an empty collection. It keeps its metadata and expiry.
    Clear(Type),
    Metadata(Bytes),
    Row(Index, Bytes, RowChange),
    Cut(Box<Removal>),
}

impl Write {
    fn bytes(&self) -> usize {
        match self {
            Self::Put(bytes, _) | Self::Take(bytes) | Self::Metadata(bytes) => bytes.len(),
            Self::Patch(_, bytes) => size_of::<Self>() + bytes.len(),
            Self::Row(_, subkey, change) => {
                size_of::<Self>() + subkey.len() + change.value.as_ref().map_or(0, Bytes::len)
            }
            Self::Cut(removal) => removal.bytes(),
            Self::Expire(_) | Self::Delete | Self::Clear(_) => 0,
        }
    }
}

/// A private copy of some keys and rows, with the changes that commands have made to it.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct WriteBuffer {
    pub(crate) limits: Limits,
    cells: Cells,
    /// The listings of keys that have been read.
    pub listings: Listings,
    /// The data that commands have needed and not found here.
    pub misses: Misses,
    /// The messages and notifications to commit with the changes.
    pub outbox: Outbox,
    /// The cached keys that the commands have used.
    pub uses: Uses,
    /// With redelivery, what the writes so far mean for the unacknowledged deliveries of their keys.
    #[serde(skip)]
    pub unacked_changes: Option<UnackedChanges>,
    /// The memory that the commands have used.
    #[serde(skip)]
    pub meter: Meter,
    /// The writes of the running script. Only an interpreter's write buffer has a journal.
    journal: Option<Vec<(Bytes, Write)>>,
    /// The collections that have been empty at some point of the running command.
    emptied: Vec<Bytes>,
    /// Whether a command has removed a row.
    has_removed: bool,
    /// The number of [parts](Self::end_part) that have ended.
    #[serde(skip)]
    part: u32,
    /// Whether two parts have written one key, so that the net change hides a write.
    #[serde(skip)]
    pub has_merged: bool,
    read_bytes: usize,
    written_bytes: usize,
    writes: u64,
    /// The number of rows read and written.
    work: u64,
    /// The state of the random number generator.
    pub seed: u64,
    /// Whether a command has asked for the fencing token of an uncommitted write.
    pub lacks_token: bool,
    /// The date from which the times to live are measured, unless that is the [command's own](crate::context::Context).
    #[serde(skip)]
    pub unix_ms: Option<u64>,
}

/// A random number below `bound`, by SplitMix64. Unlike the gateway's generator, it costs nothing to seed.
const fn random(state: &mut u64, bound: u64) -> u64 {
    *state = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let mixed = (*state ^ *state >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let mixed = (mixed ^ mixed >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
    (((mixed ^ mixed >> 31) as u128 * bound as u128) >> 64) as u64
}

/// The work of looking up a long key, which each use of one of its rows repeats.
const fn key_work(key: &[u8]) -> u64 {
    key.len() as u64 / (8 * BYTES_PER_WORK)
}

impl WriteBuffer {
    /// A buffer that knows no keys.
    pub fn new(limits: Limits) -> Self {
        Self { limits, ..Self::default() }
    }

    /// Adds the stored state of any key.
    pub fn load_read(
        &mut self,
        key: &Bytes,
        entry: Option<Entry>,
        stored: Option<&Arc<Stored>>,
        has_value: bool,
    ) {
        self.cells.insert(key, Cell::read(key, entry, stored, has_value));
    }

    /// Whether the key's state is known, even if the key is absent.
    #[inline]
    pub fn has(&self, key: &Bytes) -> bool {
        self.cells.get(key).is_some()
    }

    /// Prepares the use of a key that may not have been read. An unknown key is guessed to be absent.
    pub(crate) fn require(&mut self, key: &Bytes, needs_value: bool) -> Result<(), Reply> {
        let cell = self.cells.get_or_insert(key, || Cell::counted_guess(key, &mut self.meter));
        let is_lacking = cell.lacks_value && needs_value;
        if cell.is_guess {
            let need = self.misses.guess(key);
            if needs_value {
                need.read_value(false);
            }
        } else if is_lacking {
            self.misses.of(cell.string_origin(key)).read_value(false);
        }
        if is_lacking { Err(self.interrupt()) } else { Ok(()) }
    }

    /// Interrupts a command on a whole key while it is unknown whether that key still exists. The fields that are left of a
    /// hash may all be due, and a leader removes those before it tells a rank.
    #[inline]
    pub(crate) fn require_existence(&mut self, key: &Bytes) -> Result<(), Reply> {
        let is_in_doubt = |draft: &Draft| {
            let left = draft.rows(Index::Names);
            draft.stored.kind == Type::Hash
                && left < draft.stored.index(Index::Names).len
                && left == draft.rows(Index::Deadlines)
        };
        if self.has_removed && self.cells.get(key).and_then(|it| it.draft.as_deref()).is_some_and(is_in_doubt)
        {
            self.collection(key.clone(), Type::Hash)?.require_rank(Index::Names, &Bytes::new())?;
        }
        Ok(())
    }

    /// Ends a command that cannot continue after a miss. No client sees the returned error.
    pub(crate) fn interrupt(&mut self) -> Reply {
        self.misses.has_interrupted = true;
        Reply::error("ERR the data has not been read yet")
    }

    /// The key's current state, or `None` if it is absent or unknown.
    #[inline]
    pub fn get(&self, key: &Bytes) -> Option<&Entry> {
        self.cells.get(key)?.entry.as_ref()
    }

    /// The value of a key that must hold a string or nothing.
    pub(crate) fn string(&mut self, key: &Bytes) -> Result<Option<Bytes>, Reply> {
        self.require(key, true)?;
        self.require_existence(key)?;
        self.get(key)
            .map(|entry| if entry.kind.is_none() { Ok(entry.value.clone()) } else { Err(WRONG_TYPE) })
            .transpose()
    }

    /// Opens a key that must hold a collection of this type or nothing.
    pub(crate) fn collection(&mut self, key: Bytes, kind: Type) -> Result<Collection<'_>, Reply> {
        let cell = self.cells.get_or_insert(&key, || Cell::counted_guess(&key, &mut self.meter));
        if cell.is_guess {
            self.misses.guess(&key).select(Select::Preview, 1);
        }
        if cell.entry.as_ref().is_some_and(|entry| entry.kind != Some(kind)) {
            self.require_existence(&key)?;
            return Err(WRONG_TYPE);
        }
        Ok(Collection { buffer: self, key, kind })
    }

    fn draft_mut(&mut self, key: &Bytes) -> Option<&mut Draft> {
        self.cells.get_mut(key)?.draft.as_deref_mut()
    }

    /// The changed keys that hold collections, with their types and lengths. A stream counts only if it may have new entries.
    pub fn written_collections(&self) -> impl Iterator<Item = (&Bytes, Type, u64)> {
        self.cells.iter().filter_map(|(key, cell)| {
            let draft = cell.draft.as_ref().filter(|_| cell.is_written)?;
            let kind = draft.stored.kind;
            let is_same = || draft.origin.as_ref() == Some(key) && draft.metadata == draft.stored.metadata;
            (kind != Type::Stream || !is_same()).then(|| (key, kind, draft.rows(kind.main_index())))
        })
    }

    /// Ends a command, script or transaction that is independent of those that follow.
    pub const fn end_part(&mut self) {
        self.part += 1;
    }

    /// Whether a command has changed the key.
    #[inline]
    pub fn is_written(&self, key: &Bytes) -> bool {
        self.cells.get(key).is_some_and(|cell| cell.is_written)
    }

    /// Counts work on rows and bytes, and fails if the buffer has exceeded its limits.
    pub(crate) fn spend(&mut self, rows: u64, bytes: u64) -> Result<(), Reply> {
        self.work += rows + bytes / BYTES_PER_WORK;
        if self.is_exhausted() { Err(self.exhausted()) } else { Ok(()) }
    }

    /// Counts memory that the running command is about to allocate, and frees when it ends.
    pub(crate) fn allocate(&mut self, bytes: usize) -> Result<(), Reply> {
        self.meter.allocate(bytes);
        self.spend(0, 0)
    }

    /// Fails unless the running command may allocate a value of this length. Writing the value counts it.
    pub(crate) fn check_room(&mut self, bytes: usize) -> Result<(), Reply> {
        if self.meter.has_room(bytes) { Ok(()) } else { Err(self.exhausted()) }
    }

    pub(crate) fn put(&mut self, key: &Bytes, value: Bytes, expiry: Expiry) -> Result<(), Reply> {
        self.apply(key, Write::Put(value, expiry));
        self.spend(0, 0)
    }

    /// Changes the expiry of a key that exists. A string's value or parts must have been read, since it is written again.
    pub(crate) fn expire(&mut self, key: &Bytes, expiry: Expiry) {
        self.apply(key, Write::Expire(expiry));
    }

    /// Returns whether the key existed.
    pub(crate) fn delete(&mut self, key: &Bytes) -> bool {
        let existed = self.get(key).is_some();
        self.apply(key, Write::Delete);
        existed
    }

    /// Replaces `to` with a copy of another key, including its expiry.
    pub(crate) fn copy(&mut self, from: &Bytes, to: &Bytes) -> Result<(), Reply> {
        self.require(from, true)?;
        let Some(Entry { value, kind, ttl_ms, date, .. }) = self.get(from).cloned() else { return Ok(()) };
        let expiry = Expiry::of(ttl_ms, date);
        let Some(kind) = kind else { return self.put(to, value, expiry) };
        let mut source = self.collection(from.clone(), kind)?;
        let groups = if kind == Type::Stream { source.rows(Index::Names) } else { 0 };
        source.check_edited(source.len() + groups)?;
        let commit_bytes = source.buffer.limits.commit_bytes;
        // Pending changes may have removed most of the stored bytes.
        if source.stored_bytes() > commit_bytes as u64 && !source.buffer.is_written(from) {
            return Err(over_limit(&format!(
                "copy too much data: the maximum is {commit_bytes} bytes; copy it in parts, or move it with RENAME to a key \
                 with the same {{hash tag}}"
            )));
        }
        let [names, order] = kind.indexes().map(|index| source.range(index, 0..u64::MAX));
        let indexes = [names?, order?];
        let metadata = Bytes::copy_from_slice(source.metadata());
        self.delete(to);
        let mut target = self.collection(to.clone(), kind)?;
        target.set_metadata(metadata);
        for (index, rows) in kind.indexes().into_iter().zip(indexes) {
            rows.into_iter().for_each(|row| target.insert(index, row));
        }
        self.expire(to, expiry);
        Ok(())
    }

    /// Moves a key that exists to another name. A collection or a long string is not read if the replicas can move it.
    pub(crate) fn rename(&mut self, from: &Bytes, to: &Bytes) -> Result<(), Reply> {
        let is_movable = |cell: &Cell| match cell.draft {
            Some(_) => self.limits.allows_moves || slot_of(from) == slot_of(to),
            None => self.limits.allows_moves && cell.is_sparse(),
        };
        if self.cells.get(from).is_some_and(is_movable) {
            self.apply(to, Write::Take(from.clone()));
        } else {
            self.copy(from, to)?;
            self.delete(from);
        }
        Ok(())
    }

    /// Every change goes through here. It may come from an untrusted interpreter, or follow a wrong guess.
    fn apply(&mut self, key: &Bytes, write: Write) {
        self.note_unacked_change(key, &write);
        if matches!(write, Write::Delete) && self.get(key).is_none() {
            return self.delete_absent(key);
        }
        self.written_bytes += write.bytes();
        self.writes += 1;
        self.has_removed |= matches!(write, Write::Row(_, _, RowChange { value: None, .. }));
        self.work = self.work + 1 + key_work(key);
        if self.is_exhausted() {
            return;
        }
        self.note_change(key);
        if let Some(journal) = &mut self.journal {
            self.written_bytes += key.len();
            journal.push((key.clone(), write.clone()));
        }
        let mut taken = None;
        if let Write::Take(from) = &write
            && let Some(source) = self.cells.get_mut(from)
        {
            self.has_merged |= source.is_written_before(self.part);
            taken = Some(source.take());
            source.writer = self.part;
        }
        let Some(cell) = self.cells.get_mut(key) else { return };
        self.has_merged |= cell.is_written_before(self.part);
        match (write, &mut cell.draft) {
            (Write::Put(value, expiry), _) => {
                self.meter.free(cell.entry.as_ref().map_or(0, |old| costs::own_bytes(&old.value)));
                self.meter.hold(costs::own_bytes(&value));
                cell.fill(value, None);
                cell.expire(expiry, self.unix_ms);
            }
            (Write::Patch(offset, bytes), _) => {
                let changed = cell.blocks_after(offset, bytes.len()).filter(|_| self.limits.allows_patches);
                self.written_bytes += cell.patch(offset, bytes, &mut self.meter);
                cell.changed_blocks = changed.map(Box::new);
            }
            (Write::Expire(expiry), _) => cell.expire(expiry, self.unix_ms),
            (Write::Delete, _) => drop(cell.take()),
            (Write::Take(from), _) => {
                *cell = Cell {
                    has_new_deadline: true,
                    is_guess: false,
                    is_stored: cell.is_stored,
                    changed_blocks: None,
                    ..taken.unwrap_or_default()
                };
                // An interpreter is not trusted to know whether the replicas can move a string.
                if self.limits.allows_moves
                    && let Some(sparse) = cell.entry.as_mut().and_then(|entry| entry.sparse.as_mut())
                {
                    Arc::make_mut(sparse).origin.get_or_insert(from);
                }
            }
            (Write::Clear(kind), old) => {
                let metadata = old.take().map(|old| old.metadata).unwrap_or_default();
                cell.fill(Bytes::new(), Some(Draft::new(None, Arc::new(Stored::empty(kind)), metadata)));
            }
            (Write::Metadata(metadata), Some(draft)) => draft.metadata = metadata,
            (Write::Row(index, subkey, change), Some(draft)) => {
                let value_bytes = change.value.as_ref().map_or(0, costs::own_bytes);
                let row_bytes = costs::WRITTEN_ROW
                    + subkey.len()
                    + if index == Index::Order { costs::ORDERED_ROW } else { 0 };
                let is_new = draft.pending[index.position()].set(subkey, change);
                self.meter.hold(value_bytes + if is_new { row_bytes } else { 0 });
            }
            (Write::Cut(removal), Some(draft)) => {
                // Each cut copies what is known of the stored rows, and frees the copy of the cut before it.
                let bytes = draft.stored.facts() * costs::COPIED_ROW;
                if !(if draft.cuts.is_empty() { self.meter.hold(bytes) } else { self.meter.has_room(bytes) })
                {
                    return;
                }
                self.work += draft.cut(*removal, &mut self.meter)
            }
            (Write::Metadata(_) | Write::Row(..) | Write::Cut(_), None) => return,
        }
        cell.is_written = true;
        cell.writer = self.part;
        if let Some(entry) = &mut cell.entry {
            entry.token = None;
        }
        if cell.draft.as_ref().is_some_and(|draft| draft.is_emptied()) {
            self.emptied.push(key.clone());
        }
    }

    /// Deletes the collections that the command has left empty.
    pub(crate) fn end_command(&mut self) {
        self.meter.end_command();
        while let Some(key) = self.emptied.pop() {
            if self.draft_mut(&key).is_some_and(|draft| draft.is_emptied()) {
                self.delete(&key);
            }
        }
    }

    /// The size of the writes so far.
    pub const fn written_bytes(&self) -> usize {
        self.written_bytes
    }

    /// The number of rows read and written so far.
    #[cfg(test)]
    pub(crate) const fn work(&self) -> u64 {
        self.work
    }

    /// The number of changes made to the buffer so far.
    pub const fn writes(&self) -> u64 {
        self.writes
    }

    /// Whether the buffer has exceeded its limits, and ignores writes. It must not be committed then.
    #[inline]
    pub const fn is_exhausted(&self) -> bool {
        self.written_bytes > self.limits.written_bytes()
            || self.work > self.limits.work()
            || self.meter.is_short()
    }

    /// The net changes. A new expiry is written with the value, so that it changes the version.
    pub fn changes(&self, existed: impl Fn(&Bytes) -> bool) -> Vec<Op> {
        self.operations(existed, Draft::changed_rows)
    }

    /// Like [`Self::changes`], but moves the rows of all types but streams. Only the collections' lengths remain valid.
    pub fn take_changes(&mut self, existed: impl Fn(&Bytes) -> bool) -> Vec<Op> {
        let copied =
            |draft: &Draft| if draft.stored.kind == Type::Stream { draft.changed_rows() } else { Vec::new() };
        let mut ops = self.operations(existed, copied);
        for Op { key, action } in &mut ops {
            if let (Action::Edit(edit), Some(draft)) = (action, self.draft_mut(key))
                && edit.kind != Type::Stream
            {
                edit.rows = draft.take_changed_rows();
            }
        }
        ops
    }

    fn operations(
        &self,
        existed: impl Fn(&Bytes) -> bool,
        rows: impl Fn(&Draft) -> Vec<RowState>,
    ) -> Vec<Op> {
        let mut ops = Vec::new();
        for (key, cell) in self.cells.iter().filter(|(_, cell)| cell.is_written) {
            let mut push = |action| ops.push(Op { key: key.clone(), action });
            match &cell.entry {
                Some(Entry { value, sparse, ttl_ms, date, .. }) => {
                    let expiry =
                        if cell.has_new_deadline { Expiry::of(*ttl_ms, *date) } else { Expiry::Keep };
                    push(match &cell.draft {
                        Some(draft) => {
                            Action::Edit(Box::new(draft.edit(key, expiry, rows(draft), &self.limits)))
                        }
                        None if let Some(sparse) = sparse => {
                            Action::Patch(Box::new(sparse.patch(key, expiry)))
                        }
                        None if let Some(changed) = &cell.changed_blocks => {
                            Action::Patch(Box::new(changed.patch(value, expiry)))
                        }
                        None => Action::Put { value: value.clone(), expiry },
                    });
                }
                None if existed(key) => push(Action::Delete),
                // `WATCH` must notice a key that was created and deleted again.
                None => [Action::Put { value: Bytes::new(), expiry: Expiry::Never }, Action::Delete]
                    .into_iter()
                    .for_each(push),
            }
        }
        ops
    }
}
