//! JSON documents, streamed one record at a time: arrays of records, `consul kv export` and `etcdctl get -w json`.

use std::cell::Cell;
use std::fmt;
use std::io::{self, BufReader, Read};

use bytes::Bytes;
use serde::de::value::MapAccessDeserializer;
use serde::de::{DeserializeSeed, Error as _, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer};
use serde_json::{Number, Value};

use super::input::Sink;
use crate::context::say;
use crate::lines::{BadLine, LINE_LIMIT, Record, decode_base64, field};

/// The layout of a JSON document.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Schema {
    /// Objects as in JSON lines. An object with Consul's `flags` field is read as Consul's.
    Records,
    /// Text keys and base64 values.
    Consul,
    /// A range response, with base64 keys and values under `kvs`.
    Etcd,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "an object with `key` and `value`")]
struct Entry {
    key: Option<String>,
    key_b64: Option<String>,
    value: Option<String>,
    value_b64: Option<String>,
    ttl_ms: Option<Number>,
    #[serde(rename = "version")]
    _version: Option<IgnoredAny>,
    #[serde(rename = "flags", default, deserialize_with = "is_present")]
    has_flags: bool,
}

fn is_present<'de, D: Deserializer<'de>>(field: D) -> Result<bool, D::Error> {
    IgnoredAny::deserialize(field).map(|_| true)
}

impl Entry {
    fn record(self, schema: Schema) -> Result<Record, BadLine> {
        let key = field(self.key.map(Into::into), self.key_b64.map(Into::into), "key", "key_b64")?;
        let value = if (schema == Schema::Consul || self.has_flags) && self.value_b64.is_none() {
            self.value.map_or(Ok(Bytes::new()), |value| decode_base64(&value, "value"))
        } else {
            field(self.value.map(Into::into), self.value_b64.map(Into::into), "value", "value_b64")
        };
        Record::new(key, value?)?.with_ttl(self.ttl_ms)
    }
}

#[derive(Deserialize)]
#[serde(expecting = "an etcd key-value object")]
struct EtcdEntry {
    key: String,
    /// etcd omits empty values.
    #[serde(default)]
    value: String,
    /// The ID of the key's lease. The export does not have the lease's time to live.
    #[serde(default)]
    lease: Value,
}

impl EtcdEntry {
    fn has_lease(&self) -> bool {
        !(self.lease.is_null() || self.lease == 0 || self.lease == "0")
    }

    fn record(self) -> Result<Record, BadLine> {
        Record::new(decode_base64(&self.key, "key")?, decode_base64(&self.value, "value")?)
    }
}

/// Passes every record to `sink`. Several documents may follow each other, as in the output of `jq`.
pub(super) fn read(input: impl Read, schema: Schema, sink: &Sink) -> io::Result<()> {
    let position = Position::default();
    let document = Document { schema, sink, position: &position };
    let mut parser =
        serde_json::Deserializer::from_reader(Tracked { input: BufReader::new(input), position: &position });
    loop {
        document.deserialize(&mut parser).map_err(|error| {
            let expected = match schema {
                _ if error.is_io() => return error.into(),
                Schema::Records => r#"a JSON array of {"key": "...", "value": "..."}"#,
                Schema::Consul => "the JSON output of `consul kv export`",
                Schema::Etcd => "the JSON output of `etcdctl get -w json`",
            };
            io::Error::other(format!(
                "{error}. Expected {expected}; correct the file or choose another --format"
            ))
        })?;
        match parser.end() {
            Err(error) if error.is_syntax() => {}
            result => return Ok(result?),
        }
    }
}

/// Progress through the input, shared between the reader and the visitor.
#[derive(Default)]
struct Position {
    offset: Cell<u64>,
    newlines: Cell<u64>,
    records: Cell<u64>,
    /// The offset at which the previous record ended.
    record_start: Cell<u64>,
}

/// Updates the position and limits the size of a record, which bounds the parser's memory.
struct Tracked<'a, R> {
    input: R,
    position: &'a Position,
}

impl<R: Read> Read for Tracked<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let Position { offset, newlines, records, record_start } = self.position;
        if offset.get() - record_start.get() > LINE_LIMIT as u64 {
            return Err(io::Error::other(format!(
                "JSON record {} exceeds {LINE_LIMIT} bytes",
                records.get() + 1
            )));
        }
        let count = self.input.read(buffer)?;
        offset.update(|offset| offset + count as u64);
        newlines.update(|lines| lines + buffer[..count].iter().filter(|byte| **byte == b'\n').count() as u64);
        Ok(count)
    }
}

#[derive(Clone, Copy)]
struct Document<'a> {
    schema: Schema,
    sink: &'a Sink,
    position: &'a Position,
}

impl Document<'_> {
    fn push<E: serde::de::Error>(self, record: Result<Record, BadLine>) -> Result<(), E> {
        let Position { offset, newlines, records, record_start } = self.position;
        records.update(|count| count + 1);
        record_start.set(offset.get());
        let record = record.map_err(|bad| BadLine::Other(format!("JSON record {}: {bad}", records.get())));
        self.sink.push(newlines.get() + 1, offset.get(), record.into()).map_err(E::custom)
    }
}

impl<'de> DeserializeSeed<'de> for Document<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Document<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an array or an object")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut array: A) -> Result<(), A::Error> {
        let mut has_warned = false;
        loop {
            let record = match self.schema {
                Schema::Etcd => array.next_element()?.map(|entry: EtcdEntry| {
                    if entry.has_lease() && !std::mem::replace(&mut has_warned, true) {
                        say(&format!(
                            "warning: JSON record {} has an etcd lease, but the export lacks its time to live. Such \
                             keys are loaded without expiry; set one with `haystackctl expire`",
                            self.position.records.get() + 1
                        ));
                    }
                    entry.record()
                }),
                schema => array.next_element::<Entry>()?.map(|entry| entry.record(schema)),
            };
            let Some(record) = record else { return Ok(()) };
            self.push(record)?;
        }
    }

    fn visit_map<A: MapAccess<'de>>(self, mut object: A) -> Result<(), A::Error> {
        if self.schema != Schema::Etcd {
            return self.push(Entry::deserialize(MapAccessDeserializer::new(object))?.record(self.schema));
        }
        let before = self.position.records.get();
        let (mut more, mut count) = (false, 0);
        while let Some(name) = object.next_key::<String>()? {
            match &*name {
                "header" => _ = object.next_value::<IgnoredAny>()?,
                "kvs" => object.next_value_seed(self)?,
                "more" => more = object.next_value()?,
                "count" => count = object.next_value()?,
                _ => return Err(A::Error::unknown_field(&name, &["header", "kvs", "more", "count"])),
            }
        }
        let found = self.position.records.get() - before;
        if more || found < count {
            return Err(A::Error::custom(format!(
                "incomplete export (made with --limit?): {found} of {count} keys"
            )));
        }
        Ok(())
    }
}
