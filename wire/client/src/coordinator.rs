//! The coordinator of a transaction (docs/internals/partitions.md#transactions).
//!
//! Each *try* of a transaction is one operation, routed to the *primary* partition, which decides the transaction. A
//! try reserves a sequence number, waits for the [participants](crate::participants) to lock their keys, and sends
//! `Execute`. Since each try is a new operation, it never receives a reply meant for an earlier try.
//!
//! Safety rests on three rules:
//! - Each sequence number is used for only one `Execute`. Resent copies differ only in `ack_below`.
//! - Locks are released without a decision only if that `Execute` can never apply.
//! - A sequence number is acknowledged only when no participant can still need its decision. If that is uncertain, the
//!   session is abandoned: it is neither used nor closed, and the servers finish the transaction.
//!
//! # The protocol
//!
//! The primary partition owns the transaction's highest slot. If it owns all keys, the transaction is one
//! `Execute` entry, or one `Fetch` query if it writes nothing. Otherwise:
//!
//! 1. The client reserves a sequence number in its session with the primary. That number identifies the transaction.
//! 2. It sends `Prepare` to each participant, which locks its keys, reserves memory for their updates, and returns their
//!    state.
//! 3. It sends `Execute` with those states, under the reserved number. The primary evaluates the transaction, applies
//!    its own changes, and stores the participants' updates in the session's cached reply. This entry is the commit
//!    point. The primary takes no locks.
//! 4. It sends `Finish` to the participants, which apply their updates and unlock, even when they are full.
//! 5. Only then does it acknowledge the reply, which lets the primary drop the decision.
//!
//! Reads, writes and expiry of a locked key wait. A leader holds a waiting request for 50 ms and then refuses it as
//! `Overloaded`, which every client retries. A decided commit may already have created or deleted a locked key, so a page
//! of a listing ends before that key. A count of keys waits up to 2 s for the locks that existed when its read round
//! began.
//!
//! # Faults
//!
//! | Fault | What happens |
//! |---|---|
//! | `Execute` is unanswered at the deadline | The outcome is reported as unknown. The client fences the number in the background, and sends `Finish` as soon as that fence or the caller's `Resolve` is answered |
//! | The client dies or stalls | When a lock is overdue, its leader sends `Recover` to the primary. That fences the number, so it returns the decision or ensures that there will be none. The leader then finishes its own keys |
//! | A participant is down for longer than a session lives | A session with unacknowledged updates does not expire. The primary's leader sends `Finish` itself, and ends the session when all participants have answered |
//! | A delayed `Prepare` arrives after `Finish` | It takes a new lock, which the client or `Recover` releases. Updates name the entry that took their lock, so they are not applied again |
//! | A participant splits | Locks follow their keys. The client regroups the keys by the new map |
//! | The primary splits | The reply follows the highest slot. The client fences its number, and starts again if it never applied |
//! | The primary has no majority | The locked keys stay blocked until it has one |
//! | A forced recovery loses a decision or a lock | The transaction may be applied in part |

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use haystack_wire::Instant;
use haystack_wire::ids::{GroupId, SessionId, Slot, Version};
use haystack_wire::level::Level;
use haystack_wire::message::admin::SlotRange;
use haystack_wire::message::client::Refusal;
use haystack_wire::message::data::{
    Call, Failure, Observed, Response, TRANSACTION_BYTES_MAX, Test, Transaction, UNCOMMITTED, Verdict, Wanted,
};
use haystack_wire::message::directory::PartitionMap;
use haystack_wire::message::envelope::Envelope;
use haystack_wire::message::fetch::Fetch;
use haystack_wire::message::query::Query;
use haystack_wire::slot::slot_of;

use crate::calls::{TOO_LARGE, distinct_keys, guard_absences, single, span, work_time};
use crate::completion::OpId;
use crate::data::{Answer, Commit};
use crate::error::Error;
use crate::participants::Participants;
use crate::step::Step;

#[derive(Debug)]
pub(super) struct Coordinator {
    pub(super) commit: Commit,
    /// The encoded length of the commit.
    pub(super) bytes: usize,
    /// The slot range that spans all of the transaction's keys.
    pub(super) slots: SlotRange,
    /// The slot range of the keys that are not locked in other partitions. The primary partition must own this whole
    /// range.
    pub(super) local: SlotRange,
    pub(super) phase: Phase,
    /// The locks in other partitions. Set only if the try spans several partitions.
    pub(super) participants: Option<Box<Participants>>,
    /// This try's share of the client's participants.
    pub(super) participant_count: usize,
    /// The operation ID that the caller was given. Saved on the first restart, because each try has a new key in the
    /// operation table.
    pub(super) id: Option<OpId>,
    /// The number of earlier tries that were fenced or nearly ran out of time. Each doubles the timeout of the
    /// locks.
    pub(super) slow_tries: u32,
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

/// How a try goes on in the partition that it has been routed to.
pub(super) enum Fit {
    Send,
    Fence,
    Restart,
}

/// What becomes of a try's locks when it ends.
pub(super) enum Locks {
    /// The try can never apply, so the client unlocks the keys.
    Release(Box<Participants>),
    /// The participants may need the try's decision, so its session must be abandoned.
    NeedDecision(Box<Participants>),
}

impl Coordinator {
    pub(super) fn new(commit: Commit) -> Self {
        let slots = span(commit.transaction.keys().map(|(key, _)| slot_of(key))).unwrap_or(single(Slot(0)));
        Self {
            bytes: commit.bytes(),
            commit,
            slots,
            local: slots,
            phase: Phase::New,
            participants: None,
            participant_count: 0,
            id: None,
            slow_tries: 0,
        }
    }

    /// The answer to a transaction without keys, which is never sent.
    #[inline]
    pub(super) fn answer_without_keys(&self) -> Option<Answer> {
        self.commit.transaction.keys().next().is_none().then(|| match self.commit.receipts.len() {
            0 => Answer::Executed { at: UNCOMMITTED, verdict: Verdict::Then(Vec::new()) },
            // There is no primary that could use a receipt.
            count => Answer::Unusable((0..count).collect()),
        })
    }

    /// The extra time to wait for the answer, if there are very many keys.
    pub(super) fn work_time(&self) -> Duration {
        let Transaction { conditions, then, otherwise } = &self.commit.transaction;
        let rows = then.iter().map(|op| op.action.edited_rows());
        work_time(conditions.len() + then.len() + otherwise.len() + rows.sum::<usize>())
    }

    pub(super) const fn is_new(&self) -> bool {
        matches!(self.phase, Phase::New)
    }

    pub(super) const fn is_reading(&self) -> bool {
        matches!(self.phase, Phase::Reading(_))
    }

    /// Whether the transaction has changed nothing because its data exceeds a log entry, and has no option that a large
    /// commit lacks. A read has already tried to download its values.
    pub(super) fn may_succeed_as_large(&self, outcome: &Result<Answer, Error>) -> bool {
        let is_too_large = match outcome {
            Ok(Answer::Executed { verdict, .. }) => matches!(verdict, Verdict::Failed(Failure::TooLarge)),
            Err(Error::Refused(Refusal::TooLarge { limit })) => *limit == TRANSACTION_BYTES_MAX as u64,
            _ => false,
        };
        is_too_large && !self.is_reading() && self.commit.is_bare() && !self.commit.transaction.adopts()
    }

    /// The key by which the transaction's ticket is routed to its primary partition.
    pub(super) fn primary_key(&self) -> Bytes {
        self.commit.transaction.primary().map(|(key, _)| key.clone()).unwrap_or_default()
    }

    /// Encodes the command for the transaction's next attempt.
    pub(super) fn encode(
        &mut self,
        level: Level,
        session: Option<(SessionId, u64)>,
        ack_below: u64,
    ) -> Bytes {
        let commit = &mut self.commit;
        let conditions = &commit.transaction.conditions;
        let Some((session, seq)) = session else {
            let keys = distinct_keys(&commit.transaction);
            // A plain read does not tell a collection from an empty string.
            let tests_empty = conditions.iter().any(|it| it.test == Test::Value(Bytes::new()));
            return Query::Fetch(Fetch { is_plain: !tests_empty, ..Fetch::of(keys) }).to_command(level);
        };
        let remote = self.participants.as_ref().map_or_else(Vec::new, |all| all.remote());
        let mut options = commit.options.clone();
        guard_absences(&mut options.guard, &commit.absences, self.local, conditions.iter().map(|it| &it.key));
        // Move the transaction into the command and back, because cloning it would slow down increments.
        let transaction = core::mem::take(&mut commit.transaction);
        let call = if commit.names_others() {
            let after = commit.after.clone();
            let receipts = commit.receipts.clone();
            Call::ExecuteFor { after, receipts, session, seq, ack_below, transaction, remote }
        } else {
            Call::Execute { session, seq, ack_below, transaction, remote }
        };
        let bytes = Envelope::encode_call(level, &options, &call);
        if let Call::Execute { transaction, .. } | Call::ExecuteFor { transaction, .. } = call {
            commit.transaction = transaction;
        }
        bytes
    }

    /// Updates the try after routing; `fits` says whether its primary owns all local keys.
    pub(super) fn fit(&mut self, fits: bool, may_be_appended: bool) -> Fit {
        match self.phase {
            // One read of one partition is atomic, so it needs neither locks nor a sequence number.
            Phase::New if fits && !self.commit.writes() => {
                self.phase = Phase::Reading(distinct_keys(&self.commit.transaction));
                Fit::Send
            }
            // A split has moved local keys away. An unanswered `Execute` may have been applied before it, so the try
            // may restart only after a fence has shown otherwise.
            Phase::Executing if !fits && may_be_appended => Fit::Fence,
            Phase::Executing | Phase::Reading(_) if !fits => Fit::Restart,
            _ => Fit::Send,
        }
    }

    /// Handles a fence, by this client or by a participant's recovery. The try can never apply after it. `cause` is
    /// the refusal that has led to the fence, if any.
    pub(super) fn on_fenced(&mut self, cause: Option<Refusal>) -> Step {
        if let Some(refusal) = cause {
            // End like a try that has sent no `Execute`, which releases the locks.
            self.phase = Phase::New;
            return Step::Fail(Error::Refused(refusal));
        }
        self.slow_tries += 1;
        Step::TryAgain
    }

    /// Whether a try that waits for a key should restart, because its own locks are about to be recovered. The caller
    /// must know that no `Execute` may be appended.
    pub(super) fn yields_to_recovery(&mut self, now: Instant) -> bool {
        let is_slow = matches!(self.phase, Phase::Preparing | Phase::Executing)
            && self.participants.as_ref().is_some_and(|all| all.is_near_recovery(now));
        self.slow_tries += u32::from(is_slow);
        is_slow
    }

    /// Ends a try that has participants, and corrects its `outcome`. Returns `None` if nothing is left to do.
    #[inline]
    pub(super) fn end(
        &mut self,
        may_be_appended: bool,
        outcome: &mut Result<Answer, Error>,
    ) -> Option<Locks> {
        let participants = self.participants.take()?;
        match core::mem::replace(&mut self.phase, Phase::New) {
            // The transaction is decided, so report its result even if the wait for the participants failed. Their locks
            // hide the old values until they have the updates.
            Phase::Finishing(answer) => {
                *outcome = Ok(*answer);
                (participants.unapplied > 0).then_some(Locks::NeedDecision(participants))
            }
            // The primary may commit yet. Unlocking now could lose the participants' share of the updates.
            Phase::Executing if may_be_appended => Some(Locks::NeedDecision(participants)),
            // No `Execute` was sent, or all were refused, and this try sends no more.
            _ => Some(Locks::Release(participants)),
        }
    }

    /// Gives up the transaction's latch, if it has one. Returns a `Release` for each of its partitions.
    pub(super) fn end_latch(&mut self, map: Option<&PartitionMap>) -> Vec<Query> {
        let (Some(latch), Some(map)) = (self.commit.options.latch.take(), map) else { return Vec::new() };
        let keys: BTreeMap<_, _> =
            self.commit.transaction.keys().map(|(key, _)| (map.group_of(slot_of(key)), key)).collect();
        keys.into_values().map(|key| Query::Release { latch, key: key.clone() }).collect()
    }

    /// Evaluates a transaction that only reads, given the response for `keys`. Returns `None` for an invalid response.
    pub(super) fn evaluate(&self, keys: &[Wanted], group: GroupId, response: Response) -> Option<Answer> {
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
            verdict: self.commit.transaction.evaluate_typed(read, is_collection).0,
        })
    }
}
