//! A leader's queue of the writers that hold or wait for keys (docs/internals/partitions.md#reservations).
//!
//! The queue only delays requests, and safety depends on it only for [scopes]. A request gets all its keys and scopes in
//! a partition at once, and waits only for holders and earlier arrivals. Waiting therefore cannot deadlock while clients
//! visit partitions in slot order.

mod ended;
mod place;
mod reservations;
mod scopes;
mod writer;

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use haystack_wire::Instant;
use haystack_wire::ids::LogIndex;
use haystack_wire::message::client::{Outcome, Request, RequestBody};
use haystack_wire::message::data::{self, Response, TransactionId, Wanted};
use haystack_wire::message::fetch::{Fetch, Hold};
use haystack_wire::message::flush::covers;

use super::blocked::{Blocked, Turn};
use super::context::Context;
use super::expirer::Expirer;
use super::reads::{Read, Reads, Target};
use super::waiting::Waiting;
use super::{Machine, Out, ReplyTo};
use crate::mutation::mutate;
use crate::store::Store;
use ended::Ended;
use place::{Place, State};
use reservations::Reservations;
use writer::{Rank, WriterId};

pub(super) use place::{Attempt, Work};
pub(super) use writer::Writer;

/// The maximum number of places. This bounds the cost of checking them all after every batch of entries.
const PLACES_MAX: usize = 4096;
/// The maximum number of keys of all places.
const KEYS_MAX: usize = 8 * data::KEYS_MAX;
/// The maximum bytes of the keys and commands of all places.
const BYTES_MAX: usize = 32 << 20;
/// A lock counts as old, and so as possibly abandoned, after one to two of these periods.
const LOCK_AGE_PERIOD: Duration = Duration::from_millis(100);

#[derive(Debug, Default)]
pub(super) struct Latches {
    places: BTreeMap<Rank, Place>,
    ranks: BTreeMap<WriterId, Rank>,
    reservations: Reservations,
    ended: Ended,
    next_serial: u64,
    /// The number of keys of all places.
    keys: usize,
    /// The bytes charged for all places.
    bytes: usize,
    /// The applied index at the last [`Self::advance`], or `None` if the queue has changed since.
    checked: Option<LogIndex>,
    /// The earliest timeout as of the last [`Self::advance`].
    deadline: Option<Instant>,
    /// The end of the current [`LOCK_AGE_PERIOD`], and the applied index at its start.
    period: (Instant, LogIndex),
    /// Locks taken below this log index are old.
    old_below: LogIndex,
}

/// Passes a command back to the node, which checks its memory and disk again before it submits the command.
pub(super) fn resubmit(cx: &mut Context<'_>, reply_to: ReplyTo, id: u64, command: Bytes) {
    let body = RequestBody::Command(command);
    let request = Request { id, group: cx.replica.id(), history: cx.replica.history(), body };
    cx.sink.push_back(Out::Retry { reply_to, request });
}

/// The answer to a request about a latch on scopes, which has lasted since this log index or has ended.
fn scope_reply(granted_at: Option<LogIndex>) -> Outcome {
    granted_at.map_or(Response::Ended, Response::Held).into()
}

impl Latches {
    pub(super) fn has_places(&self) -> bool {
        !self.places.is_empty()
    }

    /// Whether the queue remembers nothing, and can be dropped.
    pub(super) fn is_idle(&self) -> bool {
        !self.has_places() && self.ended.poll_timeout().is_none()
    }

    pub(super) const fn poll_timeout(&self) -> Option<Instant> {
        self.deadline
    }

    /// Drops all latches and places, and returns the unanswered attempts.
    pub(super) fn into_attempts(self) -> impl Iterator<Item = Attempt> {
        self.places.into_values().filter_map(|place| place.attempt)
    }

    fn place(&self, id: WriterId) -> Option<&Place> {
        self.places.get(self.ranks.get(&id)?)
    }

    /// Whether `writer` is a delayed `Prepare` of a transaction that has already committed.
    pub(super) fn is_obsolete(&self, writer: &Writer) -> bool {
        self.ended.contains(writer.id)
    }

    /// Whether any request holds the key, or waits for it.
    pub(super) fn is_reserved(&self, now: Instant, key: &[u8]) -> bool {
        self.reservations.blocks(key, (now, self.next_serial))
    }

    /// Whether a request holds the key, and so relies on its version.
    pub(super) fn is_held(&self, key: &[u8]) -> bool {
        // No waiter ranks before this.
        self.reservations.blocks(key, (Instant::ZERO, 0))
    }

    /// Whether a latch holds a scope with this key.
    pub(super) fn holds_scope_of(&self, key: &[u8]) -> bool {
        self.reservations.scopes.holds(key)
    }

    pub(super) fn has_flush(&self) -> bool {
        self.reservations.scopes.has_flush()
    }

    /// The log index since which a latch has held its scopes.
    pub(super) fn granted_at(&self, latch: u64) -> Option<LogIndex> {
        self.place(WriterId::Latch(latch))?.granted_at
    }

    /// Whether a latch has held its scopes ever since this index. If so, it `excludes_readers` from now on.
    pub(super) fn check(&mut self, latch: u64, since: LogIndex, excludes_readers: bool) -> bool {
        let has_lasted = self.granted_at(latch) == Some(since);
        if has_lasted && excludes_readers {
            self.reservations.scopes.exclude_readers(self.ranks[&WriterId::Latch(latch)]);
        }
        has_lasted
    }

    pub(super) fn excludes_readers(&self) -> bool {
        self.reservations.scopes.excluding_readers().next().is_some()
    }

    /// Whether a latch keeps this read out.
    pub(super) fn excludes(&self, target: &Target) -> bool {
        self.reservations.scopes.excluding_readers().any(|scopes| match target {
            // The holder lists the keys that it cannot flush in one entry.
            Target::Page { list: Some(list), .. } if list.omits_locks => false,
            Target::Page { list, .. } => {
                let prefix = list.as_ref().map_or(&[][..], |list| &list.prefix);
                covers(scopes, prefix) || scopes.iter().any(|scope| scope.stored_prefix().starts_with(prefix))
            }
            Target::Count(..) | Target::Census(..) => true,
            _ => target.keys().any(|key| covers(scopes, key)),
        })
    }

    /// Whether a request that arrived at `received` must leave a key to another request. A commit has the rank of its
    /// `latch`.
    pub(super) fn blocks(
        &self,
        store: &Store,
        writer: &Writer,
        latch: Option<u64>,
        received: Instant,
    ) -> bool {
        let known = latch
            .and_then(|latch| self.ranks.get(&WriterId::Latch(latch)))
            .or_else(|| self.ranks.get(&writer.id));
        let rank = known.copied().unwrap_or((received, self.next_serial));
        self.reservations.scopes.blocks(store, writer, rank, latch.is_some())
            || !writer.ignores_reservations()
                && writer
                    .keys
                    .iter()
                    .any(|key| self.reservations.blocks(key, rank) && !writer.has_locked(store, key))
    }

    /// Adds a place unless the queue is full. A blocked request may fill only half of the queue, so that the waiters
    /// for one stuck key cannot prevent latches on other keys.
    fn insert(&mut self, writer: Writer, received: Instant, bytes: usize, is_blocked: bool) -> Option<Rank> {
        let bytes = bytes + writer.bytes();
        let divisor = if is_blocked { 2 } else { 1 };
        if self.places.len() >= PLACES_MAX / divisor
            || self.keys + writer.keys.len() > KEYS_MAX / divisor
            || self.bytes + bytes > BYTES_MAX / divisor
        {
            return None;
        }
        let rank = (received, self.next_serial);
        self.next_serial += 1;
        self.keys += writer.keys.len();
        self.bytes += bytes;
        self.ranks.insert(writer.id, rank);
        self.places.insert(rank, Place::new(writer, rank, bytes));
        self.checked = None;
        Some(rank)
    }

    /// Removes a request's place, if any, and refuses the attempt that waits there.
    fn remove(&mut self, cx: &mut Context<'_>, id: WriterId) {
        let Some((rank, mut place)) = self.ranks.remove(&id).and_then(|rank| self.places.remove_entry(&rank))
        else {
            return;
        };
        self.reservations.remove_added(rank);
        self.reservations.scopes.remove(rank);
        place.drop_reservation(&mut self.reservations);
        self.keys -= place.writer.keys.len();
        self.bytes -= place.bytes;
        self.checked = None;
        if let Some(attempt) = place.attempt {
            attempt.refuse(cx);
        }
    }

    /// Removes a request's place, unless the place stands for a `Prepare` or a flush that is already in the log.
    fn cancel(&mut self, cx: &mut Context<'_>, id: WriterId) {
        if self.place(id).is_some_and(|place| !matches!(place.state, State::Locking { .. })) {
            self.remove(cx, id);
        }
    }

    /// Queues an attempt at its request's place, or refuses it if the queue is full.
    pub(super) fn enqueue(
        &mut self,
        cx: &mut Context<'_>,
        writer: &Writer,
        attempt: Attempt,
        is_blocked: bool,
    ) {
        // A retry can be a few bytes longer than the first attempt, because it acknowledges more replies.
        let fits = |place: &Place| {
            place.writer.keys == writer.keys
                && place.writer.scopes == writer.scopes
                && attempt.bytes() <= place.bytes + size_of::<u64>()
                && !matches!(place.state, State::Locking { .. })
        };
        let rank = if self.place(writer.id).is_some_and(fits) {
            self.ranks.get(&writer.id).copied()
        } else {
            self.remove(cx, writer.id);
            self.insert(writer.detached(), attempt.reply_to.received, attempt.bytes(), is_blocked)
        };
        let (Some(place), Some(store)) =
            (rank.and_then(|rank| self.places.get_mut(&rank)), cx.replica.store())
        else {
            return attempt.refuse(cx);
        };
        place.find_old_lock(cx.now, store, self.old_below);
        place.attach(cx, attempt);
        place.update_reservation(cx.now, &mut self.reservations);
        self.checked = None;
    }

    /// Ends the wait of a command whose attempt `id` was answered, or was appended at `index`.
    pub(super) fn leave(&mut self, cx: &mut Context<'_>, writer: Writer, id: u64, index: Option<LogIndex>) {
        if let Some(place) = self.ranks.get(&writer.id).and_then(|rank| self.places.get_mut(rank)) {
            // A waiting copy of this attempt must not be refused, since the attempt may now take effect.
            place.attempt.take_if(|attempt| attempt.id == id);
        }
        let (received, index) = match (writer.id, index) {
            (WriterId::Prepare(_), Some(index)) => (cx.now, index),
            // A flush holds nothing, so only its rank keeps later transactions from taking locks.
            (WriterId::Flush(..), Some(index)) => {
                (self.ranks.get(&writer.id).map_or(cx.now, |rank| rank.0), index)
            }
            _ => return self.cancel(cx, writer.id),
        };
        self.remove(cx, writer.id);
        // If the queue is full, later writes to these keys are appended, meet the locks, and are resubmitted.
        if let Some(place) =
            self.insert(writer, received, 0, false).and_then(|rank| self.places.get_mut(&rank))
        {
            place.state = State::Locking { end: index + 1 };
            place.update_reservation(cx.now, &mut self.reservations);
        }
    }

    /// Cancels the waiting `Prepare` of a finished transaction, because no client would release its locks. A
    /// transaction that has not committed may prepare again.
    pub(super) fn handle_finish(&mut self, cx: &mut Context<'_>, id: TransactionId, has_committed: bool) {
        self.cancel(cx, WriterId::Prepare(id));
        if has_committed {
            self.ended.insert(cx.now, WriterId::Prepare(id));
        }
    }

    /// Whether a latch may still reserve these keys. A latch is granted once, for the keys that it first named.
    pub(super) fn may_take(&self, latch: u64, keys: &[Wanted]) -> bool {
        let is_pending = |place: &Place| {
            !matches!(place.state, State::Granted { .. })
                && place.writer.keys.iter().eq(keys.iter().map(|wanted| &wanted.key))
        };
        !self.ended.contains(WriterId::Latch(latch))
            && self.place(WriterId::Latch(latch)).is_none_or(is_pending)
    }

    /// Queues a read with a latch. Its read round runs while it waits, so that handing a latch over costs no round trip.
    pub(super) fn take(&mut self, cx: &mut Context<'_>, reads: &mut Reads, latch: u64, attempt: Attempt) {
        mutate!(cx.replica, RetryLosesPlace => self.remove(cx, WriterId::Latch(latch)));
        let (Work::Take(Fetch { keys, .. }), Some(store)) = (&attempt.work, cx.replica.store()) else {
            return attempt.refuse(cx);
        };
        let writer = Writer::of_keys(WriterId::Latch(latch), keys.iter().map(|wanted| wanted.key.clone()));
        let read = Read { reply_to: attempt.reply_to, id: attempt.id, target: Target::Latch(latch) };
        if self.place(writer.id).is_none() && reads.push(read).is_err() {
            return attempt.refuse(cx);
        }
        let is_blocked = self.blocks(store, &writer, None, attempt.reply_to.received)
            || writer.keys.iter().any(|key| store.locks().is_locked(key));
        self.enqueue(cx, &writer, attempt, is_blocked);
    }

    /// Queues a request for scopes, unless it repeats one that was granted or released.
    pub(super) fn take_scopes(
        &mut self,
        cx: &mut Context<'_>,
        latch: u64,
        writer: &Writer,
        attempt: Attempt,
    ) {
        let is_granted =
            self.place(writer.id).is_some_and(|place| matches!(place.state, State::Granted { .. }));
        if is_granted || self.ended.contains(writer.id) {
            return cx.reply(attempt.reply_to, attempt.id, scope_reply(self.granted_at(latch)));
        }
        self.enqueue(cx, writer, attempt, !self.reservations.scopes.is_empty());
        // The grant returns no data, and the latch's check confirms the leader.
        self.confirm(latch);
    }

    /// Extends a granted renewable latch, and adds keys to it. They are added without waiting, since a request that
    /// waits for the latch may already have reserved one of them.
    pub(super) fn renew(&mut self, now: Instant, latch: u64, keys: &[Wanted]) {
        if let Some(&rank) = self.ranks.get(&WriterId::Latch(latch))
            && self.places.get_mut(&rank).is_some_and(|place| place.renew(now))
        {
            self.reservations.add(rank, keys.iter().map(|wanted| &wanted.key));
            self.checked = None;
        }
    }

    pub(super) fn has_renewable(&self) -> bool {
        self.places.values().any(|place| place.renewable_until.is_some() && !place.is_overdue)
    }

    /// Notes that the read round of a latch has confirmed this leader.
    pub(super) fn confirm(&mut self, latch: u64) {
        if let Some(place) =
            self.ranks.get(&WriterId::Latch(latch)).and_then(|rank| self.places.get_mut(rank))
        {
            place.is_confirmed = true;
            self.checked = None;
        }
    }

    /// Ends a latch, even if its request is still waiting or has not arrived yet.
    pub(super) fn end_latch(&mut self, cx: &mut Context<'_>, latch: u64) {
        self.remove(cx, WriterId::Latch(latch));
        self.ended.insert(cx.now, WriterId::Latch(latch));
        self.checked = None;
    }

    /// Serves the requests whose keys have become free, and refuses the attempts that have waited too long.
    pub(super) fn advance(
        &mut self,
        cx: &mut Context<'_>,
        blocked: &mut Blocked,
        waiting: &mut Waiting,
        expirer: &mut Expirer,
    ) {
        let applied = cx.replica.broadcast.applied();
        if self.checked == Some(applied) && self.deadline.is_none_or(|at| cx.now < at) {
            return;
        }
        self.expire(cx, applied);
        self.end_spent_latches(cx);
        self.review_reservations(cx, applied);
        self.review_scopes(cx);
        self.resume_commands(cx);
        self.grant_latches(cx, blocked, waiting, expirer);
        for place in self.places.values_mut() {
            if place.attempt_deadline().is_some_and(|at| at <= cx.now)
                && let Some(attempt) = place.detach(cx.now)
            {
                attempt.refuse(cx);
                place.update_reservation(cx.now, &mut self.reservations);
            }
        }
        self.checked = Some(applied);
        self.deadline =
            self.places.values().filter_map(Place::poll_timeout).chain(self.ended.poll_timeout()).min();
    }

    fn expire(&mut self, cx: &mut Context<'_>, applied: LogIndex) {
        self.ended.expire(cx.now);
        for (rank, place) in &mut self.places {
            if place.become_overdue(cx.now) {
                self.reservations.remove_added(*rank);
            }
        }
        let is_needed = |rank: Rank| {
            let mut waiters = self.places.values().filter(|place| place.state == State::Waiting);
            // Readers have no place in the queue that would show their need.
            self.reservations.scopes.excludes_readers(rank)
                || cx.replica.store().is_none_or(|store| {
                    waiters.any(|waiter| self.reservations.scopes.overlaps(store, &waiter.writer, rank))
                })
        };
        let over = self
            .places
            .iter()
            .filter(|(rank, place)| place.is_over(cx.now, applied) || place.is_overdue && is_needed(**rank));
        for (id, state) in over.map(|(_, place)| (place.writer.id, place.state)).collect::<Vec<_>>() {
            self.remove(cx, id);
            if let (State::Granted { .. }, Machine::Data(store)) = (state, &mut cx.replica.machine) {
                store.stats_mut().turns_timed_out += 1;
                self.ended.insert(cx.now, id);
            }
        }
    }

    /// Ends the renewable latches on keys with hidden rows. The holder that has cut them would keep its latch until they
    /// are freed, and any other holder cannot commit before then. Each may take its latch again.
    fn end_spent_latches(&mut self, cx: &mut Context<'_>) {
        let Some(collections) = cx.replica.store().map(Store::collections) else { return };
        let is_spent = |place: &&Place| {
            place.renewable_until.is_some() && place.writer.keys.iter().any(|key| collections.is_hiding(key))
        };
        for id in Vec::from_iter(self.places.values().filter(is_spent).map(|place| place.writer.id)) {
            self.remove(cx, id);
        }
    }

    /// Withdraws the reservations of absent and stuck requests, and restores them once a request is no longer stuck.
    fn review_reservations(&mut self, cx: &Context<'_>, applied: LogIndex) {
        let Some(store) = cx.replica.store() else { return };
        let is_new_period = self.period.0 <= cx.now;
        if is_new_period {
            (_, self.old_below) = std::mem::replace(&mut self.period, (cx.now + LOCK_AGE_PERIOD, applied));
        }
        for place in self.places.values_mut() {
            place.review_old_lock(cx.now, store, self.old_below);
            if is_new_period {
                place.find_old_lock(cx.now, store, self.old_below);
            }
            place.update_reservation(cx.now, &mut self.reservations);
        }
    }

    /// Finds out which locks and reserved keys the requests for scopes are waiting for.
    fn review_scopes(&mut self, cx: &Context<'_>) {
        let Some(store) = cx.replica.store().filter(|_| !self.reservations.scopes.is_empty()) else { return };
        self.reservations.scopes.has_latch_on_keys = self
            .places
            .values()
            .any(|place| place.renewable_until.is_some() && place.writer.scopes.is_empty());
        let waits = |place: &Place| !place.writer.scopes.is_empty() && place.granted_at.is_none();
        for rank in
            Vec::from_iter(self.places.iter().filter(|(_, place)| waits(place)).map(|(rank, _)| *rank))
        {
            let Place { writer, state, .. } = &self.places[&rank];
            let has_key =
                |other: &Place| other.keys_ahead_of(rank).iter().any(|key| covers(&writer.scopes, key));
            // A flush takes only an instant, so it may pass reserved keys. A latch behind another one need not search.
            let is_behind_keys = matches!((writer.id, state), (WriterId::Latch(_), State::Waiting))
                && !self.reservations.scopes.blocks(store, writer, rank, false)
                && self.places.values().any(has_key);
            let Some(place) = self.places.get_mut(&rank) else { continue };
            place.scope_wait.is_behind_keys = is_behind_keys;
            place.scope_wait.review(cx.now, store, &place.writer.scopes, self.old_below);
            place.update_reservation(cx.now, &mut self.reservations);
        }
    }

    fn resume_commands(&mut self, cx: &mut Context<'_>) {
        for place in self.places.values_mut() {
            if place.state == State::Waiting
                && !matches!(place.writer.id, WriterId::Latch(_))
                && cx.replica.store().is_some_and(|store| !place.is_blocked(store, &self.reservations))
                && let Some(Attempt { reply_to, id, work: Work::Command(command) }) = place.detach(cx.now)
            {
                resubmit(cx, reply_to, id, command);
                // A write leaves no lock, so the commands behind it can follow in the same batch.
                if matches!(place.writer.id, WriterId::Write(..)) {
                    place.drop_reservation(&mut self.reservations);
                }
            }
        }
        // Latches and new arrivals must still wait until the resubmitted writes are in the log.
        self.places.values_mut().for_each(|place| place.update_reservation(cx.now, &mut self.reservations));
    }

    fn grant_latches(
        &mut self,
        cx: &mut Context<'_>,
        blocked: &mut Blocked,
        waiting: &mut Waiting,
        expirer: &mut Expirer,
    ) {
        let applied = cx.replica.broadcast.applied();
        for place in self.places.values_mut().filter(|place| matches!(place.writer.id, WriterId::Latch(_))) {
            let Some(store) = cx.replica.store() else { return };
            if place.state == State::Waiting && !place.is_blocked(store, &self.reservations) {
                // The latch drains these entries too, so its holder reads the versions that they leave.
                blocked.hand_over(cx, &place.writer.keys);
                expirer.hand_over(cx, &place.writer.keys);
                place.state = State::Draining { end: cx.replica.broadcast.len() };
                mutate!(cx.replica, ScopeUndrained if !place.writer.scopes.is_empty() => place.state = State::Draining { end: applied });
            }
            let Machine::Data(store) = &mut cx.replica.machine else { return };
            if place.is_confirmed && matches!(place.state, State::Draining { end } if end <= applied) {
                // The drained entries may include a `Prepare` that had no place, such as one from an earlier leader.
                if place.is_blocked(store, &self.reservations) {
                    place.state = State::Waiting;
                } else if let Some(Attempt { reply_to, id, work }) = place.attempt.take() {
                    store.stats_mut().turns_granted += 1;
                    if let Work::Take(fetch @ Fetch { latch: Some((_, hold)), .. }) = work {
                        place.grant(cx.now, hold);
                        let time = cx.clock.time(cx.now, cx.replica);
                        let read = Read { reply_to, id, target: Target::Fetch(fetch) };
                        blocked.serve_read(cx, waiting, read, time, Turn::Holder);
                    } else {
                        place.grant(cx.now, Hold::Renewable);
                        place.granted_at = Some(applied);
                        cx.reply(reply_to, id, scope_reply(place.granted_at));
                    }
                }
            }
            place.update_reservation(cx.now, &mut self.reservations);
        }
    }
}
