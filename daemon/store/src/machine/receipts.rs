//! Commits the receipts of forwarded commands with a transaction.
//!
//! A *receipt* is the sequence number of a forwarded command in its origin's session, and the command's reply. Receipts
//! travel in the call that decides a transaction. The primary partition must own each receipt's slot, know its session,
//! and find its number unused and within the window. One unusable receipt fails the whole commit. Otherwise, if the
//! transaction's conditions hold, the same entry caches each reply.
//!
//! The reply is cached like a decision without updates, so snapshots, splits and memory accounting treat it the same way.
//! Replies of up to 256 bytes never make a full partition refuse a commit. Forwarded commands, inquiries and receipts
//! keep a session from expiring.
//!
//! An answer without a log entry advances the origin's window of sequence numbers, but not the stored one. The stored
//! window catches up by the acknowledgement in a receipt, or by a fence, which moves it just far enough to include its
//! number. Neither can pass an unresolved number, because that number holds back the origin's own window.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use haystack_instrument::mutation::mutated;
use haystack_wire::codec::encode_whole;
use haystack_wire::message::data::{Decision, Transaction};
use haystack_wire::message::forward::{Number, Receipt, wrap_reply};

use super::Store;
use crate::keyspace::Remotes;
use crate::replies::{Answer, CachedReply};
use crate::sessions::{Window, window};

impl Store {
    /// Commits the transaction with the number `own` unless a receipt is unusable, and returns the encoded decision.
    pub(super) fn commit_for(
        &mut self,
        own: Number,
        transaction: &Transaction,
        remotes: &Remotes<'_>,
        receipts: &[Receipt],
    ) -> Bytes {
        // An acknowledgement must not pass its own number or the transaction's, whose replies are yet to be cached.
        let is_sound = |number: &Number| {
            number.ack_below <= number.seq && (number.session != own.session || number.ack_below <= own.seq)
        };
        // Numbers are checked against the windows that result from all acknowledgements, so their order is irrelevant.
        let mut floors = BTreeMap::new();
        for number in receipts.iter().map(|receipt| receipt.number).filter(is_sound).chain([own]) {
            let floor = floors.entry(number.session).or_insert(0);
            *floor = number.ack_below.max(*floor);
        }
        let mut taken = BTreeSet::from([(own.session, own.seq)]);
        let (usable, unusable): (Vec<_>, Vec<_>) =
            (0..).zip(receipts).partition(|(_, Receipt { number, .. })| {
                is_sound(number)
                    && self.is_unused(number, floors[&number.session])
                    && taken.insert((number.session, number.seq))
            });
        // One unusable receipt fails the whole commit, since its command's effects cannot be separated from the
        // others'. Its origin may have been told that the command never applies.
        if !unusable.is_empty() && !mutated!(self.keys.rows.limits, ReceiptUnchecked) {
            let verdict = Receipt::verdict(unusable.into_iter().map(|(position, _)| position));
            return encode_whole(&Decision { updates: Vec::new(), verdict });
        }
        let decision = self.keys.commit(transaction, remotes);
        let has_succeeded =
            Decision::is_then(&decision) || mutated!(self.keys.rows.limits, ReceiptStoredOnFailure);
        // A receipt says that its command took effect. After any other verdict, the numbers stay free for another try.
        if has_succeeded && !mutated!(self.keys.rows.limits, ReceiptNotStored) {
            for (_, Receipt { number, reply }) in usable {
                let Number { session, seq, slot, .. } = *number;
                let answer =
                    Answer::Executed(Box::new((self.keys.rows.current_version(), wrap_reply(reply))));
                self.remember(session, floors[&session], CachedReply { seq, slot, answer });
            }
        }
        decision
    }

    fn is_unused(&self, number: &Number, ack_below: u64) -> bool {
        // After a split both halves have the session, but a fence reaches only the slot's owner.
        (self.keys.rows.owned(number.slot).is_ok() || mutated!(self.keys.rows.limits, ReceiptOfForeignSlot))
            && self.sessions.get(number.session).is_some_and(|session| {
                window(ack_below.max(session.ack_below), number.seq) == Window::Inside
                    && session.reply(number.seq).is_none()
            })
    }
}
