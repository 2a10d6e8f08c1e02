//! Queues the commands of a transaction, and turns them into a unit at `EXEC`.

use std::sync::Arc;

use bytes::Bytes;
use haystack_commands::functions;
use haystack_commands::limits::RESULT_BYTES_MAX;
use haystack_commands::op::Op;
use haystack_commands::protocol::{Limit, Reply};
use haystack_commands::table::{Alone, Command, Kind, Local};

use crate::connections::clients::Effects;
use crate::connections::connection::Connection;
use crate::connections::pubsub::check_pubsub;
use crate::connections::scripts::{Loads, is_flush};
use crate::connections::session::{Multi, check_op, defer, deferrable};
use crate::connections::shared::Shared;
use crate::connections::work::{Form, Work};
use crate::execution::unit::{self, Step};

fn not_allowed() -> Reply {
    Limit::Unsupported.error("ERR Command not allowed inside a transaction")
}

impl Connection {
    pub(super) fn queue(
        &mut self,
        shared: &mut Shared,
        command: &'static Command,
        words: Vec<Bytes>,
    ) -> Result<(), Reply> {
        self.check_queued(shared, command, &words)?;
        if self.session.queue(command, words, &shared.memory.requests)? && self.intake.is_none() {
            self.reserve(shared);
        }
        Ok(())
    }

    /// As in Redis, wrong arguments fail only their own command, when the transaction runs.
    pub(super) fn check_queued(
        &self,
        shared: &Shared,
        command: &'static Command,
        words: &[Bytes],
    ) -> Result<(), Reply> {
        match command.kind {
            Kind::Alone(Alone::Script) if !is_flush(words) => {}
            Kind::Alone(alone) if alone.is_listing() => drop(self.session.listing(command, words)?),
            Kind::Alone(Alone::Flush) => self.session.check_flush(command)?,
            Kind::Alone(_) => return Err(not_allowed()),
            Kind::Local(Local::Function) if functions::Request::is_change(words) => return Err(not_allowed()),
            Kind::PubSub(_) => check_pubsub(&self.session, command, words)?,
            Kind::Data(definition) => {
                if let Ok(op) = Op::parse(definition, words, shared.context(&self.session)) {
                    check_op(self.session.user()?, definition, &op)?;
                }
            }
            _ => {}
        }
        Ok(())
    }

    /// `EXEC`.
    pub(super) fn begin_transaction(&mut self, shared: &mut Shared, position: u64) -> Result<(), Reply> {
        self.session.user()?;
        // A queued SELECT applies to the later commands, but lasts only if the transaction succeeds.
        let before = self.session.database;
        let mut effects = Vec::new();
        let work = self.execute(shared, &mut effects);
        let after = std::mem::replace(&mut self.session.database, before);
        self.session.exec.iter_mut().for_each(|exec| exec.database = after);
        if effects.is_empty() || self.refusal(shared, position).is_some() {
            self.begin(shared, work?, position);
        } else {
            // The writes wait too, so that a push does not serve a client which the transaction has unblocked.
            self.await_effects(shared, work?, effects);
        }
        Ok(())
    }

    /// Ends the open transaction, and returns its work.
    pub(super) fn execute(
        &mut self,
        shared: &mut Shared,
        effects: &mut Vec<(usize, Effects)>,
    ) -> Result<Work, Reply> {
        self.session.multi().ok_or(Reply::error("ERR EXEC without MULTI"))?;
        let (multi, watches) = self.session.end_transaction();
        if let Some(Multi { failure: Some(failure), .. }) = &multi {
            return Err(failure.reply());
        }
        let Some(Multi { queued, bytes, is_aborted: false, .. }) = multi else {
            return Err(Reply::error("EXECABORT Transaction discarded because of previous errors."));
        };
        if watches.is_broken {
            return Ok(Work::Reply(self.abort_for_watches()));
        }
        self.running_bytes = bytes + watches.bytes;
        let defers = self.intake.is_some();
        let mut steps = Vec::with_capacity(if defers { 0 } else { queued.len() });
        let mut reply_bytes = 0;
        let mut loads = Loads::default();
        let mut contexts = Vec::from_iter(defers.then(|| shared.context(&self.session)));
        let first = self.running.len();
        for (at, (command, words)) in queued.iter().enumerate() {
            self.running.push_queued(command);
            loads.step = at;
            let context = shared.context(&self.session);
            let step = match command.kind {
                _ if defers && deferrable(command).is_some() => continue,
                Kind::Local(local) => self.local(shared, local, words).map(Step::Reply),
                Kind::PubSub(_) => self.pubsub(shared, command, words).map(Step::Reply),
                Kind::Alone(Alone::Script) => shared.scripts.script_step(
                    &self.session,
                    (context, shared.backend.level),
                    words,
                    &mut loads,
                ),
                Kind::Alone(alone) if alone.is_listing() => {
                    self.session.listing(command, words).map(|listing| Step::Op(Op::List(Box::new(listing))))
                }
                Kind::Alone(Alone::Flush) => self.session.flush(context, command, words),
                Kind::Eval { .. } => self.eval(shared, context, command, words, &mut loads),
                _ => self.step(shared, command, words),
            };
            if !self.session.effects.is_empty() {
                effects.push((steps.len(), std::mem::take(&mut self.session.effects)));
            }
            contexts.extend(defers.then(|| shared.context(&self.session)));
            let step = step.unwrap_or_else(Step::Reply);
            if let Step::Reply(Reply::Refused(error)) = step {
                return Err(error.of_whole_unit().into());
            }
            reply_bytes += if let Step::Reply(reply) = &step { reply.size() } else { 0 };
            if command.kind == Kind::Local(Local::Client) {
                // CLIENT may examine every connection for a short reply, so this bounds its time too.
                reply_bytes += shared.pool.open_connections() * size_of::<usize>();
            }
            if command.kind == Kind::Local(Local::Function) {
                // The same goes for a pattern that few libraries match.
                reply_bytes += self.inspection_cost(words);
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
            let steps = defer(Arc::clone(self.session.user()?), queued, contexts);
            unit.make_bulk().steps = Some(steps);
        } else {
            self.running.keep(first, queued.into_iter().map(|(_, words)| words));
        }
        Ok(Work::Unit(unit, Form::Exec(loads)))
    }

    /// Keeps the changes that a successful `EXEC` has made to the connection.
    pub(super) fn finish_transaction(&mut self) {
        self.subscriber.commit();
        self.session.failed_exec = None;
        if let Some(exec) = self.session.exec.filter(|exec| exec.database != self.session.database) {
            self.session.database = exec.database;
            self.publish_profile();
        }
    }
}
