//! The state machine that writes one record. It does no I/O.
//!
//! A write of unknown outcome is resolved, and sent again only if it can never apply: a repetition could otherwise undo
//! another client's later write. If its session has expired, it can no longer apply, but it is unknown whether it did.
//!
//! - A *transaction* then ends as unknown.
//! - A *put* reads its key linearizably. If that has the record's value, the put is done. Otherwise a CAS on the state just
//!   read sets it, so that no unseen write is overwritten. This is exactly-once too, unless another client overwrote the
//!   key after the first write: then the record is applied again.

use std::borrow::Cow;
use std::collections::VecDeque;

use haystack_client::core::data::{Form, Request};
use haystack_client::{Answer, Effect, Error, Expect, Ticket, Version, Versioned, Write};
use haystack_wire::layout::part::Part;
use haystack_wire::message::data::{
    Action, Condition, Expiry, OpResult, Response, Test, Transaction, Verdict, Wanted,
};
use haystack_wire::message::fetch::Fetch;
use haystack_wire::message::rows::Base;

use super::draft::{self, Draft};
use super::{Mode, Outcome, Ttl, invalid};
use crate::fate::{Fate, Settled, is_backpressure, is_lost, is_oversized};
use crate::lines::Record;
use crate::lines::deadlines::retime_fields;

/// The maximum number of attempts of a put. Reaching it requires a separate fault for every attempt.
const PUT_ATTEMPTS_MAX: u32 = 16;
/// The same for a transaction, which is also retried after timeouts during which nothing was written.
const TRANSACTION_ATTEMPTS_MAX: u32 = 4;
/// A longer record gains little from sharing a transaction.
const SHARED_BYTES_MAX: usize = 16 << 10;

pub(super) fn settled(answer: Answer) -> Settled<Answer> {
    match answer {
        Answer::NeverApplies => Settled::NeverApplies,
        Answer::Expired => Settled::Expired,
        answer => Settled::Applied(answer),
    }
}

fn unexpected(answer: Answer) -> Error {
    Error::Protocol(format!("{answer:?}"))
}

/// What a record sends next.
pub(crate) enum Stage<'a> {
    /// An unconditional write of a string. It does not learn whether the key existed.
    Put,
    /// A read of the key, after the put's session expired.
    Read,
    /// A CAS against the version that was read.
    Swap(Option<Version>),
    /// The test for an existing key together with the write, so that no other write can fall between them.
    Transaction(Mode, Ttl<'a>),
}

/// The end of a record, or the reason for its next request.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Step {
    Continue,
    /// The previous write can never apply.
    Retry(Error),
    /// The previous write's outcome is unknown.
    Settle,
    End(Outcome),
}

/// A record that is being written.
pub(crate) struct Flight<'a> {
    pub(crate) record: Cow<'a, Record>,
    stage: Stage<'a>,
    /// The parts that remain to be written, one transaction each. Empty for a string.
    pub(super) parts: VecDeque<Part>,
    pub(super) draft: Option<Box<Draft>>,
    /// What a transaction requires of the key, besides its mode.
    pub(crate) condition: Option<Test>,
    /// Whether the draft's members must be checked before the last part.
    pub(super) needs_check: bool,
    /// The number of records that the pipeline had written at the latest request.
    pub(super) written_before: u64,
    /// Set while an unknown outcome is being resolved.
    pub(super) resolving: Option<Ticket>,
    attempts: u32,
}

impl<'a> Flight<'a> {
    pub(crate) const fn new(record: Cow<'a, Record>, stage: Stage<'a>) -> Self {
        Self {
            record,
            stage,
            parts: VecDeque::new(),
            draft: None,
            condition: None,
            needs_check: false,
            written_before: 0,
            resolving: None,
            attempts: 0,
        }
    }

    pub(super) const fn is_transaction(&self) -> bool {
        matches!(self.stage, Stage::Transaction(..))
    }

    /// Whether a record that has not begun is short, and one operation writes it.
    pub(super) fn may_share(&self) -> bool {
        self.draft.is_none() && self.record.bytes() <= SHARED_BYTES_MAX
    }

    pub(super) fn request(&self) -> Request {
        let key = self.record.key.clone();
        let value = self.record.value.clone();
        let write = match (self.resolving.clone(), &self.stage) {
            (Some(ticket), _) if self.is_transaction() || self.record.ttl_ms.is_some() => {
                return Request::Resolve(ticket, Form::Transaction);
            }
            (Some(ticket), _) => return Request::Resolve(ticket, Form::Plain),
            _ if let Some(draft) = self.checked_draft() => {
                let keys = vec![Wanted { key: draft.key.clone(), needs_value: false }];
                return Fetch::of(keys).into();
            }
            (_, Stage::Transaction(..)) => return self.transaction().into(),
            (_, Stage::Read) => return Request::Get { key, stale: false },
            (_, Stage::Put) => Write::Put { key, value },
            (_, Stage::Swap(at)) => {
                Write::Cas { key, expect: at.map_or(Expect::Absent, Expect::Version), value }
            }
        };
        // A plain write cannot set a time to live.
        match self.record.ttl_ms.map(Expiry::After) {
            Some(expiry) => Transaction::of_write(write, expiry).into(),
            None => Request::Write(write),
        }
    }

    /// The next write as a transaction, unless it is a CAS.
    pub(super) fn transaction(&self) -> Transaction {
        let record @ Record { key, value, .. } = &*self.record;
        let mut part = self.parts.front().map(Cow::Borrowed);
        let (mode, expiry) = match &self.stage {
            Stage::Transaction(mode, remaining) => {
                if let Some(part) = part.as_mut().filter(|part| !part.deadlines.is_empty()) {
                    retime_fields(part.to_mut(), |ms, _| remaining(ms));
                }
                (*mode, Expiry::of(record.ttl_ms.map(remaining), record.date))
            }
            _ => (Mode::Overwrite, Expiry::of(record.ttl_ms, None)),
        };
        let mut transaction = match (part.as_deref(), &self.draft) {
            (None, _) => Transaction::single(key.clone(), Action::Put { value: value.clone(), expiry }),
            (Some(part), None) => Transaction::single(key.clone(), draft::edit(part, Base::Empty, expiry)),
            (Some(part), Some(draft)) => draft.transaction(key, part, expiry),
        };
        let tests = (mode == Mode::Keep).then_some(Test::Absent).into_iter().chain(self.condition.clone());
        transaction.conditions.extend(tests.map(|test| Condition { key: key.clone(), test }));
        transaction
    }

    /// The draft, if the current request checks its members.
    fn checked_draft(&self) -> Option<&Draft> {
        self.draft.as_deref().filter(|_| self.needs_check && self.parts.len() == 1)
    }

    /// Handles the reply to the latest request. `written` is the number of records that the pipeline has written.
    pub(super) fn step(&mut self, reply: Result<Answer, Error>, written: u64) -> Step {
        if self.checked_draft().is_some() {
            return self.check_members(reply);
        }
        if matches!(self.stage, Stage::Read) {
            return match reply {
                Ok(Answer::Read { found, .. }) => self.swap(found),
                other => self.unknown(None, other.map_or_else(|error| error, unexpected)),
            };
        }
        let is_swap = matches!(self.stage, Stage::Swap(_));
        // If other records were written meanwhile, the cluster is merely busy.
        let may_wait = written > self.written_before || self.is_transaction();
        let resolving = self.resolving.take();
        match Fate::of(reply.map(settled), resolving.clone()) {
            Fate::Applied(reply) => {
                self.applied(&reply).unwrap_or_else(|| self.unknown(resolving, unexpected(reply)))
            }
            Fate::Unresolved(ticket) => {
                self.resolving = Some(ticket);
                Step::Settle
            }
            Fate::Expired(_, error) if self.is_transaction() => self.unknown(None, error),
            Fate::Expired(..) => self.settle(Stage::Read),
            // The put before this CAS may have been applied, so the record is neither missing nor safe to put again.
            Fate::Unapplied(_, error) if is_swap && is_lost(&error) => self.settle(Stage::Read),
            Fate::Unapplied(_, error) if is_swap => self.unknown(None, error),
            Fate::Unapplied(_, error) if is_oversized(&error) => Step::End(Outcome::Oversized(error)),
            Fate::Unapplied(_, error) if is_lost(&error) || may_wait && is_backpressure(&error) => {
                if self.take_attempt() { Step::Retry(error) } else { Step::End(Outcome::Failed(error)) }
            }
            Fate::Unapplied(_, error) => Step::End(Outcome::Failed(error)),
            Fate::Unknown(ticket, error) => self.unknown(ticket, error),
        }
    }

    /// Returns `None` if the reply does not fit the request.
    fn applied(&mut self, reply: &Answer) -> Option<Step> {
        let is_swap = matches!(self.stage, Stage::Swap(_));
        let previous = |results: &[OpResult]| match results {
            [OpResult::Done { previous }, ..] => *previous,
            _ => None,
        };
        Some(match reply {
            Answer::Applied { effect, .. } => match effect {
                Effect::Written => Step::End(Outcome::Written { existed: false }),
                Effect::Mismatch { actual } if is_swap => self.swap(actual.clone()),
                _ => return None,
            },
            Answer::Executed { at, verdict } => match verdict {
                Verdict::Then(results) if self.is_last() => {
                    Step::End(Outcome::Written { existed: previous(results).is_some() })
                }
                Verdict::Then(_) => {
                    if let (Some(part), Some(draft)) = (self.parts.pop_front(), &mut self.draft) {
                        draft.note_written(&part, *at);
                    }
                    self.attempts = 0;
                    if self.parts.is_empty() { Step::End(Outcome::Drafted) } else { Step::Continue }
                }
                Verdict::Otherwise(results) if is_swap && let [OpResult::Got(item)] = &results[..] => {
                    self.settle(Stage::Swap(item.as_ref().map(|item| item.version)))
                }
                Verdict::Otherwise(results) if self.is_transaction() => {
                    // This branch deletes the draft. If that was intact, the test for an existing key has failed.
                    let is_intact = previous(results) == self.draft.as_ref().and_then(|draft| draft.version);
                    let problem = "the key's earlier records were deleted, or expired after 10 minutes";
                    Step::End(if is_intact { Outcome::Kept } else { invalid(problem) })
                }
                _ => return None,
            },
            _ => return None,
        })
    }

    fn check_members(&mut self, reply: Result<Answer, Error>) -> Step {
        self.needs_check = false;
        match reply {
            // A member with two scores has one row by name, but two rows by score.
            Ok(Answer::Response(Response::Fetched { excerpts, .. }))
                if excerpts.iter().any(|excerpt| excerpt.head.names != excerpt.head.order) =>
            {
                Step::End(invalid("a member of the sorted set appears with two scores"))
            }
            Ok(_) => Step::Continue,
            Err(error) => Step::End(Outcome::Failed(error)),
        }
    }

    fn swap(&mut self, found: Option<Versioned>) -> Step {
        // The value proves nothing for a record with a time to live: the read does not show whether the expiry was set.
        if self.record.ttl_ms.is_none() && found.as_ref().is_some_and(|it| it.value == self.record.value) {
            return Step::End(Outcome::Written { existed: false });
        }
        self.settle(Stage::Swap(found.map(|found| found.version)))
    }

    fn settle(&mut self, next: Stage<'a>) -> Step {
        self.stage = next;
        if self.take_attempt() { Step::Settle } else { self.unknown(None, Error::NeverApplied) }
    }

    fn unknown(&self, ticket: Option<Ticket>, error: Error) -> Step {
        if !self.is_transaction() {
            return Step::End(Outcome::Unknown(ticket, error));
        }
        let error = ticket.map_or(error, Error::Unknown);
        let ticket = error.ticket().cloned();
        // Before the last part, only the draft is in doubt.
        Step::End(if self.is_last() { Outcome::Unknown(ticket, error) } else { Outcome::Failed(error) })
    }

    /// Whether the current write completes the key.
    fn is_last(&self) -> bool {
        self.parts.front().is_none_or(|part| part.is_last)
    }

    fn take_attempt(&mut self) -> bool {
        self.attempts += 1;
        self.attempts < if self.is_transaction() { TRANSACTION_ATTEMPTS_MAX } else { PUT_ATTEMPTS_MAX }
    }
}

#[cfg(test)]
mod tests {
    use haystack_client::Refusal;
    use haystack_wire::ids::{ClusterId, GroupId, LogIndex, SessionId};
    use haystack_wire::message::data::UNCOMMITTED;

    use super::*;

    #[test]
    fn a_write_is_repeated_only_if_it_was_certainly_not_applied() {
        let session = SessionId { group: GroupId(1), index: LogIndex(1) };
        let ticket = || Ticket { cluster: ClusterId([0; 16]), session, seq: 1, key: "k".into() };
        let expired = |maybe_applied| Error::SessionExpired { ticket: ticket(), maybe_applied };
        let record = Record::string("k".into(), "v".into());
        let flight = || Flight::new(Cow::Borrowed(&record), Stage::Transaction(Mode::Keep, &|ms| ms));
        let step =
            |answer: Result<Answer, Error>, resolving| Flight { resolving, ..flight() }.step(answer, 0);
        let unknown = |error| Step::End(Outcome::Unknown(Some(ticket()), error));
        let mut unresolved = flight();
        assert_eq!(unresolved.step(Err(Error::Unknown(ticket())), 0), Step::Settle);
        assert_eq!(unresolved.request(), Request::Resolve(ticket(), Form::Transaction));
        assert_eq!(step(Err(expired(false)), None), Step::Retry(expired(false)));
        assert_eq!(step(Err(expired(true)), None), Step::End(Outcome::Unknown(None, expired(true))));

        let resolved = |outcome| step(outcome, Some(ticket()));
        let executed = |verdict| resolved(Ok(Answer::Executed { at: UNCOMMITTED, verdict }));
        assert_eq!(
            executed(Verdict::Then(vec![OpResult::Done { previous: None }])),
            Step::End(Outcome::Written { existed: false })
        );
        assert_eq!(executed(Verdict::Otherwise(Vec::new())), Step::End(Outcome::Kept));
        assert_eq!(resolved(Ok(Answer::NeverApplies)), Step::Retry(Error::NeverApplied));
        for outcome in [Ok(Answer::Expired), Err(Error::Refused(Refusal::Overloaded)), Err(expired(false))] {
            assert_eq!(resolved(outcome), unknown(Error::Unknown(ticket())));
        }
    }
}
