//! A connection's large requests and replies (daemon/resp/src/execution/reservations.rs).
//!
//! A connection reserves memory only while it runs no command. Otherwise that command could wait for the reservation.

use std::sync::Arc;

use bytes::Bytes;
use haystack_commands::family::Access;
use haystack_commands::limits::{ENCODED_BYTES_MIN, SHARED_BYTES_MIN};
use haystack_commands::protocol::Reply;
use haystack_commands::table::{Command, Kind};
use haystack_wire::message::client::KEY_LIMIT;

use crate::connections::connection::{Awaited, Connection};
use crate::connections::memory::Intake;
use crate::connections::shared::Shared;
use crate::connections::work::Form;
use crate::execution::backend::Failure;
use crate::execution::executor::{Disconnect, WRITTEN_WORD_BYTES};
use crate::execution::reservations::{Reservation, Wait, no_memory};
use crate::execution::unit::Unit;

/// A reservation grows by this fraction more than is needed, so that few commands of a transaction lock the budget.
const SPARE_SHARE: usize = 16;
/// A command is expected to need this many times its request, for parsing, evaluating and committing.
const EXPANSION: usize = 3;

fn is_write(command: &Command) -> bool {
    matches!(command.kind, Kind::Data(definition) if definition.access != Access::Read)
}

impl Connection {
    /// Reserves the memory that the input and the queued commands need, and returns whether the connection may continue.
    #[cold]
    pub(super) fn reserve(&mut self, shared: &mut Shared) -> bool {
        let queued = self.session.queued_memory();
        let reservations = &shared.pool.reservations;
        let intake = self.intake.get_or_insert_with(|| {
            Box::new(Intake { reservation: reservations.open(), granted: 0, is_waiting: false })
        });
        let demand = queued + self.input.parser.demand();
        // An aborted transaction lowers the demand, which must end a wait.
        if demand > intake.granted || intake.is_waiting {
            let outline = self.input.parser.outline();
            let written =
                outline.as_ref().filter(|it| it.name.and_then(|it| Command::named(it)).is_some_and(is_write));
            let rows = written.map_or(0, |it| it.words * WRITTEN_WORD_BYTES);
            let reservation = &intake.reservation;
            let bytes = demand + demand / SPARE_SHARE;
            if let Err(failure) = reservation.check(bytes + rows) {
                return self.refuse_intake(shared, failure);
            }
            if !intake.is_waiting {
                // Requests that are admitted together must also be able to finish together.
                reservation.expect(EXPANSION * (queued + outline.map_or(0, |it| it.likely_bytes)) + rows);
            }
            intake.is_waiting = !reservation.try_set(bytes);
            shared.memory.holders.add(shared.now, self.id, intake.is_waiting);
            if intake.is_waiting {
                self.arrival.handle_input(0, true);
                match reservation.review(shared.now) {
                    Wait::Continues => {}
                    Wait::Yields => reservation.release_spare(),
                    Wait::Ends => return self.refuse_intake(shared, no_memory()),
                }
                return false;
            }
            reservation.keep(bytes);
            intake.granted = bytes;
        }
        self.input.is_starved &= !self.input.parser.needs_memory();
        self.input.parser.grant(intake.granted - queued);
        true
    }

    /// Discards the large request and the queued commands. Returns true, since the connection may continue.
    fn refuse_intake(&mut self, shared: &mut Shared, failure: Failure) -> bool {
        self.intake = None;
        if self.input.parser.demand() == 0 {
            self.session.drop_transaction(failure);
            return true;
        }
        // A pipelined `EXEC` must not run unguarded.
        let name = self.input.parser.outline().and_then(|outline| outline.name);
        let is_watch = name.is_some_and(|name| name.eq_ignore_ascii_case(b"watch"));
        let form = if is_watch { Form::Watch } else { Form::Single };
        self.skip_large();
        self.session.exec = None;
        self.start_timeout(shared);
        self.fail(shared, &form, &failure);
        true
    }

    fn skip_large(&mut self) {
        self.input.parser.skip_large();
        self.input.is_starved = false;
        self.session.abort_transaction();
    }

    /// Refuses a write as soon as it announces a value beyond `value_limit`, and otherwise reserves its memory. Returns
    /// whether the connection may continue.
    #[cold]
    pub(super) fn admit_large(&mut self, shared: &mut Shared) -> bool {
        if let Some(outline) = self.input.parser.outline()
            && let Some(len) = outline.long.filter(|len| *len > KEY_LIMIT)
            && let Some(command) =
                outline.name.and_then(|name| Command::named(name)).filter(|it| is_write(it))
            && let Err(error) = shared.context(&self.session).check_value(len)
        {
            self.skip_large();
            self.running.time_from(shared.now);
            self.running.push(command, Vec::new());
            self.reply(&error);
            true
        } else {
            self.reserve(shared)
        }
    }

    /// Frees the reservation if it covers nothing. Returns whether the connection may continue.
    #[cold]
    pub(super) fn review_intake(&mut self, shared: &mut Shared) -> bool {
        match self.awaited {
            // A walk has its own limits, and may take any time.
            Some(Awaited::Walk(_)) => self.intake = None,
            Some(_) => {}
            None if self.input.parser.demand() + self.session.queued_memory() > 0 => {
                return self.reserve(shared);
            }
            None if self.input.held.is_some() => {}
            None => self.intake = None,
        }
        true
    }

    /// Sends the unit of a large request to the bulk lane, with the request's reservation.
    #[cold]
    pub(super) fn attach_intake(&mut self, unit: &mut Unit, form: &Form) {
        if let Some(intake) = self.intake.take_if(|_| !matches!(form, Form::Lookup(..))) {
            let bulk = unit.make_bulk();
            bulk.reservation = Some(intake.reservation);
            bulk.request_bytes = intake.granted;
            self.running_bytes = 0;
        }
    }

    /// Sends a reply that the bulk lane has encoded. It is no error.
    pub(super) fn reply_in_chunks(&mut self, chunks: Vec<Bytes>) {
        if self.account_for(&Reply::Array(Vec::new())) {
            chunks.into_iter().for_each(|chunk| self.output.share(chunk));
        }
    }

    /// Sends a reply that may be large, although the bulk lane has not encoded it.
    pub(super) fn reply_of_any_size(&mut self, shared: &mut Shared, reply: Reply) {
        if reply.size() < SHARED_BYTES_MIN {
            return self.reply(&reply);
        }
        let own = self.intake.take().map(|intake| intake.reservation);
        let reservation = own.unwrap_or_else(|| shared.pool.reservations.open());
        self.reply_within(shared, reply, reservation, usize::MAX);
    }

    /// Like [`Self::reply_of_any_size`], for a read that can fail instead of overdrawing the budget. Other reservations
    /// cover `charged_bytes` of its values.
    pub(super) fn reply_if_room(&mut self, shared: &mut Shared, reply: Reply, charged_bytes: usize) {
        let size = reply.size();
        if size < SHARED_BYTES_MIN {
            return self.reply(&reply);
        }
        let bytes = size.saturating_sub(charged_bytes);
        let reservation = shared.pool.reservations.open();
        if reservation.try_set(bytes) {
            self.reply_within(shared, reply, reservation, bytes);
        } else {
            let failure = reservation.check(bytes).err().unwrap_or_else(no_memory);
            self.fail(shared, &Form::Single, &failure);
        }
    }

    /// Sends a large reply, of which the reservation covers at most `bytes_max`.
    fn reply_within(
        &mut self,
        shared: &mut Shared,
        reply: Reply,
        reservation: Arc<Reservation>,
        bytes_max: usize,
    ) {
        let mut chunks = reply.into_chunks(self.session.protocol);
        reservation.attach_within(&mut chunks, bytes_max);
        shared.memory.holders.add(shared.now, self.id, false);
        self.reply_in_chunks(chunks);
    }

    /// Whether these replies must be dropped, so that their reads run again in the bulk lane, which can wait for memory.
    #[inline]
    pub(super) fn lacks_room_for(&self, shared: &Shared, replies: &[Reply]) -> bool {
        let is_repeatable = || !self.arrival.is_writing && !self.run.is_empty() && !self.cache.is_on();
        shared.memory.is_tight() && is_repeatable() && {
            let bytes = replies.iter().map(Reply::size).sum();
            // The bulk lane encodes a reply of this size, so no read is repeated twice.
            bytes >= ENCODED_BYTES_MIN && !shared.memory.has_room_for(bytes)
        }
    }

    pub(crate) fn waits_for_memory(&self) -> bool {
        self.intake.as_ref().is_some_and(|intake| intake.is_waiting)
    }

    /// The memory that only the client can free, by reading or sending. It may include that of the buffers.
    pub(crate) fn dependent_bytes(&self, with_buffers: bool) -> usize {
        let awaits_input = self.awaited.is_none() && !self.waits_for_memory();
        let request = self.intake.as_ref().filter(|_| awaits_input).map_or(0, |intake| intake.granted);
        let counts_buffers =
            with_buffers && (awaits_input || !self.output.is_empty() || self.socket_bytes > 0);
        self.output.reserved_bytes() + request + if counts_buffers { self.evictable_bytes() } else { 0 }
    }

    /// Has the running command cancelled if it is in the bulk lane, now or later, since nobody will wait for it.
    #[cold]
    pub(super) fn note_disconnect(&self, shared: &mut Shared) {
        let left_at = if self.life.is_abandoned() || self.session.library.awaits_replies {
            shared.now
        } else {
            self.arrival.timeout_at()
        };
        let at = (self.life.has_closed() || self.life.is_abandoned())
            .then_some(left_at)
            .or(shared.failover.stop_at());
        let is_running = matches!(self.awaited, Some(Awaited::Unit(_)));
        let may_read = self.session.library.is_unnamed
            && !self.life.is_abandoned()
            && !self.arrival.has_timed_out
            && shared.failover.stop_at().is_none();
        let disconnects = &mut shared.executor.escalations.disconnects;
        match at.filter(|_| is_running) {
            Some(at) => disconnects.insert(self.id, Disconnect { at, may_read }),
            None => disconnects.remove(&self.id),
        };
    }
}
