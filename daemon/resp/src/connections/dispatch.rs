//! Answers an [admitted](admission) request, or begins its work on the store.

mod admission;
mod blocking;
mod changes;
mod early;
mod effects;
mod failures;
mod functions;
mod large;
mod local;
mod messages;
mod monitoring;
mod moves;
mod resends;
mod running;
mod runs;
mod transaction;
mod turn;
mod users;

use std::mem::take;
use std::sync::Arc;

use bytes::Bytes;
use haystack_commands::context::{Context, check_flush_mode, integer};
use haystack_commands::functions::Request as FunctionRequest;
use haystack_commands::native::{Native, Output};
use haystack_commands::op::Op;
use haystack_commands::protocol::{OK, Reply};
use haystack_commands::table::{Alone, Command, Kind, Local};

use self::runs::as_blocking;
use super::admin::{as_slow_log, needs_census, set_policy, sets_only, survey_for};
use super::connection::{Awaited, Connection};
use super::pipeline::Request;
use super::scripts::{Loads, is_flush};
use super::session::{defer, deferrable, parse_step};
use super::shared::Shared;
use super::work::{Form, Work};
use crate::execution::keyspace::Keyspace;
use crate::execution::scan::{Goal, Walk};
use crate::execution::unit::{self, Step, Unit};

impl Connection {
    /// Handles one request. An `Err` is sent to the client as the reply. The words are taken if they are needed later.
    fn dispatch(
        &mut self,
        shared: &mut Shared,
        words: &mut Vec<Bytes>,
        (position, is_resumed): (u64, bool),
    ) -> Result<(), Reply> {
        let command = self.admit(shared, words)?;
        if self.session.is_in_transaction() && command.is_queued() {
            self.queue(shared, command, take(words)).inspect_err(|_| self.session.abort_transaction())?;
            self.reply_queued();
        } else if self.must_wait(shared, command, words, (position, is_resumed))? {
            // The request is dispatched again after its wait.
        } else if !matches!(command.kind, Kind::Data(_) | Kind::Eval { .. }) {
            self.run_other(shared, command, words, position)?.inspect(|reply| self.reply(reply));
        } else if self.intake.is_some() {
            self.begin_large(shared, command, take(words), position)?;
        } else {
            let step = self.step(shared, command, words)?;
            self.begin_run(shared, step, position);
        }
        Ok(())
    }

    /// Begins a command that is neither on keys nor a script. Returns its reply if that is known and not sent yet.
    fn run_other(
        &mut self,
        shared: &mut Shared,
        command: &'static Command,
        words: &mut Vec<Bytes>,
        position: u64,
    ) -> Result<Option<Reply>, Reply> {
        match command.kind {
            Kind::Local(Local::Info) if needs_census(&self.session, &words[1..]) => {
                shared.key_counter.join(&mut shared.backend, self.id);
                self.awaited = Some(Awaited::Census(words[1..].to_vec()));
            }
            Kind::PubSub(_) => return self.pubsub(shared, command, words).map(Some),
            Kind::Local(Local::Config) if sets_only(words, b"notify-keyspace-events") => {
                let work = self.set_event_classes(shared, &words[3])?;
                self.begin(shared, work, position);
            }
            Kind::Local(Local::Config) if sets_only(words, b"maxmemory-policy") => {
                match set_policy(&self.session, &shared.pool, &words[3], self.deadline)? {
                    Some(task) => self.run_task(shared, task, None),
                    None => return Ok(Some(OK)),
                }
            }
            Kind::Local(Local::Function) if FunctionRequest::is_change(words) => {
                let work = self.change_functions(shared, words)?;
                self.begin(shared, work, position);
            }
            Kind::Local(Local::CommandLog) => {
                let mut words = as_slow_log(words)?;
                return self.run_other(shared, Command::of(&words)?, &mut words, position);
            }
            Kind::Local(local) if let Some(command) = survey_for(&self.session, shared, local, words)? => {
                shared.surveys.join(shared.now, self.id, &command);
                self.awaited = Some(Awaited::Survey(Box::new(command)));
            }
            Kind::Local(local) => match self.local(shared, local, words)? {
                _ if shared.tracking.is_waiting(self.id) => self.awaited = Some(Awaited::Prefixes),
                reply if !self.session.effects.is_empty() => self.reply_when_confirmed(shared, reply),
                reply if self.intake.is_some() => self.reply_of_any_size(shared, reply),
                reply => return Ok(Some(reply)),
            },
            Kind::Alone(alone @ (Alone::Auth | Alone::Hello)) => {
                if let Some(reply) = self.log_in(shared, alone, words)? {
                    self.renew_subscriptions(shared);
                    return Ok(Some(reply));
                }
                self.input.held = Some(Request::resumed(take(words), position));
            }
            Kind::Alone(Alone::Changes) => self.begin_changes(shared, words, position)?,
            Kind::Multi | Kind::Discard => return self.session.control(command.kind).map(Some),
            Kind::Reset => {
                shared.stats.own.subscribers -= u64::from(self.subscriber.is_subscribed());
                self.subscriber.unsubscribe_all(&mut shared.pubsub, &shared.backend.audience, &self.session);
                self.cache.stop(shared.now, &mut shared.tracking, self.id);
                self.session.reset(shared.logins.default_user(self.session.port));
                return Ok(Some(Reply::Status("RESET".into())));
            }
            Kind::Alone(Alone::Script) if let Some(step) = self.reload(shared, words) => {
                self.begin_run(shared, step, position)
            }
            Kind::Exec if self.begin_run_with_transaction(shared, command, position) => {}
            Kind::Exec => self.begin_transaction(shared, position)?,
            Kind::Quit => {
                self.close(None);
                return Ok(Some(OK));
            }
            _ => {
                let work = self.work(shared, command, words)?;
                self.begin(shared, work, position);
            }
        }
        Ok(None)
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
            let user = Arc::clone(self.session.user()?);
            let contexts = vec![shared.context(&self.session)];
            unit.make_bulk().steps = Some(defer(user, vec![(command, words)], contexts));
        } else {
            unit.steps.push(self.step(shared, command, &words)?);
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

    fn unit(&self, steps: Vec<Step>) -> Unit {
        Unit::new(self.id, steps, self.deadline)
    }

    fn work(&self, shared: &mut Shared, command: &Command, words: &[Bytes]) -> Result<Work, Reply> {
        let user = self.session.user()?;
        let context = shared.context(&self.session);
        match command.kind {
            Kind::Watch if self.session.is_in_transaction() => {
                Err(Reply::error("ERR WATCH inside MULTI is not allowed"))
            }
            Kind::Watch => {
                let keys = words[1..].iter().map(|name| self.session.database.key(name));
                let read = Native::read_each(keys, Output::Count).counted(false);
                let mut unit = self.unit(vec![Step::Op(Op::Native(read))]);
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
                self.session.record_flush(command.name);
                let databases = if command.name == "flushall" { Keyspace::all } else { Keyspace::selected };
                let keyspace = databases(context, &user.prefixes);
                let walk = Walk::flush(Goal::Delete, keyspace, shared.backend.redelivers)?
                    .with_mutations(shared.backend.mutations);
                Ok(Work::Walk(Box::new(walk)))
            }
            Kind::Alone(listing) => {
                user.check_right(user.rights.read, command.name)?;
                let keyspace = Keyspace::selected(context, &user.prefixes);
                let cursors = shared.pool.cursors.read();
                let walk = match listing {
                    Alone::Keys => Walk::new(Goal::List, keyspace, Some(words[1].clone()))?,
                    Alone::DbSize => Walk::new(Goal::Count, keyspace, None)?,
                    Alone::RandomKey => Walk::random(keyspace, &cursors, &mut shared.backend)?,
                    _ => Walk::scan(words, keyspace, &cursors)?,
                };
                Ok(Work::Walk(Box::new(walk.with_mutations(shared.backend.mutations))))
            }
            _ => unreachable!("the other kinds have begun already"),
        }
    }

    /// The work for a `SCRIPT` command outside a transaction.
    fn script(&self, shared: &Shared, words: &[Bytes]) -> Result<Work, Reply> {
        if is_flush(words) {
            let user = self.session.user()?;
            user.check_cluster_admin("script|flush")?;
            check_flush_mode(&words[2..])
                .map_err(|_| Reply::error("ERR SCRIPT FLUSH only support SYNC|ASYNC option"))?;
            self.session.record_command(&words[..2]);
            return Walk::new(Goal::Delete, Keyspace::scripts(), None).map(Box::new).map(Work::Walk);
        }
        let mut loads = Loads::default();
        let context = shared.context(&self.session);
        Ok(
            match shared.scripts.script_step(
                &self.session,
                (context, shared.backend.level),
                words,
                &mut loads,
            )? {
                Step::Reply(reply) => Work::Reply(reply),
                step => Work::Unit(self.unit(vec![step]), Form::Load(loads)),
            },
        )
    }

    /// Parses a call of a script or a function.
    fn eval(
        &self,
        shared: &mut Shared,
        context: Context,
        command: &Command,
        words: &[Bytes],
        loads: &mut Loads,
    ) -> Result<Step, Reply> {
        shared.scripts.eval(&self.session, context, command, words, loads)
    }

    /// Parses a command on keys, or a script call.
    fn step(&self, shared: &mut Shared, command: &Command, words: &[Bytes]) -> Result<Step, Reply> {
        let context = shared.context(&self.session);
        let Kind::Data(definition) = command.kind else {
            return self.eval(shared, context, command, words, &mut Loads::default());
        };
        parse_step(self.session.user()?, definition, words, context)
    }
}
