//! Runs the units that are native transactions.
//!
//! The results of a native transaction tell what its keys held before, and the replies are computed on a write buffer
//! of those values.

use std::collections::BTreeSet;
use std::hash::BuildHasher;

use haystack_client_core::data::{Answer, Commit, Request};
use haystack_commands::op::Op;
use haystack_instrument::mutated;
use haystack_wire::codec::Encode as _;
use haystack_wire::message::client::Write;
use haystack_wire::message::data::{Action, Item, OpResult, Transaction, Verdict};
use haystack_wire::message::envelope::CommitOptions;
use rustc_hash::FxBuildHasher;

use super::Executor;
use super::blind_writes::sole_request;
use super::states::State;
use crate::execution::backend::{Backend, ConnectionId, Deadline, Failure, Outcome, Owner};
use crate::execution::optimistic::{check_key_count, unacked_filter};
use crate::execution::unit::Unit;

/// Larger replies to writes are acknowledged at once, so that commands such as `GETDEL` free memory without delay.
const IDLE_REPLY_BYTES_MAX: usize = 8 << 10;

impl Unit {
    /// The unit as a lone GET or PUT, which is cheaper than the equivalent transaction.
    #[inline]
    fn plain_request(&self, backend: &Backend) -> Option<Request> {
        let mut ops = self.ops();
        let (Some(Op::Native(native)), None) = (ops.next(), ops.next()) else { return None };
        // A PUT cannot follow another write, and leaves no verdict that a follower could refer to.
        if self.order.name.or(self.order.after).is_some() {
            return None;
        }
        if let Some(key) = native.as_get() {
            return Some(Request::Get { key: key.clone(), stale: false });
        }
        let (key, value) = native.as_put().filter(|_| !backend.audience.classes().covers_commands())?;
        Some(Request::Write(Write::Put { key: key.clone(), value: value.clone() }))
    }

    /// The transaction of a unit that [is direct](Self::is_direct), if it is within the limits.
    #[inline]
    pub(super) fn checked_transaction(&mut self, backend: &mut Backend) -> Result<Transaction, Failure> {
        let mut transaction = self.transaction(backend)?;
        if transaction.then.len() > backend.limits.keys {
            let keys: BTreeSet<_> = transaction.keys().map(|(key, _)| key).collect();
            check_key_count(keys.len(), backend.limits.keys)?;
        }
        if self.writes() {
            // A string command must fail on a collection before anything is written. An optimistic transaction then
            // finds out the type.
            let ops = transaction.then.iter_mut().chain(&mut transaction.otherwise);
            ops.filter(|op| matches!(op.action, Action::Get)).for_each(|op| op.action = Action::GetNonEmpty);
        }
        Ok(transaction)
    }
}

/// Whether a transaction may write a key twice. It compares hashes, which sort faster than keys.
fn rewrites_key(transaction: &Transaction) -> bool {
    let writes = transaction.then.iter().filter(|op| !op.action.is_read());
    let mut hashes = Vec::from_iter(writes.map(|op| FxBuildHasher.hash_one(&op.key)));
    hashes.sort_unstable();
    hashes.array_windows().any(|[a, b]| a == b)
}

/// The commit of a direct transaction, which `is_shared` if it has the writes of independent commands.
#[inline]
pub(super) fn direct_commit(backend: &Backend, transaction: Transaction, is_shared: bool) -> Commit {
    let is_merged = is_shared && rewrites_key(&transaction);
    let no_unacked = unacked_filter(backend, &transaction);
    Commit {
        options: CommitOptions { is_merged, no_unacked, ..CommitOptions::default() },
        ..transaction.into()
    }
}

impl Executor {
    pub(super) fn start_direct(&mut self, backend: &mut Backend, mut unit: Unit) {
        let owner = Owner::Direct(unit.owner);
        let deadline = Deadline::new(backend.now, unit.deadline, unit.is_pipeline());
        if let Some(request) = unit.plain_request(backend) {
            backend.submit(owner, request, deadline);
            return self.states.set(unit.owner, State::Direct(unit, None));
        }
        let transaction = match unit.checked_transaction(backend) {
            Ok(transaction) => transaction,
            Err(failure) => return self.fail(backend, unit, failure),
        };
        let is_shared = unit.is_pipeline() && unit.ops().filter(|op| op.writes()).count() > 1;
        let mut commit = direct_commit(backend, transaction, is_shared);
        if let Some(earlier) = unit.order.after.filter(|_| !mutated!(backend, EarlyUnitUnordered)) {
            commit
                .after
                .push(self.direct_predecessor(backend, earlier).expect("routing has found its number"));
        }
        let op = backend.commit(owner, commit, deadline);
        self.states.set(unit.owner, State::Direct(unit, op));
    }

    pub(crate) fn handle_direct(&mut self, backend: &mut Backend, owner: ConnectionId, outcome: Outcome) {
        let Some(State::Direct(mut unit, _)) = self.states.take(owner) else { return };
        if sole_request(&unit).is_some() {
            return self.end_blind_write(backend, unit, outcome);
        }
        // News of a subscriber on another daemon may have arrived during the commit.
        unit.count_receivers(&mut backend.audience);
        if matches!(&outcome, Ok(Answer::Executed { verdict, .. }) if unit.writes() && verdict.encoded_len() > IDLE_REPLY_BYTES_MAX)
            && let Some(key) = unit.primary_key()
        {
            backend.acknowledge(key.clone());
        }
        if let Ok(
            Answer::Applied { at, .. }
            | Answer::Executed { at, verdict: Verdict::Then(_) | Verdict::Otherwise(_) },
        ) = outcome
        {
            unit.record_commit(at);
        }
        match outcome {
            // A failed predecessor has the same verdict as a failed condition, and neither has changed anything.
            Ok(Answer::Executed { verdict: Verdict::Otherwise(_) | Verdict::Failed(_), .. })
            | Err(Failure::Declined(_))
                if unit.order.after.is_some() && !mutated!(backend, EarlyUnitMisreadsFailure) =>
            {
                self.finish(backend, unit, Err(Failure::Skipped))
            }
            Ok(Answer::Applied { .. }) => self.reply_from(backend, unit, &[]),
            Ok(Answer::Read { found, .. }) => {
                self.reply_from(backend, unit, &[OpResult::Got(found.map(Item::from))])
            }
            Ok(Answer::Executed { verdict: Verdict::Then(results), .. }) => {
                self.reply_from(backend, unit, &results)
            }
            Ok(Answer::Executed { verdict: Verdict::Otherwise(results), .. }) => {
                let done = unit.replies(false, &results);
                self.finish(backend, unit, Ok(done))
            }
            // A failed increment has discarded the whole transaction, but in Redis the other commands take effect. One that
            // was too large may fit an optimistic commit, which has no old values.
            Ok(Answer::Executed { .. }) | Err(Failure::Declined(_)) => self.retry(backend, unit.for_txn()),
            Ok(_) => self.finish(backend, unit, Err(Failure::Uncertain(None))),
            Err(failure) => self.fail(backend, unit, failure),
        }
        self.resume(backend);
    }

    /// Ends a unit whose operations have run, and have found this in their keys.
    #[inline]
    fn reply_from(&mut self, backend: &mut Backend, unit: Unit, results: &[OpResult]) {
        // Only an optimistic transaction learns the type of an empty value.
        if unit.may_have_read_collection(results) {
            return self.retry(backend, unit.for_txn());
        }
        self.counts.lookups.note_results(results);
        let done = unit.replies(true, results);
        self.finish(backend, unit, Ok(done))
    }
}
