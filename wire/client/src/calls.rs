//! Routes, encodes and completes the calls and queries of feature level 3.

use std::time::Duration;

use bytes::Bytes;
use haystack_wire::Instant;
use haystack_wire::arena::detached;
use haystack_wire::codec::{Decode as _, Encode as _, Reader, encode_whole};
use haystack_wire::ids::{GroupId, SessionId, Slot, Version};
use haystack_wire::message::admin::SlotRange;
use haystack_wire::message::backup::{BackupReply, BackupRequest};
use haystack_wire::message::client::{Command, Effect, Outcome, Versioned};
use haystack_wire::message::data::{
    Call, Change, Decision, EventKind, Item, KEYS_MAX, OpResult, Query, Response, TRANSACTION_BYTES_MAX,
    UNCOMMITTED, Verdict, WATCH_WAIT_MAX_MS,
};
use haystack_wire::message::forward::{
    PAYLOAD_BYTES_MAX, RECEIPT_BYTES_MAX, RECEIPTS_MAX, Receipt, reply_in,
};
use haystack_wire::message::turn::{CommitOptions, Envelope, TurnRequest};
use haystack_wire::queue::Queue as _;
use haystack_wire::slot::slot_of;

use super::coordinator::Coordinator;
use super::data::{self, Absences, Answer, Completion, EXECUTE_OVERHEAD, Invalid, Request};
use super::forward::{Forward, answer_in};
use super::large::{LargeStep, Run};
use super::operation::Work;
use super::ops::{Bound, Key, Op, State};
use super::oversized::check_edits;
use super::participants::{Part, Participants};
use super::{Client, Limits, OpId};
use crate::error::{Error, Ticket, Usage};

/// The state of a pending call or query.
#[derive(Debug)]
pub(super) enum Data {
    Transaction(Coordinator),
    Forward(Forward),
    Resolve(Ticket),
    Query(Query),
    Turn(TurnRequest),
    /// A `Release` that the client sends for a turn that a transaction's own calls will not end.
    Release(TurnRequest),
    Backup(Box<BackupRequest>),
    /// A `Prepare` or `Finish` that the client sends for a transaction.
    Part(Part),
    /// A `Resolve` that the client sends to unlock the keys of a transaction that ended with an unknown outcome.
    Fence(Ticket, Box<Participants>),
    Large(Box<Run>),
    /// A call that the client sends for a large commit.
    LargeStep(LargeStep),
}

/// A generous estimate of how long a partition works on a request, counted in whole thousands of its `operations`.
pub(super) fn work_time(operations: usize) -> Duration {
    const PER_THOUSAND: Duration = Duration::from_millis(15);
    PER_THOUSAND * (operations / 1000) as u32
}

/// The smallest range that contains all of `slots`, or `None` if there are none.
pub(super) fn span(slots: impl Iterator<Item = Slot>) -> Option<SlotRange> {
    slots
        .map(|slot| SlotRange { first: slot, last: slot })
        .reduce(|all, one| SlotRange { first: all.first.min(one.first), last: all.last.max(one.last) })
}

pub(super) fn fence(session: SessionId, seq: u64, key: &Bytes) -> Bytes {
    encode_whole(&Command::Resolve { session, seq, key: key.clone() })
}

/// Decodes a decision, copying its keys and values so that they do not pin the receive buffer.
pub(super) fn decode_decision(bytes: &[u8]) -> Option<Decision> {
    let mut reader = Reader::new(bytes);
    Decision::decode(&mut reader).ok().filter(|_| reader.remaining() == 0)
}

impl Data {
    /// The slot range that a single partition must own to serve the request. The request is routed by the last slot.
    pub(super) fn slots(&self) -> SlotRange {
        let slots = match self {
            Self::Transaction(coordinator) => Some(coordinator.local),
            Self::Resolve(ticket) | Self::Fence(ticket, _) => span([slot_of(&ticket.key)].into_iter()),
            Self::Query(Query::Read { keys } | Query::Observe { keys }) => {
                span(keys.iter().map(|wanted| slot_of(&wanted.key)))
            }
            Self::Forward(forward) => span([slot_of(&forward.key)].into_iter()),
            Self::Query(Query::Census { slot }) => span([*slot].into_iter()),
            Self::Query(
                Query::List { slots, .. }
                | Query::ListTyped { slots, .. }
                | Query::Watch { slots, .. }
                | Query::ChangesTyped { slots, .. }
                | Query::Count { slots },
            ) => Some(*slots),
            Self::Query(Query::Wait { keys, .. }) => span(keys.iter().map(|awaited| slot_of(&awaited.key))),
            Self::Turn(request) | Self::Release(request) => span(request.keys().map(|key| slot_of(key))),
            Self::Backup(request) => Some(request.slots),
            Self::Part(part) => Some(part.slots),
            Self::Large(run) => span([slot_of(run.home_key())].into_iter()),
            Self::LargeStep(step) => Some(step.slots),
        };
        slots.unwrap_or(SlotRange { first: Slot(0), last: Slot(0) })
    }

    /// How long the leader may hold the request, if it is a long poll.
    pub(super) fn wait(&self) -> Option<Duration> {
        match *self {
            Self::Query(Query::Watch { wait_ms: ms @ 1.., .. } | Query::Wait { wait_ms: ms @ 1.., .. }) => {
                Some(Duration::from_millis(ms.min(WATCH_WAIT_MAX_MS).into()))
            }
            _ => None,
        }
    }

    /// Whether the leader is expected to answer without waiting for other clients, so that the time until the answer
    /// measures the cluster's speed.
    pub(super) fn is_prompt(&self) -> bool {
        self.wait().is_none()
            && !matches!(self, Self::Turn(TurnRequest::Take { .. }) | Self::Forward(_) | Self::LargeStep(_))
    }

    /// Whether a final refusal ends the operation even while earlier attempts are unanswered.
    pub(super) const fn is_idempotent(&self) -> bool {
        match self {
            Self::Transaction(coordinator) => coordinator.is_reading(),
            Self::Forward(_) | Self::Resolve(_) | Self::Large(_) => false,
            Self::LargeStep(_)
            | Self::Query(_)
            | Self::Turn(_)
            | Self::Part(_)
            | Self::Fence(..)
            | Self::Release(_)
            | Self::Backup(_) => true,
        }
    }

    /// Whether the request's transaction may hold locks that other requests wait for.
    pub(super) const fn holds_locks(&self) -> bool {
        match self {
            Self::Transaction(coordinator) => coordinator.participants.is_some(),
            Self::Part(_) | Self::Fence(..) | Self::Release(_) | Self::Turn(_) | Self::Large(_) => true,
            Self::Forward(_) | Self::Resolve(_) | Self::Query(_) | Self::Backup(_) | Self::LargeStep(_) => {
                false
            }
        }
    }

    /// The extra time to wait for the answer to a request with very many keys. Resending it any earlier would only
    /// multiply the work.
    pub(super) fn work_time(&self) -> Duration {
        match self {
            Self::Transaction(coordinator) => coordinator.work_time(),
            Self::Query(Query::Read { keys } | Query::Observe { keys })
            | Self::Turn(TurnRequest::Fetch { keys, .. } | TurnRequest::Take { keys, .. })
            | Self::Part(Part { call: Call::Prepare { keys, .. }, .. }) => work_time(keys.len()),
            Self::Part(Part { call: Call::Finish { updates, unchanged, .. }, .. }) => {
                let rows = updates
                    .iter()
                    .map(|it| if let Change::Edit(edit) = &it.change { edit.rows.len() } else { 0 });
                work_time(updates.len() + unchanged.len() + rows.sum::<usize>())
            }
            Self::LargeStep(step) => step.work_time(),
            _ => Duration::ZERO,
        }
    }

    /// Bytes of keys and values that count towards the limit.
    pub(super) fn bytes(&self) -> usize {
        match self {
            Self::Transaction(coordinator) => coordinator.bytes,
            Self::Forward(forward) => forward.key.len() + forward.payload.len(),
            Self::Resolve(ticket) => ticket.key.len(),
            Self::Query(query) => keys_of(query).map(Bytes::len).sum(),
            Self::Turn(request) => request.keys().map(Bytes::len).sum(),
            Self::Part(_) | Self::Release(_) | Self::Fence(..) | Self::Backup(_) | Self::LargeStep(_) => 0,
            Self::Large(run) => run.bytes,
        }
    }
}

impl Op {
    /// Encodes the command for the next attempt of a call or query.
    pub(super) fn encode_data(&mut self) -> Option<Bytes> {
        let may_be_held = self.may_be_appended();
        Some(match self.work.data_mut()? {
            Data::Transaction(coordinator) => {
                coordinator.encode(self.session, self.ack_below, self.is_fencing)
            }
            Data::Forward(forward) => forward.encode(self.session?, self.ack_below, may_be_held),
            Data::Resolve(ticket) | Data::Fence(ticket, _) => fence(ticket.session, ticket.seq, &ticket.key),
            Data::Large(run) => run.encode_decision(self.session?, self.ack_below)?,
            Data::LargeStep(step) => step.command.clone(),
            Data::Query(query) => encode_whole(query),
            Data::Turn(request) | Data::Release(request) => encode_whole(request),
            Data::Backup(request) => encode_whole(&**request),
            Data::Part(part) => Envelope::encode_guarded(part.guard.as_ref(), part.options, &part.call),
        })
    }
}

impl Request {
    /// The value of [`Data::bytes`] for this request once it is submitted.
    #[doc(hidden)]
    pub fn bytes(&self) -> usize {
        match self {
            Self::Transaction(transaction)
            | Self::Commit(transaction, _)
            | Self::Guarded(transaction, ..) => transaction.encoded_len(),
            Self::CommitFor(transaction, _, receipts) => {
                transaction.encoded_len() + receipts.iter().map(Receipt::encoded_len).sum::<usize>()
            }
            Self::Forward { key, payload } => key.len() + payload.len(),
            Self::Resolve(ticket) => ticket.key.len(),
            Self::Query(query) => keys_of(query).map(Bytes::len).sum(),
            Self::Turn(request) => request.keys().map(Bytes::len).sum(),
            Self::Backup(_) => 0,
            Self::Large(commit) => commit.transaction.encoded_len(),
        }
    }
}

fn keys_of(query: &Query) -> impl Iterator<Item = &Bytes> {
    let (keys, first, second) = match query {
        Query::Read { keys } | Query::Observe { keys } => (&keys[..], None, None),
        Query::Count { .. } | Query::Census { .. } => (&[][..], None, None),
        Query::List { prefix, after, .. } | Query::ListTyped { prefix, after, .. } => {
            (&[][..], Some(prefix), after.as_ref())
        }
        Query::Watch { pattern, .. } | Query::ChangesTyped { pattern, .. } => {
            (&[][..], Some(pattern.bytes()), None)
        }
        Query::Wait { .. } => (&[][..], None, None),
    };
    let awaited = if let Query::Wait { keys, .. } = query { &keys[..] } else { &[] };
    keys.iter()
        .map(|wanted| &wanted.key)
        .chain(first)
        .chain(second)
        .chain(awaited.iter().map(|awaited| &awaited.key))
}

const fn check_size(bytes: usize, limit: usize) -> Result<(), Invalid> {
    if bytes > limit { Err(Invalid::TooLarge { bytes, limit }) } else { Ok(()) }
}

fn check(request: &Request, limits: &Limits) -> Result<(), Invalid> {
    // Many long keys can make a query too large for a daemon to decode.
    if matches!(request, Request::Query(_) | Request::Turn(_)) && request.bytes() > TRANSACTION_BYTES_MAX {
        return Err(Invalid::TooLarge { bytes: request.bytes(), limit: TRANSACTION_BYTES_MAX });
    }
    match request {
        Request::Transaction(transaction)
        | Request::Commit(transaction, _)
        | Request::Guarded(transaction, ..) => data::check(transaction, limits),
        Request::CommitFor(_, _, receipts) if receipts.len() > RECEIPTS_MAX => {
            Err(Invalid::TooManyReceipts { count: receipts.len(), limit: RECEIPTS_MAX })
        }
        Request::CommitFor(transaction, _, receipts) => {
            data::check(transaction, limits)?;
            check_size(receipts.iter().map(|receipt| receipt.reply.len()).sum(), RECEIPT_BYTES_MAX)?;
            check_size(request.bytes(), TRANSACTION_BYTES_MAX - EXECUTE_OVERHEAD)
        }
        Request::Forward { key, payload } => {
            data::check_key(key, limits)?;
            check_size(payload.len(), PAYLOAD_BYTES_MAX)
        }
        Request::Resolve(ticket) => Ok(data::check_key(&ticket.key, limits)?),
        Request::Query(Query::Read { keys } | Query::Observe { keys }) if keys.len() > KEYS_MAX => {
            Err(Invalid::TooManyKeys { count: keys.len(), limit: KEYS_MAX })
        }
        Request::Query(query) => Ok(keys_of(query).try_for_each(|key| data::check_key(key, limits))?),
        Request::Turn(request) => match request.keys().count() {
            count if count > KEYS_MAX => Err(Invalid::TooManyKeys { count, limit: KEYS_MAX }),
            _ => Ok(request.keys().try_for_each(|key| data::check_key(key, limits))?),
        },
        Request::Large(commit) => data::check_items(&commit.transaction, limits),
        Request::Backup(_) => Ok(()),
    }
}

/// Takes ownership of a response. Items and events are copied out of the receive buffer, but a page keeps sharing it,
/// as in a scan.
pub(super) fn take_response(response: &mut Response) -> Response {
    match response {
        Response::Items { items, .. } => {
            items.iter_mut().flatten().for_each(|item| item.value = detached(&item.value));
        }
        Response::Changes { events, .. } | Response::TypedChanges { events, .. } => {
            for event in events {
                event.key = detached(&event.key);
                if let EventKind::Put(value) = &mut event.kind {
                    *value = detached(value);
                }
            }
        }
        _ => {}
    }
    core::mem::replace(response, Response::TooLarge)
}

/// Converts a plain write's effect into the verdict that the equivalent transaction would have.
fn verdict_of(effect: &Effect) -> Verdict {
    match effect {
        Effect::Written => Verdict::Then(vec![OpResult::Done { previous: None }]),
        Effect::Deleted { previous } => Verdict::Then(vec![OpResult::Done { previous: *previous }]),
        Effect::Mismatch { actual } => {
            let item = |found: &Versioned| Item {
                value: detached(&found.value),
                version: found.version,
                ttl_ms: None,
                date: None,
            };
            Verdict::Otherwise(vec![OpResult::Got(actual.as_ref().map(item))])
        }
    }
}

impl Client {
    /// Begins a [`Request`], which needs feature level 3. [`poll_data_completion`](Self::poll_data_completion) returns
    /// its result. It counts towards the same limits as operations begun by [`submit`](Self::submit).
    ///
    /// # Errors
    /// As for [`submit`](Self::submit); the request is then not sent. Errors from [`data::check`] other than [`Usage`]
    /// errors are reported as [`Error::Io`] of kind `InvalidInput`.
    pub fn submit_data(
        &mut self,
        now: Instant,
        mut request: Request,
        deadline: Instant,
    ) -> Result<OpId, Error> {
        let checked = check(&request, &self.config.limits);
        if let Request::Transaction(transaction) = &mut request
            && self.oversized.is_allowed
            && let Err(reason) = checked.and_then(|()| check_edits(transaction))
        {
            return self.submit_oversized(now, core::mem::take(transaction), false, reason, deadline);
        }
        checked.map_err(Invalid::into_error)?;
        let operation = |data| Op::new(Work::Data(Box::new(data)), deadline, GroupId::DIRECTORY);
        let commit = |transaction, options| {
            operation(Data::Transaction(Coordinator::new(transaction, options, Absences::new())))
        };
        let receipts =
            if let Request::CommitFor(.., receipts) = &request { receipts.len() as i64 } else { 0 };
        let op = match request {
            Request::Transaction(transaction)
            | Request::Commit(transaction, _)
            | Request::Guarded(transaction, ..)
            | Request::CommitFor(transaction, ..)
                if transaction.keys().next().is_none() =>
            {
                let key = self.register(commit(transaction, CommitOptions::default()))?;
                // A transaction without keys has no home that could use a receipt.
                let unusable = (0..receipts).map(OpResult::Number).collect();
                let verdict =
                    if receipts == 0 { Verdict::Then(Vec::new()) } else { Verdict::Otherwise(unusable) };
                let answer = Answer::Executed { at: UNCOMMITTED, verdict };
                self.complete_data(now, key, Ok(answer));
                return Ok(key.id());
            }
            Request::Transaction(transaction) => commit(transaction, CommitOptions::default()),
            Request::Commit(transaction, options) => commit(transaction, options),
            Request::Guarded(transaction, options, absences) => {
                operation(Data::Transaction(Coordinator::new(transaction, options, absences)))
            }
            Request::CommitFor(transaction, options, receipts) => operation(Data::Transaction(
                Coordinator::new(transaction, options, Absences::new()).with_receipts(receipts),
            )),
            Request::Forward { key, payload } => operation(Data::Forward(Forward {
                key,
                payload,
                is_inquiring: false,
                is_resent: self.resends_payloads,
            })),
            Request::Large(commit) => operation(Data::Large(Box::new(Run::new(
                *commit,
                self.part_size,
                deadline.saturating_since(now),
            )?))),
            Request::Turn(request) => operation(Data::Turn(request)),
            Request::Resolve(ticket) => operation(Data::Resolve(ticket)),
            Request::Backup(request) => operation(Data::Backup(request)),
            Request::Query(query) => {
                self.has_watched |= matches!(query, Query::Watch { .. } | Query::Wait { .. });
                let mut op = operation(Data::Query(query));
                // Bind the query to the current cluster, since it may contain a log position that is meaningless in any
                // other.
                op.bound = self.map.as_ref().map(|map| Bound::any_history(map.cluster));
                op
            }
        };
        self.admit(now, op)
    }

    /// Returns the next result of a request begun by [`submit_data`](Self::submit_data).
    pub fn poll_data_completion(&mut self) -> Option<Completion> {
        let completion = self.data_completions.pop_oldest()?;
        self.held -= 1;
        self.decided.retain(|op| *op != completion.op);
        Some(completion)
    }

    /// Returns the next [`Request::CommitFor`] across partitions that has committed with the verdict `Then`. Its
    /// completion follows when its keys are unlocked. An operation is not returned after its completion was collected.
    pub fn poll_decided(&mut self) -> Option<OpId> {
        self.decided.pop_front()
    }

    /// Checks an operation against the slots `owned` by its target partition, and returns whether to send it. If the
    /// partition lacks some of the required slots, a query fails and a transaction may be fenced or restarted.
    pub(super) fn fit_data(&mut self, now: Instant, key: Key, owned: SlotRange) -> bool {
        let Some(data) = self.ops.get(key).and_then(|op| op.work.data()) else { return false };
        let SlotRange { first, last } = data.slots();
        let fits = owned.first <= first;
        if matches!(data, Data::Transaction(_)) {
            return self.fit_transaction(now, key, fits);
        }
        if matches!(data, Data::Large(_)) {
            return self.advance_large(now, key);
        }
        if !fits {
            self.complete_data(now, key, Err(Usage::NoPartition { first, last }.into()));
        }
        fits
    }

    /// Handles an answer other than a refusal.
    pub(super) fn on_data_outcome(&mut self, now: Instant, key: Key, attempt: u32, outcome: &mut Outcome) {
        let Some(op) = self.ops.get_mut(key) else { return };
        if matches!((op.work.data(), &*outcome), (Some(Data::Part(_)), Outcome::Response(_))) {
            // Only the other attempts of a `Prepare` can still take locks that the client does not know of.
            op.end_attempt(attempt);
        }
        let answer = match (op.work.data(), outcome) {
            (Some(Data::Fence(..)), Outcome::SessionExpired) => Some(Answer::Expired),
            (Some(Data::Forward(_)), outcome) => return self.on_forward_outcome(now, key, attempt, outcome),
            (Some(Data::Large(_)), outcome) => return self.on_decision_outcome(now, key, attempt, outcome),
            (Some(Data::LargeStep(_)), Outcome::Large(reply)) => return self.on_large_reply(now, key, reply),
            (Some(Data::Transaction(_)), outcome) => return self.on_home_outcome(now, key, attempt, outcome),
            (
                Some(Data::Query(_) | Data::Turn(_) | Data::Release(_) | Data::Part(_)),
                Outcome::Response(response),
            ) => Some(Answer::Response(take_response(response))),
            (Some(Data::Backup(_)), Outcome::Backup(reply)) => {
                Some(Answer::Backup(core::mem::replace(reply, Box::new(BackupReply::Done))))
            }
            (Some(Data::Resolve(_)), Outcome::Applied { at, effect }) => {
                Some(Answer::Executed { at: *at, verdict: verdict_of(effect) })
            }
            (Some(&Data::Resolve(Ticket { session, .. })), Outcome::Executed { at, decision }) => {
                answer_in(decision).or_else(|| {
                    self.resolved_verdict(session, decision)
                        .map(|verdict| Answer::Executed { at: *at, verdict })
                })
            }
            (Some(Data::Resolve(_)), Outcome::NeverApplies) => Some(Answer::NeverApplies),
            (Some(&Data::Resolve(Ticket { session, .. })), Outcome::SessionExpired) => {
                if session.group == op.group {
                    self.drop_session(session);
                }
                Some(Answer::Expired)
            }
            _ => None,
        };
        match answer {
            Some(answer) => self.complete_data(now, key, Ok(answer)),
            None => self.stats.malformed += 1,
        }
    }

    /// Decodes the verdict in a reply to `Resolve`. If the decision has updates for other partitions, abandons the
    /// session: a later write would acknowledge the decision while those partitions may still need it.
    fn resolved_verdict(&mut self, session: SessionId, decision: &Bytes) -> Option<Verdict> {
        let Decision { updates, verdict } = decode_decision(decision)?;
        if !updates.is_empty() {
            self.drop_session(session);
        }
        Some(verdict)
    }

    /// Completes an [`Operation::Resolve`](super::Operation::Resolve) whose ticket turned out to belong to a
    /// transaction.
    pub(super) fn on_resolved_transaction(&mut self, now: Instant, key: Key, at: Version, decision: &Bytes) {
        let Some(ticket) = self.ops.get(key).and_then(|op| op.work.resolves()) else { return };
        let effect = match self.resolved_verdict(ticket.session, decision) {
            Some(Verdict::Then(_)) => Effect::Written,
            Some(Verdict::Otherwise(_) | Verdict::Failed(_)) => Effect::Mismatch { actual: None },
            None if reply_in(decision).is_some() => Effect::Written,
            None => return self.stats.malformed += 1,
        };
        self.complete(now, key, Ok(super::Answer::Applied { at, effect }));
    }

    /// Completes an operation. The result goes to the caller or, for a `Prepare` or `Finish`, to its transaction.
    pub(super) fn complete_data(&mut self, now: Instant, key: Key, mut outcome: Result<Answer, Error>) {
        let Some(op) = self.take(key) else { return };
        match op.work.data() {
            Some(Data::Large(run)) => outcome = self.end_large(now, run, outcome),
            Some(Data::LargeStep(step)) => return self.end_large_step(now, step, outcome.err()),
            Some(Data::Transaction(_)) => return self.end_transaction(now, key, op, outcome),
            Some(Data::Part(Part { call: Call::Prepare { .. }, .. })) => {
                return self.end_prepare(now, key, &op, outcome);
            }
            Some(Data::Part(_)) => return self.end_finish(now, op, &outcome),
            Some(Data::Release(_)) => return self.finishing -= 1,
            Some(Data::Fence(ticket, _)) => {
                // The outcome is still unknown, so the servers must recover the locks.
                self.fences.remove(&(ticket.session, ticket.seq));
                self.finishing -= 1;
                return;
            }
            Some(Data::Resolve(ticket)) if outcome.is_ok() => {
                self.settle(now, ticket.session, ticket.seq, false)
            }
            _ => {}
        }
        let is_unknown = matches!(outcome, Err(Error::Unknown(_)));
        self.hand_back(Completion { op: key.id(), outcome, group: op.group, session: op.session }, op.bytes);
        if let Some((session, seq)) = op.session {
            self.stats.unknown += u64::from(is_unknown);
            self.settle(now, session, seq, is_unknown);
        }
    }

    pub(super) fn hand_back(&mut self, completion: Completion, bytes: usize) {
        self.held_bytes -= bytes;
        if let Some(completion) = self.oversized.intercept(completion) {
            self.data_completions.push_back(completion);
        }
    }

    /// Resends a group's long polls soon, because its former leader may never answer them. Skips the operation whose
    /// reply revealed the new leader.
    pub(super) fn redirect_long_polls(&mut self, now: Instant, group: GroupId, except: Key) {
        let leader = self.groups.get(&group).and_then(|group| self.endpoint.link_to(group.leader?));
        for (key, op) in self.ops.iter_mut() {
            if let State::Sent(since) = op.state
                && op.group == group
                && op.work.wait().is_some()
                && op.link != leader
                && key != except
            {
                // Back off first: two nodes may each name the other as leader.
                (op.state, op.turns) = (State::BackingOff, 0);
                op.wake = now.max(since + self.config.timeouts.backoff);
                self.wheel.arm(key.place, op.wake.min(op.deadline));
            }
        }
    }
}
