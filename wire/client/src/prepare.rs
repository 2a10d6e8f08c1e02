//! Locks the keys of a transaction's participants (docs/internals/partitions.md#transactions).
//!
//! A try waits for a lock only while it holds none in a later partition, so transactions cannot deadlock. It never
//! unlocks a key and locks it again: it restarts under a new ID instead, so a delayed `Finish` cannot release a lock
//! that is in use.
//!
//! The first try sends all its `Prepare` calls at once, marked so that a leader refuses them instead of waiting for a
//! lock. Any number of partitions then takes three rounds of consensus. If a participant refuses, splits or is silent,
//! the client continues one partition at a time in slot order, and waits for locks. If it may hold a lock out of that
//! order, it first releases all locks and restarts.
//!
//! A lock has a *timeout* of 1 s plus three round trips per partition, after which its leader treats it as abandoned. A
//! try that has nearly used up the timeout releases its locks, and starts again with twice as much.

use std::time::Duration;

use haystack_wire::Instant;
use haystack_wire::message::client::Refusal;
use haystack_wire::message::data::{Response, TRANSACTION_BYTES_MAX};
use haystack_wire::message::directory::PartitionMap;
use haystack_wire::message::envelope::CommitOptions;
use haystack_wire::message::query::Query;
use haystack_wire::message::reservation::Guard;

use crate::calls::TOO_LARGE;
use crate::coordinator::{Coordinator, Phase};
use crate::data::{Answer, EXECUTE_OVERHEAD};
use crate::error::{Error, Usage, Wait};
use crate::key::Key;
use crate::ops::{Bound, Op, Ops, State};
use crate::participants::{Locking, Part};
use crate::servers::Servers;
use crate::stats::AnswerTime;
use crate::step::Step;
use crate::work::Work;

/// The minimum wait for the answer to a parallel `Prepare`. Falling back then frees the keys of later partitions.
const PARALLEL_WAIT_MIN: Duration = Duration::from_millis(250);

/// Returns the step that ends or restarts a try that cannot go on locking, or `None` if it goes on.
pub(super) fn check(now: Instant, op: &mut Op, map: &PartitionMap) -> Option<Step> {
    let Op { deadline, group, .. } = *op;
    let Some(Coordinator { bytes, participants: Some(participants), .. }) = op.coordinator() else {
        return Some(Step::Wait);
    };
    // No `Execute` has been sent, so each failure here is definite.
    if *bytes + participants.remote_bytes + EXECUTE_OVERHEAD > TRANSACTION_BYTES_MAX {
        Some(Step::Answer(TOO_LARGE))
    } else if now >= deadline {
        Some(Step::Fail(Error::Unreachable(Wait::Answer(group))))
    } else if !participants.preparing.is_empty() {
        None
    } else if let Some(history) = participants.forked(map) {
        // The locks may be lost, so the values that they returned may have changed.
        Some(Step::Fail(Error::HistoryForked { history, ticket: None, maybe_applied: false }))
    } else {
        let may_deadlock = participants.locking == Locking::Interrupted && !participants.resume_in_order(map);
        may_deadlock.then_some(Step::TryAgain)
    }
}

/// Returns the operation to send next: a new `Prepare`, or the try itself when it is ready for `Execute`.
pub(super) fn next_call(
    now: Instant,
    key: Key,
    ops: &mut Ops,
    servers: &Servers,
    answer_time: &AnswerTime,
) -> Option<Key> {
    let map = servers.map.as_ref()?;
    let op = ops.get_mut(key)?;
    let mut deadline = op.deadline;
    let coordinator = op.coordinator().filter(|coordinator| matches!(coordinator.phase, Phase::Preparing))?;
    let participants = coordinator.participants.as_ref()?;
    let range = participants.next_keys(map);
    if participants.preparing.is_empty() && range.is_none() {
        // Every key outside the primary partition is locked, so the values that `Execute` carries are current when it
        // applies.
        coordinator.local.first = participants.next_slot();
        coordinator.phase = Phase::Executing;
        op.state = State::Idle;
        return Some(key);
    }
    let range = range.filter(|_| participants.preparing.is_empty() || participants.may_overlap())?;
    let is_immediate = participants.locking == Locking::Parallel;
    if is_immediate {
        deadline = deadline.min(now + PARALLEL_WAIT_MIN.max(answer_time.bound() * 2));
    }
    let options = CommitOptions { is_immediate, guard: Guard::default(), ..coordinator.commit.options };
    let part = participants.prepare(key, range.clone(), options, &coordinator.commit.absences);
    // Locks count only in the history that granted them.
    let bound =
        map.partition_of(part.slots.last).map(|at| Bound { cluster: map.cluster, history: at.history });
    let prepare = ops.insert(Op::unrouted(Work::Part(Box::new(part)), deadline, bound));
    ops.get_mut(key)?.participants()?.begin_prepare(prepare, range);
    Some(prepare)
}

/// Passes the outcome of a `Prepare` to its try. `op` has already left the table. Returns the try, the latches that it
/// must release, and then its next step.
pub(super) fn end(
    now: Instant,
    (key, op): (Key, &Op),
    outcome: Result<Answer, Error>,
    ops: &mut Ops,
    map: Option<&PartitionMap>,
) -> Option<(Key, Vec<Query>, Step)> {
    let Work::Part(part) = &op.work else { return None };
    let Part { parent: Some(parent), ref options, .. } = **part else { return None };
    let history = op.bound?.history;
    let parent_op = ops.get_mut(parent)?;
    let may_fall_back = options.is_immediate && now < parent_op.deadline;
    let coordinator = parent_op.coordinator()?;
    let is_optimistic = coordinator.commit.is_optimistic;
    let participants = coordinator.participants.as_mut()?;
    let range = participants.end_prepare(key, op.may_be_appended())?;
    let mut releases = Vec::new();
    // No `Execute` was sent, so every failure is definite, even though the `Prepare` may have locked keys.
    let step = match outcome {
        Ok(Answer::Response(Response::Prepared(locks))) if locks.len() == range.len() => {
            participants.grant(now, range, history, locks);
            Step::Prepare
        }
        Ok(Answer::Response(Response::TooLarge)) => Step::Answer(TOO_LARGE),
        Ok(_) => Step::Fail(Error::Protocol("not the locks requested".into())),
        Err(Error::HistoryForked { history, .. }) => {
            Step::Fail(Error::HistoryForked { history, ticket: None, maybe_applied: false })
        }
        Err(Error::Refused(refusal)) if refusal.is_final() => Step::Fail(Error::Refused(refusal)),
        // Whoever holds the key will probably change it, and waiting would take a round trip per partition.
        Err(Error::Refused(Refusal::Overloaded)) if may_fall_back && is_optimistic => {
            releases = coordinator.end_latch(map);
            Step::Answer(Answer::NeverApplies)
        }
        Err(error) if may_fall_back => {
            participants.locking = Locking::Interrupted;
            // The holder of the busy key may be waiting for this transaction's latch in a later partition.
            if matches!(error, Error::Refused(Refusal::Overloaded)) {
                releases = coordinator.end_latch(map);
            }
            Step::Prepare
        }
        // The partition has split. Asking its halves in turn keeps the order of slots.
        Err(Error::Usage(Usage::NoPartition { .. })) => {
            participants.rewind();
            Step::Prepare
        }
        Err(Error::Timeout(wait)) => {
            Step::Fail(op.refusal.clone().map_or(Error::Unreachable(wait), Error::Refused))
        }
        Err(error) => Step::Fail(error),
    };
    Some((parent, releases, step))
}
