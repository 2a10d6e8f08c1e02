//! Ties a transaction to its predecessors (docs/internals/redis.md#pipelined-commits).
//!
//! A gateway may evaluate a transaction on the writes of an earlier one that is still in flight, its *predecessor*. The
//! version of those writes is not known yet, so the keys get a *placeholder* version, which no stored value has. The
//! successor tests placeholders like any other version, and names each predecessor by its session and sequence number.
//!
//! A replica looks for the predecessor's cached reply. If that shows that its conditions held, the replica replaces the
//! placeholder with the predecessor's log position. Otherwise the successor's conditions fail. Safety therefore rests on
//! the log alone, and not on the order of messages, the leader or the gateway's guesses:
//!
//! | Event | Why the successor fails |
//! |---|---|
//! | The predecessor fails, is lost in a change of leader, or is overtaken by its successor | There is no such reply |
//! | Another write lands between the two | The key lacks the predecessor's version |
//! | A split separates the keys | The other partition knows no placeholder |

use haystack_instrument::mutation::mutate;
use haystack_wire::message::data::{Condition, Decision, Test, Transaction, UNCOMMITTED};
use haystack_wire::message::pipelining::{Predecessor, placeholder};

use super::Store;
use super::mutations::drop_tests;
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
            _ => {
                mutate!(self.limits(), PipeliningIgnoresPredecessor => return drop_tests(transaction, label));
                // No stored value has this version.
                let test = Test::Version(UNCOMMITTED);
                let key = transaction.primary().map(|(key, _)| key.clone());
                transaction.conditions.extend(key.map(|key| Condition { key, test }));
            }
        }
    }
}
