//! Turns the words of a request into a command that the session's user may run.
//!
//! Large requests are [deferred](defer) to the bulk lane, since parsing them would delay other connections.

use std::sync::Arc;

use bytes::Bytes;
use haystack_commands::buffer::Listing;
use haystack_commands::context::Context;
use haystack_commands::family::Definition;
use haystack_commands::limits::ARGUMENTS_MAX;
use haystack_commands::op::Op;
use haystack_commands::protocol::{Limit, Reply};
use haystack_commands::table::{Alone, Command, Kind};
use haystack_wire::database::Database;

use super::Session;
use crate::connections::clients::User;
use crate::connections::config::Port;
use crate::execution::unit::{Deferred, Step};

#[cold]
fn too_many_words(command: &Command) -> Reply {
    Limit::RequestSize.error(format!(
        "ERR the request is too large: the maximum for '{}' is {ARGUMENTS_MAX} arguments; split it",
        command.name
    ))
}

/// Whether a command uses the selected database without naming its keys. A new such command does, unless it is listed here.
#[inline]
fn uses_database(command: &Command) -> bool {
    match command.kind {
        Kind::Alone(Alone::Auth | Alone::Hello | Alone::Resolve | Alone::Script) => false,
        Kind::Alone(_) => command.name != "flushall",
        _ => false,
    }
}

impl Session {
    pub(crate) fn user(&self) -> Result<&Arc<User>, Reply> {
        self.user.as_ref().ok_or_else(|| Reply::error("NOAUTH Authentication required."))
    }

    /// Looks up a request's command, and checks that the connection may run it on the request's keys.
    pub(crate) fn admit(&self, context: Context, words: &[Bytes]) -> Result<&'static Command, Reply> {
        let command = Command::of(words)?;
        // The bulk lane and its budget do not cover the work and the replies of the other commands.
        if words.len() > ARGUMENTS_MAX && !matches!(command.kind, Kind::Data(_) | Kind::Eval { .. }) {
            return Err(too_many_words(command));
        }
        if !matches!(command.kind, Kind::Alone(Alone::Auth | Alone::Hello) | Kind::Quit | Kind::Reset) {
            let user = self.user()?;
            // `EXEC` checks no key again, so a queued command is checked in the database in which it will run.
            let database = self.multi().and_then(|multi| multi.database).unwrap_or(context.database);
            let context = Context { database, ..context };
            command.check_keys(words, |key| user.check_key(context, key))?;
            if uses_database(command) {
                context.check_database(database)?;
            }
        }
        Ok(command)
    }

    /// The database that `SELECT` with this argument chooses.
    pub(crate) fn selection(&self, word: &[u8]) -> Result<Database, Reply> {
        let is_cluster = self.port == Port::Cluster;
        Context { is_cluster, databases: self.databases(), ..Context::default() }.parse_selection(word)
    }

    pub(crate) fn check_flush(&self, command: &Command) -> Result<(), Reply> {
        let user = self.user()?;
        user.check_right(user.may_flush(), command.name)
    }

    /// Parses `FLUSHDB` or `FLUSHALL` in a transaction.
    pub(crate) fn flush(&self, context: Context, command: &Command, words: &[Bytes]) -> Result<Step, Reply> {
        self.check_flush(command)?;
        let op = Op::flush(words, context, &self.user()?.prefixes)?;
        self.record_flush(command.name);
        Ok(Step::Op(op))
    }

    pub(crate) fn listing(&self, command: &Command, words: &[Bytes]) -> Result<Listing, Reply> {
        let user = self.user()?;
        user.check_right(user.rights.read, command.name)?;
        Ok(Listing { words: words.to_vec(), database: self.database, prefixes: user.prefixes.clone() })
    }
}

/// Parses a command, and checks that the user may run it.
#[inline]
pub(crate) fn parse_step(
    user: &User,
    definition: &'static Definition,
    words: &[Bytes],
    context: Context,
) -> Result<Step, Reply> {
    let op = Op::parse(definition, words, context)?;
    check_op(user, definition, &op).map(|()| Step::Op(op))
}

#[inline]
pub(crate) fn check_op(user: &User, definition: &Definition, op: &Op) -> Result<(), Reply> {
    op.channel().map_or(Ok(()), |channel| channel.check(&user.name, user))?;
    user.check_right(
        (user.rights.write || !op.writes()) && (user.rights.read || !op.reads()),
        definition.name,
    )
}

/// A command's definition, unless its own gateway must parse it: to count a message's receivers, or to let it block.
pub(crate) fn deferrable(command: &Command) -> Option<&'static Definition> {
    let Kind::Data(definition) = command.kind else { return None };
    let may_block = matches!(
        definition.name,
        "blpop"
            | "brpop"
            | "blmpop"
            | "blmove"
            | "brpoplpush"
            | "bzpopmin"
            | "bzpopmax"
            | "bzmpop"
            | "xread"
            | "xreadgroup"
    );
    (!may_block && !command.publishes()).then_some(definition)
}

/// Defers the [`deferrable`] commands. The unit has the steps of the others, which may change the context: `contexts` has
/// the first one, and the one after each such step.
pub(crate) fn defer(
    user: Arc<User>,
    commands: Vec<(&'static Command, Vec<Bytes>)>,
    contexts: Vec<Context>,
) -> Deferred {
    Deferred(Box::new(move |parsed| {
        let mut steps = Vec::with_capacity(commands.len());
        let is_alone = commands.len() == 1;
        let mut parsed = parsed.into_iter();
        let mut context = 0;
        for (command, words) in commands {
            match deferrable(command).map(|it| parse_step(&user, it, &words, contexts[context])) {
                Some(Err(Reply::Refused(error))) => {
                    return Err(if is_alone { error } else { error.of_whole_unit() });
                }
                Some(step) => steps.push(step.unwrap_or_else(Step::Reply)),
                None => {
                    steps.extend(parsed.next());
                    context += 1;
                }
            }
        }
        Ok(steps)
    }))
}
