//! Checks a request, and makes it wait for whatever it needs before it can run.

use bytes::Bytes;
use haystack_commands::native::{Native, Output};
use haystack_commands::op::Op;
use haystack_commands::protocol::Reply;
use haystack_commands::table::{Alone, Command, Kind, Local, PubSub};

use crate::connections::config::Port;
use crate::connections::connection::{Awaited, Connection};
use crate::connections::pipeline::Request;
use crate::connections::scripts::is_flush;
use crate::connections::shared::Shared;
use crate::connections::statistics::Figure;
use crate::connections::work::{Form, Work};
use crate::execution::unit::Step;

impl Connection {
    /// Returns the request's command, if this connection may run it here.
    #[inline]
    pub(super) fn admit(&mut self, shared: &Shared, words: &[Bytes]) -> Result<&'static Command, Reply> {
        if words.len() > 1 && words[0].eq_ignore_ascii_case(b"exec") {
            self.session.end_transaction();
            return Err(Reply::error(
                "EXECABORT Transaction discarded because of: wrong number of arguments for 'exec' command",
            ));
        }
        let command = self.session.admit(shared.context(&self.session), words).inspect_err(|error| {
            // Redis would have watched the keys, so a pipelined EXEC must not run unguarded.
            if matches!(error, Reply::Refused(_)) && words[0].eq_ignore_ascii_case(b"watch") {
                self.session.break_watches();
            }
            self.session.abort_transaction();
            let stats = &shared.pool.commands[shared.index];
            Command::named(&words[0]).inspect(|command| stats.add(command, Figure::Rejected, 1));
        })?;
        self.check_monitor_mode(command).inspect_err(|_| self.session.abort_transaction())?;
        self.session.client.note_command(command, shared.now);
        if self.session.port == Port::Cluster {
            // Several libraries pass a redirect within a pipeline or a transaction on to the application.
            let may_redirect = self.is_lone_command()
                && !self.arrival.may_have_written()
                && !self.session.is_in_transaction()
                && !self.session.is_watching();
            let Shared { cluster, backend, .. } = shared;
            if let Err(redirect) =
                self.knowledge.check(cluster, backend, &self.session, may_redirect, command, words)
            {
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
        Ok(command)
    }

    /// Begins a command, and returns whether it waits: for the map, a script's source, functions or pub/sub.
    #[inline]
    pub(super) fn must_wait(
        &mut self,
        shared: &mut Shared,
        command: &'static Command,
        words: &[Bytes],
        (position, is_resumed): (u64, bool),
    ) -> Result<bool, Reply> {
        let shares_count =
            self.arrival.shares_count(command.kind == Kind::PubSub(PubSub::Inspect), is_resumed);
        if !is_resumed {
            if !self.session.is_in_transaction() && command.kind != Kind::Local(Local::Client) {
                self.cache.begin_command();
            }
            self.show_command(shared, command, words);
            self.running.time_from(shared.now);
            self.running.push(command, Vec::new());
            if self.intake.is_some() {
                let first = self.session.multi().and_then(|multi| multi.queued.first());
                let (command, words) =
                    first.map_or((command, words), |(command, words)| (*command, &words[..]));
                self.running.note_large(command, words);
            }
            if let Some(work) = self.prerequisite(shared, command, words, position) {
                self.begin(shared, work, position);
                return Ok(true);
            }
        }
        if self.awaits_functions(shared, command, words, (position, is_resumed)) {
            return Ok(true);
        }
        let involves_pubsub = self.subscriber.is_subscribed()
            || command.publishes()
            || matches!(command.kind, Kind::PubSub(_) | Kind::Exec);
        let Shared { pubsub, backend, .. } = shared;
        if involves_pubsub
            && !shares_count
            && let Some(gate) = self.subscriber.gate(pubsub, backend, &self.session, command, words)?
            && !pubsub.pass(backend, self.id, gate, self.deadline)
        {
            self.awaited = Some(Awaited::Gate(Request::resumed(words.to_vec(), position)));
            return Ok(true);
        }
        Ok(false)
    }

    /// The work that fetches the partition map or script sources, if the request needs them first.
    fn prerequisite(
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
            | Kind::Alone(
                Alone::Changes | Alone::DbSize | Alone::Flush | Alone::Keys | Alone::RandomKey | Alone::Scan,
            ) => true,
            Kind::Alone(Alone::Script) => is_flush(words),
            _ => false,
        };
        if needs_map {
            return shared.topology().is_none().then(|| Work::Map(resumed()));
        }
        let keys = shared.scripts.lacking(&self.session, command, words);
        (!keys.is_empty()).then(|| {
            let read = Step::Op(Op::Native(Native::read_each(keys.iter().cloned(), Output::Values)));
            Work::Unit(self.unit(vec![read]), Form::Lookup(resumed(), keys))
        })
    }
}
