//! The clients that wait at a leader for a named lock (wire/client/src/data/lease.rs).
//!
//! A waiter's *place* is the partition's clock at its arrival. The client repeats it with each request, so the order outlasts
//! both a request's timeout and a change of leaders, although the queues are not replicated. Exclusion never depends on them.
//!
//! A release wakes only the first waiter, so a handover costs the same however many clients wait. The leader wakes it as soon as
//! it appends the release. The waiter's transaction then follows the release in the log, and their commits overlap. Meanwhile,
//! the leader declines all other acquisitions. A client that does not return within [`ABSENCE_MAX`] lets the next one pass.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use haystack_wire::Instant;
use haystack_wire::codec::decode_whole;
use haystack_wire::message::client::Refusal;
use haystack_wire::message::data::{Action, Call, Condition, Response, Test, Transaction};

use super::ReplyTo;
use super::context::Context;
use super::replica::Replica;
use super::waiting::{Awaited, Ticket, Waiter, Waiting};
use crate::mutation::{mutate, mutated};
use crate::store::{Journal, Store};

/// How long a client that has been answered stays in the queue without a further request.
pub(super) const ABSENCE_MAX: Duration = Duration::from_millis(250);
/// The most memory of one partition's waiters.
const BYTES_MAX: usize = 16 << 20;
/// The memory of a waiter, apart from its key.
const WAITER_OVERHEAD: usize = 400;

/// What a client asks of a queue.
#[derive(Clone, Copy, Debug)]
pub(super) enum Ask {
    /// A place at the end.
    Place,
    /// To wait at this place for so many milliseconds, or with 0 to leave it.
    Turn(u64, u32),
    /// To wait at the end for so many milliseconds, without keeping the place.
    Once(u32),
}

#[derive(Clone, Copy, Debug)]
enum State {
    /// The leader holds the client's request.
    Waiting { ticket: Ticket, returns: bool },
    /// The client's last request was answered.
    Absent { until: Instant, is_woken: bool },
}

#[derive(Debug, Default)]
pub(super) struct LockQueues {
    /// Each lock's waiters by their places. No queue is empty.
    queues: BTreeMap<Bytes, BTreeMap<u64, State>>,
    /// The end, the key and the place of each absence.
    absences: BTreeSet<(Instant, Bytes, u64)>,
    last_place: u64,
    bytes: usize,
}

impl LockQueues {
    pub(super) fn is_empty(&self) -> bool {
        self.queues.is_empty()
    }

    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        self.absences.first().map(|(until, ..)| *until)
    }

    /// Queues a client. It is woken at once if the lock is free and nobody is ahead of it.
    pub(super) fn on_await(
        &mut self,
        cx: &mut Context<'_>,
        waiting: &mut Waiting,
        (reply_to, id): (ReplyTo, u64),
        key: &[u8],
        ask: Ask,
    ) -> Result<(), Refusal> {
        let store = cx.replica.current_store()?;
        store.rows().owned_slot(key).map_err(|refusal| cx.replica.with_epoch(refusal))?;
        // A new leader's clock may still be behind the places that its predecessor has given out.
        if !cx.replica.is_settled() {
            return Err(Refusal::NotReady);
        }
        let key = Bytes::copy_from_slice(key);
        self.last_place = cx.clock.time(cx.now, cx.replica).max(self.last_place + 1);
        let place = if let Ask::Turn(place, _) = ask { place } else { self.last_place };
        if let Some(State::Waiting { ticket, .. }) = self.remove(&key, place) {
            waiting.answer(cx, ticket, Response::Woken(Vec::new()));
        }
        mutate!(cx.replica, WaiterLosesPlace => let place = self.last_place);
        match ask {
            Ask::Turn(_, 0) => cx.reply(reply_to, id, Response::Woken(Vec::new()).into()),
            _ if self.bytes + WAITER_OVERHEAD + key.len() > BYTES_MAX => return Err(Refusal::Overloaded),
            Ask::Place => {
                self.set(&key, place, State::Absent { until: cx.now + ABSENCE_MAX, is_woken: false });
                cx.reply(reply_to, id, Response::Queued(place).into());
            }
            Ask::Turn(_, wait_ms) | Ask::Once(wait_ms) => {
                let waiter = Waiter { reply_to, id, awaited: Awaited::Release(key.clone(), place) };
                let ticket = waiting.insert_poll(cx.now, wait_ms, waiter);
                self.set(&key, place, State::Waiting { ticket, returns: matches!(ask, Ask::Turn(..)) });
            }
        }
        self.wake_if_free(cx, waiting, &key);
        Ok(())
    }

    /// Fills an empty place.
    fn set(&mut self, key: &Bytes, place: u64, state: State) {
        self.queues.entry(key.clone()).or_default().insert(place, state);
        if let State::Absent { until, .. } = state {
            self.absences.insert((until, key.clone(), place));
        }
        self.bytes += WAITER_OVERHEAD + key.len();
    }

    fn remove(&mut self, key: &Bytes, place: u64) -> Option<State> {
        let queue = self.queues.get_mut(key)?;
        let state = queue.remove(&place)?;
        if queue.is_empty() {
            self.queues.remove(key);
        }
        if let State::Absent { until, .. } = state {
            self.absences.remove(&(until, key.clone(), place));
        }
        self.bytes -= WAITER_OVERHEAD + key.len();
        Some(state)
    }

    /// The queue's own key, and the place and state of its first waiter.
    fn first(&self, key: &[u8]) -> Option<(Bytes, u64, State)> {
        let (key, queue) = self.queues.get_key_value(key)?;
        queue.first_key_value().map(|(place, state)| (key.clone(), *place, *state))
    }

    /// Notes that a waiter's request has left the table of waiting requests.
    pub(super) fn time_out(&mut self, now: Instant, key: &Bytes, place: u64) {
        // The lock may become free before the client is back. A client that does not return then delays the next only
        // until its absence ends, which wakes that one.
        if let Some(State::Waiting { returns: true, .. }) = self.remove(key, place) {
            self.set(key, place, State::Absent { until: now + ABSENCE_MAX, is_woken: false });
        }
    }

    /// The transaction of a command, if clients wait for its first key.
    #[inline]
    fn awaited(&self, command: &Bytes) -> Option<Transaction> {
        if self.is_empty() { None } else { self.decode_awaited(command) }
    }

    #[inline(never)]
    fn decode_awaited(&self, command: &Bytes) -> Option<Transaction> {
        let key = Call::first_key(command)?;
        match self.queues.contains_key(key).then(|| decode_whole(command, "call"))? {
            Ok(Call::Execute { transaction, .. }) => Some(transaction),
            _ => None,
        }
    }

    /// Whether a command would take a lock ahead of an earlier waiter.
    #[inline]
    pub(super) fn is_out_of_turn(&self, replica: &Replica, command: &Bytes) -> bool {
        let Some(transaction) = self.awaited(command) else { return false };
        let [Condition { key, test: Test::Lock { place } }, Condition { test: Test::Absent, .. }] =
            &transaction.conditions[..]
        else {
            return false;
        };
        self.first(key).is_some_and(|(_, first, _)| place.is_none_or(|place| first < place))
            && !mutated!(replica, NewcomerTakesLock)
    }

    /// Wakes the first waiter of a lock that this command is about to release. If the command's condition fails after all,
    /// that waiter finds the lock held, and returns to its place.
    #[inline]
    pub(super) fn handle_append(&mut self, cx: &mut Context<'_>, waiting: &mut Waiting, command: &Bytes) {
        let Some(transaction) = self.awaited(command) else { return };
        let Some((key, _)) = transaction.keys().next() else { return };
        // Other deletions do not free a lock with a lease.
        let is_release = transaction.then.iter().any(|op| op.key == key && op.action == Action::Delete)
            && (transaction.lease().is_some()
                || cx.replica.store().is_some_and(|it| !it.leases().is_locked(key)));
        if is_release {
            // A waiter that was woken before has had its turn.
            if let Some((key, place, State::Absent { is_woken: true, .. })) = self.first(key) {
                self.remove(&key, place);
            }
            self.wake_first(cx, waiting, key);
        }
    }

    /// Wakes the first waiter of each lock that has become free in another way, or whose earlier waiters have left.
    pub(super) fn wake(&mut self, cx: &mut Context<'_>, waiting: &mut Waiting, journal: &Journal) {
        if self.is_empty() {
            return;
        }
        while let Some((_, key, place)) =
            self.absences.first().filter(|(until, ..)| *until <= cx.now).cloned()
        {
            self.remove(&key, place);
            self.wake_if_free(cx, waiting, &key);
        }
        for (key, _) in journal.changes() {
            self.wake_if_free(cx, waiting, key);
        }
        if journal.has_gaps() {
            for key in Vec::from_iter(self.queues.keys().cloned()) {
                self.wake_if_free(cx, waiting, &key);
            }
        }
    }

    fn wake_if_free(&mut self, cx: &mut Context<'_>, waiting: &mut Waiting, key: &[u8]) {
        let is_free =
            |store: &Store| store.keys().item(key, false, 0).is_none() && !store.leases().is_locked(key);
        if self.queues.contains_key(key) && cx.replica.store().is_some_and(is_free) {
            self.wake_first(cx, waiting, key);
        }
    }

    fn wake_first(&mut self, cx: &mut Context<'_>, waiting: &mut Waiting, key: &[u8]) {
        let Some((key, place, State::Waiting { ticket, returns })) = self.first(key) else { return };
        mutate!(cx.replica, DeletionWakesNobody if !returns => return);
        self.remove(&key, place);
        // A client without a place is waited for only to keep the next one from competing with it.
        if returns || self.queues.contains_key(&key) {
            self.set(&key, place, State::Absent { until: cx.now + ABSENCE_MAX, is_woken: true });
        }
        waiting.answer(cx, ticket, Response::Woken(vec![0]));
    }
}
