//! Converts between Lua's values and replies, by the rules of Redis.

use bytes::{Bytes, BytesMut};
use haystack_commands::protocol::{Limit, Protocol, Reply};
use mlua::{IntoLua, Lua, LuaString, Result, Table, Value};

use crate::memory;

/// The maximum nesting depth of a reply.
const DEPTH_MAX: usize = 128;
/// Enough for the words of most commands.
const WORDS_BUFFER_BYTES: usize = 128;

fn tagged(lua: &Lua, tag: &str, value: impl IntoLua) -> Result<Value> {
    lua.create_table_from([(tag, value)]).map(Value::Table)
}

/// Converts words to a Lua array. Returns `None` for no words, since Lua code creates an empty table more cheaply.
pub(crate) fn strings(
    lua: &Lua,
    words: impl Iterator<Item = impl AsRef<[u8]>> + Clone,
) -> Result<Option<Table>> {
    let bytes = words.clone().map(|word| 1 + word.as_ref().len()).sum();
    (bytes > 0)
        .then(|| memory::convert(lua, bytes, || lua.create_sequence_from(words.map(LuaString::wrap)))?)
        .transpose()
}

fn array(lua: &Lua, values: impl Iterator<Item = Result<Value>>) -> Result<Value> {
    let table = lua.create_table_with_capacity(values.size_hint().0, 0)?;
    (1..).zip(values).try_for_each(|(index, value)| table.raw_seti(index, value?))?;
    Ok(Value::Table(table))
}

/// Converts a command's reply to the Lua value that `redis.pcall` returns.
pub(crate) fn from_reply(lua: &Lua, reply: &Reply, protocol: Protocol) -> Result<Value> {
    let is_v3 = protocol == Protocol::V3;
    let convert = |item| from_reply(lua, item, protocol);
    match reply {
        Reply::Status(text) => tagged(lua, "ok", &**text),
        Reply::Error(text) => tagged(lua, "err", &**text),
        Reply::Integer(number) => Ok(Value::Number(*number as f64)),
        Reply::Bulk(bytes) => lua.create_string(bytes).map(Value::String),
        Reply::Nil | Reply::NilArray => Ok(if is_v3 { Value::Nil } else { Value::Boolean(false) }),
        Reply::Boolean(truth) => {
            Ok(if is_v3 { Value::Boolean(*truth) } else { Value::Integer((*truth).into()) })
        }
        Reply::Double(number) if is_v3 => tagged(lua, "double", *number),
        Reply::Double(number) => Reply::digits(*number).into_lua(lua),
        // Redis parses its own reply, so a coordinate near zero loses digits.
        Reply::Coordinate(number) if is_v3 => {
            tagged(lua, "double", Reply::decimals(*number).parse().unwrap_or(*number))
        }
        Reply::Coordinate(number) => Reply::decimals(*number).into_lua(lua),
        Reply::BigNumber(digits) if is_v3 => tagged(lua, "big_number", &**digits),
        Reply::Text(text) if is_v3 => {
            tagged(lua, "verbatim_string", lua.create_table_from([("string", &**text), ("format", "txt")])?)
        }
        Reply::BigNumber(text) | Reply::Text(text) => text.as_str().into_lua(lua),
        Reply::Set(items) if is_v3 => {
            let set = lua.create_table()?;
            items.iter().try_for_each(|item| set.raw_set(convert(item)?, true))?;
            tagged(lua, "set", set)
        }
        Reply::Array(items) | Reply::Set(items) => array(lua, items.iter().map(convert)),
        Reply::Map(pairs) | Reply::NestedMap(pairs) if is_v3 => {
            let map = lua.create_table()?;
            pairs.iter().try_for_each(|(key, value)| map.raw_set(convert(key)?, convert(value)?))?;
            tagged(lua, "map", map)
        }
        Reply::Map(pairs) | Reply::Pairs(pairs) if !is_v3 => {
            array(lua, pairs.iter().flat_map(|(first, second)| [first, second]).map(convert))
        }
        Reply::Map(pairs) | Reply::Pairs(pairs) | Reply::NestedMap(pairs) => array(
            lua,
            pairs.iter().map(|(first, second)| array(lua, [first, second].into_iter().map(convert))),
        ),
        Reply::Entry(entry) => {
            let words = lua.create_table_with_capacity(entry.word_count(), 0)?;
            (1..)
                .zip(entry.words())
                .try_for_each(|(index, word)| words.raw_seti(index, lua.create_string(word)?))?;
            array(lua, [entry.id().into_lua(lua), Ok(Value::Table(words))].into_iter())
        }
        Reply::Refused(error) => Err(mlua::Error::external(error.clone())),
        Reply::Encoded(_) => Err(mlua::Error::runtime("a command returned the reply of another script")),
    }
}

/// Bytes that may still be copied out of Lua. Repeated references to one string or table could otherwise expand without
/// bound.
pub(crate) struct Budget {
    limit: usize,
    spent: usize,
}

impl Budget {
    pub(crate) const fn new(limit: usize) -> Self {
        Self { limit, spent: 0 }
    }

    fn take(&mut self, bytes: usize) -> Result<()> {
        self.spent += bytes;
        if self.spent <= self.limit {
            return Ok(());
        }
        let reason = format!("its reply or its arguments exceed {} bytes", self.limit);
        Err(mlua::Error::external(Limit::DataSize.abort(reason)))
    }

    pub(crate) fn copy(&mut self, bytes: &[u8]) -> Result<Bytes> {
        self.take(bytes.len()).map(|()| Bytes::copy_from_slice(bytes))
    }

    fn text(&mut self, text: &LuaString) -> Result<String> {
        self.copy(&text.as_bytes()).map(|bytes| String::from_utf8_lossy(&bytes).into_owned())
    }

    /// Converts the arguments of `redis.call` to words that share one buffer. Returns `None` unless all are strings or
    /// numbers.
    pub(crate) fn words(&mut self, values: &[Value]) -> Result<Option<Vec<Bytes>>> {
        let mut buffer = BytesMut::with_capacity(WORDS_BUFFER_BYTES);
        let mut words = Vec::with_capacity(values.len());
        for value in values {
            match value {
                Value::String(text) => buffer.extend_from_slice(&text.as_bytes()),
                Value::Integer(number) => {
                    buffer.extend_from_slice(itoa::Buffer::new().format(*number).as_bytes())
                }
                // Negative zero must be a valid integer, as in `redis.call("lrange", key, -count, -1)`.
                Value::Number(0.0) => buffer.extend_from_slice(b"0"),
                Value::Number(number) => buffer.extend_from_slice(Reply::digits(*number).as_bytes()),
                _ => return Ok(None),
            }
            self.take(buffer.len())?;
            words.push(buffer.split().freeze());
        }
        Ok(Some(words))
    }

    /// Converts a script's return value to a reply. `protocol` is the version that the script has chosen.
    pub(crate) fn reply(&mut self, value: &Value, protocol: Protocol, depth: usize) -> Result<Reply> {
        self.take(size_of::<Reply>())?;
        Ok(match value {
            _ if depth > DEPTH_MAX => Reply::error("ERR reached lua stack limit"),
            Value::String(text) => Reply::Bulk(self.copy(&text.as_bytes())?),
            Value::Integer(number) => Reply::Integer(*number),
            Value::Number(number) => Reply::Integer(*number as i64),
            Value::Boolean(truth) if protocol == Protocol::V3 => Reply::Boolean(*truth),
            Value::Boolean(true) => Reply::Integer(1),
            Value::Table(table) => self.table(table, protocol, depth + 1)?,
            _ => Reply::Nil,
        })
    }

    fn table(&mut self, table: &Table, protocol: Protocol, depth: usize) -> Result<Reply> {
        for (tag, reply) in [("err", Reply::Error as fn(_) -> _), ("ok", Reply::Status)] {
            if let Value::String(text) = table.raw_get(tag)? {
                return Ok(reply(self.text(&text)?.into()));
            }
        }
        match table.raw_get("double")? {
            Value::Number(number) => return Ok(Reply::Double(number)),
            Value::Integer(number) => return Ok(Reply::Double(number as f64)),
            _ => {}
        }
        if let Value::String(digits) = table.raw_get("big_number")? {
            return self.text(&digits).map(Reply::BigNumber);
        }
        if let Value::Table(verbatim) = table.raw_get("verbatim_string")?
            && let Value::String(text) = verbatim.raw_get("string")?
        {
            return self.text(&text).map(Reply::Text);
        }
        let mut convert = |value: Value| self.reply(&value, protocol, depth);
        if let Value::Table(map) = table.raw_get("map")? {
            let pairs =
                map.pairs().map(|pair| pair.and_then(|(key, value)| Ok((convert(key)?, convert(value)?))));
            return pairs.collect::<Result<_>>().map(Reply::Map);
        }
        if let Value::Table(set) = table.raw_get("set")? {
            return set
                .pairs::<Value, Value>()
                .map(|pair| convert(pair?.0))
                .collect::<Result<_>>()
                .map(Reply::Set);
        }
        table.sequence_values().map(|value| convert(value?)).collect::<Result<_>>().map(Reply::Array)
    }
}
