//! Decides what a request needs: checks it, answers it, queues it, or begins work on the store.

use std::mem::take;
use std::sync::Arc;

use bytes::Bytes;

use super::awaited::{Awaited, Form, Request, Work};
use super::command_stats::Figure;
use super::connection::Connection;
use super::deferred::{self, check_op, deferrable};
use super::loads::Loads;
use super::policy::sets_policy;
use super::pubsub::sets_event_classes;
use super::scripts;
use super::session::{Multi, Session};
use super::shared::{Port, Shared};
use super::slow_log::abridge;
use crate::commands::blocking::Blocking;
use crate::commands::context::{check_flush_mode, integer};
use crate::commands::native::{Native, Output};
use crate::commands::op::Op;
use crate::commands::table::{Alone, Command, Kind, Local};
use crate::execution::keyspace::Keyspace;
use crate::execution::scan::{Goal, Walk};
use crate::execution::unit::{self, Step, Unit};
use crate::limits::RESULT_BYTES_MAX;
use crate::protocol::limit::Limit;
use crate::protocol::parser::Parsed;
use crate::protocol::reply::{OK, Reply};
use crate::protocol::words::size_of_words;

/// The position of a request in the stream, and whether it was [resumed](Request::is_resumed).
type Origin = (u64, bool);

fn as_blocking(step: &Step) -> Option<Blocking> {
    if let Step::Op(Op::Family(request)) = step { Blocking::of(request) } else { None }
}

impl Connection {
    /// Handles one request. An `Err` is sent to the client as the reply. The words are taken if they are needed later.
    pub(super) fn dispatch(
        &mut self,
        shared: &mut Shared,
        words: &mut Vec<Bytes>,
        origin: Origin,
    ) -> Result<(), Reply> {
        if words.len() > 1 && words[0].eq_ignore_ascii_case(b"exec") {
            self.session.end_transaction();
            return Err(Reply::error(
                "EXECABORT Transaction discarded because of: wrong number of arguments for 'exec' command",
            ));
        }
        let command = self.session.admit(shared, words).inspect_err(|error| {
            // Redis would have watched the keys, so a pipelined EXEC must not run unguarded.
            if matches!(error, Reply::Refused(_)) && words[0].eq_ignore_ascii_case(b"watch") {
                self.session.break_watches();
            }
            self.session.abort_transaction();
            Command::named(&words[0]).inspect(|command| self.command_stats.add(command, Figure::Rejected, 1));
        })?;
        self.session.client.note_command(command, shared.now);
        if self.session.port == Port::Cluster {
            // Several libraries pass a redirect within a pipeline or a transaction on to the application.
            let may_redirect = self.is_lone_command()
                && !self.arrival.may_have_written()
                && !self.session.is_in_transaction()
                && !self.session.is_watching();
            if let Err(redirect) = self.knowledge.check(shared, &self.session, may_redirect, command, words) {
                if !self.input.is_empty() {
                    self.knowledge.prolong_redirect(shared.now);
                }
                self.session.abort_transaction();
                return Err(redirect);
            }
        }
        if self.session.is_in_transaction() && !self.is_lone_command() {
            self.session.note_pipelining();
        }
        self.session.exec = self.session.pending_exec().filter(|_| matches!(command.kind, Kind::Exec));
        let is_control = matches!(
            command.kind,
            Kind::Multi | Kind::Exec | Kind::Discard | Kind::Watch | Kind::Quit | Kind::Reset
        );
        if self.session.is_in_transaction() && !is_control {
            self.queue(shared, command, take(words)).inspect_err(|_| self.session.abort_transaction())?;
            self.reply(&Reply::Status("QUEUED".into()));
            return Ok(());
        }
        if !origin.1 {
            if self.session.tracked.is_some()
                && !self.session.is_in_transaction()
                && command.kind != Kind::Local(Local::Client)
            {
                self.session.tracked.iter_mut().for_each(|tracked| tracked.begin_command());
            }
            self.running.since = shared.now;
            self.running.push(command, Vec::new());
            if self.intake.is_some() {
                let first = self.session.multi().and_then(|multi| multi.queued.first());
                let (command, words) =
                    first.map_or((command, &words[..]), |(command, words)| (*command, &words[..]));
                self.running.large = Some((command.index, abridge(words)));
            }
            if self.needs_level_probe(shared, command, words) {
                let request = Request::resumed(take(words), origin.0);
                self.start_level_probe(shared, request);
                return Ok(());
            }
            if let Some(work) = self.prerequisite(shared, command, words, origin.0) {
                self.begin(shared, work, origin.0);
                return Ok(());
            }
        }
        self.check_database(shared, command)?;
        let involves_pubsub = self.session.subscriber.is_subscribed()
            || command.publishes()
            || matches!(command.kind, Kind::PubSub(_) | Kind::Exec);
        if involves_pubsub && self.waits_for_pubsub(shared, command, words, origin.0)? {
            return Ok(());
        }
        let reply = match command.kind {
            Kind::Data(_) | Kind::Eval { .. } if self.intake.is_some() => {
                return self.begin_large(shared, command, take(words), origin.0);
            }
            Kind::Data(_) | Kind::Eval { .. } => {
                let step = self.session.step(shared, command, words)?;
                self.begin_run(shared, step, origin.0);
                return Ok(());
            }
            Kind::Local(Local::Info) if self.session.needs_census(shared, &words[1..]) => {
                shared.key_counter.join(shared.now, &mut shared.backend, self.id);
                self.awaited = Some(Awaited::Census(words[1..].to_vec()));
                return Ok(());
            }
            Kind::PubSub(verb) => self.pubsub(shared, command, verb, words)?,
            Kind::Local(Local::Config) if sets_event_classes(words) => {
                let work = self.set_event_classes(shared, &words[3])?;
                self.begin(shared, work, origin.0);
                return Ok(());
            }
            Kind::Local(Local::Config) if sets_policy(words) => return self.set_policy(shared, &words[3]),
            Kind::Local(local) if let Some(command) = self.session.survey_for(shared, local, words)? => {
                shared.surveys.join(shared.now, self.id, &command);
                self.awaited = Some(Awaited::Survey(Box::new(command)));
                return Ok(());
            }
            Kind::Local(local) => {
                let reply = self.session.local(shared, local, words)?;
                if shared.tracking.is_waiting(self.id) {
                    self.awaited = Some(Awaited::Prefixes);
                } else if self.intake.is_some() {
                    self.reply_of_any_size(shared, reply);
                } else {
                    self.reply(&reply);
                }
                return Ok(());
            }
            Kind::Alone(alone @ (Alone::Auth | Alone::Hello)) => {
                let answer = if alone == Alone::Auth { Session::auth } else { Session::hello };
                let Some(reply) = answer(&mut self.session, shared, words)? else {
                    self.input.held = Some(Request::resumed(take(words), origin.0));
                    return Ok(());
                };
                self.check_subscriptions();
                reply
            }
            Kind::Multi if self.session.is_in_transaction() => {
                return Err(Reply::error("ERR MULTI calls can not be nested"));
            }
            Kind::Multi => {
                self.session.begin_transaction();
                OK
            }
            Kind::Discard if !self.session.is_in_transaction() => {
                return Err(Reply::error("ERR DISCARD without MULTI"));
            }
            Kind::Discard => {
                self.session.end_transaction();
                OK
            }
            Kind::Reset => {
                self.session.reset(shared);
                Reply::Status("RESET".into())
            }
            Kind::Quit => {
                self.close(None);
                OK
            }
            Kind::Alone(_) | Kind::Exec | Kind::Watch => {
                let work = self.work(shared, command, words)?;
                self.begin(shared, work, origin.0);
                return Ok(());
            }
        };
        self.reply(&reply);
        Ok(())
    }

    /// As in Redis, wrong arguments fail only their own command, when the transaction runs.
    fn queue(
        &mut self,
        shared: &mut Shared,
        command: &'static Command,
        words: Vec<Bytes>,
    ) -> Result<(), Reply> {
        match command.kind {
            Kind::Alone(Alone::Script) if !scripts::is_flush(&words) => {}
            Kind::Alone(alone) if alone.is_listing() => drop(self.session.listing(command, &words)?),
            Kind::Alone(Alone::Flush) => self.session.check_flush(command)?,
            Kind::Alone(_) => {
                return Err(Limit::Unsupported.error("ERR Command not allowed inside a transaction"));
            }
            Kind::PubSub(verb) => self.session.check_pubsub(command, verb, &words)?,
            Kind::Data(definition) => {
                if let Ok(op) = Op::parse(definition, &words, self.session.context(shared)) {
                    check_op(self.session.user()?, definition, &op)?;
                }
            }
            _ => {}
        }
        if self.session.queue(command, words, &shared.requests)? && self.intake.is_none() {
            self.reserve(shared);
        }
        Ok(())
    }

    /// Starts a large command on keys, or a large script call. It shares its unit with no other.
    #[cold]
    fn begin_large(
        &mut self,
        shared: &mut Shared,
        command: &'static Command,
        words: Vec<Bytes>,
        position: u64,
    ) -> Result<(), Reply> {
        let mut unit = self.unit(Vec::new());
        if deferrable(command).is_some() {
            let steps = deferred::defer(
                Arc::clone(self.session.user()?),
                vec![(command, words)],
                vec![self.session.context(shared)],
            );
            unit.make_bulk().steps = Some(steps);
        } else {
            unit.steps.push(self.session.step(shared, command, &words)?);
        }
        if let Some(step) = unit.steps.pop_if(|step| as_blocking(step).is_some()) {
            // A blocked command may wait for any time, so it counts against the limit on running commands instead.
            self.intake = None;
            self.begin_run(shared, step, position);
        } else {
            self.begin(shared, Work::Unit(unit, Form::Single), position);
        }
        Ok(())
    }

    /// Starts a run of pipelined commands with `step`, and adds the commands that follow it in the input.
    fn begin_run(&mut self, shared: &mut Shared, step: Step, position: u64) {
        if let Some(failure) = self.refusal(shared, position) {
            return self.fail(shared, &Form::Single, &failure);
        }
        if let Some(command) = as_blocking(&step) {
            return self.begin_blocking(shared, command);
        }
        self.run.push(step, self.running_bytes);
        self.run.has_deadline = true;
        // While a slot is redirected, each command must be checked for that slot.
        while self.run.has_room()
            && self.knowledge.redirected_slot(shared.now).is_none()
            && let Some(request) = self.input.next(shared, self.session.user.is_none())
        {
            match (self.following_step(shared, &request), request) {
                (Some((command, step)), Request { parsed: Ok(Parsed::Request(words)), .. }) => {
                    self.run.push(step, size_of_words(&words));
                    self.running.push(command, words);
                }
                (_, request) => return self.input.held = Some(request),
            }
        }
    }

    /// The command and the step of a request, if it is valid and can join a run.
    fn following_step(&mut self, shared: &mut Shared, request: &Request) -> Option<(&'static Command, Step)> {
        let Ok(Parsed::Request(words)) = &request.parsed else { return None };
        if self.trace.is_resent(request.position) {
            return None;
        }
        let command = self
            .session
            .admit(shared, words)
            .ok()
            .filter(|it| matches!(it.kind, Kind::Data(_) | Kind::Eval { .. }))?;
        if self.needs_level_probe(shared, command, words) {
            return None;
        }
        let step = self.session.step(shared, command, words).ok()?;
        let may_join =
            as_blocking(&step).is_none() && self.session.may_track_together(self.run.get(0)?, &step);
        may_join.then_some((command, step))
    }

    /// The work that fetches the partition map or script sources, if the request needs them first.
    pub(super) fn prerequisite(
        &self,
        shared: &Shared,
        command: &Command,
        words: &[Bytes],
        position: u64,
    ) -> Option<Work> {
        let resumed = || Request::resumed(words.to_vec(), position);
        let needs_map = match command.kind {
            Kind::Data(_) => return None,
            Kind::Local(Local::Cluster) if self.session.port == Port::Standalone => return None,
            Kind::Local(Local::Cluster)
            | Kind::Alone(Alone::DbSize | Alone::Flush | Alone::Keys | Alone::RandomKey | Alone::Scan) => {
                true
            }
            Kind::Alone(Alone::Script) => scripts::is_flush(words),
            _ => false,
        };
        if needs_map {
            return shared.topology().is_none().then(|| Work::Map(resumed()));
        }
        let read = self.session.script_lookup(shared, command, words)?;
        Some(Work::Unit(self.unit(vec![read]), Form::Lookup(resumed())))
    }

    pub(super) fn unit(&self, steps: Vec<Step>) -> Unit {
        Unit::new(self.id, steps, self.deadline)
    }

    fn work(&mut self, shared: &mut Shared, command: &Command, words: &[Bytes]) -> Result<Work, Reply> {
        let user = self.session.user()?;
        let context = self.session.context(shared);
        match command.kind {
            Kind::Watch if self.session.is_in_transaction() => {
                Err(Reply::error("ERR WATCH inside MULTI is not allowed"))
            }
            Kind::Watch => {
                let keys = words[1..].iter().map(|name| self.session.database.key(name));
                let mut unit = self.unit(vec![Step::Op(Op::Native(Native::read_each(keys, Output::Count)))]);
                unit.kind = unit::Kind::Watch;
                Ok(Work::Unit(unit, Form::Watch))
            }
            Kind::Alone(Alone::Script) => self.script(shared, words),
            Kind::Alone(Alone::Resolve) => {
                let uncertain =
                    integer(&words[1]).ok().and_then(|id| shared.backend.uncertain_write(id.cast_unsigned()));
                uncertain.map(Work::Resolve).ok_or(Reply::error(
                    "ERR unknown ticket: ask the daemon that issued it, before it restarts",
                ))
            }
            Kind::Alone(Alone::Flush) => {
                self.session.check_flush(command)?;
                check_flush_mode(&words[1..])?;
                self.session.record_flush(shared, command.name);
                let databases = if command.name == "flushall" { Keyspace::all } else { Keyspace::selected };
                Walk::flush(
                    Goal::Delete,
                    databases(context, &user.prefixes),
                    shared.backend.may_have_claims(),
                )
                .map(Box::new)
                .map(Work::Walk)
            }
            Kind::Alone(listing) => {
                user.check_right(user.rights.read, command.name)?;
                let keyspace = Keyspace::selected(context, &user.prefixes);
                let cursors = shared.pool.cursors.read();
                Ok(Work::Walk(Box::new(match listing {
                    Alone::Keys => Walk::new(Goal::List, keyspace, Some(words[1].clone()))?,
                    Alone::DbSize => Walk::new(Goal::Count, keyspace, None)?,
                    Alone::RandomKey => Walk::random(keyspace, &cursors, &mut shared.backend)?,
                    _ => Walk::scan(words, keyspace, &cursors)?,
                })))
            }
            _ => {
                // A queued SELECT applies to the later commands, but lasts only if the transaction succeeds.
                let before = self.session.database;
                let work = self.execute(shared);
                let after = std::mem::replace(&mut self.session.database, before);
                self.session.exec.iter_mut().for_each(|exec| exec.database = after);
                work
            }
        }
    }

    /// The work for a `SCRIPT` command outside a transaction.
    fn script(&self, shared: &mut Shared, words: &[Bytes]) -> Result<Work, Reply> {
        if scripts::is_flush(words) {
            let user = self.session.user()?;
            user.check_right(user.rights.admin, "script|flush")?;
            check_flush_mode(&words[2..])
                .map_err(|_| Reply::error("ERR SCRIPT FLUSH only support SYNC|ASYNC option"))?;
            self.session.record_command(shared, &words[..2]);
            *shared.pool.scripts.write() = Default::default();
            return Walk::new(Goal::Delete, Keyspace::scripts(), None).map(Box::new).map(Work::Walk);
        }
        let mut loads = Loads::default();
        Ok(match self.session.script_step(shared, words, &mut loads, 0)? {
            Step::Reply(reply) => Work::Reply(reply),
            step => Work::Unit(self.unit(vec![step]), Form::Load(loads)),
        })
    }

    fn execute(&mut self, shared: &mut Shared) -> Result<Work, Reply> {
        self.session.multi().ok_or(Reply::error("ERR EXEC without MULTI"))?;
        let (multi, watches) = self.session.end_transaction();
        if let Some(Multi { failure: Some(failure), .. }) = &multi {
            return Err(failure.reply());
        }
        let Some(Multi { queued, bytes, is_aborted: false, .. }) = multi else {
            return Err(Reply::error("EXECABORT Transaction discarded because of previous errors."));
        };
        if watches.is_broken {
            return Ok(Work::Reply(Reply::NilArray));
        }
        self.running_bytes = bytes + watches.bytes;
        let defers = self.intake.is_some();
        let mut steps = Vec::with_capacity(if defers { 0 } else { queued.len() });
        let mut reply_bytes = 0;
        let mut loads = Loads::default();
        let mut contexts = Vec::from_iter(defers.then(|| self.session.context(shared)));
        for (at, (command, words)) in queued.iter().enumerate() {
            self.running.push(command, Vec::new());
            let step = match command.kind {
                _ if defers && deferrable(command).is_some() => continue,
                Kind::Local(local) => self.session.local(shared, local, words).map(Step::Reply),
                Kind::PubSub(verb) => self.pubsub(shared, command, verb, words).map(Step::Reply),
                Kind::Alone(Alone::Script) => self.session.script_step(shared, words, &mut loads, at),
                Kind::Alone(alone) if alone.is_listing() => {
                    self.session.listing(command, words).map(|listing| Step::Op(Op::List(Box::new(listing))))
                }
                Kind::Alone(Alone::Flush) => self.session.flush(shared, command, words),
                Kind::Eval { .. } => self.session.eval(shared, command, words, &mut loads, at),
                _ => self.session.step(shared, command, words),
            };
            contexts.extend(defers.then(|| self.session.context(shared)));
            let step = step.unwrap_or_else(Step::Reply);
            if let Step::Reply(Reply::Refused(error)) = step {
                return Err(error.of_whole_unit().into());
            }
            reply_bytes += if let Step::Reply(reply) = &step { reply.size() } else { 0 };
            if command.kind == Kind::Local(Local::Client) {
                // CLIENT may examine every connection for a short reply, so this bounds its time too.
                reply_bytes += shared.pool.open_connections() * size_of::<usize>();
            }
            if reply_bytes > RESULT_BYTES_MAX + bytes {
                return Err(Limit::DataSize.error(format!(
                    "ERR the replies of the transaction's commands without keys exceed {RESULT_BYTES_MAX} bytes; split it"
                )));
            }
            steps.push(step);
        }
        self.running_bytes += reply_bytes;
        let mut unit = self.unit(steps);
        unit.kind = unit::Kind::Atomic(watches.keys.into_values().collect());
        if defers {
            let steps = deferred::defer(Arc::clone(self.session.user()?), queued, contexts);
            unit.make_bulk().steps = Some(steps);
        } else {
            self.running.keep(1, queued.into_iter().map(|(_, words)| words));
        }
        Ok(Work::Unit(unit, Form::Exec(loads)))
    }
}
