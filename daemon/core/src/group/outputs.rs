//! Routes the outputs of election and replication to the other components, and applies decided entries.

use bytes::Bytes;
use haystack_wire::Instant;
use haystack_wire::codec::decode_whole;
use haystack_wire::ids::{GroupId, LogIndex, NodeId};
use haystack_wire::message::broadcast::{Entry, EntryKind};
use haystack_wire::message::client::{Outcome, Refusal};
use haystack_wire::message::data::unstamp;
use haystack_wire::message::election::GroupHeartbeat;
use haystack_wire::message::{PeerMessage, SnapshotId};

use super::blocked::{Waiter, Work};
use super::clock::Clock;
use super::machine::Machine;
use super::proposals::Proposal;
use super::resolver::Resolver;
use super::{Group, Out, Sink, Trouble};
use crate::directory::machine::{DirectoryCommand, Rejection};
use crate::mutation::mutated;
use crate::store::FrozenId;
use crate::{broadcast, election};

impl Group {
    /// Processes election and replication outputs until none is left.
    pub(super) fn pump(&mut self, now: Instant, sink: &mut Sink) {
        loop {
            if let Some(output) = self.election.as_mut().and_then(election::Election::poll_output) {
                self.on_election(now, output, sink);
            } else if let Some(output) = self.broadcast.poll_output() {
                self.on_broadcast_output(now, output, sink);
            } else {
                break;
            }
        }
        self.propose_initial_map();
    }

    fn on_election(&mut self, now: Instant, output: election::Output, sink: &mut Sink) {
        match output {
            election::Output::Send { to, body, urgent } => {
                let heartbeat = GroupHeartbeat { group: self.id, view: self.view(), body };
                sink.push_back(Out::Heartbeat { to, heartbeat, urgent });
            }
            election::Output::Lead { ballot } => self.broadcast.lead(now, ballot),
            election::Output::Lend { to, length } => self.broadcast.lend(to, length),
            election::Output::GivenBack { ballot } => self.broadcast.give_back(now, ballot),
            election::Output::StepDown => self.broadcast.step_down(now),
            election::Output::Confirmed { nonce } => {
                if let Some(asked) = self.reads.confirmed(nonce) {
                    self.serve(now, asked, sink);
                }
            }
            election::Output::Observed { from, seen } => {
                let seen = broadcast::Observed {
                    promised: seen.promised,
                    accepted_round: seen.accepted_round,
                    len: seen.len,
                    decided: seen.decided,
                };
                self.broadcast.observe(now, from, seen);
            }
            election::Output::Trust { leader } => {
                if leader != self.leader {
                    self.leader = leader;
                    self.heir = None;
                    sink.push_back(Out::Leader(self.id, leader));
                }
            }
        }
        if self.leader.is_some() {
            self.leader_heard = now;
        }
    }

    fn on_broadcast_output(&mut self, now: Instant, output: broadcast::Output, sink: &mut Sink) {
        match output {
            broadcast::Output::Send { to, message } => {
                let message = PeerMessage::Broadcast { group: self.id, view: self.view(), message };
                sink.push_back(Out::Broadcast { to, message });
            }
            broadcast::Output::Decided { upto } => self.apply(now, upto, sink),
            broadcast::Output::Contradicted => {
                let index = self.broadcast.decided();
                sink.push_back(Out::Trouble { group: self.id, index, trouble: Trouble::Contradicted });
                self.retire(Some((self.began(), None)), sink);
            }
            broadcast::Output::Freeze => self.freeze(now, sink),
            broadcast::Output::Thaw { snapshot } => self.transfer.giving().thaw(snapshot, &mut self.machine),
            broadcast::Output::Fetch { from, snapshot } => {
                if self.fetch(now, from, snapshot, sink) {
                    self.broadcast.snapshot_fetched(now, snapshot);
                }
            }
            broadcast::Output::Install { snapshot } => {
                self.transfer.install(snapshot, &mut self.machine);
                self.clock = Clock::new(now, self.store());
                if self.map().is_some() {
                    sink.push_back(Out::Map);
                }
            }
            broadcast::Output::Role(_) => {
                // A later leader may still decide the pending proposals, so they must not be reported as failed: their
                // clients retry with the same sequence number. Reads have no effect and can be refused.
                for waiting in self.proposals.reset() {
                    if mutated!(self, AppendedToldFailed) {
                        self.refuse(waiting.reply_to, waiting.id, Refusal::NotLeader, sink);
                    }
                }
                self.initial_map_proposed = false;
                self.clock.handle_role_change();
                self.backups.iter_mut().for_each(|backups| backups.handle_role_change());
                self.resolver = Resolver::default();
                self.refuse_waiting(&Refusal::NotLeader, sink);
            }
        }
    }

    /// Fetches a snapshot from `from`, and from the other voters, which may have frozen the same one.
    fn fetch(&mut self, now: Instant, from: NodeId, snapshot: SnapshotId, sink: &mut Sink) -> bool {
        let partition = self.id != GroupId::DIRECTORY;
        let others = self.replicas().iter().copied().filter(|node| partition && *node != self.me);
        let others: Vec<NodeId> = others.collect();
        self.transfer.fetch(now, &self.shape, from, &others, snapshot, sink)
    }

    fn freeze(&mut self, now: Instant, sink: &mut Sink) {
        let index = self.broadcast.freezable();
        let Some(chain) = self.broadcast.chain(index) else { return };
        // Reuse the previous leader's snapshot, so that learners keep the pieces they already have.
        let known = self.transfer.giving().helps();
        if let Some(snapshot) =
            known.filter(|known| (self.broadcast.compacted()..=index).contains(&known.index))
            && self.machine.is_frozen(snapshot)
        {
            self.transfer.giving().frozen(snapshot);
            return self.broadcast.snapshot_frozen(now, snapshot);
        }
        self.transfer.giving().stop_helping(&mut self.machine);
        let FrozenId { index: frozen, digest } = self.machine.freeze(index);
        assert!(frozen == index, "the broadcast lets one frozen state go before it asks for another");
        let snapshot = SnapshotId { index, digest, chain };
        self.transfer.giving().frozen(snapshot);
        if self.leads() && self.id != GroupId::DIRECTORY {
            // Followers rarely have applied beyond `index` yet, so most can freeze the same state.
            let to = self.replicas().iter().copied().filter(|node| *node != self.me).collect();
            let message = PeerMessage::SnapshotShare { group: self.id, snapshot };
            sink.push_back(Out::Broadcast { to, message });
        }
        self.broadcast.snapshot_frozen(now, snapshot);
    }

    /// Handles the leader's request to freeze the same snapshot and help serve it. Returns false if `from` is no voter.
    pub fn on_share(&mut self, now: Instant, from: NodeId, snapshot: SnapshotId) -> bool {
        let known = self.replicas().contains(&from);
        if known && !self.leads() {
            let applied = self.broadcast.applied();
            self.transfer.giving().share(now, snapshot, applied, &mut self.machine);
        }
        known
    }

    pub(super) fn apply(&mut self, now: Instant, upto: LogIndex, sink: &mut Sink) {
        let mut index = self.broadcast.applied();
        let mut prefetched = index;
        while index < upto && !self.halted {
            if index == prefetched {
                prefetched = self.prefetch_entries(index, upto);
            }
            self.audit_at(index, sink);
            if self.transfer.giving().awaits(index) {
                self.transfer.giving().come_by(now, index, &mut self.machine);
            }
            let Some(entry) = self.broadcast.entry(index) else {
                unreachable!("decided entries stay until they are applied");
            };
            match (entry.kind, &mut self.machine) {
                (EntryKind::Command, Machine::Data(store)) => {
                    let outcome = store.apply(index, entry.body);
                    if matches!(outcome, Outcome::Refused(Refusal::Malformed)) {
                        self.halt(now, index, sink);
                        break;
                    }
                    if unstamp(entry.body).is_some() {
                        self.handle_stamp_applied(now, index);
                    }
                    self.show_applied(index, sink);
                    self.answer(now, index, outcome, sink);
                }
                (EntryKind::Command, Machine::Directory { machine, .. }) => {
                    let body = entry.copied().body;
                    let effect = machine.execute(&body);
                    if effect.verdict == Err(Rejection::Unreadable) {
                        self.halt(now, index, sink);
                        break;
                    }
                    self.show_applied(index, sink);
                    sink.extend(effect.map.then_some(Out::Map));
                    sink.push_back(Out::Directory { index, body, effect });
                }
                (EntryKind::StopSign, _) => {
                    self.show_applied(index, sink);
                    // This replica is catching up across an earlier view's stop-sign, and must perform its split too.
                    if index < self.broadcast.view_start()
                        && let Ok(sign) = decode_whole(&entry.copied().body, "stop-sign")
                    {
                        self.divide(index, &sign, sink);
                    }
                }
            }
            index += 1;
        }
        self.audit_at(index, sink);
        self.transfer.giving().come_by(now, index, &mut self.machine);
        self.broadcast.share(self.transfer.giving().helps().map(|snapshot| snapshot.index));
        self.broadcast.applied_to(index);
    }

    /// Leaders append only commands that they can decode, so this one is from a newer release. Skipping it would diverge.
    fn halt(&mut self, now: Instant, index: LogIndex, sink: &mut Sink) {
        (self.halted, self.may_lead) = (true, false);
        self.broadcast.step_down(now);
        sink.push_back(Out::Trouble { group: self.id, index, trouble: Trouble::UnknownCommand });
    }

    /// Reports the entry just applied and the resulting digest, if `Config::observe` is set.
    fn show_applied(&self, index: LogIndex, sink: &mut Sink) {
        if self.observe
            && let Some(Entry { kind, body }) = self.broadcast.entry(index).map(Entry::copied)
        {
            let (chain, digest) =
                (self.broadcast.chain(index + 1).unwrap_or_default(), self.machine.digest());
            sink.push_back(Out::Applied { group: self.id, index, kind, chain, digest, body });
        }
    }

    /// Replies to the client whose command was applied at `index`.
    fn answer(&mut self, now: Instant, index: LogIndex, outcome: Outcome, sink: &mut Sink) {
        let Some(Proposal { reply_to, id, .. }) = self.proposals.complete(index) else { return };
        // A key was locked after the command was admitted. The entry had no effect, so the command waits like any other.
        if matches!(outcome, Outcome::Refused(Refusal::Overloaded))
            && let Some(Entry { body, .. }) = self.broadcast.entry(index)
        {
            let command = Bytes::copy_from_slice(unstamp(body).map_or(body, |(_, command)| command));
            return self.block(
                now,
                Waiter { reply_to, id, work: Work::Command(command), obstacle: None },
                sink,
            );
        }
        self.reply(reply_to, id, outcome, sink);
    }

    /// As directory leader, proposes the first map once all inherited entries are decided and none contained a map.
    pub(super) fn propose_initial_map(&mut self) {
        let Some((map, mode)) = self.initial_map.as_deref() else { return };
        if self.map().is_some() {
            self.initial_map = None;
            return;
        }
        let settled = self.broadcast.read_floor().is_some_and(|floor| self.broadcast.decided() >= floor);
        if self.leads() && settled && !self.initial_map_proposed {
            let body = DirectoryCommand::found(map.clone(), *mode).to_bytes();
            self.initial_map_proposed =
                self.broadcast.propose(Entry { kind: EntryKind::Command, body }).is_ok();
        }
    }
}
