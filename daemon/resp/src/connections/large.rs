//! A connection's large requests and replies (docs/internals/bulk-lane.md#memory).
//!
//! A connection reserves memory only while it runs no command. Otherwise that command could wait for the reservation.

use bytes::Bytes;
use haystack_wire::message::client::KEY_LIMIT;

use super::awaited::{Awaited, Form};
use super::connection::Connection;
use super::holders::Intake;
use super::shared::Shared;
use crate::commands::family::Access;
use crate::commands::table::{Command, Kind};
use crate::execution::executor::Desertion;
use crate::execution::unit::{Cargo, Unit};
use crate::limits::SHARED_BYTES_MIN;
use crate::protocol::reply::Reply;

/// A reservation grows by this fraction more than is needed, so that few commands of a transaction lock the budget.
const SPARE_SHARE: usize = 16;

impl Connection {
    /// Reserves the memory that the input and the queued commands need, and returns whether the connection may continue.
    #[cold]
    pub(super) fn reserve(&mut self, shared: &mut Shared) -> bool {
        let queued = self.session.queued_memory();
        let budget = &shared.pool.budget;
        let intake = self.intake.get_or_insert_with(|| {
            Box::new(Intake { reservation: budget.reservation(), granted: 0, is_waiting: false })
        });
        let demand = queued + self.input.parser.demand();
        if demand > intake.granted {
            let bytes = demand + demand / SPARE_SHARE;
            intake.is_waiting = !intake.reservation.try_set(bytes);
            shared.holders.add(shared.now, self.id, intake.is_waiting);
            if intake.is_waiting {
                return false;
            }
            intake.granted = bytes;
        }
        self.input.is_starved &= !self.input.parser.needs_memory();
        self.input.parser.grant(intake.granted - queued);
        true
    }

    /// Refuses a write as soon as it announces a value beyond `value_limit`, and otherwise reserves its memory.
    #[cold]
    pub(super) fn admit_large(&mut self, shared: &mut Shared) {
        if let Some((name, len)) = self.input.parser.announced().filter(|(_, len)| *len > KEY_LIMIT)
            && let Some(command) = Command::named(name)
            && matches!(command.kind, Kind::Data(definition) if definition.access != Access::Read)
            && let Err(error) = self.session.context(shared).check_value(len)
        {
            self.input.parser.skip_announced();
            self.input.is_starved = false;
            self.session.abort_transaction();
            self.running.since = shared.now;
            self.running.push(command, Vec::new());
            self.reply(&error);
        } else {
            self.reserve(shared);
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
    pub(super) fn load(&mut self, unit: &mut Unit, form: &Form) {
        if let Some(intake) = self.intake.take_if(|_| !matches!(form, Form::Lookup(_))) {
            let cargo: &mut Cargo = unit.cargo.get_or_insert_default();
            cargo.reservation = Some(intake.reservation);
            cargo.request_bytes = intake.granted;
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
        if reply.size() < SHARED_BYTES_MIN || !shared.backend.limits.escalates {
            return self.reply(&reply);
        }
        let mut chunks = reply.into_chunks(self.session.protocol);
        let own = self.intake.take().map(|intake| intake.reservation);
        own.unwrap_or_else(|| shared.pool.budget.reservation()).attach(&mut chunks);
        shared.holders.add(shared.now, self.id, false);
        self.reply_in_chunks(chunks);
    }

    /// Whether the connection holds a part of the budget that only its client can free.
    pub(super) fn depends_on_client(&self) -> bool {
        self.output.shared_bytes() > 0
            || self.awaited.is_none() && self.intake.as_ref().is_some_and(|intake| !intake.is_waiting)
    }

    /// Has the running command cancelled if it is in the bulk lane, now or later, since nobody will wait for it.
    #[cold]
    pub(super) fn desert(&self, shared: &mut Shared) {
        let left_at = if self.is_abandoned() || self.session.library.awaits_replies {
            shared.now
        } else {
            self.arrival.patience_end()
        };
        let at = (self.has_closed() || self.is_abandoned()).then_some(left_at).or(shared.stop_at);
        let is_running = matches!(self.awaited, Some(Awaited::Unit(_))) && shared.backend.limits.escalates;
        let may_read = self.session.library.is_unnamed
            && !self.is_abandoned()
            && !self.arrival.has_timed_out
            && shared.stop_at.is_none();
        shared
            .executor
            .escalations
            .desert(self.id, at.filter(|_| is_running).map(|at| Desertion { at, may_read }));
    }
}
