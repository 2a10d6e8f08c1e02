//! Recent entries of the journal.
//!
//! A daemon's log record is a fixed message with fields. The report has the message, numbers, and the text of listed fields.
//! Any other output may quote a config file or data, so only its time and any error of the operating system are kept.

use std::time::{Duration, UNIX_EPOCH};

use haystack_status::events::time;
use serde_json::{Map, Value};

use super::{Found, OMITTED, output_of};

/// The fields whose text the report may have. They hold addresses, paths, names of nodes, and the daemon's own words.
const SHOWN_FIELDS: &str = "addr advertise cause client cluster cluster_addr command component concern coordinator dir \
    evidence founders from hint host id keys leader level limit master_names name new_id node old_id original path peer \
    peer_id primary purpose reason remedy replica replicas sentinel_addr signal state state_dir stored_name target to ts \
    primary_key accepted_keys version waits_for warning what why";
/// The most entries of each kind.
const LINES: &str = "--lines=2000";

type Entry = Map<String, Value>;

/// The log of this host's daemons.
pub(super) fn of_daemons() -> Found {
    read(&["--identifier=haystackd"], |entry| Some(daemon_output(entry)))
}

fn daemon_output(entry: &Entry) -> String {
    record(entry)
        .unwrap_or_else(|| redacted(entry.get("MESSAGE").and_then(Value::as_str).unwrap_or_default()))
}

/// The starts, exits and failures of the package's units. Those have an ID, unlike messages that quote a unit's file.
pub(super) fn of_systemd() -> Found {
    read(&["--identifier=systemd", "--unit=haystack*"], |entry| {
        entry.get("MESSAGE_ID").and(entry.get("MESSAGE")?.as_str()).map(str::to_owned)
    })
}

fn read(filters: &[&str], show: fn(&Entry) -> Option<String>) -> Found {
    let output = output_of("journalctl", &[&["--output=json", "--all", "--quiet", LINES], filters].concat())?;
    let line = |line| {
        let entry: Entry = serde_json::from_str(line).ok()?;
        let micros = entry.get("__REALTIME_TIMESTAMP")?.as_str()?.parse().ok()?;
        let priority = entry.get("PRIORITY").and_then(Value::as_str).unwrap_or("-");
        Some(format!(
            "{} <{priority}> {}\n",
            time(UNIX_EPOCH + Duration::from_micros(micros), 0),
            show(&entry)?
        ))
    };
    let text: String = output.lines().filter_map(line).collect();
    if text.is_empty() {
        Err("the journal has no such entries that this user may read".to_owned())
    } else {
        Ok(text)
    }
}

/// An entry as text, if it is a log record: with the journal's own fields, or as a line of `log_format = "json"`.
fn record(entry: &Entry) -> Option<String> {
    let text = entry.get("MESSAGE")?.as_str()?;
    let (message, fields) = if entry.contains_key("HAYSTACK_COMPONENT") {
        let own = |(name, value): (&String, &Value)| {
            Some((name.strip_prefix("HAYSTACK_")?.to_ascii_lowercase(), value.clone()))
        };
        let fields: Entry = entry.iter().filter_map(own).collect();
        // The text repeats the fields after the message.
        let end = fields.keys().filter_map(|name| text.find(&format!(", {name}: "))).min();
        (text[..end.unwrap_or(text.len())].to_owned(), fields)
    } else {
        let mut fields: Entry = serde_json::from_str(text).ok()?;
        (fields.remove("msg")?.as_str()?.to_owned(), fields)
    };
    // The message of a fatal error is not fixed.
    let message = if fields.contains_key("exit_code") { redacted(&message) } else { message };
    Some(fields.iter().fold(message, |text, (name, value)| format!("{text}, {name}: {}", field(name, value))))
}

fn field(name: &str, value: &Value) -> String {
    let text = match value {
        Value::String(text) => text,
        Value::Null | Value::Bool(_) | Value::Number(_) => return value.to_string(),
        Value::Array(_) | Value::Object(_) => return OMITTED.to_owned(),
    };
    let is_listed = SHOWN_FIELDS.split(' ').any(|shown| shown == name);
    if is_listed || text.parse::<u64>().is_ok() || text.parse::<bool>().is_ok() {
        return text.clone();
    }
    match text.lines().next() {
        // The first line has the place in the source, and the others may have data.
        Some(place) if name == "panic" => format!("{place} {OMITTED}"),
        _ => redacted(text),
    }
}

/// What the report may have of an arbitrary text.
fn redacted(text: &str) -> String {
    os_error(text).map_or_else(|| OMITTED.to_owned(), |error| format!("{error} {OMITTED}"))
}

/// The operating system's error that a text mentions.
fn os_error(text: &str) -> Option<String> {
    let (code, _) = text.split_once("(os error ")?.1.split_once(')')?;
    Some(std::io::Error::from_raw_os_error(code.parse().ok()?).to_string())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn shown(entry: &Value) -> Option<String> {
        record(entry.as_object().unwrap())
    }

    #[test]
    fn a_record_keeps_its_message_and_only_listed_fields() {
        let native = json!({
            "MESSAGE": "failed, twice, new: secret, peer: n2, group: 7", "HAYSTACK_COMPONENT": "node",
            "HAYSTACK_NEW": "secret", "HAYSTACK_PEER": "n2", "HAYSTACK_GROUP": "7", "_CMDLINE": "secret",
        });
        assert_eq!(
            shown(&native).unwrap(),
            "failed, twice, component: node, group: 7, new: (omitted), peer: n2"
        );
        let line = json!({ "msg": "failed", "error": "secret (os error 2)", "panic": "panicked at a.rs:1:2:\nsecret" });
        assert_eq!(
            shown(&json!({ "MESSAGE": line.to_string() })).unwrap(),
            "failed, error: No such file or directory (os error 2) (omitted), panic: panicked at a.rs:1:2: (omitted)"
        );
    }

    #[test]
    fn a_failed_start_keeps_the_error_of_the_operating_system() {
        let failure = "cannot read secret: secret (os error 2)";
        for message in [failure.to_owned(), json!({ "msg": failure, "exit_code": 69 }).to_string()] {
            let text = daemon_output(json!({ "MESSAGE": message }).as_object().unwrap());
            assert!(text.starts_with("No such file") && !text.contains("secret"), "{text}");
        }
    }

    #[test]
    fn fatal_errors_and_other_output_are_omitted() {
        let fatal = json!({ "msg": "line 3: secret", "exit_code": 78 });
        assert_eq!(shown(&json!({ "MESSAGE": fatal.to_string() })).unwrap(), "(omitted), exit_code: 78");
        assert_eq!(shown(&json!({ "MESSAGE": "haystackd: line 3: secret" })), None);
        assert_eq!(shown(&json!({ "MESSAGE": [115, 0], "HAYSTACK_COMPONENT": "node" })), None);
    }
}
