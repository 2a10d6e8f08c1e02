//! `watch`: prints changes until it is interrupted, and a token from which to continue.

use std::io::{self, ErrorKind, Write as _};
use std::os::unix::ffi::OsStrExt as _;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use haystack_client::{ClientError, Event, EventKind, ResumeToken, WatchOptions};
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
    let failed = |error| match error {
        ClientError::HistoryLost => Failure::new(
            Exit::Refused,
            "changes were missed: the watch fell too far behind, its token is too old, or a partition was recovered. \
             Start a new watch without --resume, then read the keys again with `get` or `dump --prefix`",
        ),
        error => context.client_failure(&error, false),
    };
    let mut watch = context.client()?.watch_with(options.with_collections()).map_err(failed)?;
    let stop = stop_after_report()?;
    let scope = asked.db.key(asked.prefix.as_deref().or(asked.key.as_deref()).unwrap_or_default());
    let mut has_contact = true;
    // Advance the token only after an event is printed, so that resuming from it skips no event.
    let mut token = watch.resume_token();
    say(&format!("watching {what}; resume token: {token}"));
    let ended = loop {
        if stop.load(Ordering::Relaxed) {
            break Ok(Exit::Done);
        }
        if watch.has_contact() != has_contact {
            has_contact = !has_contact;
            say_contact(has_contact);
        }
        let event = match watch.next_timeout(PERIOD) {
            Ok(None) if !output::is_read_for(Duration::ZERO) && !stop.load(Ordering::Relaxed) => {
                return Ok(Exit::Done);
            }
            Ok(event) => event.filter(|event| is_listed(&scope, &event.key)),
            Err(error @ ClientError::HistoryLost) => return Err(failed(error)),
            Err(error) => break Err(failed(error)),
        };
        let next = watch.resume_token();
        match event.map_or(Ok(()), |event| print(&event, asked.db.name(&event.key), &next, context.json)) {
            Ok(()) => token = next,
            Err(error) if error.kind() == ErrorKind::BrokenPipe => return Ok(Exit::Done),
            Err(error) => break Err(output::cannot_write(&error)),
        }
    };
    say(&format!("stopped watching; resume token: {token}"));
    ended
}

#[derive(Serialize, JsonSchema)]
struct Subject {
    /// The key.
    key: json::Bytes,
    /// Only for the `put` of a collection: its type.
    #[serde(skip_serializing_if = "Option::is_none")]
    r#type: Option<&'static str>,
}

#[derive(Serialize, JsonSchema)]
pub(super) struct WatchJson {
    #[serde(flatten)]
    subject: Subject,
    /// `put`, `delete` or `expire`.
    event: &'static str,
    /// The version of the change.
    version: String,
    /// The token with which `--resume` continues after this change.
    resume_token: String,
    /// Only for `put`: the new value, which is empty for a collection.
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<json::Bytes>,
}

fn print(event: &Event, key: Bytes, token: &ResumeToken, json: bool) -> io::Result<()> {
    let name = match event.kind {
        EventKind::Put(_) => "put",
        EventKind::Expired => "expire",
        _ => "delete",
    };
    let subject =
        || Subject { key: json::Bytes::new(&key), r#type: event.collection.map(|kind| kind.name()) };
    let line = if json {
        let change = WatchJson {
            subject: subject(),
            event: name,
            version: event.version.to_string(),
            resume_token: token.to_string(),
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
    };
    let mut out = io::stdout().lock();
    out.write_all(&line).and_then(|()| out.flush())
}
