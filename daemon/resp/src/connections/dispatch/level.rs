//! Finds out whether the cluster is at feature level 4, before a command that may need it.
//!
//! A node starts at level 1, and may learn of a higher level only after other daemons have written collections. A gateway
//! whose node reports a level below 4 therefore asks a leader, and reads the type of any empty value, which may be a
//! collection.
//!
//! Below level 4, a leader may know neither turns nor merged commits. A gateway then commits each write separately and
//! retries conflicts. A read that keeps conflicting locks its keys in a native transaction.

use bytes::Bytes;
use haystack_client_core::data::Request as Native;
use haystack_commands::context::Context;
use haystack_commands::family;
use haystack_commands::protocol::{OK, Parsed, Reply};
use haystack_commands::table::{Alone, Command, Kind, Local};
use haystack_wire::ids::Slot;
use haystack_wire::level::Feature;
use haystack_wire::message::data::Query;

use crate::connections::admin::sets_only;
use crate::connections::connection::{Awaited, Connection};
use crate::connections::pipeline::Request;
use crate::connections::shared::Shared;
use crate::connections::work::Form;
use crate::execution::backend::{Failure, Owner};
use crate::execution::task::Outcome;

const fn uses_store(command: &Command) -> bool {
    !matches!(
        command.kind,
        Kind::Local(_)
            | Kind::Alone(Alone::Auth | Alone::Hello)
            | Kind::Multi
            | Kind::Discard
            | Kind::Quit
            | Kind::Reset
    )
}

impl Connection {
    /// Whether the gateway must ask a leader for the level first. A node that has just started reports level 1.
    #[inline]
    pub(super) fn needs_level_probe(&self, shared: &Shared, command: &Command, words: &[Bytes]) -> bool {
        if shared.backend.level.has(Feature::Transactions) {
            return false;
        }
        match command.kind {
            Kind::Local(Local::Select) => words[1] != "0",
            Kind::Local(Local::Config) => sets_only(words, b"notify-keyspace-events"),
            Kind::Data(definition) => {
                !matches!(definition.form, family::Form::Native(_)) || self.session.database.number() != 0
            }
            _ => uses_store(command),
        }
    }

    /// Refuses a command in a database that was selected while the level was unknown, and has turned out not to exist.
    #[inline]
    pub(super) fn check_database(&mut self, shared: &Shared, command: &Command) -> Result<(), Reply> {
        if shared.backend.level.has(Feature::Collections)
            || self.session.database.number() == 0
            || !uses_store(command)
        {
            return Ok(());
        }
        self.session.end_transaction();
        shared.context(&self.session).check_level()
    }

    /// Sends a query that only a leader at level 4 accepts. The request keeps a third of its time.
    pub(super) fn start_level_probe(&mut self, shared: &mut Shared, request: Request) {
        if let Some(failure) = self.refusal(shared, request.position) {
            return self.handle_level_probe(shared, request, Err(failure));
        }
        let query = Query::Census { slot: Slot(0) };
        let spare = self.deadline.saturating_since(shared.now) / 3;
        shared.backend.submit(Owner::Connection(self.id), Native::Query(query), self.deadline - spare);
        self.awaited = Some(Awaited::Level(request));
    }

    pub(super) fn handle_level_probe(&mut self, shared: &mut Shared, request: Request, outcome: Outcome) {
        let Ok(Parsed::Request(words)) = &request.parsed else { return };
        let Ok(command) = Command::of(words) else { return };
        if outcome.is_ok() {
            shared.backend.level = shared.backend.level.with(Feature::Collections);
        }
        let is_unknown = self.needs_level_probe(shared, command, words);
        match outcome.err().filter(|it| !it.is_level_too_low() && is_unknown) {
            // Some libraries ignore a failed SELECT, and would then write to database 0.
            Some(_) if command.kind == Kind::Local(Local::Select) => {
                let database =
                    Context { level: Feature::Collections.level(), ..shared.context(&self.session) }
                        .parse_database(&words[1]);
                let reply = database.map(|database| self.session.database = database).err().unwrap_or(OK);
                self.publish_profile();
                self.reply(&reply);
            }
            Some(failure) => {
                if command.kind == Kind::Watch {
                    self.session.break_watches();
                }
                let is_unjoined = matches!(failure, Failure::Unavailable(_)) && shared.topology().is_none();
                let failure = if is_unjoined { Failure::no_map() } else { failure };
                self.fail(shared, &Form::Lookup(request), &failure);
            }
            None => match self.prerequisite(shared, command, words, request.position) {
                Some(work) => self.begin(shared, work, request.position),
                None => self.input.held = Some(request),
            },
        }
    }
}
