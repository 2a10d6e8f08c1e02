//! The cluster's status, settings and events.

use haystack_status::json::to_value;
use haystack_status::{judge, show};
use haystack_wire::message::actions::Action;

use super::{Found, OMITTED};
use crate::commands::{config, events, status};
use crate::context::Context;

/// The output of `status --verbose`, and its JSON, which has each node's counters.
pub(super) fn status(context: &Context) -> Found {
    let view = status::ask(context).map_err(|failure| failure.message)?.without_private();
    let report = judge(&view);
    Ok(format!("{}\n\n{:#}", show::text(&view, &report, true), to_value(&show::json(&view, &report))))
}

/// The output of `config get`. No cluster setting is text.
pub(super) fn settings(context: &Context) -> Found {
    config::read(context).map(|records| records.to_text()).map_err(|failure| failure.message)
}

/// The output of `events`. Of an administrator's action only the command's name remains: its arguments name users and keys.
pub(super) fn events(context: &Context) -> Found {
    let only_command = |Action { actor: _, addr, description }| Action {
        actor: OMITTED.to_owned(),
        addr,
        description: format!("{} {OMITTED}", description.split(' ').next().unwrap_or_default()),
    };
    events::retained(context, only_command).map_err(|failure| failure.message)
}
