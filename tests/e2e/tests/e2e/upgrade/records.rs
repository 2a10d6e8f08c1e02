//! The keys that a cluster must hold, read from a dump, and their comparison with what the cluster serves.

use std::collections::{BTreeMap, BTreeSet};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use haystack_wire::database::SCRIPT_PREFIX;
use redis::{Connection, FromRedisValue};
use serde_json::{Value, json};

use super::{HOUR_MS, REGISTER_PREFIX};

/// The start of the keys that hold function libraries. Dumps have them, but Redis clients do not see them.
const REGISTRY_PREFIX: &str = "{haystack.db:functions}";

/// A database and a key in it.
type Name = (u64, Vec<u8>);

#[derive(Debug, Default)]
pub(super) struct Records {
    /// Each key's JSON record without its name. The parts of a collection are joined, and binary strings are `{"b64": ...}`.
    keys: BTreeMap<Name, Value>,
    /// The most time that the cluster may have deducted from each time to live before the test began.
    pub(super) outage_ms: u64,
}

/// Decodes a string of a dump.
fn bytes(string: &Value) -> Vec<u8> {
    match string.as_str() {
        Some(text) => text.into(),
        None => STANDARD.decode(string["b64"].as_str().unwrap()).unwrap(),
    }
}

/// The items of a list, which a dump omits if it has none.
fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

/// Removes the field `name` or `name_b64` from a record, and decodes it.
fn take(record: &mut Value, name: &str) -> Option<Vec<u8>> {
    let fields = record.as_object_mut().unwrap();
    let encoded = fields.remove(&format!("{name}_b64")).map(|text| json!({ "b64": text }));
    fields.remove(name).or(encoded).as_ref().map(bytes)
}

/// The inverse of [`bytes`].
fn encode(value: &[u8]) -> Value {
    match str::from_utf8(value) {
        Ok(text) => json!(text),
        Err(_) => json!({ "b64": STANDARD.encode(value) }),
    }
}

fn parse_line(line: &str) -> (Name, Value) {
    if !line.starts_with("{\"") {
        let (key, value) = line.split_once('\t').unwrap_or((line, ""));
        return ((0, key.into()), json!({ "value": value }));
    }
    let mut record: Value = serde_json::from_str(line).unwrap();
    let key = take(&mut record, "key").unwrap();
    if let Some(value) = take(&mut record, "value") {
        record["value"] = encode(&value);
    }
    let fields = record.as_object_mut().unwrap();
    fields.retain(|name, _| name != "offset" && name != "more");
    let db = fields.remove("db").map_or(0, |db| db.as_u64().unwrap());
    ((db, key), record)
}

/// The time to live of each field of a hash's record that has one.
fn deadlines(record: &Value) -> BTreeMap<Vec<u8>, u64> {
    let parse = |deadline: &Value| (bytes(&deadline["field"]), deadline["ttl_ms"].as_u64().unwrap());
    items(&record["deadlines"]).map(parse).collect()
}

/// The same as [`deadlines`], as the Redis port reports it.
fn served_deadlines(redis: &mut Connection, key: &[u8], record: &Value) -> BTreeMap<Vec<u8>, u64> {
    let fields: Vec<Vec<u8>> = items(&record["elements"]).map(|pair| bytes(&pair[0])).collect();
    let ttls: Vec<i64> =
        redis::cmd("HPTTL").arg(key).arg("FIELDS").arg(fields.len()).arg(&fields).query(redis).unwrap();
    fields.into_iter().zip(ttls).filter_map(|(field, ttl)| Some((field, ttl.try_into().ok()?))).collect()
}

fn label((db, key): &Name) -> String {
    format!("{db}:{}", key.escape_ascii())
}

impl Records {
    /// Reads the output of `dump` or `dump --json`. It skips the keys of the test's load, which keep changing.
    pub(super) fn parse(dump: &str) -> Self {
        let mut records = BTreeMap::new();
        for (name, part) in dump.lines().map(parse_line) {
            if name.1.starts_with(REGISTER_PREFIX.as_bytes()) {
                continue;
            }
            let record: &mut Value = records.entry(name).or_default();
            for (field, value) in part.as_object().unwrap() {
                match &mut record[field] {
                    Value::Array(earlier) => earlier.extend(items(value).cloned()),
                    other => *other = value.clone(),
                }
            }
        }
        Self { keys: records, outage_ms: 0 }
    }

    /// Whether two times to live are both absent, or differ by no more than the outage and what a test can take.
    fn is_same_ttl(&self, found: Option<u64>, expected: Option<u64>) -> bool {
        match (found, expected) {
            (Some(found), Some(expected)) => {
                found <= expected + HOUR_MS && expected <= found + self.outage_ms + HOUR_MS
            }
            _ => found == expected,
        }
    }

    /// Whether the fields of a record that have a time to live are those found, with the same times.
    fn has_deadlines(&self, record: &Value, found: &BTreeMap<Vec<u8>, u64>) -> bool {
        let expected = deadlines(record);
        found.keys().eq(expected.keys())
            && found.values().zip(expected.values()).all(|(a, b)| self.is_same_ttl(Some(*a), Some(*b)))
    }

    /// Accepts any version of a key of database 0.
    pub(super) fn forget_version(&mut self, key: &str) {
        self.keys.get_mut(&(0, key.into())).unwrap().as_object_mut().unwrap().remove("version");
    }

    /// Expects a string in database 0, of any version.
    pub(super) fn put(&mut self, key: &str, value: &str) {
        self.keys.insert((0, key.into()), json!({ "value": value }));
    }

    /// No longer expects a key of database 0.
    pub(super) fn delete(&mut self, key: &str) {
        self.keys.remove(&(0, key.into())).unwrap();
    }

    /// Asserts that `dump --json` has exactly these records, with their versions where those are known.
    pub(super) fn assert_dumped(&self, dump: &str) {
        let found = Self::parse(dump);
        let labels = |records: &Self| records.keys.keys().map(label).collect::<Vec<_>>();
        assert_eq!(labels(&found), labels(self));
        for ((name, expected), found) in self.keys.iter().zip(found.keys.values()) {
            let fields = [expected, found].into_iter().flat_map(|record| record.as_object().unwrap().keys());
            for field in fields {
                let is_same = match field.as_str() {
                    "ttl_ms" => self.is_same_ttl(found[field].as_u64(), expected[field].as_u64()),
                    "deadlines" => self.has_deadlines(expected, &deadlines(found)),
                    "version" if expected[field].is_null() => true,
                    _ => found[field] == expected[field],
                };
                let [found, expected] = [found, expected].map(|record| &record[field]);
                assert!(
                    is_same,
                    "{field} of {}: {:.300}, not {:.300}",
                    label(name),
                    found.to_string(),
                    expected.to_string()
                );
            }
        }
    }

    /// Asserts that a Redis port serves these records, and no other keys in their databases.
    pub(super) fn assert_served(&self, redis: &mut Connection) {
        let databases: BTreeSet<u64> = self.keys.keys().map(|(db, _)| *db).collect();
        // The connection ends up in database 0.
        for db in databases.into_iter().rev() {
            redis::cmd("SELECT").arg(db).exec(redis).unwrap();
            let mut listed: BTreeSet<Vec<u8>> = read(redis, "KEYS", b"*", "");
            listed.retain(|key| !key.starts_with(REGISTER_PREFIX.as_bytes()));
            for (name @ (_, key), record) in self.keys.iter().filter(|((of, _), _)| *of == db) {
                if key.starts_with(REGISTRY_PREFIX.as_bytes()) {
                    continue;
                }
                if let Some(digest) = key.strip_prefix(SCRIPT_PREFIX.as_bytes()) {
                    let returned: u64 = read(redis, "EVALSHA", digest, "0");
                    assert_eq!(record["value"], format!("return {returned}"));
                    continue;
                }
                assert!(listed.remove(key), "KEYS omits {}", label(name));
                assert!(has_contents(redis, key, record), "{} differs", label(name));
                let ttl: i64 = read(redis, "PTTL", key, "");
                let expected = record["ttl_ms"].as_u64();
                assert!(self.is_same_ttl(ttl.try_into().ok(), expected), "PTTL {}: {ttl}", label(name));
                if record["deadlines"].is_array() {
                    let found = served_deadlines(redis, key, record);
                    assert!(self.has_deadlines(record, &found), "HPTTL {}: {found:?}", label(name));
                }
            }
            assert_eq!(listed, BTreeSet::new(), "unexpected keys in database {db}");
        }
    }
}

fn read<T: FromRedisValue>(redis: &mut Connection, command: &str, key: &[u8], rest: &str) -> T {
    let rest: Vec<&str> = rest.split_whitespace().collect();
    let reply = redis::cmd(command).arg(key).arg(rest).query(redis);
    reply.unwrap_or_else(|error| panic!("{command} {}: {error}", key.escape_ascii()))
}

/// Whether the Redis command that reads a key of the record's type returns the record's contents.
fn has_contents(redis: &mut Connection, key: &[u8], record: &Value) -> bool {
    let elements = items(&record["elements"]);
    match record["type"].as_str() {
        None => read::<Vec<u8>>(redis, "GET", key, "") == bytes(&record["value"]),
        Some("hash") => {
            let fields: BTreeMap<Vec<u8>, Vec<u8>> = read(redis, "HGETALL", key, "");
            fields == elements.map(|pair| (bytes(&pair[0]), bytes(&pair[1]))).collect()
        }
        Some("list") => elements.map(bytes).eq(read::<Vec<Vec<u8>>>(redis, "LRANGE", key, "0 -1")),
        Some("set") => read::<BTreeSet<Vec<u8>>>(redis, "SMEMBERS", key, "") == elements.map(bytes).collect(),
        Some("zset") => {
            let score =
                |score: &Value| score.as_f64().unwrap_or_else(|| score.as_str().unwrap().parse().unwrap());
            let members: Vec<(Vec<u8>, f64)> = read(redis, "ZRANGE", key, "0 -1 WITHSCORES");
            elements.map(|pair| (bytes(&pair[0]), score(&pair[1]))).eq(members)
        }
        Some("stream") => {
            let entries: Vec<(String, Vec<String>)> = read(redis, "XRANGE", key, "- +");
            json!(entries) == record["elements"]
                && items(&record["groups"])
                    .all(|group| has_pending_entries(redis, key, record, &group["name"]))
        }
        Some(other) => panic!("unknown type {other}"),
    }
}

fn has_pending_entries(redis: &mut Connection, key: &[u8], stream: &Value, group: &Value) -> bool {
    let range = format!("{} - + 100", group.as_str().unwrap());
    let pending: Vec<(String, String, u64, u64)> = read(redis, "XPENDING", key, &range);
    let found = pending.iter().map(|(id, consumer, _idle, deliveries)| json!([id, consumer, deliveries]));
    let expected = items(&stream["pending"]).filter(|entry| entry["group"] == *group);
    found.eq(expected.map(|entry| json!([entry["id"], entry["consumer"], entry["deliveries"]])))
}
