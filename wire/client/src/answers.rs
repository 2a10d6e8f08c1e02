//! Decides what follows a reply other than a refusal.

use std::time::Duration;

use bytes::Bytes;
use haystack_wire::Instant;
use haystack_wire::arena;
use haystack_wire::ids::SessionId;
use haystack_wire::message::backup::BackupReply;
use haystack_wire::message::client::{Effect, Outcome, Refusal, Versioned};
use haystack_wire::message::data::{Decision, Item, OpResult, Verdict};
use haystack_wire::message::forward::reply_in;
use haystack_wire::message::large::LargeReply;
use haystack_wire::unlisted_variant;

use crate::calls::{decode_decision, take_response};
use crate::coordinator::Phase;
use crate::data;
use crate::error::{Error, Ticket};
use crate::forward::answer_in;
use crate::groups::Groups;
use crate::large::committed;
use crate::operation::{Answer, Operation};
use crate::ops::{Entry, State};
use crate::stats::Stats;
use crate::step::{Backoff, Step};
use crate::work::{Data, Work};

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

/// Converts a plain write's effect into the verdict that the equivalent transaction would have.
fn verdict_of(effect: &Effect) -> Verdict {
    match effect {
        Effect::Written => Verdict::Then(vec![OpResult::Done { previous: None }]),
        Effect::Deleted { previous } => Verdict::Then(vec![OpResult::Done { previous: *previous }]),
        Effect::Mismatch { actual } => {
            let item = |found: &Versioned| Item {
                value: arena::detached(&found.value),
                version: found.version,
                ttl_ms: None,
                date: None,
            };
            Verdict::Otherwise(vec![OpResult::Got(actual.as_ref().map(item))])
        }
        _ => unlisted_variant(),
    }
}

/// An attempt that has been answered, and the sessions that its answer may end.
pub(super) struct Answered<'a> {
    pub(super) entry: Entry<'a>,
    pub(super) attempt: u32,
    pub(super) groups: &'a mut Groups,
    pub(super) stats: &'a mut Stats,
}

impl Answered<'_> {
    /// Handles the answer to an [`Operation`], an `Open` or a `Close`.
    #[inline]
    pub(super) fn on_plain(mut self, outcome: &mut Outcome) -> Step {
        self.discount_fence(outcome);
        let op = &*self.entry.op;
        Step::Answer(match (&op.work, outcome) {
            (Work::Open, Outcome::Opened { session }) => return Step::Opened(*session),
            (Work::Close, Outcome::SessionExpired) => Answer::Expired,
            // The reply is cached, so it is the same whichever attempt was applied.
            (Work::User(Operation::Write(_) | Operation::Resolve(_)), Outcome::Applied { at, effect }) => {
                Answer::Applied { at: *at, effect: detached_effect(effect) }
            }
            (Work::User(Operation::Write(_)), Outcome::NeverApplies | Outcome::SessionExpired)
                if op.is_void(self.attempt) =>
            {
                return Step::Late;
            }
            (Work::User(Operation::Write(_)), Outcome::NeverApplies) => return self.on_write_fenced(),
            (Work::User(Operation::Write(_)), Outcome::SessionExpired) => return self.on_write_expired(),
            (Work::User(Operation::Resolve(_)), Outcome::NeverApplies) => Answer::NeverApplies,
            (Work::User(Operation::Resolve(ticket)), Outcome::SessionExpired) => {
                if ticket.session.group == op.group {
                    self.groups.drop_session(ticket.session);
                }
                Answer::Expired
            }
            // The ticket has turned out to belong to a transaction or a forwarded command.
            (Work::User(Operation::Resolve(ticket)), Outcome::Executed { at, decision }) => {
                let effect = match resolved_verdict(ticket.session, decision, self.groups) {
                    Some(Verdict::Then(_)) => Effect::Written,
                    Some(Verdict::Otherwise(_) | Verdict::Failed(_)) => Effect::Mismatch { actual: None },
                    None if reply_in(decision).is_some() => Effect::Written,
                    None => return Step::Malformed,
                };
                Answer::Applied { at: *at, effect }
            }
            (Work::User(Operation::Get { .. }), Outcome::Read { at, found }) => {
                Answer::Read { at: *at, found: found.as_ref().map(detached) }
            }
            (Work::User(Operation::Get { stale: true, .. }), Outcome::Stale { view, at, age_ms, found }) => {
                Answer::Stale { view: *view, at: *at, age_ms: *age_ms, found: found.as_ref().map(detached) }
            }
            (Work::User(Operation::Scan { .. }), Outcome::Page { at, pairs, more }) => {
                Answer::Page { at: *at, pairs: core::mem::take(pairs), more: *more }
            }
            _ => return Step::Malformed,
        })
    }

    /// Handles the answer to a call or query. `retry` is the configured timeout of an attempt.
    #[inline]
    pub(super) fn on_data(mut self, now: Instant, outcome: &mut Outcome, retry: Duration) -> Step {
        self.discount_fence(outcome);
        let op = &mut *self.entry.op;
        if matches!((op.work.data(), &*outcome), (Some(Data::Part(_)), Outcome::Response(_))) {
            // Only the other attempts of a `Prepare` can still take locks that the client does not know of.
            op.end_attempt(self.attempt);
        }
        let answer = match (op.work.data(), outcome) {
            (Some(Data::Fence(..)), Outcome::SessionExpired) => Some(data::Answer::Expired),
            (Some(Data::Forward(_)), outcome) => return self.on_forward(now, outcome, retry),
            (Some(Data::Large(_)), outcome) => return self.on_large_decision(now, outcome),
            (Some(Data::Transaction(_)), outcome) => return self.on_home(outcome),
            (
                Some(
                    Data::Query(_)
                    | Data::Turn(_)
                    | Data::Release(_)
                    | Data::Part(_)
                    | Data::Track(_)
                    | Data::Scope(_),
                ),
                Outcome::Response(response),
            ) => Some(data::Answer::Response(take_response(response))),
            (Some(Data::Backup(_)), Outcome::Backup(reply)) => {
                Some(data::Answer::Backup(core::mem::replace(reply, Box::new(BackupReply::Done))))
            }
            (Some(Data::Resolve(_)), Outcome::Applied { at, effect }) => {
                Some(data::Answer::Executed { at: *at, verdict: verdict_of(effect) })
            }
            (Some(&Data::Resolve(Ticket { session, .. })), Outcome::Executed { at, decision }) => {
                op.executed_at = at.index;
                answer_in(decision).or_else(|| {
                    resolved_verdict(session, decision, self.groups)
                        .map(|verdict| data::Answer::Executed { at: *at, verdict })
                })
            }
            (Some(Data::Resolve(_)), Outcome::NeverApplies) => Some(data::Answer::NeverApplies),
            (Some(&Data::Resolve(Ticket { session, .. })), Outcome::SessionExpired) => {
                if session.group == op.group {
                    self.groups.drop_session(session);
                }
                Some(data::Answer::Expired)
            }
            _ => None,
        };
        answer.map_or(Step::Malformed, Step::DataAnswer)
    }

    /// Handles the home partition's reply to a try of a transaction.
    fn on_home(&mut self, outcome: &mut Outcome) -> Step {
        let group = self.entry.op.group;
        let Some(coordinator) = self.entry.op.coordinator() else { return Step::Wait };
        match (&coordinator.phase, outcome) {
            (Phase::Reading(keys), Outcome::Response(response)) => coordinator
                .evaluate(keys, group, take_response(response))
                .map_or(Step::Malformed, Step::DataAnswer),
            (Phase::Executing, Outcome::Executed { at, decision }) => match decode_decision(decision) {
                Some(decision) if coordinator.participants.is_some() => {
                    Step::Decided(*at, Box::new(decision))
                }
                Some(Decision { verdict, .. }) => {
                    Step::DataAnswer(data::Answer::Executed { at: *at, verdict })
                }
                None => Step::Malformed,
            },
            (Phase::Executing, Outcome::NeverApplies) => coordinator.on_fenced(),
            (Phase::Executing, Outcome::SessionExpired) => match self.end_session() {
                // The cached decision is gone with the session, so nothing can tell what an unanswered attempt did.
                Some((ticket, true)) if ticket.session.group == group => {
                    Step::Fail(Error::SessionExpired { ticket, maybe_applied: true })
                }
                // As for a plain write after a split.
                Some((ticket, true)) => self.fence_after_split(ticket),
                // Every attempt has been answered, and none was applied.
                Some((_, false)) => Step::TryAgain,
                None => Step::Wait,
            },
            (Phase::Finishing(_), _) => Step::Late,
            _ => Step::Malformed,
        }
    }

    /// Handles the answer to the decision of a large commit.
    fn on_large_decision(&mut self, now: Instant, outcome: &Outcome) -> Step {
        let op = &mut *self.entry.op;
        match outcome {
            // The commit is decided. Asking again only returns its progress, since the sequence number is the same.
            Outcome::Large(reply) if let LargeReply::Applying { at, progress } = **reply => {
                if op.run().is_some_and(|run| run.note_applying(at, progress)) {
                    op.note_progress(now);
                }
                if op.is_last(self.attempt) { Step::BackOff(Backoff::Overloaded) } else { Step::Wait }
            }
            Outcome::Executed { at, .. } => Step::DataAnswer(committed(*at)),
            Outcome::NeverApplies => Step::Fail(Error::NeverApplied),
            Outcome::SessionExpired => self.on_write_expired(),
            _ => Step::Malformed,
        }
    }

    fn on_forward(&mut self, now: Instant, outcome: &Outcome, retry: Duration) -> Step {
        let op = &mut *self.entry.op;
        match outcome {
            Outcome::Executed { at, decision } => {
                op.executed_at = at.index;
                answer_in(decision).map_or(Step::Malformed, Step::DataAnswer)
            }
            Outcome::NeverApplies => Step::DataAnswer(data::Answer::NeverApplies),
            // Inquiries continue at the initial rate, so a failover is noticed as quickly however long the wait was.
            Outcome::Held if op.is_last(self.attempt) && matches!(op.state, State::Sent(_)) => {
                op.silences = 0;
                op.turns = 0;
                op.immediate_retries = 0;
                op.refusal = None;
                op.retry = retry;
                self.entry.back_off_until(now + retry);
                Step::Wait
            }
            Outcome::Held => Step::Late,
            // The attempt stays open, so the next one is an inquiry without the payload.
            Outcome::Abandoned => Step::Reroute,
            Outcome::SessionExpired => match self.end_session() {
                Some((ticket, true)) => Step::Fail(Error::Unknown(ticket)),
                // No executor has the payload, so it may travel again under another number.
                Some((_, false)) => Step::Renumber,
                None => Step::Wait,
            },
            _ => Step::Malformed,
        }
    }

    #[cold]
    fn on_write_expired(&mut self) -> Step {
        let Some((ticket, maybe_applied)) = self.end_session() else { return Step::Wait };
        if ticket.session.group != self.entry.op.group {
            // The old group has probably opened the session too late for this one to inherit it in the split. If the write
            // was never appended, a new sequence number cannot apply it twice. Otherwise a fence tells.
            return match (maybe_applied, &self.entry.op.work) {
                (false, _) => {
                    self.entry.op.is_fencing = false;
                    Step::Renumber
                }
                (true, Work::User(_)) => self.fence_after_split(ticket),
                // A large commit sends no fences, so its caller must resolve the ticket.
                (true, _) => Step::Fail(Error::Unknown(ticket)),
            };
        }
        Step::Fail(Error::SessionExpired { ticket, maybe_applied })
    }

    /// A group cannot rule out a write in the session of a younger group: that may have been split off from it, and have applied
    /// the write. A deposed leader of 0.6.0 does so nevertheless, although all it knows is that it lacks the session.
    #[inline]
    fn discount_fence(&self, outcome: &mut Outcome) {
        let op = &*self.entry.op;
        if matches!(outcome, Outcome::NeverApplies)
            && op.ticket().is_some_and(|it| it.session.group > op.group)
        {
            *outcome = Outcome::SessionExpired;
        }
    }

    /// Settles the unanswered attempts of a write whose session is unknown to the new half of a split. That group answers a
    /// fence with `NeverApplies` if the session was opened after the split.
    fn fence_after_split(&mut self, ticket: Ticket) -> Step {
        let op = &mut *self.entry.op;
        if !core::mem::replace(&mut op.is_fencing, true) {
            Step::Reroute
        } else if op.is_last(self.attempt) {
            // The session may have been inherited, and have expired together with the write's reply.
            Step::Fail(Error::Unknown(ticket))
        } else {
            Step::Late
        }
    }

    /// Handles a fence, which makes every attempt that is still under way a no-op. So a failure is definite, and another
    /// sequence number cannot apply the write twice.
    #[cold]
    fn on_write_fenced(&mut self) -> Step {
        let op = &mut *self.entry.op;
        let has_moved = op.session.is_some_and(|(session, _)| session.group != op.group);
        match (op.is_fencing, has_moved) {
            (true, true) if op.void_attempts() => Step::Renumber,
            (true, false) => Step::Fail(Error::Refused(Refusal::Full)),
            _ => Step::Fail(Error::NeverApplied),
        }
    }

    /// Handles `SessionExpired`, which shows that this attempt was not applied. Returns the ticket, and whether another
    /// attempt may have been.
    fn end_session(&mut self) -> Option<(Ticket, bool)> {
        let op = &mut *self.entry.op;
        op.end_attempt(self.attempt);
        let ticket = op.ticket()?;
        // Only the group that opened a session can declare it expired. A split-off group may never have known it.
        if ticket.session.group == op.group {
            self.stats.sessions_expired += 1;
            self.groups.drop_session(ticket.session);
        }
        Some((ticket, op.may_be_appended()))
    }
}

/// Decodes the verdict in a reply to `Resolve`. If the decision has updates for other partitions, abandons the
/// session: a later write would acknowledge the decision while those partitions may still need it.
fn resolved_verdict(session: SessionId, decision: &Bytes, groups: &mut Groups) -> Option<Verdict> {
    let Decision { updates, verdict } = decode_decision(decision)?;
    if !updates.is_empty() {
        groups.drop_session(session);
    }
    Some(verdict)
}
