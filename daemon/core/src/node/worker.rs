//! The local replicas, with their timers, snapshot transfers and memory limit.
//!
//! The worker calls no other component. After every input the caller drains [`Worker::poll_output`], because replicas are
//! split and retired as their outputs pass through it.

mod allowances;
mod backups;
mod budgets;
mod caches;
mod defrag;
mod dirty;
mod durability;
mod forwards;
mod handover;
mod histories;
mod integrity;
mod lag;
mod load;
mod long_writes;
mod memory;
mod prefetch;
mod quarantine;
mod recency;
mod reclaimer;
mod reconfiguration;
mod recovery;
mod restore;
mod room;
mod shares;
mod snapshots;
mod splits;
mod throttle;
mod timers;
mod wall_clock;

pub use wall_clock::CLOCK_SKEW_MAX_MS;

use std::sync::Arc;
use std::time::Duration;

use haystack_wire::Instant;
use haystack_wire::frame::Class;
use haystack_wire::ids::{Ballot, GroupId, HistoryId, LogIndex, NodeId, ViewId};
use haystack_wire::keys::Rights;
use haystack_wire::link::LinkId;
use haystack_wire::message::PeerMessage;
use haystack_wire::message::broadcast::BroadcastMessage;
use haystack_wire::message::client::{Outcome, Refusal, Reply, Request, RequestBody};
use haystack_wire::message::data::Kind;
use haystack_wire::message::directory::PartitionMap;
use haystack_wire::message::election::{GroupHeartbeat, LeaderCheck, ReadVote};
use haystack_wire::message::forward::ForwardRequest;
use haystack_wire::message::maintenance::ClusterMode;
use haystack_wire::message::memory::{MemoryReport, MemoryUsage};
use haystack_wire::message::view::ViewStart;
use haystack_wire::queue::Queue as _;
use haystack_wire::rng::Rng;
use haystack_wire::sorted::{SortedMap, SortedSet};
use haystack_wire::time::earliest;
use slog::Logger;

use crate::config::Config;
use crate::directory::machine::{DirectoryCommand, DirectoryMachine};
use crate::faults::Injector;
use crate::group::{Group, Handled, Headroom, Heard, Out, ReplyTo, Sink, is_opening, with_owner};
use crate::stats::Stats;
use crate::storage::Journal;
use allowances::Allowances;
use caches::Caches;
use dirty::Dirty;
use durability::Durability;
use forwards::Forwards;
use handover::{Preference, Verdicts};
use integrity::Integrity;
use lag::Lags;
pub(super) use lag::apply_ages;
use load::LoadMeter;
use long_writes::LongWrites;
use memory::MemoryLimiter;
use quarantine::Quarantine;
use recency::Exchange;
use reclaimer::Reclaimer;
use shares::Shares;
use snapshots::SnapshotScheduler;
use splits::UnpublishedSplits;
use throttle::Throttle;
use timers::GroupTimers;
use wall_clock::WallClock;

/// Whether a node responds.
type Responds<'a> = &'a dyn Fn(NodeId) -> bool;

#[derive(Debug)]
pub(super) struct Worker {
    /// Its `read_lease` follows the cluster's setting.
    config: Config,
    /// The lease that applies while the cluster has no such setting.
    configured_lease: Duration,
    me: NodeId,
    log: Logger,
    rng: Rng,
    groups: SortedMap<GroupId, Group>,
    dirty: Dirty,
    timers: GroupTimers,
    reclaimer: Reclaimer,
    throttle: Throttle,
    long_writes: LongWrites,
    pub(super) forwards: Forwards,
    outputs: Sink,
    /// The latest partition map, set by the control component.
    map: Option<Arc<PartitionMap>>,
    pub(super) splits: UnpublishedSplits,
    /// Whether this node may start replicas. False outside a cluster, and after it has withdrawn its bootstrap grant.
    may_host: bool,
    /// The newest known views of groups without a local replica.
    remote_views: SortedMap<GroupId, ViewStart>,
    /// The last view in which each retired replica voted.
    tombstones: SortedMap<GroupId, (HistoryId, ViewId)>,
    /// The cluster's feature level and restore state, set by the control component.
    mode: ClusterMode,
    pub(super) wall_clock: WallClock,
    /// `None` in memory mode.
    journal: Option<Box<Journal>>,
    pub(super) durability: Durability,
    pub(super) fitness: Verdicts,
    preference: Preference,
    pub(super) lags: Lags,
    quarantine: Quarantine,
    integrity: Integrity,
    snapshots: SnapshotScheduler,
    pub(super) limiter: MemoryLimiter,
    pub(super) caches: Caches,
    exchange: Exchange,
    pub(super) shares: Shares,
    allowances: Allowances,
    pub(super) load: LoadMeter,
    old_values: backups::OldValues,
    stats: Stats,
    pub(super) faults: Injector,
}

impl Worker {
    pub(super) fn new(config: Config, me: NodeId, mut rng: Rng, log: Logger) -> Self {
        let shares = Shares::new(&config.memory);
        Self {
            limiter: MemoryLimiter::new(me, &config, log.clone()),
            allowances: Allowances::new(shares.allowance(), 0, 0, &[]),
            caches: Caches::new(),
            exchange: Exchange::default(),
            shares,
            faults: Injector::new(rng.fork()),
            snapshots: SnapshotScheduler::new(&config.memory),
            configured_lease: config.read_lease,
            config,
            me,
            log,
            rng,
            groups: SortedMap::default(),
            dirty: Dirty::default(),
            timers: GroupTimers::default(),
            reclaimer: Reclaimer::default(),
            throttle: Throttle::default(),
            long_writes: LongWrites::default(),
            forwards: Forwards::default(),
            outputs: Sink::new(),
            map: None,
            splits: UnpublishedSplits::default(),
            may_host: false,
            remote_views: SortedMap::new(),
            tombstones: SortedMap::new(),
            mode: ClusterMode::default(),
            wall_clock: WallClock::default(),
            journal: None,
            durability: Durability::default(),
            fitness: Verdicts::default(),
            preference: Preference::default(),
            lags: Lags::default(),
            quarantine: Quarantine::default(),
            integrity: Integrity::default(),
            load: LoadMeter::new(),
            old_values: backups::OldValues::default(),
            stats: Stats::default(),
        }
    }

    /// Submits a request to the local replica, bypassing the throttle.
    fn submit(&mut self, now: Instant, to: ReplyTo, rights: Rights, request: &Request) -> Handled {
        self.snapshots.note_client_traffic(now);
        self.dirty.visit(&self.groups, request.group);
        let kind = if let RequestBody::Command(bytes) = &request.body { Some(Kind::of(bytes)) } else { None };
        if kind.is_some_and(|kind| kind != Kind::Command)
            && let RequestBody::Command(command) = &request.body
            && ForwardRequest::matches(command)
        {
            return self.on_forward(now, to, rights, request, command);
        }
        let opening;
        let mut request = request;
        if let RequestBody::Command(command) = &request.body
            && is_opening(command)
        {
            opening = match with_owner(command, to.caller.principal) {
                Ok(command) => Request { body: RequestBody::Command(command), ..*request },
                Err(refusal) => return self.refuse(to, request, refusal),
            };
            request = &opening;
        }
        self.load.count(now, &to, request);
        if kind == Some(Kind::Query)
            && self.mode.splitting.auto_split
            && self.watch_awaits_split(now, request)
        {
            return self.refuse(to, request, Refusal::Overloaded);
        }
        if kind == Some(Kind::Call) {
            self.review_feeds(request.group);
        }
        let is_command = kind.is_some_and(|kind| kind != Kind::Query);
        let headroom = if is_command { self.limiter.headroom(&self.groups, request.group) } else { None };
        if self.faults.refuses(&request.body) {
            return self.refuse(to, request, Refusal::Overloaded);
        }
        let mut disk_headroom = None;
        if self.journal.is_some() {
            match self.check_disk(request) {
                Ok(limit) => disk_headroom = limit,
                Err(refusal) => return self.refuse(to, request, refusal),
            }
        }
        let Some(group) = self.groups.get_mut(&request.group) else { return Handled::NotLeader(None) };
        group.set_headroom(disk_headroom.into_iter().chain(headroom).reduce(Headroom::least));
        let reserved = group.reserved_bytes();
        let handled =
            group.submit(now, to, rights, request, || self.faults.forgets_reply(), &mut self.outputs);
        if group.reserved_bytes() > reserved {
            self.limiter.handle_admitted(group, group.reserved_bytes() - reserved);
            self.evict_beside_write(now);
        } else if let room @ 1.. = group.take_wanted_room() {
            self.limiter.want_room(now, group, room);
            self.caches.hurry();
        } else if headroom.is_some()
            && disk_headroom.is_none()
            && self.outputs.back().is_some_and(is_refused_as_full)
        {
            self.stats.writes_refused_full += 1;
            self.limiter.handle_refused(now, group, self.map.as_deref());
        }
        handled
    }

    /// Tells a group with large feeds whether the feeds of the whole node exceed their budget.
    fn review_feeds(&mut self, id: GroupId) {
        let Some(store) = self.groups.get(&id).and_then(Group::store) else { return };
        let total =
            || self.groups().filter_map(Group::store).map(|store| store.watches().feed_bytes()).sum::<u64>();
        let budget = self.config.feed_budget().min(self.allowances.readers);
        let is_crowded = store.watches().has_large_feeds() && total() > budget;
        if is_crowded != store.limits().are_feeds_crowded
            && let Some(group) = self.groups.get_mut(&id)
        {
            group.set_feeds_crowded(is_crowded);
        }
    }

    /// Submits the request of an [`Out::Retry`] again.
    pub(super) fn retry(&mut self, now: Instant, to: ReplyTo, request: &Request) {
        if self.submit(now, to, Rights::ALL, request) != Handled::Taken {
            self.refuse(to, request, Refusal::NotLeader);
        }
    }

    /// Passes the answer to an [`Out::Call`] to the group that made it.
    pub(super) fn handle_response(&mut self, now: Instant, id: GroupId, response: Outcome) {
        if let Some(group) = self.groups.get_mut(&id) {
            group.handle_response(now, response);
            self.dirty.insert(id);
        }
    }

    pub(super) fn refuse(&mut self, reply_to: ReplyTo, request: &Request, refusal: Refusal) -> Handled {
        self.outputs.push_back(Out::Reply {
            reply_to,
            reply: Reply { id: request.id, hint: None, outcome: Outcome::Refused(refusal) },
        });
        Handled::Taken
    }

    pub(super) fn handle_broadcast(
        &mut self,
        now: Instant,
        from: NodeId,
        id: GroupId,
        view: ViewId,
        message: BroadcastMessage,
    ) {
        let Some(group) = self.groups.get_mut(&id) else {
            self.stats.drop_no_group += 1;
            return;
        };
        self.dirty.insert(id);
        let queue_max = self.allowances.journal;
        if self.journal.as_ref().is_some_and(|it| durability::must_drop(it, queue_max, group, &message)) {
            self.stats.disk_backpressure += 1;
            return;
        }
        // A message from another view is only counted. The view mismatch is resolved on the sender's next heartbeat.
        if group.on_broadcast(now, from, view, message, &mut self.outputs) == Heard::Taken {
            self.snapshots.note_client_traffic(now);
        } else {
            self.stats.drop_stranger += 1;
        }
    }

    pub(super) fn handle_heartbeats(&mut self, now: Instant, from: NodeId, heartbeats: &[GroupHeartbeat]) {
        self.prefetch_heartbeats(heartbeats);
        for heartbeat in heartbeats {
            let Some(group) = self.groups.get_mut(&heartbeat.group) else {
                self.on_unknown_group(from, heartbeat);
                continue;
            };
            let heard = group.on_heartbeat(now, from, heartbeat, &mut self.outputs);
            self.dirty.insert(heartbeat.group);
            if heard != Heard::Taken {
                self.on_view_mismatch(from, heartbeat.group, heard);
            }
        }
    }

    /// Whether the local replica confirms a check from `leader`.
    pub(super) fn confirms(&self, leader: NodeId, check: &LeaderCheck) -> bool {
        !self.is_muted() && self.group(check.group).is_some_and(|group| group.confirms(leader, check))
    }

    /// The vote with which the local replica forwards a request to `leader`.
    pub(super) fn vote_for(&self, group: GroupId, leader: NodeId) -> Option<ReadVote> {
        self.group(group).filter(|_| !self.is_muted())?.vote_for(leader)
    }

    /// Whether clients should send their reads through a voter near them. With leases, the leader alone is faster.
    pub(super) fn takes_votes(&self) -> bool {
        self.config.read_lease.is_zero() && !self.fitness.of(self.me).is_avoided()
    }

    /// Handles the vote that came with the request that was just submitted.
    pub(super) fn handle_vote(&mut self, voter: NodeId, vote: ReadVote, to: ReplyTo, request: &Request) {
        if let Some(group) = self.groups.get_mut(&request.group) {
            self.stats.reads_voted += u64::from(group.on_vote(voter, vote, to, request.id));
        }
    }

    pub(super) fn handle_confirmations(&mut self, now: Instant, from: NodeId, mut checks: Vec<LeaderCheck>) {
        checks.retain(|check| self.group(check.group).is_some_and(|group| group.awaits_confirmation(check)));
        self.prefetch_confirmed(&checks);
        for check in &checks {
            if let Some(group) = self.groups.get_mut(&check.group) {
                group.on_confirmation(now, from, check, &mut self.outputs);
                self.dirty.insert(check.group);
            }
        }
    }

    pub(super) fn handle_snapshot(&mut self, now: Instant, from: NodeId, id: GroupId, message: PeerMessage) {
        let Some(group) = self.groups.get_mut(&id) else {
            self.stats.drop_no_group += 1;
            return;
        };
        let accepted = match message {
            PeerMessage::SnapshotShare { snapshot, .. } => group.on_share(now, from, snapshot),
            other => group.on_bulk(now, from, other, &mut self.outputs),
        };
        self.stats.drop_stranger += u64::from(!accepted);
        self.dirty.insert(id);
    }

    /// Lets the `blocked` groups resend their refused messages, now that the link to `peer` has room again.
    pub(super) fn handle_writable(&mut self, now: Instant, peer: NodeId, blocked: SortedSet<GroupId>) {
        for id in blocked {
            if let Some(group) = self.groups.get_mut(&id) {
                group.writable(now, peer, &mut self.outputs);
                self.dirty.insert(id);
            }
        }
    }

    /// Wakes the quiescent groups that include a peer whose heartbeat is late.
    pub(super) fn handle_silence(&mut self, now: Instant, peer: NodeId) {
        for (id, group) in self.groups.iter_mut() {
            if group.doubt(now, peer, &mut self.outputs) {
                self.dirty.insert(*id);
            }
        }
    }

    /// Fires one group timer, or returns false if none is due. `delays` gives the round-trip times, the queueing delay and
    /// the stall of entries to a majority of the voters.
    pub(super) fn handle_group_timeout(
        &mut self,
        now: Instant,
        delays: impl Fn(&[NodeId]) -> [Duration; 4],
    ) -> bool {
        if self.reclaimer.poll_timeout().is_some_and(|at| at <= now) {
            self.dirty.extend(self.reclaimer.step(now, &mut self.groups, self.config.flush_step));
        }
        if self.caches.poll_timeout().is_some_and(|at| at <= now) {
            self.run_cache_round(now);
        }
        if self.throttle.poll_timeout().is_some_and(|at| at <= now) {
            self.release_writes(now);
            return true;
        }
        if self.long_writes.poll_timeout().is_some_and(|at| at <= now) {
            self.release_long_writes(now);
            return true;
        }
        let Some(id) = self.timers.pop_due(now) else { return false };
        if let Some(group) = self.groups.get_mut(&id) {
            let [rtt, min_rtt, backlog, stall] = delays(group.replicas());
            group.set_delays(rtt, min_rtt, backlog);
            group.broadcast_mut().set_link_stall(stall);
            group.handle_timeout(now, &mut self.outputs);
            self.dirty.insert(id);
        }
        true
    }

    /// Does one step of snapshot work, or returns false if none is due. `capacity` gives the room on the link to a peer.
    pub(super) fn handle_snapshot_timeout(
        &mut self,
        now: Instant,
        capacity: impl Fn(NodeId) -> Option<usize>,
    ) -> bool {
        let is_due = self.snapshots.poll_timeout().is_some_and(|at| at <= now);
        if is_due {
            self.make_room(now);
            let rate = self.map.as_ref().map_or(0, |map| map.settings.snapshot_rate);
            let window = self.config.links.classes[Class::Bulk.index()].bytes;
            let withheld = (window as u64).saturating_sub(self.allowances.pieces) as usize;
            let capacity = |peer| capacity(peer).map(|room| room.saturating_sub(withheld));
            self.dirty.extend(self.snapshots.step(now, &mut self.groups, rate, capacity, &mut self.outputs));
        }
        is_due
    }

    /// Proposes a command to the directory, and returns its log position unless it was refused.
    pub(super) fn propose_directory(&mut self, command: &DirectoryCommand) -> Option<LogIndex> {
        self.dirty.insert(GroupId::DIRECTORY);
        self.groups.get_mut(&GroupId::DIRECTORY)?.propose_directory(command)
    }

    pub(super) const fn has_dirty_groups(&self) -> bool {
        !self.dirty.is_empty()
    }

    /// Flushes one dirty group, or returns false if there is none.
    pub(super) fn flush_next(&mut self, now: Instant) -> bool {
        let Some(id) = self.dirty.pop_first() else { return false };
        if let Some(group) = self.groups.get_mut(&id) {
            group.flush(now, &mut self.outputs);
            // A snapshot may have replaced the store.
            if self.caches.rulebook.is_some()
                && let Some(rows) = group.rows_mut()
            {
                rows.set_rules(self.caches.rulebook.as_ref());
                self.exchange.watch(now, self.me, group);
            }
            if let Some(journal) = &mut self.journal {
                journal.record(group);
            }
            let size_change = group.take_size_change();
            self.limiter.handle_flushed(size_change);
            let has_drifted = self.shares.note_change(size_change + group.take_turnover());
            self.timers.set(id, group.poll_timeout());
            self.reclaimer.watch(group);
            self.throttle.watch(group);
            self.long_writes.watch(now, group);
            self.snapshots.watch(now, group);
            let wants_dates = group.awaits_dates() || group.lacks_dates();
            if let growth @ 1.. = group.take_backup_growth() {
                self.handle_backup_growth(now, growth);
            }
            if has_drifted {
                self.assign_budgets();
            }
            if wants_dates {
                self.supply_dates(now, id);
            }
        }
        true
    }

    pub(super) fn has_output(&self) -> bool {
        !self.outputs.is_empty()
    }

    /// Passes the outputs at the head of the queue to `send`, and removes them, until `send` returns false. Outputs are
    /// large, so moving each through [`Self::poll_output`] is measurably slower.
    pub(super) fn send_in_place(&mut self, mut send: impl FnMut(&Out) -> bool) {
        if self.is_muted() {
            return;
        }
        let mut sent = 0;
        while let Some(output) = self.outputs.get(sent) {
            if !send(output) {
                return drop(self.outputs.drain(..sent));
            }
            sent += 1;
        }
        self.outputs.clear();
    }

    /// Takes the replicas' next output. Also returns `None` if that output is withheld, so use [`Self::has_output`] to
    /// check for more.
    pub(super) fn poll_output(&mut self, now: Instant) -> Option<Out> {
        match self.outputs.front()? {
            Out::Split { group } => self.on_split(now, *group),
            Out::Retired { group, by } => self.on_retired(now, *group, by.clone().map(|(start, _)| start)),
            Out::Entered(_) => self.limiter.invalidate(),
            Out::Trouble { trouble, .. } => self.count_trouble(*trouble),
            _ => {}
        }
        let output = self.outputs.pop_oldest()?;
        if self.journal.is_some() { self.unless_withheld(output) } else { Some(output) }
    }

    pub(super) fn poll_group_timeout(&self) -> Option<Instant> {
        let next =
            earliest([self.timers.next(), self.reclaimer.poll_timeout(), self.throttle.poll_timeout()]);
        match [self.long_writes.poll_timeout(), self.caches.poll_timeout(), self.exchange.poll_timeout()] {
            [None, None, None] => next,
            [long_write, round, exchange] => earliest([next, long_write, round, exchange]),
        }
    }

    pub(super) const fn poll_snapshot_timeout(&self) -> Option<Instant> {
        self.snapshots.poll_timeout()
    }

    pub(super) fn handle_memory_report(&mut self, from: NodeId, report: MemoryReport) {
        self.limiter.handle_report(from, report);
        self.caches.wake();
    }

    /// Periodic work, a few times a second.
    pub(super) fn handle_tick(&mut self, now: Instant, responds: Responds<'_>) {
        self.limiter.handle_tick(now);
        self.check_integrity(now);
        self.review_lags(now);
        self.pace_backups(now);
        self.review_absences(now);
        self.check_storage(now, responds);
        self.review_roles(now);
        self.lags.measure(now, &self.groups);
        self.make_room(now);
        self.reload_stranded(now);
        self.repeat_outdated_recoveries(now, responds);
        self.expire_quarantine(now);
        self.expire_forwards(now);
        self.review_dates(now);
    }

    pub(super) fn set_mode(&mut self, mode: ClusterMode) {
        let old = core::mem::replace(&mut self.mode, mode);
        if self.caches.rulebook.is_some() && old != mode {
            self.review_caches();
        }
        let lease =
            mode.read_lease_ms.map_or(self.configured_lease, |millis| Duration::from_millis(millis.into()));
        self.config.read_lease = lease;
        for group in self.groups.values_mut() {
            group.set_lease(lease);
            group.set_level(mode.level);
        }
    }

    pub(super) fn set_memory_limit(&mut self, limit: u64) {
        if core::mem::replace(&mut self.config.memory_limit, limit) != limit {
            self.limiter.set_limit(&self.config);
            self.assign_budgets();
        }
    }

    pub(super) const fn memory_limit(&self) -> u64 {
        self.config.memory_limit
    }

    pub(super) const fn mode(&self) -> &ClusterMode {
        &self.mode
    }

    #[cfg(test)]
    pub(super) fn group_mut(&mut self, id: GroupId) -> &mut Group {
        self.dirty.insert(id);
        self.groups.get_mut(&id).unwrap()
    }

    /// Calls `send` with a memory report for each peer whose last report is out of date.
    pub(super) fn review_memory(
        &mut self,
        peers: &SortedMap<NodeId, LinkId>,
        send: impl FnMut(LinkId, &PeerMessage) -> bool,
    ) {
        self.review_disk();
        self.limiter.review(&self.groups, self.map.as_deref(), peers, send);
        self.reclaimer.review(&mut self.groups, &mut self.limiter);
        self.caches.wake();
    }

    pub(super) fn memory_usage(&self) -> MemoryUsage {
        self.limiter.usage(&self.groups)
    }

    pub(super) fn groups(&self) -> impl Iterator<Item = &Group> {
        self.groups.values()
    }

    pub(super) fn group(&self, id: GroupId) -> Option<&Group> {
        self.groups.get(&id)
    }

    /// The local replica of a group, unless it is a learner.
    pub(super) fn voter(&self, id: GroupId) -> Option<&Group> {
        self.group(id).filter(|group| group.votes())
    }

    /// The ballot and the directory's state, if this node is the coordinator.
    pub(super) fn as_coordinator(&self) -> Option<(Ballot, &DirectoryMachine)> {
        self.group(GroupId::DIRECTORY)?.as_coordinator()
    }

    pub(super) const fn stats(&self) -> Stats {
        self.stats
    }
}

const fn is_refused_as_full(output: &Out) -> bool {
    matches!(output, Out::Reply { reply: Reply { outcome: Outcome::Refused(Refusal::Full), .. }, .. })
}
