//! The real [`Broadcast`], with a driver, a state machine and a disk. A violated property is a panic, like the product's own
//! assertions.

use std::time::Duration;

use haystack_broadcast::paxos::{
    Broadcast, Config, Counters, ENTRY_OVERHEAD, Limits, Observed, Output, Role, Vote,
};
use haystack_instrument::mutation::{Mutations, mutated};
use haystack_wire::Instant;
use haystack_wire::ids::LogIndex;
use haystack_wire::message::SnapshotId;
use haystack_wire::message::broadcast::BroadcastMessage;

use crate::bounds::{Bounds, Feature, Node, node_of};
use crate::disk::Disk;
use crate::entries;
use crate::fingerprint::fingerprint;
use crate::packet::{Body, Packet, Packets};
use crate::reads::Reads;
use crate::rules::{self, Before};
use crate::step::{Effects, Input};

/// Time stands still, or no state would ever recur. Timers fire as inputs instead.
const NOW: Instant = Instant::ZERO;

pub(crate) struct Replica<'a> {
    bounds: &'a Bounds,
    mutations: Mutations,
    node: Node,
    core: Broadcast,
    /// The applied entries.
    state: Vec<u8>,
    disk: Option<Disk>,
    reads: Reads<'a>,
    fetching: Option<SnapshotId>,
    has_stalled: bool,
    is_in_next_view: bool,
}

fn limits(bounds: &Bounds) -> Limits {
    let mut limits = Limits {
        announce: Duration::ZERO,
        announce_busy: Duration::ZERO,
        announce_batch: 0,
        ..Limits::default()
    };
    // Without backoff, a timer that has fired leaves fewer traces in the state.
    limits.retry_max = limits.retry_min;
    if !bounds.has(Feature::Batches) {
        limits.chunk = ENTRY_OVERHEAD + 1;
    }
    if bounds.has(Feature::Stalls) {
        limits.stall = Duration::ZERO;
    }
    if bounds.has(Feature::Snapshots) {
        limits.tail_min = 0;
        limits.tail_lagging = 0;
    }
    limits
}

fn start(bounds: &Bounds, mutations: Mutations, node: Node) -> Broadcast {
    let config = Config::new(bounds.id(node), bounds.ids(0..bounds.voters()));
    Broadcast::new(Config { limits: limits(bounds), mutations, ..config }, NOW)
}

impl<'a> Replica<'a> {
    pub(crate) fn new(bounds: &'a Bounds, mutations: Mutations, node: Node) -> Self {
        Self {
            bounds,
            mutations,
            node,
            core: start(bounds, mutations, node),
            state: Vec::new(),
            disk: bounds.is_durable().then(Disk::default),
            reads: Reads::new(bounds, mutations, node),
            fetching: None,
            has_stalled: false,
            is_in_next_view: false,
        }
    }

    pub(crate) fn fingerprint(&self) -> u128 {
        let Self {
            bounds: _,
            mutations: _,
            node: _,
            core,
            state,
            disk,
            reads,
            fetching,
            has_stalled,
            is_in_next_view,
        } = self;
        fingerprint(&(core, state, disk, reads.state(), fetching, has_stalled, is_in_next_view))
    }

    pub(crate) const fn counters(&self) -> &Counters {
        self.core.counters()
    }

    /// The number of the lowest ballot that this replica may still take part in, even after a restart.
    pub(crate) fn floor(&self) -> u8 {
        let view = self.bounds.next_view.as_ref().filter(|_| self.is_in_next_view);
        view.map_or(0, |view| view.first_ballot).max(self.stored_vote().promised.n as u8)
    }

    fn stored_vote(&self) -> Vote {
        self.disk.as_ref().map_or(self.core.vote(), Disk::vote)
    }

    /// The possible inputs other than deliveries. The broadcast itself must refuse a used ballot or a late proposal.
    pub(crate) fn inputs(&self) -> Vec<Input> {
        let bounds = self.bounds;
        let role = self.core.role();
        let mut inputs = Vec::new();
        for (number, campaign) in bounds.campaigns() {
            if campaign.leader != self.node || bounds.is_in_next_view(number) != self.is_in_next_view {
                continue;
            }
            inputs.push(Input::Lead(number));
            if role == (Role::Leader { ballot: bounds.ballot(number), ready: true }) {
                let mut log = self.state.clone();
                log.extend(entries::read(&self.core, self.state.len(), self.core.len()));
                let next = campaign.entries.iter().find(|entry| !log.contains(entry));
                inputs.extend(next.copied().map(Input::Propose));
            }
        }
        if let Role::Leader { ready, .. } = role {
            inputs.push(Input::Nack);
            let is_pulling = !ready && self.core.poll_timeout() == Some(NOW);
            if bounds.has(Feature::Stalls) && is_pulling && !self.has_stalled {
                inputs.push(Input::Stall);
            }
        }
        if bounds.has(Feature::Retransmissions) && self.core.promised().n > 0 {
            inputs.extend(self.others().map(Input::Retransmit));
        }
        if let Some(disk) = &self.disk {
            inputs.push(Input::Restart);
            if disk.is_syncing() {
                inputs.push(Input::EndSync);
            } else if disk.is_behind(&self.core) {
                inputs.push(if bounds.has(Feature::SlowDisks) { Input::BeginSync } else { Input::Sync });
            }
        }
        if self.fetching.is_some() {
            inputs.push(Input::Fetched);
            inputs.extend(bounds.has(Feature::Emptying).then_some(Input::FreeState));
        }
        inputs
    }

    /// Runs one loop iteration of the daemon, with one input.
    pub(crate) fn step(&mut self, input: Input, packets: &Packets) -> Effects {
        let floor = self.floor();
        let was_in_next_view = self.is_in_next_view;
        let before = Before::new(&self.core);
        let mut effects = Effects::default();
        self.handle(input, packets, &mut effects);
        self.flush(&mut effects);
        self.reads.settle(&self.core);
        self.announce(&mut effects);
        assert!(self.floor() >= floor, "the promise has fallen from ballot {floor} to {}", self.floor());
        let decided = self.core.decided();
        assert!(decided.0 == self.state.len() as u64, "the decided index differs from the applied entries");
        assert!(self.core.chain(decided) == Some(entries::chain(&self.state)), "a decided entry has changed");
        if !self.bounds.has(Feature::OutcomesOnly) {
            effects.sent.iter().for_each(|packet| rules::check_sent(packet, self.stored_vote()));
            rules::check_own_copy(&self.core, self.bounds.id(self.node), self.stored_vote());
            match input {
                _ if input == Input::Restart || self.is_in_next_view != was_in_next_view => {}
                Input::Deliver(packet) => before.check_step(&self.core, Some(&packets[packet])),
                _ => before.check_step(&self.core, None),
            }
        }
        effects
    }

    /// Sends the packets that follow from the state alone.
    pub(crate) fn announce(&self, effects: &mut Effects) {
        self.send_heartbeats(effects);
        self.close_view(effects);
    }

    fn others(&self) -> impl Iterator<Item = Node> {
        (0..self.bounds.nodes()).filter(|other| *other != self.node)
    }

    fn handle(&mut self, input: Input, packets: &Packets, effects: &mut Effects) {
        let bounds = self.bounds;
        match input {
            Input::Deliver(packet) => self.receive(&packets[packet], effects),
            Input::Lead(number) => self.core.lead(NOW, bounds.ballot(number)),
            Input::Propose(value) => _ = self.core.propose(entries::entry(value)),
            Input::Nack => {
                // The receiver only requires the sender to be in its view, so all others send it.
                for from in bounds.ids(self.others()) {
                    let nack = BroadcastMessage::Nack { promised: bounds.ballot(bounds.ballots() + 1) };
                    self.core.handle_message(NOW, from, nack);
                }
            }
            Input::Stall => {
                self.has_stalled = true;
                self.core.handle_timeout(NOW);
            }
            Input::Retransmit(peer) => self.core.dropped(NOW, bounds.id(peer)),
            Input::Sync => {
                self.begin_sync();
                self.end_sync();
            }
            Input::BeginSync => self.begin_sync(),
            Input::EndSync => self.end_sync(),
            Input::Restart => self.restart(effects),
            Input::Fetched => {
                let snapshot = self.fetching.take().expect("a fetch is running");
                self.core.snapshot_fetched(NOW, snapshot);
            }
            // The model keeps `state`, and checks that it is not used until a snapshot has replaced it.
            Input::FreeState => _ = self.core.free_state(NOW, self.fetching.expect("a fetch is running")),
        }
    }

    fn receive(&mut self, packet: &Packet, effects: &mut Effects) {
        // The daemon passes on only the messages of the replica's own view.
        if packet.ballot().is_some_and(|ballot| self.bounds.is_in_next_view(ballot) != self.is_in_next_view) {
            return;
        }
        let sender = || self.bounds.id(packet.from);
        match &packet.body {
            Body::Broadcast(message) => self.core.handle_message(NOW, sender(), message.clone()),
            Body::Heartbeat(seen) => self.core.observe(NOW, sender(), *seen),
            Body::Begun { start, chain } => self.enter_view(*start, *chain),
            Body::Read(message) => self.reads.handle(&self.core, packet.from, *message, effects),
            Body::Decision(log) => self.reads.begin(&self.core, log.len() as u64, effects),
        }
    }

    fn begin_sync(&mut self) {
        self.disk.as_mut().expect("a durable replica").begin_sync(&mut self.core, &self.state);
    }

    fn end_sync(&mut self) {
        let vote = self.disk.as_mut().expect("a durable replica").end_sync();
        self.core.handle_synced(NOW, vote);
    }

    fn restart(&mut self, effects: &mut Effects) {
        let (state, stored) = self.disk.as_mut().expect("a durable replica").recover();
        if stored.vote().len < self.core.len() {
            effects.events.push("restart loses entries");
        }
        if stored.vote().len > LogIndex::ZERO {
            effects.events.push("restart keeps entries");
        }
        self.core = start(self.bounds, self.mutations, self.node);
        self.core.resume(stored);
        self.state = state;
        self.fetching = None;
    }

    /// Flushes and handles the outputs, until there are no more.
    fn flush(&mut self, effects: &mut Effects) {
        loop {
            self.core.flush(NOW);
            if self.core.read_floor().is_some() {
                self.core.set_learners(NOW, &self.bounds.ids(self.bounds.voters()..self.bounds.nodes()));
                // A leader announces decisions at once. The network can still delay or lose the announcement.
                self.core.handle_timeout(NOW);
                self.core.flush(NOW);
            }
            if !self.core.has_output() {
                return;
            }
            while let Some(output) = self.core.poll_output() {
                self.perform(output, effects);
            }
        }
    }

    fn perform(&mut self, output: Output, effects: &mut Effects) {
        match output {
            // See `Input::Nack`.
            Output::Send { message: BroadcastMessage::Nack { .. }, .. } => {}
            Output::Send { to, message } => {
                let packet = |to| Packet { from: self.node, to, body: Body::Broadcast(message.clone()) };
                effects.sent.extend(to.into_iter().map(node_of).map(packet));
            }
            Output::Decided { upto } => {
                assert!(!self.core.is_emptied(), "entries are applied to a state that was freed");
                let decided: Vec<u8> = entries::read(&self.core, self.state.len(), upto).collect();
                decided.into_iter().for_each(|entry| self.apply(entry, effects));
                self.core.applied_to(upto);
            }
            Output::Freeze => {
                assert!(!self.core.is_emptied(), "a state that was freed is frozen");
                let snapshot = entries::snapshot(&self.state[..self.core.freezable().0 as usize]);
                self.core.snapshot_frozen(NOW, snapshot);
            }
            Output::Fetch { snapshot, .. } => self.fetching = Some(snapshot),
            Output::Install { snapshot } => {
                self.state.clear();
                entries::restore(snapshot).into_iter().for_each(|entry| self.apply(entry, effects));
            }
            Output::Contradicted => {
                panic!("a later ballot's log lacks entries that this replica has decided")
            }
            // A fetch may complete after its snapshot is thawed, since the last chunk may be in flight.
            Output::Thaw { .. } | Output::Role(_) => {}
        }
    }

    /// Applies a decided entry, and checks the properties that concern one log.
    fn apply(&mut self, entry: u8, effects: &mut Effects) {
        let shown = char::from(entry);
        let Some(ballot) = self.bounds.proposer(entry) else {
            panic!("validity: {shown} was never proposed")
        };
        assert!(!self.state.contains(&entry), "validity: {shown} is decided twice");
        let is_stopped = self.state.iter().copied().any(entries::is_stop_sign);
        if self.bounds.is_in_next_view(ballot) {
            assert!(is_stopped, "{shown} of the next view is decided without a stop-sign before it");
        } else {
            assert!(!is_stopped, "{shown} is decided after its view's stop-sign");
        }
        self.state.push(entry);
        effects.sent.push(Packet::decision(&self.state));
    }

    /// Reports every state of a ballot's owner. The heartbeats of other replicas only time retransmissions.
    fn send_heartbeats(&self, effects: &mut Effects) {
        let vote = self.core.vote();
        if !self.bounds.has(Feature::Heartbeats) || vote.promised.node != self.bounds.id(self.node) {
            return;
        }
        let seen = Observed {
            promised: vote.promised,
            accepted_round: vote.accepted_round,
            len: vote.len,
            decided: self.core.decided(),
        };
        effects.sent.extend(self.others().map(|to| Packet {
            from: self.node,
            to,
            body: Body::Heartbeat(seen),
        }));
    }

    /// Announces the next view by the rule of `haystack-core` (docs/internals/consensus.md#reconfiguration).
    fn close_view(&self, effects: &mut Effects) {
        let Some(view) = &self.bounds.next_view else { return };
        let Some(stop) = self.core.stop_index().filter(|_| self.core.read_floor().is_some()) else { return };
        let has_log = |node: &&Node| self.core.accepted_by(self.bounds.id(**node)) > Some(stop);
        let is_copied = view.voters.iter().filter(has_log).count() * 2 > view.voters.len();
        let is_decided = self.core.decided() > stop || mutated!(self, ClosedUndecided);
        if is_decided && (is_copied || mutated!(self, LeadWithoutState)) {
            let start = stop + 1;
            let chain = self.core.chain(start).expect("the log ends in the stop-sign");
            let begun = |to: &Node| Packet { from: self.node, to: *to, body: Body::Begun { start, chain } };
            effects.sent.extend(view.voters.iter().map(begun));
        }
    }

    fn enter_view(&mut self, start: LogIndex, chain: u64) {
        let Some(view) = self.bounds.next_view.as_ref().filter(|_| !self.is_in_next_view) else { return };
        let has_log = self.core.chain(start) == Some(chain);
        self.core.enter(NOW, &self.bounds.ids(view.voters.iter().copied()), start, chain);
        self.is_in_next_view = true;
        // The view was closed on the strength of such copies, and the departing replicas have discarded theirs.
        assert!(!has_log || self.core.len() >= start, "entering the view has dropped decided entries");
    }
}
