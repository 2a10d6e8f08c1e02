//! The commits in flight on which later optimistic transactions may build (docs/internals/redis.md#pipelined-commits).
//!
//! A transaction starts as soon as the previous transaction on its keys, its *predecessor*, has sent its commit. It
//! reads the applied state, and lays the predecessor's writes over it (`daemon/commands/src/buffer/overlay.rs`).
//! Lengths and ranks stay exact, because a write buffer knows whether each changed row existed. The replicas fail the
//! commit unless its predecessors have applied (`daemon/store/src/machine/pipelining.rs`).
//!
//! ```text
//! txn 1   read  evaluate  commit ------------------> applied  replies
//! txn 2                   read  evaluate  commit after 1 ------------> applied  replies
//! txn 3                                   read  evaluate  commit after 2 ------------> applied  replies
//! ```
//!
//! A failed commit has no effect, and its units run again. The transaction at the start of the pipeline returns to the
//! front of its queues, and takes a latch.
//!
//! | Rule | Reason |
//! |---|---|
//! | A transaction that writes nothing commits its conditions before it answers | Its replies may show writes that never apply |
//! | A transaction is discarded when a predecessor fails or has an unknown outcome, unless its own commit is in flight | That commit may apply, so the transaction must learn its own outcome |
//! | A transaction waits for its predecessors before it lists keys, searches for unacknowledged deliveries or returns a fencing token | Those come from the applied state |
//! | A leader whose store is full refuses a pipelined commit. The transaction waits, and commits again | Beyond the limit, a leader admits only what a trial on the applied state shows to be harmless |
//! | A commit's writes are laid only over the version that it has read | A later read may include them already |
//!
//! Nothing builds on the commit of a transaction that has a latch, has searched for deliveries, has unfinished units,
//! patches a long string, or cuts or moves a collection's rows. The next transaction then waits for that commit's outcome.
//! In all other cases, blocking pops that have found nothing leave the transaction at once, and are parked for the next one.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use haystack_client_core::{Client, OpId};
use haystack_commands::buffer::WriteBuffer;
use haystack_instrument::mutated;
use haystack_wire::ids::{SessionId, Version};
use haystack_wire::message::data::{Moment, UNCOMMITTED};
use haystack_wire::message::pipelining::{Predecessor, placeholder};
use haystack_wire::message::rows::{Index, Select, Selection};

use super::backend::Backend;
use super::snapshot::Seen;
use super::unit::Name;
use crate::IdMap;

/// The most commits in flight on one key. Further units wait, and so share a commit.
const PIPELINE_DEPTH_MAX: usize = 4;

#[derive(Debug)]
struct Commit {
    op: OpId,
    number: Option<(SessionId, u64)>,
    /// The transaction's writes.
    buffer: WriteBuffer,
    successors: BTreeSet<u64>,
    /// The named units that are completed if the commit succeeds.
    completes: Vec<Name>,
}

/// A commit that writes a key.
#[derive(Debug)]
struct Writer {
    txn: u64,
    /// The version of the key that it has read.
    read: Option<Version>,
    /// The time from which it measures the key's times to live.
    moment: Option<Moment>,
}

/// Tells a transaction how one of its predecessors has ended.
#[derive(Clone, Copy, Debug)]
pub(super) struct News {
    pub(super) txn: u64,
    pub(super) predecessor: u64,
    /// The version of the predecessor's writes, or `None` unless they are known to be applied.
    pub(super) version: Option<Version>,
}

/// A commit is named by the ID of its transaction.
#[derive(Debug, Default)]
pub(super) struct CommitPipeline {
    commits: IdMap<u64, Commit>,
    /// For each key, the commits that write it, oldest first.
    writers: BTreeMap<Bytes, Vec<Writer>>,
    completions: IdMap<Name, u64>,
    pub(super) news: VecDeque<News>,
}

impl CommitPipeline {
    pub(super) fn add(
        &mut self,
        client: &Client,
        (txn, op): (u64, OpId),
        (buffer, completes): (WriteBuffer, Vec<Name>),
        seen: &BTreeMap<Bytes, Seen>,
    ) {
        for key in buffer.written_keys() {
            let seen = &seen[key];
            // The entry may outlive the request that has the key.
            let writers = self.writers.entry(Bytes::copy_from_slice(key)).or_default();
            writers.push(Writer { txn, read: seen.version(), moment: seen.moment });
        }
        self.completions.extend(completes.iter().map(|name| (*name, txn)));
        self.commits.insert(
            txn,
            Commit { op, number: client.number(op), buffer, successors: BTreeSet::new(), completes },
        );
    }

    /// Ends a commit, and returns its buffer. See [`News::version`].
    pub(super) fn remove(&mut self, txn: u64, version: Option<Version>) -> Option<WriteBuffer> {
        let Commit { buffer, successors, completes, .. } = self.commits.swap_remove(&txn)?;
        completes.iter().for_each(|name| _ = self.completions.swap_remove(name));
        for key in buffer.written_keys() {
            let Some(writers) = self.writers.get_mut(key) else { continue };
            writers.retain(|writer| writer.txn != txn);
            // After a failure, no read has the version of the successors, so nothing more builds on them.
            for writer in writers.iter_mut().filter(|writer| writer.read == Some(placeholder(txn))) {
                writer.read = version.or(Some(UNCOMMITTED));
            }
            if writers.is_empty() {
                self.writers.remove(key);
            }
        }
        self.news.extend(successors.into_iter().map(|it| News { txn: it, predecessor: txn, version }));
        Some(buffer)
    }

    /// Whether a commit in flight completes this unit.
    pub(super) fn completes(&self, name: Name) -> bool {
        self.completions.contains_key(&name)
    }

    /// Makes a transaction a successor of the commit that completes this unit, and returns that commit.
    pub(super) fn follow_unit(&mut self, name: Name, txn: u64) -> Option<u64> {
        let predecessor = *self.completions.get(&name)?;
        self.commits.get_mut(&predecessor)?.successors.insert(txn);
        Some(predecessor)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.writers.is_empty()
    }

    pub(super) fn writes(&self, key: &Bytes) -> bool {
        self.writers.contains_key(key)
    }

    /// Whether the keys of a transaction's commit have room for another, if it is in the pipeline.
    pub(super) fn has_room_after(&self, txn: u64) -> Option<bool> {
        let has_room = |key| self.writers.get(key).is_none_or(|all| all.len() < PIPELINE_DEPTH_MAX);
        self.commits.get(&txn).map(|commit| commit.buffer.written_keys().all(has_room))
    }

    /// How a successor's commit refers to a transaction's commit, once that has a number.
    pub(super) fn name(&self, client: &Client, txn: u64) -> Option<Predecessor> {
        let commit = self.commits.get(&txn)?;
        commit.number.or_else(|| client.number(commit.op)).map(|number| Predecessor::new(txn, number))
    }

    /// Extends a read by the stored rows that the commits may move into it.
    pub(super) fn widen(&self, key: &Bytes, Selection { select, ahead, .. }: &mut Selection) {
        let Some(writers) = self.writers.get(key) else { return };
        let churn = |index| {
            let all = writers.iter().map(|writer| self.commits[&writer.txn].buffer.churn(key, index));
            all.fold([0; 2], |[added, removed], it| [added + it[0], removed + it[1]])
        };
        match select {
            // One more row on each side shows where the added rows belong.
            Select::Range { index, skip, count, .. } => {
                let [added, removed] = churn(*index);
                let earlier = (added + 1).min(*skip);
                *skip -= earlier;
                *count = count.saturating_add(earlier + removed + 1);
            }
            Select::Rank { index, .. } => *ahead = ahead.saturating_add(churn(*index)[1] as u32),
            Select::Preview => *ahead = ahead.saturating_add(churn(Index::Order)[1] as u32),
            Select::Row { .. } | Select::Search { .. } | Select::Fields => {}
        }
    }

    /// Turns a read into the state that its key has after the commits. Returns the last of them, of which `reader`
    /// becomes a successor.
    ///
    /// A commit is laid only over the version that it has read itself. If it succeeds, the key had that version, so the
    /// result is exactly what it has stored.
    pub(super) fn lay_over(
        &mut self,
        backend: &Backend,
        reader: u64,
        key: &Bytes,
        seen: &mut Seen,
    ) -> Option<u64> {
        for Writer { txn, read, moment } in self.writers.get(key)? {
            if *read == seen.version() || mutated!(backend, PipeliningMixesVersions) {
                seen.lay_over(*txn, &self.commits[txn].buffer, key, *moment);
            }
        }
        let writer = seen.writer?;
        self.commits.get_mut(&writer)?.successors.insert(reader);
        Some(writer)
    }
}
