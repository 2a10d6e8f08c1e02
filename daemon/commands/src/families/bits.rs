//! The commands that treat a string as an array of bits. Bit 0 is the most significant bit of the first byte.

mod field;

use std::ops::Range;

use bytes::Bytes;
use haystack_wire::message::data::{Expiry, parse_number};
use haystack_wire::message::rows::End;

use crate::buffer::{Need, WriteBuffer};
use crate::context::integer;
use crate::event_classes::STRING;
use crate::family::Access::{Read, ReadWrite};
use crate::family::Prefetch::{Parts, Value};
use crate::family::{Definition, Keys, Request, command};
use crate::protocol::{Reply, SYNTAX, lowercase};
use field::{Field, Overflow};

pub(super) static COMMANDS: &[Definition] = &[
    command("bitcount", -2, Read, Parts(select_counted), bitcount),
    command("bitfield", -2, ReadWrite, Parts(select_fields), bitfield).notifies(STRING, "setbit"),
    command("bitfield_ro", -2, Read, Parts(select_fields), bitfield),
    command("bitop", -4, ReadWrite, Value, bitop).with_keys(Keys::Between(2, -1)).notifies(STRING, "set"),
    command("bitpos", -3, Read, Parts(select_first_window), bitpos),
    command("getbit", 3, Read, Parts(select_bit), getbit),
    command("setbit", 4, ReadWrite, Parts(select_bit), setbit).notifies(STRING, "setbit"),
];

/// `BITPOS` reads the rest of its range only if this many bytes lack the bit.
const FIRST_WINDOW_BYTES: usize = 4096;

/// What a subcommand of `BITFIELD` does to its field.
#[derive(Clone, Copy, Debug)]
enum Change {
    Set(i64, Overflow),
    Increment(i64, Overflow),
}

fn select_bit(words: &[Bytes], need: &mut Need) {
    if let Ok(field) = Field::parse_bit(&words[2]) {
        need.select_bytes(End::Front, field.bytes());
    }
}

fn select_fields(words: &[Bytes], need: &mut Need) {
    for (field, _) in parse_steps(&words[2..]).unwrap_or_default() {
        need.select_bytes(End::Front, field.bytes());
    }
}

/// The first and the last byte of the range that these words give: a start, an end and a unit.
fn byte_offsets(words: &[Bytes]) -> Option<(i64, i64)> {
    let offset = |at: usize, default| words.get(at).map_or(Some(default), |word| parse_number(word));
    let shift = if parse_unit(words.get(2)).is_ok_and(|unit| unit == 8) { 0 } else { 3 };
    Some((offset(0, 0)? >> shift, offset(1, -1)? >> shift))
}

fn select_counted(words: &[Bytes], need: &mut Need) {
    match byte_offsets(&words[2..]) {
        Some((0, -1)) => need.read_value(false),
        Some((first, last)) => need.select_between(first, last),
        None => {}
    }
}

fn select_first_window(words: &[Bytes], need: &mut Need) {
    let Some((first, last)) = byte_offsets(&words[3..]) else { return };
    let end = first.saturating_add(FIRST_WINDOW_BYTES as i64 - 1);
    need.select_between(first, if (first < 0) == (last < 0) { end.min(last) } else { end });
}

/// Pads the request's string with zeros, so that it has at least `len` bytes.
fn grow(request: &Request, buffer: &mut WriteBuffer, len: usize) -> Result<(), Reply> {
    if buffer.string_len(&request.keys[0])?.unwrap_or(0) < len {
        request.context.check_value(len)?;
        buffer.patch(&request.keys[0], len, Bytes::new())?;
    }
    Ok(())
}

/// Runs one subcommand of `BITFIELD`. As in Redis, setting a field to its current value is not a write.
fn update(
    buffer: &mut WriteBuffer,
    key: &Bytes,
    field: Field,
    change: Option<Change>,
) -> Result<Reply, Reply> {
    buffer.string_len(key)?;
    // A script that tests a Bloom filter may stop at its first zero. Guessing ones lets it go on to all its bits.
    let window = Field::window(&buffer.substring(key, field.bytes(), u8::MAX)?);
    let old = field.get(window);
    let new = match change {
        None => Some(old),
        Some(Change::Set(value, overflow)) => field.fit(field.widen(value), overflow),
        Some(Change::Increment(by, overflow)) => field.fit(i128::from(old) + i128::from(by), overflow),
    };
    let Some(new) = new else { return Ok(Reply::Nil) };
    if new != old {
        buffer.patch(key, field.bytes().start, field.set(window, new))?;
    }
    Ok(Reply::Integer(if matches!(change, Some(Change::Set(..))) { old } else { new }))
}

fn getbit(request: &Request, buffer: &mut WriteBuffer) -> Result<Reply, Reply> {
    update(buffer, &request.keys[0], Field::parse_bit(&request.words[2])?, None)
}

fn setbit(request: &Request, buffer: &mut WriteBuffer) -> Result<Reply, Reply> {
    let field = Field::parse_bit(&request.words[2])?;
    let Some(bit @ (0 | 1)) = parse_number(&request.words[3]) else {
        return Err(Reply::error("ERR bit is not an integer or out of range"));
    };
    grow(request, buffer, field.bytes().end)?;
    update(buffer, &request.keys[0], field, Some(Change::Set(bit, Overflow::Wrap)))
}

/// Parses the subcommands of `BITFIELD`.
fn parse_steps(mut words: &[Bytes]) -> Result<Vec<(Field, Option<Change>)>, Reply> {
    let mut overflow = Overflow::Wrap;
    let mut steps = Vec::new();
    while let [name, arguments @ ..] = words {
        words = match (&*lowercase(name), arguments) {
            (b"overflow", [mode, rest @ ..]) => {
                overflow = Overflow::parse(mode)?;
                rest
            }
            (b"get", [kind, offset, rest @ ..]) => {
                steps.push((Field::parse(kind, offset)?, None));
                rest
            }
            (name @ (b"set" | b"incrby"), [kind, offset, number, rest @ ..]) => {
                let change = if name == b"set" { Change::Set } else { Change::Increment };
                steps.push((Field::parse(kind, offset)?, Some(change(integer(number)?, overflow))));
                rest
            }
            _ => return Err(SYNTAX),
        };
    }
    Ok(steps)
}

fn bitfield(request: &Request, buffer: &mut WriteBuffer) -> Result<Reply, Reply> {
    let steps = parse_steps(&request.words[2..])?;
    let written_end = steps.iter().filter_map(|(field, change)| change.and(Some(field.bytes().end))).max();
    if written_end.is_some() && request.definition.access == Read {
        return Err(Reply::error("ERR BITFIELD_RO only supports the GET subcommand"));
    }
    grow(request, buffer, written_end.unwrap_or(0))?;
    let replies = steps.into_iter().map(|(field, change)| update(buffer, &request.keys[0], field, change));
    replies.collect::<Result<_, _>>().map(Reply::Array)
}

/// Parses the optional `BYTE` or `BIT` of a range, and returns the number of bits in that unit.
fn parse_unit(word: Option<&Bytes>) -> Result<usize, Reply> {
    match word.map(|word| lowercase(word)).as_deref() {
        None | Some(b"byte") => Ok(8),
        Some(b"bit") => Ok(1),
        Some(_) => Err(SYNTAX),
    }
}

/// The bits of a string of `len` bytes from one unit to another. Both offsets are inclusive, and count from the end if negative.
fn bit_range(len: usize, start: i64, end: i64, unit: usize) -> Range<usize> {
    let len = (len * 8 / unit) as i64;
    let [first, last] = [start, end].map(|at| if at < 0 { (len + at).max(0) } else { at });
    let last = last.min(len - 1);
    if first > last { 0..0 } else { first as usize * unit..(last as usize + 1) * unit }
}

/// The bytes that hold a range of bits, and the positions of those bits within them.
fn read_bits(
    buffer: &mut WriteBuffer,
    key: &Bytes,
    bits: &Range<usize>,
    guess: u8,
) -> Result<(Bytes, Range<usize>), Reply> {
    let bytes = buffer.substring(key, bits.start / 8..bits.end.div_ceil(8), guess)?;
    Ok((bytes, bits.start % 8..bits.start % 8 + bits.len()))
}

/// Divides a range of bits into the bits before its whole bytes, those bytes, and the bits after them.
fn split_range(bits: &Range<usize>) -> [Range<usize>; 3] {
    let start = bits.start.next_multiple_of(8).min(bits.end);
    let end = (bits.end / 8 * 8).max(start);
    [bits.start..start, start / 8..end / 8, end..bits.end]
}

fn is_set(value: &[u8], bit: usize) -> bool {
    value[bit / 8] & 0x80 >> (bit % 8) != 0
}

fn bitcount(request: &Request, buffer: &mut WriteBuffer) -> Result<Reply, Reply> {
    let Some(len) = buffer.string_len(&request.keys[0])? else { return Ok(Reply::Integer(0)) };
    let (start, end) = match request.words.len() {
        2 => (0, -1),
        4 | 5 => (request.integer(2)?, request.integer(3)?),
        _ => return Err(SYNTAX),
    };
    if start < 0 && end < start {
        return Ok(Reply::Integer(0));
    }
    let range = bit_range(len, start, end, parse_unit(request.words.get(4))?);
    let (value, bits) = read_bits(buffer, &request.keys[0], &range, 0)?;
    let [head, bytes, tail] = split_range(&bits);
    buffer.spend(0, bytes.len() as u64)?;
    let (words, rest) = value[bytes].as_chunks();
    let whole = words
        .iter()
        .map(|word| u128::from_ne_bytes(*word).count_ones())
        .chain(rest.iter().map(|byte| byte.count_ones()));
    Ok(Reply::count(
        whole.sum::<u32>() as usize + head.chain(tail).filter(|bit| is_set(&value, *bit)).count(),
    ))
}

fn bitpos(request: &Request, buffer: &mut WriteBuffer) -> Result<Reply, Reply> {
    let wants_set = match request.integer(2)? {
        bit @ (0 | 1) => bit == 1,
        _ => return Err(Reply::error("ERR The bit argument must be 1 or 0.")),
    };
    let Some(len) = buffer.string_len(&request.keys[0])? else {
        return Ok(Reply::Integer(-i64::from(wants_set)));
    };
    if request.words.len() > 6 {
        return Err(SYNTAX);
    }
    let offset = |at: usize| request.words.get(at).map(|word| integer(word)).transpose();
    let start = offset(3)?;
    let unit = parse_unit(request.words.get(5))?;
    let end = offset(4)?;
    let range = bit_range(len, start.unwrap_or(0), end.unwrap_or(-1), unit);
    let middle = range.end.min((range.start / 8 + FIRST_WINDOW_BYTES) * 8);
    for window in [range.start..middle, middle..range.end].iter().filter(|window| !window.is_empty()) {
        if let Some(bit) = find_bit(buffer, &request.keys[0], window, wants_set)? {
            return Ok(Reply::count(bit));
        }
    }
    // Unless the range has an explicit end, the string counts as padded with zeros.
    let is_padded = !wants_set && end.is_none() && !range.is_empty();
    Ok(if is_padded { Reply::count(range.end) } else { Reply::Integer(-1) })
}

/// The first bit in a range that is set, or that is clear.
fn find_bit(
    buffer: &mut WriteBuffer,
    key: &Bytes,
    range: &Range<usize>,
    wants_set: bool,
) -> Result<Option<usize>, Reply> {
    let unwanted = if wants_set { 0 } else { u8::MAX };
    // An unread byte seems to have the bit, so that the search asks for no further window.
    let (value, bits) = read_bits(buffer, key, range, !unwanted)?;
    let [head, bytes, _] = split_range(&bits);
    buffer.spend(0, bytes.len() as u64)?;
    let skipped = 64 * value[bytes].as_chunks().0.iter().take_while(|word| **word == [unwanted; 8]).count();
    let found =
        head.clone().chain(head.end + skipped..bits.end).find(|bit| is_set(&value, *bit) == wants_set);
    Ok(found.map(|bit| range.start - bits.start + bit))
}

fn bitop(request: &Request, buffer: &mut WriteBuffer) -> Result<Reply, Reply> {
    let operator = lowercase(&request.words[1]);
    let target = &request.keys[0];
    let sources = &request.keys[1..];
    let initial = match (&*operator, sources.len()) {
        (b"and", _) | (b"not", 1) => u8::MAX,
        (b"or" | b"xor", _) => 0,
        (b"not", _) => return Err(Reply::error("ERR BITOP NOT must be called with a single source key.")),
        _ => return Err(SYNTAX),
    };
    let values = sources.iter().map(|key| buffer.string(key).map(Option::unwrap_or_default));
    let values: Vec<Bytes> = values.collect::<Result<_, _>>()?;
    buffer.spend(0, values.iter().map(|value| value.len() as u64).sum())?;
    let len = values.iter().map(Bytes::len).max().unwrap_or(0);
    buffer.check_room(len)?;
    let mut result = vec![initial; len];
    for value in &values {
        let pairs = result.iter_mut().zip(&value[..]);
        match &*operator {
            b"and" => {
                pairs.for_each(|(byte, other)| *byte &= other);
                result.truncate(value.len());
            }
            b"or" => pairs.for_each(|(byte, other)| *byte |= other),
            _ => pairs.for_each(|(byte, other)| *byte ^= other),
        }
    }
    result.resize(len, 0);
    drop(values);
    if len == 0 {
        buffer.delete(target);
    } else {
        buffer.put(target, result.into(), Expiry::Never)?;
    }
    Ok(Reply::count(len))
}
