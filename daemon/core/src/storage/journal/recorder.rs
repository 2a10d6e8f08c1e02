//! Builds log transactions by comparing each replica with its last logged state.
//!
//! A replica whose state was replaced is *detached*: its new stream has no committed base. The disk keeps the old stream, and
//! the replica casts no vote until a checkpoint is committed. That makes the replacement atomic, however large it is.
//!
//! The decided index and the map are written along with other records. The stored index never passes a stop-sign that the
//! replica has not applied, since a replay would then split without a replica for the child.

mod mutations;

use std::collections::BTreeSet;

use haystack_wire::codec::Encode as _;
use haystack_wire::ids::{GroupId, LogIndex, ViewId};
use haystack_wire::message::SnapshotId;
use haystack_wire::message::broadcast::Entries;
use haystack_wire::rope::Rope;
use haystack_wire::sorted::{SortedMap, SortedSet};
use haystack_wire::storage::{Origin, Record};

use super::priority::LONG_WRITE_BYTES;
use crate::broadcast::Vote;
use crate::group::{Group, Image};
use crate::mutation::{Mutations, mutate, mutated};
use crate::storage::catalog::{Base, Catalog};
use crate::store::Store;
use mutations::{has_sync, tear};

/// A replica's vote at the end of a transaction.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LoggedVote {
    pub(crate) group: GroupId,
    pub(crate) view: ViewId,
    pub(crate) vote: Vote,
    stream: u64,
}

/// The actions that become safe once a transaction is synced.
#[derive(Debug, Default)]
pub(super) struct Effects {
    pub(super) votes: Vec<LoggedVote>,
    /// Log batches below this number are no longer needed.
    pub(super) floor: u64,
    /// Checkpoint files that are no longer needed.
    pub(super) obsolete: Vec<u64>,
}

#[derive(Debug, Default)]
struct Replica {
    stream: u64,
    is_detached: bool,
    /// The last logged view and vote. `None` while the replica is detached and waits for its checkpoint.
    logged: Option<(ViewId, Vote)>,
    checkpointed_bytes: u64,
    /// The store's [work](Store::apply_work) when it was last recorded.
    seen_work: u64,
    /// The work that a replay from the committed base would repeat, and the part of it that precedes the latest base.
    work: u64,
    covered_work: u64,
}

#[derive(Debug, Default)]
pub(super) struct Recorder {
    catalog: Catalog,
    replicas: SortedMap<GroupId, Replica>,
    /// Replicas that need their own checkpoint: they are detached, or are still replayed from the group that they split
    /// from.
    baseless: SortedSet<GroupId>,
    /// Replicas whose replay would repeat a split.
    divided: SortedSet<GroupId>,
    /// The work of replaying all replicas, and the part of it that was added during the open transaction.
    work: u64,
    unsealed_work: u64,
    transaction: Rope,
    votes: Vec<LoggedVote>,
    /// A lower bound on the number of the open transaction's first batch.
    pub(super) batch: u64,
    /// The first log batch that is needed to rebuild the node's metadata.
    metadata_pin: u64,
    /// The committed checkpoint files as of the last transaction. `base_pin` is the oldest log batch that any replica
    /// needed for replay at that point.
    files: BTreeSet<u64>,
    base_pin: u64,
    bases_changed: bool,
    has_ballots: bool,
    long_bytes: u64,
    mutations: Mutations,
}

impl Recorder {
    pub(super) fn new(catalog: Catalog, images: &[Image], batch: u64, mutations: Mutations) -> Self {
        let mut replicas = SortedMap::default();
        let mut baseless = SortedSet::new();
        let mut divided = SortedSet::new();
        for Image { view, log, machine, checkpointed_bytes } in images {
            let stream = catalog.current[&view.group];
            if matches!(catalog.bases[&stream].origin, Origin::Split { .. }) {
                baseless.insert(view.group);
            }
            // The store's counters began at its base, so they cover exactly what the next replay would repeat.
            if machine.store().is_some_and(|store| store.stats().splits > 0) {
                divided.insert(view.group);
            }
            let work = machine.store().map_or(0, Store::apply_work);
            let replica = Replica {
                stream,
                logged: Some((view.view, log.vote())),
                checkpointed_bytes: *checkpointed_bytes,
                seen_work: work,
                work,
                ..Replica::default()
            };
            replicas.insert(view.group, replica);
        }
        Self {
            files: catalog.files(),
            work: replicas.values().map(|replica: &Replica| replica.work).sum(),
            catalog,
            replicas,
            baseless,
            divided,
            batch,
            bases_changed: true,
            mutations,
            ..Self::default()
        }
    }

    /// Starts a stream for a new replica, or for one whose state was replaced.
    pub(super) fn create(&mut self, group: &mut Group, parent: Option<GroupId>) {
        group.broadcast_mut().take_replaced();
        let origin = match parent.and_then(|parent| self.replicas.get(&parent)) {
            Some(parent) if !parent.is_detached && !mutated!(self, SplitUnlogged) => {
                Some(Origin::Split { parent: parent.stream })
            }
            _ => group.broadcast().is_empty().then_some(Origin::Empty),
        };
        let stream = self.catalog.next_number();
        let seen_work = group.store().map_or(0, Store::apply_work);
        self.forget(group.id());
        self.replicas
            .insert(group.id(), Replica { stream, is_detached: true, seen_work, ..Replica::default() });
        self.baseless.insert(group.id());
        if let Some(origin) = origin {
            self.rebase(group, origin);
        }
    }

    /// Logs a replica's changes. If only the decided index has changed, nothing is logged unless `with_decided` is set,
    /// which saves a sync.
    pub(super) fn record(&mut self, group: &mut Group, with_decided: bool) {
        let first = group.broadcast_mut().take_unlogged();
        let view = group.view();
        let vote = group.broadcast().vote();
        let Some(replica) = self.replicas.get_mut(&group.id()) else { return };
        let seen_work = group.store().map_or(0, Store::apply_work);
        // An emptied replica's store counts from zero again, but its replay stays as long as it was.
        let added = seen_work.saturating_sub(std::mem::replace(&mut replica.seen_work, seen_work));
        replica.work += added;
        self.work += added;
        self.unsealed_work += added;
        let Replica { stream, is_detached, logged: Some((old_view, old)), .. } = *replica else { return };
        replica.logged = Some((view, vote));
        if (old_view, old, first) == (view, vote, vote.len) && !with_decided {
            return;
        }
        if view != old_view && !mutated!(self, ViewUnlogged) {
            self.push(Record::View { stream, view: group.began() });
        }
        let Vote { promised, accepted_round, .. } = vote;
        if (old.promised, old.accepted_round) != (promised, accepted_round) {
            self.push(Record::Ballots { stream, promised, accepted_round });
        }
        self.push_entries(group, stream, first);
        if !is_detached {
            self.push_vote(group, stream);
        }
    }

    /// Logs a replica's split, which its replay must repeat until it has a new checkpoint.
    pub(super) fn record_split(&mut self, parent: &mut Group) {
        self.record(parent, true);
        self.divided.insert(parent.id());
    }

    /// Logs a new starting point for the replica's replay, followed by its ballots and its entries after `snapshot`.
    pub(super) fn begin(&mut self, group: &mut Group, base: u64, origin: Origin, snapshot: SnapshotId) {
        self.record(group, false);
        let Some(replica) = self.replicas.get_mut(&group.id()) else { return };
        let stream = replica.stream;
        let vote = group.broadcast().vote();
        replica.logged = Some((group.view(), vote));
        replica.covered_work = replica.work;
        self.push(Record::Begin { stream, base, origin, view: group.began(), snapshot });
        self.push(Record::Ballots { stream, promised: vote.promised, accepted_round: vote.accepted_round });
        self.push_entries(group, stream, snapshot.index);
        mutate!(self, SnapshotUnsynced => self.push_vote(group, stream));
    }

    /// Makes `base` the starting point of the replica's replay. Its state must already be durable. If the base is a new
    /// checkpoint, `bytes` is its size.
    pub(super) fn commit(&mut self, group: &mut Group, base: u64, bytes: Option<u64>) {
        self.record(group, false);
        let Some(replica) = self.replicas.get_mut(&group.id()) else { return };
        replica.is_detached = false;
        replica.checkpointed_bytes = bytes.unwrap_or(replica.checkpointed_bytes);
        let covered = std::mem::take(&mut replica.covered_work);
        replica.work -= covered;
        self.work -= covered;
        let stream = replica.stream;
        // A split cancels the checkpoint in progress, so this base follows every split.
        self.divided.remove(&group.id());
        self.files.extend(bytes.map(|_| base));
        self.push(Record::Commit { group: group.id(), stream, base });
        self.push_vote(group, stream);
        if !self.base(group.id()).is_some_and(|base| matches!(base.origin, Origin::Split { .. })) {
            self.baseless.remove(&group.id());
        }
    }

    /// Abandons a base that was begun but not committed.
    pub(super) fn abandon(&mut self, group: GroupId) {
        if let Some(replica) = self.replicas.get_mut(&group).filter(|replica| replica.is_detached) {
            replica.logged = None;
        }
    }

    /// Logs and commits a new starting point for the replica's replay that needs no new checkpoint file.
    pub(super) fn rebase(&mut self, group: &mut Group, origin: Origin) {
        let base = self.catalog.next_number();
        self.begin(group, base, origin, group.position());
        self.commit(group, base, None);
    }

    /// Logs the removal of a replica. If a forced recovery has `overruled` the replica, its stream is kept for export
    /// and the stream number is returned.
    pub(super) fn remove(&mut self, group: GroupId, overruled: bool) -> Option<u64> {
        self.forget(group);
        let stream = self.catalog.current.get(&group).copied();
        self.push(Record::Drop { group, overruled });
        stream.filter(|_| overruled)
    }

    fn forget(&mut self, group: GroupId) {
        self.work -= self.replicas.remove(&group).map_or(0, |replica| replica.work);
        self.baseless.remove(&group);
        self.divided.remove(&group);
    }

    /// Logs the node's metadata again if its last copy starts below batch `horizon`, so that those batches can be
    /// freed.
    pub(super) fn unpin_metadata(&mut self, horizon: u64) {
        if self.metadata_pin < horizon {
            self.metadata_pin = self.batch;
            self.catalog.metadata.records().into_iter().for_each(|record| self.push(record));
        }
    }

    pub(super) fn push(&mut self, record: Record) {
        record.encode_shared(&mut self.transaction);
        self.bases_changed |= matches!(
            record,
            Record::Begin { .. } | Record::Commit { .. } | Record::Drop { .. } | Record::Exported { .. }
        );
        self.has_ballots |= matches!(record, Record::Ballots { .. });
        self.catalog.apply(self.batch, record);
    }

    /// Ends the open transaction. `pin` is the first log batch that the checkpoint in progress needs.
    pub(super) fn seal(&mut self, pin: Option<u64>) -> (Rope, Effects) {
        mutate!(self, SyncNotAtomic if has_sync(&self.transaction) => return tear(&mut self.transaction));
        self.has_ballots = false;
        let mut obsolete = Vec::new();
        if std::mem::take(&mut self.bases_changed) {
            assert!(self.catalog.prune(), "every live stream has a base");
            let files = self.catalog.files();
            obsolete.extend(self.files.difference(&files));
            self.files = files;
            self.base_pin = self.catalog.bases.values().map(|base| base.pin).min().unwrap_or(u64::MAX);
        }
        let floor = self.base_pin.min(self.metadata_pin).min(pin.unwrap_or(u64::MAX));
        let next = sized_like(self.transaction.own());
        let votes = sized_like(&self.votes);
        (
            std::mem::replace(&mut self.transaction, next.into()),
            Effects { votes: std::mem::replace(&mut self.votes, votes), floor, obsolete },
        )
    }

    pub(super) const fn bytes(&self) -> u64 {
        self.transaction.len() as u64
    }

    /// Whether the open transaction contains ballots, for which an election may be waiting.
    pub(super) const fn has_ballots(&self) -> bool {
        self.has_ballots
    }

    /// Whether the open transaction changes a base, and so may make a checkpoint file obsolete.
    pub(super) const fn has_new_bases(&self) -> bool {
        self.bases_changed
    }

    pub(super) fn detached(&self) -> impl Iterator<Item = GroupId> {
        self.baseless
            .iter()
            .copied()
            .filter(|group| self.replicas.get(group).is_some_and(|replica| replica.is_detached))
    }

    /// The replicas whose replay would repeat a split.
    pub(super) fn divided(&self) -> impl Iterator<Item = GroupId> {
        self.divided.iter().copied()
    }

    /// The [work](Store::apply_work) that a replay of the log would repeat.
    pub(super) const fn work(&self) -> u64 {
        self.work
    }

    /// The work that was recorded since the last call.
    pub(super) fn take_unsealed_work(&mut self) -> u64 {
        std::mem::take(&mut self.unsealed_work)
    }

    pub(super) fn is_baseless(&self, group: GroupId) -> bool {
        self.baseless.contains(&group)
    }

    pub(super) const fn catalog(&self) -> &Catalog {
        &self.catalog
    }

    pub(super) const fn next_number(&mut self) -> u64 {
        self.catalog.next_number()
    }

    /// Whether a logged vote still counts: its replica has not been replaced or removed since.
    pub(super) fn is_current(&self, vote: &LoggedVote) -> bool {
        self.replicas.get(&vote.group).is_some_and(|replica| replica.stream == vote.stream)
    }

    pub(super) fn checkpointed_bytes(&self, group: GroupId) -> u64 {
        self.replicas.get(&group).map_or(0, |replica| replica.checkpointed_bytes)
    }

    /// The next replica to get a checkpoint of its own: the directory, then the highest group number. This puts a
    /// split's child before its parent, whose new checkpoint no longer holds the child's keys.
    pub(super) fn next_baseless(&self) -> Option<GroupId> {
        if self.baseless.contains(&GroupId::DIRECTORY) {
            return Some(GroupId::DIRECTORY);
        }
        self.baseless.iter().next_back().copied()
    }

    /// The first replica, starting at group `from`, whose replay needs a log batch below `horizon`.
    pub(super) fn next_pinning(&self, from: GroupId, horizon: u64) -> Option<(GroupId, Base)> {
        if self.base_pin >= horizon {
            return None;
        }
        self.replicas
            .keys()
            .skip_while(|group| **group < from)
            .filter_map(|group| Some((*group, *self.base(*group)?)))
            .find(|(_, base)| base.pin < horizon)
    }

    fn base(&self, group: GroupId) -> Option<&Base> {
        self.catalog.bases.get(&self.replicas.get(&group)?.stream)
    }

    fn push_vote(&mut self, group: &Group, stream: u64) {
        self.votes.push(LoggedVote {
            group: group.id(),
            view: group.view(),
            vote: group.broadcast().vote(),
            stream,
        });
    }

    /// Logs the replica's entries from index `first` on. Always writes a record, since replay truncates the stored log
    /// at `first`.
    fn push_entries(&mut self, group: &Group, stream: u64, mut first: LogIndex) {
        let log = group.broadcast();
        // A replay performs every decided split of an earlier view, and drops the half whose replica was not logged. A
        // stop-sign must therefore not be logged as decided before this replica has applied it.
        let may_split = log.applied() < log.view_start() || log.stop_index().is_some();
        let decided =
            if may_split && !mutated!(self, SplitLoggedEarly) { log.applied() } else { log.decided() };
        loop {
            let entries = log.chunk(first);
            let chain = log.chain(first).expect("compaction stops at the unlogged entries");
            let next = first + entries.len() as u64;
            if entries.bytes().len() >= LONG_WRITE_BYTES {
                self.note_long(&entries);
            }
            self.push(Record::Append { stream, first, chain, decided, entries });
            if next == log.len() {
                return;
            }
            first = next;
        }
    }

    #[cold]
    fn note_long(&mut self, entries: &Entries) {
        let lengths = entries.iter().map(|entry| entry.body.len());
        self.long_bytes += lengths.filter(|len| *len >= LONG_WRITE_BYTES).sum::<usize>() as u64;
    }

    /// The bytes of the long writes that were logged since the last call.
    pub(super) fn take_long_bytes(&mut self) -> u64 {
        std::mem::take(&mut self.long_bytes)
    }
}

/// The successor of a transaction's buffer. It is preallocated, so that the next transaction avoids repeated reallocation.
fn sized_like<T>(buffer: &[T]) -> Vec<T> {
    const BYTES_MAX: usize = 64 << 10;
    Vec::with_capacity((2 * buffer.len()).min(BYTES_MAX / size_of::<T>()))
}
