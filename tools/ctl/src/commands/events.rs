//! `events`: what happened in the cluster, as one daemon saw it.

mod follow;

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use haystack_client::{AdminTarget, Connection, Error, NodeId, Status};
use haystack_status::events::{self as show, time};
use haystack_wire::message::actions::{Action, ActionRecord};
use haystack_wire::message::admin::EventRecord;

use crate::cli::Events;
use crate::clock::{now, wall};
use crate::context::{Context, say, say_contact};
use crate::failure::{Exit, Failure};
use crate::output;
use crate::signals::on_interrupt;
use follow::{Follower, Source, Update};

/// The polling interval of `--follow`, short enough to feel immediate.
const PERIOD: Duration = Duration::from_millis(200);
/// The timeout of each request with `--follow`: many round trips.
const TIMEOUT: Duration = Duration::from_secs(1);

/// Prints the event log and, with `--follow`, keeps printing new events.
///
/// # Errors
/// If no daemon answers at the start, or standard output cannot be written.
pub(crate) fn events(asked: &Events, context: &Context) -> Result<Exit, Failure> {
    let stop = on_interrupt()?;
    context.check_daemon()?;
    let mut source = Live { connection: context.open_for_status()?, start: now() };
    source.connection.set_timeout(context.timeout);
    let mut follower = Follower::new(asked.from);
    let mut has_contact = true;
    loop {
        let polled = follower.poll(&mut source);
        if follower.is_lost() && polled.is_err() && std::mem::take(&mut has_contact) {
            say_contact(false);
        }
        has_contact |= !follower.is_lost();
        match polled {
            Ok(told) => told.iter().try_for_each(|told| tell(told, &follower, context))?,
            Err(error) if !follower.is_lost() => return Err(context.failure(&error, false)),
            // The loss of the daemon has already been reported. Keep polling until one answers.
            Err(_) => {}
        }
        if !asked.follow || stop.load(Ordering::Relaxed) || !output::is_read_for(PERIOD) {
            return Ok(Exit::Done);
        }
        source.connection.set_timeout(context.timeout.min(TIMEOUT));
    }
}

/// The events that the first reachable daemon retains, as text, with each action as `edit` returns it.
///
/// # Errors
/// If no daemon answers.
pub(super) fn retained(context: &Context, edit: fn(Action) -> Action) -> Result<String, Failure> {
    context.check_daemon()?;
    let mut source = Live { connection: context.open_for_status()?, start: now() };
    source.connection.set_timeout(context.timeout);
    let mut follower = Follower::new(0);
    let updates = follower.poll(&mut source).map_err(|error| context.failure(&error, false))?;
    let line = |update| match update {
        Update::Event { record, .. } => {
            let reason = follower.reasons().of(&record.event);
            show::text(&record, reason, &time(wall(), record.age_ms), follower.names())
        }
        Update::Action { mut record, .. } => {
            record.action = edit(record.action);
            show::action_text(&record, &time(wall(), record.age_ms))
        }
        other => notice(&other),
    };
    Ok(Vec::from_iter(updates.into_iter().map(line)).join("\n"))
}

fn tell(told: &Update, follower: &Follower, context: &Context) -> Result<(), Failure> {
    match told {
        Update::Event { seen_by, record } => {
            let time = time(wall(), record.age_ms);
            let reason = follower.reasons().of(&record.event);
            let json = show::json(record, reason, &time, seen_by, follower.names());
            context.print(&show::text(record, reason, &time, follower.names()), &json)
        }
        Update::Action { seen_by, record } => {
            let time = time(wall(), record.age_ms);
            let json = show::action_json(record, &time, seen_by);
            context.print(&show::action_text(record, &time), &json)
        }
        other => {
            say(&notice(other));
            Ok(())
        }
    }
}

/// The notice on standard error for an update other than an event.
fn notice(told: &Update) -> String {
    match told {
        Update::Event { seen_by, record } => format!("{seen_by}: event {}", record.number),
        Update::Action { seen_by, record } => format!("{seen_by}: action {}", record.number),
        Update::Forgotten(1) => "1 event was discarded before it could be read".to_owned(),
        Update::Forgotten(count) => format!("{count} events were discarded before they could be read"),
        Update::Lost(name) => format!("{name} stopped responding; trying another node"),
        Update::Follows { name, instead: false } => format!("events seen by {name}:"),
        Update::Follows { name, instead: true } => {
            format!("continuing with events seen by {name}, which has its own numbering:")
        }
    }
}

/// The event source for a real cluster.
struct Live {
    connection: Connection,
    start: Instant,
}

impl Source for Live {
    fn status(&mut self) -> Result<Status, Error> {
        self.connection.status()
    }

    fn status_of(&mut self, node: NodeId) -> Result<Status, Error> {
        self.connection.status_of(AdminTarget::Node(node))
    }

    fn events(&mut self, node: NodeId, from: u64) -> Result<Vec<EventRecord>, Error> {
        self.connection.events_of(AdminTarget::Node(node), from)
    }

    fn actions(&mut self, node: NodeId, from: u64) -> Vec<ActionRecord> {
        self.connection.read_actions(node, from).unwrap_or_default()
    }

    fn elapsed(&self) -> Duration {
        now().saturating_duration_since(self.start)
    }
}

#[cfg(test)]
mod tests;
