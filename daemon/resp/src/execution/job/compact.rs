//! Commits a transaction whose ordinary optimistic commit would be too long for feature level 3
//! (daemon/resp/src/connections/dispatch/level.rs).
//!
//! A *compact* commit is the unit's native transaction, with a condition on the version in place of each `Get`. The job
//! has read those keys with their types. No command of such a unit passes data between keys, so the job's replies stand
//! for the commands that return values, and the commit's results give the other replies.

use std::collections::BTreeSet;

use bytes::Bytes;
use haystack_commands::op::Op;
use haystack_wire::message::data::{Action, LEVEL_3_OPERATIONS_MAX, OpResult, Transaction};

use super::Job;
use crate::execution::unit::{Done, Step};

/// The native transaction of some commands without its `Get` operations, and the keys of those.
fn without_gets<'a>(ops: impl IntoIterator<Item = &'a Op>) -> (Transaction, BTreeSet<Bytes>) {
    let mut transaction = Transaction::default();
    ops.into_iter().for_each(|op| op.add_to(&mut transaction));
    let gets = transaction.then.extract_if(.., |op| matches!(op.action, Action::Get));
    let keys = gets.map(|op| op.key).collect();
    (transaction, keys)
}

fn fits_level_3(transaction: &Transaction) -> bool {
    transaction.keys().count() <= LEVEL_3_OPERATIONS_MAX
}

impl Job {
    /// The compact form of a commit, if only that form fits level 3. A collection proves that the limit is gone.
    pub(super) fn compact(&self, commit: &Transaction) -> Option<Transaction> {
        let unit = &self.units[0];
        if fits_level_3(commit)
            || self.is_merged()
            || !unit.watches().is_empty()
            || !unit.steps.iter().all(Step::is_unconditional)
            || self.inputs.seen.values().any(|seen| seen.collection.is_some())
        {
            return None;
        }
        let (mut compact, read) = without_gets(unit.ops());
        compact.conditions.extend(commit.conditions.iter().filter(|it| read.contains(&it.key)).cloned());
        Some(compact).filter(fits_level_3)
    }

    /// Replaces the replies that a compact commit has not validated.
    pub(super) fn take_compact_results(&mut self, results: &[OpResult]) {
        let [Ok(Done::Replies(replies))] = &mut self.evaluation.results[..] else { return };
        let mut results = results.iter();
        for (step, reply) in self.units[0].steps.iter().zip(replies) {
            let Step::Op(op) = step else { continue };
            let (sent, read) = without_gets([op]);
            if read.is_empty() {
                *reply = op.reply(true, &mut results);
            } else {
                results.by_ref().take(sent.then.len()).for_each(drop);
            }
        }
    }
}
