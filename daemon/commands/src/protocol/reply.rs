//! Replies, and their encodings in RESP2 and RESP3.

use std::borrow::Cow;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::entry::StreamEntry;
use super::limit::{Limit, LimitError};

/// Most bytes of a client's word that an error repeats.
const ECHOED_BYTES_MAX: usize = 128;
/// An upper bound on the framing bytes of one value.
const FRAMING_BYTES: usize = 32;

/// The version of the protocol that a connection has chosen.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Protocol {
    /// RESP2.
    #[default]
    V2,
    /// RESP3.
    V3,
}

/// A reply. RESP2 gets the nearest equivalent of the types that it lacks.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Reply {
    /// A line of text. Line breaks in it become spaces.
    Status(Cow<'static, str>),
    /// An error that Redis has too, or the failure of a whole unit. It begins with its code. Line breaks become spaces.
    Error(Cow<'static, str>),
    /// Any other error. It fails the transaction or script in which it occurs.
    Refused(LimitError),
    /// A number.
    Integer(i64),
    /// A string.
    Bulk(Bytes),
    /// Human-readable text.
    Text(String),
    /// A null value.
    Nil,
    /// A null array.
    NilArray,
    /// A truth value.
    Boolean(bool),
    /// A floating-point number.
    Double(f64),
    /// The digits of an integer of any size.
    BigNumber(String),
    /// A list.
    Array(Vec<Reply>),
    /// A set.
    Set(Vec<Reply>),
    /// Pairs of key and value.
    Map(Vec<(Reply, Reply)>),
    /// Pairs such as members and their scores: an array of pairs in RESP3, and a flat array in RESP2.
    Pairs(Vec<(Reply, Reply)>),
    /// A map that RESP2 gets as an array of pairs, not as a flat array.
    NestedMap(Vec<(Reply, Reply)>),
    /// A reply that is already encoded for its connection.
    Encoded(Bytes),
    /// An entry of a stream.
    Entry(Box<StreamEntry>),
    /// A longitude or latitude. It is a floating-point number that has [fixed decimals](Self::decimals).
    Coordinate(f64),
}

/// The usual reply to a success.
pub const OK: Reply = Reply::Status(Cow::Borrowed("OK"));
/// Redis's error for an unknown or misplaced option.
pub const SYNTAX: Reply = Reply::Error(Cow::Borrowed("ERR syntax error"));
pub(crate) const WRONG_TYPE: Reply =
    Reply::Error(Cow::Borrowed("WRONGTYPE Operation against a key holding the wrong kind of value"));
pub(crate) const NOT_AN_INTEGER: Reply =
    Reply::Error(Cow::Borrowed("ERR value is not an integer or out of range"));

/// Truncates a client's argument for quoting in an error message.
pub fn echoed(word: &[u8]) -> Cow<'_, str> {
    String::from_utf8_lossy(&word[..word.len().min(ECHOED_BYTES_MAX)])
}

/// Redis's error for a wrong number of arguments.
pub fn wrong_arity(command: &str) -> Reply {
    Reply::error(format!("ERR wrong number of arguments for '{command}' command"))
}

/// The refusal of the subcommand in `words[1]`, which lists the `supported` ones.
pub fn unknown_subcommand(words: &[Bytes], supported: &str) -> Reply {
    Limit::Subcommand
        .error(format!("ERR unknown subcommand '{}'. Supported here: {supported}", echoed(&words[1])))
}

impl From<LimitError> for Reply {
    fn from(error: LimitError) -> Self {
        Self::Refused(error)
    }
}

impl Reply {
    /// An error that Redis has too. For any other, use [`Limit::error`].
    pub fn error(text: impl Into<Cow<'static, str>>) -> Self {
        Self::Error(text.into())
    }

    /// A bulk string.
    pub fn bulk(bytes: impl Into<Bytes>) -> Self {
        Self::Bulk(bytes.into())
    }

    /// An array of strings.
    pub fn strings(items: impl IntoIterator<Item = Bytes>) -> Self {
        Self::Array(items.into_iter().map(Self::Bulk).collect())
    }

    /// An integer that saturates at `i64::MAX`.
    pub fn count(count: impl TryInto<i64>) -> Self {
        Self::Integer(count.try_into().unwrap_or(i64::MAX))
    }

    /// A map with fixed field names.
    pub fn fields<const N: usize>(fields: [(&'static str, Self); N]) -> Self {
        Self::Map(fields.into_iter().map(|(name, value)| (Self::bulk(name), value)).collect())
    }

    /// Formats a number as Redis 7.2 does: integers up to 2^62 exactly, and others with the fewest digits that identify
    /// them. An exponent replaces long runs of zeros.
    pub fn digits(number: f64) -> String {
        if number != 0.0 && number.fract() == 0.0 && number.abs() <= (1_u64 << 62) as f64 {
            return (number as i64).to_string();
        }
        let scientific = format!("{number:e}");
        let Some((significand, Ok(exponent))) =
            scientific.split_once('e').map(|(left, right)| (left, right.parse::<i32>()))
        else {
            return scientific.to_lowercase();
        };
        let last_digit_exponent =
            exponent + 1 - significand.bytes().filter(u8::is_ascii_digit).count() as i32;
        if (-6..8).contains(&last_digit_exponent) || exponent.abs() < 4 {
            number.to_string()
        } else {
            format!("{significand}e{exponent:+}")
        }
    }

    /// Formats a number as Redis does a coordinate: with 17 decimals, less any trailing zeros.
    pub fn decimals(number: f64) -> String {
        let mut text = format!("{number:.17}");
        text.truncate(text.trim_end_matches('0').trim_end_matches('.').len());
        text
    }

    /// An upper bound of the encoded length.
    pub fn size(&self) -> usize {
        FRAMING_BYTES
            + match self {
                Self::Status(text) | Self::Error(text) => text.len(),
                Self::Refused(error) => error.text.len(),
                Self::Bulk(bytes) | Self::Encoded(bytes) => bytes.len(),
                Self::Entry(entry) => entry.encoded_bytes(),
                Self::Text(text) | Self::BigNumber(text) => text.len(),
                Self::Array(items) | Self::Set(items) => items.iter().map(Self::size).sum(),
                Self::Map(pairs) | Self::Pairs(pairs) | Self::NestedMap(pairs) => {
                    pairs.iter().map(|(key, value)| key.size() + value.size()).sum()
                }
                Self::Integer(_)
                | Self::Nil
                | Self::NilArray
                | Self::Boolean(_)
                | Self::Double(_)
                | Self::Coordinate(_) => 0,
            }
    }

    /// Appends the line that begins an aggregate. Returns what precedes each of its pairs.
    pub(super) fn put_header(&self, protocol: Protocol, out: &mut Vec<u8>) -> &'static [u8] {
        let is_v3 = protocol == Protocol::V3;
        match self {
            Self::Set(items) if is_v3 => put_number(out, b'~', items.len()),
            Self::Array(items) | Self::Set(items) => put_number(out, b'*', items.len()),
            Self::Pairs(pairs) | Self::NestedMap(pairs) if is_v3 == matches!(self, Self::Pairs(_)) => {
                put_number(out, b'*', pairs.len());
                return b"*2\r\n";
            }
            Self::Map(pairs) | Self::NestedMap(pairs) if is_v3 => put_number(out, b'%', pairs.len()),
            Self::Map(pairs) | Self::Pairs(pairs) | Self::NestedMap(pairs) => {
                put_number(out, b'*', 2 * pairs.len())
            }
            Self::Entry(entry) => put_entry_head(out, entry),
            _ => {}
        }
        b""
    }

    /// Appends the encoded reply to `out`.
    pub fn encode(&self, protocol: Protocol, out: &mut Vec<u8>) {
        let is_v3 = protocol == Protocol::V3;
        match self {
            Self::Status(text) => put_line(out, b'+', text),
            Self::Error(text) => put_line(out, b'-', text),
            Self::Refused(error) => put_line(out, b'-', &error.text),
            Self::Integer(number) => put_number(out, b':', *number),
            Self::Bulk(bytes) => put_string(out, b'$', bytes),
            Self::Text(text) if is_v3 => put_string(out, b'=', format!("txt:{text}").as_bytes()),
            Self::BigNumber(digits) if is_v3 => put_line(out, b'(', digits),
            Self::Text(text) | Self::BigNumber(text) => put_string(out, b'$', text.as_bytes()),
            Self::Nil | Self::NilArray if is_v3 => put_line(out, b'_', ""),
            Self::Nil => put_number(out, b'$', -1),
            Self::NilArray => put_number(out, b'*', -1),
            Self::Boolean(truth) if is_v3 => put_line(out, b'#', if *truth { "t" } else { "f" }),
            Self::Boolean(truth) => put_number(out, b':', i64::from(*truth)),
            Self::Double(number) if is_v3 => put_line(out, b',', &Self::digits(*number)),
            Self::Double(number) => put_string(out, b'$', Self::digits(*number).as_bytes()),
            Self::Coordinate(number) if is_v3 => put_line(out, b',', &Self::decimals(*number)),
            Self::Coordinate(number) => put_string(out, b'$', Self::decimals(*number).as_bytes()),
            Self::Array(items) | Self::Set(items) => {
                self.put_header(protocol, out);
                items.iter().for_each(|item| item.encode(protocol, out));
            }
            Self::Map(pairs) | Self::Pairs(pairs) | Self::NestedMap(pairs) => {
                let pair_header = self.put_header(protocol, out);
                for (first, second) in pairs {
                    out.extend_from_slice(pair_header);
                    [first, second].into_iter().for_each(|item| item.encode(protocol, out));
                }
            }
            Self::Encoded(bytes) => out.extend_from_slice(bytes),
            Self::Entry(entry) => {
                put_entry_head(out, entry);
                entry.words().for_each(|word| put_string(out, b'$', &word));
            }
        }
    }
}

/// Appends a line with its line breaks replaced, so that text cannot inject a second reply.
fn put_line(out: &mut Vec<u8>, kind: u8, text: &str) {
    out.push(kind);
    out.extend(text.bytes().map(|byte| if matches!(byte, b'\r' | b'\n' | 0) { b' ' } else { byte }));
    out.extend_from_slice(b"\r\n");
}

pub(super) fn put_number(out: &mut Vec<u8>, kind: u8, number: impl itoa::Integer) {
    put_line(out, kind, itoa::Buffer::new().format(number));
}

fn put_string(out: &mut Vec<u8>, kind: u8, bytes: &[u8]) {
    put_number(out, kind, bytes.len());
    // Otherwise the line break would double a buffer that a long string has just filled.
    out.reserve(bytes.len() + 2);
    out.extend_from_slice(bytes);
    out.extend_from_slice(b"\r\n");
}

/// Appends what precedes the words of a stream's entry.
fn put_entry_head(out: &mut Vec<u8>, entry: &StreamEntry) {
    put_number(out, b'*', 2);
    put_string(out, b'$', entry.id().as_bytes());
    put_number(out, b'*', entry.word_count());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replies_encode_per_protocol_version_without_embedded_line_breaks() {
        for (reply, v2, v3) in [
            (Reply::error("ERR a\r\n+OK"), "-ERR a  +OK\r\n", "-ERR a  +OK\r\n"),
            (Reply::Nil, "$-1\r\n", "_\r\n"),
            (Reply::NilArray, "*-1\r\n", "_\r\n"),
            (Reply::Text("a".to_owned()), "$1\r\na\r\n", "=5\r\ntxt:a\r\n"),
            (Reply::Double(1.5), "$3\r\n1.5\r\n", ",1.5\r\n"),
            (Reply::Coordinate(-180.0), "$4\r\n-180\r\n", ",-180\r\n"),
            (Reply::Coordinate(0.1), "$19\r\n0.10000000000000001\r\n", ",0.10000000000000001\r\n"),
            (Reply::Double(-1e300), "$7\r\n-1e+300\r\n", ",-1e+300\r\n"),
            (Reply::Set(vec![Reply::Boolean(true)]), "*1\r\n:1\r\n", "~1\r\n#t\r\n"),
            (Reply::fields([("a", OK)]), "*2\r\n$1\r\na\r\n+OK\r\n", "%1\r\n$1\r\na\r\n+OK\r\n"),
        ] {
            for (protocol, expected) in [(Protocol::V2, v2), (Protocol::V3, v3)] {
                let mut out = Vec::new();
                reply.encode(protocol, &mut out);
                assert_eq!(out, expected.as_bytes());
                assert!(out.len() <= reply.size());
            }
        }
    }
}
