//! `watch`: prints changes until it is interrupted. It prints the existing keys first, or else a token from which to continue.

use std::io::{self, ErrorKind, Write as _};
use std::os::unix::ffi::OsStrExt as _;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use haystack_client::{ClientError, Event, EventKind, ResumeToken, Update, WatchOptions};
use haystack_copy::lines::{self, Record};
use haystack_status::json;
use haystack_wire::internal::is_listed;
use schemars::JsonSchema;
use serde::Serialize;

use crate::cli::Watch;
use crate::context::{Context, say, say_contact};
use crate::failure::{Exit, Failure};
use crate::output;
use crate::signals::stop_after_report;

/// How long to wait for a change before checking for Ctrl-C or a closed output pipe.
const PERIOD: Duration = Duration::from_millis(100);

/// Prints the changes of a key or prefix.
///
/// # Errors
/// If the watch cannot be established or has missed changes, or standard output cannot be written.
pub(crate) fn watch(asked: &Watch, context: &Context) -> Result<Exit, Failure> {
    let (mut options, what) = match (&asked.prefix, asked.key.as_deref().unwrap_or_default()) {
        (Some(prefix), _) => (
            WatchOptions::prefix(asked.db.key(prefix)),
            format!("prefix {}", output::quoted(prefix.as_bytes())),
        ),
        (None, key) => {
            (WatchOptions::key(asked.db.key(key)), format!("key {}", output::quoted(key.as_bytes())))
        }
    };
    if let Some(text) = &asked.resume {
        options = options
            .resume(text.trim().parse().map_err(|error| Failure::usage(format!("--resume: {error}")))?);
    }
    let printer = Printer { asked, is_json: context.json };
    if asked.initial {
        follow_from_state(options, &printer, context)
    } else {
        follow_changes(options, &what, &printer, context)
    }
}

fn follow_changes(
    options: WatchOptions,
    what: &str,
    printer: &Printer<'_>,
    context: &Context,
) -> Result<Exit, Failure> {
    let failed = |error| match error {
        ClientError::HistoryLost => Failure::new(
            Exit::Refused,
            "changes were missed: the watch fell too far behind, its token is too old, or a partition was recovered. \
             Start a new watch with --initial, and without --resume",
        ),
        error => context.client_failure(&error, false),
    };
    let mut watch = context.client()?.watch_with(options.with_collections()).map_err(failed)?;
    let stop = stop_after_report()?;
    let mut had_contact = true;
    // Advance the token only after an event is printed, so that resuming from it skips no event.
    let mut token = watch.resume_token();
    say(&format!("watching {what}; resume token: {token}"));
    let ended = loop {
        if stop.load(Ordering::Relaxed) {
            break Ok(Exit::Done);
        }
        report_contact(&mut had_contact, watch.has_contact());
        let event = match watch.next_timeout(PERIOD) {
            Ok(None) if has_lost_reader(&stop) => return Ok(Exit::Done),
            Ok(event) => event,
            Err(error @ ClientError::HistoryLost) => return Err(failed(error)),
            Err(error) => break Err(failed(error)),
        };
        let next = watch.resume_token();
        match event.map_or(Ok(()), |event| print(&printer.change(&event, Some(&next)))) {
            Ok(()) => token = next,
            Err(error) if error.kind() == ErrorKind::BrokenPipe => return Ok(Exit::Done),
            Err(error) => break Err(output::cannot_write(&error)),
        }
    };
    say(&format!("stopped watching; resume token: {token}"));
    ended
}

fn follow_from_state(
    options: WatchOptions,
    printer: &Printer<'_>,
    context: &Context,
) -> Result<Exit, Failure> {
    let failed = |error| context.client_failure(&error, false);
    let mut watch = context.client()?.watch_initial(options).map_err(failed)?;
    let stop = stop_after_report()?;
    let mut had_contact = true;
    while !stop.load(Ordering::Relaxed) {
        report_contact(&mut had_contact, watch.has_contact());
        let text = match watch.next_timeout(PERIOD).map_err(failed)? {
            Some(Update::Changes(events)) => events.iter().flat_map(|it| printer.change(it, None)).collect(),
            Some(Update::Synced) => printer.word("synced"),
            Some(Update::Reset) => printer.word("reset"),
            None if has_lost_reader(&stop) => break,
            _ => continue,
        };
        match print(&text) {
            Ok(()) => {}
            Err(error) if error.kind() == ErrorKind::BrokenPipe => break,
            Err(error) => return Err(output::cannot_write(&error)),
        }
    }
    Ok(Exit::Done)
}

fn report_contact(had_contact: &mut bool, has_contact: bool) {
    if std::mem::replace(had_contact, has_contact) != has_contact {
        say_contact(has_contact);
    }
}

/// Whether the output pipe was closed, other than by the signal that also stops this command.
fn has_lost_reader(stop: &AtomicBool) -> bool {
    !output::is_read_for(Duration::ZERO) && !stop.load(Ordering::Relaxed)
}

fn print(text: &[u8]) -> io::Result<()> {
    let mut out = io::stdout().lock();
    out.write_all(text).and_then(|()| out.flush())
}

#[derive(Default, Serialize, JsonSchema)]
struct Subject {
    /// The key. `synced` and `reset` have none.
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<json::Bytes>,
    /// Only for the `put` of a collection: its type.
    #[serde(skip_serializing_if = "Option::is_none")]
    r#type: Option<&'static str>,
}

#[derive(Default, Serialize, JsonSchema)]
pub(super) struct WatchJson {
    #[serde(flatten)]
    subject: Subject,
    /// `put`, `delete` or `expire`. With `--initial`, also `synced` or `reset`.
    event: &'static str,
    /// The version of the change.
    #[serde(skip_serializing_if = "Option::is_none")]
    version: Option<String>,
    /// Only without `--initial`: the token with which `--resume` continues after this change.
    #[serde(skip_serializing_if = "Option::is_none")]
    resume_token: Option<String>,
    /// Only for `put`: the new value, which is empty for a collection.
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<json::Bytes>,
}

/// Formats the lines of a watch.
struct Printer<'a> {
    asked: &'a Watch,
    is_json: bool,
}

impl Printer<'_> {
    fn word(&self, event: &'static str) -> Vec<u8> {
        let json = || json::to_value(&WatchJson { event, ..WatchJson::default() });
        if self.is_json { format!("{}\n", json()) } else { format!("{event}\n") }.into_bytes()
    }

    /// The line of a change. It is empty for an internal key.
    fn change(&self, event: &Event, token: Option<&ResumeToken>) -> Vec<u8> {
        let Watch { db, prefix, key, .. } = self.asked;
        if !is_listed(&db.key(prefix.as_deref().or(key.as_deref()).unwrap_or_default()), &event.key) {
            return Vec::new();
        }
        let key: Bytes = db.name(&event.key);
        let name = match event.kind {
            EventKind::Put(_) => "put",
            EventKind::Expired => "expire",
            _ => "delete",
        };
        let subject = || Subject {
            key: Some(json::Bytes::new(&key)),
            r#type: event.collection.map(|kind| kind.name()),
        };
        if self.is_json {
            let change = WatchJson {
                subject: subject(),
                event: name,
                version: Some(event.version.to_string()),
                resume_token: token.map(ResumeToken::to_string),
                value: event.value().map(|value| json::Bytes::new(value)),
            };
            format!("{}\n", json::to_value(&change)).into_bytes()
        } else if event.collection.is_some() {
            format!("{name}\t{}\n", json::to_value(&subject())).into_bytes()
        } else {
            let mut line = format!("{name}\t").into_bytes();
            match event.value().cloned() {
                Some(value) => lines::write(&Record::string(key, value), &mut line),
                None => lines::write_key(&key, &mut line),
            }
            line
        }
    }
}
