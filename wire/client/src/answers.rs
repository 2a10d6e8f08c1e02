//! Decides what follows a reply other than a refusal.

use std::time::Duration;

use haystack_wire::Instant;
use haystack_wire::ids::SessionId;
use haystack_wire::message::backup::BackupReply;
use haystack_wire::message::client::Outcome;
use haystack_wire::message::data::Decision;
use haystack_wire::message::download::LONG_VALUE;
use haystack_wire::message::large::LargeReply;

use crate::calls::take_response;
use crate::coordinator::Phase;
use crate::data::{Answer, Form, Request, copied, decode_decision};
use crate::error::{Error, Ticket};
use crate::groups::Groups;
use crate::large::{committed, conflict};
use crate::ops::{Entry, State};
use crate::stats::Stats;
use crate::step::{Backoff, Step};
use crate::work::Work;

/// An attempt that has been answered, and the sessions that its answer may end.
pub(super) struct Answered<'a> {
    pub(super) entry: Entry<'a>,
    pub(super) attempt: u32,
    pub(super) groups: &'a mut Groups,
    pub(super) stats: &'a mut Stats,
}

impl Answered<'_> {
    /// Handles the answer. `retry` is the configured timeout of an attempt.
    #[inline]
    pub(super) fn on_answer(mut self, now: Instant, outcome: &mut Outcome, retry: Duration) -> Step {
        let op = &mut *self.entry.op;
        Step::Answer(match (&op.work, outcome) {
            (Work::Request(write @ (Request::Write(_) | Request::Flush(..) | Request::Add(_))), outcome) => {
                let form = write.form();
                return self.on_write(form, outcome);
            }
            (&Work::Request(Request::Resolve(Ticket { session, .. }, form)), outcome) => {
                return self.on_resolved(session, form, outcome);
            }
            (Work::Commit(_), outcome) => return self.on_primary(outcome),
            (Work::Large(_), outcome) => return self.on_large_decision(now, outcome),
            (Work::Forward(_), outcome) => return self.on_forward(now, outcome, retry),
            (Work::Open, Outcome::Opened { session }) => return Step::Opened(*session),
            (Work::Close | Work::Fence(..), Outcome::SessionExpired) => Answer::Expired,
            (Work::Request(Request::Get { .. }), Outcome::Read { at, found }) => {
                Answer::Read { at: *at, found: found.as_ref().map(copied) }
            }
            (Work::Request(Request::Get { stale: true, .. }), Outcome::Stale { view, at, age_ms, found }) => {
                Answer::Stale { view: *view, at: *at, age_ms: *age_ms, found: found.as_ref().map(copied) }
            }
            (Work::Request(Request::Scan { .. }), Outcome::Page { at, pairs, more }) => {
                Answer::Page { at: *at, pairs: core::mem::take(pairs), more: *more }
            }
            (Work::Part(_), Outcome::Response(response)) => {
                // Only the other attempts of a `Prepare` can still take locks that the client does not know of.
                op.end_attempt(self.attempt);
                Answer::Response(take_response(response))
            }
            (
                Work::Request(Request::Query(_) | Request::Track(_)) | Work::Release(_),
                Outcome::Response(response),
            ) => Answer::Response(take_response(response)),
            (Work::Request(Request::Backup(_)), Outcome::Backup(reply)) => {
                Answer::Backup(core::mem::replace(reply, Box::new(BackupReply::Done)))
            }
            _ => return Step::Malformed,
        })
    }

    /// Handles the reply to a write that consists of one call.
    #[inline]
    fn on_write(&mut self, form: Form, outcome: &Outcome) -> Step {
        match outcome {
            Outcome::NeverApplies | Outcome::SessionExpired if self.entry.op.is_void(self.attempt) => {
                Step::Late
            }
            Outcome::NeverApplies => self.on_write_fenced(),
            // Only the users of a plain write are told that their session has expired before it.
            Outcome::SessionExpired => self.on_write_expired(form != Form::Plain),
            // The reply is cached, so it is the same whichever attempt was applied.
            _ => form.answer(outcome).map_or(Step::Malformed, Step::Answer),
        }
    }

    /// Handles the reply to the `Resolve` of a write in this session.
    fn on_resolved(&mut self, session: SessionId, form: Form, outcome: &Outcome) -> Step {
        let (answer, ends_session) = match outcome {
            Outcome::NeverApplies => (Some(Answer::NeverApplies), false),
            Outcome::SessionExpired => (Some(Answer::Expired), session.group == self.entry.op.group),
            // A later write would acknowledge the decision while other partitions may still need its updates.
            Outcome::Executed { decision, .. } => (form.answer(outcome), Decision::has_updates(decision)),
            _ => (form.answer(outcome), false),
        };
        if ends_session {
            self.groups.drop_session(session);
        }
        answer.map_or(Step::Malformed, Step::Answer)
    }

    /// Handles the primary partition's reply to a try of a transaction.
    fn on_primary(&mut self, outcome: &mut Outcome) -> Step {
        let group = self.entry.op.group;
        let op = &mut *self.entry.op;
        let Work::Commit(coordinator) = &mut op.work else { return Step::Wait };
        match (&coordinator.phase, outcome) {
            (Phase::Reading(keys), Outcome::Response(response)) => coordinator
                .evaluate(keys, group, take_response(response))
                .map_or(Step::Malformed, Step::Answer),
            (Phase::Executing, Outcome::Executed { at, decision }) => match decode_decision(decision) {
                Some(decision) if coordinator.participants.is_some() => {
                    Step::Decided(*at, Box::new(decision))
                }
                Some(Decision { verdict, .. }) => {
                    Step::Answer(coordinator.commit.form().of_verdict(*at, verdict))
                }
                None => Step::Malformed,
            },
            (Phase::Executing, Outcome::NeverApplies) => coordinator.on_fenced(op.fenced_for.take()),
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
            Outcome::Executed { at, .. } => Step::Answer(committed(*at)),
            Outcome::NeverApplies | Outcome::SessionExpired if op.is_void(self.attempt) => Step::Late,
            // The caller takes its latch anew, as if that had been lost before its check.
            Outcome::NeverApplies if op.run().is_some_and(|run| !run.may_restart()) => conflict(),
            Outcome::NeverApplies => {
                // A backup may have overtaken the commit. No copy of this decision can apply, so another may follow.
                if op.run().is_some_and(|run| run.has_unlocked())
                    && op.void_attempts()
                    && let Some(run) = op.run()
                {
                    run.restart_aborted();
                    return Step::Renumber;
                }
                Step::Fail(Error::NeverApplied)
            }
            Outcome::SessionExpired => self.on_write_expired(true),
            _ => Step::Malformed,
        }
    }

    fn on_forward(&mut self, now: Instant, outcome: &Outcome, retry: Duration) -> Step {
        let op = &mut *self.entry.op;
        match outcome {
            Outcome::Executed { .. } => {
                Form::Transaction.answer(outcome).map_or(Step::Malformed, Step::Answer)
            }
            Outcome::NeverApplies => Step::Answer(Answer::NeverApplies),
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

    /// Handles `SessionExpired`. With `may_renumber`, a write that is certain not to have applied goes on in a new session.
    #[cold]
    fn on_write_expired(&mut self, may_renumber: bool) -> Step {
        let Some((ticket, maybe_applied)) = self.end_session() else { return Step::Wait };
        // If so, the old group has probably opened the session too late for this one to inherit it in the split.
        let has_moved = ticket.session.group != self.entry.op.group;
        match (maybe_applied, has_moved) {
            // The write was never appended, so a new sequence number cannot apply it twice.
            (false, _) if has_moved || may_renumber => Step::Renumber,
            (true, true) if self.entry.op.work.may_be_fenced() => self.fence_after_split(ticket),
            // A large commit sends no fences, so its caller must resolve the ticket.
            (true, true) => Step::Fail(Error::Unknown(ticket)),
            _ => Step::Fail(Error::SessionExpired { ticket, maybe_applied }),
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
        if op.is_fencing && has_moved && op.void_attempts() {
            return Step::Renumber;
        }
        // A compare-and-swap has failed on a value that no reply can hold, and may now fetch that value.
        if op.fenced_for == Some(LONG_VALUE) && op.void_attempts() {
            return Step::LongValue;
        }
        Step::Fail(op.fenced_for.take().map_or(Error::NeverApplied, Error::Refused))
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
