//! The JSON form of a transaction: see `docs/reference/cli.md`.

use std::io::Read;

use bytes::Bytes;
use haystack_copy::lines::{BadLine, LINE_LIMIT, field};
use haystack_input::near::did_you_mean;
use haystack_input::text;
use haystack_wire::message::data::{Action, Condition, Expiry, Op, TTL_MAX_MS, Test, Transaction};
use serde::{Deserialize, Deserializer};

use crate::cli::{ttl_ms, version};

/// The maximum input size in bytes. It fits the longest value with every byte escaped, plus the JSON syntax.
/// Unit tests have a lower limit, which they can reach quickly.
const INPUT_BYTES_MAX: usize = if cfg!(test) { 4 << 20 } else { LINE_LIMIT };
const OPERATIONS: [&str; 7] = ["get", "put", "delete", "incr", "ttl", "expire", "persist"];
const INCR_WITH_TTL: &str = r#"`incr` takes no `ttl`. To set one only when the counter is created, use `haystackctl incr KEY --ttl 60s`, or:
{"if": [{"key": "k", "absent": true}],
 "then": [{"op": "incr", "key": "k"}, {"op": "expire", "key": "k", "ttl": "60s"}],
 "else": [{"op": "incr", "key": "k"}]}"#;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Document {
    #[serde(default, alias = "if", alias = "compare")]
    conditions: Vec<ConditionFields>,
    #[serde(default, alias = "success")]
    then: Vec<OpFields>,
    #[serde(default, rename = "else", alias = "otherwise", alias = "failure")]
    otherwise: Vec<OpFields>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = r#"a condition such as {"key": "k", "value": "v"}"#)]
struct ConditionFields {
    key: Option<String>,
    key_b64: Option<String>,
    #[serde(default, deserialize_with = "not_null")]
    exists: Option<bool>,
    #[serde(default, deserialize_with = "not_null")]
    absent: Option<bool>,
    #[serde(default, deserialize_with = "not_null", alias = "equals")]
    value: Option<String>,
    #[serde(default, deserialize_with = "not_null")]
    value_b64: Option<String>,
    #[serde(default, deserialize_with = "not_null")]
    version: Option<String>,
    #[serde(default, deserialize_with = "not_null")]
    at_least: Option<i64>,
    #[serde(default, deserialize_with = "not_null")]
    at_most: Option<i64>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = r#"an operation such as {"op": "put", "key": "k", "value": "v"}"#)]
struct OpFields {
    op: String,
    key: Option<String>,
    key_b64: Option<String>,
    value: Option<String>,
    value_b64: Option<String>,
    #[serde(default, deserialize_with = "not_null")]
    by: Option<i64>,
    ttl: Option<String>,
    /// The time to live in milliseconds, as `--json` prints it.
    ttl_ms: Option<u64>,
}

/// Deserializes a field that may be omitted, but not `null`. A `null` from a faulty `jq` filter, for example, must not
/// silently remove a condition or select a default.
fn not_null<'de, D: Deserializer<'de>, T: Deserialize<'de>>(field: D) -> Result<Option<T>, D::Error> {
    T::deserialize(field).map(Some)
}

/// Reads one transaction, in UTF-8 or in UTF-16 with a byte order mark.
///
/// # Errors
/// If the input is unreadable or invalid. The message describes the problem and its position.
pub(super) fn read(input: impl Read) -> Result<Transaction, String> {
    let mut bytes = Vec::new();
    input.take(INPUT_BYTES_MAX as u64 + 1).read_to_end(&mut bytes).map_err(|error| error.to_string())?;
    if bytes.len() > INPUT_BYTES_MAX {
        return Err(format!("it exceeds {INPUT_BYTES_MAX} bytes; split the transaction"));
    }
    let text =
        &text::decode(&bytes).map_err(|problem| format!("{problem}, and use `value_b64` for binary data"))?;
    match text.trim_start().chars().next() {
        None => return Err("it is empty".to_owned()),
        Some('{') => {}
        Some(_) => return Err("it must be a JSON object with `conditions`, `then` and `else`".to_owned()),
    }
    let Document { conditions, then, otherwise } =
        serde_json::from_str(text).map_err(|error| explain(&error))?;
    if conditions.len() + then.len() + otherwise.len() == 0 {
        return Err("it has no conditions and no operations".to_owned());
    }
    Ok(Transaction {
        conditions: convert("condition", "", conditions, ConditionFields::conditions)?.concat(),
        then: convert("operation", " of `then`", then, OpFields::op)?,
        otherwise: convert("operation", " of `else`", otherwise, OpFields::op)?,
    })
}

/// Formats a JSON error: serde's message, which includes the position, followed by a remedy.
fn explain(error: &serde_json::Error) -> String {
    let message = error.to_string();
    let mut quoted = message.split('`').skip(1).step_by(2);
    let remedy = if message.starts_with("unknown field") {
        match quoted.next().unwrap_or_default() {
            name if OPERATIONS.contains(&name) && !message.contains("`then`") => {
                format!(r#". Write an operation as {{"op": "{name}", "key": ...}}"#)
            }
            name => did_you_mean(&name.to_lowercase(), quoted),
        }
    } else if message.starts_with("duplicate field") {
        ". Give it once, under one of its names".to_owned()
    } else if message.contains("expected a string") {
        r#". Keys, values, versions and durations need quotes, as in "5", "3.17" and "30s""#.to_owned()
    } else if message.contains("expected i64") {
        ". Use a whole number without quotes".to_owned()
    } else if message.contains("expected a sequence") {
        ". Put conditions and operations in [ ]".to_owned()
    } else if message.starts_with("trailing characters") {
        ". Give one transaction at a time".to_owned()
    } else {
        String::new()
    };
    message + &remedy
}

/// Converts each element of a list. An error is prefixed with the position of the invalid element.
fn convert<F, T>(
    noun: &str,
    place: &str,
    list: Vec<F>,
    convert: impl Fn(F) -> Result<T, String>,
) -> Result<Vec<T>, String> {
    let convert = |(fields, number)| convert(fields).map_err(|why| format!("{noun} {number}{place}: {why}"));
    list.into_iter().zip(1..).map(convert).collect()
}

fn key(plain: Option<String>, base64: Option<String>) -> Result<Bytes, String> {
    field(plain.map(Into::into), base64.map(Into::into), "key", "key_b64").map_err(|bad| bad.to_string())
}

fn value(plain: Option<String>, base64: Option<String>) -> Result<Option<Bytes>, String> {
    let is_given = plain.is_some() || base64.is_some();
    let value = is_given.then(|| field(plain.map(Into::into), base64.map(Into::into), "value", "value_b64"));
    value.transpose().map_err(|bad| bad.to_string())
}

impl ConditionFields {
    /// Builds one condition for each test given for the key.
    fn conditions(self) -> Result<Vec<Condition>, String> {
        let key = key(self.key, self.key_b64)?;
        let presence = |exists| if exists { Test::Present } else { Test::Absent };
        let tests = [
            self.exists.map(presence),
            self.absent.map(|absent| presence(!absent)),
            value(self.value, self.value_b64)?.map(Test::Value),
            self.version.as_deref().map(version).transpose()?.map(Test::Version),
            self.at_least.map(Test::AtLeast),
            self.at_most.map(Test::AtMost),
        ];
        let conditions =
            Vec::from_iter(tests.into_iter().flatten().map(|test| Condition { key: key.clone(), test }));
        if conditions.is_empty() {
            return Err(
                "it tests nothing; add `exists`, `absent`, `value`, `version`, `at_least` or `at_most`"
                    .to_owned(),
            );
        }
        Ok(conditions)
    }
}

impl OpFields {
    fn op(self) -> Result<Op, String> {
        let key = key(self.key, self.key_b64)?;
        let mut value = value(self.value, self.value_b64)?;
        let mut by = self.by;
        let mut expiry = match (self.ttl, self.ttl_ms) {
            (None, None) => None,
            (Some(text), None) => Some(Expiry::After(ttl_ms(&text)?)),
            (None, Some(ms @ 1..=TTL_MAX_MS)) => Some(Expiry::After(ms)),
            (None, Some(_)) => return Err(BadLine::Ttl.to_string()),
            (Some(_), Some(_)) => return Err("it has both `ttl` and `ttl_ms`; remove one".to_owned()),
        };
        let name = self.op.to_lowercase();
        let action = match &*name {
            "get" => Action::Get,
            "put" | "set" => Action::Put {
                value: value.take().ok_or("`put` needs `value` or `value_b64`")?,
                expiry: expiry.take().unwrap_or(Expiry::Never),
            },
            "delete" | "del" => Action::Delete,
            "incr" | "increment" => Action::Increment(by.take().unwrap_or(1)),
            "ttl" => Action::Inspect,
            "expire" => Action::Expire(expiry.take().ok_or(r#"`expire` needs `ttl`, such as "30s""#)?),
            "persist" => Action::Expire(Expiry::Never),
            _ => {
                let known = OPERATIONS.join(", ");
                let meant = did_you_mean(&name, OPERATIONS);
                return Err(format!("unknown operation `{}`, expected one of {known}{meant}", self.op));
            }
        };
        match (value, by, expiry) {
            (Some(_), ..) if name.starts_with("incr") => {
                Err("`incr` takes its amount in `by`, not in `value`".to_owned())
            }
            (Some(_), ..) => Err(format!("`{name}` takes no `value`; remove it")),
            (_, Some(_), _) => Err(format!("`{name}` takes no `by`; remove it")),
            (.., Some(_)) if name.starts_with("incr") => Err(INCR_WITH_TTL.to_owned()),
            (.., Some(_)) => Err(format!("`{name}` takes no `ttl`; remove it, or add an `expire` operation")),
            (None, None, None) => Ok(Op { key, action }),
        }
    }
}

#[cfg(test)]
mod tests {
    use haystack_client::{GroupId, LogIndex, Version};

    use super::*;

    #[test]
    fn every_txn_condition_and_operation_parses_in_each_encoding() {
        let text = r#"{
            "if": [{"key_b64": "/w==", "absent": true}, {"key": "k", "exists": true, "value": "v", "version": "3.17",
                    "at_least": -1, "at_most": 2}],
            "then": [{"op": "put", "key": "k", "value_b64": "AA", "ttl": "1.5s"}, {"op": "PUT", "key": "k", "value": ""},
                     {"op": "incr", "key": "k"}, {"op": "incr", "key": "k", "by": -5}, {"op": "delete", "key": "k"}],
            "else": [{"op": "get", "key": "k"}, {"op": "ttl", "key": "k"}, {"op": "expire", "key": "k", "ttl_ms": 7},
                     {"op": "persist", "key": "k"}]
        }"#;
        let version = Version { group: GroupId(3), index: LogIndex(17) };
        let tests = [
            Test::Present,
            Test::Value("v".into()),
            Test::Version(version),
            Test::AtLeast(-1),
            Test::AtMost(2),
        ];
        let binary = Condition { key: Bytes::from_static(b"\xff"), test: Test::Absent };
        let op = |action| Op { key: "k".into(), action };
        let put = |value: &'static str, expiry| Action::Put { value: value.into(), expiry };
        let then = [
            put("\0", Expiry::After(1500)),
            put("", Expiry::Never),
            Action::Increment(1),
            Action::Increment(-5),
            Action::Delete,
        ];
        let otherwise =
            [Action::Get, Action::Inspect, Action::Expire(Expiry::After(7)), Action::Expire(Expiry::Never)];
        let expected = Transaction {
            conditions: [binary]
                .into_iter()
                .chain(tests.map(|test| Condition { key: "k".into(), test }))
                .collect(),
            then: then.map(op).to_vec(),
            otherwise: otherwise.map(op).to_vec(),
        };
        let marked = format!("\u{feff}{}", text.replace('\n', "\r\n"));
        let utf16: Vec<u8> = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
        for bytes in [text.as_bytes(), marked.as_bytes(), &utf16] {
            assert_eq!(read(bytes).as_ref(), Ok(&expected));
        }
    }

    #[test]
    fn txn_input_errors_name_the_position_and_the_remedy() {
        for (text, phrases) in [
            (" \n", &["empty"][..]),
            ("{}", &["no conditions and no operations"]),
            (r#"[{"op":"get","key":"k"}]"#, &["JSON object"]),
            (
                "{\n\"condition\": []}",
                &["unknown field `condition`", "line 2 column", "Did you mean `conditions`?"],
            ),
            (r#"{"if":[],"conditions":[]}"#, &["duplicate field `conditions`", "line 1 column", "once"]),
            (r#"{"if":null,"then":[{"op":"get","key":"k"}]}"#, &["null", "[ ]"]),
            (r#"{"if":[{"key":"k","exists":true,"version":null}]}"#, &["null", "column"]),
            (r#"{"if":[{"key":"k"}]}"#, &["condition 1: it tests nothing"]),
            (r#"{"if":[{"key":"k","version":3.10}]}"#, &["need quotes"]),
            (r#"{"then":[{"op":"get","key":"a","key":"b"}]}"#, &["duplicate field `key`"]),
            (r#"{"then":[{"put":{"key":"a"}}]}"#, &[r#"{"op": "put", "key": ...}"#]),
            (
                r#"{"then":[{"op":"get","key":"a"},{"op":"delte","key":"a"}]}"#,
                &["operation 2 of `then`", "`delete`?"],
            ),
            (r#"{"else":[{"op":"put","key":"a"}]}"#, &["operation 1 of `else`", "needs `value`"]),
            (r#"{"then":[{"op":"get"}]}"#, &["`key` or `key_b64`"]),
            (r#"{"then":[{"op":"incr","key":"a","value":"5"}]}"#, &["in `by`"]),
            (r#"{"then":[{"op":"incr","key":"a","by":1.5}]}"#, &["whole number"]),
            (
                r#"{"then":[{"op":"incr","key":"a","ttl":"1s"}]}"#,
                &["incr KEY --ttl 60s", r#""absent": true"#],
            ),
            (r#"{"then":[{"op":"get","key":"a","ttl":"1s"}]}"#, &["add an `expire`"]),
            (r#"{"then":[{"op":"expire","key":"a","ttl":"30"}]}"#, &["needs a unit"]),
            (r#"{"then":[{"op":"expire","key":"a","ttl_ms":0}]}"#, &["from 1 to"]),
            (r#"{"then":[{"op":"get","key":"a"}]} {}"#, &["one transaction at a time"]),
        ] {
            let error = read(text.as_bytes()).unwrap_err();
            assert!(phrases.iter().all(|phrase| error.contains(phrase)), "{text}: {error}");
        }
        assert_eq!(read(INCR_WITH_TTL.split_once('\n').unwrap().1.as_bytes()).unwrap().then.len(), 2);
        assert!(read(std::io::repeat(b' ')).unwrap_err().contains("exceeds"));
    }
}
