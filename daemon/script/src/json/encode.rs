//! Writes Lua values as JSON. Metatables are ignored, so no code of the script runs meanwhile.

use mlua::{Function, Lua, LuaString, Table, Value};

use super::settings::{PRECISION_MAX, Settings};
use crate::library::{DEPTH_MAX, Error, check_length, too_deep};

/// Larger integers have more than 14 digits, and are written with an exponent.
const PLAIN_INTEGER_MAX: u64 = 99_999_999_999_999;

struct Encoder<'a> {
    lua: &'a Lua,
    text: Vec<u8>,
    settings: Settings,
}

pub(super) fn document(lua: &Lua, settings: Settings, value: &Value) -> Result<Value, Error> {
    let mut encoder = Encoder { lua, text: Vec::new(), settings };
    encoder.value(value, 0)?;
    Ok(Value::String(lua.create_string(encoder.text)?))
}

fn refusal(type_name: &str, reason: &str) -> Error {
    Error::Invalid(format!("Cannot serialise {type_name}: {reason}"))
}

/// The highest key of a table whose keys are all positive integers, or else 0.
fn array_length(table: &Table, settings: &Settings) -> Result<i64, Error> {
    let mut length = 0;
    let mut count = 0;
    // Reading the values as booleans avoids creating a reference to each.
    for pair in table.pairs::<Value, bool>() {
        let (Value::Integer(index @ 1..), _) = pair? else { return Ok(0) };
        length = index.max(length);
        count += 1;
    }
    let safe = settings.sparse_safe as i64;
    let ratio = settings.sparse_ratio as i64;
    if ratio > 0 && length > safe.max(ratio * count) {
        return if settings.converts_sparse {
            Ok(0)
        } else {
            Err(refusal("table", "excessively sparse array"))
        };
    }
    Ok(length)
}

impl Encoder<'_> {
    /// The text needs its own limit, because it is outside Lua's memory and can repeat a table any number of times.
    fn put(&mut self, bytes: &[u8]) -> Result<(), Error> {
        check_length(self.text.len() + bytes.len())?;
        self.text.extend_from_slice(bytes);
        Ok(())
    }

    /// Writes a value that is inside `depth` tables.
    fn value(&mut self, value: &Value, depth: usize) -> Result<(), Error> {
        match value {
            Value::String(text) => self.string(&text.as_bytes()),
            Value::Integer(_) | Value::Number(_) => self.number(value),
            Value::Boolean(true) => self.put(b"true"),
            Value::Boolean(false) => self.put(b"false"),
            Value::Table(_) if depth == self.settings.encode_depth => {
                Err(Error::Invalid(format!("Cannot serialise, excessive nesting ({})", depth + 1)))
            }
            Value::Table(_) if depth == DEPTH_MAX => Err(too_deep()),
            Value::Table(table) => match array_length(table, &self.settings)? {
                0 => self.object(table, depth + 1),
                length => self.array(table, length, depth + 1),
            },
            _ if value.is_nil() || value.is_null() => self.put(b"null"),
            _ => Err(refusal(value.type_name(), "type not supported")),
        }
    }

    fn number(&mut self, number: &Value) -> Result<(), Error> {
        match number {
            Value::Number(float) if !float.is_finite() && self.settings.encodes_invalid_as_null => {
                self.put(b"null")
            }
            Value::Number(float) if !float.is_finite() && !self.settings.encodes_invalid_numbers => {
                Err(refusal("number", "must not be NaN or Inf"))
            }
            _ if self.settings.precision < PRECISION_MAX => {
                let format: Function = self.lua.globals().raw_get::<Table>("string")?.raw_get("format")?;
                self.put(
                    &format
                        .call::<LuaString>((format!("%.{}g", self.settings.precision), number))?
                        .as_bytes(),
                )
            }
            Value::Integer(integer) if integer.unsigned_abs() <= PLAIN_INTEGER_MAX => {
                self.put(itoa::Buffer::new().format(*integer).as_bytes())
            }
            // Lua and cjson both format numbers with `%.14g`.
            _ => self.put(&self.lua.unpack::<LuaString>(number.clone())?.as_bytes()),
        }
    }

    fn string(&mut self, mut rest: &[u8]) -> Result<(), Error> {
        let digit = |nibble: u8| b"0123456789abcdef"[usize::from(nibble)];
        self.put(b"\"")?;
        while let Some(at) = rest.iter().position(|byte| matches!(byte, 0..0x20 | 0x7f | b'"' | b'\\' | b'/'))
        {
            self.put(&rest[..at])?;
            match rest[at] {
                byte @ (b'"' | b'\\' | b'/') => self.put(&[b'\\', byte]),
                0x08 => self.put(b"\\b"),
                0x0c => self.put(b"\\f"),
                b'\n' => self.put(b"\\n"),
                b'\r' => self.put(b"\\r"),
                b'\t' => self.put(b"\\t"),
                byte => self.put(&[b'\\', b'u', b'0', b'0', digit(byte >> 4), digit(byte & 0xf)]),
            }?;
            rest = &rest[at + 1..];
        }
        self.put(rest)?;
        self.put(b"\"")
    }

    fn array(&mut self, table: &Table, length: i64, depth: usize) -> Result<(), Error> {
        for index in 1..=length {
            self.put(if index == 1 { b"[" } else { b"," })?;
            self.value(&table.raw_get(index)?, depth)?;
        }
        self.put(b"]")
    }

    fn object(&mut self, table: &Table, depth: usize) -> Result<(), Error> {
        self.put(b"{")?;
        for (at, pair) in table.pairs::<Value, Value>().enumerate() {
            let (key, value) = pair?;
            if at > 0 {
                self.put(b",")?;
            }
            match &key {
                Value::String(name) => self.string(&name.as_bytes())?,
                Value::Integer(_) | Value::Number(_) => {
                    self.put(b"\"")?;
                    self.number(&key)?;
                    self.put(b"\"")?;
                }
                _ => return Err(refusal(key.type_name(), "table key must be a number or string")),
            }
            self.put(b":")?;
            self.value(&value, depth)?;
        }
        self.put(b"}")
    }
}
