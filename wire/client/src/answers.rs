//! Handles the daemons' replies: completes, redirects or retries the operation.

use std::time::Duration;

use haystack_wire::Instant;
use haystack_wire::arena;
use haystack_wire::ids::{Epoch, GroupId, HistoryId, NodeId};
use haystack_wire::link::LinkId;
use haystack_wire::message::admin::AdminReply;
use haystack_wire::message::client::{Effect, Outcome, Refusal, Reply, RouteHint, Versioned};
use haystack_wire::message::data::Response;
use haystack_wire::message::download::LONG_VALUE;
use haystack_wire::message::turn::TurnRequest;

use super::calls::Data;
use super::dispatch::partition_for;
use super::download::Wrapping;
use super::operation::{Operation, Work};
use super::ops::{Bound, Key, State};
use super::servers::Suitability;
use super::{Answer, Client};
use crate::error::Error;

/// Immediate retries after refusals, before backing off. Enough to follow hints to the leader, but too few to spin
/// between two daemons that point at each other.
const IMMEDIATE_RETRIES: u32 = 3;
/// A `Take` that is refused sooner than this did not wait in the leader's queue, where the wait is 50 ms.
const QUEUED_TAKE_MIN: Duration = Duration::from_millis(25);

/// Copies a value out of the receive buffer, which a caller that keeps the value would otherwise pin.
fn detached(found: &Versioned) -> Versioned {
    Versioned { value: arena::detached(&found.value), version: found.version }
}

fn detached_effect(effect: &Effect) -> Effect {
    match effect {
        Effect::Mismatch { actual } => Effect::Mismatch { actual: actual.as_ref().map(detached) },
        other => other.clone(),
    }
}

impl Client {
    pub(super) fn on_reply(&mut self, now: Instant, link: LinkId, node: NodeId, reply: &mut Reply) {
        let (key, attempt) = Key::of_request_id(reply.id);
        if let Some(hint) = reply.hint {
            self.note_hint(now, link, key, hint);
        }
        if let Some(op) = self.ops.get(key).filter(|op| op.is_probe(attempt)) {
            // A reply without a routing hint came directly from the leader, so other operations should go there too.
            self.end_probing(now, op.group, key, if reply.hint.is_some() { op.turns } else { 0 });
        }
        let Some(mut op) = self.ops.get_mut(key) else {
            return match reply.outcome {
                Outcome::Download(_) => self.on_unexpected_reply(now, link, &reply.outcome),
                _ => self.on_late_reply(now, key, &reply.outcome),
            };
        };
        if op.wrapping != Wrapping::Plain {
            let is_handled = self.on_wrapped_reply(now, link, (key, attempt), &mut reply.outcome);
            let Some(unanswered) = self.ops.get_mut(key).filter(|_| !is_handled) else { return };
            op = unanswered;
        }
        if let Outcome::Refused(refusal) = &reply.outcome {
            // Only the first reply to an attempt shows whether that attempt was appended.
            if op.end_attempt(attempt) {
                self.on_refused(now, link, key, attempt, refusal.clone());
            } else {
                self.stats.late += 1;
            }
            return;
        }
        if let Some(sent) = op.sent(attempt).filter(|_| op.work.data().is_none_or(Data::is_prompt)) {
            self.answer_time.sample(now - sent);
        }
        if reply.hint.is_none() && !matches!(reply.outcome, Outcome::Stale { .. }) {
            // A reply without a routing hint comes from the leader.
            op.turns = 0;
            let group = op.group;
            self.note_leader(now, group, node, key);
        }
        if !self.fences.is_empty() {
            self.finish_resolved(now, key, &reply.outcome);
        }
        self.on_outcome(now, key, attempt, &mut reply.outcome);
    }

    #[inline]
    pub(super) fn on_outcome(&mut self, now: Instant, key: Key, attempt: u32, outcome: &mut Outcome) {
        let Some(op) = self.ops.get_mut(key) else { return };
        let answer = match (&op.work, outcome) {
            (Work::Data(_), Outcome::Response(response)) if matches!(**response, Response::TooLarge) => {
                return self.on_too_large(now, key, attempt);
            }
            (Work::Data(_), outcome) => return self.on_data_outcome(now, key, attempt, outcome),
            (Work::User(Operation::Resolve(_)), Outcome::Executed { at, decision }) => {
                return self.on_resolved_transaction(now, key, *at, decision);
            }
            (Work::Open, Outcome::Opened { session }) => return self.on_opened(now, key, *session),
            (Work::Close, Outcome::SessionExpired) => Ok(Answer::Expired),
            (Work::User(Operation::Write(_) | Operation::Resolve(_)), Outcome::Applied { at, effect }) => {
                Ok(Answer::Applied { at: *at, effect: detached_effect(effect) })
            }
            (Work::User(Operation::Resolve(_)), Outcome::NeverApplies) => Ok(Answer::NeverApplies),
            (Work::User(Operation::Write(_)), Outcome::NeverApplies) if op.is_fencing => {
                Err(Error::Refused(Refusal::Full))
            }
            (Work::User(Operation::Write(_)), Outcome::NeverApplies) => Err(Error::NeverApplied),
            (Work::User(Operation::Resolve(ticket)), Outcome::SessionExpired) => {
                if ticket.session.group == op.group {
                    let session = ticket.session;
                    self.drop_session(session);
                }
                Ok(Answer::Expired)
            }
            (Work::User(Operation::Write(_)), Outcome::SessionExpired) => {
                op.end_attempt(attempt);
                return self.on_session_expired(now, key);
            }
            (Work::User(Operation::Get { .. }), Outcome::Read { at, found }) => {
                Ok(Answer::Read { at: *at, found: found.as_ref().map(detached) })
            }
            (Work::User(Operation::Get { stale: true, .. }), Outcome::Stale { view, at, age_ms, found }) => {
                Ok(Answer::Stale {
                    view: *view,
                    at: *at,
                    age_ms: *age_ms,
                    found: found.as_ref().map(detached),
                })
            }
            (Work::User(Operation::Scan { .. }), Outcome::Page { at, pairs, more }) => {
                Ok(Answer::Page { at: *at, pairs: core::mem::take(pairs), more: *more })
            }
            // The reply does not match the request. Treat the attempt as unanswered, so that it is retried.
            _ => {
                self.stats.malformed += 1;
                return;
            }
        };
        self.complete(now, key, answer);
    }

    #[cold]
    fn on_too_large(&mut self, now: Instant, key: Key, attempt: u32) {
        if !self.wrap(now, key) {
            self.on_data_outcome(now, key, attempt, &mut Response::TooLarge.into());
        }
    }

    pub(super) fn on_admin(&mut self, now: Instant, id: u64, reply: AdminReply) {
        let (key, _) = Key::of_request_id(id);
        match self.ops.get(key) {
            Some(op) if matches!(op.work, Work::Admin { .. }) && !op.work.is_inspection() => {
                self.complete(now, key, Ok(Answer::Admin(Box::new(reply))));
            }
            _ => self.stats.late += 1,
        }
    }

    /// Handles an expired session. The attempt that got this reply was not applied, but earlier ones may have been.
    pub(super) fn on_session_expired(&mut self, now: Instant, key: Key) {
        let Some(op) = self.ops.get(key) else { return };
        let maybe_applied = op.may_be_appended();
        let (Some(ticket), Some((session, _))) = (op.ticket(), op.session) else { return };
        if session.group != op.group && !maybe_applied {
            return self.renumber(now, key);
        }
        self.stats.sessions_expired += 1;
        if session.group == op.group {
            self.drop_session(session);
        }
        self.complete(now, key, Err(Error::SessionExpired { ticket, maybe_applied }));
    }

    fn on_refused(&mut self, now: Instant, link: LinkId, key: Key, attempt: u32, refusal: Refusal) {
        let Some(op) = self.ops.get_mut(key) else { return };
        op.refusal = Some(refusal.clone());
        // If the store is full, switch to fencing the write. A retry would be refused again, and one lost attempt would
        // leave the outcome unknown at the deadline.
        op.is_fencing |= refusal == Refusal::Full;
        let starts_fencing = op.fence_refused_execute(&refusal);
        // The refusal of an earlier attempt says nothing about the attempt in flight.
        let is_current = op.is_last(attempt) && matches!(op.state, State::Sent(_));
        if !is_current {
            return;
        }
        self.stats.refusals += 1;
        match refusal {
            _ if starts_fencing => self.route_again(now, key),
            Refusal::NotLeader => self.on_not_leader(now, link, key),
            Refusal::WrongGroup { epoch, .. } => {
                self.note_epoch(now, link, epoch);
                self.on_wrong_group(now, key);
            }
            Refusal::NotReady => {
                op.turns = op.turns.wrapping_add(1);
                self.retry_or_pause(now, key);
            }
            Refusal::Overloaded => self.on_overloaded(now, key),
            // Retry later, since the cluster may be replacing the missing replicas.
            Refusal::TooFewReplicas { .. } => self.back_off(now, key),
            Refusal::HistoryForked { history } => self.on_forked(now, link, key, history),
            Refusal::OutOfWindow => {
                // This should not happen, as the client enforces the session window. Recover with a new session.
                if let Some((session, _)) = op.session {
                    self.drop_session(session);
                }
                self.end_refused(now, key, refusal);
            }
            Refusal::Full | Refusal::TooLarge { .. } | Refusal::Forbidden | Refusal::Malformed => {
                if refusal != LONG_VALUE || !self.wrap(now, key) && !self.compare_in_job(now, key) {
                    self.end_refused(now, key, refusal);
                }
            }
        }
    }

    fn on_overloaded(&mut self, now: Instant, key: Key) {
        let Some(op) = self.ops.get(key) else { return };
        let transaction = match (op.work.data(), op.state) {
            // The leader keeps the request's place in the queue, and a pause would leave the keys unused.
            (Some(Data::Turn(TurnRequest::Take { .. })), State::Sent(since))
                if now - since >= QUEUED_TAKE_MIN =>
            {
                return self.route_again(now, key);
            }
            (Some(Data::Part(part)), _) if part.options.is_immediate => {
                return self.complete_data(now, key, Err(Error::Refused(Refusal::Overloaded)));
            }
            (Some(Data::Part(part)), _) => part.parent,
            (Some(Data::Transaction(_)), _) => Some(key),
            _ => None,
        };
        if !transaction.is_some_and(|transaction| self.restart_before_recovery(now, transaction)) {
            self.back_off_overloaded(now, key);
        }
    }

    fn on_not_leader(&mut self, now: Instant, link: LinkId, key: Key) {
        let Some(op) = self.ops.get(key) else { return };
        let asked = self.servers.get(&link).map(|server| server.node);
        let group = self.groups.get_or_default(op.group);
        if group.leader == asked {
            group.leader = None;
        }
        let is_named = group.leader.is_some();
        let named = group.leader.and_then(|leader| self.endpoint.link_to(leader));
        let is_near = named.is_some_and(|link| self.suitability(link) == Suitability::Good);
        let Some(op) = self.ops.get_mut(key) else { return };
        if is_near {
            op.turns = 0;
            self.retry_or_pause(now, key);
        } else if is_named {
            // There is no usable link to the leader, so try another daemon, which may forward the request.
            op.turns = op.turns.wrapping_add(1);
            self.retry_or_pause(now, key);
        } else {
            op.turns = op.turns.wrapping_add(1);
            self.pause(now, key);
        }
    }

    fn on_wrong_group(&mut self, now: Instant, key: Key) {
        let (Some(op), Some(map)) = (self.ops.get(key), &self.map) else { return };
        // A newer map has been requested. If it arrived before this refusal, retry at once.
        if partition_for(map, op).is_none_or(|partition| partition.group != op.group) {
            self.retry_or_pause(now, key);
        } else {
            self.pause(now, key);
        }
    }

    fn on_forked(&mut self, now: Instant, link: LinkId, key: Key, history: HistoryId) {
        self.ask_above(now, link, Epoch(0));
        let Some(op) = self.ops.get_mut(key) else { return };
        if op.history < history && op.bound.is_some_and(|bound| bound != Bound::any_history(bound.cluster)) {
            let group = op.group;
            self.drop_sessions_of(group);
            self.fail_forked(now, key, history);
        } else {
            // This daemon may be isolated and unaware of the current history, so try another one.
            op.turns = op.turns.wrapping_add(1);
            self.pause(now, key);
        }
    }

    /// Retries at once up to [`IMMEDIATE_RETRIES`] times, and then with back-off.
    fn retry_or_pause(&mut self, now: Instant, key: Key) {
        let Some(op) = self.ops.get_mut(key) else { return };
        if op.immediate_retries < IMMEDIATE_RETRIES {
            op.immediate_retries += 1;
            self.route_again(now, key);
        } else {
            self.pause(now, key);
        }
    }

    /// Handles a refusal that a retry cannot fix. It is a definite failure only if no attempt can have been appended.
    fn end_refused(&mut self, now: Instant, key: Key, refusal: Refusal) {
        let Some(op) = self.ops.get(key) else { return };
        match op.work {
            // Safe to fail: if an unanswered attempt did open a session, that session simply expires unused.
            Work::Open => self.on_open_refused(now, key, &refusal),
            _ if op.may_be_appended() && !op.work.data().is_some_and(Data::is_idempotent) => {
                self.back_off(now, key)
            }
            Work::User(_) | Work::Data(_) | Work::Admin { .. } | Work::Close => {
                self.complete(now, key, Err(Error::Refused(refusal)))
            }
        }
    }

    /// Records a group's leader, as learnt from a reply to the operation `key`.
    #[inline]
    fn note_leader(&mut self, now: Instant, group: GroupId, leader: NodeId, key: Key) {
        let before = self.groups.get_or_default(group).leader.replace(leader);
        if before != Some(leader) {
            self.end_probing(now, group, key, 0);
            if self.has_watched {
                self.redirect_long_polls(now, group, key);
            }
        }
    }

    fn note_hint(&mut self, now: Instant, link: LinkId, key: Key, hint: RouteHint) {
        self.note_epoch(now, link, hint.epoch);
        // Ignore hints about groups that are not in the map, which would only add unused entries to `groups`.
        let is_known = self.map.as_ref().is_some_and(|map| map.partition(hint.group).is_some());
        if let Some(leader) = hint.leader.filter(|_| is_known) {
            self.note_leader(now, hint.group, leader, key);
            if self.map.as_ref().is_some_and(|map| map.record(leader).is_none()) {
                // Request a newer map, which has the leader's address.
                self.ask(now, link);
            }
            self.dial(now, leader);
        }
    }
}
