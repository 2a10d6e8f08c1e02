//! One replica of a group, with the components that serve clients, change views and transfer snapshots.
//!
//! Each component owns its state and borrows the `Replica` when it needs the log or the state machine. [`Group`] passes
//! events to them and routes their outputs. It does no I/O: messages and replies go into a [`Sink`], in order.

mod audit;
mod backups;
mod blocked;
mod changes;
mod clock;
mod durable;
mod image;
mod machine;
mod memory;
mod outputs;
mod prefetch;
mod proposals;
mod reads;
mod reconfiguration;
pub mod recover;
mod requests;
mod resolver;
mod serve;
#[cfg(test)]
mod tests;
mod transfer;
mod types;
mod views;
mod watchers;

use std::cmp::Ordering;
use std::collections::VecDeque;
use std::time::Duration;

use haystack_wire::Instant;
use haystack_wire::codec::decode_whole;
use haystack_wire::ids::{Ballot, Epoch, GroupId, HistoryId, LogIndex, NodeId, ViewId};
use haystack_wire::message::PeerMessage;
use haystack_wire::message::admin::SlotRange;
use haystack_wire::message::broadcast::{BroadcastMessage, Entry, EntryKind};
use haystack_wire::message::client::{Command, RequestBody, RouteHint};
use haystack_wire::message::directory::{FoundingList, PartitionMap};
use haystack_wire::message::election::{GroupHeartbeat, HeartbeatBody};
use haystack_wire::message::maintenance::ClusterMode;
use haystack_wire::message::view::ViewStart;
use haystack_wire::rng::Rng;
use haystack_wire::time::earliest;

use crate::broadcast::{self, Broadcast, Role};
use crate::config::Config;
use crate::digest;
use crate::directory::machine::{DirectoryCommand, DirectoryMachine};
use crate::directory::placement::directory_replicas;
use crate::election::{self, Election};
use crate::mutation::Mutations;
use crate::store::{Limits, Remains, Store};

use audit::Audit;
use backups::Backups;
use blocked::Blocked;
use clock::Clock;
pub use image::Image;
pub use machine::Machine;
pub(crate) use machine::{Collected, Shape};
pub use memory::Headroom;
use proposals::Proposals;
use reads::Reads;
use reconfiguration::Reconfiguration;
pub(crate) use requests::is_permitted;
use resolver::Resolver;
use transfer::Transfer;
pub use types::{Handled, Heard, Out, ReplyTo, Sink, Trouble};
use watchers::Watchers;

/// Bytes of decided log that the target of a leader transfer may lack. The group serves nothing while it fetches them.
const TRANSFER_LAG_MAX: u64 = 8 << 20;

/// A replica of one group. It is prefetched whole, so large fields that requests do not use are boxed.
#[derive(Debug)]
pub struct Group {
    id: GroupId,
    me: NodeId,
    /// The view that this replica takes part in.
    began: ViewStart,
    epoch: Epoch,
    broadcast: Broadcast,
    /// None for a learner, which has no vote.
    election: Option<Election>,
    reconfiguration: Reconfiguration,
    /// Groups that were split off, until they are taken.
    halves: VecDeque<(ViewStart, Store)>,
    /// How many replicas must answer for writes, by the settings.
    writers: u32,
    /// What elections of all views have in common.
    elects: Box<election::Config>,
    rng: Box<Rng>,
    machine: Machine,
    shape: Shape,
    proposals: Proposals,
    headroom: Option<Headroom>,
    /// Stored bytes at the last [`Self::take_size_change`].
    last_size: u64,
    reads: Reads,
    clock: Clock,
    blocked: Blocked,
    watchers: Watchers,
    resolver: Resolver,
    transfer: Transfer,
    audit: Audit,
    /// `None` unless a backup has used this replica recently.
    backups: Option<Box<Backups>>,
    /// Set by a decided command that this release does not know. The replica then takes no further part.
    halted: bool,
    /// For group 0 until the map is decided: what to found.
    initial_map: Option<Box<(PartitionMap, ClusterMode)>>,
    initial_map_proposed: bool,
    leader: Option<Ballot>,
    /// Who was named to lead a view that nobody leads yet, and since when this replica is in it.
    heir: Option<(Option<NodeId>, Instant)>,
    leader_heard: Instant,
    /// When anybody of the view was last heard.
    heard: Instant,
    /// When learners and the coordinator are told again how things stand.
    next_resend: Instant,
    observe: bool,
    may_lead: bool,
    mutations: Mutations,
}

impl Group {
    /// Bytes of a replica without its log and data, boxed fields included.
    pub(crate) const FIXED_BYTES: usize = size_of::<Self>()
        + 2 * size_of::<Rng>()
        + size_of::<election::Config>()
        + size_of::<broadcast::Counters>();

    /// A replica of a new cluster's directory. Its voters are the initial members that [`directory_replicas`] picks.
    pub fn directory(config: &Config, me: NodeId, list: &FoundingList, now: Instant, rng: Rng) -> Self {
        let start = first_view(GroupId::DIRECTORY, directory_replicas(list), None);
        Self::new(config, me, start, Limits::default(), now, rng)
    }

    /// Sets the map that this directory replica proposes if it leads and none is decided. Later calls are ignored.
    pub fn set_initial_map(&mut self, map: PartitionMap, mode: ClusterMode) {
        self.initial_map.get_or_insert_with(|| Box::new((map, mode)));
    }

    /// Replaces or withdraws the map given to [`Self::set_initial_map`].
    pub fn replace_initial_map(&mut self, initial: Option<(PartitionMap, ClusterMode)>) {
        self.initial_map = initial.map(Box::new);
    }

    /// The only replica of a directory that is recreated by forced recovery.
    pub fn recovered_directory(
        config: &Config,
        me: NodeId,
        start: ViewStart,
        now: Instant,
        rng: Rng,
    ) -> Self {
        let (at, chain) = (start.start, start.chain);
        let mut group = Self::new(config, me, start, Limits::default(), now, rng);
        group.broadcast.begin_at(at, chain);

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
        mut rng: Rng,
    ) -> Self {
        let shape = Shape { group: began.group, slots: began.slots, limits };
        let broadcast = Broadcast::new(
            broadcast::Config {
                me,
                replicas: began.replicas.clone(),
                start: began.start,
                limits: config.limits,
                mutations: config.mutations,
            },
            now,
        );
        let elects = election::Config {
            me,
            replicas: Vec::new(),
            priority: 0,
            round: config.round,
            // Nobody reads the directory but its own leader.
            lease: if began.group == GroupId::DIRECTORY { Duration::ZERO } else { config.read_lease },
            mutations: config.mutations,
        };
        let election = views::election(&elects, &began.replicas, now, &mut rng);
        Self {
            id: began.group,
            me,
            epoch: Epoch(0),
            broadcast,
            election,
            reconfiguration: Reconfiguration::default(),
            halves: VecDeque::new(),
            writers: 1,
            elects: Box::new(elects),
            rng: Box::new(rng),
            machine: shape.machine(),
            shape,
            proposals: Proposals::new(now, config.session_ttl),
            headroom: None,
            last_size: 0,
            reads: Reads::default(),
            clock: Clock::new(now, None),
            blocked: Blocked::default(),
            watchers: Watchers::default(),
            resolver: Resolver::default(),
            transfer: Transfer::default(),
            audit: Audit::default(),
            backups: None,
            halted: false,
            initial_map: None,
            initial_map_proposed: false,
            leader: None,
            heir: None,
            leader_heard: now,
            heard: now,
            next_resend: now,
            observe: config.observe,
            may_lead: true,
            mutations: config.mutations,
            began,
        }
    }

    /// The group's ID.
    pub const fn id(&self) -> GroupId {
        self.id
    }

    /// The current view.
    pub const fn view(&self) -> ViewId {
        self.began.view
    }

    /// The current history. Forced recovery starts a new one.
    pub const fn history(&self) -> HistoryId {
        self.began.history
    }

    /// The voters of the current view.
    pub fn replicas(&self) -> &[NodeId] {
        &self.began.replicas
    }

    /// Whether this replica has a vote.
    pub const fn votes(&self) -> bool {
        self.election.is_some()
    }

    /// The ballot of the current leader, if it is reachable.
    pub const fn leader(&self) -> Option<Ballot> {
        self.leader
    }

    /// Whether the replica has met a command that this release does not know.
    pub const fn is_halted(&self) -> bool {
        self.halted
    }

    /// The replicated log.
    pub const fn broadcast(&self) -> &Broadcast {
        &self.broadcast
    }

    /// The leader election. `None` for a learner.
    pub const fn election(&self) -> Option<&Election> {
        self.election.as_ref()
    }

    /// The state machine.
    pub const fn machine(&self) -> &Machine {
        &self.machine
    }

    /// The store, unless this is the directory.
    pub const fn store(&self) -> Option<&Store> {
        self.machine.store()
    }

    /// The number of reachable voters, including this one.
    pub fn live(&self) -> usize {
        self.election.as_ref().map_or(0, Election::live)
    }

    /// The partition map, if this is the directory and has one.
    pub fn map(&self) -> Option<&PartitionMap> {
        match &self.machine {
            Machine::Directory { machine, .. } => machine.map(),
            Machine::Data(_) => None,
        }
    }

    /// The ballot and directory state, if this replica is the coordinator: it leads the directory and has applied all
    /// entries of earlier leaders.
    pub fn as_coordinator(&self) -> Option<(Ballot, &DirectoryMachine)> {
        let Machine::Directory { machine, .. } = &self.machine else { return None };
        let Role::Leader { ballot, ready: true } = self.broadcast.role() else { return None };
        (self.is_settled() && machine.map().is_some()).then_some((ballot, machine))
    }

    /// Proposes a directory command and returns its log index. If the log is full, the caller must retry.
    pub fn propose_directory(&mut self, command: &DirectoryCommand) -> Option<LogIndex> {
        let body = command.to_bytes();
        // A command that cannot be decoded would halt every replica.
        decode_whole::<DirectoryCommand>(&body, "directory command").ok()?;
        self.broadcast.propose(Entry { kind: EntryKind::Command, body }).ok()
    }

    /// Whether this replica leads and may propose.
    pub fn leads(&self) -> bool {
        matches!(self.broadcast.role(), Role::Leader { ready: true, .. })
    }

    /// The leader, if it is another replica. The election may still name this one just after it has stepped down.
    pub(super) fn leader_elsewhere(&self) -> Option<NodeId> {
        let heir = || self.heir.and_then(|(heir, _)| heir);
        self.leader.map(|ballot| ballot.node).or_else(heir).filter(|leader| *leader != self.me)
    }

    fn state(&self, now: Instant) -> election::State {
        let leading = match self.broadcast.role() {
            Role::Leader { ballot, .. } => Some(ballot),
            Role::Follower { .. } => None,
        };
        election::State {
            promised: self.broadcast.promised(),
            accepted_round: self.broadcast.accepted_round(),
            len: self.broadcast.len(),
            decided: self.broadcast.decided(),
            leading,
            progressing: self.broadcast.progressing(now),
            may_lead: self.may_lead && self.broadcast.can_lead() && !self.broadcast.shortage().is_blocked,
            lent: self.broadcast.lent_until(now, self.me),
        }
    }

    /// Classifies a message by its sender and view.
    fn judge(&self, from: NodeId, view: ViewId) -> Heard {
        match view.cmp(&self.view()) {
            Ordering::Less => Heard::Earlier,
            Ordering::Greater => Heard::Later,
            Ordering::Equal if self.takes_part(from) => Heard::Taken,
            Ordering::Equal => Heard::Stranger,
        }
    }

    /// Whether `node` votes in the view, or learns from this replica.
    fn takes_part(&self, node: NodeId) -> bool {
        self.replicas().contains(&node) || self.broadcast.learners().contains(&node)
    }

    /// Handles a log replication message from another replica.
    pub fn on_broadcast(
        &mut self,
        now: Instant,
        from: NodeId,
        view: ViewId,
        message: BroadcastMessage,
        sink: &mut Sink,
    ) -> Heard {
        let heard = self.judge(from, view);
        if heard == Heard::Taken && !self.halted {
            self.heard = now;
            self.broadcast.handle_message(now, from, message);
            self.pump(now, sink);
        }
        heard
    }

    /// Ends the election's quiescence because `node` has gone silent. Returns false if it was not quiescent or `node`
    /// is no voter.
    pub fn doubt(&mut self, now: Instant, node: NodeId, sink: &mut Sink) -> bool {
        if !self.election.as_ref().is_some_and(Election::rests) || !self.replicas().contains(&node) {
            return false;
        }
        let state = self.state(now);
        self.election.iter_mut().for_each(|election| election.doubt(now, node, &state));
        self.pump(now, sink);
        true
    }

    /// Handles this group's part of a heartbeat message.
    pub fn on_heartbeat(
        &mut self,
        now: Instant,
        from: NodeId,
        heartbeat: &GroupHeartbeat,
        sink: &mut Sink,
    ) -> Heard {
        let heard = self.judge(from, heartbeat.view);
        match (heard, heartbeat.body) {
            (Heard::Taken, body) => {
                let state = self.state(now);
                if let Some(election) = self.election.as_mut().filter(|_| !self.halted) {
                    self.heard = now;
                    election.handle(now, from, body, &state);
                    self.pump(now, sink);
                }
            }
            // Report a view mismatch only for heartbeat requests, so once per round.
            (_, HeartbeatBody::Ask(_)) => {}
            _ => return Heard::Taken,
        }
        heard
    }

    /// The routing hint that points clients to the leader.
    pub fn hint(&self) -> RouteHint {
        let leader = if self.leads() { Some(self.me) } else { self.leader_elsewhere() };
        RouteHint { epoch: self.epoch, group: self.id, leader }
    }

    /// Called once per loop iteration, so that all proposals share one Accept and all reads share one round.
    pub fn flush(&mut self, now: Instant, sink: &mut Sink) {
        self.change_view(now, sink);
        self.broadcast.flush(now);
        if self.election.as_ref().is_some_and(Election::rests) {
            let state = self.state(now);
            self.election.iter_mut().for_each(|election| election.look(now, &state));
        }
        self.pump(now, sink);
        self.start_read_round(now, sink);
        self.unblock(now, sink);
        if self.blocked.poll_timeout().is_some() {
            // A blocked read may have proposed the tick that it waits for.
            self.broadcast.flush(now);
            self.pump(now, sink);
            self.unblock(now, sink);
        }
        self.wake_watchers(now, sink);
    }

    /// Adapts timeouts to the network. `rtt` is the round trip to the nearest majority. `backlog` is the queueing delay
    /// caused by other groups, which must not count as a stall of this leader.
    pub fn set_ways(&mut self, rtt: Duration, backlog: Duration) {
        if let Some(election) = &mut self.election {
            election.set_rtt(rtt + self.broadcast.disk_delay() / 2);
        }
        self.broadcast.set_backlog(backlog);
    }

    /// Runs the timers that are due.
    pub fn handle_timeout(&mut self, now: Instant, sink: &mut Sink) {
        self.review_backups(now, sink);
        let state = self.state(now);
        if let Some(election) = &mut self.election {
            election.handle_timeout(now, &state);
        }
        self.broadcast.handle_timeout(now);
        self.pump(now, sink);
        self.transfer.handle_timeout(now, &mut self.machine, &mut self.broadcast, sink);
        self.pump(now, sink);
        // Reads are left to `flush`: `now` may precede their arrival, so it cannot validate a lease for them.
        self.view_timeout(now, sink);
        self.expire_sessions(now);
        self.tick_timeout(now);
        self.resolver_timeout(now, sink);
    }

    fn expire_sessions(&mut self, now: Instant) {
        let store = self.machine.store().filter(|_| self.leads());
        let sessions = self.proposals.poll_expiry(now, store);
        let Some(store) = store.filter(|_| !sessions.is_empty()) else { return };
        self.resolver.handle_idle(store, &sessions);
        let body = RequestBody::command(&Command::ExpireSessions { sessions });
        // If the log is full, the sessions are found idle again later.
        let _ = self.broadcast.propose(Entry { kind: EntryKind::Command, body });
    }

    /// When `handle_timeout` is due.
    pub fn poll_timeout(&self) -> Option<Instant> {
        let next = earliest([
            self.election.as_ref().and_then(Election::poll_timeout),
            self.broadcast.poll_timeout(),
            self.transfer.poll_timeout(),
            self.leads().then_some(self.proposals.poll_timeout()),
            (self.leads() && self.is_reconfiguring()).then_some(self.next_resend),
            self.learner_deadline(),
            self.reconfiguration.is_preparing_split().then_some(self.heard),
            self.store().filter(|store| store.clock() != 0).and_then(|_| {
                earliest([
                    self.blocked.poll_timeout(),
                    self.watchers.poll_timeout(),
                    self.tick_deadline(),
                    self.resolver_deadline(),
                ])
            }),
        ]);
        self.backups.as_ref().map_or(next, |backups| earliest([next, backups.poll_timeout()]))
    }

    /// Gives up leadership permanently and asks a reachable voter to take over. `turn` rotates through the candidates.
    pub fn hand_over(&mut self, now: Instant, turn: usize, sink: &mut Sink) {
        self.may_lead = false;
        let answers = |node: &NodeId| {
            *node != self.me && self.election.as_ref().is_some_and(|election| election.answers(*node))
        };
        let able: Vec<NodeId> = self.replicas().iter().copied().filter(answers).collect();
        if let Some(at) = turn.checked_rem(able.len()) {
            self.hand_over_to(now, able[at], sink);
        }
    }

    /// Whether this replica leads, and `node` could take over without fetching much of the log first.
    pub fn is_caught_up(&self, now: Instant, node: NodeId) -> bool {
        self.broadcast.lacks(now, node, Duration::MAX).is_some_and(|bytes| bytes <= TRANSFER_LAG_MAX)
    }

    /// Asks `to` to take over, if this replica leads and `to` is reachable. Returns whether it was asked.
    pub fn hand_over_to(&mut self, now: Instant, to: NodeId, sink: &mut Sink) -> bool {
        let state = self.state(now);
        let Some(election) = self.election.as_mut().filter(|election| election.answers(to)) else {
            return false;
        };
        if to == self.me || !matches!(self.broadcast.role(), Role::Leader { .. }) {
            return false;
        }
        election.hand_over(now, &state, to);
        self.pump(now, sink);
        true
    }

    /// Resumes replication to `to`, whose link has room again after refusing messages.
    pub fn writable(&mut self, now: Instant, to: NodeId, sink: &mut Sink) {
        self.broadcast.dropped(now, to);
        self.pump(now, sink);
    }

    /// Handles a snapshot transfer message. Returns false if the sender is not in the group. Any node that knows the
    /// snapshot's ID may pull, because only the leader knows the learners.
    pub fn on_bulk(&mut self, now: Instant, from: NodeId, message: PeerMessage, sink: &mut Sink) -> bool {
        let asks = matches!(message, PeerMessage::SnapshotPull { .. });
        if !asks && !self.takes_part(from) {
            return false;
        }
        self.transfer.on_message(now, from, self.id, message, &mut self.broadcast, sink);
        self.pump(now, sink);
        true
    }

    /// The node with the oldest pending request for a snapshot piece.
    pub fn next_puller(&self) -> Option<NodeId> {
        self.transfer.next_puller()
    }

    /// Sends a snapshot piece of about `limit` bytes to [`Self::next_puller`], and returns its size.
    pub fn give_piece(&mut self, now: Instant, limit: usize, sink: &mut Sink) -> u64 {
        let given = self.transfer.give(now, self.id, limit, &self.machine, &mut self.broadcast, sink);
        self.pump(now, sink);
        given
    }

    /// Whether [`Self::take_piece`] has something to do.
    pub fn has_pieces(&self) -> bool {
        self.transfer.has_work()
    }

    /// Restores one received snapshot piece, or frees part of a replaced state. Takes less than a millisecond.
    pub fn take_piece(&mut self, now: Instant, sink: &mut Sink) {
        self.transfer.take_in(now, &mut self.broadcast, sink);
        self.pump(now, sink);
    }

    #[cfg(test)]
    pub(crate) fn append_unchecked(&mut self, body: &[u8]) {
        self.broadcast.propose(Entry { kind: EntryKind::Command, body }).unwrap();
    }

    /// Consumes the replica and returns its data, for the caller to free incrementally.
    pub fn into_remains(mut self) -> Vec<Remains> {
        self.transfer.bury(self.machine);
        self.transfer.into_remains()
    }
}

/// The first view of a group.
pub fn first_view(group: GroupId, replicas: Vec<NodeId>, slots: Option<SlotRange>) -> ViewStart {
    let (history, view) = (HistoryId(0), ViewId(0));
    ViewStart { group, history, view, replicas, start: LogIndex::ZERO, chain: digest::EMPTY, slots }
}
