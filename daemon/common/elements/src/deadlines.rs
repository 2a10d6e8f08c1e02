//! Times to live in records, and the list that gives them to the fields of a hash.
//!
//! As for keys, a record holds no date: its times count from the moment of loading.

use std::collections::HashSet;

use bytes::Bytes;
use haystack_wire::layout::hash::Field;
use haystack_wire::layout::names;
use haystack_wire::layout::part::Part;
use haystack_wire::message::data::{Expiry, TTL_MAX_MS};
use haystack_wire::message::rows::Type;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::lists::parse_list;
use crate::text::{bytes, string};

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct DeadlineFields {
    field: Value,
    ttl_ms: Value,
}

/// The fields of a part that expire, in the order of their insertion.
pub fn deadlines_of(part: &Part) -> Vec<(Bytes, Expiry)> {
    let expiring = part.rows.iter().filter_map(|row| Some((part.deadlines.get(&row.subkey)?, row)));
    let mut fields = Vec::from_iter(expiring.map(|(expiry, row)| (Field::from_row(row), *expiry)));
    fields.sort_by_key(|(field, _)| field.ordinal);
    fields.into_iter().map(|(field, expiry)| (field.name, expiry)).collect()
}

/// Parses the text of a `ttl_ms` field. `None` unless it is a whole number from 1 to [`TTL_MAX_MS`].
pub fn parse_ttl(text: &str) -> Option<u64> {
    // Three zeros could be thousands, as in `5.000`.
    let whole = [".0", ".00"].iter().find_map(|zeros| text.strip_suffix(zeros)).unwrap_or(text);
    whole.parse().ok().filter(|ms| (1..=TTL_MAX_MS).contains(ms))
}

/// The value of a record's `deadlines`, unless it would be empty.
pub(crate) fn to_json(part: &Part) -> Option<Value> {
    let item =
        |(field, expiry): (Bytes, Expiry)| json!({ "field": string(&field), "ttl_ms": expiry.new_ttl_ms() });
    (!part.deadlines.is_empty()).then(|| deadlines_of(part).into_iter().map(item).collect())
}

/// Gives a part the deadlines that [`to_json`] has written.
pub(crate) fn add_from_json(part: &mut Part, list: Option<Value>) -> Result<(), String> {
    let example = r#"{"field":"name","ttl_ms":5000}"#;
    let items = parse_list("deadlines", list, example, |DeadlineFields { field, ttl_ms }| {
        Some((bytes(&field)?, ttl_ms.as_str().map_or_else(|| ttl_ms.to_string(), str::to_owned)))
    })?;
    if items.is_empty() {
        return Ok(());
    } else if part.kind != Type::Hash {
        return Err("only a hash has `deadlines`: use `ttl_ms` to make the whole key expire".to_owned());
    }
    let subkeys: HashSet<&Bytes> = part.rows.iter().map(|row| &row.subkey).collect();
    for ((field, ttl), number) in items.into_iter().zip(1_u64..) {
        let invalid = |problem: &str| format!("item {number} of `deadlines` {problem}");
        let ttl_ms = parse_ttl(&ttl).ok_or_else(|| {
            invalid(&format!(
                "needs a whole number from 1 to {TTL_MAX_MS} as `ttl_ms`; omit the item for a field that does not expire"
            ))
        })?;
        let subkey = names::subkey(&field);
        if !subkeys.contains(&subkey) {
            return Err(invalid(
                "names a field that is not among this record's `elements`: move or remove it",
            ));
        } else if part.deadlines.insert(subkey, Expiry::After(ttl_ms)).is_some() {
            return Err(invalid("repeats an earlier field: remove one of them"));
        }
    }
    Ok(())
}
