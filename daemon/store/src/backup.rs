//! The frozen state of a backup (docs/internals/storage.md#backups).
//!
//! Unlike a snapshot, a backup is read once in key order, so it keeps old values only for keys that the client has yet
//! to receive. From the sessions, it keeps only the transaction decisions that other partitions may not have applied
//! yet.

mod rows;

use std::collections::{BTreeMap, BTreeSet};

use bytes::{Bytes, BytesMut};
use haystack_instrument::mutation::{Mutations, mutate, mutated};
use haystack_wire::ids::{GroupId, LogIndex, SessionId};
use haystack_wire::message::backup::{FrozenCollection, FrozenPage, KeyLock, LockedKey};
use haystack_wire::message::caches::CacheRules;
use haystack_wire::message::data::{Item, Listed, TransactionId, Update};

use crate::frozen::{drop_saved, merged};
use crate::layout::{Collection, CollectionId, holder, is_large, remaining_ms};
use crate::limits::{BYTES_PER_SKIP, PAGE_LIMIT, PAIR_OVERHEAD, RECORD_OVERHEAD, REPLY_OVERHEAD};
use crate::records::{Progress as Received, Records};
use crate::sessions::{Session, Sessions, decisions_of, updates_of};
use crate::tables::{Table, Trees, leading_number};
use crate::tombstones::Tombstones;
use crate::tree::{Column, Key, Record, Shape, Stored, Tree};

/// The size and the memory of a page that is being filled. Its keys and small values share one allocation.
struct PageBuffer {
    packed: BytesMut,
    spent: usize,
    limit: usize,
}

impl PageBuffer {
    fn new(limit: usize) -> Self {
        // The message must have room for the largest row beyond the limit.
        let limit = limit.min(PAGE_LIMIT / 4);
        Self { packed: BytesMut::with_capacity(limit), spent: 0, limit }
    }

    const fn is_full(&self) -> bool {
        self.spent >= self.limit
    }

    fn copy(&mut self, bytes: &[u8]) -> Bytes {
        self.packed.extend_from_slice(bytes);
        self.packed.split().freeze()
    }

    fn value(&mut self, record: &Stored<'_>) -> Bytes {
        if record.large().is_some() { record.share() } else { self.copy(record.value) }
    }
}

#[derive(Debug)]
pub(super) struct Backup {
    pub(super) id: u64,
    group: GroupId,
    /// The frozen state includes all log entries below this index.
    index: LogIndex,
    /// The partition's decided clock at the freeze, which determines the keys that had expired.
    clock: u64,
    /// The tombstones at the freeze, which determine the keys that had been flushed.
    tombstones: Tombstones,
    /// The leader's estimate of the clock at the freeze. Remaining times to live are relative to it.
    pub(super) time: u64,
    /// The keys that the client has acknowledged.
    received: Received,
    records: Tree,
    deadlines: Tree,
    locks: Tree,
    heads: Tree,
    rows: Tree,
    /// Acknowledged collections that have changed since the freeze, and those deleted before it. Their rows are not saved.
    finished: BTreeSet<CollectionId>,
    /// The collections of locked keys. The client reads their rows only after it has resolved their transaction.
    pinned: BTreeMap<Box<[u8]>, Collection>,
    pinned_ids: BTreeSet<CollectionId>,
    /// Set for a backup of one key. Holds that key if it exists.
    only: Option<Vec<Listed>>,
    /// The keys that these rules covered at the freeze are left out, unless they were locked.
    pub(super) omitted: CacheRules,
    decisions: BTreeMap<TransactionId, Bytes>,
    /// The memory of the decisions and of the pinned heads.
    extra_bytes: u64,
    mutations: Mutations,
}

impl Backup {
    pub(super) fn new(
        id: u64,
        group: GroupId,
        index: LogIndex,
        clock: u64,
        tombstones: Tombstones,
        time: u64,
        mutations: Mutations,
    ) -> Self {
        let tree = || Tree::new(group, Shape::DEFAULT);
        Self {
            id,
            group,
            index,
            clock,
            tombstones,
            time: time.max(clock),
            received: Received::Nothing,
            records: tree(),
            deadlines: tree(),
            locks: tree(),
            heads: tree(),
            rows: tree(),
            finished: BTreeSet::new(),
            pinned: BTreeMap::new(),
            pinned_ids: BTreeSet::new(),
            only: None,
            omitted: CacheRules::default(),
            decisions: BTreeMap::new(),
            extra_bytes: 0,
            mutations,
        }
    }

    /// Acknowledges the keys up to `after`, and reads the next page. Returns `None` if its keys are no longer kept.
    pub(super) fn next_page(
        &mut self,
        trees: &Trees,
        after: Option<&[u8]>,
        limit: usize,
    ) -> Option<FrozenPage> {
        if self.only.is_some() {
            return Some(self.page(trees, after, limit));
        }
        let received = Received::up_to(after);
        if received < self.received && !mutated!(self, OverlayDroppedEarly) {
            return None;
        }
        // The client may request this page again, so drop only the saved values before it.
        self.acknowledge(received);
        let page = self.page(trees, after, limit);
        page.locked.iter().for_each(|locked| self.pin(trees, &locked.lock.key));
        mutate!(self, OverlayDroppedEarly => self.acknowledge(Received::up_to(page.next.as_deref())));
        Some(page)
    }

    /// Whether the client has yet to receive keys, as they were before the entry at `index`.
    pub(super) fn reads_keys_before(&self, index: LogIndex) -> bool {
        self.index <= index && self.received != Received::All
    }

    pub(super) fn acknowledge_all(&mut self) {
        self.acknowledge(Received::All);
    }

    /// The transaction's updates to the keys in `locks`, if it had committed at the freeze.
    pub(super) fn updates(
        &self,
        sessions: &Sessions,
        transaction: TransactionId,
        locks: &[KeyLock],
    ) -> Vec<Update> {
        let live = || {
            let session = sessions.get(transaction.session).filter(|session| session.touched < self.index)?;
            decisions_of(transaction.session, session)
                .find_map(|(of, _, decision)| (of == transaction).then_some(decision))
        };
        let decision = self.decisions.get(&transaction).or_else(live);
        let mut updates =
            decision.filter(|_| !mutated!(self, DecisionsIgnored)).map(updates_of).unwrap_or_default();
        let held: BTreeMap<_, _> = locks.iter().map(|lock| (&lock.key, lock.version)).collect();
        // Skip locks with a different version: a duplicate Prepare took them after the update was applied.
        updates.retain(|Update { key, lock, .. }| {
            held.get(key).is_some_and(|held| held == lock || mutated!(self, BackupIgnoresLockVersion))
        });
        updates
    }

    #[cold]
    pub(super) fn save_record(&mut self, table: Option<Table>, key: &[u8], old: &Stored<'_>) {
        if !self.includes(old) {
            return;
        }
        let saved = match table {
            Some(Table::Rows) if self.needs_row(key) => &mut self.rows,
            _ if self.received == Received::All => return,
            Some(Table::Heads) if self.received.covers(key) || self.is_known_omitted(key, old) => {
                return self.finished.extend(rows::id_of(key, old));
            }
            _ if self.received.covers(key) => return,
            None | Some(Table::Deadlines) if self.is_known_omitted(key, old) => return,
            Some(Table::Heads) => &mut self.heads,
            None => &mut self.records,
            Some(Table::Deadlines) => &mut self.deadlines,
            Some(Table::Locks) => &mut self.locks,
            Some(
                Table::Schedule
                | Table::FieldSchedule
                | Table::Leases
                | Table::Rows
                | Table::Garbage
                | Table::Parts,
            ) => {
                return;
            }
            Some(Table::History | Table::LongChanges | Table::Feeds | Table::LongPosts) => return,
        };
        saved.put(Column::Main, key, old.version, old.contents());
    }

    /// Whether no page will have this key, judged by what was saved. That is enough for the keys that churn: a transaction
    /// unlocks a key before it changes it, and a deletion removes the deadline before the record.
    fn is_known_omitted(&self, key: &[u8], row: &Stored<'_>) -> bool {
        self.tombstones.hide(key, row.version)
            || self.omitted.covers(key, || self.deadlines.main().get(key).is_some())
                && self.locks.main().get(key).is_none_or(|lock| is_large(lock.value))
    }

    #[cold]
    pub(super) fn save_session(&mut self, id: SessionId, session: &Session) {
        if session.touched < self.index && self.only.is_none() {
            for (transaction, _, decision) in decisions_of(id, session) {
                self.extra_bytes += REPLY_OVERHEAD + decision.len() as u64;
                self.decisions.insert(transaction, decision.clone());
            }
        }
    }

    pub(super) fn into_trees(self) -> [Tree; 5] {
        [self.records, self.deadlines, self.locks, self.heads, self.rows]
    }

    pub(super) fn bytes(&self) -> u64 {
        let trees = [&self.records, &self.deadlines, &self.locks, &self.heads, &self.rows];
        trees.into_iter().map(Tree::memory).sum::<u64>()
            + self.finished.len() as u64 * RECORD_OVERHEAD
            + self.extra_bytes
    }

    /// Whether a row was written before the freeze. A row with another group's version was inherited in an earlier
    /// split.
    fn includes(&self, row: &Stored<'_>) -> bool {
        row.version.group != self.group || row.version.index < self.index
    }

    /// Drops the saved values that the client has acknowledged, usually one page.
    fn acknowledge(&mut self, received: Received) {
        let heads = self.heads.main().iter(None).take_while(|head| received.covers(&head.key));
        self.finished.extend(heads.filter_map(|head| rows::id_of(&head.key, &head)));
        for saved in [&mut self.records, &mut self.deadlines, &mut self.locks, &mut self.heads] {
            drop_saved(saved, |key| received.covers(key));
        }
        self.received = received;
    }

    fn deadline(&self, trees: &Trees, key: &[u8]) -> Option<u64> {
        let live = || trees.table(Table::Deadlines).get(key).filter(|row| self.includes(row));
        self.deadlines.main().get(key).or_else(live).map(|row| leading_number(row.value))
    }

    /// Adds an unlocked key to a page, with its first rows if it is a collection.
    fn add(&self, trees: &Trees, listed: Listed, page: &mut FrozenPage, buffer: &mut PageBuffer) {
        match listed.item.value.is_empty().then(|| self.collection(trees, &listed.key)).flatten() {
            Some(collection) => {
                let rows = self.row_page(trees, collection, None, buffer);
                page.collections.push(FrozenCollection { listed, rows });
            }
            None => page.entries.push(listed),
        }
    }

    fn page<'a>(&'a self, trees: &'a Trees, after: Option<&[u8]>, limit: usize) -> FrozenPage {
        let mut page = FrozenPage::default();
        let mut buffer = PageBuffer::new(limit);
        if let Some(only) = &self.only {
            for listed in only.iter().filter(|_| after.is_none()) {
                self.add(trees, listed.clone(), &mut page, &mut buffer);
            }
            return page;
        }
        let mut records = rows(&self.records, trees.records(), after).peekable();
        let mut locks = rows(&self.locks, trees.table(Table::Locks), after).peekable();
        // Merge the keys of records and locks, because a locked key may have no record yet.
        while let Some(key) = records.peek().into_iter().chain(locks.peek()).map(|row| &row.key[..]).min() {
            let key = &Key::from(key)[..];
            let frozen = |row: Record<'a>| Some(row.stored).filter(|row| self.includes(row));
            let record = records.next_if(|row| *row.key == *key).and_then(frozen);
            let record = record.filter(|record| !self.tombstones.hide(key, record.version));
            let lock = locks.next_if(|row| *row.key == *key).and_then(frozen);
            let deadline = self.deadline(trees, key);
            let is_alive = lock.is_some() || deadline.is_none_or(|deadline| deadline > self.clock);
            let is_omitted = self.omitted.covers(key, || deadline.is_some())
                && lock.is_none_or(|lock| is_large(lock.value));
            let item = record.filter(|_| is_alive && !is_omitted).map(|record| Item {
                value: buffer.value(&record),
                version: record.version,
                ttl_ms: deadline.map(|deadline| remaining_ms(deadline, self.time)),
                date: None,
            });
            buffer.spent +=
                key.len() + item.as_ref().map_or(BYTES_PER_SKIP, |item| PAIR_OVERHEAD + item.value.len());
            // No large commit was decided and unfinished at the freeze, so its locks hide nothing.
            match lock.filter(|row| !is_large(row.value)).and_then(|row| Some((holder(&row)?, row.version))) {
                Some((transaction, version)) => {
                    page.locked.push(LockedKey {
                        transaction,
                        lock: KeyLock { key: buffer.copy(key), version },
                        item,
                    });
                }
                None if let Some(item) = item => {
                    self.add(trees, Listed { key: buffer.copy(key), item }, &mut page, &mut buffer)
                }
                None => {}
            }
            if buffer.is_full() {
                page.next = Some(Bytes::copy_from_slice(key));
                break;
            }
        }
        page
    }
}

/// The rows after the key `after`, as they were at the freeze. Rows added since are included too.
fn rows<'a>(saved: &'a Tree, live: Records<'a>, after: Option<&[u8]>) -> impl Iterator<Item = Record<'a>> {
    merged(saved.main().iter(after), live.iter(after))
}
