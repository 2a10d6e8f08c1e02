//! Gives a command the [view](crate::connections::functions::View) of the function libraries that it needs, and begins
//! their changes.

use std::iter::once;
use std::time::Duration;

use bytes::Bytes;
use haystack_commands::functions::{self, owner};
use haystack_commands::protocol::Reply;
use haystack_commands::script::{Action, Hash};
use haystack_commands::table::{Command, Kind, Local};

use crate::connections::admin::counts_functions;
use crate::connections::connection::{Awaited, Connection, Lookup};
use crate::connections::functions::{Change, Load, Purpose, is_call, list};
use crate::connections::pipeline::Request;
use crate::connections::scripts::new_call;
use crate::connections::shared::Shared;
use crate::connections::work::{Form, Work};
use crate::execution::backend::{Outcome, Owner};
use crate::execution::unit::Step;

/// How long `INFO` waits for the libraries, before it reports the numbers that were last known.
const COUNT_TIME: Duration = Duration::from_millis(100);

fn is_listing(command: &Command, words: &[Bytes]) -> bool {
    command.kind == Kind::Local(Local::Function) && words[1].eq_ignore_ascii_case(b"list")
}

impl Connection {
    /// Gives the session a view from the gateway's copies. Returns false if the request needs one, and they do not suffice.
    #[inline]
    pub(super) fn view_functions(&mut self, shared: &mut Shared, command: &Command, words: &[Bytes]) -> bool {
        let queued =
            self.session.multi().filter(|_| command.kind == Kind::Exec).map_or(&[][..], |it| &it.queued);
        let commands =
            queued.iter().map(|(command, words)| (*command, &words[..])).chain(once((command, words)));
        let mut names =
            commands.clone().filter(|(command, _)| is_call(command)).map(|(_, words)| &words[1]).peekable();
        // A copy may lack a library that was added, so a listing always reads.
        let lists = commands.clone().any(|(command, words)| is_listing(command, words));
        let Some(user) = self.session.user.as_ref().filter(|_| lists || names.peek().is_some()) else {
            return true;
        };
        let view = if lists { None } else { shared.functions.view(&mut shared.backend, user, names) };
        self.session.functions = view;
        self.session.functions.is_some()
    }

    /// Returns whether a request must wait for a read of the libraries, and starts that read.
    #[inline]
    pub(super) fn awaits_functions(
        &mut self,
        shared: &mut Shared,
        command: &Command,
        words: &[Bytes],
        (position, is_resumed): (u64, bool),
    ) -> bool {
        let purpose = match command.kind {
            Kind::Data(_) => return false,
            // The request has waited for this view, which is therefore recent enough however long that took.
            _ if is_resumed && self.session.functions.is_some() => return false,
            Kind::Local(Local::Info) if !is_resumed && counts_functions(&words[1..]) => Purpose::Count,
            _ if self.view_functions(shared, command, words) => return false,
            _ => Purpose::Use,
        };
        let request = Request::resumed(words.to_vec(), position);
        match purpose {
            Purpose::Use => self.begin(shared, Work::Libraries(request), position),
            Purpose::Count if shared.backend.client.map().is_none() => return false,
            Purpose::Count => self.look_up_functions(shared, request, purpose),
        }
        true
    }

    pub(super) fn look_up_functions(&mut self, shared: &mut Shared, request: Request, purpose: Purpose) {
        match self.session.user() {
            Ok(user) => {
                let task = shared.functions.look_up(user, purpose);
                self.resume_lookup(shared, Box::new(Lookup { task, purpose, request }), None);
            }
            Err(error) => self.reply(&error),
        }
    }

    pub(super) fn resume_lookup(
        &mut self,
        shared: &mut Shared,
        mut lookup: Box<Lookup>,
        answer: Option<Outcome>,
    ) {
        let deadline = match lookup.purpose {
            Purpose::Use => self.deadline,
            Purpose::Count => self.deadline.min(shared.now + COUNT_TIME),
        };
        let calls = (|_| Owner::Connection(self.id), deadline.into());
        match lookup.task.resume(&mut shared.backend, calls, answer.map(|it| (0, it))) {
            None => self.awaited = Some(Awaited::Libraries(lookup)),
            Some(Err(failure)) if lookup.purpose == Purpose::Use => {
                self.fail(shared, &Form::Lookup(lookup.request), &failure)
            }
            Some(found) => {
                self.session.functions = found.ok().and_then(|found| shared.functions.handle_found(found));
                self.input.held = Some(lookup.request);
            }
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
        let owner = owner(&user.name, user).to_owned();
        let change = match functions::Request::parse(words)? {
            functions::Request::Flush => Change::Flush,
            functions::Request::Load { name, source, replaces } => {
                let context = shared.context(&self.session);
                let mut call = new_call(&self.session, context, Hash::of(&source), source.clone())?;
                call.action = Action::ListFunctions;
                call.scope.is_read_only = true;
                self.session.record_command(&[words[0].clone(), words[1].clone(), name.clone()]);
                let form = Form::Library(Box::new(Load { name, source, replaces }), owner);
                return Ok(Work::Unit(self.unit(vec![Step::Script(call)]), form));
            }
            functions::Request::Delete(name) => Change::Delete(name),
            _ => unreachable!("the other subcommands change nothing"),
        };
        self.session.record_command(words);
        Ok(Work::Change(Box::new(change), owner))
    }
}
