//! Passes units between the gateways of a pool and its bulk lane (docs/internals/redis.md#the-bulk-lane).

use std::sync::Arc;
use std::time::Duration;

use haystack_commands::limits::{ENCODED_BYTES_MIN, Limits, TIMEOUT};
use haystack_commands::protocol::{Protocol, Reply};
use haystack_wire::Instant;
use haystack_wire::message::client::DEFAULT_VALUE_LIMIT;
use haystack_wire::message::rows::ROW_BYTES_MAX;

use super::Gateway;
use crate::connections::connection::{Awaited, Connection};
use crate::connections::work::Form;
use crate::execution::backend::ConnectionId;
use crate::execution::executor::Transfer;
use crate::execution::reservations::Reservation;
use crate::execution::unit::Done;

/// The most time for which one step of the bulk lane counts towards the timeouts of its requests.
const BULK_STEP_MAX: Duration = Duration::from_millis(500);

/// A message to or from the bulk lane.
#[derive(Debug)]
pub(super) struct BulkMessage {
    sender: usize,
    encoding: Option<Encoding>,
    transfer: Transfer,
}

/// How the bulk lane may encode a unit's replies.
#[derive(Clone, Copy, Debug)]
struct Encoding {
    protocol: Protocol,
    /// Whether they form an array. If not, there is only one.
    is_array: bool,
}

/// What the bulk lane keeps for a unit until it has ended.
#[derive(Debug)]
pub(super) struct BulkUnit {
    /// The unit's gateway, and its owner there.
    origin: (usize, ConnectionId),
    encoding: Option<Encoding>,
    reservation: Arc<Reservation>,
}

impl Connection {
    /// `None` if the connection needs to examine the replies of its running unit.
    fn encoding(&self) -> Option<Encoding> {
        let is_array = match &self.awaited {
            Some(Awaited::Unit(Form::Single)) => false,
            Some(Awaited::Unit(Form::Run(count))) if self.run.is_one_part(*count) => {
                self.run.layout.transaction_at(0).is_some()
            }
            Some(Awaited::Unit(Form::Exec(loads))) if loads.sources.is_empty() => true,
            _ => return None,
        };
        Some(Encoding { protocol: self.session.protocol, is_array })
    }
}

impl BulkUnit {
    /// Encodes large replies, and makes the unit's reservation cover them until they are sent.
    fn encode(self, done: Done) -> Done {
        let is_large =
            |replies: &[Reply]| replies.iter().map(Reply::size).sum::<usize>() >= ENCODED_BYTES_MIN;
        match (done, self.encoding) {
            (Done::Replies(mut replies), Some(Encoding { protocol, is_array })) if is_large(&replies) => {
                let reply = if is_array { Reply::Array(replies) } else { replies.swap_remove(0) };
                let mut chunks = reply.into_chunks(protocol);
                // The optimistic transaction has reserved the memory of its data and of these chunks.
                let reserved = self.reservation.bytes();
                self.reservation.attach_within(&mut chunks, reserved);
                Done::Encoded(chunks)
            }
            (done, _) => done,
        }
    }
}

impl Gateway {
    /// Whether this gateway is its pool's bulk lane. It has no connections.
    pub const fn is_bulk_lane(&self) -> bool {
        self.shared.index == self.shared.pool.bulk_lane()
    }

    /// The limits of the units that this gateway runs.
    pub const fn limits(&self) -> &Limits {
        &self.shared.backend.limits
    }

    /// How many scripts the driver should run at once. One that loops must not block all others, but each may use a core.
    pub fn interpreters(&self) -> usize {
        if self.is_bulk_lane() { self.shared.config.bulk.interpreters() } else { 2 }
    }

    /// Notes that the driver's thread has worked from `since` until `now`. Call this before passing `now` to anything else.
    ///
    /// The bulk lane may compute for long. That must not use up the timeouts of requests that it has yet to send, or whose
    /// answers it has yet to read. Safety depends on none of these timeouts. Returns the time that was added to them.
    #[inline]
    pub fn note_work(&mut self, since: Instant, now: Instant) -> Option<Duration> {
        let excused_from = since + BULK_STEP_MAX;
        let delay = (excused_from < now && self.is_bulk_lane()).then(|| now - excused_from)?;
        self.shared.backend.postpone_deadlines(since, delay);
        self.shared.executor.excuse_silence(delay);
        self.shared.pool.reservations.note_progress();
        Some(delay)
    }

    /// Makes this gateway the bulk lane.
    pub(super) fn become_bulk_lane(&mut self) {
        let bulk = self.shared.config.bulk;
        let answer_bytes = bulk.answer_bytes(self.shared.config.value_limit);
        let shared = &mut self.shared;
        shared.backend.limits = bulk.large;
        // A short timeout is meant for the latency of small commands.
        shared.backend.timeout = shared.config.timeout.max(TIMEOUT);
        shared.executor.bulk.answer_bytes = answer_bytes;
        // A row may hold two long values.
        shared.backend.client.set_download_limit(2 * answer_bytes + ROW_BYTES_MAX);
    }

    /// Makes this gateway part of the ordinary lane.
    pub(super) fn join_ordinary_lane(&mut self) {
        let shared = &mut self.shared;
        shared.backend.limits = shared.config.bulk.small;
        // No budget covers this gateway's reads, so one that meets a long value moves to the bulk lane.
        shared.backend.client.set_download_limit(0);
        // `HAYSTACK.CHANGES` stays here, so its calls take turns to download theirs.
        shared.backend.client.set_concurrent_download_limit(DEFAULT_VALUE_LIMIT);
        self.apply_capacity();
    }

    /// Returns the message, and the index of its recipient.
    #[cold]
    pub(super) fn address(&mut self, mut transfer: Transfer) -> Option<(usize, BulkMessage)> {
        let mut gateway = self.shared.pool.bulk_lane();
        let mut encoding = None;
        match transfer {
            Transfer::Run(ref mut unit) => {
                let connection = self.connections.get(&unit.owner);
                encoding = connection.and_then(|it| it.encoding());
                // A lookup for a large request must not wait for that request's memory.
                let bulk = unit.make_bulk();
                let held = connection.and_then(|it| it.intake.as_ref()).map(|it| Arc::clone(&it.reservation));
                bulk.reservation = bulk.reservation.take().or(held);
            }
            Transfer::Cancel(_) => {}
            Transfer::Done(id, done) => {
                // Once a client has its reply, `INFO` must count the command.
                self.publish_stats();
                let unit = self.bulk_units.remove(&id)?;
                gateway = unit.origin.0;
                transfer = Transfer::Done(unit.origin.1, done.map(|done| unit.encode(done)));
            }
        }
        Some((gateway, BulkMessage { sender: self.shared.index, encoding, transfer }))
    }

    pub(super) fn handle_bulk_message(&mut self, BulkMessage { sender, encoding, transfer }: BulkMessage) {
        match transfer {
            Transfer::Run(mut unit) => {
                let origin = (sender, unit.owner);
                let bulk = unit.make_bulk();
                let reservation =
                    Arc::clone(bulk.reservation.get_or_insert_with(|| self.shared.pool.reservations.open()));
                self.bulk_units.insert(
                    self.shared.executor.accept(&self.shared.backend, *unit),
                    BulkUnit { origin, encoding, reservation },
                );
            }
            // If the unit has ended, its result is on the way.
            Transfer::Cancel(owner) => {
                if let Some((id, _)) = self.bulk_units.iter().find(|(_, unit)| unit.origin == (sender, owner))
                {
                    self.shared.executor.cancel(&mut self.shared.backend, *id);
                }
            }
            Transfer::Done(owner, done) => self.shared.executor.handle_bulk_result(owner, done),
        }
    }
}
