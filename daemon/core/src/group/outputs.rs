//! Routes the outputs of election and replication to the other components, and applies decided entries.

use haystack_wire::Instant;
use haystack_wire::codec::decode_whole;
use haystack_wire::ids::{GroupId, LogIndex, NodeId};
use haystack_wire::message::broadcast::{BroadcastMessage, Entry, EntryKind};
use haystack_wire::message::client::{Outcome, Refusal};
use haystack_wire::message::data::unstamp;
use haystack_wire::message::{PeerMessage, SnapshotId};

use super::clock::Clock;
use super::context::Context;
use super::prefetch::prefetch_entries;
use super::replica::Applying;
use super::{Applied, Group, Machine, Out, Sink, Trouble};
use crate::broadcast;
use crate::directory::machine::{DirectoryCommand, Rejection};

/// A follower applies at most this many entries at once. Only a long Sync decides more.
pub(super) const APPLIED_MAX: u64 = 32 * 1024;
/// A follower also pauses once the entries have changed this many rows, since one entry can change thousands.
const APPLIED_ROWS_MAX: u64 = 32 * 1024;

impl Group {
    /// Like [`Self::pump`], but applies every decided entry, however long that takes.
    pub(super) fn pump_without_pause(&mut self, now: Instant, sink: &mut Sink) {
        let was_paused = std::mem::replace(&mut self.replica.applying, Applying::Forced) == Applying::Paused;
        self.pump(now, sink);
        if was_paused {
            self.apply(now, self.replica.broadcast.decided(), sink);
        }
        self.replica.applying = Applying::Current;
    }

    /// Continues to apply decided entries after a pause. No snapshot may be waiting for its installation.
    pub(super) fn resume_applying(&mut self, now: Instant, sink: &mut Sink) {
        if self.replica.applying == Applying::Paused {
            self.replica.applying = Applying::Current;
            self.apply(now, self.replica.broadcast.decided(), sink);
        }
    }

    /// Pauses applying if that is allowed, and returns whether it is. A leader serves from its state, so it never pauses.
    #[cold]
    fn pause_applying(&mut self, now: Instant) -> bool {
        let may_pause = self.replica.applying != Applying::Forced
            && matches!(self.replica.broadcast.role(), broadcast::Role::Follower { .. });
        if may_pause {
            self.replica.applying = Applying::Paused;
            self.splitter.wake(now);
        }
        may_pause
    }

    /// Processes election and replication outputs until none is left.
    #[inline]
    pub(super) fn pump(&mut self, now: Instant, sink: &mut Sink) {
        if self.replica.has_output() {
            self.route_outputs(now, sink);
        }
        if self.initial_map.is_some() {
            self.propose_initial_map();
        }
    }

    #[inline(never)]
    fn route_outputs(&mut self, now: Instant, sink: &mut Sink) {
        loop {
            if let Some(output) = self.replica.poll_election() {
                if let Some(nonce) = self.replica.on_election(now, output, sink) {
                    self.with_requests(now, sink, |requests, cx| requests.on_confirmed(cx, nonce));
                }
            } else if let Some(output) = self.replica.broadcast.poll_output() {
                self.on_broadcast_output(now, output, sink);
            } else {
                break;
            }
        }
        Clock::begin_without_origin(&mut self.replica);
    }

    fn on_broadcast_output(&mut self, now: Instant, output: broadcast::Output, sink: &mut Sink) {
        match output {
            broadcast::Output::Send { to, message } => {
                // The recipient of these may get time stamps late.
                if matches!(message, BroadcastMessage::Promise { .. } | BroadcastMessage::Sync { .. })
                    && let Some(message) = self.stamp_age(now)
                {
                    sink.push_back(Out::Broadcast { to: to.clone(), message });
                }
                let message = PeerMessage::Broadcast { group: self.id(), view: self.view(), message };
                sink.push_back(Out::Broadcast { to, message });
            }
            broadcast::Output::Decided { .. } if self.replica.applying == Applying::Paused => {}
            broadcast::Output::Decided { upto } => self.apply(now, upto, sink),
            broadcast::Output::Contradicted => {
                let index = self.replica.broadcast.decided();
                sink.push_back(Out::Trouble { group: self.id(), index, trouble: Trouble::Contradicted });
                self.retire(Some((self.began(), None)), sink);
            }
            broadcast::Output::Freeze => self.transfer.freeze(now, &mut self.replica, sink),
            broadcast::Output::Thaw { snapshot } => {
                self.transfer.serving.thaw(snapshot, &mut self.replica.machine)
            }
            broadcast::Output::Fetch { from, snapshot } => {
                if self.fetch(now, from, snapshot, sink) {
                    self.replica.broadcast.snapshot_fetched(now, snapshot);
                }
            }
            broadcast::Output::Install { snapshot } => {
                self.transfer.install(snapshot, &mut self.replica.machine);
                self.emptied = None;
                self.clock.restart(now, &self.replica);
                if self.map().is_some() {
                    sink.push_back(Out::Map);
                }
            }
            broadcast::Output::Role(role) => {
                if matches!(role, broadcast::Role::Leader { .. }) {
                    self.resume_applying(now, sink);
                }
                self.requests.handle_role_change(&self.replica, sink);
                self.initial_map_proposed = false;
                self.clock.handle_role_change(&mut self.replica);
                self.evictor = None;
                self.backups.iter_mut().for_each(|backups| backups.handle_role_change());
                (self.resolver, self.large) = Default::default();
            }
        }
    }

    /// Fetches `snapshot` from the peer `from`, and also from any other voters that have frozen it.
    #[cold]
    fn fetch(&mut self, now: Instant, from: NodeId, snapshot: SnapshotId, sink: &mut Sink) -> bool {
        let others = if self.id() == GroupId::DIRECTORY { Vec::new() } else { self.replica.peers() };
        self.transfer.fetch(now, &self.shape, from, &others, snapshot, sink)
    }

    #[inline(never)]
    pub(super) fn apply(&mut self, now: Instant, upto: LogIndex, sink: &mut Sink) {
        let mut index = self.replica.broadcast.applied();
        let mut prefetched = index;
        let mut pause_at = index + APPLIED_MAX;
        let rows_end = self.store().map_or(0, |store| store.stats().rows_changed) + APPLIED_ROWS_MAX;
        while index < upto && !self.is_halted() {
            let awaits_split = index < self.replica.broadcast.view_start()
                && self
                    .replica
                    .split_at(index)
                    .is_some_and(|split| !self.splitter.is_prepared(&self.replica, split));
            if (awaits_split || index == pause_at) && self.pause_applying(now) {
                break;
            }
            if index == prefetched {
                prefetched = prefetch_entries(&self.replica, index, upto);
            }
            if self.audit.audit_at(&self.replica, index, sink) {
                self.retire_diverged(sink);
            }
            if self.transfer.serving.awaits(index) {
                self.transfer.serving.freeze_if_due(now, index, &mut self.replica.machine);
            }
            let Some(entry) = self.replica.broadcast.entry(index) else {
                unreachable!("decided entries stay until they are applied");
            };
            match (entry.kind, &mut self.replica.machine) {
                (EntryKind::Command, Machine::Data(store)) => {
                    let outcome = match self.replica.broadcast.long_body(index, entry.body) {
                        Some(body) => store.apply_long(index, &body),
                        None => store.apply(index, entry.body),
                    };
                    if store.stats().rows_changed >= rows_end {
                        pause_at = index + 1;
                    }
                    if matches!(outcome, Outcome::Refused(Refusal::Malformed)) {
                        self.replica.halt(now, index, sink);
                        break;
                    }
                    if unstamp(entry.body).is_some() {
                        self.clock.handle_stamp_applied(now, &self.replica, index);
                    }
                    self.show_applied(index, sink);
                    let cx = &mut Context { now, replica: &mut self.replica, clock: &mut self.clock, sink };
                    self.requests.answer(cx, index, outcome);
                }
                (EntryKind::Command, Machine::Directory { machine, .. }) => {
                    let body = entry.copied().body;
                    let effect = machine.execute(&body);
                    if effect.verdict == Err(Rejection::Unreadable) {
                        self.replica.halt(now, index, sink);
                        break;
                    }
                    self.show_applied(index, sink);
                    sink.extend(effect.map.then_some(Out::Map));
                    sink.push_back(Out::Directory { index, body, effect });
                }
                (EntryKind::StopSign, _) => {
                    self.show_applied(index, sink);
                    // This replica is catching up across an earlier view's stop-sign, and must perform its split too.
                    if index < self.replica.broadcast.view_start()
                        && let Ok(sign) = decode_whole(&entry.copied().body, "stop-sign")
                    {
                        self.split(index, &sign, sink);
                    }
                }
            }
            index += 1;
        }
        if self.audit.audit_at(&self.replica, index, sink) {
            self.retire_diverged(sink);
        }
        self.transfer.serving.freeze_if_due(now, index, &mut self.replica.machine);
        self.replica.broadcast.share(self.transfer.serving.helps().map(|snapshot| snapshot.index));
        self.replica.broadcast.applied_to(index);
    }

    /// Reports the entry just applied and the resulting digest, if `Config::observe` is set.
    fn show_applied(&self, index: LogIndex, sink: &mut Sink) {
        if self.observe
            && let Some(Entry { kind, body }) = self.replica.broadcast.entry(index).map(Entry::copied)
        {
            let chain = self.replica.broadcast.chain(index + 1).unwrap_or_default();
            let digest = self.replica.machine.digest();
            let large_locks = self.store().map(|store| store.large_commits().locks()).unwrap_or_default();
            let locked_deadlines = self.store().into_iter().flat_map(|store| {
                large_locks.keys().flat_map(|key| {
                    store.fields().deadlines(key).map(|(deadline, subkey)| ((key.clone(), subkey), deadline))
                })
            });
            let locked_deadlines = locked_deadlines.collect();
            let entry = Applied { index, kind, chain, digest, body, large_locks, locked_deadlines };
            sink.push_back(Out::Applied(self.id(), entry));
        }
    }

    /// As directory leader, proposes the first map once all entries of earlier leaders are decided, unless they
    /// contained a map.
    #[cold]
    pub(super) fn propose_initial_map(&mut self) {
        let Some((map, mode)) = self.initial_map.as_deref() else { return };
        if self.map().is_some() {
            self.initial_map = None;
            return;
        }
        let log = &self.replica.broadcast;
        let settled = log.read_floor().is_some_and(|floor| log.decided() >= floor);
        if self.leads() && settled && !self.initial_map_proposed {
            let body = DirectoryCommand::found(map.clone(), *mode).to_bytes();
            self.initial_map_proposed =
                self.replica.broadcast.propose(Entry { kind: EntryKind::Command, body }).is_ok();
        }
    }
}
