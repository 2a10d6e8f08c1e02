//! The `struct` library, which converts between Lua values and binary records. On every host, its defaults are those of a
//! 64-bit little-endian machine.

use mlua::{MultiValue, Value};

use crate::library::{Arguments, Error, Functions, RESULTS_MAX, Results, check_length, over_limit};

pub(crate) static FUNCTIONS: Functions = &[("pack", pack), ("size", size), ("unpack", unpack)];

const INTEGER_BYTES_MAX: usize = 32;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Signed,
    Unsigned,
    Float,
    /// A string of the item's size. With size 0, the whole string is packed, and the previous value is the size to unpack.
    Characters,
    ZeroTerminated,
    Padding,
}

/// Parses the format, which is the first argument of every function.
struct Format<'a> {
    call: &'a Arguments<'a>,
    rest: &'a [u8],
    is_big_endian: bool,
    alignment: usize,
}

impl<'a> Format<'a> {
    const fn new(call: &'a Arguments<'a>, text: &'a [u8]) -> Self {
        Self { call, rest: text, is_big_endian: false, alignment: 1 }
    }

    fn number_or(&mut self, default: usize) -> Result<usize, Error> {
        let digits;
        (digits, self.rest) =
            self.rest.split_at(self.rest.iter().take_while(|byte| byte.is_ascii_digit()).count());
        if digits.is_empty() {
            return Ok(default);
        }
        Ok(String::from_utf8_lossy(digits).parse::<i32>().map_err(|_| "integral size overflow")? as usize)
    }

    /// The kind, the aligned offset and the size of the next item, if the previous item ends at `end`.
    fn next(&mut self, end: usize) -> Result<Option<(Kind, usize, usize)>, Error> {
        while let Some(&letter) = self.rest.split_off_first() {
            let integer = if letter.is_ascii_lowercase() { Kind::Signed } else { Kind::Unsigned };
            let (kind, size) = match letter {
                b'b' | b'B' => (integer, 1),
                b'h' | b'H' => (integer, 2),
                b'i' | b'I' => (integer, self.number_or(4)?),
                b'l' | b'L' | b'T' => (integer, 8),
                b'f' => (Kind::Float, 4),
                b'd' => (Kind::Float, 8),
                b'x' => (Kind::Padding, 1),
                b's' => (Kind::ZeroTerminated, 0),
                b'c' => return Ok(Some((Kind::Characters, end, self.number_or(1)?))),
                _ => {
                    self.set_option(letter)?;
                    continue;
                }
            };
            if size > INTEGER_BYTES_MAX {
                return Err(Error::Invalid(format!(
                    "integral size {size} is larger than limit of {INTEGER_BYTES_MAX}"
                )));
            }
            return Ok(Some((kind, end.next_multiple_of(size.clamp(1, self.alignment)), size)));
        }
        Ok(None)
    }

    fn set_option(&mut self, letter: u8) -> Result<(), Error> {
        match letter {
            b' ' => {}
            b'<' | b'>' => self.is_big_endian = letter == b'>',
            b'!' => match self.number_or(8)? {
                alignment if alignment.is_power_of_two() => self.alignment = alignment,
                other => return Err(Error::Invalid(format!("alignment {other} is not a power of 2"))),
            },
            _ => {
                return Err(self
                    .call
                    .error(1, &format!("invalid format option '{}'", letter.escape_ascii())));
            }
        }
        Ok(())
    }

    fn write_number(&self, out: &mut Vec<u8>, kind: Kind, size: usize, number: f64) {
        let bits = match (kind, size) {
            (Kind::Float, 4) => (number as f32).to_bits().into(),
            (Kind::Float, _) => number.to_bits(),
            _ => number as i128 as u64,
        };
        let start = out.len();
        out.extend(bits.to_le_bytes());
        out.resize(start + size, 0);
        if self.is_big_endian {
            out[start..].reverse();
        }
    }

    fn read_number(&self, kind: Kind, bytes: &[u8]) -> f64 {
        let append = |bits: u64, byte: &u8| bits << 8 | u64::from(*byte);
        let bits =
            if self.is_big_endian { bytes.iter().fold(0, append) } else { bytes.iter().rfold(0, append) };
        let unused = 64 - 8 * bytes.len().clamp(1, 8);
        match (kind, bytes.len()) {
            (Kind::Float, 4) => f32::from_bits(bits as u32).into(),
            (Kind::Float, _) => f64::from_bits(bits),
            (Kind::Signed, _) => (bits.cast_signed() << unused >> unused) as f64,
            _ => bits as f64,
        }
    }
}

fn pack(call: &Arguments<'_>) -> Results {
    let text = call.string(1)?.as_bytes();
    let mut format = Format::new(call, &text);
    let mut out = Vec::new();
    let mut position = 1;
    while let Some((kind, offset, size)) = format.next(out.len())? {
        out.resize(offset, 0);
        position += usize::from(kind != Kind::Padding);
        match kind {
            Kind::Padding => out.push(0),
            Kind::Characters | Kind::ZeroTerminated => {
                let string = call.string(position)?.as_bytes();
                let size = if size == 0 { string.len() } else { size };
                out.extend_from_slice(
                    string.get(..size).ok_or_else(|| call.error(position, "string too short"))?,
                );
                out.extend((kind == Kind::ZeroTerminated).then_some(0));
            }
            _ => format.write_number(&mut out, kind, size, call.number(position)?),
        }
        check_length(out.len())?;
    }
    call.results(call.lua.create_string(out)?)
}

/// Returns the values, and then the position of the first unread byte.
fn unpack(call: &Arguments<'_>) -> Results {
    let text = call.string(1)?.as_bytes();
    let data = call.string(2)?.as_bytes();
    let first @ 1.. = call.integer_or(3, 1)? else {
        return Err(call.error(3, "offset must be 1 or greater"));
    };
    let mut format = Format::new(call, &text);
    let mut values = MultiValue::new();
    let mut end = first as usize - 1;
    let too_short = || call.error(2, "data string too short");
    while let Some((kind, offset, size)) = format.next(end)? {
        let rest = data.get(offset..).ok_or_else(too_short)?;
        let size = match (kind, size) {
            (Kind::ZeroTerminated, _) => {
                rest.iter().position(|byte| *byte == 0).ok_or("unfinished string in data")?
            }
            (Kind::Characters, 0) => {
                let previous = call.lua.coerce_number(values.pop_back().unwrap_or_default())?;
                usize::try_from(previous.ok_or("format 'c0' needs a previous size")? as i64)
                    .map_err(|_| too_short())?
            }
            _ => size,
        };
        let bytes = rest.get(..size).ok_or_else(too_short)?;
        match kind {
            Kind::Padding => {}
            _ if values.len() == RESULTS_MAX => return Err(over_limit("too many results")),
            Kind::Characters | Kind::ZeroTerminated => {
                values.push_back(Value::String(call.lua.create_string(bytes)?))
            }
            _ => values.push_back(Value::Number(format.read_number(kind, bytes))),
        }
        end = offset + size + usize::from(kind == Kind::ZeroTerminated);
    }
    values.push_back(Value::Number((end + 1) as f64));
    Ok(values)
}

fn size(call: &Arguments<'_>) -> Results {
    let text = call.string(1)?.as_bytes();
    let mut format = Format::new(call, &text);
    let mut end = 0;
    while let Some(item) = format.next(end)? {
        end = match item {
            (Kind::ZeroTerminated, ..) => return Err(call.error(1, "option 's' has no fixed size")),
            (Kind::Characters, _, 0) => return Err(call.error(1, "option 'c0' has no fixed size")),
            (_, offset, size) => offset + size,
        };
    }
    call.results(end)
}
