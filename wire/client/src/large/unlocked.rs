//! Tests the keys that a large commit only needs to be absent, without logging or locking them.
//!
//! Once the commit holds all its locks, it asks the leaders to [check](Check) these keys, a page at a time. It is decided
//! only if each is unlocked, and no entry has set it since the caller's read. Every key has then been absent from that read
//! to its check, and so all were absent when the last lock was taken. The commit takes effect at that instant.
//!
//! | Event | Why the commit stays strictly serializable |
//! |---|---|
//! | A key is locked or set after its check | That write takes effect after this commit, and cannot use the locked keys before they are changed |
//! | The keys are in several partitions | No check is sent before all partitions have answered their last `Stage` |
//! | A partition splits | Both halves continue its log positions, and keep what it knew of removals |
//! | The leader changes | A deposed one answers no check. A replica that has loaded a snapshot assumes that every key was set just before |
//! | A key is set after its check, and a backup freezes that write before the decision | The backup lacks this commit, which must then not apply. The primary aborts it instead if it may have served a hold since the `Open` (daemon/core/src/group/large.rs) |
//!
//! A key may only appear to have been set. So after a failed check, or once it is aborted, the commit starts again and locks
//! these keys like the others.

use std::collections::BTreeMap;

use bytes::Bytes;
use haystack_wire::ids::{LogIndex, Slot};
use haystack_wire::message::directory::PartitionMap;
use haystack_wire::message::reservation::Check;
use haystack_wire::slot::slot_of;

use super::PartSize;
use crate::calls::span;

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

/// The checks of these keys, each of one partition and within the limit.
pub(super) fn checks_of(keys: &[Unlocked], map: &PartitionMap, limit: PartSize) -> Vec<Check> {
    let mut partitions: BTreeMap<_, Vec<_>> = BTreeMap::new();
    keys.iter().for_each(|it| partitions.entry(map.group_of(it.slot)).or_default().push(it));
    let mut checks = Vec::new();
    for keys in partitions.values() {
        let longest = keys.iter().map(|it| it.key.len()).max().unwrap_or(0);
        for page in keys.chunks((limit.bytes / longest.max(1)).min(limit.work).max(1)) {
            let keys = page.iter().map(|it| (it.key.clone(), it.at)).collect();
            checks
                .extend(span(page.iter().map(|it| it.slot)).map(|slots| Check { keys, ..Check::of(slots) }));
        }
    }
    checks
}
