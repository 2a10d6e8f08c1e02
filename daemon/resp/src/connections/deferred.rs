//! Parses commands on keys. The bulk lane does this for large requests, since it would delay other connections.

use std::sync::Arc;

use bytes::Bytes;

use super::users::User;
use crate::commands::context::Context;
use crate::commands::family::Definition;
use crate::commands::op::Op;
use crate::commands::table::{Command, Kind};
use crate::execution::unit::{Deferred, Step};
use crate::protocol::reply::Reply;

/// Parses a command, and checks that the user may run it.
#[inline]
pub(super) fn parse(
    user: &User,
    definition: &'static Definition,
    words: &[Bytes],
    context: Context,
) -> Result<Step, Reply> {
    let op = Op::parse(definition, words, context)?;
    check_op(user, definition, &op).map(|()| Step::Op(op))
}

#[inline]
pub(super) fn check_op(user: &User, definition: &Definition, op: &Op) -> Result<(), Reply> {
    op.channel().map_or(Ok(()), |channel| channel.check(&user.name, &user.prefixes))?;
    user.check_right(
        (user.rights.write || !op.writes()) && (user.rights.read || !op.reads()),
        definition.name,
    )
}

/// A command's definition, unless its own gateway must parse it: to count a message's receivers, or to let it block.
pub(super) fn deferrable(command: &Command) -> Option<&'static Definition> {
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
pub(super) fn defer(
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
            match deferrable(command).map(|it| parse(&user, it, &words, contexts[context])) {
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
