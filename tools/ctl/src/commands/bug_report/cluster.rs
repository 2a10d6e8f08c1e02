//! The cluster's status, settings and events.

use haystack_status::json::to_value;
use haystack_status::{judge, show};
use haystack_wire::message::actions::Action;
use haystack_wire::message::details::Details;
use haystack_wire::message::ledger::{FailedRun, HostReport, Ledger};

use super::{Found, OMITTED};
use crate::commands::{config, events, status};
use crate::context::Context;

/// The output of `status --groups`, and its JSON, which has each node's counters.
pub(super) fn status(context: &Context) -> Found {
    let mut view = status::ask(context).map_err(|failure| failure.message)?;
    view.details.values_mut().for_each(omit_private);
    let report = judge(&view);
    Ok(format!("{}\n\n{:#}", show::text(&view, &report, true), to_value(&show::json(&view, &report))))
}

/// The output of `config get`. No cluster setting is text.
pub(super) fn settings(context: &Context) -> Found {
    config::read(context).map(|records| records.to_text()).map_err(|failure| failure.message)
}

/// Removes the prefixes of caches, and the errors of backups, which may quote `backup.conf` or the program that copies them.
///
/// The patterns name every field that is kept, so a new field does not compile until it is listed here.
fn omit_private(details: &mut Details) {
    let Details {
        nodes: _,
        sentinel_primary: _,
        other_keys: _,
        settings: _,
        backups: _,
        ledger,
        caches,
        preferred_zones: _,
    } = details;
    let Ledger { hosts, records: _, failure, has_had_copy: _ } = ledger;
    let problems = hosts.iter_mut().map(|HostReport { host: _, schedule: _, has_copy: _, problem }| problem);
    let messages = failure.iter_mut().map(|FailedRun { at_ms: _, host: _, message }| message);
    problems.chain(messages).filter(|text| !text.is_empty()).for_each(|text| OMITTED.clone_into(text));
    let prefixes =
        caches.iter_mut().flat_map(|usage| &mut usage.rules).map(|usage| &mut usage.rule.scope.prefix);
    prefixes.filter(|prefix| !prefix.is_empty()).for_each(|prefix| *prefix = OMITTED.into());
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
