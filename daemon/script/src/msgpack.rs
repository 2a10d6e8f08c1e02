//! The `cmsgpack` library. As in Redis, it lacks MessagePack's binary and extension types.

use mlua::{Lua, MultiValue, Table, Value};
use rmp::Marker;
use rmp::decode::{self, NumValueReadError, ValueReadError};
use rmp::encode::{self, ValueWriteError};

use crate::library::{
    Arguments, DEPTH_MAX, Error, Functions, RESULTS_MAX, Results, check_length, over_limit, too_deep,
};
use crate::memory;

pub(crate) static FUNCTIONS: Functions = &[
    ("pack", pack),
    ("unpack", |call| unpack(call, 0, 0)),
    ("unpack_limit", |call| unpack(call, call.number(2)? as i64, call.integer_or(3, 0)?)),
    ("unpack_one", |call| unpack(call, 1, call.integer_or(2, 0)?)),
];

/// As in Redis, a table inside this many others is packed as nil.
const PACKED_DEPTH_MAX: usize = 16;
const TRUNCATED: &str = "Missing bytes in input.";

// A marker is examined before its value is read, so a read can fail only at the end of the input.
impl From<ValueReadError> for Error {
    fn from(_: ValueReadError) -> Self {
        TRUNCATED.into()
    }
}

impl From<NumValueReadError> for Error {
    fn from(_: NumValueReadError) -> Self {
        TRUNCATED.into()
    }
}

impl From<ValueWriteError> for Error {
    fn from(error: ValueWriteError) -> Self {
        Self::Invalid(error.to_string())
    }
}

fn pack(call: &Arguments<'_>) -> Results {
    if call.values.is_empty() {
        return Err(call.error(0, "MessagePack pack needs input."));
    }
    let mut out = Vec::new();
    call.values.iter().try_for_each(|value| write(&mut out, value, 0))?;
    call.results(call.lua.create_string(out)?)
}

/// Writes a value that is inside `depth` tables.
fn write(out: &mut Vec<u8>, value: &Value, depth: usize) -> Result<(), Error> {
    match value {
        Value::String(text) => {
            let text = text.as_bytes();
            check_length(out.len() + text.len())?;
            encode::write_str_len(out, text.len() as u32)?;
            out.extend_from_slice(&text);
        }
        Value::Integer(number) => _ = encode::write_sint(out, *number)?,
        // Negative zero is the only small whole number that is not a `Value::Integer`.
        Value::Number(0.0) => out.push(Marker::FixPos(0).to_u8()),
        Value::Number(number) if f64::from(*number as f32) == *number => {
            encode::write_f32(out, *number as f32)?
        }
        Value::Number(number) => encode::write_f64(out, *number)?,
        Value::Boolean(true) => out.push(Marker::True.to_u8()),
        Value::Boolean(false) => out.push(Marker::False.to_u8()),
        Value::Table(table) if depth < PACKED_DEPTH_MAX => write_table(out, table, depth + 1)?,
        _ => out.push(Marker::Null.to_u8()),
    }
    check_length(out.len())
}

/// Writes an array if the keys are the integers from 1 without a gap, and otherwise a map.
fn write_table(out: &mut Vec<u8>, table: &Table, depth: usize) -> Result<(), Error> {
    let mut len = 0;
    let mut highest = 0;
    // Reading the values as booleans avoids creating a reference to each.
    table.for_each(|key: Value, _: bool| {
        highest = if let Value::Integer(index @ 1..) = key { highest.max(index) } else { i64::MAX };
        len += 1;
        Ok(())
    })?;
    if highest == i64::from(len) {
        encode::write_array_len(out, len)?;
        return (1..=len).try_for_each(|index| write(out, &table.raw_get(index)?, depth));
    }
    encode::write_map_len(out, len)?;
    table.pairs().try_for_each(|pair| {
        let (key, value) = pair?;
        write(out, &key, depth)?;
        write(out, &value, depth)
    })
}

/// Returns all values if `limit` and `offset` are both 0. Otherwise it returns the next offset, or -1 at the end of the
/// input, and then up to `limit` values.
fn unpack(call: &Arguments<'_>, limit: i64, offset: i64) -> Results {
    let input = call.string(1)?.as_bytes();
    let is_whole = limit == 0 && offset == 0;
    let (Ok(limit), Ok(offset)) = (usize::try_from(limit), usize::try_from(offset)) else {
        return Err(Error::Invalid(format!(
            "Invalid request to unpack with offset of {offset} and limit of {limit}."
        )));
    };
    let beyond =
        || Error::Invalid(format!("Start offset {offset} greater than input length {}.", input.len()));
    let mut rest = input.get(offset..).ok_or_else(beyond)?;
    let mut values = MultiValue::new();
    while !rest.is_empty() && (is_whole || values.len() < limit) {
        if values.len() == RESULTS_MAX {
            return Err(over_limit(
                "too many return values at once; use unpack_one or unpack_limit instead.",
            ));
        }
        values.push_back(memory::convert(call.lua, rest.len(), || read(call.lua, &mut rest, 0))??);
    }
    if !is_whole {
        values.push_front(Value::Integer(if rest.is_empty() {
            -1
        } else {
            (input.len() - rest.len()) as i64
        }));
    }
    Ok(values)
}

/// Reads a value that is inside `depth` tables. Tables grow from empty: announced lengths are not trusted, and the order
/// of keys and the length of an array with nils then match Redis's.
fn read(lua: &Lua, rest: &mut &[u8], depth: usize) -> Result<Value, Error> {
    if depth > DEPTH_MAX {
        return Err(too_deep());
    }
    match Marker::from_u8(*rest.first().ok_or(TRUNCATED)?) {
        Marker::FixArray(_) | Marker::Array16 | Marker::Array32 => {
            let table = lua.create_table()?;
            for index in 1..=decode::read_array_len(rest)? {
                table.raw_seti(index as usize, read(lua, rest, depth + 1)?)?;
            }
            Ok(Value::Table(table))
        }
        Marker::FixMap(_) | Marker::Map16 | Marker::Map32 => {
            let table = lua.create_table()?;
            for _ in 0..decode::read_map_len(rest)? {
                match (read(lua, rest, depth + 1)?, read(lua, rest, depth + 1)?) {
                    (Value::Nil, _) => return Err("table index is nil".into()),
                    (Value::Number(key), _) if key.is_nan() => return Err("table index is NaN".into()),
                    (key, value) => table.raw_set(key, value)?,
                }
            }
            Ok(Value::Table(table))
        }
        marker => read_scalar(lua, rest, marker),
    }
}

fn read_scalar(lua: &Lua, rest: &mut &[u8], marker: Marker) -> Result<Value, Error> {
    use Marker::{FixNeg, FixPos, I8, I16, I32, I64, U8, U16, U32, U64};
    Ok(match marker {
        Marker::Null => decode::read_nil(rest).map(|()| Value::Nil)?,
        Marker::True | Marker::False => Value::Boolean(decode::read_bool(rest)?),
        FixPos(_) | FixNeg(_) | U8 | U16 | U32 | U64 | I8 | I16 | I32 | I64 => {
            Value::Number(decode::read_int(rest)?)
        }
        Marker::F32 => Value::Number(decode::read_f32(rest)?.into()),
        Marker::F64 => Value::Number(decode::read_f64(rest)?),
        Marker::FixStr(_) | Marker::Str8 | Marker::Str16 | Marker::Str32 => {
            let len = decode::read_str_len(rest)? as usize;
            Value::String(lua.create_string(rest.split_off(..len).ok_or(TRUNCATED)?)?)
        }
        _ => return Err("Bad data format in input.".into()),
    })
}
