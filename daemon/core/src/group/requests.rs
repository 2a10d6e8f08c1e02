//! Client requests at a replica, from admission to reply.

mod fields;
mod mutations;
mod previous;
mod reservations;

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use haystack_wire::Instant;
use haystack_wire::codec::decode_whole;
use haystack_wire::ids::{LogIndex, SessionId};
use haystack_wire::level::Feature;
use haystack_wire::message::broadcast::{Entry, EntryKind};
use haystack_wire::message::client::{
    BorrowedChange, BorrowedWrite, Command, Decline, Outcome, Refusal, RequestBody,
};
use haystack_wire::message::data::{Call, Kind, Response, unstamp};
use haystack_wire::message::envelope::{CommitOptions, Envelope};
use haystack_wire::message::fetch::{Fetch, Hold};
use haystack_wire::message::large::{LargeCall, LargeReply};
use haystack_wire::message::query::{List, Query, Watch};
use haystack_wire::message::tracking::TrackRequest;
use haystack_wire::time::earliest;

use super::blocked::Blocked;
use super::context::Context;
use super::evictor::idle_time;
use super::expirer::Expirer;
use super::latches::{Attempt, Latches, Work, Writer, resubmit};
use super::lock_queues::{Ask, LockQueues};
use super::prefetch::prefetch_reads;
use super::proposals::{Proposal, Proposals};
use super::reads::{Asked, ListOptions, Read, Reads, Target};
use super::replica::Replica;
use super::resolver::Resolver;
use super::trackers::Trackers;
use super::unapplied::Unapplied;
use super::waiting::{Awaited, Waiter, Waiting};
use super::waits::Waits;
use super::watchers::{Poll, Watchers, typed_changes};
use super::{Handled, Machine, ReplyTo, Sink};
use crate::broadcast::ProposeError;
use crate::mutation::{mutate, mutated};
use crate::store::{Admission, Admitted, Journal, Keyspace, Limits};

/// A draining large commit may announce this many overdrafts of growth beyond the memory limit.
const STAGING_OVERDRAFTS: u64 = 8;
/// The bytes by which parts and their locks may exceed the memory limit. Enough to delete a million keys.
const STAGING_BYTES_MAX: u64 = 256 << 20;
/// Nor may they exceed it by more than one part in this many of the daemon's ceiling.
const STAGING_DIVISOR: u64 = 4;
/// The least room that a write asks the caches for.
const WANTED_ROOM_MIN: i64 = 4 << 10;
/// Writes that crowd each other out ask for up to one part in this many of the attainable bytes.
const CROWDED_DIVISOR: i64 = 3;
/// One loop iteration times out about this many waiting requests. A `Wait` query counts once for each of its keys.
const TIMEOUTS_MAX: usize = 4096;

/// Bytes by which a partition may grow. Negative if a node is over its limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Headroom {
    /// The bytes that would be free without the caches. A larger write is refused as `Full`.
    pub attainable: i64,
    /// The bytes that trimming the watch history of all partitions would add to those.
    pub trimmable: i64,
    /// The free bytes, ignoring writes in flight. A larger write needs evictions first.
    pub total: i64,
    /// The free bytes after allowing for writes in flight. A larger write is refused as `Overloaded`, which clients
    /// retry.
    pub available: i64,
    /// Bytes beyond the limit that transactions may use to replace or remove data. See [`Limits::overdraft`].
    pub overdraft: u64,
    /// Whether disk space is short. The other fields then do not shrink as the partition grows.
    pub is_disk_short: bool,
    /// Whether a node has lowered its limit because of its ceiling. It has no memory for large commits beyond the overdraft.
    pub is_ceiling_close: bool,
}

impl Headroom {
    /// The smallest overdraft, which holds the largest reply.
    pub const OVERDRAFT_MIN: u64 = 4 << 20;
    /// The headroom of a partition whose data must not grow.
    pub const EXHAUSTED: Self = Self {
        attainable: 0,
        trimmable: 0,
        total: 0,
        available: 0,
        overdraft: Self::OVERDRAFT_MIN,
        is_disk_short: true,
        is_ceiling_close: false,
    };

    /// The headroom that satisfies both limits.
    #[must_use]
    pub fn least(self, other: Self) -> Self {
        let attainable = self.attainable.min(other.attainable);
        let after_trims = |it: Self| it.attainable.saturating_add(it.trimmable);
        Self {
            attainable,
            trimmable: after_trims(self).min(after_trims(other)).saturating_sub(attainable),
            total: self.total.min(other.total),
            available: self.available.min(other.available),
            overdraft: self.overdraft.min(other.overdraft),
            is_disk_short: self.is_disk_short || other.is_disk_short,
            is_ceiling_close: self.is_ceiling_close || other.is_ceiling_close,
        }
    }
}

/// A client's command on its way to the log.
#[derive(Clone, Copy)]
struct Submission<'a> {
    reply_to: ReplyTo,
    id: u64,
    /// The bytes that the client sent.
    request: &'a Bytes,
    /// The request without its envelope.
    command: &'a Bytes,
    options: &'a CommitOptions,
}

/// The client requests that a leader has accepted and not yet answered.
#[derive(Debug)]
pub(super) struct Requests {
    pub(super) proposals: Proposals,
    pub(super) reads: Reads,
    waiting: Waiting,
    blocked: Blocked,
    pub(super) expirer: Expirer,
    /// `None` unless a writer has recently held or waited for a key.
    latches: Option<Box<Latches>>,
    /// `None` once the entries that commits were checked against are applied.
    unapplied: Option<Box<Unapplied>>,
    previous: previous::PreviousCommits,
    pub(super) watchers: Watchers,
    waits: Waits,
    lock_queues: LockQueues,
    /// `None` unless clients cache keys.
    trackers: Option<Box<Trackers>>,
    /// The indexes of this leader's `Subscribe` entries. Applied entries are dropped when another entry is added.
    subscribes: VecDeque<LogIndex>,
    pub(super) headroom: Option<Headroom>,
    /// The free bytes that the latest write needs, if only evictions can provide them.
    pub(super) wanted_room: u64,
    /// The partition's size when this leader first met the current shortage of disk space.
    size_at_shortage: Option<u64>,
    /// The most memory that the daemon may use.
    ceiling: u64,
}

impl Requests {
    pub(super) fn new(now: Instant, session_ttl: Duration, ceiling: u64) -> Self {
        let (reads, waiting, blocked, watchers, waits) = Default::default();
        Self {
            proposals: Proposals::new(now, session_ttl),
            reads,
            waiting,
            blocked,
            expirer: Expirer::default(),
            latches: None,
            unapplied: None,
            previous: Default::default(),
            waits,
            lock_queues: LockQueues::default(),
            trackers: None,
            watchers,
            subscribes: VecDeque::new(),
            headroom: None,
            wanted_room: 0,
            size_at_shortage: None,
            ceiling,
        }
    }

    pub(super) fn pending_subscriptions(&self, applied: LogIndex) -> usize {
        self.subscribes.len() - self.subscribes.partition_point(|index| *index < applied)
    }

    /// The log index after this leader's last `Subscribe` entry.
    fn subscribe_end(&self) -> LogIndex {
        self.subscribes.back().map_or(LogIndex::ZERO, |last| *last + 1)
    }

    pub(super) fn on_query(
        &mut self,
        cx: &mut Context<'_>,
        reply_to: ReplyTo,
        id: u64,
        query: &Bytes,
        has_large_commit: impl FnOnce() -> bool,
    ) -> Handled {
        if TrackRequest::matches(query) {
            return self.on_track_request(cx, reply_to, id, query);
        }
        let mut read = |target| self.on_read(cx, reply_to, id, target);
        match Query::of(query) {
            Ok(Query::Fetch(Fetch { keys, is_plain: true, .. })) => return read(Target::Items(keys)),
            Ok(Query::Fetch(fetch)) => return self.on_fetch(cx, reply_to, id, fetch),
            Ok(Query::Count { slots }) => return read(Target::Count(slots, LogIndex::ZERO)),
            Ok(Query::Census { slot }) => return read(Target::Census(slot, LogIndex::ZERO)),
            Ok(Query::List(List {
                slots,
                limit,
                prefix,
                after,
                values,
                is_typed,
                omits_locks,
                is_of_emptied,
            })) => {
                let list = Some(ListOptions {
                    prefix,
                    values: values && !omits_locks,
                    is_typed,
                    omits_locks,
                    is_of_emptied,
                });
                return read(Target::Page { slots, after, limit, list });
            }
            Ok(Query::Check(check)) => return read(Target::Check(Box::new(check))),
            Ok(Query::Reserve(reserve)) => return self.on_reserve(cx, reply_to, id, reserve),
            Ok(Query::Release { latch, key }) => {
                if let Err(refusal) = check_owned(cx.replica, [&key]) {
                    return cx.refuse(reply_to, id, refusal);
                }
                self.latches.get_or_insert_default().end_latch(cx, latch);
                let at = cx.replica.broadcast.applied();
                cx.reply(reply_to, id, Response::Observed { at, keys: Vec::new() }.into());
            }
            Ok(Query::Progress(_)) => {
                let is_active = has_large_commit()
                    || self.latches.as_ref().is_some_and(|latches| latches.has_renewable());
                cx.reply(reply_to, id, Response::Progress(is_active).into());
            }
            Ok(Query::Wait { keys, wait_ms }) => {
                if let Err(refusal) =
                    self.waits.on_wait(cx, &mut self.waiting, (reply_to, id), &keys, wait_ms)
                {
                    return cx.refuse(reply_to, id, refusal);
                }
                self.keep_journal(cx.replica);
            }
            Ok(Query::AwaitRelease { key, wait_ms }) => {
                self.on_await(cx, (reply_to, id), &key, Ask::Once(wait_ms));
            }
            Ok(Query::AwaitTurn { key, wait_ms, place }) => {
                self.on_await(
                    cx,
                    (reply_to, id),
                    &key,
                    place.map_or(Ask::Place, |place| Ask::Turn(place, wait_ms)),
                );
            }
            Ok(Query::Watch(watch)) => return self.on_watch(cx, reply_to, id, watch),
            Ok(Query::IdleTime(key)) => match idle_time(cx, &key) {
                Ok(response) => cx.reply(reply_to, id, response.into()),
                Err(refusal) => return cx.refuse(reply_to, id, refusal),
            },
            Ok(Query::Owner(asked)) => match cx.replica.store().and_then(|it| it.transaction_owner(asked)) {
                Some(ownership) => cx.reply(reply_to, id, Response::Owner(asked, ownership).into()),
                None => return cx.refuse(reply_to, id, Refusal::NotReady),
            },
            Err(error) => return cx.refuse(reply_to, id, error.into()),
        }
        Handled::Taken
    }

    fn on_await(&mut self, cx: &mut Context<'_>, (reply_to, id): (ReplyTo, u64), key: &[u8], ask: Ask) {
        if let Err(refusal) = self.lock_queues.on_await(cx, &mut self.waiting, (reply_to, id), key, ask) {
            cx.refuse(reply_to, id, refusal);
        }
        self.keep_journal(cx.replica);
    }

    fn on_watch(&mut self, cx: &mut Context<'_>, reply_to: ReplyTo, id: u64, watch: Watch) -> Handled {
        if watch.history != cx.replica.history() {
            cx.reply(reply_to, id, Response::HistoryLost.into());
        } else if let Watch { slots, ref pattern, from: Some(from), is_typed: true, is_whole, .. } = watch {
            match typed_changes(cx.replica, slots, pattern, Poll { from, is_whole }) {
                Ok(response) => cx.reply(reply_to, id, response.into()),
                Err(refusal) => return cx.refuse(reply_to, id, refusal),
            }
        } else if let Some(subscribe) = self.watchers.on_watch(cx, &mut self.waiting, reply_to, id, watch) {
            self.on_command(cx, reply_to, id, &subscribe, || false);
        }
        Handled::Taken
    }

    fn on_track_request(
        &mut self,
        cx: &mut Context<'_>,
        reply_to: ReplyTo,
        id: u64,
        request: &Bytes,
    ) -> Handled {
        self.read_journal(cx);
        let (Ok(request), Some(store)) = (decode_whole(request, "track request"), cx.replica.store()) else {
            return cx.refuse(reply_to, id, Refusal::Malformed);
        };
        let trackers =
            self.trackers.get_or_insert_with(|| Box::new(Trackers::new(cx.now, store, self.ceiling)));
        if let Err(refusal) = trackers.on_request(cx, &mut self.waiting, (reply_to, id), request) {
            cx.refuse(reply_to, id, refusal);
        }
        self.keep_journal(cx.replica);
        Handled::Taken
    }

    pub(super) fn is_reserved(&self, now: Instant, key: &[u8]) -> bool {
        self.latches.as_ref().is_some_and(|latches| latches.is_reserved(now, key))
    }

    fn on_fetch(&mut self, cx: &mut Context<'_>, reply_to: ReplyTo, id: u64, fetch: Fetch) -> Handled {
        if let Err(refusal) = check_owned(cx.replica, fetch.keys.iter().map(|wanted| &wanted.key)) {
            return cx.refuse(reply_to, id, refusal);
        }
        match fetch.latch {
            None if fetch.is_peek && cx.replica.is_settled() => {
                let time = cx.clock.time(cx.now, cx.replica);
                self.serve_read(cx, Read { reply_to, id, target: Target::Fetch(fetch) }, time);
                return Handled::Taken;
            }
            Some((latch, _))
                if self.latches.as_ref().is_none_or(|latches| latches.may_take(latch, &fetch.keys)) =>
            {
                let attempt = Attempt { reply_to, id, work: Work::Take(fetch) };
                self.latches.get_or_insert_default().take(cx, &mut self.reads, latch, attempt);
                return Handled::Taken;
            }
            Some((latch, Hold::Renewable)) => {
                self.latches.iter_mut().for_each(|latches| latches.renew(cx.now, latch, &fetch.keys));
            }
            // A peek at a new leader, and a repeated or late request for a latch, are ordinary reads.
            _ => {}
        }
        self.on_read(cx, reply_to, id, Target::Fetch(fetch))
    }

    pub(super) fn on_command(
        &mut self,
        cx: &mut Context<'_>,
        reply_to: ReplyTo,
        id: u64,
        request: &Bytes,
        mut forgets_reply: impl FnMut() -> bool,
    ) -> Handled {
        let envelope = match Envelope::of(request).transpose() {
            Ok(envelope) => envelope,
            Err(error) => return cx.refuse(reply_to, id, error.into()),
        };
        let (options, command) = envelope
            .as_ref()
            .map_or((CommitOptions::NONE, request), |envelope| (&envelope.options, &envelope.call));
        let submission = Submission { reply_to, id, request, command, options };
        if self.headroom.is_some_and(|headroom| headroom.attainable < 0) {
            cx.clock.trim_history(cx.now, cx.replica);
        }
        if cx.replica.store().is_some_and(|store| store.fields().is_any_scheduled()) {
            self.delete_emptied_hashes(cx, command);
        }
        let verdict = match self.admit(cx, command, options.is_draining) {
            Err(Refusal::Full) if cx.clock.trim_history(cx.now, cx.replica) => Err(Refusal::Overloaded),
            Err(Refusal::Full)
                if cx.replica.store().is_some_and(|store| store.keys().frees_memory_soon()) =>
            {
                Err(Refusal::Overloaded)
            }
            Ok(Admitted::Answer(_)) | Err(Refusal::OutOfWindow) if forgets_reply() => {
                Ok(Admitted::Append(Admission::default()))
            }
            // A command that waits is submitted again, so this test always directly precedes its entry.
            Ok(append @ Admitted::Append(_)) => self.check_conflicts(cx, submission).map(|()| append),
            verdict => verdict,
        };
        if self.latches.as_ref().is_some_and(|latches| latches.has_places())
            || options.latch.is_some()
            || Call::is_prepare(command)
            || Call::is_flush(command)
            || matches!(verdict, Ok(Admitted::Wait(_)))
        {
            let mut latches = self.latches.take().unwrap_or_default();
            self.submit_in_order(cx, &mut latches, submission, verdict);
            self.latches = Some(latches);
        } else if let Err(refusal) = self.submit(cx, submission, verdict) {
            cx.refuse(reply_to, id, refusal);
        }
        Handled::Taken
    }

    /// Submits a command if no other request has priority on its keys, and queues it otherwise.
    fn submit_in_order(
        &mut self,
        cx: &mut Context<'_>,
        latches: &mut Latches,
        submission: Submission<'_>,
        mut verdict: Result<Admitted, Refusal>,
    ) {
        let Submission { reply_to, id, request, command, options, .. } = submission;
        let writer = Writer::of(command);
        let is_stage = LargeCall::is_stage(command);
        if let (Some(writer), Some(store)) = (&writer, cx.replica.store()) {
            let is_blocked = match verdict {
                Ok(Admitted::Wait(_)) => true,
                Ok(Admitted::Append(_)) => latches.blocks(store, writer, options.latch, reply_to.received),
                Ok(Admitted::Answer(_)) | Err(_) => false,
            };
            if is_blocked && is_stage && options.latch.is_some() {
                // Its latch holds scopes in later partitions too, so waiting could deadlock.
                verdict = Ok(Admitted::Answer(LargeReply::Locked(None).into()));
            } else if latches.is_obsolete(writer) || is_blocked && options.is_immediate {
                // The client would repeat an `Execute` after `Overloaded`, and so wait after all.
                let is_final = options.is_immediate && Call::is_execute(command);
                verdict =
                    Err(if is_final { Refusal::Declined(Decline::Contended) } else { Refusal::Overloaded });
            } else if is_blocked {
                // The latch does not cover all keys of this commit. Holding some while waiting for others could deadlock.
                if let Some(latch) = options.latch {
                    latches.end_latch(cx, latch);
                }
                let attempt = Attempt { reply_to, id, work: Work::Command(request.clone()) };
                return latches.enqueue(cx, writer, attempt, true);
            } else if options.latch.is_none()
                && Call::is_prepare(command)
                && matches!(verdict, Ok(Admitted::Append(_)))
            {
                // If the transaction has read such a hash, it fails. Its next attempt has a latch, and is spared.
                self.expirer.hand_over(cx, &writer.keys);
            }
        } else if let Ok(Call::Finish { id, updates, .. }) = decode_whole(command, "call") {
            latches.handle_finish(cx, id, !updates.is_empty());
        }
        let result = self.submit(cx, submission, verdict);
        // The client retries after `Overloaded`, and then still needs its latch. One on scopes lasts until it is released.
        if let Some(latch) = options
            .latch
            .filter(|latch| result != Err(Refusal::Overloaded) && latches.granted_at(*latch).is_none())
        {
            latches.end_latch(cx, latch);
        }
        if let Some(writer) = writer {
            latches.leave(cx, writer, id, result.clone().ok().flatten());
        }
        if let Err(refusal) = result {
            cx.refuse(reply_to, id, refusal);
        }
    }

    /// Acts on the verdict of admission. Returns the command's log index, or `None` if the command was answered at once.
    #[inline]
    fn submit(
        &mut self,
        cx: &mut Context<'_>,
        Submission { reply_to, id, command, options, .. }: Submission<'_>,
        verdict: Result<Admitted, Refusal>,
    ) -> Result<Option<LogIndex>, Refusal> {
        let admission = match verdict.map_err(|refusal| cx.replica.with_epoch(refusal))? {
            Admitted::Append(admission) => admission,
            Admitted::Answer(Outcome::SessionExpired) if cx.replica.fences_later_session(command) => {
                cx.reply(reply_to, id, Outcome::NeverApplies);
                return Ok(None);
            }
            Admitted::Answer(outcome) => {
                cx.reply(reply_to, id, outcome);
                return Ok(None);
            }
            Admitted::Wait(_) => return Err(Refusal::Overloaded),
        };
        if let Some((answer, needed)) = cx.replica.lacks_writers() {
            return Err(Refusal::TooFewReplicas { answer, needed });
        }
        let proposed = if needs_stamp(cx.replica, command) {
            if Call::is_execute_for(command) {
                self.note_receipts(cx.now, command);
            }
            let may_pass_on = self.previous.may_pass_on(options, command);
            cx.clock.propose_stamped_with(cx.now, cx.replica, command, may_pass_on)
        } else {
            cx.replica.broadcast.propose(Entry { kind: EntryKind::Command, body: command })
        };
        let index = proposed.map_err(|error| match error {
            ProposeError::Overloaded => Refusal::Overloaded,
            ProposeError::NotLeader | ProposeError::Stopped => Refusal::NotReady,
        })?;
        if Call::is_subscribe(command) {
            let pending = self.pending_subscriptions(cx.replica.broadcast.applied());
            self.subscribes.drain(..self.subscribes.len() - pending);
            self.subscribes.push_back(index);
        }
        self.previous.note_append(options, command, index);
        self.lock_queues.handle_append(cx, &mut self.waiting, command);
        let CommitOptions { is_merged, is_immediate, is_draining, no_unacked, .. } = *options;
        // The log lacks the guard, so only the client can submit the call again if its entry meets a lock.
        let is_immediate = is_immediate || !options.guard.is_empty();
        self.proposals.push(
            cx.now,
            Proposal { index, reply_to, id, is_merged, is_immediate, is_draining, no_unacked },
            admission,
        );
        Ok(Some(index))
    }

    #[inline(never)]
    fn note_receipts(&mut self, now: Instant, call: &Bytes) {
        for receipt in Call::receipts(call).into_iter().flatten() {
            self.proposals.note_use(now, receipt.number.session);
        }
    }

    /// See [`Group::admit_forward`](super::Group::admit_forward).
    pub(super) fn admit_forward(
        &mut self,
        now: Instant,
        replica: &Replica,
        session: SessionId,
        fence: &Bytes,
    ) -> Result<Admitted, Refusal> {
        let store = replica.store().ok_or(Refusal::Malformed)?;
        self.proposals.note_use(now, session);
        store.admit(fence, self.proposals.reservations()).map_err(|refusal| replica.with_epoch(refusal))
    }

    /// Decides whether a client's command may be appended.
    fn admit(
        &mut self,
        cx: &mut Context<'_>,
        command: &Bytes,
        is_draining: bool,
    ) -> Result<Admitted, Refusal> {
        let pending = self.proposals.reservations();
        pending.level = cx.replica.level;
        pending.term_start = cx.clock.term_start(cx.now, cx.replica);
        pending.time = cx.replica.is_settled().then(|| cx.clock.time(cx.now, cx.replica));
        let Machine::Data(store) = &mut cx.replica.machine else { return Err(Refusal::Malformed) };
        // A `Subscribe` comes from a query, which has no headroom, so it does not show that a shortage has ended.
        if self.size_at_shortage.is_some()
            && !self.headroom.is_some_and(|headroom| headroom.is_disk_short)
            && !matches!(decode_whole(command, "call"), Ok(Call::Subscribe { .. }))
        {
            self.size_at_shortage = None;
        }
        let Some(headroom) = self.headroom else {
            return store.admit(command, self.proposals.reservations());
        };
        let Headroom {
            mut attainable, total, available, mut overdraft, is_disk_short, is_ceiling_close, ..
        } = headroom;
        // The watchers of other partitions lose their history only once this partition has none left to trim.
        if !store.watches().can_trim_history() {
            attainable = attainable.saturating_add(headroom.trimmable);
        }
        let limits = *store.limits();
        let size = store.bytes() + self.proposals.reserved_bytes();
        // Consumers may grow the state by a part of the overdraft. The rest is left for transactions that do not grow it.
        let mut allowance =
            if is_draining { store.admitter().draining_allowance(command, overdraft) } else { 0 };
        // A large commit stages what it adds before it frees what it removes. Only a node's ceiling leaves no room for that.
        if LargeCall::is_stage(command) && !is_ceiling_close {
            let staging_max = STAGING_BYTES_MAX.min(self.ceiling / STAGING_DIVISOR);
            if LargeCall::is_draining(command) {
                allowance = overdraft.saturating_mul(STAGING_OVERDRAFTS).min(staging_max);
            }
            overdraft = staging_max;
        }
        if is_disk_short {
            let grown = size.saturating_sub(*self.size_at_shortage.get_or_insert(size));
            allowance = allowance.saturating_sub(grown);
            // Only a `Prepare` is admitted without a trial evaluation. Other calls keep the whole overdraft, so that
            // clients can still release and renew locks.
            if Call::is_prepare(command) {
                overdraft = overdraft.saturating_sub(grown);
            }
        }
        let mut admit_within = |headroom| {
            let [memory, overdraft] =
                [size + allowance, overdraft].map(|bytes| bytes.saturating_add_signed(headroom));
            store.set_limits(Limits { memory, overdraft, ..limits });
            store.admit(command, self.proposals.reservations())
        };
        let verdict = match admit_within(available) {
            Err(Refusal::Full) if available < attainable => admit_within(attainable).and_then(|_| {
                // Admission does not say how much a command needs, so this finds it to within a factor of two.
                let mut room = total;
                // If only the writes in flight are in its way, the free room is too small for the load.
                if (1..attainable / CROWDED_DIVISOR).contains(&total) {
                    self.wanted_room = (2 * total).min(attainable / CROWDED_DIVISOR).unsigned_abs();
                }
                while room < attainable && admit_within(room).is_err() {
                    room = room.saturating_mul(2).max(WANTED_ROOM_MIN).min(attainable);
                    self.wanted_room = room.max(1).unsigned_abs();
                }
                Err(Refusal::Overloaded)
            }),
            verdict => verdict,
        };
        store.set_limits(limits);
        verdict
    }

    /// Replies to the client whose command was applied at `index`.
    #[inline]
    pub(super) fn answer(&mut self, cx: &mut Context<'_>, index: LogIndex, outcome: Outcome) {
        let Some(proposal) = self.proposals.complete(index) else { return };
        let Proposal { reply_to, id, is_merged, is_immediate, is_draining, no_unacked, .. } = proposal;
        // `Overloaded` here means that a key was locked after the command was admitted. The entry had no effect, so
        // submit the command again.
        if matches!(outcome, Outcome::Refused(Refusal::Overloaded))
            && !is_immediate
            && let Some(Entry { body, .. }) = cx.replica.broadcast.entry(index)
        {
            let options = CommitOptions { is_merged, is_draining, no_unacked, ..CommitOptions::default() };
            let command = Envelope::wrap(
                cx.replica.level,
                &options,
                unstamp(body).map_or(body, |(_, command)| command),
            );
            return resubmit(cx, reply_to, id, command);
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
        mutate!(cx.replica, ReadUnconfirmed => return self.serve_now(cx, read));
        mutate!(cx.replica, LeaseCheckedEarly if cx.replica.has_lease(cx.now) => return self.serve_now(cx, read));
        if let Err(refusal) = self.reads.push(read) {
            return cx.refuse(reply_to, id, refusal);
        }
        mutate!(cx.replica, ReadNonceReused => self.reads.join_running_round());
        Handled::Taken
    }

    /// Spares a request's read its round, and returns whether it has one. A change of ballot or view refuses the read.
    pub(super) fn confirm_read(&mut self, replica: &Replica, reply_to: ReplyTo, id: u64) -> bool {
        let is_confirmed = self.reads.confirm_latest(reply_to, id);
        mutate!(replica, VoteServesOthers if is_confirmed => self.reads.confirm_all());
        is_confirmed
    }

    /// Serves pending reads by their votes or under the lease, or starts a round to confirm them. `now` must be later than
    /// their arrival. Returns whether it started a round.
    #[inline]
    pub(super) fn start_read_round(&mut self, cx: &mut Context<'_>) -> bool {
        let has_reads = self.reads.has_waiting() || self.reads.has_voted();
        let Some(floor) = cx.replica.broadcast.read_floor().filter(|_| has_reads) else {
            return false;
        };
        // Until the inherited entries are decided, the state may lack writes that an earlier leader acknowledged.
        let settled = cx.replica.broadcast.decided() >= floor || mutated!(cx.replica, ReadBeforeFloor);
        mutate!(cx.replica, VoteBeforeFloor if !self.reads.has_waiting() => let settled = true);
        // Until the leader has measured an outage, the state may have keys that expired in it.
        if cx.replica.awaits_dates && cx.replica.has_applied_inherited() {
            return false;
        }
        // Once the stop-sign is decided, the next view may accept writes without any promise in this one changing. A
        // vote, a round or a lease would then confirm a stale state.
        if !settled || cx.replica.is_over() {
            return false;
        }
        if self.reads.has_voted() {
            let asked = self.reads.take_voted(cx.replica.broadcast.decided());
            self.serve(cx, asked);
        }
        if self.reads.has_waiting() && cx.replica.has_lease(cx.now) {
            let asked = self.reads.take_waiting(cx.replica.broadcast.decided());
            self.serve(cx, asked);
            return false;
        }
        if !self.reads.wants_round(cx.now) {
            return false;
        }
        let Some(nonce) = cx.replica.read_round(cx.now) else { return false };
        // Every write that was acknowledged before these reads arrived lies below this index, if the round succeeds.
        self.reads.begin(cx.now, nonce, cx.replica.broadcast.decided());
        true
    }

    /// Serves the reads of the round with this nonce, and of earlier rounds. The reads of later rounds may have arrived
    /// after the majority answered, and after another leader's write.
    pub(super) fn on_confirmed(&mut self, cx: &mut Context<'_>, nonce: u64) {
        while (self.reads.has_round(nonce) || mutated!(cx.replica, LaterRoundsConfirmed))
            && let Some(asked) = self.reads.take_oldest_round()
        {
            self.serve(cx, asked);
        }
    }

    /// Serves reads for which a vote, a round or a lease has proved that this replica was still the leader after they
    /// arrived.
    fn serve(&mut self, cx: &mut Context<'_>, mut asked: Asked) {
        assert!(
            cx.replica.is_over() || cx.replica.broadcast.applied() >= asked.at,
            "a decided prefix is applied at once"
        );
        let time = cx.clock.time(cx.now, cx.replica);
        prefetch_reads(cx.replica, asked.reads.iter());
        for mut read in asked.reads.drain(..) {
            if let Target::Count(_, confirmed) | Target::Census(_, confirmed) = &mut read.target {
                *confirmed = asked.at;
            }
            match read.target {
                Target::Latch(latch) => self.latches.iter_mut().for_each(|latches| latches.confirm(latch)),
                Target::Check(ref check) => self.answer_check(cx, &read, check, time),
                _ => self.serve_read(cx, read, time),
            }
        }
        self.reads.reuse(asked.reads);
    }

    /// Resumes blocked requests, and returns whether any reads remain blocked.
    #[inline]
    pub(super) fn unblock(&mut self, cx: &mut Context<'_>) -> bool {
        self.blocked.unblock(cx, &mut self.waiting);
        self.unapplied.take_if(|unapplied| unapplied.end <= cx.replica.broadcast.applied());
        if let Some(latches) = &mut self.latches {
            latches.advance(cx, &mut self.blocked, &mut self.waiting, &mut self.expirer);
            self.latches.take_if(|latches| latches.is_idle());
        }
        self.expire_awaited_fields(cx);
        !self.blocked.is_empty()
    }

    /// Answers the long polls whose keys have changed.
    #[inline]
    pub(super) fn wake(&mut self, cx: &mut Context<'_>) {
        self.watchers.wake(cx, &mut self.waiting);
        if self.trackers.is_some()
            || !self.lock_queues.is_empty()
            || cx.replica.store().is_some_and(|store| store.rows().journal.is_some())
        {
            self.read_journal(cx);
        }
    }

    /// Passes the store's list of changed keys to the `Wait` queries, the locks' queues and the trackers.
    fn read_journal(&mut self, cx: &mut Context<'_>) {
        let Machine::Data(store) = &mut cx.replica.machine else { return };
        // Nobody knows what has changed in a store without a journal. It is new to the trackers, or has replaced the one they knew.
        let mut journal = store.rows_mut().journal.take().unwrap_or_else(|| Box::new(Journal::with_gap()));
        self.waits.wake(cx, &mut self.waiting, &journal);
        self.lock_queues.wake(cx, &mut self.waiting, &journal);
        if let Some(trackers) = &mut self.trackers {
            trackers.report_changes(cx, &mut self.waiting, &journal);
        }
        self.trackers.take_if(|trackers| trackers.is_empty());
        if let Machine::Data(store) = &mut cx.replica.machine {
            journal.clear();
            store.rows_mut().journal = Some(journal);
        }
        self.keep_journal(cx.replica);
    }

    /// Makes the store list the changes that the `Wait` queries, the locks' queues and the trackers need, and no others.
    fn keep_journal(&self, replica: &mut Replica) {
        let Machine::Data(store) = &mut replica.machine else { return };
        let lists_all = self.trackers.is_some() || !self.lock_queues.is_empty();
        if !lists_all && self.waits.is_empty() {
            store.rows_mut().journal = None;
        } else {
            store.rows_mut().journal.get_or_insert_default().lists_all = lists_all;
        }
    }

    /// Ends the waiting requests whose deadline has passed.
    #[inline]
    pub(super) fn expire_waiting(&mut self, cx: &mut Context<'_>) {
        if self.waiting.poll_timeout().is_some_and(|deadline| deadline <= cx.now) {
            // A request whose event has come must not time out.
            self.blocked.unblock(cx, &mut self.waiting);
            self.wake(cx);
            self.time_out(cx);
        }
    }

    #[inline(never)]
    fn time_out(&mut self, cx: &mut Context<'_>) {
        let mut work = 0;
        while work < TIMEOUTS_MAX
            && let Some((ticket, Waiter { reply_to, id, awaited })) = self.waiting.pop_overdue(cx.now)
        {
            work += if let Awaited::Version(hashes) = &awaited { hashes.len() } else { 1 };
            match awaited {
                Awaited::Obstacle => {
                    self.blocked.remove(ticket);
                    cx.refuse(reply_to, id, Refusal::Overloaded);
                }
                Awaited::Change(pattern) => {
                    let response = self.watchers.time_out(cx.replica, ticket, &pattern);
                    cx.reply(reply_to, id, response.into());
                }
                Awaited::Version(hashes) => {
                    self.waits.remove(ticket, &hashes);
                    self.on_read(cx, reply_to, id, Target::WaitTimeout);
                }
                Awaited::Release(key, place) => {
                    self.lock_queues.time_out(cx.now, &key, place);
                    self.on_read(cx, reply_to, id, Target::WaitTimeout);
                }
                Awaited::Invalidation => _ = self.on_read(cx, reply_to, id, Target::WaitTimeout),
            }
        }
    }

    #[inline]
    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        earliest([
            self.waiting.poll_timeout(),
            self.blocked.poll_timeout(),
            self.lock_queues.poll_timeout(),
            self.latches.as_ref().and_then(|latches| latches.poll_timeout()),
            self.trackers.as_ref().map(|trackers| trackers.poll_timeout()),
        ])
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
        mutate!(replica, AppendedToldFailed => self.refuse_proposals(replica, sink));
        self.proposals.reset();
        self.subscribes = VecDeque::new();
        self.size_at_shortage = None;
        self.refuse_waiting(replica, &Refusal::NotLeader, sink);
    }

    /// Refuses the reads, the waiting requests and the queued writers, and drops all latches and trackers.
    pub(super) fn refuse_waiting(&mut self, replica: &Replica, why: &Refusal, sink: &mut Sink) {
        // Another leader may replace the unapplied entries.
        self.unapplied = None;
        self.previous = Default::default();
        self.expirer = Expirer::default();
        for attempt in self.latches.take().into_iter().flat_map(|latches| latches.into_attempts()) {
            replica.refuse(attempt.reply_to, attempt.id, why.clone(), sink);
        }
        for read in self.reads.drain().filter(|read| !matches!(read.target, Target::Latch(_))) {
            replica.refuse(read.reply_to, read.id, why.clone(), sink);
        }
        for waiter in self.waiting.drain() {
            replica.refuse(waiter.reply_to, waiter.id, why.clone(), sink);
        }
        (self.blocked, self.watchers, self.waits, self.lock_queues, self.trackers) = Default::default();
    }
}

fn check_owned<'k>(replica: &Replica, keys: impl IntoIterator<Item = &'k Bytes>) -> Result<(), Refusal> {
    let rows = replica.store().ok_or(Refusal::Malformed)?.rows();
    keys.into_iter().try_for_each(|key| rows.check_owned(key)).map_err(|refusal| replica.with_epoch(refusal))
}

/// Whether a command needs a time stamp, because its result may depend on the time or it may delete a queue's deliveries. A
/// plain PUT never does.
fn needs_stamp(replica: &Replica, command: &Bytes) -> bool {
    let is_conditional = || {
        BorrowedWrite::of(command).is_some_and(|write| !matches!(write.change, BorrowedChange::Put { .. }))
    };
    let has_state = |keys: &Keyspace| {
        keys.expiring() > 0 || keys.has_collections() && replica.level.has(Feature::LinkedDeliveries)
    };
    Kind::of(command) == Kind::Call
        || replica.store().is_some_and(|store| has_state(store.keys())) && is_conditional()
}
