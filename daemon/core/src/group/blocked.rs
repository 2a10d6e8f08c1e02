//! Confirmed reads that wait at the leader for a key to be unlocked, or for a tick (a log entry that advances the
//! partition's clock).

use std::collections::VecDeque;
use std::time::Duration;

use haystack_wire::Instant;
use haystack_wire::ids::LogIndex;
use haystack_wire::message::client::{Outcome, Refusal};
use haystack_wire::time::earliest;

use super::Machine;
use super::context::Context;
use super::fetches::Fetches;
use super::reads::{Read, Target};
use super::serve::{Unserved, evaluate, note_found};
use super::types::WAIT_MAX;
use crate::store::Obstacle;

/// How long after its arrival a read may wait for a tick. The limit is generous because each retry of a refused read
/// would need a newer tick, and might never be served.
const TICK_WAIT_MAX: Duration = Duration::from_secs(10);
/// How long after its arrival a count may wait for locks. Each retry would have to wait for newer locks too.
const COUNT_WAIT_MAX: Duration = Duration::from_secs(2);
/// The maximum number of waiting requests per group. This bounds the cost of checking them all after every batch of
/// entries.
const WAITERS_MAX: usize = 1024;
/// The maximum total bytes of one group's waiting requests.
const BYTES_MAX: usize = 16 << 20;

#[derive(Debug)]
pub(super) struct Waiter {
    pub(super) read: Read,
    /// The partition's clock when the read was first tried.
    time: u64,
    obstacle: Obstacle,
}

impl Waiter {
    fn deadline(&self) -> Instant {
        self.read.reply_to.received
            + match self.obstacle {
                Obstacle::Lock(_) => WAIT_MAX,
                Obstacle::EarlierLock(..) => COUNT_WAIT_MAX,
                Obstacle::Clock(_) => TICK_WAIT_MAX,
            }
    }
}

#[derive(Debug, Default)]
pub(super) struct Blocked {
    waiters: VecDeque<Waiter>,
    bytes: usize,
    /// The earliest deadline of the waiting requests.
    deadline: Option<Instant>,
    /// The applied index when the waiting requests were last checked.
    checked: LogIndex,
    pub(super) fetches: Fetches,
}

impl Blocked {
    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        earliest([self.deadline, self.fetches.poll_timeout()])
    }

    fn push(&mut self, waiter: Waiter) {
        self.bytes += waiter.read.target.bytes();
        self.deadline = Some(self.deadline.map_or(waiter.deadline(), |at| at.min(waiter.deadline())));
        self.waiters.push_back(waiter);
    }

    pub(super) fn take(&mut self) -> VecDeque<Waiter> {
        self.bytes = 0;
        self.deadline = None;
        std::mem::take(&mut self.waiters)
    }

    /// Queues a blocked request, or refuses it if the queue is full.
    fn block(&mut self, cx: &mut Context<'_>, waiter: Waiter) {
        // One stuck lock holds up all counts, which must leave room for the reads of other keys.
        let divisor = if matches!(waiter.obstacle, Obstacle::EarlierLock(..)) { 2 } else { 1 };
        let is_full = self.waiters.len() >= WAITERS_MAX / divisor
            || self.bytes + waiter.read.target.bytes() > BYTES_MAX / divisor;
        let lacks_tick = matches!(waiter.obstacle, Obstacle::Clock(time) if !cx.clock.advance_clock_to(cx.now, cx.replica, time));
        if is_full || lacks_tick {
            cx.refuse(waiter.read.reply_to, waiter.read.id, Refusal::Overloaded);
        } else {
            self.push(waiter);
        }
    }

    /// Resumes the requests whose obstacle is gone, in the order of their arrival, and refuses those that have waited too long.
    #[inline]
    pub(super) fn unblock(&mut self, cx: &mut Context<'_>) {
        if self.fetches.renew(cx.now) {
            self.resume_fetches(cx);
        }
        let applied = cx.replica.broadcast.applied();
        if self.deadline.is_some_and(|at| at <= cx.now || self.checked != applied) {
            self.checked = applied;
            self.check_waiters(cx);
        }
    }

    #[inline(never)]
    fn resume_fetches(&mut self, cx: &mut Context<'_>) {
        while let Some((read, time)) = self.fetches.pop_ready() {
            self.serve_read(cx, read, time);
        }
        while let Some((read, _)) = self.fetches.pop_overdue(cx.now) {
            cx.refuse(read.reply_to, read.id, Refusal::Overloaded);
        }
    }

    #[inline(never)]
    fn check_waiters(&mut self, cx: &mut Context<'_>) {
        for waiter in self.take() {
            let Some(store) = cx.replica.store() else { return };
            let is_blocked = match &waiter.obstacle {
                Obstacle::Lock(key) => store.locks().is_locked(key),
                Obstacle::EarlierLock(key, end) => store.locks().is_locked_before(key, *end),
                Obstacle::Clock(time) => store.clock() < *time,
            };
            if !is_blocked {
                self.serve_read(cx, waiter.read, waiter.time);
            } else if cx.now < waiter.deadline() {
                self.push(waiter);
            } else {
                cx.refuse(waiter.read.reply_to, waiter.read.id, Refusal::Overloaded);
            }
        }
    }

    /// Serves a confirmed read, or queues it if it is blocked. A queued read needs no new read round, since reading any
    /// later decided state is still linearizable.
    pub(super) fn serve_read(&mut self, cx: &mut Context<'_>, read: Read, time: u64) {
        let Read { reply_to, id, ref target } = read;
        // Once the view has ended, the next view may accept writes, so this store may be stale.
        let store =
            cx.replica.store().filter(|_| !cx.replica.is_over()).ok_or(Unserved::Refused(Refusal::NotReady));
        let at = cx.replica.broadcast.applied();
        let fetches = &mut self.fetches;
        match store.and_then(|store| evaluate(store, target, at, time, reply_to.downloads, fetches)) {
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
            Err(Unserved::Busy) => {
                if !self.fetches.defer(read, time) {
                    cx.refuse(reply_to, id, Refusal::Overloaded);
                }
            }
            Err(Unserved::Blocked(obstacle)) => self.block(cx, Waiter { read, time, obstacle }),
        }
    }
}
