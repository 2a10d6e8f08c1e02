//! Starts the commands that arrive while a write commits, without waiting for its reply
//! (daemon/resp/src/execution/executor/early.rs).
//!
//! A unit that starts *early* takes effect only if the previous one has completed. So whenever a unit fails for certain,
//! all later ones have no effect, and their commands are handled as if they had never started.

use haystack_instrument::mutate;

use crate::connections::alarms::Alarm;
use crate::connections::connection::{Awaited, Connection};
use crate::connections::pipeline::Early;
use crate::connections::shared::Shared;
use crate::connections::work::{ADMITTED, Form};
use crate::execution::backend::Failure;
use crate::execution::executor::Ended;
use crate::execution::unit::{Done, Order, Step, Unit};

/// The most early units of one connection.
const EARLY_MAX: usize = 7;
/// Units start at intervals of at least their latency divided by this. Otherwise a burst would use up all places, and
/// leave the next commands to wait for a whole commit.
const STARTS_PER_LATENCY: u32 = 6;

impl Connection {
    /// Starts the commands that have arrived since the last unit started, if they can follow it.
    pub(super) fn start_early(&mut self, shared: &mut Shared) {
        let (Some((earlier, started)), Some(Awaited::Unit(Form::Run(count)))) =
            (self.flights.last, &self.awaited)
        else {
            return;
        };
        let sent = count + self.flights.early_steps();
        if self.run.len() <= sent && self.input.is_empty() || !self.may_start_early(shared) {
            return;
        }
        let due = started + self.flights.latency / STARTS_PER_LATENCY;
        if shared.now < due {
            shared.alarms.insert((due, self.id, Alarm::Resume));
            return;
        }
        self.extend_run(shared);
        // Reads alone would have to be logged, in order to follow a commit.
        if !self.run.range(sent..).any(Step::writes)
            || self.run.range(sent..).any(|step| step.mailbox().is_some())
            || self.flights.waits_for_processors()
                && self.run.range(sent..).any(|step| matches!(step, Step::Script(_)))
        {
            return;
        }
        let steps = self.run.len() - sent;
        let deadline = self.session.library.deadline(shared.config.timeout, self.arrival.sent_at, shared.now);
        let mut unit = Unit::new(self.id, self.run.range(sent..).cloned().collect(), deadline);
        unit.kind = self.run.kind(sent..self.run.len());
        if self.bind(shared, &mut unit, None).is_ok()
            && unit.writes()
            && shared.executor.may_follow(&shared.backend, earlier, &mut unit)
        {
            unit.owner = shared.executor.next_owner(&shared.backend);
            unit.order = Order { name: None, after: Some(earlier) };
            self.flights.early.push_back(Early {
                owner: unit.owner,
                steps,
                started: shared.now,
                result: None,
            });
            self.flights.name(&mut shared.backend, &mut unit);
            self.running_bytes = self.run.bytes();
            shared.executor.submit(&mut shared.backend, unit);
        }
    }

    /// Whether nothing could keep the next commands from running, once the earlier ones have succeeded.
    fn may_start_early(&self, shared: &Shared) -> bool {
        self.flights.early.len() < EARLY_MAX
            && !self.flights.refuses_rest
            && !self.run.is_divided()
            && self.uncertain_writes.is_empty()
            && !self.cache.is_on()
            && !self.subscriber.is_subscribed()
            && self.intake.is_none()
            && !self.trace.has_later_input()
            && !self.input.is_refused(self.input.parser.position())
            && !self.is_blocked()
            && self.refusal(shared, ADMITTED).is_none()
            && !shared.executor.waiters.holds(self.id)
            && shared.config.batches
            && !shared.failover.is_leaving()
            && !shared.backend.health.has_lost()
    }

    /// Handles the result of one of the connection's units. They are answered in their order.
    #[inline]
    pub(crate) fn handle_ended(&mut self, shared: &mut Shared, Ended { owner, result, .. }: Ended) {
        if !self.flights.is_shared {
            return self.handle_done(shared, result);
        }
        if owner != self.flights.first.unwrap_or(self.id) {
            // The unit is not listed if it was discarded.
            if let Some(early) = self.flights.early.iter_mut().find(|early| early.owner == owner) {
                early.result = Some(result);
            }
            return;
        }
        let mut next = Some(result);
        while let Some(result) = next {
            self.end_first(shared, result);
            next = self.await_next_early(shared);
        }
    }

    fn end_first(&mut self, shared: &mut Shared, result: Result<Done, Failure>) {
        let may_have_completed = match (&self.awaited, &result) {
            (Some(Awaited::Unit(Form::Run(count))), Ok(Done::Replies(replies))) => replies.len() == *count,
            (_, result) => matches!(result, Err(Failure::Uncertain(_))),
        };
        // Each early unit depends on the commit of the one before. So if this one has certainly not completed, none of them
        // can apply, and their results can be ignored. Otherwise each must report its own outcome.
        if !may_have_completed || !self.flights.has_early() {
            self.flights.discard(&mut shared.executor, &mut shared.backend);
        }
        mutate!(shared.backend, EarlyUnitReportedSkipped => self.flights.early.retain(|_| result.is_ok()));
        self.flights.measure(shared.now);
        // A connection that closes starts nothing, but must answer an `EXEC` whose `MULTI` it has answered.
        let may_retry = self.life.is_serving() || self.session.exec.is_none();
        let had_no_result = matches!(result, Err(_) | Ok(Done::Outdated(_)));
        if self.flights.first.take().is_some() && had_no_result && !may_have_completed && may_retry {
            // Its failure may be due to its early start, so its commands get the usual attempts.
            self.awaited = None;
            self.arrival.is_writing = false;
            self.run.has_deadline = true;
        } else {
            self.handle_done(shared, result);
        }
    }

    /// Makes the first early unit the awaited one, and returns its result if that has arrived.
    fn await_next_early(&mut self, shared: &mut Shared) -> Option<Result<Done, Failure>> {
        let Some(Early { owner, steps, started, result }) = self.flights.early.pop_front() else {
            if std::mem::take(&mut self.flights.refuses_rest) {
                self.refuse_run(shared, &Failure::Skipped);
            }
            return None;
        };
        self.enter_first_part(shared);
        self.start_timeout(shared);
        self.running.time_from(started);
        self.running_bytes = self.run.bytes();
        self.arrival.begin_work(true);
        self.list_if_slow(shared);
        self.flights.first = Some(owner);
        self.flights.started = Some(started);
        self.awaited = Some(Awaited::Unit(Form::Run(steps)));
        result
    }
}
