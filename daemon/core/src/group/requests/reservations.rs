//! Reserves scopes, and tells whether reservations are intact (docs/internals/partitions.md#reservations).
//!
//! The store accounts for the applied entries (daemon/store/src/reservations.rs). For a commit, the leader adds the
//! [unapplied](crate::group::unapplied) ones. That check is not logged, yet it holds through a change of leader, because an
//! entry is decided only together with those that preceded it in its leader's log.

use std::collections::BTreeSet;

use bytes::Bytes;
use haystack_wire::codec::decode_whole;
use haystack_wire::message::client::{Decline, Outcome, Refusal};
use haystack_wire::message::data::{Call, Response};
use haystack_wire::message::previous::KeyFilter;
use haystack_wire::message::reservation::{Check, Guard, Reserve};

use super::{Requests, Submission};
use crate::group::context::Context;
use crate::group::latches::{Attempt, Work, Writer};
use crate::group::merged::writes_watched_key;
use crate::group::reads::{Read, Target};
use crate::group::{Handled, Machine, ReplyTo};
use crate::mutation::{mutate, mutated};

impl Requests {
    /// Whether a flush waits for its scopes, or to be applied.
    pub(in crate::group) fn has_flush(&self) -> bool {
        self.latches.as_ref().is_some_and(|latches| latches.has_flush())
    }

    /// Whether a flush of several partitions has begun. It needs its latch to be atomic, so the leader postpones a planned change
    /// of leader or view.
    pub(in crate::group) fn excludes_readers(&self) -> bool {
        self.latches.as_ref().is_some_and(|latches| latches.excludes_readers())
    }

    /// The one test for conflicts, of a command that admission would append. Returns why its client must take another way.
    #[inline]
    pub(super) fn check_conflicts(
        &mut self,
        cx: &mut Context<'_>,
        submission: Submission<'_>,
    ) -> Result<(), Refusal> {
        let Submission { command, options, .. } = submission;
        let store = cx.replica.store().ok_or(Refusal::NotReady)?;
        let meets_unacked = |filter| {
            store.admitter().meets_unacked(command, KeyFilter(filter), self.proposals.reservations())
        };
        let reason = if options.no_unacked.filter(|filter| *filter != 0).is_some_and(meets_unacked) {
            Decline::Unacked
        } else if options.is_merged && writes_watched_key(cx.replica, command, self.subscribe_end()) {
            Decline::Watched
        } else if Call::is_add(command) && self.meets_other_writers(cx, command) {
            Decline::BlindWrite
        } else if self.lock_queues.is_out_of_turn(cx.replica, command) {
            Decline::Contended
        } else if !options.guard.is_empty() && !self.is_guard_intact(cx, &options.guard, command)?
            || options.latch.is_some_and(|latch| Call::is_flush(command) && !self.holds_latch(latch))
        {
            Decline::Guard
        } else {
            return Ok(());
        };
        Err(Refusal::Declined(reason))
    }

    fn holds_latch(&self, latch: u64) -> bool {
        self.latches.as_ref().is_some_and(|latches| latches.granted_at(latch).is_some())
    }

    /// Whether transactions or blocked pops are using the key of a blind write. It would invalidate their reads, whereas its
    /// command can share their commits. Safety depends on this only in a held scope, for which a blind write cannot queue.
    fn meets_other_writers(&mut self, cx: &Context<'_>, write: &[u8]) -> bool {
        Call::first_key(write).is_some_and(|key| {
            self.latches.as_ref().is_some_and(|latches| latches.is_reserved(cx.now, key))
                || self.latches.as_ref().is_some_and(|latches| latches.holds_scope_of(key))
                    && !mutated!(cx.replica, BlindWriteIgnoresScope)
                || self.waits.has_key(key)
                || self.unapplied.get_or_insert_default().has_transaction_on(cx.replica, key)
        })
    }

    fn is_guard_intact(
        &mut self,
        cx: &mut Context<'_>,
        guard: &Guard,
        call: &Bytes,
    ) -> Result<bool, Refusal> {
        let time = cx.clock.time(cx.now, cx.replica);
        let store = cx.replica.store().filter(|_| cx.replica.is_settled()).ok_or(Refusal::NotReady)?;
        let (own, named): (_, Vec<Bytes>) = match decode_whole(call, "call") {
            Ok(Call::Prepare { id, keys, .. }) => {
                (Writer::of_prepare(id), keys.into_iter().map(|it| it.key).collect())
            }
            Ok(
                Call::Execute { session, seq, transaction, .. }
                | Call::ExecuteFor { session, seq, transaction, .. },
            ) => (
                Writer::of_write(session, seq),
                transaction.conditions.into_iter().map(|it| it.key).collect(),
            ),
            _ => return Err(Refusal::Malformed),
        };
        // Repeating the position of a long key would multiply the work.
        let keys: Option<BTreeSet<_>> = guard.keys.iter().map(|at| named.get(*at as usize)).collect();
        let keys = keys.filter(|_| guard.keys.is_sorted_by(|a, b| a < b)).ok_or(Refusal::Malformed)?;
        let is_intact = keys.iter().all(|key| store.keys().is_unset_since(key, guard.since))
            && guard.scopes.iter().all(|reserved| store.keys().is_intact(reserved, time));
        mutate!(cx.replica, GuardIgnoresUnapplied => return Ok(is_intact));
        let scopes = Vec::from_iter(guard.scopes.iter().map(|it| it.scope.clone()));
        Ok(is_intact && !self.unapplied.get_or_insert_default().may_write(cx.replica, &own, &keys, &scopes))
    }

    pub(super) fn on_reserve(
        &mut self,
        cx: &mut Context<'_>,
        reply_to: ReplyTo,
        id: u64,
        reserve: Reserve,
    ) -> Handled {
        let Reserve { slots, scopes, latch, keys } = reserve;
        let Machine::Data(store) = &mut cx.replica.machine else {
            return cx.refuse(reply_to, id, Refusal::Malformed);
        };
        // After a split, the other half would be left without a reservation.
        if let Err(refusal) = store.rows().has_slots(slots) {
            return cx.refuse(reply_to, id, cx.replica.with_epoch(refusal));
        }
        if let Some(latch) = latch {
            let attempt = Attempt { reply_to, id, work: Work::TakeScopes };
            self.latches.get_or_insert_default().take_scopes(
                cx,
                latch,
                &Writer::of_latch(latch, keys, scopes),
                attempt,
            );
        } else {
            // A deposed leader may answer too: its position is at most too early, and the check is made by a confirmed one.
            let since = store.reserve_scopes(&scopes);
            cx.reply(reply_to, id, Response::Held(since).into());
        }
        Handled::Taken
    }

    /// Answers a check whose read round has confirmed this leader. A deposed one would still have the reservations, while its
    /// successor accepts writes.
    pub(super) fn answer_check(&mut self, cx: &mut Context<'_>, read: &Read, check: &Check, time: u64) {
        let outcome = match self.is_intact(cx, check, time) {
            Ok(true) => {
                Response::Held(check.latch.map_or(cx.replica.broadcast.applied(), |(_, since)| since)).into()
            }
            Ok(false) => Response::Ended.into(),
            Err(refusal) => Outcome::Refused(cx.replica.with_epoch(refusal)),
        };
        cx.reply(read.reply_to, read.id, outcome);
    }

    fn is_intact(&mut self, cx: &Context<'_>, check: &Check, time: u64) -> Result<bool, Refusal> {
        // Once the view has ended, the next view may accept writes.
        let store = cx.replica.store().filter(|_| !cx.replica.is_over()).ok_or(Refusal::NotReady)?;
        check.keys.iter().try_for_each(|(key, _)| store.rows().check_owned(key))?;
        if check.excludes_readers && cx.replica.is_leaving(cx.now) {
            return Err(Refusal::Overloaded);
        }
        mutate!(cx.replica, ScopeUnchecked => return Ok(true));
        // A delayed copy of the `Reserve` may have got a lost latch again. If it did so at the same index, nothing was missed.
        let has_lasted = |(latch, since)| {
            self.latches.as_mut().is_some_and(|latches| latches.check(latch, since, check.excludes_readers))
        };
        // The transaction that has locked a key may have committed.
        let is_unset = |(key, since): &(Bytes, _)| {
            !store.locks().is_locked(key) && store.keys().is_unset_since(key, *since)
        };
        Ok(check.keys.iter().all(is_unset)
            && check.scopes.iter().all(|reserved| store.keys().is_intact(reserved, time))
            && check.latch.is_none_or(has_lasted))
    }

    /// Whether a flush of several partitions has begun, which this read could show to be incomplete.
    #[inline]
    pub(super) fn is_excluded(&self, target: &Target) -> bool {
        self.latches.as_ref().is_some_and(|latches| latches.excludes(target))
    }
}
