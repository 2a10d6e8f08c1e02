//! Confirmed reads that wait at the leader for a key to be unlocked, for a tick (a log entry that advances the partition's
//! clock), for the [removal of expired fields](super::expirer), or for the next period of the [budget for rows](super::fetches).

use std::collections::BTreeMap;
use std::time::Duration;

use haystack_wire::Instant;
use haystack_wire::ids::LogIndex;
use haystack_wire::message::client::{Outcome, Refusal};
use haystack_wire::time::earliest;

use super::Machine;
use super::context::Context;
use super::expirer::{Batch, Turn, awaited};
use super::fetches::Fetches;
use super::reads::{Read, Target};
use super::serve::{Unserved, evaluate, note_found};
use super::types::WAIT_MAX;
use super::waiting::{Awaited, Ticket, Waiter, Waiting};
use crate::store::Obstacle;

/// How long after its arrival a read may wait for a tick. The limit is generous because each retry of a refused read
/// would need a newer tick, and might never be served.
const TICK_WAIT_MAX: Duration = Duration::from_secs(10);
/// How long after its arrival a count may wait for locks. Each retry would have to wait for newer locks too.
const COUNT_WAIT_MAX: Duration = Duration::from_secs(2);
/// This many microseconds after its first try, a read waits for no further removal of expired fields.
const FIELDS_WAIT_MAX: u64 = 500_000;
/// The most requests of one [`Usage`] per group. This bounds the cost of checking them all after every batch of entries.
const WAITERS_MAX: usize = 1024;
/// The most bytes of those requests.
const BYTES_MAX: usize = 16 << 20;

#[derive(Debug)]
pub(super) struct BlockedRead {
    target: Target,
    /// The partition's clock when the read was first tried.
    time: u64,
    turn: Turn,
    /// `None` if the read exceeds the budget for rows.
    obstacle: Option<Obstacle>,
}

/// The reads that wait for one kind of thing.
#[derive(Debug, Default)]
struct Usage {
    reads: usize,
    bytes: usize,
}

#[derive(Debug, Default)]
pub(super) struct Blocked {
    reads: BTreeMap<Ticket, BlockedRead>,
    /// Reads with an obstacle, and reads that wait for the budget, are limited separately so that neither crowds out the other.
    usage: [Usage; 2],
    /// The applied index when the reads were last checked.
    checked: LogIndex,
    fetches: Fetches,
    /// The log index after the last entry that removes fields for these reads.
    expiry_end: LogIndex,
    /// When the first of these reads stops waiting for that, even if no entry is applied.
    patience_end: Option<Instant>,
}

impl Blocked {
    pub(super) fn is_empty(&self) -> bool {
        self.reads.is_empty()
    }

    /// When the budget for rows is renewed or a wait for due fields ends, if reads may be waiting for that.
    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        if self.is_empty() {
            return None;
        }
        earliest([self.fetches.is_busy().then_some(self.fetches.period_end), self.patience_end])
    }

    /// Whether a read that was first tried at `time` may still wait for due fields. If so, it is checked again in time.
    fn may_await_fields(&mut self, cx: &Context<'_>, time: u64) -> bool {
        let end = cx.clock.instant_of(time + FIELDS_WAIT_MAX);
        if cx.now < end {
            self.patience_end = earliest([self.patience_end, Some(end)]);
        }
        cx.now < end
    }

    pub(super) fn remove(&mut self, ticket: Ticket) -> Option<BlockedRead> {
        let read = self.reads.remove(&ticket)?;
        let usage = &mut self.usage[usize::from(read.obstacle.is_none())];
        usage.reads -= 1;
        usage.bytes -= read.target.bytes();
        Some(read)
    }

    /// Queues a blocked read, or refuses it if the queue is full.
    fn block(
        &mut self,
        cx: &mut Context<'_>,
        waiting: &mut Waiting,
        Read { reply_to, id, target }: Read,
        (time, turn): (u64, Turn),
        obstacle: Option<Obstacle>,
    ) {
        // One stuck lock holds up all counts. They must leave room for the reads of other keys.
        let (deadline, divisor) = match obstacle {
            Some(Obstacle::Lock(_)) => (reply_to.received + WAIT_MAX, 1),
            Some(Obstacle::Clock(_) | Obstacle::Fields(_)) => (reply_to.received + TICK_WAIT_MAX, 1),
            Some(Obstacle::EarlierLock(..)) => (reply_to.received + COUNT_WAIT_MAX, 2),
            // Even a read whose round was slow gets a chance in the next period.
            None => (self.fetches.period_end.max(reply_to.received + WAIT_MAX), 1),
        };
        let usage = &mut self.usage[usize::from(obstacle.is_none())];
        let bytes = usage.bytes + target.bytes();
        let is_full = usage.reads >= WAITERS_MAX / divisor || bytes > BYTES_MAX / divisor;
        let lacks_tick = matches!(obstacle, Some(Obstacle::Clock(time)) if !cx.clock.advance_clock_to(cx.now, cx.replica, time));
        if is_full || lacks_tick {
            cx.refuse(reply_to, id, Refusal::Overloaded);
        } else {
            let ticket = waiting.insert(deadline, Waiter { reply_to, id, awaited: Awaited::Obstacle });
            self.reads.insert(ticket, BlockedRead { target, time, turn, obstacle });
            *usage = Usage { reads: usage.reads + 1, bytes };
        }
    }

    /// Resumes the reads whose obstacle is gone, in the order of their deadlines.
    #[inline]
    pub(super) fn unblock(&mut self, cx: &mut Context<'_>, waiting: &mut Waiting) {
        let is_renewed = self.fetches.renew(cx.now);
        if !self.is_empty()
            && (is_renewed
                || self.checked != cx.replica.broadcast.applied()
                || self.patience_end.is_some_and(|end| end <= cx.now))
        {
            self.check_reads(cx, waiting);
        }
    }

    #[inline(never)]
    fn check_reads(&mut self, cx: &mut Context<'_>, waiting: &mut Waiting) {
        self.checked = cx.replica.broadcast.applied();
        self.patience_end = None;
        // A read that is blocked again gets a new ticket, which this pass does not visit.
        for ticket in Vec::from_iter(self.reads.keys().copied()) {
            let Some(store) = cx.replica.store() else { return };
            let time = self.reads[&ticket].time;
            let is_blocked = match &self.reads[&ticket].obstacle {
                Some(Obstacle::Lock(key)) => store.locks().is_locked(key),
                Some(Obstacle::EarlierLock(key, end)) => store.locks().is_locked_before(key, *end),
                Some(Obstacle::Clock(time)) => store.clock() < *time,
                Some(Obstacle::Fields(_)) => {
                    self.checked < self.expiry_end && self.may_await_fields(cx, time)
                }
                None => self.fetches.is_busy(),
            };
            if !is_blocked
                && let Some(BlockedRead { target, time, turn, .. }) = self.remove(ticket)
                && let Some(Waiter { reply_to, id, .. }) = waiting.remove(ticket)
            {
                self.try_read(cx, waiting, Read { reply_to, id, target }, time, turn);
            }
        }
        self.expire_fields(cx);
    }

    /// Proposes one entry for the reads that wait for due fields, oldest first, unless the previous one is unapplied.
    #[inline(never)]
    fn expire_fields(&mut self, cx: &mut Context<'_>) {
        if cx.replica.broadcast.applied() < self.expiry_end {
            return;
        }
        let obstacles = self.reads.values().filter_map(|read| match &read.obstacle {
            Some(Obstacle::Fields(hashes)) => Some(hashes),
            _ => None,
        });
        let mut batch = Batch::default();
        obstacles.flatten().all(|due| batch.add(due));
        // If the log is full, the next entry to be applied leads here again.
        self.expiry_end = batch.propose(cx.now, cx.clock, cx.replica).unwrap_or(self.expiry_end);
    }

    /// Serves a confirmed read, or queues it if it is blocked. A queued read needs no new read round, since reading any
    /// later decided state is still linearizable.
    #[inline]
    pub(super) fn serve_read(
        &mut self,
        cx: &mut Context<'_>,
        waiting: &mut Waiting,
        read: Read,
        time: u64,
        turn: Turn,
    ) {
        if self.try_read(cx, waiting, read, time, turn) {
            self.expire_fields(cx);
        }
    }

    /// Returns whether the read waits for due fields.
    fn try_read(
        &mut self,
        cx: &mut Context<'_>,
        waiting: &mut Waiting,
        read: Read,
        time: u64,
        turn: Turn,
    ) -> bool {
        let Read { reply_to, id, ref target } = read;
        // Once the view has ended, the next view may accept writes, so this store may be stale.
        let store =
            cx.replica.store().filter(|_| !cx.replica.is_over()).ok_or(Unserved::Refused(Refusal::NotReady));
        if let Ok(store) = store
            && store.fields().next_due().is_some_and(|due| due <= time)
            && turn != Turn::Taken
            && let hashes = awaited(store, target, time)
            && !hashes.is_empty()
            && self.may_await_fields(cx, time)
        {
            self.block(cx, waiting, read, (time, turn), Some(Obstacle::Fields(hashes)));
            return true;
        }
        let at = cx.replica.broadcast.applied();
        let fetches = &mut self.fetches;
        match store.and_then(|store| evaluate(store, target, at, time, reply_to, fetches)) {
            Ok(outcome) => {
                if let Machine::Data(store) = &mut cx.replica.machine {
                    if let Target::Fetch(keys, selections) = target {
                        store.pin(keys, selections, time);
                    }
                    if store.rows().tracks_reads() {
                        note_found(store.rows_mut(), target, &outcome);
                    }
                }
                cx.reply(reply_to, id, outcome)
            }
            Err(Unserved::Refused(refusal)) => {
                cx.reply(reply_to, id, Outcome::Refused(cx.replica.with_epoch(refusal)))
            }
            Err(Unserved::Busy) => self.block(cx, waiting, read, (time, turn), None),
            Err(Unserved::Blocked(obstacle)) => self.block(cx, waiting, read, (time, turn), Some(obstacle)),
        }
        false
    }
}
