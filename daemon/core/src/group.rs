//! One replica of a group, with the components that serve clients, change views and transfer snapshots.
//!
//! Each component owns its state and borrows the `Replica` when it needs the log or the state machine. [`Group`] passes
//! events to them and routes their outputs. It does no I/O: messages and replies go into a [`Sink`], in order.

mod audit;
mod backups;
mod blocked;
mod clock;
mod confinement;
mod context;
mod emptying;
mod evictor;
mod expirer;
mod fetches;
mod image;
mod inputs;
mod lagging;
mod large;
mod latches;
mod lock_queues;
mod machine;
mod merged;
mod outputs;
mod owners;
mod pacer;
mod prefetch;
mod proposals;
mod reads;
mod reconfiguration;
pub mod recover;
mod replica;
mod requests;
mod resolver;
mod retention;
mod rights;
mod serve;
mod splitter;
#[cfg(test)]
mod tests;
mod trackers;
mod transfer;
mod types;
mod unapplied;
mod views;
mod waiting;
mod waits;
mod watchers;

use std::collections::VecDeque;
use std::time::Duration;

use haystack_wire::Instant;
use haystack_wire::ids::{Ballot, GroupId, HistoryId, LogIndex, NodeId, Slot, ViewId};
use haystack_wire::message::SnapshotId;
use haystack_wire::message::admin::SlotRange;
use haystack_wire::message::directory::{BootstrapProposal, PartitionMap};
use haystack_wire::message::maintenance::ClusterMode;
use haystack_wire::message::view::ViewStart;
use haystack_wire::rng::Rng;

use crate::broadcast::{self, Broadcast, Role, Vote};
use crate::config::Config;
use crate::digest;
use crate::directory::machine::DirectoryMachine;
use crate::directory::placement::directory_replicas;
use crate::election::{self, Election};
use crate::store::{Limits, Lookup, Remains, Store};
use audit::Audit;
use backups::Backups;
use clock::Clock;
pub(crate) use confinement::{confine, show_only};
use emptying::Emptied;
use evictor::Evictor;
use large::LargeCommits;
use owners::Owners;
pub(crate) use owners::{is_opening, with_owner};
use pacer::Pacer;
use reconfiguration::Reconfiguration;
use replica::Replica;
use requests::Requests;
use resolver::Resolver;
use retention::Retention;
use splitter::Splitter;
use transfer::Transfer;

pub(crate) use clock::Dates;
pub use image::Image;
#[cfg(feature = "fault-injection")]
pub(crate) use large::large_call;
pub use machine::Machine;
pub(crate) use machine::{Collected, Shape};
pub use requests::Headroom;
pub(crate) use rights::is_permitted;
pub use types::{Applied, Handled, Heard, Out, ReplyTo, Sink, Trouble};

/// The maximum bytes of decided entries that the target of a leadership transfer may lack. The group serves no requests
/// while the new leader fetches them.
const TRANSFER_LAG_MAX: u64 = 8 << 20;

/// A replica of one group. The whole struct is prefetched into the CPU cache, so large fields that requests do not use
/// are boxed.
#[derive(Debug)]
pub struct Group {
    replica: Replica,
    clock: Clock,
    requests: Requests,
    resolver: Resolver,
    owners: Owners,
    large: LargeCommits,
    reconfiguration: Reconfiguration,
    splitter: Splitter,
    /// An announced view and its designated leader. The replica enters the view once it can do so in one short step.
    deferred_view: Option<Box<(ViewStart, Option<NodeId>)>>,
    transfer: Transfer,
    /// `None` unless the replica [is emptied](Self::is_emptied).
    emptied: Option<Box<Emptied>>,
    /// `None` unless this leader has evicted cached keys.
    evictor: Option<Box<Evictor>>,
    retention: Retention,
    pacer: Pacer,
    /// See [`Self::write_rate`].
    write_rate: Option<u64>,
    /// The cumulative weight of the log at which the peers' lags are next reviewed.
    next_lag_review: u64,
    audit: Audit,
    /// `None` unless a backup has used this replica recently.
    backups: Option<Box<Backups>>,
    /// The first views and states of split-off groups, queued until the node creates their replicas.
    children: VecDeque<(ViewStart, Store)>,
    /// The first map to propose. Set only in the directory, until a map is decided.
    initial_map: Option<Box<(PartitionMap, ClusterMode)>>,
    initial_map_proposed: bool,
    shape: Shape,
    /// Stored bytes at the last [`Self::take_size_change`].
    last_size: u64,
    /// The measure of [`Self::take_turnover`] at its last call.
    last_turnover: u64,
    observe: bool,
}

impl Group {
    /// Bytes of a replica without its log and data, boxed fields included.
    pub(crate) const FIXED_BYTES: usize = size_of::<Self>()
        + 2 * size_of::<Rng>()
        + size_of::<election::Config>()
        + size_of::<broadcast::Counters>();

    /// A replica of a new cluster's directory. Its voters are the initial members that [`directory_replicas`] picks.
    pub fn directory(config: &Config, me: NodeId, list: &BootstrapProposal, now: Instant, rng: Rng) -> Self {
        let start = first_view(GroupId::DIRECTORY, directory_replicas(list), None);
        Self::new(config, me, start, Limits::default(), now, rng)
    }

    /// The only replica of a directory that is recreated by forced recovery.
    pub fn recovered_directory(
        config: &Config,
        me: NodeId,
        start: ViewStart,
        now: Instant,
        rng: Rng,
    ) -> Self {
        let ViewStart { start: at, chain, .. } = start;
        let mut group = Self::new(config, me, start, Limits::default(), now, rng);
        group.replica.broadcast.begin_at(at, chain);

        group
    }

    /// A replica with an empty log and state, which the leader brings up to date. It is a learner if `me` is not among
    /// the view's voters. `limits` apply to a partition's store.
    pub fn new(
        config: &Config,
        me: NodeId,
        began: ViewStart,
        limits: Limits,
        now: Instant,
        rng: Rng,
    ) -> Self {
        let shape = Shape { group: began.group, slots: began.slots, limits };
        Self {
            replica: Replica::new(config, me, began, shape.machine(), now, rng),
            clock: Clock::new(now, None),
            requests: Requests::new(now, config.session_ttl, config.memory.ceiling()),
            resolver: Resolver::default(),
            owners: Owners::default(),
            large: LargeCommits::default(),
            reconfiguration: Reconfiguration::new(now),
            splitter: Splitter::new(config.split_step),
            deferred_view: None,
            transfer: Transfer::new(&config.memory),
            emptied: None,
            evictor: None,
            retention: Retention::default(),
            pacer: Pacer::default(),
            write_rate: None,
            next_lag_review: 0,
            audit: Audit::default(),
            backups: None,
            children: VecDeque::new(),
            initial_map: None,
            initial_map_proposed: false,
            shape,
            last_size: 0,
            last_turnover: 0,
            observe: config.observe,
        }
    }

    /// A replica that starts with the complete state of its view, after a split or forced recovery.
    pub fn with_state(
        config: &Config,
        me: NodeId,
        began: ViewStart,
        state: Store,
        now: Instant,
        rng: Rng,
    ) -> Self {
        let ViewStart { start, chain, .. } = began;
        let mut group = Self::new(config, me, began, *state.limits(), now, rng);
        group.replica.broadcast.begin_at(start, chain);
        group.clock = Clock::new(now, Some(&state));
        group.replica.machine = Machine::Data(state);
        group
    }

    /// A replica as it was before a restart.
    pub fn resume(config: &Config, me: NodeId, mut image: Image, now: Instant, rng: Rng) -> Self {
        image.log.decide_earlier_views(image.view.start, image.view.chain);
        let limits = image.machine.store().map(Store::limits).copied().unwrap_or_default();
        let mut group = Self::new(config, me, image.view, limits, now, rng);
        group.replica.broadcast.resume(image.log);
        group.clock = Clock::new(now, image.machine.store());
        group.replica.machine = image.machine;
        group
    }

    /// Sets the first map, which this directory replica proposes if it becomes leader before any map is decided. Later
    /// calls are ignored.
    pub fn set_initial_map(&mut self, map: PartitionMap, mode: ClusterMode) {
        self.initial_map.get_or_insert_with(|| Box::new((map, mode)));
    }

    /// Replaces or withdraws the map given to [`Self::set_initial_map`].
    pub fn replace_initial_map(&mut self, initial: Option<(PartitionMap, ClusterMode)>) {
        self.initial_map = initial.map(Box::new);
    }

    /// The group's ID.
    pub const fn id(&self) -> GroupId {
        self.replica.id()
    }

    /// The current view.
    pub const fn view(&self) -> ViewId {
        self.replica.view()
    }

    /// The current history. Forced recovery starts a new one.
    pub const fn history(&self) -> HistoryId {
        self.replica.history()
    }

    /// The voters of the current view.
    pub fn replicas(&self) -> &[NodeId] {
        self.replica.replicas()
    }

    /// Whether this replica has a vote.
    pub const fn votes(&self) -> bool {
        self.replica.votes()
    }

    /// The ballot of the current leader, if it is reachable.
    pub const fn leader(&self) -> Option<Ballot> {
        self.replica.leader()
    }

    /// Whether the replica has stopped at a decided command that this release cannot decode.
    pub const fn is_halted(&self) -> bool {
        self.replica.is_halted()
    }

    /// The replicated log.
    pub const fn broadcast(&self) -> &Broadcast {
        &self.replica.broadcast
    }

    /// The leader election. `None` for a learner.
    pub const fn election(&self) -> Option<&Election> {
        self.replica.election()
    }

    /// The state machine.
    pub const fn machine(&self) -> &Machine {
        &self.replica.machine
    }

    /// The store, unless this is the directory.
    pub const fn store(&self) -> Option<&Store> {
        self.replica.store()
    }

    /// The number of reachable voters, including this one.
    pub fn live(&self) -> usize {
        self.election().map_or(0, Election::live)
    }

    /// The partition map, if this is the directory and has one.
    pub fn map(&self) -> Option<&PartitionMap> {
        match &self.replica.machine {
            Machine::Directory { machine, .. } => machine.map(),
            Machine::Data(_) => None,
        }
    }

    /// The ballot and directory state, if this replica is the coordinator: it leads the directory and has applied all
    /// entries of earlier leaders.
    pub fn as_coordinator(&self) -> Option<(Ballot, &DirectoryMachine)> {
        let Machine::Directory { machine, .. } = &self.replica.machine else { return None };
        let Role::Leader { ballot, ready: true } = self.replica.broadcast.role() else { return None };
        (self.replica.is_settled() && machine.map().is_some()).then_some((ballot, machine))
    }

    /// Whether this replica leads and may propose.
    pub fn leads(&self) -> bool {
        self.replica.leads()
    }

    /// Adapts timeouts and read rounds to the network. `rtt` and `min_rtt` are the smoothed and the shortest round trip to
    /// the nearest majority. `backlog` is the queueing delay caused by other groups, which must not count as a stall of
    /// this leader.
    pub fn set_delays(&mut self, rtt: Duration, min_rtt: Duration, backlog: Duration) {
        self.requests.reads.set_min_rtt(min_rtt);
        self.replica.set_delays(rtt, backlog);
    }

    /// Whether slow disks would keep `node` from being elected.
    pub(crate) fn is_held_up_by_disks(&self, now: Instant, node: NodeId) -> bool {
        self.replica.is_held_up_by_disks(now, node)
    }

    /// The shortest round trip to the nearest majority.
    pub(crate) const fn min_rtt(&self) -> Duration {
        self.requests.reads.min_rtt()
    }

    /// Whether this replica leads, and `node` could take over without fetching much of the log first.
    pub fn is_caught_up(&self, now: Instant, node: NodeId) -> bool {
        self.replica.broadcast.lacks(now, node, Duration::MAX).is_some_and(|bytes| bytes <= TRANSFER_LAG_MAX)
    }

    /// The node with the oldest pending request for a snapshot piece.
    pub fn next_puller(&self) -> Option<NodeId> {
        self.transfer.serving.next_puller()
    }

    /// Whether [`Self::take_piece`] has a snapshot piece to restore or a replaced state to free.
    pub fn has_pieces(&self) -> bool {
        self.transfer.has_work()
    }

    #[cfg(test)]
    pub(crate) fn append_unchecked(&mut self, body: &[u8]) {
        use haystack_wire::message::broadcast::{Entry, EntryKind};
        self.replica.broadcast.propose(Entry { kind: EntryKind::Command, body }).unwrap();
    }

    /// Consumes the replica and returns its data, for the caller to free incrementally.
    pub fn into_remains(mut self) -> Vec<Remains> {
        self.transfer.discard(self.replica.machine);
        self.transfer.into_remains()
    }

    /// By how much the frozen states of backups have grown since the previous call.
    #[inline]
    pub fn take_backup_growth(&mut self) -> u64 {
        self.backups.as_mut().map_or(0, |backups| backups.take_growth(self.replica.store()))
    }

    /// When [`Self::reclaim`] will next have something to free: expired keys and fields, or old watch history.
    pub fn reclaim_deadline(&self) -> Option<Instant> {
        let fields = self.requests.expirer.deadline(&self.clock, &self.replica);
        haystack_wire::time::earliest([self.clock.reclaim_deadline(&self.replica), fields])
    }

    /// Whether this replica follows the current leader, and has every entry that its peers are known to have decided.
    pub fn is_current(&self) -> bool {
        let Vote { accepted_round, len, .. } = self.replica.broadcast.vote();
        self.leader() == Some(accepted_round)
            && self.replica.broadcast.is_backed()
            && !self.is_emptied()
            && self.election().is_some_and(|election| len >= election.decided_anywhere())
    }

    /// The position and digest that a checkpoint would have now.
    pub(crate) fn position(&self) -> SnapshotId {
        let index = self.replica.broadcast.freezable();
        let chain = self.replica.broadcast.chain(index).expect("compaction stops at the applied state");
        let digest = self.emptied.as_ref().map_or_else(|| self.replica.machine.digest(), |old| old.digest);
        SnapshotId { index, digest, chain }
    }

    pub(crate) const fn broadcast_mut(&mut self) -> &mut Broadcast {
        &mut self.replica.broadcast
    }

    pub(crate) const fn machine_mut(&mut self) -> &mut Machine {
        &mut self.replica.machine
    }

    /// Applies every accepted entry of a retired replica, then takes its state. Entries not known to be decided are
    /// included, since they may have been acknowledged to clients.
    pub(crate) fn take_state(&mut self, now: Instant) -> Machine {
        self.replica.broadcast.decide_all(now);
        self.pump_without_pause(now, &mut Sink::new());
        std::mem::replace(&mut self.replica.machine, self.shape.machine())
    }

    /// Bytes that count towards the memory limit.
    pub fn stored_bytes(&self) -> u64 {
        self.store().map_or(0, Store::bytes)
    }

    /// Upper bound on the bytes that this leader's writes in flight will add.
    pub const fn reserved_bytes(&self) -> u64 {
        self.requests.proposals.reserved_bytes()
    }

    /// By how much [`Self::stored_bytes`] has changed, in either direction, since the previous call.
    pub fn take_size_change(&mut self) -> u64 {
        let bytes = self.stored_bytes();
        bytes.abs_diff(std::mem::replace(&mut self.last_size, bytes))
    }

    /// Bytes of the feeds, which are state but do not count towards the memory limit.
    pub(crate) fn feed_bytes(&self) -> u64 {
        self.store().map_or(0, |store| store.watches().feed_bytes())
    }

    /// Bytes that the replica holds beside its state: its log, staged entries and old values.
    pub(crate) fn replication_bytes(&self) -> u64 {
        let log = &self.replica.broadcast;
        let old = self
            .store()
            .map(Store::overlays)
            .map_or(0, |it| it.bytes() + it.backup_bytes() + it.pinned_bytes());
        Self::FIXED_BYTES as u64 + log.log_bytes() + log.staged_bytes() + old
    }

    /// Roughly the bytes of entries and old values that the replica has taken in since the previous call.
    #[inline]
    pub(crate) fn take_turnover(&mut self) -> u64 {
        let old = self.store().map_or(0, |store| store.overlays().bytes());
        let bytes = self.replica.broadcast.appended_bytes() + old;
        bytes.abs_diff(std::mem::replace(&mut self.last_turnover, bytes))
    }

    /// The nodes that store this group's writes: voters and learners.
    pub fn holders(&self) -> impl Iterator<Item = NodeId> {
        self.replicas().iter().chain(self.learners()).copied()
    }

    /// Limits how many bytes the next command may add to the store. `None` means that any write fits.
    pub const fn set_headroom(&mut self, headroom: Option<Headroom>) {
        self.requests.headroom = headroom;
    }

    /// Sets [`Limits::are_feeds_crowded`].
    pub(crate) fn set_feeds_crowded(&mut self, are_feeds_crowded: bool) {
        if let Machine::Data(store) = &mut self.replica.machine {
            store.set_limits(Limits { are_feeds_crowded, ..*store.limits() });
        }
    }

    /// Prefetches the replica's heap data into the CPU cache. The struct itself should be cached by now.
    pub(crate) fn prefetch_parts(&self) {
        haystack_wire::cache::prefetch(self.replicas());
        self.replica.broadcast.prefetch();
    }

    /// The key lookups to prefetch when a follower has accepted the log up to `len`. Empty for a long batch, which the
    /// replica prefetches itself.
    pub(crate) fn accepted_lookups(&self, len: LogIndex) -> impl Iterator<Item = Lookup<'_>> {
        prefetch::accepted_lookups(&self.replica, len)
    }

    /// The key lookups to prefetch when the oldest read round is confirmed. Empty for a long batch, which the replica
    /// prefetches itself.
    pub(crate) fn confirmed_lookups(&self) -> impl Iterator<Item = Lookup<'_>> {
        prefetch::confirmed_lookups(&self.replica, self.requests.reads.asked())
    }

    /// How many transactions hold locks in this partition past their timeout, as far as this leader knows.
    pub fn overdue_transactions(&self) -> usize {
        self.resolver.overdue_transactions(&self.replica)
    }

    /// The description of the current view that is sent to other nodes.
    pub fn began(&self) -> ViewStart {
        self.replica.began()
    }

    /// The designated leader of a view that has not had a leader yet.
    pub fn successor(&self) -> Option<NodeId> {
        self.replica.successor()
    }

    /// Whether the group owns a slot, as far as this replica knows.
    pub fn serves(&self, slot: Slot) -> bool {
        self.slots().is_some_and(|slots| slots.first <= slot && slot <= slots.last)
    }

    /// The learners that this leader replicates to.
    pub fn learners(&self) -> &[NodeId] {
        self.replica.broadcast.learners()
    }

    /// The slots that the group has now, as far as this replica knows; none for the directory.
    pub fn slots(&self) -> Option<SlotRange> {
        self.replica.slots()
    }

    /// The number of watch requests waiting at this replica.
    pub const fn watchers(&self) -> usize {
        self.requests.watchers.len()
    }

    /// The number of subscriptions that this leader has proposed but not applied yet.
    pub(crate) fn pending_subscriptions(&self) -> usize {
        self.requests.pending_subscriptions(self.replica.broadcast.applied())
    }

    /// The slots of the waiting watch requests that match only one slot, with the number of requests per pattern.
    pub fn watched_slots(&self) -> Vec<(Slot, u64)> {
        self.requests.watchers.slots()
    }
}

/// The first view of a group.
pub fn first_view(group: GroupId, replicas: Vec<NodeId>, slots: Option<SlotRange>) -> ViewStart {
    let history = HistoryId(0);
    let view = ViewId(0);
    ViewStart { group, history, view, replicas, start: LogIndex::ZERO, chain: digest::EMPTY, slots }
}
