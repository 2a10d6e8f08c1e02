//! Tracks which stored data is still needed: the node's metadata, and the base of each live stream. A *stream* is one
//! replica's records in the log, and its *base* is the state from which they are replayed.
//!
//! A running node and crash recovery build the catalog from the same records, so they agree on which data can be
//! deleted.

use std::collections::{BTreeMap, BTreeSet};

use haystack_wire::ids::GroupId;
use haystack_wire::message::SnapshotId;
use haystack_wire::message::admin::SlotRange;
use haystack_wire::message::directory::PartitionMap;
use haystack_wire::sorted::SortedMap;
use haystack_wire::storage::{Origin, PeerFacts, Record, Retired};

use crate::mutation::{Mutations, mutate, mutated};

/// What a node stores apart from its replicas.
#[derive(Clone, Debug, Default)]
pub struct Metadata {
    /// A recent partition map.
    pub map: Option<PartitionMap>,
    /// The feature level, and the peers' sync positions.
    pub peers: PeerFacts,
    /// The replicas that the node has removed.
    pub retired: SortedMap<GroupId, Retired>,
}

impl Metadata {
    /// The log records that recreate this metadata.
    pub(super) fn records(&self) -> Vec<Record> {
        let map = self.map.iter().map(|map| Record::Map(Box::new(map.clone())));
        map.chain([Record::Peers(self.peers.clone())])
            .chain(self.retired.values().cloned().map(Record::Retired))
            .collect()
    }
}

/// Where the replay of a stream starts.
#[derive(Clone, Copy, Debug)]
pub(super) struct Base {
    pub(super) number: u64,
    pub(super) origin: Origin,
    pub(super) snapshot: SnapshotId,
    pub(super) slots: Option<SlotRange>,
    /// The first log batch that a replay from this base needs.
    pub(super) pin: u64,
}

#[derive(Debug, Default)]
pub(super) struct Catalog {
    pub(super) metadata: Metadata,
    /// The stream of each group's replica.
    pub(super) current: SortedMap<GroupId, u64>,
    /// The streams of replicas that a forced recovery has superseded. They are kept until exported to quarantine.
    pub(super) overruled: BTreeSet<u64>,
    /// The committed base of each stream.
    pub(super) bases: BTreeMap<u64, Base>,
    /// The latest uncommitted base of each group.
    begun: SortedMap<GroupId, Base>,
    /// The highest number assigned so far to a stream, base or file.
    pub(super) last_number: u64,
    mutations: Mutations,
}

impl Catalog {
    pub(super) fn new(mutations: Mutations) -> Self {
        Self { mutations, ..Self::default() }
    }

    /// Updates the catalog with a record. `batch` is a lower bound on the number of the log batch that contains the
    /// record.
    pub(super) fn apply(&mut self, batch: u64, record: Record) {
        match record {
            Record::Begin { stream, base, origin, view, snapshot } => {
                self.last_number = self.last_number.max(stream).max(base);
                self.begun.insert(
                    view.group,
                    Base { number: base, origin, snapshot, slots: view.slots, pin: batch },
                );
                mutate!(self, SegmentFreedEarly => self.bases.entry(stream).and_modify(|it| it.pin = batch));
            }
            Record::Commit { group, stream, base } => {
                self.last_number = self.last_number.max(base);
                self.current.insert(group, stream);
                // The matching `Begin` may have been trimmed from the log. A later record then supersedes this
                // `Commit`.
                self.bases.remove(&stream);
                let begun = self.begun.remove(&group).filter(|begun| begun.number == base);
                self.bases.extend(begun.map(|begun| (stream, begun)));
            }
            Record::Drop { group, overruled } => {
                self.begun.remove(&group);
                self.overruled.extend(self.current.remove(&group).filter(|_| overruled));
            }
            Record::Exported { stream } => {
                self.overruled.remove(&stream);
            }
            Record::Retired(retired) => {
                self.metadata.retired.insert(retired.group, retired);
            }
            Record::Map(map) => self.metadata.map = Some(*map),
            Record::Peers(peers) => self.metadata.peers = peers,
            Record::Abandoned => self.metadata = Metadata::default(),
            Record::Append { .. } | Record::Ballots { .. } | Record::View { .. } => {}
        }
    }

    /// A stream, then the streams that it was split from and still depends on.
    pub(super) fn ancestry(&self, stream: u64) -> impl Iterator<Item = u64> {
        std::iter::successors(Some(stream), |stream| match self.bases.get(stream)?.origin {
            Origin::Split { parent } if parent < *stream && !mutated!(self, ParentUnpinned) => Some(parent),
            _ => None,
        })
    }

    /// Drops the bases that no live stream depends on. Returns false if a needed base is missing.
    pub(super) fn prune(&mut self) -> bool {
        let live: BTreeSet<u64> =
            self.current.values().chain(&self.overruled).flat_map(|stream| self.ancestry(*stream)).collect();
        self.bases.retain(|stream, _| live.contains(stream));
        self.bases.len() == live.len()
    }

    /// Forgets the replicas that have none of these slots, so that a replay skips them.
    pub(super) fn retain_slots(&mut self, wanted: &[SlotRange]) {
        let overlaps =
            |own: SlotRange| wanted.iter().any(|slots| slots.first <= own.last && own.first <= slots.last);
        self.current
            .retain(|_, stream| self.bases.get(stream).is_none_or(|base| base.slots.is_some_and(overlaps)));
        self.overruled.clear();
    }

    /// The numbers of the checkpoint files that a replay would start from.
    pub(super) fn files(&self) -> BTreeSet<u64> {
        self.bases
            .values()
            .filter_map(|base| match base.origin {
                Origin::Checkpoint { file } => Some(file),
                Origin::Empty | Origin::Split { .. } => None,
            })
            .collect()
    }

    pub(super) const fn next_number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }
}
