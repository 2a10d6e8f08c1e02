//! The encoding of the records in a block.

use std::collections::BTreeMap;

use bytes::{Buf as _, BufMut as _, Bytes};
use haystack_wire::layout::part::Part;
use haystack_wire::message::data::{Date, Expiry, TTL_MAX_MS};
use haystack_wire::message::large::LARGE_ROW_LIMIT;
use haystack_wire::message::rows::{METADATA_BYTES_MAX, Row, SUBKEY_BYTES_MAX, Type};

use super::Defect;
use crate::lines::Record;

/// The flag of a record that has a time to live.
const EXPIRES: u8 = 1;
/// The flag of a record whose value is a part of a collection.
const COLLECTION: u8 = 2;
/// The flag of a part of a hash that has fields with deadlines.
const DEADLINES: u8 = 4;
/// The number of each type in a file.
const TYPES: [(u8, Type); 5] =
    [(1, Type::Hash), (2, Type::List), (3, Type::Set), (4, Type::SortedSet), (5, Type::Stream)];

/// Appends a record.
pub(crate) fn encode(record @ Record { key, value, ttl_ms, part, .. }: &Record, out: &mut Vec<u8>) {
    let part = part.as_deref().map(encode_part);
    let value = part.as_deref().unwrap_or(value);
    let deadlines = if record.has_deadlines() { DEADLINES } else { 0 };
    out.put_u8(ttl_ms.map_or(0, |_| EXPIRES) | part.as_ref().map_or(0, |_| COLLECTION) | deadlines);
    out.put_u32_le(key.len() as u32);
    out.put_u32_le(value.len() as u32);
    out.put_slice(key);
    out.put_slice(value);
    if let Some(ms) = ttl_ms {
        out.put_u64_le(*ms);
    }
}

fn encode_part(part: &Part) -> Vec<u8> {
    let mut out =
        Vec::from_iter(TYPES.iter().find(|(_, kind)| *kind == part.kind).map(|(number, _)| *number));
    out.put_u8(part.is_last.into());
    out.put_u64_le(part.offset);
    out.put_u8(part.metadata.len() as u8);
    out.put_slice(&part.metadata);
    for Row { subkey, value } in &part.rows {
        out.put_u16_le(subkey.len() as u16);
        out.put_u32_le(value.len() as u32);
        out.put_slice(subkey);
        out.put_slice(value);
        match part.deadlines.get(subkey) {
            Some(expiry) if let Some(ms) = expiry.new_ttl_ms() => {
                out.put_u64_le(ms);
                out.put_u64_le(expiry.date().map_or(0, Date::get));
            }
            _ if part.deadlines.is_empty() => {}
            _ => out.put_u64_le(0),
        }
    }
    out
}

/// Decodes the payload of the block at byte `start` of its file. The records share the payload's memory.
pub(crate) fn decode(mut payload: Bytes, start: u64) -> Result<Vec<Record>, Defect> {
    let mut records = Vec::new();
    let invalid = || Defect::Damaged(start, "a record is invalid");
    while let Ok(flags) = payload.try_get_u8() {
        if flags & !(EXPIRES | COLLECTION | DEADLINES) != 0 {
            return Err(Defect::Newer("record flags", flags.into()));
        }
        let mut record = decode_record(flags, &mut payload).ok_or_else(invalid)?;
        if flags & COLLECTION != 0 {
            let number = record.value.try_get_u8().map_err(|_| invalid())?;
            let known = TYPES.into_iter().find(|(known, _)| *known == number);
            let (_, kind) = known.ok_or(Defect::Newer("collection type", number.into()))?;
            let part = decode_part(kind, flags, std::mem::take(&mut record.value));
            record.part = Some(part.ok_or_else(invalid)?.into());
        }
        if record.has_deadlines() != (flags & DEADLINES != 0) {
            return Err(invalid());
        }
        records.push(record);
    }
    Ok(records)
}

fn take(bytes: &mut Bytes, len: usize, limit: usize) -> Option<Bytes> {
    (len <= bytes.len().min(limit)).then(|| bytes.split_to(len))
}

fn decode_record(flags: u8, payload: &mut Bytes) -> Option<Record> {
    let lengths = [payload.try_get_u32_le().ok()?, payload.try_get_u32_le().ok()?];
    let [key, value] = lengths.map(|len| take(payload, len as usize, usize::MAX));
    let ttl_ms = match flags & EXPIRES {
        0 => None,
        _ => Some(payload.try_get_u64_le().ok().filter(|ms| (1..=TTL_MAX_MS).contains(ms))?),
    };
    Some(Record { ttl_ms, ..Record::string(key?, value?) })
}

fn decode_part(kind: Type, flags: u8, mut bytes: Bytes) -> Option<Part> {
    let is_last = bytes.try_get_u8().ok().filter(|flag| *flag <= 1)? == 1;
    let offset = bytes.try_get_u64_le().ok()?;
    let len = bytes.try_get_u8().ok()?;
    let metadata = take(&mut bytes, len.into(), METADATA_BYTES_MAX)?;
    let mut rows = Vec::new();
    let mut deadlines = BTreeMap::new();
    while !bytes.is_empty() {
        let subkey_len = bytes.try_get_u16_le().ok()?;
        let value_len = bytes.try_get_u32_le().ok()?;
        let subkey = take(&mut bytes, subkey_len.into(), SUBKEY_BYTES_MAX)?;
        let value = take(&mut bytes, value_len as usize, LARGE_ROW_LIMIT)?;
        if flags & DEADLINES != 0 && kind == Type::Hash {
            let ttl_ms = bytes.try_get_u64_le().ok().filter(|ms| *ms <= TTL_MAX_MS)?;
            if ttl_ms > 0 {
                let date = Date::new(bytes.try_get_u64_le().ok()?);
                deadlines.insert(subkey.clone(), Expiry::of(Some(ttl_ms), date));
            }
        }
        rows.push(Row { subkey, value });
    }
    (is_last || !rows.is_empty()).then_some(Part { kind, metadata, offset, rows, deadlines, is_last })
}
