//! The table of the requests that wait at a leader for an event: blocked reads, watches and other long polls.
//!
//! The table alone knows their clients and their deadlines. The components that recognize the events only keep tickets, and
//! a request is answered when it leaves the table, so never twice.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use haystack_wire::Instant;
use haystack_wire::message::data::{Pattern, Response, WATCH_WAIT_MAX_MS};

use super::ReplyTo;
use super::context::Context;

/// The deadlines of long polls are rounded down to a multiple of this, so that many time out together and a client can
/// renew them in one request.
const GRANULARITY_NANOS: u64 = 100_000_000;

/// A waiting request's deadline and serial number.
pub(super) type Ticket = (Instant, u64);

/// What a request waits for. This says where its ticket is kept.
#[derive(Debug)]
pub(super) enum Awaited {
    /// A [blocked read](super::blocked) waits for the end of its obstacle.
    Obstacle,
    /// A [watch](super::watchers) waits for a change that matches this pattern.
    Change(Pattern),
    /// A [`Wait` query](super::waits) waits for a new version of one of the keys with these hashes.
    Version(Vec<u64>),
    /// A client [waits](super::lock_queues) for the named lock with this key, at this place in its queue.
    Release(Bytes, u64),
    /// The poll of a [tracker](super::trackers) waits for an invalidation.
    Invalidation,
}

#[derive(Debug)]
pub(super) struct Waiter {
    pub(super) reply_to: ReplyTo,
    pub(super) id: u64,
    pub(super) awaited: Awaited,
}

/// Each component limits the requests that it adds.
#[derive(Debug, Default)]
pub(super) struct Waiting {
    waiters: BTreeMap<Ticket, Waiter>,
    last_serial: u64,
}

impl Waiting {
    pub(super) fn insert(&mut self, deadline: Instant, waiter: Waiter) -> Ticket {
        self.last_serial += 1;
        let ticket = (deadline, self.last_serial);
        self.waiters.insert(ticket, waiter);
        ticket
    }

    /// Adds a long poll, whose client has chosen how long it waits.
    pub(super) fn insert_poll(&mut self, now: Instant, wait_ms: u32, waiter: Waiter) -> Ticket {
        let end = now + Duration::from_millis(wait_ms.min(WATCH_WAIT_MAX_MS).into());
        let rounded = Instant::from_nanos(end.as_nanos() - end.as_nanos() % GRANULARITY_NANOS);
        // The client of a short poll would spin if that ended at once.
        self.insert(if now < rounded { rounded } else { end }, waiter)
    }

    pub(super) fn remove(&mut self, ticket: Ticket) -> Option<Waiter> {
        self.waiters.remove(&ticket)
    }

    /// Answers a request if it is still waiting, and returns what it was waiting for.
    pub(super) fn answer(
        &mut self,
        cx: &mut Context<'_>,
        ticket: Ticket,
        response: Response,
    ) -> Option<Awaited> {
        let Waiter { reply_to, id, awaited } = self.remove(ticket)?;
        cx.reply(reply_to, id, response.into());
        Some(awaited)
    }

    #[inline]
    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        self.waiters.first_key_value().map(|((deadline, _), _)| *deadline)
    }

    pub(super) fn pop_overdue(&mut self, now: Instant) -> Option<(Ticket, Waiter)> {
        self.waiters.first_entry().filter(|first| first.key().0 <= now).map(|first| first.remove_entry())
    }

    pub(super) fn drain(&mut self) -> impl Iterator<Item = Waiter> + use<> {
        std::mem::take(&mut self.waiters).into_values()
    }
}
