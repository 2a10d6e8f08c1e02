//! The coordinator of a transaction (docs/internals/operations.md#transactions).
//!
//! Each *try* of a transaction is one operation, routed to the *home* partition, which decides the transaction. A try
//! reserves a sequence number, waits for the [participants](super::participants) to lock their keys, and sends
//! `Execute`. Since each try is a new operation, it never receives a reply meant for an earlier try.
//!
//! Safety rests on three rules:
//! - Each sequence number is used for only one `Execute`. Resent copies differ only in `ack_below`.
//! - Locks are released without a decision only if that `Execute` can never apply.
//! - A sequence number is acknowledged only when no participant can still need its decision. If that is uncertain, the
//!   session is abandoned: it is neither used nor closed, and the servers finish the transaction.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use haystack_wire::Instant;
use haystack_wire::codec::{Encode as _, encode_whole};
use haystack_wire::ids::{GroupId, SessionId, Slot, Version};
use haystack_wire::message::admin::SlotRange;
use haystack_wire::message::client::{Outcome, Refusal};
use haystack_wire::message::data::{
    Call, Decision, Failure, Observed, Query, Response, TRANSACTION_BYTES_MAX, Test, Transaction,
    TransactionId, UNCOMMITTED, Verdict, Wanted,
};
use haystack_wire::message::directory::PartitionMap;
use haystack_wire::message::forward::Receipt;
use haystack_wire::message::turn::{CommitOptions, Envelope, Guard, TurnRequest};
use haystack_wire::slot::slot_of;

use super::calls::{Data, decode_decision, fence, span, take_response, work_time};
use super::data::{Absences, Answer, Completion};
use super::ops::{Key, Op, State};
use super::participants::{Locking, Participants};
use super::{Client, OpId};
use crate::error::{Error, Wait};

/// New tries across partitions wait while this many participants are being locked or unlocked. This leaves room for
/// the `Finish` and `Release` calls of all running tries.
pub(super) const PARTICIPANTS_MAX: usize = 16_384;

#[derive(Debug)]
pub(super) struct Coordinator {
    transaction: Transaction,
    pub(super) options: CommitOptions,
    pub(super) absences: Absences,
    /// `None` unless the request is a `CommitFor`.
    receipts: Option<Vec<Receipt>>,
    /// The encoded length of the transaction and its receipts.
    pub(super) bytes: usize,
    /// The slot range that spans all of the transaction's keys.
    slots: SlotRange,
    /// The slot range of the keys that are not locked in other partitions. The home partition must own this whole
    /// range.
    pub(super) local: SlotRange,
    pub(super) phase: Phase,
    /// The locks in other partitions. Set only if the try spans several partitions.
    pub(super) participants: Option<Box<Participants>>,
    /// This try's share of [`Client::participating`].
    participant_count: usize,
    /// The operation ID that the caller was given. Saved on the first restart, because each try has a new key in the
    /// operation table.
    id: Option<OpId>,
    /// The number of earlier tries that were fenced or nearly ran out of time. Each doubles the timeout (patience) of the
    /// locks.
    slow_tries: u32,
    /// The final refusal of an `Execute`, which becomes the result if fencing shows that no other attempt applied.
    refusal: Option<Refusal>,
}

#[derive(Debug)]
pub(super) enum Phase {
    /// Waiting for a map or a sequence number.
    New,
    /// The transaction is read-only and within one partition, so it runs as a query for these keys.
    Reading(Vec<Wanted>),
    /// Waiting for `Prepare` calls, whose timers also enforce the transaction's deadline.
    Preparing,
    Executing,
    /// Decided, and waiting for the participants to finish.
    Finishing(Box<Answer>),
}

pub(super) const TOO_LARGE: Answer =
    Answer::Executed { at: UNCOMMITTED, verdict: Verdict::Failed(Failure::TooLarge) };

impl Coordinator {
    pub(super) fn new(transaction: Transaction, options: CommitOptions, absences: Absences) -> Self {
        let slots = span(transaction.keys().map(|(key, _)| slot_of(key)));
        let slots = slots.unwrap_or(SlotRange { first: Slot(0), last: Slot(0) });
        let bytes = transaction.encoded_len();
        Self {
            transaction,
            options: CommitOptions { is_immediate: false, ..options },
            absences,
            receipts: None,
            bytes,
            slots,
            local: slots,
            phase: Phase::New,
            participants: None,
            participant_count: 0,
            id: None,
            slow_tries: 0,
            refusal: None,
        }
    }

    pub(super) fn with_receipts(self, receipts: Vec<Receipt>) -> Self {
        let bytes = self.bytes + receipts.iter().map(Receipt::encoded_len).sum::<usize>();
        Self { bytes, receipts: Some(receipts), ..self }
    }

    fn receipts(&self) -> &[Receipt] {
        self.receipts.as_deref().unwrap_or_default()
    }

    /// See [`Data::work_time`].
    pub(super) fn work_time(&self) -> Duration {
        let Transaction { conditions, then, otherwise } = &self.transaction;
        let rows = then.iter().map(|op| op.action.edited_rows());
        work_time(conditions.len() + then.len() + otherwise.len() + rows.sum::<usize>())
    }

    /// Whether the caller would rather read again than wait for a participant's key.
    pub(super) const fn is_optimistic(&self) -> bool {
        self.receipts.is_some()
    }

    pub(super) const fn is_new(&self) -> bool {
        matches!(self.phase, Phase::New)
    }

    pub(super) const fn is_reading(&self) -> bool {
        matches!(self.phase, Phase::Reading(_))
    }

    /// Whether the transaction has changed nothing because its data exceeds a log entry, and has no option that a large
    /// commit lacks. A read has already tried to download its values.
    fn may_succeed_as_large(&self, outcome: &Result<Answer, Error>) -> bool {
        let is_too_large = match outcome {
            Ok(Answer::Executed { verdict, .. }) => matches!(verdict, Verdict::Failed(Failure::TooLarge)),
            Err(Error::Refused(Refusal::TooLarge { limit })) => *limit == TRANSACTION_BYTES_MAX as u64,
            _ => false,
        };
        is_too_large
            && !self.is_reading()
            && self.receipts.is_none()
            && self.absences.is_empty()
            && self.options == CommitOptions::default()
    }

    /// The key by which the transaction's ticket is routed to its home partition.
    pub(super) fn home_key(&self) -> Bytes {
        self.transaction.home().map(|(key, _)| key.clone()).unwrap_or_default()
    }

    /// Encodes the command for the transaction's next attempt.
    pub(super) fn encode(
        &mut self,
        session: Option<(SessionId, u64)>,
        ack_below: u64,
        is_fencing: bool,
    ) -> Bytes {
        let Some((session, seq)) = session else {
            let keys = distinct_keys(&self.transaction);
            // Only the answer to an `Observe` tells a collection from an empty string.
            let tests_empty =
                self.transaction.conditions.iter().any(|it| it.test == Test::Value(Bytes::new()));
            return encode_whole(&if tests_empty { Query::Observe { keys } } else { Query::Read { keys } });
        };
        if is_fencing {
            return fence(session, seq, &self.home_key());
        }
        let remote = self.participants.as_ref().map_or_else(Vec::new, |all| all.remote());
        let guard = guard(&self.absences, self.local, self.transaction.conditions.iter().map(|it| &it.key));
        // Move the transaction into the command and back, because cloning it would slow down increments.
        let transaction = core::mem::take(&mut self.transaction);
        let call = match self.receipts() {
            [] => Call::Execute { session, seq, ack_below, transaction, remote },
            receipts => {
                Call::ExecuteFor { receipts: receipts.to_vec(), session, seq, ack_below, transaction, remote }
            }
        };
        let bytes = Envelope::encode_guarded(guard.as_ref(), self.options, &call);
        if let Call::Execute { transaction, .. } | Call::ExecuteFor { transaction, .. } = call {
            self.transaction = transaction;
        }
        bytes
    }

    /// Gives up the transaction's turn, if it has one. Returns a `Release` for each of its partitions.
    pub(super) fn end_turn(&mut self, map: Option<&PartitionMap>) -> Vec<TurnRequest> {
        let (Some(turn), Some(map)) = (self.options.turn.take(), map) else { return Vec::new() };
        let keys: BTreeMap<_, _> =
            self.transaction.keys().map(|(key, _)| (map.group_of(slot_of(key)), key)).collect();
        keys.into_values().map(|key| TurnRequest::Release { turn, key: key.clone() }).collect()
    }

    /// Evaluates a transaction that only reads, given the response for `keys`. Returns `None` for an invalid response.
    fn evaluate(&self, keys: &[Wanted], group: GroupId, response: Response) -> Option<Answer> {
        let item = |observed| if let Observed::Present(item) = observed { Some(item) } else { None };
        let (index, items, excerpts) = match response {
            Response::Items { at, items } => (at, items, Vec::new()),
            Response::Observed { at, keys } => (at, keys.into_iter().map(item).collect(), Vec::new()),
            Response::Fetched { at, keys, excerpts } => (at, keys.into_iter().map(item).collect(), excerpts),
            Response::TooLarge => return Some(TOO_LARGE),
            _ => return None,
        };
        let position = |key: &Bytes| keys.binary_search_by(|wanted| wanted.key.cmp(key)).ok();
        let read = |key: &Bytes, _| items[position(key)?].clone();
        let is_collection =
            |key: &Bytes| excerpts.binary_search_by_key(&position(key), |it| Some(it.key as usize)).is_ok();
        (items.len() == keys.len()).then(|| Answer::Executed {
            at: Version { group, index },
            verdict: self.transaction.evaluate_typed(read, is_collection).0,
        })
    }
}

/// The guard of a call that lists `keys`, and goes to the partition with these slots.
pub(super) fn guard<'k>(
    absences: &Absences,
    slots: SlotRange,
    keys: impl Iterator<Item = &'k Bytes>,
) -> Option<Guard> {
    let mut guard = None;
    for (position, key) in (0..).zip(keys) {
        if let Some(&since) = absences.get(key)
            && (slots.first..=slots.last).contains(&slot_of(key))
        {
            let guard = guard.get_or_insert_with(|| Guard { since, keys: Vec::new() });
            guard.since = guard.since.min(since);
            guard.keys.push(position);
        }
    }
    guard
}

/// Each key of a transaction once, in key order.
pub(super) fn distinct_keys(transaction: &Transaction) -> Vec<Wanted> {
    let mut keys: BTreeMap<&Bytes, bool> = BTreeMap::new();
    for (key, needs_value) in transaction.keys() {
        *keys.entry(key).or_default() |= needs_value;
    }
    keys.into_iter().map(|(key, needs_value)| Wanted { key: key.clone(), needs_value }).collect()
}

impl Op {
    pub(super) fn coordinator(&mut self) -> Option<&mut Coordinator> {
        match self.work.data_mut()? {
            Data::Transaction(coordinator) => Some(coordinator),
            _ => None,
        }
    }

    /// Switches a transaction to fencing after its `Execute` was refused for good. Returns whether it switched.
    pub(super) fn fence_refused_execute(&mut self, refusal: &Refusal) -> bool {
        if matches!(refusal, Refusal::Forbidden | Refusal::Malformed)
            && !self.is_fencing
            && self.may_be_appended()
            && let Some(coordinator) = self.coordinator()
            && matches!(coordinator.phase, Phase::Executing)
        {
            coordinator.refusal = Some(refusal.clone());
            self.is_fencing = true;
            return true;
        }
        false
    }
}

impl Client {
    /// Updates a try after routing; `fits` says whether its home owns all local keys. Returns whether to send it.
    pub(super) fn fit_transaction(&mut self, now: Instant, key: Key, fits: bool) -> bool {
        let Some(op) = self.ops.get_mut(key) else { return false };
        let may_be_appended = op.may_be_appended();
        let Some(coordinator) = op.coordinator() else { return false };
        match coordinator.phase {
            Phase::New
                if fits && coordinator.transaction.is_read_only() && coordinator.receipts().is_empty() =>
            {
                coordinator.phase = Phase::Reading(distinct_keys(&coordinator.transaction));
            }
            Phase::Executing if !fits && may_be_appended => op.is_fencing = true,
            Phase::Executing | Phase::Reading(_) if !fits => {
                self.try_again(now, key);
                return false;
            }
            _ => {}
        }
        true
    }

    /// Starts a try that has just been given its sequence number. Returns whether keys in other partitions must be
    /// locked before `Execute` is sent.
    pub(super) fn start_transaction(&mut self, now: Instant, key: Key) -> bool {
        let may_overlap = self.old_leaders_until <= now;
        let must_wait =
            !self.has_room_for_participants() || self.deferred.front().is_some_and(|first| *first != key);
        let (Some(map), Some(op)) = (&self.map, self.ops.get_mut(key)) else { return false };
        let (Some((session, seq)), Some(coordinator)) = (op.session, op.coordinator()) else { return false };
        if !coordinator.is_new() {
            return false;
        }
        let SlotRange { first, last: home } = coordinator.slots;
        if first == home || map.group_of(first) == map.group_of(home) {
            coordinator.phase = Phase::Executing;
            return false;
        }
        if must_wait {
            (op.state, op.wake) = (State::Deferred, op.deadline);
            self.wheel.arm(key.place, op.deadline);
            self.deferred.push_back(key);
            return true;
        }
        let id = TransactionId { session, seq, home };
        let mut participants = Participants::new(id, &coordinator.transaction, map);
        let partitions = participants.partitions(map);
        coordinator.participant_count = partitions - 1;
        self.participating += coordinator.participant_count;
        participants.set_patience(partitions, self.answer_time.bound(), coordinator.slow_tries);
        let is_first_try = coordinator.id.is_none();
        // A turn may not cover all keys, and waiting for another key while holding the turn could deadlock.
        if may_overlap && is_first_try && (partitions > 2 || coordinator.options.turn.is_some()) {
            participants.locking = Locking::Parallel;
        }
        coordinator.phase = Phase::Preparing;
        coordinator.participants = Some(Box::new(participants));
        op.state = State::Waiting;
        self.wheel.disarm(key.place);
        self.prepare_next(now, key);
        true
    }

    const fn has_room_for_participants(&self) -> bool {
        self.participating + self.finishing < PARTICIPANTS_MAX
    }

    /// Starts the deferred tries for which there is room now.
    pub(super) fn start_deferred(&mut self, now: Instant) {
        while let Some(&key) = self.deferred.front()
            && self.has_room_for_participants()
        {
            // The try stays in the queue while it is routed, because only the first in the queue may start.
            self.route_taken(now, [key]);
            self.deferred.pop_front();
        }
    }

    /// Handles the home partition's reply to a try.
    pub(super) fn on_home_outcome(&mut self, now: Instant, key: Key, attempt: u32, outcome: &mut Outcome) {
        let Some(op) = self.ops.get_mut(key) else { return };
        let group = op.group;
        let Some(coordinator) = op.coordinator() else { return };
        match (&coordinator.phase, outcome) {
            (Phase::Reading(keys), Outcome::Response(response)) => {
                match coordinator.evaluate(keys, group, take_response(response)) {
                    Some(answer) => self.complete_data(now, key, Ok(answer)),
                    None => self.stats.malformed += 1,
                }
            }
            (Phase::Executing, Outcome::Executed { at, decision }) => match decode_decision(decision) {
                Some(decision) => self.on_decided(now, key, *at, decision),
                None => self.stats.malformed += 1,
            },
            (Phase::Executing, Outcome::NeverApplies) => {
                if let Some(refusal) = coordinator.refusal.take() {
                    // The try can never apply, so it ends like one that has sent no `Execute`.
                    coordinator.phase = Phase::New;
                    return self.complete_data(now, key, Err(Error::Refused(refusal)));
                }
                coordinator.slow_tries += 1;
                self.try_again(now, key);
            }
            (Phase::Executing, Outcome::SessionExpired) => {
                op.end_attempt(attempt);
                self.on_home_session_expired(now, key);
            }
            (Phase::Finishing(_), _) => self.stats.late += 1,
            _ => self.stats.malformed += 1,
        }
    }

    fn on_decided(&mut self, now: Instant, key: Key, at: Version, Decision { updates, verdict }: Decision) {
        let answer = Answer::Executed { at, verdict };
        let Some(op) = self.ops.get_mut(key) else { return };
        let Some(coordinator) = op.coordinator().filter(|coordinator| coordinator.participants.is_some())
        else {
            return self.complete_data(now, key, Ok(answer));
        };
        if coordinator.receipts.is_some()
            && matches!(answer, Answer::Executed { verdict: Verdict::Then(_), .. })
        {
            self.decided.push_back(coordinator.id.unwrap_or(key.id()));
        }
        coordinator.phase = Phase::Finishing(Box::new(answer));
        let (state, group) = (core::mem::replace(&mut op.state, State::Waiting), op.group);
        op.wake = op.deadline;
        self.wheel.arm(key.place, op.deadline);
        self.unlist(key, state, group);
        self.finish_decided(now, key, updates);
    }

    /// Completes a decided transaction with the result stored in [`Phase::Finishing`].
    pub(super) fn complete_decided(&mut self, now: Instant, key: Key) {
        if let Some(Phase::Finishing(answer)) =
            self.ops.get_mut(key).and_then(Op::coordinator).map(|all| &all.phase)
        {
            let answer = Answer::clone(answer);
            self.complete_data(now, key, Ok(answer));
        }
    }

    fn on_home_session_expired(&mut self, now: Instant, key: Key) {
        let Some(op) = self.ops.get(key) else { return };
        let (Some(ticket), maybe_applied) = (op.ticket(), op.may_be_appended()) else { return };
        // Only the group that opened a session can declare it expired. A split-off group may never have known it.
        if ticket.session.group == op.group {
            self.stats.sessions_expired += 1;
            self.drop_session(ticket.session);
        }
        if maybe_applied {
            self.complete_data(now, key, Err(Error::SessionExpired { ticket, maybe_applied }));
        } else {
            self.try_again(now, key);
        }
    }

    /// Restarts a try that is still waiting for a key when its own locks are about to be recovered. Returns whether the
    /// try was restarted.
    pub(super) fn restart_before_recovery(&mut self, now: Instant, key: Key) -> bool {
        if let Some(op) = self.ops.get_mut(key).filter(|op| !op.may_be_appended())
            && let Some(coordinator) = op.coordinator()
            && matches!(coordinator.phase, Phase::Preparing | Phase::Executing)
            && coordinator.participants.as_ref().is_some_and(|all| all.is_near_recovery(now))
        {
            coordinator.slow_tries += 1;
            self.try_again(now, key);
            return true;
        }
        false
    }

    /// Restarts the transaction as a new operation. The current try must be certain never to apply.
    pub(super) fn try_again(&mut self, now: Instant, key: Key) {
        let Some(op) = self.take(key) else { return };
        let Op { work, deadline, group, session, .. } = op;
        let mut next = Op::new(work, deadline, group);
        let Some(coordinator) = next.coordinator() else { return };
        let participants = coordinator.participants.take();
        (coordinator.phase, coordinator.local, coordinator.refusal) = (Phase::New, coordinator.slots, None);
        self.participating -= core::mem::take(&mut coordinator.participant_count);
        // The next try waits for its first partition again, which could deadlock if it kept turns in later ones.
        let releases = coordinator.end_turn(self.map.as_ref());
        let id = *coordinator.id.get_or_insert(key.id());
        let next = self.ops.insert(next);
        self.restarted.insert(id, next);
        self.send_releases(now, releases);
        if let Some(mut participants) = participants {
            self.release(now, &mut participants);
        }
        if let Some((session, seq)) = session {
            self.settle(now, session, seq, false);
        }
        if now < deadline {
            self.route(now, next);
        } else {
            self.complete_data(now, next, Err(Error::Unreachable(Wait::Answer(group))));
        }
    }

    /// Delivers a transaction's result to the caller. Its operation has already left the table.
    pub(super) fn end_transaction(
        &mut self,
        now: Instant,
        key: Key,
        mut op: Op,
        mut outcome: Result<Answer, Error>,
    ) {
        let Op { group, session, bytes, bound, deadline, .. } = op;
        let may_be_appended = op.may_be_appended();
        let Some(coordinator) = op.coordinator() else { return };
        self.participating -= coordinator.participant_count;
        if let Some(id) = coordinator.id {
            self.restarted.remove(&id);
        }
        if coordinator.is_reading() {
            // A query carries no options, so the leader has not ended the turn.
            self.send_releases(now, coordinator.end_turn(self.map.as_ref()));
        }
        if let Some(mut participants) = coordinator.participants.take() {
            let may_be_needed = match core::mem::replace(&mut coordinator.phase, Phase::New) {
                // The transaction is decided, so report its result even if the wait for the participants failed.
                Phase::Finishing(answer) => {
                    outcome = Ok(*answer);
                    participants.unapplied > 0
                }
                Phase::Executing if may_be_appended => true,
                _ => {
                    self.release(now, &mut participants);
                    false
                }
            };
            if may_be_needed {
                self.drop_session(participants.id.session);
                if let Err(Error::Unknown(ticket)) = &outcome {
                    self.fence_in_background(now, ticket.clone(), bound, participants);
                }
            }
        }
        let is_unknown = matches!(outcome, Err(Error::Unknown(_)));
        let id = coordinator.id.unwrap_or(key.id());
        if self.oversized.is_allowed && coordinator.may_succeed_as_large(&outcome) {
            let transaction = core::mem::take(&mut coordinator.transaction);
            self.start_job(now, id, transaction, (false, bytes), outcome, deadline);
        } else {
            self.hand_back(Completion { op: id, outcome, group, session }, bytes);
        }
        if let Some((session, seq)) = session {
            self.stats.unknown += u64::from(is_unknown);
            self.settle(now, session, seq, is_unknown);
        }
    }
}
