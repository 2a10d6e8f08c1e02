//! Ties a transaction to its predecessors (docs/internals/chains.md).

use haystack_instrument::mutation::mutated;
use haystack_wire::message::chain::{Predecessor, placeholder};
use haystack_wire::message::data::{Condition, Decision, Test, Transaction, UNCOMMITTED};

use super::Store;
use crate::replies::Answer;

impl Store {
    /// Puts a predecessor's version into a transaction's conditions, or makes them fail unless it has succeeded.
    ///
    /// Only its cached reply proves that. The reply may be missing because it comes later in the log, was acknowledged, or
    /// has moved in a split. The transaction then fails needlessly, which is safe.
    pub(super) fn follow(&self, predecessor: &Predecessor, transaction: &mut Transaction) {
        let Predecessor { label, session, seq, .. } = *predecessor;
        let reply = self.sessions.get(session).and_then(|session| session.reply(seq));
        match reply.map(|reply| &reply.answer) {
            Some(Answer::Executed(executed)) if Decision::is_then(&executed.1) => {
                let tests = transaction.conditions.iter_mut().map(|condition| &mut condition.test);
                for test in tests.filter(|test| **test == Test::Version(placeholder(label))) {
                    *test = Test::Version(executed.0);
                }
            }
            _ if mutated!(self.keys.rows.limits, ChainPredecessorUnchecked) => {
                transaction.conditions.retain(|condition| condition.test != Test::Version(placeholder(label)))
            }
            _ => {
                // No stored value has this version.
                let test = Test::Version(UNCOMMITTED);
                let key = transaction.home().map(|(key, _)| key.clone());
                transaction.conditions.extend(key.map(|key| Condition { key, test }));
            }
        }
    }
}
