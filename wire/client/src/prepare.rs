//! Locks the keys of a transaction's participants (docs/internals/operations.md#transactions).
//!
//! A try waits for a lock only while it holds none in a later partition, so transactions cannot deadlock. It never
//! unlocks a key and locks it again: it restarts under a new ID instead, so a delayed `Finish` cannot release a lock
//! that is in use.

use std::time::Duration;

use haystack_wire::Instant;
use haystack_wire::message::client::Refusal;
use haystack_wire::message::data::{Response, TRANSACTION_BYTES_MAX};
use haystack_wire::message::turn::CommitOptions;

use super::Client;
use super::calls::Data;
use super::coordinator::{Phase, TOO_LARGE};
use super::data::{Answer, EXECUTE_OVERHEAD};
use super::ops::{Bound, Key, Op, State};
use super::participants::{Locking, Part, Participants};
use crate::error::{Error, Usage, Wait};

/// The minimum wait for the answer to a parallel `Prepare`. Falling back then frees the keys of later partitions.
const PARALLEL_WAIT_MIN: Duration = Duration::from_millis(250);
/// How long the client locks only in slot order after a leader did not understand a parallel `Prepare`.
const OLD_LEADER_TIME: Duration = Duration::from_secs(10);

impl Client {
    pub(super) fn participants(&mut self, key: Key) -> Option<&mut Participants> {
        self.ops.get_mut(key)?.coordinator()?.participants.as_deref_mut()
    }

    /// Sends every `Prepare` that may be sent now, or `Execute` once all participants have locked their keys.
    pub(super) fn prepare_next(&mut self, now: Instant, key: Key) {
        if self.check_preparing(now, key) {
            while let Some(op) = self.next_call(now, key) {
                self.route(now, op);
            }
        }
    }

    /// Ends or restarts a try that cannot go on locking. Returns whether the try goes on.
    fn check_preparing(&mut self, now: Instant, key: Key) -> bool {
        let (Some(map), Some(op)) = (&self.map, self.ops.get_mut(key)) else { return false };
        let (deadline, group) = (op.deadline, op.group);
        let Some(coordinator) = op.coordinator() else { return false };
        let Some(participants) = &mut coordinator.participants else { return false };
        if coordinator.bytes + participants.remote_bytes + EXECUTE_OVERHEAD > TRANSACTION_BYTES_MAX {
            self.complete_data(now, key, Ok(TOO_LARGE));
        } else if now >= deadline {
            self.complete_data(now, key, Err(Error::Unreachable(Wait::Answer(group))));
        } else if !participants.preparing.is_empty() {
            return true;
        } else if let Some(history) = participants.forked(map) {
            let error = Error::HistoryForked { history, ticket: None, maybe_applied: false };
            self.complete_data(now, key, Err(error));
        } else if participants.locking == Locking::Interrupted && !participants.resume_in_order(map) {
            self.try_again(now, key);
        } else {
            return true;
        }
        false
    }

    /// Returns the operation to send next: a new `Prepare`, or the try itself when it is ready for `Execute`.
    fn next_call(&mut self, now: Instant, key: Key) -> Option<Key> {
        let (map, op) = (self.map.as_ref()?, self.ops.get_mut(key)?);
        let mut deadline = op.deadline;
        let coordinator =
            op.coordinator().filter(|coordinator| matches!(coordinator.phase, Phase::Preparing))?;
        let participants = coordinator.participants.as_ref()?;
        let range = participants.next_keys(map);
        if participants.preparing.is_empty() && range.is_none() {
            coordinator.local.first = participants.next_slot();
            coordinator.phase = Phase::Executing;
            op.state = State::Idle;
            return Some(key);
        }
        let range = range.filter(|_| participants.preparing.is_empty() || participants.may_overlap())?;
        let is_immediate = participants.locking == Locking::Parallel;
        if is_immediate {
            deadline = deadline.min(now + PARALLEL_WAIT_MIN.max(self.answer_time.bound() * 2));
        }
        let options = CommitOptions { is_immediate, ..coordinator.options };
        let part = participants.prepare(key, range.clone(), options, &coordinator.absences);
        let bound =
            map.partition_of(part.slots.last).map(|at| Bound { cluster: map.cluster, history: at.history });
        let prepare = self.ops.insert(part.into_op(deadline, bound));
        self.participants(key)?.begin_prepare(prepare, range);
        Some(prepare)
    }

    /// Passes the outcome of a `Prepare` to its transaction. `op` has already been removed from the table.
    pub(super) fn end_prepare(&mut self, now: Instant, key: Key, op: &Op, outcome: Result<Answer, Error>) {
        let (Some(&Data::Part(Part { parent: Some(parent), options, .. })), Some(bound)) =
            (op.work.data(), op.bound)
        else {
            return;
        };
        let may_fall_back = options.is_immediate && self.ops.get(parent).is_some_and(|op| now < op.deadline);
        if options.is_immediate && matches!(outcome, Err(Error::Refused(Refusal::Malformed))) {
            self.old_leaders_until = now + OLD_LEADER_TIME;
        }
        let is_optimistic =
            self.ops.get_mut(parent).and_then(Op::coordinator).is_some_and(|it| it.is_optimistic());
        let Some(participants) = self.participants(parent) else { return };
        let Some(range) = participants.end_prepare(key, op.may_be_appended()) else { return };
        let outcome = match outcome {
            Ok(Answer::Response(Response::Prepared(locks))) if locks.len() == range.len() => {
                participants.grant(now, range, bound.history, locks);
                return self.prepare_next(now, parent);
            }
            Ok(Answer::Response(Response::TooLarge)) => Ok(TOO_LARGE),
            Ok(_) => Err(Error::Protocol("not the locks requested".into())),
            Err(Error::HistoryForked { history, .. }) => {
                Err(Error::HistoryForked { history, ticket: None, maybe_applied: false })
            }
            Err(error @ Error::Refused(Refusal::Full | Refusal::TooLarge { .. } | Refusal::Forbidden)) => {
                Err(error)
            }
            // Whoever holds the key will probably change it, and waiting would take a round trip per partition.
            Err(Error::Refused(Refusal::Overloaded)) if may_fall_back && is_optimistic => {
                let releases = self
                    .ops
                    .get_mut(parent)
                    .and_then(Op::coordinator)
                    .map(|it| it.end_turn(self.map.as_ref()));
                self.send_releases(now, releases.unwrap_or_default());
                Ok(Answer::NeverApplies)
            }
            Err(error) if may_fall_back => {
                participants.locking = Locking::Interrupted;
                // The holder of the busy key may be waiting for this transaction's turn in a later partition.
                if matches!(error, Error::Refused(Refusal::Overloaded))
                    && let Some(coordinator) = self.ops.get_mut(parent).and_then(Op::coordinator)
                {
                    let releases = coordinator.end_turn(self.map.as_ref());
                    self.send_releases(now, releases);
                }
                return self.prepare_next(now, parent);
            }
            Err(Error::Usage(Usage::NoPartition { .. })) => {
                participants.rewind();
                return self.prepare_next(now, parent);
            }
            // No `Execute` was sent, so report a definite failure even though the `Prepare` may have locked keys.
            Err(Error::Timeout(wait)) => {
                Err(op.refusal.clone().map_or(Error::Unreachable(wait), Error::Refused))
            }
            Err(error) => Err(error),
        };
        self.complete_data(now, parent, outcome);
    }

    /// Ends the `Prepare` calls that an aborted try has in flight.
    pub(super) fn cancel_prepares(&mut self, participants: &mut Participants) {
        while let Some(key) = participants.preparing.first().map(|requested| requested.op) {
            let is_unanswered = self.take(key).is_some_and(|op| op.may_be_appended());
            participants.end_prepare(key, is_unanswered);
        }
    }
}
