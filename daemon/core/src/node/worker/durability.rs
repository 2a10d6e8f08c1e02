//! Connects the replicas to the journal: resumes them, delivers their synced votes, and reacts to full and slow disks.
//!
//! # A full disk
//!
//! On a copy-on-write file system, writing or syncing a batch can fail for lack of space. The node then keeps writing the
//! same bytes to the same place, so any mixture of attempts is a torn or a whole batch. Nothing else is logged, and no vote
//! counts, until an attempt succeeds.
//!
//! Reads need a leader but no log, so groups avoid elections that they might not finish:
//!
//! - A node whose log is blocked does not campaign.
//! - While half of the voters are full, the leader refuses writes, and is not deposed for deciding nothing. If it fails,
//!   full followers still take a short Sync from its successor.
//! - A leader that runs out of space hands over only if its peers have room.
//!
//! A voter cannot save a snapshot that is larger than its free space. The node reports a full disk, and the other replicas
//! carry on until an operator adds space.

use std::time::Duration;

use haystack_wire::Instant;
use haystack_wire::codec::Encode as _;
use haystack_wire::ids::{Boot, GroupId, NodeId};
use haystack_wire::message::broadcast::BroadcastMessage;
use haystack_wire::message::client::{Refusal, Request, RequestBody};
use haystack_wire::message::data::Kind;
use haystack_wire::message::directory::{NodeState, PartitionMap};
use haystack_wire::message::election::LEASE_MAX;
use haystack_wire::message::maintenance::DiskState;
use haystack_wire::message::memory::DiskShortfall;
use haystack_wire::message::query::Query;
use haystack_wire::message::view::ViewMessage;
use haystack_wire::sorted::{SortedMap, SortedSet};
use haystack_wire::storage::{Retired, Tombstone};

use super::memory::DiskAccount;
use super::quarantine::Quarantine;
use super::{Responds, Worker};
use crate::broadcast::Shortage;
use crate::group::{Group, Headroom, Image, Machine, Out};
use crate::mutation::{mutate, mutated};
use crate::storage::{Completion, Job, Journal, Stored};
use crate::store::Store;

/// How long a node that runs out of disk space keeps its leaderships. Disks often fill together, so its peers get time
/// to report that theirs are full too.
const HAND_OVER_DELAY: Duration = Duration::from_millis(900);
/// The largest `Sync` message that a follower with a full disk accepts: enough for the writes that were in flight, but
/// not for catching up.
const FULL_SYNC_MAX: usize = 128 << 10;

#[derive(Debug, Default)]
pub(in crate::node) struct Durability {
    /// A restarted node promises no ballot before this time. Granted leases are not stored, so it waits out the longest
    /// possible lease.
    pub(super) still_until: Instant,
    /// Whether the node started with replicas.
    resumed: bool,
    /// Whether the node may be a copy, and serves nothing until that is ruled out.
    is_held: bool,
    /// Whether the other site may have been promoted, so that the replicas here may be outdated.
    awaits_site: bool,
    /// Groups whose forced recovery is not on disk yet. A recovery must not be announced until it is on disk, because
    /// the announcement makes other replicas discard their data.
    recovering: SortedSet<GroupId>,
    announcements: Vec<Out>,
    /// The time of the last tick at which this node's disk had enough free space.
    had_space_at: Instant,
    /// Linked peers whose disks are not healthy.
    impaired: SortedMap<NodeId, DiskState>,
}

impl Durability {
    /// Whether the node started with replicas from its disk.
    pub(in crate::node) const fn has_resumed(&self) -> bool {
        self.resumed
    }

    pub(in crate::node) const fn set_held(&mut self, is_held: bool) {
        self.is_held = is_held;
    }

    pub(in crate::node) const fn set_awaits_site(&mut self, awaits_site: bool) {
        self.awaits_site = awaits_site;
    }

    pub(in crate::node) const fn is_held(&self) -> bool {
        self.is_held
    }
}

/// Whether a follower must drop this message because its disk is full or too far behind. The leader resends the
/// message.
pub(super) fn must_drop(
    journal: &Journal,
    queue_max: u64,
    group: &Group,
    message: &BroadcastMessage,
) -> bool {
    matches!(message, BroadcastMessage::Accept { entries, .. } | BroadcastMessage::Sync { entries, .. } if !entries.is_empty())
        && (journal.queued_bytes() > queue_max && group.store().is_some()
            || is_backlogged(journal, group)
                && (journal.is_queue_full()
                    || !completes_election(group, message) && !unpins_log(journal, group)))
}

/// Whether the replica must take its snapshot although the log is full, because only that lets the log be trimmed.
fn unpins_log(journal: &Journal, group: &Group) -> bool {
    group.is_emptied() && journal.state() != DiskState::Full
}

/// Whether this is a new leader's short `Sync` that a follower must accept despite a full disk. The leader serves no
/// reads until a majority has its log.
fn completes_election(group: &Group, message: &BroadcastMessage) -> bool {
    matches!(message, BroadcastMessage::Sync { .. })
        && group.broadcast().shortage().lacks_quorum
        && message.encoded_len() <= FULL_SYNC_MAX
}

/// Whether the group's writes must wait for the disk to catch up. The directory is exempt: it is small, and repairs
/// depend on it.
fn is_backlogged(journal: &Journal, group: &Group) -> bool {
    group.store().is_some_and(|store| journal.is_backlogged() || Store::is_checkpoint_overrun(store))
}

/// Whether the stored replicas show that the cluster has no other node, to which this one could have granted a lease. A node
/// gets a vote only by a plan, which the directory appends after it has decided that node's admission.
fn is_alone(images: &[Image], me: NodeId) -> bool {
    let lists_no_other = |image: &Image| {
        matches!(&image.machine, Machine::Directory { machine, .. }
            if machine.map().is_some_and(|map| map.nodes.iter().all(|record| record.info.node == me)))
    };
    images.iter().all(|image| image.view.replicas == [me]) && images.iter().any(lists_no_other)
}

impl Worker {
    /// Restores the replicas read from the state directory. Must run before any input, which could otherwise create an
    /// empty replica in place of a stored one.
    pub(in crate::node) fn resume(&mut self, now: Instant, mut stored: Stored, boot: Boot) {
        let lost = std::mem::take(&mut stored.lost);
        if stored.intent.inventory().is_some() {
            self.quarantine = Quarantine::for_fork(std::mem::take(&mut stored.forked));
        }
        let (journal, images) = Journal::new(&self.config, stored, boot, now, self.log.clone());
        for Retired { group, voted, next } in journal.metadata().retired.values() {
            self.tombstones.extend(voted.map(|voted| (*group, (voted.history, voted.view))));
            self.remote_views.extend(next.clone().map(|next| (*group, next)));
        }
        self.journal = Some(Box::new(journal));
        self.durability.resumed = !images.is_empty();
        if self.durability.resumed && !is_alone(&images, self.me) && !mutated!(self.config, NoLeaseWait) {
            self.durability.still_until = now + Duration::from_millis(LEASE_MAX.into());
        }
        for view in lost {
            let id = view.group;
            if view.replicas.contains(&self.me) {
                self.tombstones.insert(id, (view.history, view.view));
            }
            self.remote_views.insert(id, view);
            self.journal.iter_mut().for_each(|journal| journal.handle_lost(id));
            self.store_retired(id);
        }
        for image in images {
            mutate!(self.config, LoadingSeatedEmpty if image.view.group != GroupId::DIRECTORY => continue);
            let group = Group::resume(&self.config, self.me, image, now, self.rng.fork());
            self.place(group);
        }
        self.outputs.push_back(Out::Map);
        self.assign_budgets();
        self.check_storage(now, &|_| false);
    }

    pub(in crate::node) fn poll_disk(&mut self, now: Instant) -> Option<Job> {
        self.journal.as_mut()?.poll_job(now, &mut self.groups)
    }

    pub(in crate::node) fn handle_disk(&mut self, now: Instant, mut completion: Completion) {
        if let Some(read) = completion.take_quarantine() {
            self.quarantine.handle_read(now, read);
        }
        let Some(journal) = &mut self.journal else { return };
        // Record pending changes first. If a replica's state was replaced in this loop iteration, the completed job
        // must not confirm its earlier votes or checkpoint.
        for id in self.dirty.iter() {
            self.groups.get_mut(id).into_iter().for_each(|group| journal.record(group));
        }
        let was_blocked = journal.is_blocked();
        let state = journal.state();
        for logged in journal.handle_completion(now, completion, &mut self.groups) {
            self.dirty.visit(&self.groups, logged.group);
            if let Some(group) = self.groups.get_mut(&logged.group) {
                group.handle_synced(now, logged.view, logged.vote, &mut self.outputs);
            }
        }
        if journal.state() != state {
            // The leaders of caches must hear of a shortage while the log still has room for their evictions.
            self.limiter.invalidate();
        }
        let remains = journal.take_remains();
        if journal.is_blocked() != was_blocked {
            self.review_shortages();
        }
        if !remains.is_empty() {
            self.snapshots.discard(now, remains);
        }
        if self
            .durability
            .recovering
            .iter()
            .filter_map(|id| self.groups.get(id))
            .all(|group| group.broadcast().is_backed())
        {
            self.durability.recovering.clear();
            self.outputs.extend(self.durability.announcements.drain(..));
        }
    }

    pub(in crate::node) fn journal(&self) -> Option<&Journal> {
        self.journal.as_deref()
    }

    pub(in crate::node) fn journal_mut(&mut self) -> Option<&mut Journal> {
        self.journal.as_deref_mut()
    }

    pub(in crate::node) const fn is_volatile(&self) -> bool {
        self.config.volatile_disk
    }

    pub(in crate::node) fn set_peer_disk(&mut self, peer: NodeId, state: DiskState) {
        let before = match state {
            DiskState::Healthy => self.durability.impaired.remove(&peer),
            _ => self.durability.impaired.insert(peer, state),
        };
        if before.unwrap_or_default() != state {
            self.review_shortages();
        }
    }

    /// The state of this node's disk, or of a linked peer's.
    pub(in crate::node) fn disk_of(&self, node: NodeId) -> DiskState {
        if node == self.me {
            self.journal().map(Journal::state)
        } else {
            self.durability.impaired.get(&node).copied()
        }
        .unwrap_or_default()
    }

    pub(super) fn lacks_space(&self, node: NodeId) -> bool {
        matches!(self.disk_of(node), DiskState::Low | DiskState::Full)
    }

    pub(in crate::node) fn nodes_short_of_space(&self) -> impl Iterator<Item = NodeId> {
        let impaired = self.durability.impaired.keys().copied();
        std::iter::once(self.me).chain(impaired).filter(|node| self.lacks_space(*node))
    }

    /// Whether every majority of a group includes a node that lacks space.
    pub(super) fn is_short(&self, group: &Group) -> bool {
        meets_every_majority(group, |node| self.lacks_space(node))
    }

    /// Whether a node lacks space, and evictions will not change that.
    fn stays_short(&self, node: NodeId) -> bool {
        self.lacks_space(node) && !self.limiter.disk_of(node).report.is_some_and(|it| it.can_recover)
    }

    /// Renews what this node reports about its disk.
    pub(super) fn review_disk(&mut self) {
        let has_caches = self.has_caches();
        let Some(journal) = self.journal.as_mut() else {
            return;
        };
        // Packing saves memory, but no disk space.
        let saved: u64 =
            self.groups.values().map(|group| group.unpacked_bytes() - group.expected_bytes()).sum();
        let data = self.config.memory_limit.saturating_add(saved);
        let disk = DiskAccount {
            report: journal.review_caches(&self.groups, has_caches),
            shortfall: journal.room().and_then(|room| DiskShortfall::of(room, data)),
        };
        self.limiter.set_disk(&self.config, disk);
    }

    fn review_shortages(&mut self) {
        let Some(journal) = &self.journal else { return };
        let own = journal.state();
        let is_blocked = journal.is_blocked();
        let is_slow = journal.is_slow();
        let disk = |node| if node == self.me { Some(&own) } else { self.durability.impaired.get(&node) };
        for group in self.groups.values_mut() {
            let lacks_quorum = meets_every_majority(group, |node| disk(node) == Some(&DiskState::Full));
            group.broadcast_mut().set_shortage(Shortage { is_blocked, lacks_quorum, is_slow });
        }
    }

    /// Refuses a request that the group's disks cannot take now. Returns zero headroom if the leader or a majority is
    /// short of space, and otherwise `None`. If caches can end the shortage, writes are told to retry.
    pub(super) fn check_disk(&mut self, request: &Request) -> Result<Option<Headroom>, Refusal> {
        if self.durability.is_held || self.durability.recovering.contains(&request.group) || self.is_muted() {
            return Err(Refusal::NotReady);
        }
        let (Some(journal), RequestBody::Command(command), Some(group)) =
            (&self.journal, &request.body, self.groups.get(&request.group).filter(|group| group.leads()))
        else {
            return Ok(None);
        };
        if Kind::of(command) == Kind::Query {
            let must_wait = Query::is_watch(command) && is_backlogged(journal, group);
            return if must_wait { Err(Refusal::Overloaded) } else { Ok(None) };
        }
        let is_short = self.is_short(group);
        let lacks_quorum = group.broadcast().shortage().lacks_quorum;
        let stays_short = || meets_every_majority(group, |node| self.stays_short(node));
        // If this leader lacks space but a majority has some, the client should retry: another leader is about to take
        // over.
        if lacks_quorum
            || is_backlogged(journal, group)
            || !is_short && self.lacks_space(self.me) && self.successors(group).next().is_some()
        {
            let is_full = (lacks_quorum || journal.state() == DiskState::Full) && stays_short();
            self.stats.disk_backpressure += 1;
            return Err(if is_full { Refusal::Full } else { Refusal::Overloaded });
        }
        Ok((is_short || self.lacks_space(self.me)).then(|| {
            let attainable =
                if stays_short() || !is_short && self.stays_short(self.me) { 0 } else { i64::MAX };
            Headroom { attainable, ..Headroom::EXHAUSTED }
        }))
    }

    /// Withholds the announcement of this group's new history until it is on disk.
    pub(super) fn withhold_recovery(&mut self, id: GroupId) {
        if self.journal.is_some() && !mutated!(self.config, RecoveryUnsynced) {
            self.durability.recovering.insert(id);
        }
    }

    pub(super) fn unless_withheld(&mut self, output: Out) -> Option<Out> {
        match &output {
            Out::Broadcast { .. } | Out::Heartbeat { .. } | Out::View { .. } if self.is_muted() => None,
            Out::Report(report) if self.durability.recovering.contains(&report.group) => None,
            Out::View { message: ViewMessage::Begun { start, leader }, .. }
                if self.durability.recovering.contains(&start.group) =>
            {
                // An announcement without a leader replies to a query that the peer will repeat, so it can be dropped.
                if leader.is_some() {
                    self.durability.announcements.push(output);
                }
                None
            }
            _ => Some(output),
        }
    }

    /// Whether the journal is closed, or the node awaits the other site. Its votes may then be out of date, so it sends no
    /// consensus messages.
    pub(super) fn is_muted(&self) -> bool {
        self.durability.awaits_site || self.journal().is_some_and(Journal::is_closed)
    }

    pub(super) fn store_retired(&mut self, group: GroupId) {
        if let Some(journal) = &mut self.journal {
            let voted = self.tombstones.get(&group).map(|&(history, view)| Tombstone { history, view });
            journal.store_retired(Retired { group, voted, next: self.remote_views.get(&group).cloned() });
        }
    }

    pub(in crate::node) fn store_map(&mut self) {
        if let (Some(journal), Some(map)) = (&mut self.journal, &self.map) {
            journal.store_map(map);
        }
    }

    pub(super) fn check_storage(&mut self, now: Instant, responds: Responds<'_>) {
        let is_whole = self.vacancies().next().is_none();
        self.store_map();
        let Some(journal) = &mut self.journal else { return };
        let is_repaired = || {
            is_whole
                && self.groups.values().all(Group::is_current)
                && self.map.as_ref().is_some_and(|map| is_replicated(map, self.me, responds))
        };
        journal.handle_tick(now, &self.groups, is_repaired);
        self.review_shortages();
        if !self.lacks_space(self.me) {
            self.durability.had_space_at = now;
        }
    }

    /// Whether this node's disk calls for other leaders.
    pub(super) fn has_unusable_disk(&self, now: Instant) -> bool {
        self.disk_of(self.me) == DiskState::Stalled
            || self.lacks_space(self.me) && now >= self.durability.had_space_at + HAND_OVER_DELAY
    }
}

fn meets_every_majority(group: &Group, is_affected: impl Fn(NodeId) -> bool) -> bool {
    2 * group.replicas().iter().filter(|node| is_affected(**node)).count() >= group.replicas().len()
}

/// Whether `me` is a member, and every group has all its replicas on nodes that are up. Each node must also respond,
/// because the map takes seconds to show a failure, and never shows it if the directory has failed too.
fn is_replicated(map: &PartitionMap, me: NodeId, responds: Responds<'_>) -> bool {
    let is_up = |node: &NodeId| {
        map.record(*node).is_some_and(|record| record.state == NodeState::Up) && responds(*node)
    };
    is_up(&me)
        && map.directory.replicas.iter().all(is_up)
        && map
            .partitions
            .iter()
            .all(|part| part.replicas.len() >= map.degree as usize && part.replicas.iter().all(is_up))
}
