//! Confirmed reads that wait at the leader for a key to be unlocked, for a tick (a log entry that advances the partition's
//! clock), for the [removal of expired fields](super::expirer), or for the next period of the [budget for rows](super::fetches).

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use haystack_wire::Instant;
use haystack_wire::ids::LogIndex;
use haystack_wire::message::client::{Outcome, Refusal};
use haystack_wire::message::data::DueFields;
use haystack_wire::time::earliest;

use super::Machine;
use super::context::Context;
use super::expirer::{Batch, awaited};
use super::fetches::Fetches;
use super::reads::{Read, Target};
use super::serve::{Unserved, evaluate, note_found};
use super::types::WAIT_MAX;
use super::waiting::{Awaited, Ticket, Waiter, Waiting};
use crate::mutation::mutate;
use crate::store::Obstacle;

/// How long after its arrival a read may wait for a tick. The limit is generous because each retry of a refused read
/// would need a newer tick, and might never be served.
const TICK_WAIT_MAX: Duration = Duration::from_secs(10);
/// How long after its arrival a count may wait for locks. Each retry would have to wait for newer locks too.
const COUNT_WAIT_MAX: Duration = Duration::from_secs(2);
/// See [`Blocked::review_at`].
const REVIEW_DELAY: Duration = Duration::from_millis(1);
/// The most requests of one [`Usage`] per group. This bounds the cost of checking them all after every batch of entries.
const WAITERS_MAX: usize = 1024;
/// The most bytes of those requests.
const BYTES_MAX: usize = 16 << 20;

/// How a read relates to the latches on its keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Turn {
    /// It is the first read of a latch, which has no version to lose yet.
    Holder,
    /// The holder of a latch on one of its keys relies on that key's version.
    Other,
}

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
    /// Whether any read may be waiting for fields that no entry removes yet.
    wants_removal: bool,
    /// When to look at the reads again after proposing such an entry. A single replica gets no reply that would lead there.
    review_at: Option<Instant>,
}

impl Blocked {
    pub(super) fn is_empty(&self) -> bool {
        self.reads.is_empty()
    }

    /// When the budget for rows is renewed or fields are removed, if reads may be waiting for that.
    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        if self.is_empty() {
            return None;
        }
        earliest([self.fetches.is_busy().then_some(self.fetches.period_end), self.review_at])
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
        // One stuck lock holds up all counts, and a mass expiry all reads of a whole hash. They must leave room for other reads.
        let (deadline, divisor) = match &obstacle {
            Some(Obstacle::Fields(hashes)) if hashes.iter().any(|due| due.earliest > 1) => {
                (reply_to.received + TICK_WAIT_MAX, 2)
            }
            Some(Obstacle::Lock(_)) => (reply_to.received + WAIT_MAX, 1),
            Some(Obstacle::Clock(_) | Obstacle::Fields(_)) => (reply_to.received + TICK_WAIT_MAX, 1),
            Some(Obstacle::EarlierLock(..)) => (reply_to.received + COUNT_WAIT_MAX, 2),
            // Even a read whose round was slow gets a chance in the next period.
            None => (self.fetches.period_end.max(reply_to.received + WAIT_MAX), 1),
        };
        self.wants_removal |= matches!(obstacle, Some(Obstacle::Fields(_)));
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
        self.review_at.take_if(|at| *at <= cx.now);
        if !self.is_empty() && (is_renewed || self.checked != cx.replica.broadcast.applied()) {
            self.check_reads(cx, waiting);
        }
    }

    #[inline(never)]
    fn check_reads(&mut self, cx: &mut Context<'_>, waiting: &mut Waiting) {
        self.checked = cx.replica.broadcast.applied();
        // A read that is blocked again gets a new ticket, which this pass does not visit.
        for ticket in Vec::from_iter(self.reads.keys().copied()) {
            let Some(store) = cx.replica.store() else { return };
            let is_blocked = match &self.reads[&ticket].obstacle {
                Some(Obstacle::Lock(key)) => store.locks().is_locked(key),
                Some(Obstacle::EarlierLock(key, end)) => store.locks().is_locked_before(key, *end),
                Some(Obstacle::Clock(time)) => store.clock() < *time,
                Some(Obstacle::Fields(_)) => self.checked < self.expiry_end,
                None => self.fetches.is_busy(),
            };
            if !is_blocked
                && let Some(BlockedRead { target, time, turn, .. }) = self.remove(ticket)
                && let Some(Waiter { reply_to, id, .. }) = waiting.remove(ticket)
            {
                self.serve_read(cx, waiting, Read { reply_to, id, target }, time, turn);
            }
        }
    }

    /// The fields that reads wait for, oldest read first, and whether they are removed despite a latch. A listing may come
    /// from the latch's holder, and only waits for whole hashes, which expire once.
    fn awaited_fields(&self) -> impl Iterator<Item = (bool, &DueFields)> + Clone {
        let hashes = self.reads.values().filter_map(|read| match &read.obstacle {
            Some(Obstacle::Fields(hashes)) => {
                let overrides_latch = read.turn == Turn::Holder || matches!(read.target, Target::Page { .. });
                Some(hashes.iter().map(move |due| (overrides_latch, due)))
            }
            _ => None,
        });
        hashes.flatten()
    }

    /// Appends one entry for those of the awaited fields that may be removed now.
    fn propose_removal(&mut self, cx: &mut Context<'_>, may_remove: impl Fn(bool, &Bytes) -> bool) {
        let free = self
            .awaited_fields()
            .filter(|(overrides, due)| may_remove(*overrides, &due.key))
            .map(|(_, due)| due);
        // Named fields come first, so that a read of one field does not wait for a read of the whole hash.
        let named = free.clone().filter(|due| due.earliest == 0);
        let mut batch = Batch::default();
        named.chain(free.filter(|due| due.earliest > 0)).all(|due| batch.add(due));
        // If the log is full, the next entry to be applied leads here again.
        if let Some(end) = batch.propose(cx.now, cx.clock, cx.replica) {
            self.expiry_end = end;
            self.review_at = Some(cx.now + REVIEW_DELAY);
        }
    }

    /// Proposes to remove the awaited fields, unless the previous such entry is unapplied or a latch holds their hash.
    #[inline]
    pub(super) fn expire_fields(&mut self, cx: &mut Context<'_>, is_held: impl Fn(&[u8]) -> bool) {
        if self.wants_removal && cx.replica.broadcast.applied() >= self.expiry_end {
            let is_awaited = self.awaited_fields().next().is_some();
            self.wants_removal = is_awaited;
            self.propose_removal(cx, |overrides_latch, key| overrides_latch || !is_held(key));
        }
    }

    /// Proposes to remove the awaited fields of keys that are about to be latched.
    pub(super) fn hand_over(&mut self, cx: &mut Context<'_>, keys: &[Bytes]) {
        if self.wants_removal {
            self.propose_removal(cx, |_, key| keys.contains(key));
        }
    }

    /// Serves a confirmed read, or queues it if it is blocked. A queued read needs no new read round, since reading any
    /// later decided state is still linearizable.
    pub(super) fn serve_read(
        &mut self,
        cx: &mut Context<'_>,
        waiting: &mut Waiting,
        read: Read,
        time: u64,
        turn: Turn,
    ) {
        let Read { reply_to, id, ref target } = read;
        // Once the view has ended, the next view may accept writes, so this store may be stale.
        let store =
            cx.replica.store().filter(|_| !cx.replica.is_over()).ok_or(Unserved::Refused(Refusal::NotReady));
        let is_due =
            store.as_ref().is_ok_and(|store| store.fields().next_due().is_some_and(|due| due <= time));
        mutate!(cx.replica, ReadShowsDueFields => let is_due = false);
        if let Ok(store) = store
            && is_due
            && let hashes = awaited(store, target, time)
            && !hashes.is_empty()
        {
            return self.block(cx, waiting, read, (time, turn), Some(Obstacle::Fields(hashes)));
        }
        let at = cx.replica.broadcast.applied();
        let fetches = &mut self.fetches;
        match store.and_then(|store| evaluate(store, target, at, time, cx.clock, reply_to, fetches)) {
            Ok(outcome) => {
                if let Machine::Data(store) = &mut cx.replica.machine {
                    if let Target::Fetch(fetch) = target {
                        store.pin(&fetch.keys, &fetch.selections, time);
                        if fetch.reserves {
                            store.reserve_keys(&fetch.keys);
                        }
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
    }
}
