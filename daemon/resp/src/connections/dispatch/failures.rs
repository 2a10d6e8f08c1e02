//! Answers failed commands so that no client library repeats a write or misreads the error
//! (docs/reference/redis.md#failures).
//!
//! A failure gets an error that invites a resend only if [`Connection::is_resend_safe`].

use haystack_commands::protocol::Protocol;
use haystack_instrument::mutated;

use crate::connections::clients::Outcome;
use crate::connections::config::Port;
use crate::connections::connection::{Awaited, Connection};
use crate::connections::failover::may_close_unanswered;
use crate::connections::shared::Shared;
use crate::connections::work::Form;
use crate::execution::backend::Failure;
use crate::execution::unit::Step;

/// A pipeline counts as complete once the client has been silent for a command's time limit divided by this.
const SILENCE_SHARE: u32 = 2;
/// Each command that uses up its time delays the rest of its pipeline, so only this many may.
const STALLS_MAX: u8 = 4;

impl Connection {
    /// Answers the running commands with an error, or closes the connection if the client had better try another daemon.
    pub(crate) fn fail(&mut self, shared: &mut Shared, form: &Form, failure: &Failure) {
        self.arrival.active_at = shared.now;
        match (failure, &self.killed) {
            (Failure::Uncertain(None), Some(kill)) => kill.report(Outcome::Uncertain),
            (Failure::Uncertain(uncertain), _) => self.uncertain_writes.add(uncertain.clone()),
            _ => {}
        }
        match failure {
            Failure::Uncertain(_) | Failure::Resent => self.arrival.begin_work(true),
            Failure::Refused(_) | Failure::Skipped => {}
            // A silent close would make the library resend the command past the uncertain write.
            Failure::Unsettled => {}
            _ if self.life.has_closed() => {}
            // Libraries reconnect after a close, whereas an error ends some workers.
            _ if shared.failover.is_leaving() && self.may_close_unanswered(shared) => {
                shared.stats.own.unavailable += 1;
                return self.close(None);
            }
            _ if shared.failover.is_withdrawn() => {
                return self.answer_failure(shared, form, &Failure::isolated());
            }
            _ => {}
        }
        self.answer_failure(shared, form, failure);
    }

    /// Whether the commands behind a failed one may still run, because only some partitions are down.
    fn may_go_on(&mut self, shared: &Shared) -> bool {
        let timeout = shared.config.timeout;
        self.arrival.stalls += u8::from(self.started < shared.now);
        let may_go_on = shared.failover.contact.is_partial(shared.now, &shared.backend)
            && !shared.failover.is_leaving()
            && self.arrival.stalls <= STALLS_MAX
            && !self.session.library.may_be_out_of_time(timeout, self.arrival.sent_at, shared.now)
            && !mutated!(shared.backend, LossFailsPipeline);
        if !may_go_on {
            self.arrival.stalls = 0;
        }
        may_go_on
    }

    fn answer_failure(&mut self, shared: &mut Shared, form: &Form, failure: &Failure) {
        let stops_pipeline = !matches!(failure, Failure::Refused(_) | Failure::Skipped);
        let is_resent = matches!(failure, Failure::Resent);
        let goes_on = stops_pipeline && !is_resent && self.may_go_on(shared);
        let count = if let Form::Run(count) = form { *count } else { 1 };
        let parts = self.run.parts(count);
        match failure {
            Failure::Refused(_) => {}
            Failure::Uncertain(_) | Failure::Resent => shared.stats.own.uncertain += parts.len() as u64,
            _ => shared.stats.own.unavailable += parts.len() as u64,
        }
        let received = self.input.parser.received();
        if !mutated!(shared.backend, FailedExecMisread)
            && self.session.must_close_for(shared.now, &mut shared.alarms, failure, received)
        {
            if let Failure::Refused(error) = failure {
                self.running.note_refusal(error, self.session.client.addresses.1);
            }
            return self.close(None);
        }
        let has_followers = self.run.goes_beyond(count) || !self.input.is_empty();
        let may_resend = self.is_resend_safe(shared, goes_on && has_followers);
        // A commit may have ended before any step that can miss data, so its ticket says nothing from there on.
        let covered = (0..count).take_while(|at| !self.run.get(*at).is_some_and(Step::may_miss)).count();
        for part in &parts {
            self.answer_stepless(shared, part.start);
            let reply = match failure {
                Failure::Refused(_) | Failure::Resent => failure.reply(),
                Failure::Uncertain(_) => {
                    // A shared ticket cannot tell a conditional command whether its own condition held.
                    let is_unconditional = || self.run.range(part.clone()).all(Step::is_unconditional);
                    let has_ticket =
                        parts.len() == 1 || part.end <= covered.min(self.run.len()) && is_unconditional();
                    match failure {
                        Failure::Uncertain(Some(uncertain))
                            if has_ticket && shared.failover.contact.is_silent() =>
                        {
                            // The client is about to move to another daemon.
                            uncertain
                                .reply(&format!("{}, once it serves again,", self.session.client.addresses.0))
                        }
                        _ if has_ticket => failure.reply(),
                        _ => Failure::Uncertain(None).reply(),
                    }
                }
                _ if !may_resend => failure.reply(),
                // The close keeps a late part of the pipeline from running twice.
                _ if self.reports_loading(shared) => {
                    return self.close(Some(failure.reply_as("LOADING TRYAGAIN")));
                }
                _ => failure.reply_as(self.resend_code()),
            };
            self.reply(&reply);
        }
        match form {
            Form::Run(_) => self.run.remove(count),
            Form::Watch => self.session.break_watches(),
            Form::Lookup(..) if self.session.is_in_transaction() => drop(self.session.end_transaction()),
            _ => {}
        }
        if !stops_pipeline {
            return;
        }
        self.uncertain_writes.blocks_scripts |= matches!(failure, Failure::Unsettled);
        if !goes_on {
            self.input.refuse_pipeline();
        }
        if self.flights.has_early() {
            // These follow an uncertain write, and may have been applied with it. They get their own replies first.
            self.flights.refuses_rest |= !goes_on;
        } else if shared.failover.is_leaving() && !self.life.has_closed() && self.may_close_unanswered(shared)
        {
            self.close(None);
        } else if !goes_on {
            self.refuse_run(shared, if is_resent { &Failure::Resent } else { &Failure::Skipped });
        }
    }

    pub(super) fn refuse_run(&mut self, shared: &mut Shared, failure: &Failure) {
        while self.run.get(0).is_some() {
            self.enter_first_part(shared);
            // Whether a skipped part may be resent depends on whether it is a transaction that ends the input.
            let is_skipped = matches!(failure, Failure::Skipped);
            let count = if is_skipped { self.run.layout.part_at(0).end } else { self.run.len() };
            self.answer_failure(shared, &Form::Run(count), failure);
        }
    }

    /// Whether the client may send its whole pipeline again, as some libraries do after any reply that invites a resend.
    ///
    /// No command may have written, and none may write later. The rest is refused only up to the end of the input, since
    /// a late part cannot be told from new commands. So all of the pipeline must have arrived.
    fn is_resend_safe(&self, shared: &Shared, rest_runs: bool) -> bool {
        let silence = self.deadline.saturating_since(self.started) / SILENCE_SHARE;
        let has_arrived = self.is_lone_unit()
            || self.arrival.is_silent_for(silence, shared.now)
            || self.arrival.has_timed_out
            || shared.failover.has_stopped(shared.now);
        !self.arrival.may_have_written() && !rest_runs && has_arrived
            || mutated!(shared.backend, ResendInvited)
    }

    /// Whether the pipeline is one command, or ends with the running transaction.
    pub(super) fn is_lone_unit(&self) -> bool {
        self.is_lone_command()
            || self.session.exec.is_some()
                && self.input.is_empty()
                && !self.run.goes_beyond(self.run.layout.part_at(0).end)
    }

    /// Whether to report an outage as `LOADING`, which the library takes for a lost connection.
    fn reports_loading(&self, shared: &Shared) -> bool {
        let health = &shared.backend.health;
        self.session.library.recovers_from_loading
            && self.session.port == Port::Standalone
            && (health.is_out_of_touch || health.has_recent_failure(shared.now))
            && self.is_lone_unit()
            // The library would repeat the command on a new connection, where it could overtake the uncertain write.
            && self.uncertain_writes.is_empty()
            && !self.life.has_closed()
    }

    /// The start of the error for a command that had no effect, if the client may resend its pipeline.
    fn resend_code(&self) -> &'static str {
        let library = self.session.library;
        let may_misread =
            (library.misreads_errors || library.is_unnamed) && self.session.protocol == Protocol::V2;
        match (self.session.port, self.session.exec) {
            // `EXEC` has ended the `WATCH`, so the transaction must not be resent by itself. Redis uses this form too.
            (_, Some(exec)) if exec.is_watched => "EXECABORT Transaction discarded because of: TRYAGAIN",
            // Every cluster client knows this error from Redis. That of phpredis takes any other for a missing key.
            (Port::Cluster, None) if may_misread && self.is_lone_command() => "CLUSTERDOWN",
            _ => "TRYAGAIN",
        }
    }

    /// Answers a write that is still running, as one in the bulk lane may be.
    pub(crate) fn abandon_write(&mut self, shared: &mut Shared) {
        if let Some(Awaited::Unit(form)) = &self.awaited
            && shared.failover.abandons_writes(shared.now)
            && self.arrival.is_writing
            && self.life.is_serving()
            && self.input.is_empty()
        {
            let form = if let Form::Run(count) = form {
                Form::Run(count + self.flights.early_steps())
            } else {
                Form::Single
            };
            self.flights.discard(&mut shared.executor, &mut shared.backend);
            self.fail(shared, &form, &Failure::Uncertain(None));
            self.detach();
        }
    }

    /// Ends the running command as early as is safe. Each [turn](Self::advance) then tries to close the connection.
    pub(crate) fn withdraw(&mut self, shared: &mut Shared) {
        let is_harmless = match &self.awaited {
            None => return,
            Some(Awaited::Blocked(blocked)) => blocked.is_repeatable(),
            Some(_) => !self.arrival.is_writing,
        };
        if is_harmless && self.may_close_unanswered(shared) {
            // Without a reply, the library would resend the command past the uncertain write.
            if let Some(Awaited::Fence(_, work)) = self.awaited.take_if(|it| matches!(it, Awaited::Fence(..)))
            {
                self.fail(shared, &work.into_form(), &Failure::Unsettled);
            }
            self.detach();
        }
        self.flights.cancel(&mut shared.executor, &mut shared.backend, self.id);
    }

    pub(super) fn may_close_unanswered(&self, shared: &Shared) -> bool {
        may_close_unanswered(&self.session, &self.arrival, &shared.backend)
    }
}
