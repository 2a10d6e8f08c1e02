//! Converts between elements and rows.

use bytes::Bytes;
use haystack_wire::layout::hash::{self, Field};
use haystack_wire::layout::list::Pushes;
use haystack_wire::layout::names;
use haystack_wire::layout::part::{Part, group_record, group_row};
use haystack_wire::layout::sorted_set::Scored;
use haystack_wire::layout::stream::groups::Record;
use haystack_wire::layout::stream::{self, COUNT_MAX, Id, Metadata};
use haystack_wire::message::large::{LARGE_ROW_LIMIT, LARGE_VALUE_LIMIT};
use haystack_wire::message::rows::{End, Row, Type};
use haystack_wire::unlisted_variant;

/// One element of a collection.
#[derive(Clone, Debug, PartialEq)]
pub enum Element {
    /// A field of a hash, and its value.
    Field(Bytes, Bytes),
    /// An element of a list, or a member of a set.
    Plain(Bytes),
    /// A member of a sorted set.
    Scored(Scored),
    /// An entry of a stream, with its alternating fields and values.
    Entry(Id, Vec<Bytes>),
}

impl Element {
    /// The element's strings, including its score or ID as text.
    pub fn words(&self) -> Vec<Bytes> {
        match self {
            Self::Field(name, value) => vec![name.clone(), value.clone()],
            Self::Plain(value) => vec![value.clone()],
            Self::Scored(Scored { member, score }) => {
                vec![member.clone(), format!("{score:?}").trim_end_matches(".0").to_owned().into()]
            }
            Self::Entry(id, words) => [&[id.to_string().into()], &words[..]].concat(),
        }
    }

    /// The length of the longest field, value or member.
    pub fn longest(&self) -> usize {
        match self {
            Self::Field(name, value) => name.len().max(value.len()),
            Self::Plain(member) | Self::Scored(Scored { member, .. }) => member.len(),
            Self::Entry(_, words) => words.iter().map(Bytes::len).max().unwrap_or(0),
        }
    }
}

/// Parses a stream ID of the form `ms-seq`.
pub fn parse_id(text: &str) -> Option<Id> {
    let (ms, seq) = text.split_once('-')?;
    Some(Id { ms: ms.parse().ok()?, seq: seq.parse().ok()? })
}

/// Decodes the rows of a part. The fields of a hash come in the order of their insertion. A stream's consumer groups
/// are left out.
pub fn elements_of(part: &Part) -> Vec<Element> {
    let rows = part.rows.iter();
    match part.kind {
        Type::Hash => {
            let mut fields: Vec<Field> = rows.map(Field::from_row).collect();
            fields.sort_by_key(|field| field.ordinal);
            fields.into_iter().map(|field| Element::Field(field.name, field.value)).collect()
        }
        Type::List => rows.map(|row| Element::Plain(row.value.clone())).collect(),
        Type::Set => rows.map(|row| Element::Plain(names::set_member(row))).collect(),
        Type::SortedSet => rows.map(|row| Element::Scored(Scored::from_order_row(row))).collect(),
        Type::Stream => {
            let entries = rows.skip_while(|row| group_record(row).is_some());
            entries
                .map(|row| Element::Entry(Id::from_subkey(&row.subkey), stream::words(&row.value)))
                .collect()
        }
        _ => unlisted_variant(),
    }
}

/// Encodes elements of type `kind` that follow `offset` rows. Only a stream has `groups`, and its counters in `stream` are
/// adjusted to a state that Redis allows for these entries.
///
/// # Errors
/// If an element is larger than any configuration allows, or `groups` has a record twice.
pub fn part_of(
    kind: Type,
    offset: u64,
    groups: &[Record],
    elements: Vec<Element>,
    mut stream: Metadata,
    is_last: bool,
) -> Result<Part, String> {
    let mut pushes = Pushes::at_back(offset);
    let mut rows = Vec::from_iter(groups.iter().map(group_row));
    rows.sort_by(|a, b| a.subkey.cmp(&b.subkey));
    if rows.windows(2).any(|pair| pair[0].subkey == pair[1].subkey) {
        return Err("a group, consumer or pending entry appears twice: remove one of them".to_owned());
    }
    stream.entries_added = stream.entries_added.clamp(elements.len() as u64, COUNT_MAX);
    stream.last_id = stream.last_id.max(stream.max_deleted_id);
    for (element, position) in elements.into_iter().zip(offset..) {
        let longest = element.longest();
        let row = match element {
            Element::Field(name, value) => Row {
                subkey: names::subkey(&name),
                value: Field { ordinal: position as u32, name, value }.row_value(),
            },
            Element::Plain(member) if kind == Type::Set => names::set_row(&member),
            Element::Plain(value) => Row { subkey: pushes.next(End::Back), value },
            Element::Scored(scored) => scored.order_row(),
            Element::Entry(id, words) => {
                stream.last_id = stream.last_id.max(id);
                Row { subkey: id.subkey(), value: stream::row_value(&words) }
            }
        };
        for (bytes, limit) in [(longest, LARGE_VALUE_LIMIT), (row.value.len(), LARGE_ROW_LIMIT)] {
            if bytes > limit {
                return Err(format!("element {} has {bytes} bytes; the maximum is {limit}", position + 1));
            }
        }
        rows.push(row);
    }
    let end = offset + rows.len() as u64;
    let metadata = match kind {
        Type::Hash => hash::metadata(end as u32),
        Type::List => pushes.encode(),
        Type::Set | Type::SortedSet => Bytes::new(),
        Type::Stream => stream.encode(),
        _ => unlisted_variant(),
    };
    Ok(Part { kind, metadata, offset, rows, deadlines: [].into(), is_last })
}
