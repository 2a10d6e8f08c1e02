//! The fields that give a JSON record its database, type and elements.

use std::collections::BTreeSet;

use haystack_wire::database::Database;
use haystack_wire::layout::part::Part;
use haystack_wire::layout::sorted_set::Scored;
use haystack_wire::layout::stream::{Id, Metadata};
use haystack_wire::message::rows::Type;
use haystack_wire::unlisted_variant;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::element::{Element, elements_of, parse_id, part_of};
use crate::text::{bytes, string};
use crate::{deadlines, groups};

/// Integers up to this are exact in every JSON parser.
const EXACT_MAX: u64 = 1 << 53;

/// The fields that a string of database 0 does not need.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Typed {
    #[serde(skip_serializing_if = "Option::is_none")]
    db: Option<Value>,
    #[serde(rename = "type", skip_serializing_if = "Option::is_none")]
    kind: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    offset: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    more: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    last_id: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    max_deleted_id: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    entries_added: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    groups: Option<Value>,
    #[serde(skip_serializing_if = "Option::is_none")]
    consumers: Option<Value>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pending: Option<Value>,
    #[serde(skip_serializing_if = "Option::is_none")]
    elements: Option<Value>,
    #[serde(skip_serializing_if = "Option::is_none")]
    deadlines: Option<Value>,
}

impl Typed {
    /// The fields for a part of a collection, or for a string if `part` is `None`.
    pub fn new(database: Database, part: Option<&Part>) -> Self {
        let db = (database.number() > 0).then(|| database.number().into());
        let Some(part) = part else { return Self { db, ..Self::default() } };
        let stream = (part.kind == Type::Stream).then(|| Metadata::decode(&part.metadata));
        let [groups, consumers, pending] = groups::to_json(part);
        Self {
            db,
            kind: Some(part.kind.name().to_owned()),
            offset: (!part.is_whole()).then_some(part.offset),
            more: (!part.is_whole()).then_some(!part.is_last),
            last_id: stream.map(|stream| stream.last_id.to_string()),
            max_deleted_id: stream.map(|stream| stream.max_deleted_id.to_string()),
            entries_added: stream.map(|stream| stream.entries_added),
            groups,
            consumers,
            pending,
            elements: Some(elements_of(part).iter().map(Element::to_json).collect()),
            deadlines: deadlines::to_json(part),
        }
    }

    /// Reverses [`Self::new`].
    ///
    /// # Errors
    /// If a field is invalid, or does not suit the type.
    pub fn parse(mut self) -> Result<(Database, Option<Part>), String> {
        let db = self.db.take().map_or(Some(0), |db| db.as_u64());
        let database = db.and_then(Database::new).ok_or("`db` must be a whole number from 0 to 15")?;
        let name = self.kind.take().filter(|name| name != "string");
        match Type::ALL.into_iter().find(|kind| name.as_deref() == Some(kind.name())) {
            Some(kind) => Ok((database, Some(self.into_part(kind)?))),
            None if name.is_none() && self == Self::default() => Ok((database, None)),
            None => Err("a collection needs a `type` of hash, list, set, zset or stream".to_owned()),
        }
    }

    fn into_part(self, kind: Type) -> Result<Part, String> {
        let offset = self.offset.unwrap_or(0);
        let is_last = self.more != Some(true);
        let name = kind.name();
        let example = example(kind);
        let Some(Value::Array(values)) = self.elements else {
            return Err(format!("a {name} needs `elements`, such as [{example}]"));
        };
        // Without its offset, the last part would replace the key as if it were the whole collection.
        if offset > EXACT_MAX || (self.offset, self.more) == (None, Some(false)) {
            return Err("`offset` must be the number of elements in the key's earlier records".to_owned());
        }
        let groups = groups::from_json([self.groups, self.consumers, self.pending])?;
        if values.is_empty() && groups.is_empty() && !(is_last && (offset > 0 || kind == Type::Stream)) {
            return Err("`elements` is empty: remove the record".to_owned());
        }
        let id = |text: &Option<String>| {
            let id = text.as_deref().map_or(Some(Id::default()), parse_id);
            id.ok_or("`last_id` and `max_deleted_id` must look like \"1700000000000-0\"")
        };
        let stream = Metadata {
            last_id: id(&self.last_id)?,
            max_deleted_id: id(&self.max_deleted_id)?,
            entries_added: self.entries_added.unwrap_or(0),
        };
        if kind != Type::Stream && (stream != Metadata::default() || !groups.is_empty()) {
            return Err("only a stream has `last_id`, `max_deleted_id`, `entries_added` and consumer groups"
                .to_owned());
        }
        let parse = |(value, number): (&Value, u64)| {
            Element::from_json(kind, value).ok_or_else(|| {
                format!(
                    "element {number} of the {name} must look like {example}, with {{\"b64\":\"...\"}} for a binary string"
                )
            })
        };
        let elements = values.iter().zip(1..).map(parse).collect::<Result<Vec<_>, _>>()?;
        check_distinct(&elements)?;
        let mut part = part_of(kind, offset, &groups, elements, stream, is_last)?;
        deadlines::add_from_json(&mut part, self.deadlines)?;
        Ok(part)
    }
}

const fn example(kind: Type) -> &'static str {
    match kind {
        Type::Hash => r#"["field","value"]"#,
        Type::List | Type::Set => r#""text""#,
        Type::SortedSet => r#"["member",1.5]"#,
        Type::Stream => r#"["1700000000000-0",["field","value"]]"#,
        _ => unlisted_variant(),
    }
}

/// Rejects a repeated field or scored member, and stream IDs that do not increase.
fn check_distinct(elements: &[Element]) -> Result<(), String> {
    let mut names = BTreeSet::new();
    let mut highest = Id::default();
    for (element, number) in elements.iter().zip(1_u64..) {
        match element {
            Element::Field(name, _) | Element::Scored(Scored { member: name, .. }) if !names.insert(name) => {
                return Err(format!(
                    "element {number} repeats an earlier field or member: remove one of them"
                ));
            }
            Element::Entry(id, _) if *id <= highest => {
                return Err(format!("the ID of element {number} must be above {highest}: sort the entries"));
            }
            Element::Entry(id, _) => highest = *id,
            _ => {}
        }
    }
    Ok(())
}

impl Element {
    /// The element as it appears in a record's `elements`.
    pub fn to_json(&self) -> Value {
        match self {
            Self::Field(name, value) => vec![string(name), string(value)].into(),
            Self::Plain(value) => string(value),
            Self::Scored(Scored { member, score }) => vec![string(member), number(*score)].into(),
            Self::Entry(id, words) => {
                Value::Array(vec![id.to_string().into(), words.iter().map(|word| string(word)).collect()])
            }
        }
    }

    fn from_json(kind: Type, value: &Value) -> Option<Self> {
        Some(match (kind, value.as_array().map(Vec::as_slice)) {
            (Type::List | Type::Set, _) => Self::Plain(bytes(value)?),
            (Type::Hash, Some([name, value])) => Self::Field(bytes(name)?, bytes(value)?),
            (Type::SortedSet, Some([member, score])) => {
                let score = score.as_f64().or_else(|| score.as_str()?.parse().ok());
                Self::Scored(Scored { member: bytes(member)?, score: score.filter(|score| !score.is_nan())? })
            }
            (Type::Stream, Some([id, Value::Array(words)])) if !words.is_empty() && words.len() % 2 == 0 => {
                Self::Entry(parse_id(id.as_str()?)?, words.iter().map(bytes).collect::<Option<_>>()?)
            }
            _ => return None,
        })
    }
}

fn number(score: f64) -> Value {
    if !score.is_finite() {
        score.to_string().into()
    } else if score.fract() == 0.0 && score.abs() <= EXACT_MAX as f64 {
        (score as i64).into()
    } else {
        score.into()
    }
}
