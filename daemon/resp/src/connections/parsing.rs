//! Turns the words of a request into a command that the session's user may run.

use std::sync::Arc;

use bytes::Bytes;

use super::deferred;
use super::loads::Loads;
use super::session::Session;
use super::shared::{Port, Shared};
use super::users::User;
use crate::commands::context::Context;
use crate::commands::op::Op;
use crate::commands::table::{Alone, Command, Kind};
use crate::commands::view::Listing;
use crate::execution::unit::Step;
use crate::limits::ARGUMENTS_MAX;
use crate::protocol::limit::Limit;
use crate::protocol::reply::Reply;

#[cold]
fn too_many_words(command: &Command) -> Reply {
    Limit::RequestSize.error(format!(
        "ERR the request is too large: the maximum for '{}' is {ARGUMENTS_MAX} arguments; split it",
        command.name
    ))
}

impl Session {
    #[inline]
    pub(super) fn context(&self, shared: &Shared) -> Context {
        let may_write = self.user.as_ref().is_some_and(|user| user.rights.write);
        Context { may_write, is_cluster: matches!(self.port, Port::Cluster), ..shared.context(self.database) }
    }

    pub(super) fn user(&self) -> Result<&Arc<User>, Reply> {
        self.user.as_ref().ok_or_else(|| Reply::error("NOAUTH Authentication required."))
    }

    /// Looks up a request's command, and checks that the connection may run it on the request's keys.
    pub(super) fn admit(&self, shared: &Shared, words: &[Bytes]) -> Result<&'static Command, Reply> {
        let command = Command::of(words)?;
        // The bulk lane and its budget do not cover the work and the replies of the other commands.
        if words.len() > ARGUMENTS_MAX && !matches!(command.kind, Kind::Data(_) | Kind::Eval { .. }) {
            return Err(too_many_words(command));
        }
        if !matches!(command.kind, Kind::Alone(Alone::Auth | Alone::Hello) | Kind::Quit | Kind::Reset) {
            let user = self.user()?;
            command.check_keys(words, |key| user.check_key(self.context(shared), key))?;
        }
        Ok(command)
    }

    /// Parses a command on keys, or a script call.
    pub(super) fn step(
        &self,
        shared: &mut Shared,
        command: &Command,
        words: &[Bytes],
    ) -> Result<Step, Reply> {
        let Kind::Data(definition) = command.kind else {
            return self.eval(shared, command, words, &mut Loads::default(), 0);
        };
        deferred::parse(self.user()?, definition, words, self.context(shared))
    }

    pub(super) fn check_flush(&self, command: &Command) -> Result<(), Reply> {
        let user = self.user()?;
        user.check_right(user.rights.admin && user.rights.write, command.name)
    }

    /// Parses `FLUSHDB` or `FLUSHALL` in a transaction.
    pub(super) fn flush(&self, shared: &Shared, command: &Command, words: &[Bytes]) -> Result<Step, Reply> {
        self.check_flush(command)?;
        let op = Op::flush(words, self.context(shared), &self.user()?.prefixes)?;
        self.record_flush(shared, command.name);
        Ok(Step::Op(op))
    }

    pub(super) fn listing(&self, command: &Command, words: &[Bytes]) -> Result<Listing, Reply> {
        let user = self.user()?;
        user.check_right(user.rights.read, command.name)?;
        Ok(Listing { words: words.to_vec(), database: self.database, prefixes: user.prefixes.clone() })
    }
}
