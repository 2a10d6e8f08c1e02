//! Tests the keys that a large commit only needs to be absent, without logging or locking them.
//!
//! Once the commit holds all its locks, it *observes* these keys with linearizable reads, a page at a time. It is decided
//! only if each is absent, and no entry has set it since the caller's read. Every key has then been absent from that read
//! to its observation, and so all were absent when the last lock was taken. The commit takes effect at that instant.
//!
//! | Event | Why the commit stays strictly serializable |
//! |---|---|
//! | A key is set and removed again before its observation | The leader reports the removed record's position, which is not below that of the read |
//! | Another transaction has locked a key, and may have committed | The observation waits for the lock |
//! | A key is locked or set after its observation | That write takes effect after this commit, and cannot use the locked keys before they are changed |
//! | The keys are in several partitions | No observation is sent before all partitions have answered their last `Stage` |
//! | A partition splits | Both halves continue its log positions, and keep what it knew of removals |
//! | The leader changes | A deposed one answers no linearizable read. A replica that has loaded a snapshot reports its position for every key |
//! | A key is set after its observation, and a backup freezes that write before the decision | The backup lacks this commit, which must then not apply. Its `Decide` is *immediate*: the primary aborts it instead if it may have served a hold since the `Open` (daemon/core/src/group/large.rs) |
//!
//! An observation can leave *doubt*. Replicas remember removals in hash buckets, so a key may only appear to have been set.
//! The holder of a lock may be waiting for this commit, so an observation waits only briefly. In doubt, or once it is
//! aborted, the commit starts again and locks these keys like the others.
//!
//! The log holds nothing new.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use haystack_wire::codec::encode_whole;
use haystack_wire::ids::{LogIndex, Slot};
use haystack_wire::message::admin::SlotRange;
use haystack_wire::message::data::{Observed, Query, Response, Wanted};
use haystack_wire::message::directory::PartitionMap;
use haystack_wire::slot::slot_of;

use super::PartSize;
use crate::calls::span;

/// How long an observation may take. If it is part of a deadlock, the users of the commit's keys wait as long.
pub(super) const OBSERVATION_TIME: Duration = Duration::from_millis(500);

/// A key that was absent at a position of its partition's log.
#[derive(Debug)]
pub(super) struct Unlocked {
    pub(super) slot: Slot,
    pub(super) key: Bytes,
    at: LogIndex,
}

impl Unlocked {
    pub(super) fn new((key, at): (Bytes, LogIndex)) -> Self {
        Self { slot: slot_of(&key), key, at }
    }
}

/// What the answer for one page of keys must show.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Observation {
    keys: usize,
    /// The earliest position at which one of the keys was read.
    since: LogIndex,
}

/// What an observation has shown.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Finding {
    StayedAbsent,
    Doubt,
    Present,
}

impl Observation {
    pub(super) fn judge(self, response: &Response) -> Finding {
        let has_stayed =
            |it: &Observed| matches!(it, Observed::Absent { unset_from } if *unset_from <= self.since);
        match response {
            Response::Observed { keys, .. } if keys.len() == self.keys && keys.iter().all(has_stayed) => {
                Finding::StayedAbsent
            }
            Response::Observed { keys, .. } if keys.iter().any(|it| matches!(it, Observed::Present(_))) => {
                Finding::Present
            }
            _ => Finding::Doubt,
        }
    }
}

/// The positions of the keys that an attempt has yet to observe, by partition. No list is empty.
#[derive(Debug, Default)]
pub(super) struct Unobserved(Vec<Vec<usize>>);

impl Unobserved {
    pub(super) fn new(keys: &[Unlocked], map: &PartitionMap) -> Self {
        let mut groups: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for (at, unlocked) in keys.iter().enumerate() {
            groups.entry(map.group_of(unlocked.slot)).or_default().push(at);
        }
        Self(groups.into_values().collect())
    }

    pub(super) const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Takes the next page of `keys`. Returns its slots, its query, and what the answer must show.
    pub(super) fn next_page(
        &mut self,
        keys: &[Unlocked],
        limit: PartSize,
    ) -> Option<(SlotRange, Bytes, Observation)> {
        let positions = self.0.last_mut()?;
        let mut page = Vec::new();
        let mut size = PartSize { work: 0, bytes: 0 };
        while let Some(next) = positions.last().map(|at| &keys[*at])
            && let grown = size.plus(PartSize { work: 1, bytes: next.key.len() })
            && (page.is_empty() || limit.holds(grown))
        {
            size = grown;
            page.push(next);
            positions.pop();
        }
        self.0.pop_if(|positions| positions.is_empty());
        let slots = span(page.iter().map(|it| it.slot))?;
        let observation = Observation { keys: page.len(), since: page.iter().map(|it| it.at).min()? };
        let keys = page.iter().map(|it| Wanted { key: it.key.clone(), needs_value: false }).collect();
        Some((slots, encode_whole(&Query::Observe { keys }), observation))
    }
}
