//! Collects consecutive requests in a [run](crate::connections::pipeline::Run), so that they share commits.
//!
//! A request joins a run unless it waits for something other than its keys, or changes more about later requests than
//! their database. So commands on keys, scripts, loads of known scripts and `SELECT` join, and so do `PING`, `WAIT` and the
//! like, which are *passive*. A transaction of such commands joins as a whole, unless it watches keys or selects another
//! database.
//!
//! Any other request is held until the run is answered. That may be in the middle of a transaction, which then continues
//! as if no run had preceded it.

use std::mem::{replace, take};

use bytes::Bytes;
use haystack_commands::blocking::Blocking;
use haystack_commands::op::Op;
use haystack_commands::protocol::{OK, Parsed, Reply, size_of_words};
use haystack_commands::table::{Alone, Command, Kind, Local};

use crate::connections::connection::Connection;
use crate::connections::pipeline::{Request, Stepless};
use crate::connections::scripts::Loads;
use crate::connections::session::Exec;
use crate::connections::shared::Shared;
use crate::connections::work::{Form, Work};
use crate::execution::unit::Step;

pub(super) fn as_blocking(step: &Step) -> Option<Blocking> {
    if let Step::Op(Op::Family(request)) = step { Blocking::of(request) } else { None }
}

impl Connection {
    /// Starts a run with `step`, and adds the requests that follow it in the input.
    pub(super) fn begin_run(&mut self, shared: &mut Shared, step: Step, position: u64) {
        if let Some(failure) = self.refusal(shared, position) {
            return self.fail(shared, &Form::Single, &failure);
        }
        if let Some(command) = as_blocking(&step) {
            return self.start(shared, Work::Blocking(Box::new(command)));
        }
        self.run.push(step, self.running_bytes);
        self.run.has_deadline = true;
        self.extend_run(shared);
    }

    /// Starts a run with the transaction that `EXEC` ends, if other requests may join it. Returns whether it did.
    pub(super) fn begin_run_with_transaction(
        &mut self,
        shared: &mut Shared,
        exec: &Command,
        position: u64,
    ) -> bool {
        let begins = (self.flights.is_shared || !self.input.is_empty())
            && self.may_join_transaction(shared, exec)
            && self.refusal(shared, position).is_none();
        if begins {
            self.join_transaction(shared);
            self.publish_profile();
            self.run.has_deadline = true;
            self.extend_run(shared);
        }
        begins
    }

    /// Adds the requests that follow in the input to the run.
    pub(super) fn extend_run(&mut self, shared: &mut Shared) {
        // A `SELECT` applies to the requests behind it at once, but to the connection only when it is answered.
        let answered_database = self.session.database;
        self.session.database = self.run.database.unwrap_or(answered_database);
        // While a slot is redirected, each command must be checked for that slot.
        while self.run.has_room()
            && self.knowledge.redirected_slot(shared.now).is_none()
            && let Some(mut request) = self.next_request(&shared.memory, &mut shared.stats.own)
        {
            if self.join(shared, &mut request).is_none() {
                self.input.held = Some(request);
                break;
            }
        }
        self.session.database = answered_database;
    }

    /// Adds a request to the run, and takes its words. `None` if it is invalid or must wait.
    #[inline]
    fn join(&mut self, shared: &mut Shared, request: &mut Request) -> Option<()> {
        let Ok(Parsed::Request(words)) = &mut request.parsed else { return None };
        if self.trace.is_resent(request.position) {
            return None;
        }
        let command = self.session.admit(shared.context(&self.session), words).ok()?;
        let is_in_transaction = self.session.is_in_transaction();
        let queued = self.session.multi().filter(|_| matches!(command.kind, Kind::Exec)).map(|it| &it.queued);
        let publishes =
            command.publishes() || queued.is_some_and(|it| it.iter().any(|(it, _)| it.publishes()));
        if publishes && !shared.pubsub.lets_publish(&mut shared.backend) {
            return None;
        }
        match command.kind {
            Kind::Data(_) | Kind::Eval { .. } | Kind::Alone(Alone::Script) if !is_in_transaction => {
                let step = match command.kind {
                    Kind::Alone(_) => self.reload(shared, words)?,
                    _ => self.step(shared, command, words).ok()?,
                };
                if as_blocking(&step).is_some() || !self.cache.may_track_together(self.run.get(0)?, &step) {
                    return None;
                }
                self.run.push(step, size_of_words(words));
                self.show_command(shared, command, words);
                self.running.push(command, take(words));
            }
            _ if self.is_observed(shared) => return None,
            Kind::Multi => {
                self.session.control(command.kind).ok()?;
                self.session.note_pipelining();
                self.run.push_stepless(Stepless::Answered(OK));
                self.running.push(command, take(words));
            }
            Kind::Exec => {
                self.may_join_transaction(shared, command).then_some(())?;
                self.running.push(command, take(words));
                self.join_transaction(shared);
            }
            Kind::Local(Local::Select) if !is_in_transaction => {
                self.local(shared, Local::Select, words).ok()?;
                self.run.database = Some(self.session.database);
                self.run.push_stepless(Stepless::Local(Local::Select, words.clone()));
                self.running.push(command, take(words));
            }
            _ if !self.may_join(shared, command, words) => return None,
            Kind::Local(local) if !is_in_transaction => {
                self.run.push_stepless(Stepless::Local(local, words.clone()));
                self.running.push(command, take(words));
            }
            _ => {
                // A large transaction reserves memory, which it may not do while a command runs.
                self.session.stays_small(words, &shared.memory.requests).then_some(())?;
                self.check_queued(shared, command, words).ok()?;
                self.session.push_queued(command, take(words));
                self.run.push_stepless(Stepless::Queued);
            }
        }
        Some(())
    }

    /// The step of a `SCRIPT LOAD` whose script is in the cache already, and which so changes nothing for later requests.
    pub(super) fn reload(&self, shared: &Shared, words: &[Bytes]) -> Option<Step> {
        let is_load = self.intake.is_none() && words[1].eq_ignore_ascii_case(b"load");
        let context = is_load.then(|| shared.context(&self.session))?;
        let step = shared
            .scripts
            .script_step(&self.session, (context, shared.backend.level), words, &mut Loads::default())
            .ok()?;
        matches!(&step, Step::Script(call) if shared.scripts.has(call.scope.script_store, call.hash))
            .then_some(step)
    }

    /// Whether the connection gets pushes or is shown to monitors. Both have their order by the commands that begin.
    fn is_observed(&self, shared: &Shared) -> bool {
        self.cache.is_on() || self.subscriber.is_active() || shared.pool.monitors.is_active()
    }

    /// Whether a command is on keys, is a script, or is passive.
    fn may_join(&self, shared: &Shared, command: &Command, words: &[Bytes]) -> bool {
        match command.kind {
            Kind::Data(_) | Kind::Eval { .. } => true,
            Kind::Local(Local::Echo | Local::Hint | Local::Ping | Local::Wait | Local::WaitAof) => true,
            Kind::Local(Local::Select) => {
                shared.context(&self.session).parse_database(&words[1]) == Ok(self.session.database)
            }
            _ => false,
        }
    }

    /// Whether the open transaction may join a run at this `EXEC`.
    fn may_join_transaction(&self, shared: &Shared, command: &Command) -> bool {
        let (Some(multi), Some(exec)) = (self.session.multi(), self.session.pending_exec()) else {
            return false;
        };
        // A client that may misread a failed `EXEC` needs a failure of its own (`session/stepwise.rs`).
        let reads_errors = !exec.is_stepwise && !self.session.library.misreads_errors;
        reads_errors
            && !exec.is_watched
            && !multi.queued.is_empty()
            && multi.queued.iter().all(|(command, words)| self.may_join(shared, command, words))
            && self.intake.is_none()
            && !self.is_observed(shared)
            && shared.scripts.lacking(&self.session, command, &[]).is_empty()
    }

    /// Ends the open transaction, and adds it to the run.
    fn join_transaction(&mut self, shared: &mut Shared) {
        let running_bytes = self.running_bytes;
        let work = self.execute(shared, &mut Vec::new());
        let bytes = replace(&mut self.running_bytes, running_bytes);
        match work {
            Ok(Work::Unit(unit, _)) => self.run.push_transaction(unit.steps, bytes),
            Ok(_) => unreachable!("only a failed WATCH leaves a transaction without a unit"),
            Err(error) => self.run.push_stepless(Stepless::Answered(error)),
        }
    }

    /// Answers the requests without steps that precede this step of the run.
    #[inline]
    pub(super) fn answer_stepless(&mut self, shared: &mut Shared, step: usize) {
        while let Some(request) = self.run.pop_stepless(step) {
            match request {
                Stepless::Answered(reply) => self.reply(&reply),
                Stepless::Queued => self.reply_queued(),
                Stepless::Local(local, words) => {
                    // Samples take the database of their keys from the connection.
                    if local == Local::Select && step > 0 {
                        self.finish_commands(shared);
                    }
                    let reply = self.local(shared, local, &words).unwrap_or_else(|error| error);
                    if local == Local::Select {
                        self.publish_profile();
                    }
                    self.reply(&reply);
                }
            }
        }
    }

    /// Makes the run's first command or transaction the current one, as its unit is about to be awaited.
    ///
    /// The client learns of a transaction's `MULTI` only now, so until here the connection could close without cutting
    /// the transaction in two.
    #[inline]
    pub(super) fn enter_first_part(&mut self, shared: &mut Shared) {
        self.answer_stepless(shared, 0);
        self.finish_commands(shared);
        let exec = Exec { is_stepwise: false, is_watched: false, database: self.session.database };
        self.session.exec = self.run.layout.transaction_at(0).map(|_| exec);
    }

    /// Answers the first steps of the run, which end with a command or a transaction.
    #[inline]
    pub(super) fn answer_steps(&mut self, shared: &mut Shared, mut replies: Vec<Reply>) {
        let mut step = 0;
        while step < replies.len() {
            self.answer_stepless(shared, step);
            if let Some(transaction) = self.run.layout.transaction_at(step) {
                let own = replies[step..].iter_mut().take(transaction.len());
                self.reply(&Reply::Array(own.map(|reply| replace(reply, Reply::Nil)).collect()));
                step = transaction.end;
            } else {
                self.reply(&replies[step]);
                step += 1;
            }
        }
    }
}
