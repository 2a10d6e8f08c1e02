//! Passes requests, messages and timeouts to the components that handle them.

use std::time::Duration;

use bytes::Bytes;
use haystack_wire::Instant;
use haystack_wire::codec::decode_whole;
use haystack_wire::ids::{LogIndex, NodeId, SessionId, ViewId};
use haystack_wire::keys::Rights;
use haystack_wire::level::Level;
use haystack_wire::message::backup::{BackupRequest, Loss, Step};
use haystack_wire::message::broadcast::{BroadcastMessage, Entry, EntryKind};
use haystack_wire::message::client::{Outcome, Refusal, Request, RequestBody};
use haystack_wire::message::data::{Kind, Response};
use haystack_wire::message::election::{GroupHeartbeat, HeartbeatBody, LeaderCheck, ReadVote};
use haystack_wire::message::roles::Suitability;
use haystack_wire::message::{PeerMessage, SnapshotId};
use haystack_wire::sorted::SortedMap;
use haystack_wire::time::earliest;

use super::backups::Action;
use super::context::Context;
use super::large::large_call;
use super::reads::Target;
use super::reconfiguration::close;
use super::replica::{Applying, Replica};
use super::requests::Requests;
use super::rights::is_permitted;
use super::{Group, Handled, Heard, Machine, ReplyTo, Sink};
use crate::broadcast::{Role, Vote};
use crate::directory::machine::DirectoryCommand;
use crate::election::Election;
use crate::mutation::mutated;
use crate::store::Admitted;

impl Group {
    #[inline]
    pub(super) fn with_requests<T>(
        &mut self,
        now: Instant,
        sink: &mut Sink,
        run: impl FnOnce(&mut Requests, &mut Context<'_>) -> T,
    ) -> T {
        run(
            &mut self.requests,
            &mut Context { now, replica: &mut self.replica, clock: &mut self.clock, sink },
        )
    }

    /// Handles a client request. On [`Handled::NotLeader`], the caller forwards it.
    pub fn on_request(
        &mut self,
        now: Instant,
        reply_to: ReplyTo,
        rights: Rights,
        request: &Request,
        sink: &mut Sink,
    ) -> Handled {
        self.submit(now, reply_to, rights, request, || false, sink)
    }

    /// [`Self::on_request`] with a fault hook: if `forgets_reply`, a retry is appended although its reply is known.
    pub(crate) fn submit(
        &mut self,
        now: Instant,
        reply_to: ReplyTo,
        rights: Rights,
        request: &Request,
        forgets_reply: impl FnMut() -> bool,
        sink: &mut Sink,
    ) -> Handled {
        let id = request.id;
        let history = self.history();
        if request.history != history {
            return self.replica.refuse(reply_to, id, Refusal::HistoryForked { history }, sink);
        }
        if !is_permitted(rights, request) {
            return self.replica.refuse(reply_to, id, Refusal::Forbidden, sink);
        }
        let Machine::Data(store) = &self.replica.machine else {
            return self.replica.refuse(reply_to, id, Refusal::Malformed, sink);
        };
        // Serve stale reads only if this replica has the state of earlier views. A replica that is still catching up
        // would report existing keys as absent.
        if let RequestBody::Get { key, stale: true } = &request.body
            && self.replica.broadcast.can_lead()
            && self.replica.applying != Applying::Paused
            && !self.is_halted()
        {
            if let Err(refusal) = store.rows().check_owned(key) {
                return self.replica.refuse(reply_to, id, self.replica.with_epoch(refusal), sink);
            }
            let outcome = Outcome::Stale {
                view: self.view(),
                at: self.replica.broadcast.applied(),
                age_ms: now.saturating_since(self.replica.leader_heard()).as_millis() as u64,
                found: store.keys().get(key),
            };
            self.replica.reply(reply_to, id, outcome, sink);
            return Handled::Taken;
        }
        match (self.replica.broadcast.role(), &request.body) {
            (Role::Leader { ready: true, .. }, _) => {}
            // Handle backup requests in any role: a former leader still serves the state that it froze.
            (_, RequestBody::Command(bytes)) if BackupRequest::matches(bytes) => {
                return self.on_backup(now, reply_to, id, bytes, sink);
            }
            (Role::Follower { .. }, _) => return Handled::NotLeader(self.replica.leader_elsewhere()),
            (Role::Leader { .. }, _) => return self.replica.refuse(reply_to, id, Refusal::NotReady, sink),
        }
        let cx = &mut Context { now, replica: &mut self.replica, clock: &mut self.clock, sink };
        if !reply_to.caller.principal.is_trusted()
            && let RequestBody::Command(command) = &request.body
            && let Err(refusal) =
                self.owners.check(cx, &mut self.requests.proposals, reply_to.caller.principal, command)
        {
            return cx.refuse(reply_to, id, refusal);
        }
        match &request.body {
            RequestBody::Command(query) if Kind::of(query) == Kind::Query => {
                if BackupRequest::matches(query) {
                    return self.on_backup(now, reply_to, id, query, sink);
                }
                self.requests.on_query(cx, reply_to, id, query, || self.large.is_active(now))
            }
            RequestBody::Command(command) if large_call(command).is_some() => {
                self.large.on_call(cx, &mut self.requests, reply_to, id, command)
            }
            RequestBody::Command(command) => {
                self.requests.on_command(cx, reply_to, id, command, forgets_reply)
            }
            RequestBody::Get { key, .. } => self.requests.on_read(cx, reply_to, id, Target::Get(key.clone())),
            RequestBody::Scan { slots, after, limit } => {
                let target = Target::Page { slots: *slots, after: after.clone(), limit: *limit, list: None };
                self.requests.on_read(cx, reply_to, id, target)
            }
        }
    }

    /// Records a use of a forwarded command's session, and checks its number by admitting its `fence` without appending
    /// it. [`Admitted::Append`] means that the number is unused so far.
    pub(crate) fn admit_forward(
        &mut self,
        now: Instant,
        session: SessionId,
        fence: &Bytes,
    ) -> Result<Admitted, Refusal> {
        self.requests.admit_forward(now, &self.replica, session, fence)
    }

    /// Handles the bytes of a [`BackupRequest`], in any role.
    #[cold]
    fn on_backup(
        &mut self,
        now: Instant,
        reply_to: ReplyTo,
        id: u64,
        request: &Bytes,
        sink: &mut Sink,
    ) -> Handled {
        let cx = &mut Context { now, replica: &mut self.replica, clock: &mut self.clock, sink };
        // A request that leads to no hold need not wait for large commits. Nor may it delay them: they would keep their
        // keys locked throughout a cool-down, which exists to let writes run.
        let may_hold =
            |request: &BackupRequest| self.backups.as_ref().is_none_or(|it| it.may_hold(now, request));
        let action = match decode_whole(request, "backup request") {
            Ok(request) if may_hold(&request) && self.large.delays_backup(cx, &request) => {
                Action::Refuse(Refusal::Overloaded)
            }
            // Some partitions may be flushed and others not. Each keeps its latch until all are, so a backup that finds no latch
            // in any of its holds has all of the flush or none.
            Ok(request)
                if may_hold(&request)
                    && matches!(request.step, Step::Probe | Step::Hold | Step::HoldWithout(_))
                    && self.requests.excludes_readers()
                    && !mutated!(cx.replica, BackupDuringFlush) =>
            {
                Action::Refuse(Refusal::Overloaded)
            }
            Ok(request) => self.backups.get_or_insert_default().step(cx, &mut self.transfer, &request),
            Err(_) => Action::Refuse(Refusal::Malformed),
        };
        let handled = match action {
            Action::Reply(reply) => {
                self.replica.reply(reply_to, id, reply.into(), sink);
                Handled::Taken
            }
            Action::Confirm => self.requests.on_read(cx, reply_to, id, Target::Leadership),
            Action::Refuse(refusal) => cx.refuse(reply_to, id, cx.replica.with_epoch(refusal)),
            Action::Forward(to) => {
                self.backups.take_if(|backups| backups.is_empty());
                return Handled::NotLeader(to);
            }
        };
        self.review_backups(now, sink);
        handled
    }

    /// Expires idle backups, and resumes deciding entries when their hold ends.
    fn review_backups(&mut self, now: Instant, sink: &mut Sink) {
        let (Some(backups), Machine::Data(store)) = (&mut self.backups, &mut self.replica.machine) else {
            return;
        };
        backups.expire(now, store, &mut self.transfer);
        if backups.end_hold(now) {
            self.replica.broadcast.hold_decisions(now, false);
            self.pump(now, sink);
        }
        self.backups.take_if(|backups| backups.is_empty());
    }

    /// Drops a backup's frozen state. Further requests for the backup fail with the reason `loss`.
    pub fn end_backup(&mut self, id: u64, loss: Loss) {
        if let Some(backups) = &mut self.backups {
            backups.end(&mut self.replica, &mut self.transfer, id, loss);
        }
    }

    /// Handles another partition's response to an [`Out::Call`](super::Out::Call).
    pub fn handle_response(&mut self, now: Instant, response: Outcome) {
        if let Outcome::Large(reply) = response {
            self.large.handle_reply(now, &reply);
        } else if let Outcome::Response(response) = &response
            && let Response::Owner(id, ownership) = **response
        {
            self.owners.handle_answer(id, ownership);
        } else if let Outcome::Response(response) = response
            && let Some(call) = self.resolver.handle_response(&self.replica, *response)
        {
            self.clock.propose_call(now, &mut self.replica, &call);
        }
    }

    /// Proposes to free up to `budget` expired keys and outdated changes, and as many fields, and returns how many.
    pub fn reclaim(&mut self, now: Instant, budget: usize) -> usize {
        let may_tick = self.clock.reclaim_deadline(&self.replica).is_some();
        let keys = if may_tick { self.clock.reclaim(now, &mut self.replica, budget) } else { 0 };
        keys + self.requests.expire_fields(now, &mut self.clock, &mut self.replica, budget)
    }

    /// Proposes a directory command and returns its log index. If the log is full, the caller must retry.
    pub fn propose_directory(&mut self, command: &DirectoryCommand) -> Option<LogIndex> {
        let body = command.to_bytes();
        // A command that cannot be decoded would halt every replica.
        decode_whole::<DirectoryCommand>(&body, "directory command").ok()?;
        self.replica.broadcast.propose(Entry { kind: EntryKind::Command, body }).ok()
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
        let heard = self.replica.classify(from, view);
        if heard == Heard::Taken && !self.is_halted() {
            let len = self.replica.broadcast.len();
            self.replica.handle_message(now, from, message);
            self.note_arrival(now, len);
            self.pump(now, sink);
        }
        heard
    }

    /// Handles this group's part of a heartbeat message.
    pub fn on_heartbeat(
        &mut self,
        now: Instant,
        from: NodeId,
        heartbeat: &GroupHeartbeat,
        sink: &mut Sink,
    ) -> Heard {
        let heard = self.replica.classify(from, heartbeat.view);
        match (heard, heartbeat.body) {
            (Heard::Taken, body) => {
                if self.replica.handle_heartbeat(now, from, body) {
                    self.pump(now, sink);
                }
            }
            // Report a view mismatch only for heartbeat requests, which limits the reports to one per round.
            (_, HeartbeatBody::Ask(_)) => {}
            _ => return Heard::Taken,
        }
        heard
    }

    /// Whether this replica confirms a check from `leader`.
    pub fn confirms(&self, leader: NodeId, check: &LeaderCheck) -> bool {
        self.replica.confirms(leader, check)
    }

    /// The vote with which this replica forwards a request to `leader`. It must be taken after the request has arrived.
    pub fn vote_for(&self, leader: NodeId) -> Option<ReadVote> {
        self.replica.vote_for(leader)
    }

    /// Handles the vote that came with the request that was just submitted. Returns whether it has confirmed a read.
    pub fn on_vote(&mut self, voter: NodeId, vote: ReadVote, reply_to: ReplyTo, id: u64) -> bool {
        self.replica.is_confirmed_by(voter, vote) && self.requests.confirm_read(&self.replica, reply_to, id)
    }

    /// Sets the cluster's feature level.
    pub const fn set_level(&mut self, level: Level) {
        self.replica.level = level;
    }

    /// Changes the length of the leases that this replica requests as a leader. Zero disables them.
    pub fn set_lease(&mut self, length: Duration) {
        self.replica.set_lease(length);
    }

    /// Whether reads still wait for confirmations of `check`. Those that arrive after a majority's can be dropped.
    pub fn awaits_confirmation(&self, check: &LeaderCheck) -> bool {
        self.requests.reads.has_round(check.nonce)
    }

    /// Handles a voter's confirmation of this leader's check.
    pub fn on_confirmation(&mut self, now: Instant, from: NodeId, check: &LeaderCheck, sink: &mut Sink) {
        self.replica.handle_confirmation(from, check);
        self.pump(now, sink);
    }

    /// Ends the election's quiescence because `node` has gone silent. Returns false if the election was not quiescent
    /// or `node` is not a voter.
    pub fn doubt(&mut self, now: Instant, node: NodeId, sink: &mut Sink) -> bool {
        let woke = self.replica.doubt(now, node);
        if woke {
            self.pump(now, sink);
        }
        woke
    }

    /// Reports that `vote`, this replica's ballots and log length in `view`, has reached the disk.
    pub fn handle_synced(&mut self, now: Instant, view: ViewId, vote: Vote, sink: &mut Sink) {
        if view == self.view() || mutated!(self.replica, StaleCompletion) {
            self.replica.broadcast.handle_synced(now, vote);
            self.pump(now, sink);
        }
    }

    /// As leader, starts a digest comparison. Skips an idle group that was already compared, unless `repeat` is set.
    pub fn begin_audit(&mut self, repeat: bool, sink: &mut Sink) {
        if self.audit.begin_audit(&self.replica, repeat, sink) {
            self.retire_diverged(sink);
        }
    }

    /// Handles an audit message: the leader's request to compare digests, or a voter's digest, which may arrive first.
    pub fn on_audit(
        &mut self,
        from: NodeId,
        view: ViewId,
        index: LogIndex,
        digest: Option<u128>,
        sink: &mut Sink,
    ) {
        if self.audit.on_audit(&self.replica, from, view, index, digest, sink) {
            self.retire_diverged(sink);
        }
    }

    /// Sends the pending proposals and starts a read round. Called once per loop iteration, so that all proposals share
    /// one Accept and all reads share one round.
    pub fn flush(&mut self, now: Instant, sink: &mut Sink) {
        if self.reconfiguration.change_view(
            now,
            &mut self.replica,
            |replica, is_split| {
                let may_split = || {
                    self.splitter.may_stop(now, replica)
                        && self.large.allows_split(replica)
                        && !self.splitter.awaits_flush(replica, self.requests.has_flush())
                };
                !self.requests.excludes_readers() && (!is_split || may_split())
            },
            (&self.transfer, &self.pacer),
            sink,
        ) && self.prepare_to_leave_view(now)
            && let Some((next, successor)) = close(&self.replica, sink)
        {
            let votes = next.replicas.contains(&self.replica.me);
            self.begin(now, next, successor, votes, sink);
        }
        if self.replica.broadcast.appended_bytes() > self.next_lag_review {
            self.replica.broadcast.release_old_snapshot();
            self.review_lags(now, sink);
        }
        self.replica.flush(now);
        self.pump(now, sink);
        if self.large.has_work(&self.replica) {
            self.advance_large_commits(now, sink);
        }
        self.with_requests(now, sink, Requests::expire_waiting);
        if self.with_requests(now, sink, Requests::start_read_round) {
            self.pump(now, sink);
        }
        if self.with_requests(now, sink, Requests::unblock) {
            // A blocked read may have proposed the tick that it waits for.
            self.replica.broadcast.flush(now);
            self.pump(now, sink);
            self.with_requests(now, sink, Requests::unblock);
        }
        self.with_requests(now, sink, Requests::wake);
        if let Machine::Data(store) = &mut self.replica.machine {
            self.transfer.free_later(store.take_discarded());
        }
    }

    #[cold]
    fn advance_large_commits(&mut self, now: Instant, sink: &mut Sink) {
        self.large.advance(&mut Context { now, replica: &mut self.replica, clock: &mut self.clock, sink });
        self.replica.broadcast.flush(now);
        self.pump(now, sink);
    }

    /// Runs the timers that are due.
    pub fn handle_timeout(&mut self, now: Instant, sink: &mut Sink) {
        self.review_backups(now, sink);
        self.replica.handle_timeout(now);
        self.pump(now, sink);
        self.transfer.handle_timeout(now, &mut self.replica.machine, &mut self.replica.broadcast, sink);
        self.pump(now, sink);
        // Reads are left to `flush`: `now` may precede their arrival, so it cannot validate a lease for them.
        self.view_timeout(now, sink);
        self.requests.expire_sessions(now, &mut self.replica, &mut self.resolver);
        self.clock.handle_timeout(now, &mut self.replica);
        let cx = &mut Context { now, replica: &mut self.replica, clock: &mut self.clock, sink };
        self.resolver.handle_timeout(cx);
        if self.large.has_work(cx.replica) {
            self.large.advance(cx);
        }
    }

    /// When `handle_timeout` is due.
    pub fn poll_timeout(&self) -> Option<Instant> {
        let next = earliest([
            self.election().and_then(Election::poll_timeout),
            self.replica.broadcast.poll_timeout(),
            self.transfer.poll_timeout(),
            self.splitter.poll_timeout(),
            self.leads().then_some(self.requests.proposals.poll_timeout()),
            self.reconfiguration.poll_timeout(&self.replica),
            self.requests.poll_timeout(),
            self.store().filter(|store| store.clock() != 0).and_then(|_| {
                earliest([
                    self.clock.poll_timeout(&self.replica),
                    self.resolver.poll_timeout(&self.replica),
                    self.large.poll_timeout(&self.replica),
                ])
            }),
        ]);
        self.backups.as_ref().map_or(next, |backups| earliest([next, backups.poll_timeout()]))
    }

    /// Gives up leadership permanently and asks a reachable voter to take over. Successive values of `turn` pick
    /// different voters.
    pub fn hand_over(
        &mut self,
        now: Instant,
        turn: usize,
        peers: &SortedMap<NodeId, Suitability>,
        sink: &mut Sink,
    ) {
        self.replica.forbid_leading();
        let mut able = self.replica.peers();
        able.retain(|node| self.replica.responds(*node));
        able.sort_by_key(|node| peers.get(node));
        if let Some(at) = turn.checked_rem(able.len()) {
            self.replica.hand_over_to(now, able[at]);
            self.pump(now, sink);
        }
    }

    /// Asks `to` to take over, if this replica leads and `to` is reachable. Returns whether it was asked.
    pub fn hand_over_to(&mut self, now: Instant, to: NodeId, sink: &mut Sink) -> bool {
        let asked = !self.requests.excludes_readers() && self.replica.hand_over_to(now, to);
        if asked {
            self.pump(now, sink);
        }
        asked
    }

    /// Resumes replication to `to`, whose link has room again after refusing messages.
    pub fn writable(&mut self, now: Instant, to: NodeId, sink: &mut Sink) {
        self.replica.broadcast.dropped(now, to);
        self.pump(now, sink);
    }

    /// Handles the leader's request to freeze `snapshot` here too and help serve it. Returns false if `from` is not a
    /// voter.
    pub fn on_share(&mut self, now: Instant, from: NodeId, snapshot: SnapshotId) -> bool {
        self.transfer.on_share(now, &mut self.replica, from, snapshot)
    }

    /// Handles a snapshot transfer message. Returns false if it is rejected because the sender is not in the group.
    /// Pull requests are accepted from any node that knows the snapshot's ID, because followers do not know who the
    /// learners are.
    pub fn on_bulk(&mut self, now: Instant, from: NodeId, message: PeerMessage, sink: &mut Sink) -> bool {
        let asks = matches!(message, PeerMessage::SnapshotPull { .. });
        if !asks && !self.replica.takes_part(from) {
            return false;
        }
        self.transfer.on_message(now, from, self.id(), message, &mut self.replica.broadcast, sink);
        self.pump(now, sink);
        true
    }

    /// Sends a snapshot piece of about `limit` bytes to [`Self::next_puller`], and returns its size.
    pub fn serve_piece(&mut self, now: Instant, limit: usize, sink: &mut Sink) -> u64 {
        let group = self.id();
        let Replica { machine, broadcast, .. } = &mut self.replica;
        let given = self.transfer.give(now, group, limit, machine, broadcast, sink);
        self.pump(now, sink);
        given
    }

    /// Restores one received snapshot piece, or frees part of a replaced state. Takes less than a millisecond.
    pub fn take_piece(&mut self, now: Instant, sink: &mut Sink) {
        self.transfer.restore_piece(now, &mut self.replica.broadcast, sink);
        self.pump(now, sink);
    }
}
