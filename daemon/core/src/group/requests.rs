//! Client requests at a replica, from admission to reply.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use haystack_wire::Instant;
use haystack_wire::codec::decode_whole;
use haystack_wire::ids::LogIndex;
use haystack_wire::keys::Rights;
use haystack_wire::message::backup::BackupRequest;
use haystack_wire::message::broadcast::{Entry, EntryKind};
use haystack_wire::message::client::{
    BorrowedChange, BorrowedWrite, Command, Outcome, Refusal, Request, RequestBody,
};
use haystack_wire::message::data::{Call, Kind, Query, Response, unstamp};
use haystack_wire::time::earliest;

use super::blocked::{Blocked, Waiter, Work};
use super::context::Context;
use super::prefetch::prefetch_reads;
use super::proposals::{Proposal, Proposals};
use super::reads::{Asked, Read, Reads, Target};
use super::replica::Replica;
use super::resolver::Resolver;
use super::watchers::{Watch, Watchers};
use super::{Handled, Machine, ReplyTo, Sink};
use crate::broadcast::ProposeError;
use crate::mutation::mutated;
use crate::store::{Admission, Admitted, Limits, Obstacle};

/// Whether a client with these rights may make the request.
pub(crate) fn is_permitted(rights: Rights, request: &Request) -> bool {
    match &request.body {
        RequestBody::Command(bytes) => match Kind::of(bytes) {
            Kind::Command => rights.write,
            Kind::Call => rights.write && (rights.read || !returns_values(bytes)),
            Kind::Query => rights.read && (rights.admin || !BackupRequest::matches(bytes)),
        },
        RequestBody::Get { .. } | RequestBody::Scan { .. } => rights.read,
    }
}

/// Whether a call returns stored data, and so needs read rights. The result of a condition or of a counter update does
/// not count.
fn returns_values(call: &Bytes) -> bool {
    match decode_whole(call, "call") {
        Ok(Call::Execute { transaction, .. }) => transaction.ops().any(|op| op.action.is_read()),
        Ok(Call::Prepare { keys, .. }) => keys.iter().any(|wanted| wanted.needs_value),
        Ok(Call::Recover { .. } | Call::Subscribe { .. }) => true,
        Ok(Call::Finish { .. } | Call::Tick { .. } | Call::EndSession { .. } | Call::TrimHistory)
        | Err(_) => false,
    }
}

/// Bytes by which a partition may grow. Negative if a node is over its limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Headroom {
    /// The free bytes, ignoring writes in flight. A larger write is refused as `Full`.
    pub total: i64,
    /// The free bytes after allowing for writes in flight. A larger write is refused as `Overloaded`, which clients
    /// retry.
    pub available: i64,
}

/// The client requests that a leader has accepted and not yet answered.
#[derive(Debug)]
pub(super) struct Requests {
    proposals: Proposals,
    reads: Reads,
    blocked: Blocked,
    watchers: Watchers,
    headroom: Option<Headroom>,
}

impl Requests {
    pub(super) fn new(now: Instant, session_ttl: Duration) -> Self {
        let (reads, blocked, watchers) = Default::default();
        Self { proposals: Proposals::new(now, session_ttl), reads, blocked, watchers, headroom: None }
    }

    pub(super) const fn reserved_bytes(&self) -> u64 {
        self.proposals.reserved_bytes()
    }

    pub(super) const fn watchers(&self) -> usize {
        self.watchers.len()
    }

    pub(super) const fn reads_in_round(&self) -> &VecDeque<Read> {
        self.reads.asked()
    }

    pub(super) const fn set_headroom(&mut self, headroom: Option<Headroom>) {
        self.headroom = headroom;
    }

    pub(super) fn on_query(
        &mut self,
        cx: &mut Context<'_>,
        reply_to: ReplyTo,
        id: u64,
        query: &Bytes,
    ) -> Handled {
        match decode_whole(query, "query") {
            Ok(Query::Read { keys }) => {
                return self.on_read(cx, reply_to, id, Target::Items(keys));
            }
            Ok(Query::Observe { keys }) => {
                return self.on_read(cx, reply_to, id, Target::Observe(keys));
            }
            Ok(Query::Count { slots }) => {
                return self.on_read(cx, reply_to, id, Target::Count(slots));
            }
            Ok(Query::List { slots, prefix, after, limit, values }) => {
                let target = Target::Page { slots, after, limit, list: Some((prefix, values)) };
                return self.on_read(cx, reply_to, id, target);
            }
            Ok(Query::Watch { history, .. }) if history != cx.replica.history() => {
                cx.reply(reply_to, id, Response::HistoryLost.into());
            }
            Ok(Query::Watch { slots, pattern, from, wait_ms, .. }) => {
                if let Some(subscribe) =
                    self.watchers.on_watch(cx, reply_to, id, Watch { slots, pattern, from, wait_ms })
                {
                    self.on_command(cx, reply_to, id, &subscribe, || false);
                }
            }
            Err(_) => return cx.refuse(reply_to, id, Refusal::Malformed),
        }
        Handled::Taken
    }

    pub(super) fn on_command(
        &mut self,
        cx: &mut Context<'_>,
        reply_to: ReplyTo,
        id: u64,
        command: &Bytes,
        mut forgets_reply: impl FnMut() -> bool,
    ) -> Handled {
        if self.headroom.is_some_and(|headroom| headroom.total < 0) {
            cx.clock.trim_history(cx.now, cx.replica);
        }
        let admission = match self.admit(cx, command) {
            Err(Refusal::Full) if cx.clock.trim_history(cx.now, cx.replica) => {
                return cx.refuse(reply_to, id, Refusal::Overloaded);
            }
            Ok(Admitted::Append(admission)) => admission,
            Ok(Admitted::Answer(_)) | Err(Refusal::OutOfWindow) if forgets_reply() => Admission::default(),
            Ok(Admitted::Answer(outcome)) => {
                cx.reply(reply_to, id, outcome);
                return Handled::Taken;
            }
            Ok(Admitted::Wait(key)) => {
                let (work, obstacle) = (Work::Command(command.clone()), Some(Obstacle::Lock(key)));
                self.blocked.block(cx, Waiter { reply_to, id, work, obstacle });
                return Handled::Taken;
            }
            Err(refusal) => return cx.refuse(reply_to, id, cx.replica.with_epoch(refusal)),
        };
        if let Some((answer, needed)) = cx.replica.lacks_writers() {
            return cx.refuse(reply_to, id, Refusal::TooFewReplicas { answer, needed });
        }
        let proposed = if needs_stamp(cx.replica, command) {
            cx.clock.propose_stamped(cx.now, cx.replica, command)
        } else {
            cx.replica.broadcast.propose(Entry { kind: EntryKind::Command, body: command })
        };
        match proposed {
            Ok(index) => {
                self.proposals.push(cx.now, Proposal { index, reply_to, id }, admission);
                Handled::Taken
            }
            Err(ProposeError::Overloaded) => cx.refuse(reply_to, id, Refusal::Overloaded),
            Err(ProposeError::NotLeader | ProposeError::Stopped) => {
                cx.refuse(reply_to, id, Refusal::NotReady)
            }
        }
    }

    /// Decides whether a client's command may be appended.
    fn admit(&mut self, cx: &mut Context<'_>, command: &Bytes) -> Result<Admitted, Refusal> {
        let Machine::Data(store) = &mut cx.replica.machine else { return Err(Refusal::Malformed) };
        let Some(Headroom { total, available }) = self.headroom else {
            return store.admit(command, self.proposals.reservations());
        };
        let (limits, size) = (*store.limits(), store.bytes() + self.proposals.reserved_bytes());
        let mut admit_within = |headroom| {
            store.set_limits(Limits { memory: size.saturating_add_signed(headroom), ..limits });
            store.admit(command, self.proposals.reservations())
        };
        let verdict = match admit_within(available) {
            Err(Refusal::Full) if available < total => admit_within(total).and(Err(Refusal::Overloaded)),
            verdict => verdict,
        };
        store.set_limits(limits);
        verdict
    }

    /// Replies to the client whose command was applied at `index`.
    #[inline]
    pub(super) fn answer(&mut self, cx: &mut Context<'_>, index: LogIndex, outcome: Outcome) {
        let Some(Proposal { reply_to, id, .. }) = self.proposals.complete(index) else { return };
        // `Overloaded` here means that a key was locked after the command was admitted. The entry had no effect, so
        // queue the command for a retry.
        if matches!(outcome, Outcome::Refused(Refusal::Overloaded))
            && let Some(Entry { body, .. }) = cx.replica.broadcast.entry(index)
        {
            let command = Bytes::copy_from_slice(unstamp(body).map_or(body, |(_, command)| command));
            return self
                .blocked
                .block(cx, Waiter { reply_to, id, work: Work::Command(command), obstacle: None });
        }
        cx.reply(reply_to, id, outcome);
    }

    pub(super) fn on_read(
        &mut self,
        cx: &mut Context<'_>,
        reply_to: ReplyTo,
        id: u64,
        target: Target,
    ) -> Handled {
        let read = Read { reply_to, id, target };
        let early = mutated!(cx.replica, LeaseCheckedEarly) && cx.replica.has_lease(cx.now);
        if mutated!(cx.replica, ReadUnconfirmed) || early {
            self.serve(cx, Asked { at: cx.replica.broadcast.applied(), reads: [read].into() });
            return Handled::Taken;
        }
        match self.reads.push(read, mutated!(cx.replica, ReadNonceReused)) {
            Ok(()) => Handled::Taken,
            Err(_) => cx.refuse(reply_to, id, Refusal::Overloaded),
        }
    }

    /// Serves pending reads under the lease, or starts a round to confirm them. `now` must be later than their arrival.
    /// Returns whether it started a round.
    #[inline]
    pub(super) fn start_read_round(&mut self, cx: &mut Context<'_>) -> bool {
        let Some(floor) = cx.replica.broadcast.read_floor() else { return false };
        // Until the inherited entries are decided, the state may lack writes that an earlier leader acknowledged.
        let settled = mutated!(cx.replica, ReadBeforeFloor) || cx.replica.broadcast.decided() >= floor;
        if !settled || cx.replica.is_over() || !self.reads.has_waiting() {
            return false;
        }
        if cx.replica.has_lease(cx.now) {
            let asked = self.reads.take_waiting(cx.replica.broadcast.decided());
            self.serve(cx, asked);
            return false;
        }
        if !self.reads.wants_round() {
            return false;
        }
        let Some(nonce) = cx.replica.read_round(cx.now) else { return false };
        self.reads.begin(nonce, cx.replica.broadcast.decided());
        true
    }

    /// Serves the reads of the round with this nonce.
    pub(super) fn on_confirmed(&mut self, cx: &mut Context<'_>, nonce: u64) {
        if let Some(asked) = self.reads.confirmed(nonce) {
            self.serve(cx, asked);
        }
    }

    /// Serves reads for which a read round or a lease has proved that this replica was still the leader after they
    /// arrived.
    fn serve(&mut self, cx: &mut Context<'_>, asked: Asked) {
        assert!(
            cx.replica.is_over() || cx.replica.broadcast.applied() >= asked.at,
            "a decided prefix is applied at once"
        );
        let time = cx.clock.time(cx.now, cx.replica);
        prefetch_reads(cx.replica, asked.reads.iter());
        for read in asked.reads {
            self.blocked.serve_read(cx, read, time);
        }
    }

    /// Resumes blocked requests, and returns whether any remain.
    #[inline]
    pub(super) fn unblock(&mut self, cx: &mut Context<'_>) -> bool {
        self.blocked.unblock(cx);
        self.blocked.poll_timeout().is_some()
    }

    #[inline]
    pub(super) fn wake_watchers(&mut self, cx: &mut Context<'_>) {
        self.watchers.wake_watchers(cx);
    }

    /// The earliest deadline of a blocked request or a watch.
    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        earliest([self.blocked.poll_timeout(), self.watchers.poll_timeout()])
    }

    pub(super) const fn next_session_expiry(&self) -> Instant {
        self.proposals.poll_timeout()
    }

    pub(super) fn expire_sessions(&mut self, now: Instant, replica: &mut Replica, resolver: &mut Resolver) {
        let store = replica.machine.store().filter(|_| replica.leads());
        let sessions = self.proposals.poll_expiry(now, store);
        let Some(store) = store.filter(|_| !sessions.is_empty()) else { return };
        resolver.handle_idle(store, &sessions);
        let body = RequestBody::command(&Command::ExpireSessions { sessions });
        // If the log is full, the sessions are found idle again later.
        let _ = replica.broadcast.propose(Entry { kind: EntryKind::Command, body });
    }

    pub(super) fn handle_role_change(&mut self, replica: &Replica, sink: &mut Sink) {
        // A later leader may still decide the pending proposals, so they must not be reported as failed: their
        // clients retry with the same sequence number. Reads have no effect and can be refused.
        for waiting in self.proposals.reset() {
            if mutated!(replica, AppendedToldFailed) {
                replica.refuse(waiting.reply_to, waiting.id, Refusal::NotLeader, sink);
            }
        }
        self.refuse_waiting(replica, &Refusal::NotLeader, sink);
    }

    /// Refuses the reads, the watches and the blocked commands.
    pub(super) fn refuse_waiting(&mut self, replica: &Replica, why: &Refusal, sink: &mut Sink) {
        for read in self.reads.drain() {
            replica.refuse(read.reply_to, read.id, why.clone(), sink);
        }
        for waiter in self.blocked.take() {
            replica.refuse(waiter.reply_to, waiter.id, why.clone(), sink);
        }
        for poll in
            self.watchers.take_until(Instant::from_nanos(u64::MAX)).into_iter().flat_map(|(_, polls)| polls)
        {
            replica.refuse(poll.reply_to, poll.id, why.clone(), sink);
        }
    }
}

/// Whether a command needs a time stamp because its result may depend on the time. A plain PUT never does.
fn needs_stamp(replica: &Replica, command: &Bytes) -> bool {
    let is_conditional = || {
        BorrowedWrite::of(command).is_some_and(|write| !matches!(write.change, BorrowedChange::Put { .. }))
    };
    Kind::of(command) == Kind::Call
        || replica.store().is_some_and(|store| store.expiring() > 0) && is_conditional()
}
