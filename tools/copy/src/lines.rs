//! The lines that `load` reads and `dump` writes.
//!
//! A line ends with a line feed, and is one of:
//! - `key<TAB>value`: both are raw bytes without escaping, and the first TAB ends the key;
//! - `key`: the value is empty;
//! - a JSON object with `key` or `key_b64`, `value` or `value_b64`, and perhaps `ttl_ms`. `version` and `lost` are ignored.
//!   The fields of [`Typed`] add a database, or replace the value with the elements of a collection.
//!
//! A line counts as JSON if it starts with `{`, followed by optional blanks and then `"`, `}` or the end of the line.
//! Keys with a hash tag, such as `{user7}.name`, are therefore plain lines. Invalid JSON is an error. So is a plain
//! line that ends with a carriage return, which would otherwise silently become part of the value.

pub(crate) mod deadlines;
pub(crate) mod doubts;
pub(crate) mod redis;

use std::borrow::Cow;
use std::io::{self, BufRead as _, BufReader, Read};

use base64::Engine as _;
use bytes::Bytes;
use haystack_client::Version;
use haystack_elements::{BASE64, Typed, parse_ttl};
use haystack_status::json;
use haystack_wire::database::Database;
use haystack_wire::layout::part::Part;
use haystack_wire::message::client::KEY_LIMIT;
use haystack_wire::message::data::{Date, Expiry, Listed, TTL_MAX_MS};
use haystack_wire::message::large::LARGE_VALUE_LIMIT;
use schemars::JsonSchema;
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// The maximum line length in bytes: the longest key and value with every byte escaped, plus the JSON syntax. Unit
/// tests have a lower one, which they can reach quickly.
pub const LINE_LIMIT: usize = if cfg!(test) { 4 << 20 } else { 6 * (KEY_LIMIT + LARGE_VALUE_LIMIT) + 1024 };

/// The approximate memory of a field's deadline, in the half-full nodes of a tree.
const DEADLINE_MEMORY: usize = 2 * size_of::<(Bytes, Expiry)>();

/// Some editors start a file with this mark, which is not part of the first key.
pub const BYTE_ORDER_MARK: &[u8] = b"\xef\xbb\xbf";

/// A key and its value, or a part of its collection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    /// The stored key, which begins with its database's prefix.
    pub key: Bytes,
    /// The value of a string. Empty for a collection.
    pub value: Bytes,
    /// The remaining time to live, if the key expires.
    pub ttl_ms: Option<u64>,
    /// The Unix time at which Redis clients expect that to end, if they were told one. Files do not hold it.
    pub(crate) date: Option<Date>,
    /// `None` for a string.
    pub part: Option<Box<Part>>,
}

impl Record {
    /// A string without a time to live.
    pub const fn string(key: Bytes, value: Bytes) -> Self {
        Self { key, value, ttl_ms: None, date: None, part: None }
    }

    /// Builds a record from a stored key, clamping its time to live to the range that `load` accepts.
    pub(crate) fn stored(Listed { key, item }: Listed, part: Option<Part>) -> Self {
        let ttl_ms = item.ttl_ms.map(|ms| ms.clamp(1, TTL_MAX_MS));
        Self { key, value: item.value, ttl_ms, date: item.date, part: part.map(Box::new) }
    }

    /// Builds a record from the fields of a JSON object. `value` is `None` if the object has no such field.
    pub(crate) fn typed(name: &Bytes, value: Option<Bytes>, typed: Typed) -> Result<Self, BadLine> {
        let (database, part) = typed.parse().map_err(BadLine::Other)?;
        match (value, part.map(Box::new)) {
            (None, None) => Err(BadLine::Fields("value", "value_b64")),
            (Some(_), Some(_)) => {
                Err(BadLine::Other("a collection has `elements` instead of a value".to_owned()))
            }
            (value, part) => Ok(Self { part, ..Self::new(database.key(name), value.unwrap_or_default())? }),
        }
    }

    /// Whether the record completes its key.
    pub fn is_last(&self) -> bool {
        self.part.as_ref().is_none_or(|part| part.is_last)
    }

    /// Whether the key belongs to the store itself, like those of scripts, function libraries and deliveries.
    pub(crate) fn is_internal(&self) -> bool {
        Database::showing(&self.key).is_none()
    }

    /// What the record adds to a reported number of keys. As in `DBSIZE`, a collection counts once, and an internal key does
    /// not count.
    pub(crate) fn key_count(&self) -> u64 {
        u64::from(self.is_last() && !self.is_internal())
    }

    /// The bytes of the key, and of the value or the rows.
    pub(crate) fn bytes(&self) -> usize {
        let rows = |part: &Part| part.rows.iter().map(|row| row.subkey.len() + row.value.len()).sum();
        self.key.len() + self.part.as_deref().map_or(self.value.len(), rows)
    }

    /// The approximate memory that the record takes in this process.
    pub(crate) fn memory(&self) -> usize {
        let rows = self.part.as_ref().map_or(0, |part| {
            size_of::<Part>() + size_of_val(&part.rows[..]) + part.deadlines.len() * DEADLINE_MEMORY
        });
        size_of::<Self>() + rows + self.bytes()
    }

    /// Creates a record without a time to live. Fails if the key or value exceeds its size limit.
    pub(crate) fn new(key: Bytes, value: Bytes) -> Result<Self, BadLine> {
        match (key.len(), value.len()) {
            (bytes, _) if bytes > KEY_LIMIT => Err(BadLine::Key(bytes)),
            (_, bytes) if bytes > LARGE_VALUE_LIMIT => Err(BadLine::Value(bytes)),
            _ => Ok(Self::string(key, value)),
        }
    }

    /// Sets the time to live from the text of a `ttl_ms` field, if there is one.
    pub(crate) fn with_ttl(self, text: Option<&str>) -> Result<Self, BadLine> {
        let parse = |text| parse_ttl(text).ok_or(BadLine::Ttl);
        Ok(Self { ttl_ms: text.map(parse).transpose()?, ..self })
    }

    /// The same for a JSON number or string.
    pub(crate) fn with_json_ttl(self, field: Option<Value>) -> Result<Self, BadLine> {
        match field {
            Some(Value::String(text)) => self.with_ttl(Some(&text)),
            other => self.with_ttl(other.map(|number| number.to_string()).as_deref()),
        }
    }
}

/// Why a line cannot be loaded.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BadLine {
    /// The line exceeds [`LINE_LIMIT`].
    #[error("the line has {0} bytes; the maximum is {LINE_LIMIT}")]
    TooLong(u64),
    /// The line ends with a carriage return.
    #[error(
        "it ends with CR LF but the first line does not, so the CR may be data. Remove the CRs (`tr -d '\\r'`), \
         or write this line as JSON"
    )]
    CarriageReturn,
    /// The line looks like JSON, but is invalid or has the wrong fields.
    #[error("expected the JSON object {{\"key\": \"...\", \"value\": \"...\"}}: {0}")]
    Json(String),
    /// This field is not valid base64.
    #[error("`{0}` is not base64")]
    Base64(&'static str),
    /// Exactly one of these two fields is required.
    #[error("it must have either `{0}` or `{1}`")]
    Fields(&'static str, &'static str),
    /// The key is longer than any configuration allows.
    #[error("the key has {0} bytes; the maximum is {KEY_LIMIT}")]
    Key(usize),
    /// The value is longer than any configuration allows.
    #[error("the value has {0} bytes; the maximum is {LARGE_VALUE_LIMIT}")]
    Value(usize),
    /// The time to live is not a whole number in range.
    #[error(
        "`ttl_ms` must be a whole number from 1 to {TTL_MAX_MS} (100,000 years); omit it for a key that does not expire"
    )]
    Ttl,
    /// A problem specific to the input format.
    #[error("{0}")]
    Other(String),
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Fields<'a> {
    #[serde(borrow)]
    key: Option<Cow<'a, str>>,
    #[serde(borrow)]
    key_b64: Option<Cow<'a, str>>,
    #[serde(borrow)]
    value: Option<Cow<'a, str>>,
    #[serde(borrow)]
    value_b64: Option<Cow<'a, str>>,
    ttl_ms: Option<Value>,
    /// Written by `dump --json`, and ignored when loading.
    #[serde(rename = "version")]
    _version: Option<IgnoredAny>,
    /// Written by `haystackd storage salvage`, and ignored too.
    #[serde(rename = "lost")]
    _lost: Option<IgnoredAny>,
    #[serde(flatten)]
    typed: Typed,
}

/// A record as JSON. The fields are written in this order.
#[derive(Serialize, JsonSchema)]
pub struct DumpJson<'a> {
    /// The key.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Option<json::Bytes>")]
    key: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(skip)]
    key_b64: Option<String>,
    /// The database, unless it is 0.
    #[serde(skip_serializing_if = "Option::is_none")]
    db: Option<u8>,
    #[serde(flatten)]
    #[schemars(with = "TypedSchema")]
    typed: Typed,
    /// The value of a string.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Option<json::Bytes>")]
    value: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(skip)]
    value_b64: Option<String>,
    /// The version.
    #[serde(skip_serializing_if = "Option::is_none")]
    version: Option<String>,
    /// The remaining time to live, if the key expires.
    #[serde(skip_serializing_if = "Option::is_none")]
    ttl_ms: Option<u64>,
}

/// Documents the fields of [`Typed`] that every collection has.
#[derive(Serialize, JsonSchema)]
pub struct TypedSchema {
    /// Only for a collection: its type.
    #[serde(skip_serializing_if = "Option::is_none")]
    r#type: Option<String>,
    /// Only for a collection: its elements. Large collections, streams and hashes with deadlines have [further
    /// fields](load-dump.md#collections).
    #[serde(skip_serializing_if = "Option::is_none")]
    elements: Option<Vec<Value>>,
}

/// Reads a line without its line feed. `None` if it is blank.
///
/// # Errors
/// Why the line cannot be loaded.
pub(crate) fn parse(line: &[u8]) -> Result<Option<Record>, BadLine> {
    if line.is_empty() || line == b"\r" {
        return Ok(None);
    }
    if looks_like_json(line) { parse_json(line) } else { parse_plain(line) }.map(Some)
}

/// Whether the line has only whitespace. A tab with spaces on both sides is not blank: it is a record whose key and
/// value consist of spaces.
pub(crate) fn is_blank(line: &[u8]) -> bool {
    line.trim_ascii().is_empty() && !line.windows(3).any(|bytes| bytes == b" \t ")
}

fn parse_plain(line: &[u8]) -> Result<Record, BadLine> {
    if line.ends_with(b"\r") {
        return Err(BadLine::CarriageReturn);
    }
    let tab = line.iter().position(|byte| *byte == b'\t');
    let (key, value) = tab.map_or((line, &[][..]), |tab| (&line[..tab], &line[tab + 1..]));
    Record::new(Bytes::copy_from_slice(key), Bytes::copy_from_slice(value))
}

/// Reads a line that must be a JSON record.
pub fn parse_json(line: &[u8]) -> Result<Record, BadLine> {
    let read: Fields<'_> = serde_json::from_slice(line).map_err(|error| {
        // Remove the line number from serde's message. It is always 1, because each line is parsed separately.
        BadLine::Json(error.to_string().replace(" at line 1 column ", " at column "))
    })?;
    let name = field(read.key, read.key_b64, "key", "key_b64")?;
    Record::typed(&name, value_field(read.value, read.value_b64)?, read.typed)?.with_json_ttl(read.ttl_ms)
}

/// The bytes of `value` or `value_b64`, if one of them is given.
pub(crate) fn value_field(
    plain: Option<Cow<'_, str>>,
    base64: Option<Cow<'_, str>>,
) -> Result<Option<Bytes>, BadLine> {
    (plain.is_some() || base64.is_some()).then(|| field(plain, base64, "value", "value_b64")).transpose()
}

/// Decodes the field called `name`.
pub(crate) fn decode_base64(text: &str, name: &'static str) -> Result<Bytes, BadLine> {
    BASE64.decode(text).map(Bytes::from).map_err(|_| BadLine::Base64(name))
}

/// The bytes of a field that is given either as text or in base64.
pub fn field(
    plain: Option<Cow<'_, str>>,
    base64: Option<Cow<'_, str>>,
    name: &'static str,
    name_b64: &'static str,
) -> Result<Bytes, BadLine> {
    match (plain, base64) {
        (Some(text), None) => Ok(Bytes::from(text.into_owned())),
        (None, Some(text)) => decode_base64(&text, name_b64),
        (None, None) | (Some(_), Some(_)) => Err(BadLine::Fields(name, name_b64)),
    }
}

pub(crate) fn looks_like_json(line: &[u8]) -> bool {
    let Some(rest) = line.strip_prefix(b"{") else { return false };
    let next = rest.iter().find(|byte| !b" \t\r".contains(byte));
    matches!(next, None | Some(b'"' | b'}'))
}

/// Appends a record's line, with its line feed. Uses the plain form if that parses back to the same record. Otherwise
/// writes JSON, with base64 for each field that a plain line cannot hold. A collection, a key with a time to live
/// and a key outside database 0 are always written as JSON.
pub fn write(record: &Record, out: &mut Vec<u8>) {
    write_named(record, Naming::Databases, out);
}

/// How the start of a stored key is read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Naming {
    /// It may be the prefix of a database.
    #[default]
    Databases,
    /// It belongs to the name, because the cluster's feature level has not reserved those prefixes.
    Verbatim,
}

impl Naming {
    fn split(self, key: &[u8]) -> (Database, &[u8]) {
        if self == Self::Databases { Database::split(key) } else { (Database::default(), key) }
    }
}

fn write_named(record: &Record, naming: Naming, out: &mut Vec<u8>) {
    let (database, key) = naming.split(&record.key);
    let value = &record.value[..];
    let start = out.len();
    let is_simple = database.number() == 0 && record.part.is_none() && record.ttl_ms.is_none();
    let has_plain_fields = fits_plain(key) && fits_plain(value) && is_simple;
    if has_plain_fields && !key.is_empty() && !key.starts_with(BYTE_ORDER_MARK) {
        out.extend_from_slice(key);
        if !value.is_empty() {
            out.push(b'\t');
            out.extend_from_slice(value);
        }
        let line = &out[start..];
        if !is_blank(line) && !looks_like_json(line) && !looks_like_json(key.trim_ascii_start()) {
            return out.push(b'\n');
        }
        out.truncate(start);
    }
    let plain_key = Some(key).filter(|key| fits_plain(key) && !looks_like_json(key));
    let plain_value = Some(value).filter(|value| fits_plain(value));
    write_fields(record, naming, plain_key, plain_value, None, out);
}

/// Appends a line with only a key. A key that would be ambiguous as a plain line, or has control characters, is written
/// as a JSON object.
pub fn write_key(key: &[u8], out: &mut Vec<u8>) {
    if fits_plain(key) && !is_blank(key) && !looks_like_json(key) {
        out.extend_from_slice(key);
    } else {
        let object = match str::from_utf8(key) {
            // JSON escapes only the control characters below U+0020, so keys with other control characters need base64.
            Ok(text) if !text.contains(|c: char| c.is_control() && c > ' ') => {
                serde_json::json!({ "key": text })
            }
            _ => serde_json::json!({ "key_b64": BASE64.encode(key) }),
        };
        out.extend_from_slice(object.to_string().as_bytes());
    }
    out.push(b'\n');
}

/// Writes a dump that format detection cannot mistake for CSV, JSON or Redis commands.
///
/// One `key<TAB>value` line is enough for detection to recognize a dump, but keys with empty values are normally
/// written without a tab. If no tab has been written yet and most keys so far resemble CSV or JSON, the writer appends
/// a tab to the current key. A key that resembles a command always gets one. A line that would raise [`doubts`] is written
/// as JSON.
#[derive(Debug, Default)]
pub(crate) struct DumpWriter {
    has_lines: bool,
    pub(crate) naming: Naming,
    has_tab: bool,
    /// The number of ordinary bare keys written, minus the number that resemble another format.
    margin: i64,
}

impl DumpWriter {
    /// Appends a record's line.
    pub(crate) fn write(&mut self, record: &Record, out: &mut Vec<u8>) {
        let Record { key, value, .. } = record;
        let start = out.len();
        let is_first = !std::mem::replace(&mut self.has_lines, true);
        write_named(record, self.naming, out);
        let line = &out[start..out.len() - 1];
        if looks_like_json(line) {
            return;
        }
        if doubts::is_doubtful(line, is_first) {
            out.truncate(start);
            return write_fields(record, self.naming, Some(key), Some(value), None, out);
        }
        self.has_tab |= !value.is_empty();
        if !self.has_tab {
            self.margin += if key.iter().any(|byte| b",;|\"[".contains(byte)) { -1 } else { 1 };
        }
        if (!self.has_tab && self.margin < 0) || (value.is_empty() && redis::is_command(key)) {
            out.insert(out.len() - 1, b'\t');
            self.has_tab = true;
        }
    }
}

/// Appends a record's line as JSON, using base64 only for fields that are not valid UTF-8.
pub(crate) fn write_json(record: &Record, naming: Naming, version: Version, out: &mut Vec<u8>) {
    write_fields(record, naming, Some(naming.split(&record.key).1), Some(&record.value), Some(version), out);
}

fn write_fields(
    Record { key, value, ttl_ms, part, .. }: &Record,
    naming: Naming,
    plain_key: Option<&[u8]>,
    plain_value: Option<&[u8]>,
    version: Option<Version>,
    out: &mut Vec<u8>,
) {
    let [key_text, value_text] = [plain_key, plain_value].map(|plain| str::from_utf8(plain?).ok());
    let (database, key) = naming.split(key);
    let written = DumpJson {
        db: Some(database.number()).filter(|number| *number > 0),
        typed: Typed::new(Database::default(), part.as_deref()),
        key: key_text,
        key_b64: key_text.is_none().then(|| BASE64.encode(key)),
        value: value_text.filter(|_| part.is_none()),
        value_b64: value_text.is_none().then(|| BASE64.encode(value)),
        version: version.map(|version| version.to_string()),
        ttl_ms: *ttl_ms,
    };
    // Serializing these fields into a vector cannot fail.
    if serde_json::to_writer(&mut *out, &written).is_ok() {
        out.push(b'\n');
    }
}

/// Whether a field can appear in a plain line: it has no separators and no terminal control characters.
pub fn fits_plain(field: &[u8]) -> bool {
    str::from_utf8(field).is_ok_and(|text| !text.contains(char::is_control))
}

/// What [`Lines::next`] found.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Found {
    /// A line was read into the buffer.
    Line,
    /// A line of this length was skipped, because it exceeds [`LINE_LIMIT`].
    TooLong(u64),
    /// The end of the input.
    End,
}

/// Reads lines, with bounded memory.
#[derive(Debug)]
pub(crate) struct Lines<R> {
    reader: BufReader<R>,
    /// Bytes read.
    pub(crate) read: u64,
    limit: usize,
}

impl<R: Read> Lines<R> {
    /// Reads from `reader` with a buffer of `piece` bytes.
    pub(crate) fn new(reader: R, piece: usize) -> Self {
        Self { reader: BufReader::with_capacity(piece, reader), read: 0, limit: LINE_LIMIT }
    }

    /// Reads the next line into `line`, without its line feed.
    ///
    /// # Errors
    /// If the input cannot be read.
    pub(crate) fn next(&mut self, line: &mut Vec<u8>) -> io::Result<Found> {
        line.clear();
        let start = self.read;
        let mut skipped = 0;
        loop {
            let available = match self.reader.fill_buf() {
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                other => other?,
            };
            let end = available.iter().position(|byte| *byte == b'\n');
            let part = &available[..end.unwrap_or(available.len())];
            if skipped > 0 || line.len() + part.len() > self.limit {
                skipped += line.len() as u64 + part.len() as u64;
                line.clear();
            } else {
                line.extend_from_slice(part);
            }
            let is_end = available.is_empty();
            let used = end.map_or(available.len(), |end| end + 1);
            self.reader.consume(used);
            self.read += used as u64;
            if end.is_some() || is_end {
                break;
            }
        }
        if self.read == start {
            return Ok(Found::End);
        }
        if start == 0 && line.starts_with(BYTE_ORDER_MARK) {
            line.drain(..BYTE_ORDER_MARK.len());
        }
        Ok(if skipped > 0 { Found::TooLong(skipped) } else { Found::Line })
    }
}

#[cfg(test)]
mod tests;
