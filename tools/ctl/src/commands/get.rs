//! `get`: reads one key.

use std::io::{self, Write as _};
use std::os::unix::ffi::OsStrExt as _;
use std::time::Duration;

use bytes::Bytes;
use haystack_client::{Connection, StaleRead, Version, Versioned};
use haystack_copy::lines::{TypedSchema, fits_plain};
use haystack_copy::reader::{self, ReadError};
use haystack_elements::{Typed, elements_of};
use haystack_status::json;
use haystack_wire::database::Database;
use haystack_wire::layout::part::Part;
use schemars::JsonSchema;
use serde::Serialize;

use crate::cli::Get;
use crate::context::{Context, say};
use crate::failure::{Exit, Failure};
use crate::output;

/// How long a stale read waits for a leader to say whether an empty value stands for a collection.
const STALE_TYPE_WAIT: Duration = Duration::from_secs(1);

/// Prints what is stored under a key.
///
/// # Errors
/// If no replica that can serve the read answers.
pub(crate) fn get(asked: &Get, context: &Context) -> Result<Exit, Failure> {
    let key = asked.key.as_bytes();
    let stored = asked.db.key(&asked.key);
    let mut connection = context.open()?;
    let (mut found, stale) = if asked.stale {
        let read = connection.get_stale(&stored).map_err(|error| context.failure(&error, false))?;
        (read.found.clone(), Some(read))
    } else {
        (connection.get(&stored).map_err(|error| context.failure(&error, false))?, None)
    };
    let is_empty = found.as_ref().is_some_and(|found| found.value.is_empty());
    if is_empty && (!asked.stale || is_collection_now(&mut connection, &stored, context)) {
        let mut string = None;
        let mut is_collection = false;
        let mut length = 0;
        let read = reader::read(&mut connection, &[stored], &mut |record, version| {
            string = Some(Versioned { value: record.value, version });
            is_collection = record.part.is_some();
            record.part.map_or(Ok(()), |part| print_part(key, &part, version, context.json, &mut length))
        });
        match read {
            Ok(()) if is_collection => return Ok(Exit::Done),
            Ok(()) => found = string,
            Err(ReadError::Output(error)) if error.kind() == io::ErrorKind::BrokenPipe => {
                return Ok(Exit::Done);
            }
            Err(error) => return Err(error.failure(context)),
        }
    }
    if context.json {
        output::json(&shape(key, found.as_ref(), stale.as_ref()))?;
    } else {
        if let Some(read) = &stale {
            say(&age(read));
        }
        match &found {
            Some(found) => output::value(&found.value)?,
            None => say(&format!("there is no key {}", output::quoted(key))),
        }
    }
    Ok(if found.is_some() { Exit::Done } else { Exit::No })
}

/// Whether the leader says that the key holds a collection. A stale read must also work without a leader.
fn is_collection_now(connection: &mut Connection, key: &Bytes, context: &Context) -> bool {
    connection.set_timeout(context.timeout.min(STALE_TYPE_WAIT));
    let kind = reader::type_of(connection, key);
    connection.set_timeout(context.timeout);
    kind.inspect_err(|_| say("warning: without a leader, a collection cannot be told from an empty value"))
        .is_ok_and(|kind| kind.is_some())
}

/// `length` counts the elements that were printed.
fn print_part(key: &[u8], part: &Part, version: Version, json: bool, length: &mut u64) -> io::Result<()> {
    let mut text = Vec::new();
    if json {
        let typed = Typed::new(Database::default(), Some(part));
        let object =
            GetJson { found: true, version: Some(version.to_string()), typed, ..shape(key, None, None) };
        return writeln!(io::stdout(), "{}", json::to_value(&object));
    }
    for element in elements_of(part) {
        *length += 1;
        let words = element.words();
        let resembles_json = [&b"\""[..], b"[", b"{\"b64\""].iter().any(|start| words[0].starts_with(start));
        let is_plain = !resembles_json && words.iter().all(|word| fits_plain(word));
        text.extend(if is_plain { words.join(&b'\t') } else { element.to_json().to_string().into_bytes() });
        text.push(b'\n');
    }
    io::stdout().write_all(&text)?;
    if part.is_last {
        say(&format!(
            "{} is a {} of {}",
            output::quoted(key),
            part.kind.name(),
            output::count(*length, "element")
        ));
    }
    Ok(())
}

fn age(read: &StaleRead) -> String {
    let from = if read.view.is_some() { "a replica" } else { "the leader" };
    format!("read from {from} as of {} ms ago, at position {}", read.age_ms, read.at)
}

#[derive(Serialize, JsonSchema)]
pub(super) struct GetJson {
    /// The key.
    key: json::Bytes,
    /// Whether the key exists.
    found: bool,
    /// The value of an existing string.
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<json::Bytes>,
    /// The version of an existing key.
    #[serde(skip_serializing_if = "Option::is_none")]
    version: Option<String>,
    #[serde(flatten)]
    #[schemars(with = "TypedSchema")]
    typed: Typed,
    /// Only with `--stale`, for a string: how old the answer may be.
    #[serde(skip_serializing_if = "Option::is_none")]
    stale: Option<Staleness>,
}

#[derive(Serialize, JsonSchema)]
struct Staleness {
    /// The time since the replica heard from a leader.
    age_ms: u64,
    /// Its position in the log.
    at: u64,
    /// Its view, or null if the leader answered.
    view: Option<u32>,
}

fn shape(key: &[u8], found: Option<&Versioned>, stale: Option<&StaleRead>) -> GetJson {
    GetJson {
        key: json::Bytes::new(key),
        found: found.is_some(),
        value: found.map(|found| json::Bytes::new(&found.value)),
        version: found.map(|found| found.version.to_string()),
        typed: Typed::default(),
        stale: stale.map(|it| Staleness { age_ms: it.age_ms, at: it.at.0, view: it.view.map(|view| view.0) }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use haystack_client::{GroupId, LogIndex, Version};
    use serde_json::json;

    fn versioned(value: &'static [u8]) -> Versioned {
        let version = Version { group: GroupId(3), index: LogIndex(17) };
        Versioned { value: value.into(), version }
    }

    #[test]
    fn get_json_has_the_documented_shape() {
        let found = versioned(b"v");
        let text = json::to_value(&shape(b"k", Some(&found), None));
        assert_eq!(text, json!({ "key": "k", "found": true, "value": "v", "version": "3.17" }));
        assert_eq!(json::to_value(&shape(b"k", None, None)), json!({ "key": "k", "found": false }));
        let found = versioned(b"\xff");
        let bytes = json::to_value(&shape(b"\x80", Some(&found), None));
        assert_eq!(
            bytes,
            json!({ "key_b64": "gA==", "found": true, "value_b64": "/w==", "version": "3.17" })
        );
    }

    #[test]
    fn a_stale_read_says_how_old_it_is() {
        let read = StaleRead { view: None, at: LogIndex(5), age_ms: 0, found: None };
        let text = json::to_value(&shape(b"k", None, Some(&read)));
        assert_eq!(text["stale"], json!({ "age_ms": 0, "at": 5, "view": null }));
        assert!(age(&read).contains("the leader"));
    }
}
