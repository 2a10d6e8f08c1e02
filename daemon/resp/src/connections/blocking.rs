//! Blocking commands, and the elements that they have popped (docs/reference/redis.md#blocking-commands).

mod command;
mod orphans;
pub(super) mod returns;

use std::collections::{BTreeSet, VecDeque};
use std::sync::atomic::Ordering::Relaxed;

use haystack_wire::Instant;
use haystack_wire::rng::Rng;
use haystack_wire::time::earliest;

pub(super) use self::command::{Blocked, End, Needs, Next};
use self::orphans::Orphans;
use self::returns::{Popped, Returns};
use super::clients::Client;
use super::config::Config;
use crate::execution::backend::{Backend, ConnectionId};
use crate::execution::executor::waiters::{Place, Waiters};
use crate::execution::task::Outcome;
use crate::execution::threads::{BLOCKING_THREAD, Thread};

/// What a gateway keeps for all its blocking commands.
#[derive(Debug, Default)]
pub(super) struct BlockedClients {
    timers: BTreeSet<(Instant, Place)>,
    bytes: usize,
    count: u64,
    /// The part of the execution layer that puts popped elements back.
    pub(super) returns: Returns,
    /// With redelivery, the random number that distinguishes this gateway's unacknowledged deliveries.
    unacked_owner: u64,
    /// With redelivery, each daemon's first gateway looks for expired deliveries.
    orphans: Option<Orphans>,
    redelivers: bool,
    batches: bool,
    /// The gateway may use the daemon's memory for blocked commands divided by this.
    divisor: usize,
}

impl BlockedClients {
    pub(super) fn new(config: &Config, thread: Thread, gateways: usize, rng: &mut Rng) -> Self {
        Self {
            returns: Returns::new(thread),
            unacked_owner: if config.redelivers { rng.u64() } else { 0 },
            orphans: (config.redelivers && thread.index == 0).then(Orphans::new),
            redelivers: config.redelivers,
            batches: config.batches,
            // Only a connection that cannot move blocks on another thread.
            divisor: if thread.index == BLOCKING_THREAD { 1 } else { gateways },
            ..Self::default()
        }
    }

    pub(super) const fn count(&self) -> u64 {
        self.count
    }

    /// Shows a client as blocked, in `INFO` and to `CLIENT UNBLOCK`.
    pub(super) fn add(&mut self, client: &Client) {
        self.count += 1;
        client.is_blocked.store(true, Relaxed);
    }

    pub(super) fn remove(&mut self, client: &Client) {
        self.count -= 1;
        client.is_blocked.store(false, Relaxed);
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes + self.returns.bytes()
    }

    #[inline]
    pub(super) fn next_wakeup(&self, now: Instant, waiters: &Waiters) -> Option<Instant> {
        if waiters.is_idle()
            && self.timers.is_empty()
            && self.returns.poll_timeout().is_none()
            && self.orphans.is_none()
        {
            return None;
        }
        self.earliest_wakeup(now, waiters)
    }

    /// Kept out of line, so that a gateway without blocked clients pays only for the checks in [`Self::next_wakeup`].
    #[inline(never)]
    fn earliest_wakeup(&self, now: Instant, waiters: &Waiters) -> Option<Instant> {
        earliest([
            waiters.poll_timeout(now),
            self.timers.first().map(|(at, _)| *at),
            self.returns.poll_timeout(),
            self.orphans.as_ref().and_then(|orphans| orphans.due),
        ])
    }

    /// A connection whose timer has fired. It leaves the lines of its keys.
    pub(super) fn pop_due(&mut self, now: Instant, waiters: &mut Waiters) -> Option<ConnectionId> {
        let &(_, place) = self.timers.first().filter(|(at, _)| *at <= now)?;
        self.timers.pop_first();
        waiters.leave(place);
        Some(place.1)
    }

    /// Continues the search for expired deliveries, if it has an answer or is due.
    pub(super) fn find_orphans(&mut self, backend: &mut Backend, answer: Option<(usize, Outcome)>) {
        if let Some(orphans) = &mut self.orphans
            && (answer.is_some() || orphans.due.is_some_and(|at| at <= backend.now))
        {
            orphans.resume(backend, &mut self.returns, answer);
        }
    }
}

/// The popped elements that a connection has not delivered yet.
#[derive(Debug, Default)]
pub(super) struct Deliveries {
    /// Each pop, with the offset in the output stream at which its reply ends.
    pending: VecDeque<(u64, Popped)>,
    /// The number of output bytes that the socket has accepted.
    sent: u64,
    /// That number when the client last showed that it had read its replies.
    received: u64,
    /// How many of the gateway's commands had failed at the latest pop.
    failures: u64,
    bytes: usize,
}

impl Deliveries {
    pub(super) fn is_empty(&self) -> bool {
        self.pending.is_empty()
    }

    /// Adds a pop whose reply ends after this many unsent bytes.
    pub(super) fn push(&mut self, unsent: usize, popped: Popped) {
        self.bytes += popped.bytes();
        self.pending.push_back((self.sent + unsent as u64, popped));
    }

    pub(super) const fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) const fn sent(&self) -> u64 {
        self.sent
    }

    /// Notes how many of the gateway's commands have failed before a pop.
    pub(super) const fn note_failures(&mut self, failures: u64) {
        self.failures = failures;
    }

    /// Confirms the replies of a client that has read them and closed, unless a command has failed since its pop. The
    /// store may have failed the worker: Celery drops a task that it cannot record over its second connection.
    pub(super) const fn handle_receipt(&mut self, failures: u64) {
        if failures <= self.failures {
            self.confirm();
        }
    }

    pub(super) const fn handle_sent(&mut self, bytes: usize) {
        self.sent += bytes as u64;
    }

    pub(super) const fn confirm(&mut self) {
        self.received = self.sent;
    }

    /// Forgets the delivered elements. If the connection `is_closed`, puts the others back.
    pub(super) fn settle(&mut self, now: Instant, returns: &mut Returns, is_closed: bool) {
        let is_delivered = |(end, popped): &mut (u64, Popped)| match popped {
            Popped::Unstored(..) => *end <= self.sent,
            Popped::Unacked(..) => *end <= self.received,
        };
        while let Some((_, popped)) = self.pending.pop_front_if(is_delivered) {
            self.bytes -= popped.bytes();
            returns.clear(now, popped);
        }
        if is_closed {
            self.bytes = 0;
            self.pending.drain(..).rev().for_each(|(_, popped)| returns.put_back(now, popped));
        }
        if self.pending.is_empty() {
            self.pending.shrink_to(4);
        }
    }
}
