//! What caches can free on each node, and how much room they must make there.
//!
//! Only a leader can evict, but the node that is short of memory may be its follower. Beside its memory report, a node
//! therefore tells its peers how much of its other partitions is evictable. Every leader then knows each node's evictable
//! bytes, and its excess over the limit less a reserve. It evicts its own partitions' [share](super::ages) of that
//! excess.
//!
//! Evictions are appended beside writes, and share their sync. A leader that has no writes, or too many keys to evict at
//! once, uses a timer of one millisecond instead. To keep entries few, a partition that owes a tenth of a batch evicts a
//! whole batch in one round out of ten.
//!
//! Admission distinguishes the free bytes from the *attainable* ones, which evictions could free too. A write that needs
//! more than the attainable bytes is refused as `Full`. A write between the two is refused as `Overloaded`, which clients
//! retry. Its leader then asks the partition's nodes for that much room, and they pass the request on to all leaders.
//! Concurrent writes that crowd each other out ask for room too, up to a third of the attainable bytes.
//!
//! Flushed keys and deleted collections are attainable too, with or without caches. A request for room makes their leaders
//! free them although a copy, a checkpoint or a backup still reads them (daemon/store/src/keyspace/discarded.rs).
//! The watch history gives way too: first that of the write's own partition, and then, on request, that of all others.

use std::time::Duration;

use haystack_wire::Instant;
use haystack_wire::ids::{GroupId, NodeId};
use haystack_wire::message::caches::CacheReport;
use haystack_wire::message::memory::{MemoryUsage, PartitionSize};
use haystack_wire::sorted::SortedMap;

use super::Groups;
use crate::group::Group;

/// Caches leave one part in this many of a node's limit free, up to [`RESERVE_MAX`]. Writes use that while evictions are
/// under way, and while a partition with caches has no leader.
const RESERVE_DIVISOR: u64 = 10;
const RESERVE_MAX: u64 = 256 << 20;
/// The leaders free one part in this many of a large excess at a time.
const STEP_DIVISOR: u64 = 3;
/// Room is kept free for this long after a write has last asked for it. Clients retry sooner.
const WANTED_TIME: Duration = Duration::from_secs(1);

/// The caches of one node, as far as this node knows. All figures are bytes.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct CacheAccount {
    pub(super) evictable: u64,
    /// Flushed keys and deleted collections that are being freed.
    freeing: u64,
    /// An upper bound on all flushed keys and deleted collections, including those that are freed only once a write waits.
    pub(super) discarded: u64,
    /// Watch history that may be dropped.
    pub(super) trimmable: u64,
    /// The room that a write waits for.
    pub(super) wanted: u64,
    /// What this node's appended evictions will free.
    pub(super) evicting: u64,
    /// The size and the evictable part of the partitions that this node is copying to the other.
    learning: u64,
    learning_evictable: u64,
    /// What the node has received of all its new replicas.
    incoming: u64,
}

impl CacheAccount {
    /// Adds a partition that `node` stores, and this node too.
    pub(super) fn add_group(&mut self, group: &Group, node: NodeId) {
        let evictable = group.evictable_bytes();
        self.evictable += evictable;
        self.freeing += group.freeing_bytes();
        self.evicting += group.evicting_bytes();
        if group.learners().contains(&node) {
            self.learning += group.expected_bytes();
            self.learning_evictable += evictable;
        }
    }

    /// Adds the part of a peer's report that also matters without caches.
    pub(super) fn add_discarded(&mut self, report: &CacheReport) {
        self.discarded = self.discarded.saturating_add(report.freeing);
        self.trimmable = self.trimmable.saturating_add(report.trimmable);
        self.wanted = self.wanted.max(report.wanted);
    }

    /// Adds what only the node itself knows. A late report may list copies that have ended, and are counted as replicas.
    pub(super) fn add_report(&mut self, report: &CacheReport, is_counted: impl Fn(GroupId) -> bool) {
        self.evictable = self.evictable.saturating_add(report.evictable);
        self.freeing = self.freeing.saturating_add(report.freeing);
        let ended = report.copies.iter().filter(|copy| is_counted(copy.group));
        self.incoming = ended.fold(report.incoming, |rest, copy| rest.saturating_sub(copy.bytes));
    }

    /// Corrects an estimate that counts the partitions that this node is copying in full, and those of other leaders not
    /// at all. The node's other caches shrink as a copy arrives, so they need not make room for the rest of it yet.
    pub(super) fn with_copies(&self, usage: MemoryUsage) -> MemoryUsage {
        if self.learning == 0 {
            return MemoryUsage { used: usage.used.saturating_add(self.incoming), ..usage };
        }
        usage.without(
            self.learning.saturating_sub(self.incoming).min(self.evictable - self.learning_evictable),
        )
    }

    const fn reclaimable(&self) -> u64 {
        self.evictable.saturating_add(self.freeing)
    }

    /// The bytes that may be free soon without anybody deleting data. Those of a copy count, because the evictable part of
    /// a snapshot is not known until it is whole. Its keys may even be evicted already, by entries that follow it.
    pub(super) const fn passing(&self) -> u64 {
        let incoming = if self.learning == 0 { self.incoming } else { 0 };
        self.evictable.saturating_add(self.discarded).saturating_add(incoming)
    }

    /// What the node's caches must free, given its usage before [`Self::with_copies`].
    pub(super) fn need(&self, usage: MemoryUsage, disk_limit: u64) -> Need {
        // If many keys have about the same age, each leader may take its own for the oldest. A large excess is therefore freed
        // in steps, and they overshoot by little. A small disk does not shorten them, since every step takes room in its log.
        let step_min = (usage.limit / RESERVE_DIVISOR).max(1);
        let memory = self.need_within(usage, step_min);
        // The room that writes ask for is memory. Taking it from a lower limit as well would evict far too much.
        let disk = Self { wanted: 0, ..*self }
            .need_within(MemoryUsage { limit: usage.limit.min(disk_limit), ..usage }, step_min);
        Need {
            settled: memory.settled.max(disk.settled),
            copies: memory.copies.max(disk.copies),
            is_blocked: memory.is_blocked || disk.is_blocked,
        }
    }

    fn need_within(&self, usage: MemoryUsage, step_min: u64) -> Need {
        let unprotected =
            usage.limit.saturating_sub(self.with_copies(usage).without(self.reclaimable()).used);
        // Beside much protected data, the caches still get half of the rest.
        let reserve = (usage.limit / RESERVE_DIVISOR).min(RESERVE_MAX).min(unprotected / 2);
        // A request may date from a higher limit. If even empty caches leave too little room, its write is refused anyway.
        let wanted = if self.wanted <= unprotected { self.wanted } else { 0 };
        let least_room = wanted.saturating_add(reserve / 4);
        let excess = |used: u64, room: u64| {
            used.saturating_sub(self.freeing).saturating_add(room).saturating_sub(usage.limit)
        };
        // Evictions do not shrink a snapshot. So the node's other caches make room for what has arrived, and a partition that
        // is being copied evicts only what would not fit even without them.
        let settled = self.evictable - self.learning_evictable;
        let arrived = if self.learning == 0 { self.incoming } else { self.incoming.min(self.learning) };
        let used = usage.without(self.learning).used.saturating_add(arrived);
        // A copy of a full cache is slightly too large for an equal node. It may use half of the reserve, until its own cold
        // keys can go.
        let of_settled = excess(used, least_room.max(reserve - arrived.min(reserve / 2)));
        let of_copies = excess(usage.without(settled).used, least_room.max(reserve));
        let step = of_settled.min(step_min.max(of_settled / STEP_DIVISOR));
        let fraction = |bytes: u64, of: u64| bytes.min(of) as f64 / of.max(1) as f64;
        Need {
            settled: fraction(step, settled),
            copies: fraction(of_copies, self.learning_evictable),
            is_blocked: excess(used, wanted.max(reserve / 4)) > 0,
        }
    }
}

/// The fractions of their evictable bytes that a node's replicas must free next.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Need {
    /// For all its complete replicas together.
    pub(super) settled: f64,
    /// For each partition that this node is copying to it.
    pub(super) copies: f64,
    /// Whether writes wait for that, or are about to.
    pub(super) is_blocked: bool,
}

/// What one partition must evict now.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::node) struct Due {
    pub(in crate::node) bytes: u64,
    /// Younger keys stay, because other partitions have much older ones.
    pub(in crate::node) age_min: u64,
}

/// The room that refused writes wait for.
#[derive(Debug, Default)]
pub(super) struct Requests {
    /// On each node, for the partitions that this node leads, and until when.
    own: SortedMap<NodeId, (u64, Instant)>,
}

impl Requests {
    /// Asks the nodes that store a partition for room. Returns whether that is news.
    pub(super) fn add(&mut self, now: Instant, group: &Group, bytes: u64) -> bool {
        let mut is_news = false;
        for node in group.holders() {
            // A smaller write must not prolong the room for a larger one that is done.
            if bytes >= self.on(node) {
                is_news |=
                    self.own.insert(node, (bytes, now + WANTED_TIME)).is_none_or(|(old, _)| old < bytes);
            }
        }
        is_news
    }

    /// Withdraws the request for a node whose limit has fallen. It may be a share of the old limit, and writes ask again.
    pub(super) fn withdraw(&mut self, node: NodeId) {
        self.own.remove(&node);
    }

    pub(super) fn expire(&mut self, now: Instant) {
        self.own.retain(|_, (_, until)| now < *until);
    }

    pub(super) fn on(&self, node: NodeId) -> u64 {
        self.own.get(&node).map_or(0, |(bytes, _)| *bytes)
    }
}

/// The part of a report to `peer` that follows from this node's replicas.
pub(super) fn report_for(groups: &Groups, peer: NodeId) -> CacheReport {
    let mut report = CacheReport::default();
    for group in groups.values() {
        let mut bytes = group.incoming_bytes();
        if !group.replicas().contains(&peer) {
            report.evictable += group.evictable_bytes();
            report.freeing += group.freeing_bytes();
        } else if !group.votes() {
            bytes += group.stored_bytes();
        }
        report.incoming += bytes;
        report.copies.extend((bytes > 0).then(|| PartitionSize { group: group.id(), bytes }));
    }
    report
}

/// Whether a peer that has the report `sent` need not get `report`.
pub(super) fn is_current(sent: &CacheReport, report: &CacheReport, tolerance: u64) -> bool {
    let sizes =
        |it: &CacheReport| [it.evictable, it.freeing, it.trimmable, it.incoming, it.unpacked, it.saved];
    // The last evictable byte decides between waiting and refusing.
    let is_close = |(old, new): (u64, u64)| old.abs_diff(new) <= tolerance && (old == 0) == (new == 0);
    (sent.wanted, sent.asked) == (report.wanted, report.asked)
        && sent.copies.iter().map(|it| it.group).eq(report.copies.iter().map(|it| it.group))
        && sent.ages == report.ages
        && super::disks::is_current(sent, report)
        && sizes(sent).into_iter().zip(sizes(report)).all(is_close)
}

#[cfg(test)]
mod tests {
    use super::*;

    const USAGE: MemoryUsage = MemoryUsage { used: 600, limit: 1000 };

    #[test]
    fn room_for_a_write_is_not_taken_from_the_limit_of_the_disk() {
        let account = CacheAccount { evictable: 600, wanted: 300, ..CacheAccount::default() };
        assert!(account.need(USAGE, 700).settled <= 0.0);
        assert!(account.need(USAGE, 650).settled > 0.0);
    }

    #[test]
    fn caches_are_not_emptied_for_more_room_than_they_can_make() {
        let asked = |wanted| CacheAccount { evictable: 500, wanted, ..CacheAccount::default() };
        assert!(asked(900).need(USAGE, u64::MAX).settled > 0.0);
        assert!(asked(901).need(USAGE, u64::MAX).settled <= 0.0);
    }

    #[test]
    fn a_copy_that_is_slightly_too_large_spares_the_other_caches() {
        let arrived = |incoming| CacheAccount { evictable: 600, incoming, ..CacheAccount::default() };
        assert!(arrived(340).need(USAGE, u64::MAX).settled <= 0.0);
        assert!(arrived(360).need(USAGE, u64::MAX).settled > 0.0);
    }
}
