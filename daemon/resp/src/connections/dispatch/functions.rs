//! Gives a command the function libraries that it needs, and begins their changes.

use std::iter::once;
use std::time::Duration;

use bytes::Bytes;
use haystack_commands::functions;
use haystack_commands::protocol::Reply;
use haystack_commands::script::{Action, Hash};
use haystack_commands::table::{Command, Kind, Local};

use crate::connections::admin::counts_functions;
use crate::connections::connection::{Awaited, Connection, Lookup};
use crate::connections::functions::{Change, Found, Lack, Layers, Load, Purpose, list};
use crate::connections::pipeline::Request;
use crate::connections::scripts::new_call;
use crate::connections::shared::Shared;
use crate::connections::work::{ADMITTED, Form, Needy, Work};
use crate::execution::backend::{Outcome, Owner};
use crate::execution::unit::{Route, Step, Unit};

/// How long `INFO` waits for the libraries, before it reports the numbers that were last known.
const COUNT_TIME: Duration = Duration::from_millis(100);

fn is_listing(command: &Command, words: &[Bytes]) -> bool {
    command.kind == Kind::Local(Local::Function) && words[1].eq_ignore_ascii_case(b"list")
}

impl Connection {
    /// Gives a unit's calls of functions their code. Returns what the first that cannot get it lacks.
    #[inline]
    pub(super) fn bind(
        &self,
        shared: &mut Shared,
        unit: &mut Unit,
        found: Option<&Found>,
    ) -> Result<(), Lack> {
        let Some(user) = self.session.user.as_ref().filter(|_| unit.calls().any(|it| it.is_unbound())) else {
            return Ok(());
        };
        let slot = shared.executor.deciding_slot(&shared.backend, unit);
        for call in unit.calls_mut().filter(|call| call.is_unbound()) {
            shared.functions.bind(found, (user, shared.backend.level), slot, call)?;
            shared.scripts.audit(&self.session, call);
        }
        Ok(())
    }

    /// Returns the work, or else the read of the libraries that must precede it.
    #[inline]
    pub(super) fn with_code(&self, shared: &mut Shared, mut work: Work) -> Work {
        let Work::Unit(unit, _) = &mut work else { return work };
        let Err(Lack { database, stamp }) = self.bind(shared, unit, None) else { return work };
        let (Work::Unit(unit, form), Some(user)) = (work, &self.session.user) else {
            unreachable!("only the unit of a user lacks code")
        };
        let layers = Layers::new(user, database, shared.backend.level);
        Work::Libraries(Box::new((layers, Purpose::Call(stamp), Needy::Unit(Box::new(unit), form))))
    }

    /// Runs a unit again that has had no effect, because the code of its functions was outdated.
    #[cold]
    pub(super) fn rebind(&mut self, shared: &mut Shared, mut old: Unit, form: Form) {
        old.calls_mut().for_each(|call| shared.functions.unbind(call));
        let mut unit = self.unit(old.steps);
        unit.kind = old.kind;
        if let Route::Bulk(_) = old.route {
            unit.route = old.route;
        }
        self.begin(shared, Work::Unit(unit, form), ADMITTED);
    }

    /// Returns whether a request that lists or counts libraries must wait for a read of them, and starts that read.
    #[inline]
    pub(super) fn awaits_functions(
        &mut self,
        shared: &mut Shared,
        command: &Command,
        words: &[Bytes],
        (position, is_resumed): (u64, bool),
    ) -> bool {
        let purpose = match command.kind {
            Kind::Data(_) | Kind::Eval { .. } => return false,
            // The request has waited for this view, which is therefore recent enough however long that took.
            _ if is_resumed && self.session.functions.is_some() => return false,
            Kind::Local(Local::Info) if !is_resumed && counts_functions(&words[1..]) => Purpose::Count,
            _ if self.lists_functions(command, words) => Purpose::List,
            _ => return false,
        };
        let Some(layers) = self.session.layers(shared.backend.level) else { return false };
        let request = Needy::Request(Request::resumed(words.to_vec(), position));
        match purpose {
            Purpose::Count if shared.backend.client.map().is_none() => return false,
            Purpose::Count => self.look_up_functions(shared, (layers, purpose, request)),
            _ => self.begin(shared, Work::Libraries(Box::new((layers, purpose, request))), position),
        }
        true
    }

    /// Whether a request is `FUNCTION LIST`, or ends a transaction that has one.
    fn lists_functions(&self, command: &Command, words: &[Bytes]) -> bool {
        let queued =
            self.session.multi().filter(|_| command.kind == Kind::Exec).map_or(&[][..], |it| &it.queued);
        let queued = queued.iter().map(|(command, words)| (*command, &words[..]));
        queued.chain(once((command, words))).any(|(command, words)| is_listing(command, words))
    }

    pub(super) fn look_up_functions(
        &mut self,
        shared: &mut Shared,
        (layers, purpose, needy): (Layers, Purpose, Needy),
    ) {
        let is_optional = purpose == Purpose::Count;
        let task = shared.functions.look_up(layers, purpose);
        self.resume_lookup(shared, Box::new(Lookup { task, is_optional, needy }), None);
    }

    pub(super) fn resume_lookup(
        &mut self,
        shared: &mut Shared,
        mut lookup: Box<Lookup>,
        answer: Option<Outcome>,
    ) {
        let deadline =
            if lookup.is_optional { self.deadline.min(shared.now + COUNT_TIME) } else { self.deadline };
        let calls = (|_| Owner::Connection(self.id), deadline.into());
        let found = match lookup.task.resume(&mut shared.backend, calls, answer.map(|it| (0, it))) {
            None => return self.awaited = Some(Awaited::Libraries(lookup)),
            Some(Err(failure)) if !lookup.is_optional => {
                return self.fail(shared, &lookup.needy.into_form(), &failure);
            }
            Some(found) => found.ok().inspect(|found| shared.functions.keep(found)),
        };
        match lookup.needy {
            Needy::Request(request) => {
                self.session.functions = found.map(Found::into_view);
                self.input.held = Some(request);
            }
            Needy::Unit(mut unit, form) => {
                // The gateway may have had no room for the copies. A call that lacks others gets a lookup of its own.
                drop(self.bind(shared, &mut unit, found.as_ref()));
                self.begin(shared, Work::Unit(*unit, form), ADMITTED);
            }
        }
    }

    /// An upper bound on the work of a `FUNCTION` command that changes nothing, in bytes, besides that of its reply.
    pub(super) fn inspection_cost(&self, words: &[Bytes]) -> usize {
        match &self.session.functions {
            Some(view) if let Ok(functions::Request::List(filter)) = functions::Request::parse(words) => {
                filter.cost(&view.0)
            }
            _ => 0,
        }
    }

    /// A `FUNCTION` command that changes nothing.
    pub(super) fn inspect_functions(&self, words: &[Bytes]) -> Result<Reply, Reply> {
        match functions::Request::parse(words)? {
            functions::Request::List(filter) => {
                list(self.session.user()?, self.session.functions.as_ref(), &filter)
            }
            functions::Request::Answered(reply) => Ok(reply),
            _ => unreachable!("a change is never answered at once"),
        }
    }

    /// The work of `FUNCTION LOAD`, `DELETE` or `FLUSH`.
    pub(super) fn change_functions(&self, shared: &Shared, words: &[Bytes]) -> Result<Work, Reply> {
        let user = self.session.user()?;
        let subcommand = String::from_utf8_lossy(&words[1]).to_lowercase();
        user.check_right(user.rights.write, &format!("function|{subcommand}"))?;
        let layers = Box::new(Layers::new(user, self.session.database, shared.backend.level));
        let change = match functions::Request::parse(words)? {
            functions::Request::Flush => Change::Flush,
            functions::Request::Load { name, source, replaces } => {
                // The code runs with its callers' right to read, and could pass on what it reads.
                user.check_right(user.rights.read, "function|load")?;
                let context = shared.context(&self.session);
                let mut call = new_call(&self.session, context, Hash::of(&source), source.clone())?;
                call.action = Action::ListFunctions;
                call.scope.is_read_only = true;
                self.session.record_command(&[words[0].clone(), words[1].clone(), name.clone()]);
                let form = Form::Library(Box::new(Load { name, source, replaces }), layers);
                return Ok(Work::Unit(self.unit(vec![Step::Script(call)]), form));
            }
            functions::Request::Delete(name) => Change::Delete(name),
            _ => unreachable!("the other subcommands change nothing"),
        };
        self.session.record_command(words);
        Ok(Work::Change(Box::new(change), layers))
    }
}
