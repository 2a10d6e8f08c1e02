//! The consumer groups of a stream in JSON records, and the rules that they must follow.

use std::collections::BTreeSet;

use bytes::Bytes;
use haystack_wire::layout::part::{Part, group_record};
use haystack_wire::layout::stream::Id;
use haystack_wire::layout::stream::groups::{Consumer, Group, NAME_BYTES_MAX, Pending, Record};
use haystack_wire::message::rows::Type;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::element::parse_id;
use crate::lists::parse_list;
use crate::text::{bytes, string};

/// The groups, consumers and pending entries in a part, in that order.
pub fn groups_of(part: &Part) -> impl Iterator<Item = Record> {
    part.rows.iter().filter(|_| part.kind == Type::Stream).map_while(group_record)
}

/// Whether the cluster can store the names of the record's group and consumer.
pub fn has_valid_names(record: &Record) -> bool {
    let names = match record {
        Record::Group(Group { name, .. }) => [name, name],
        Record::Consumer(Consumer { group, name, .. }) => [group, name],
        Record::Pending(Pending { group, consumer, .. }) => [group, consumer],
    };
    names.iter().all(|name| name.len() <= NAME_BYTES_MAX)
}

/// The groups and consumers in a stream's parts so far.
#[derive(Debug, Default)]
pub struct Roster(BTreeSet<(Bytes, Option<Bytes>)>);

impl Roster {
    /// Adds the next part.
    ///
    /// # Errors
    /// If a consumer has no group, or a pending entry has no consumer.
    pub fn accept(&mut self, part: &Part) -> Result<(), String> {
        // A copy does not keep the part's buffer in memory.
        let copy = |name: &Bytes| Bytes::copy_from_slice(name);
        for record in groups_of(part) {
            match record {
                Record::Group(group) => drop(self.0.insert((copy(&group.name), None))),
                Record::Consumer(Consumer { group, name, .. }) => {
                    if !self.0.contains(&(group.clone(), None)) {
                        return Err(format!("`groups` lacks {}, which a consumer names", string(&group)));
                    }
                    self.0.insert((copy(&group), Some(copy(&name))));
                }
                Record::Pending(Pending { group, consumer, id, .. }) => {
                    if !self.0.contains(&(group.clone(), Some(consumer.clone()))) {
                        let [consumer, group] = [consumer, group].map(|name| string(&name));
                        return Err(format!(
                            "`consumers` lacks {consumer} of group {group}, which owns entry {id}"
                        ));
                    }
                }
            }
        }
        Ok(())
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct GroupFields {
    name: Value,
    last_id: String,
    entries_read: Option<u64>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ConsumerFields {
    group: Value,
    name: Value,
    seen_ms: u64,
    active_ms: Option<u64>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct PendingFields {
    group: Value,
    id: String,
    consumer: Value,
    delivered_ms: u64,
    deliveries: u64,
}

/// The values of the fields `groups`, `consumers` and `pending`.
pub(crate) type Lists = [Option<Value>; 3];

pub(crate) fn to_json(part: &Part) -> Lists {
    let mut lists: [Vec<Value>; 3] = Default::default();
    for record in groups_of(part) {
        match record {
            Record::Group(Group { name, last_id, entries_read }) => lists[0].push(
                json!({ "name": string(&name), "last_id": last_id.to_string(), "entries_read": entries_read }),
            ),
            Record::Consumer(Consumer { group, name, seen_ms, active_ms }) => lists[1].push(
                json!({ "group": string(&group), "name": string(&name), "seen_ms": seen_ms, "active_ms": active_ms }),
            ),
            Record::Pending(Pending { group, id, consumer, delivered_ms, deliveries }) => lists[2].push(json!({
                "group": string(&group), "id": id.to_string(), "consumer": string(&consumer),
                "delivered_ms": delivered_ms, "deliveries": deliveries,
            })),
        }
    }
    lists.map(|list| (!list.is_empty()).then(|| list.into()))
}

/// Reverses [`to_json`].
pub(crate) fn from_json([groups, consumers, pending]: Lists) -> Result<Vec<Record>, String> {
    // Redis's numbers are signed.
    let fits = |numbers: [u64; 2]| numbers.iter().all(|number| i64::try_from(*number).is_ok()).then_some(());
    let example = r#"{"name":"g","last_id":"1700000000000-0","entries_read":7}"#;
    let mut records =
        parse_list("groups", groups, example, |GroupFields { name, last_id, entries_read }| {
            fits([entries_read.unwrap_or(0), 0])?;
            Some(Record::Group(Group { name: bytes(&name)?, last_id: parse_id(&last_id)?, entries_read }))
        })?;
    let example = r#"{"group":"g","name":"c","seen_ms":1700000000000,"active_ms":null}"#;
    records.extend(parse_list(
        "consumers",
        consumers,
        example,
        |ConsumerFields { group, name, seen_ms, active_ms }| {
            fits([seen_ms, active_ms.unwrap_or(0)])?;
            Some(Record::Consumer(Consumer {
                group: bytes(&group)?,
                name: bytes(&name)?,
                seen_ms,
                active_ms,
            }))
        },
    )?);
    let example =
        r#"{"group":"g","id":"1700000000000-0","consumer":"c","delivered_ms":1700000000000,"deliveries":1}"#;
    records.extend(parse_list("pending", pending, example, |fields: PendingFields| {
        let PendingFields { group, id, consumer, delivered_ms, deliveries } = fields;
        fits([delivered_ms, deliveries])?;
        let group = bytes(&group)?;
        let consumer = bytes(&consumer)?;
        let id = parse_id(&id).filter(|id| *id != Id::default())?;
        Some(Record::Pending(Pending { group, id, consumer, delivered_ms, deliveries }))
    })?);
    if !records.iter().all(has_valid_names) {
        return Err(format!("the name of a group or consumer exceeds {NAME_BYTES_MAX} bytes: shorten it"));
    }
    Ok(records)
}
