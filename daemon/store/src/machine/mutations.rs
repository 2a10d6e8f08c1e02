//! Deliberately wrong ways to apply an entry, for mutation tests.

use haystack_wire::ids::{LogIndex, SessionId, Version};
use haystack_wire::message::client::{BorrowedWrite, Outcome};
use haystack_wire::message::data::{Response, Test, Transaction, TransactionId};
use haystack_wire::message::pipelining::placeholder;

use super::Store;
use crate::keyspace::{Remotes, local_keys};
use crate::sessions::updates_of;

impl Store {
    pub(super) fn has_reply(&self, id: SessionId, seq: u64) -> bool {
        self.sessions.get(id).is_some_and(|session| session.reply(seq).is_some())
    }

    pub(super) fn write_again(
        &mut self,
        index: LogIndex,
        write: &BorrowedWrite<'_>,
        old: Outcome,
    ) -> Outcome {
        let rows = &mut self.keys.rows;
        if let Err(refusal) = rows.owned_slot(write.change.key()) {
            return rows.refuse_slot(refusal);
        }
        rows.write(Version { group: rows.group, index }, &write.change);
        old
    }

    pub(super) fn commit_again(&mut self, transaction: &Transaction, remotes: &Remotes<'_>) {
        if self.keys.rows.owns_all(local_keys(transaction, remotes)).is_ok() {
            self.keys.commit(transaction, remotes);
        }
    }

    pub(super) fn recover_without_fence(&self, id: TransactionId) -> Outcome {
        let reply = self.sessions.get(id.session).and_then(|session| session.reply(id.seq));
        let updates = match reply.map(|reply| reply.answer.outcome()) {
            Some(Outcome::Executed { decision, .. }) => updates_of(&decision),
            _ => Vec::new(),
        };
        Response::Recovered { id, updates }.into()
    }
}

pub(super) fn drop_tests(transaction: &mut Transaction, label: u64) {
    transaction.conditions.retain(|condition| condition.test != Test::Version(placeholder(label)));
}
