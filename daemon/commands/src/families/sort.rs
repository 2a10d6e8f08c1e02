//! `SORT` and `SORT_RO`.

use std::ops::Range;

use bytes::Bytes;
use haystack_wire::database::reserved_prefix;
use haystack_wire::layout::names::set_member;
use haystack_wire::layout::sorted_set::{Scored, sortable};
use haystack_wire::message::rows::{End, Row, Type};

use super::{hash, list, ranks, set};
use crate::access::name_limit;
use crate::buffer::{WriteBuffer, costs};
use crate::context::integer;
use crate::context::pattern_too_long;
use crate::event_classes::LIST;
use crate::family::Access::{Read, ReadWrite};
use crate::family::Prefetch::Preview;
use crate::family::{Definition, Keys, Request, command};
use crate::float::parse_double_leniently;
use crate::limits::PATTERN_BYTES_MAX;
use crate::protocol::{Reply, SYNTAX, lowercase};

const KEYS: Keys = Keys::FirstAndOptions { named: destination, prefixes };

pub(super) static COMMANDS: &[Definition] = &[
    command("sort", -2, ReadWrite, Preview, sort).with_keys(KEYS).notifies(LIST, "sortstore"),
    command("sort_ro", -2, Read, Preview, sort).with_keys(KEYS),
];

/// Derives a value from each element.
#[derive(Clone, Copy)]
enum Pattern<'a> {
    Element,
    /// A pattern without `*`, which yields no value.
    Constant,
    /// `prefix*suffix` names a string, and `prefix*suffix->field` a field of a hash.
    Key {
        prefix: &'a [u8],
        suffix: &'a [u8],
        field: Option<&'a [u8]>,
    },
}

impl<'a> Pattern<'a> {
    fn parse(word: &'a [u8]) -> Result<Self, Reply> {
        if word.len() > PATTERN_BYTES_MAX {
            return Err(pattern_too_long());
        }
        let Some(star) = word.iter().position(|byte| *byte == b'*') else { return Ok(Self::Constant) };
        let prefix = &word[..star];
        let rest = &word[star + 1..];
        let arrow = rest.windows(3).position(|bytes| bytes.starts_with(b"->"));
        Ok(Self::Key {
            prefix,
            suffix: &rest[..arrow.unwrap_or(rest.len())],
            field: arrow.map(|at| &rest[at + 2..]),
        })
    }

    /// The value for an element. A key of the wrong type counts as absent.
    fn look_up(
        self,
        request: &Request,
        buffer: &mut WriteBuffer,
        element: &Bytes,
    ) -> Result<Option<Bytes>, Reply> {
        let (name, field) = match self {
            Self::Element => return Ok(Some(element.clone())),
            Self::Constant => return Ok(None),
            Self::Key { prefix, suffix, field } => (Bytes::from([prefix, element, suffix].concat()), field),
        };
        // The write buffer keeps the name, so its bytes count as several rows.
        buffer.spend(1 + name.len() as u64 / 16, 0)?;
        // The user's access to the prefix has been checked, but the full name may be reserved or too long.
        if name.len() > name_limit(request.context.database) || reserved_prefix(&name).is_some() {
            return Ok(None);
        }
        let key = request.context.database.key(&name);
        let value = match field {
            None => buffer.string(&key).ok().flatten(),
            Some(field) => {
                buffer.collection(key.clone(), Type::Hash).ok().and_then(|mut it| hash::get(&mut it, field))
            }
        };
        if request.definition.is_use(request.context) {
            buffer.note_use(&key);
        }
        buffer.spend(0, value.as_ref().map_or(0, Bytes::len) as u64).map(|()| value)
    }
}

struct Options<'a> {
    by: Pattern<'a>,
    get: Vec<Pattern<'a>>,
    from: End,
    is_alpha: bool,
    offset: u64,
    limit: u64,
    /// The position of the `STORE` key among the words.
    destination: Option<usize>,
}

impl<'a> Options<'a> {
    fn parse(words: &'a [Bytes]) -> Result<Self, Reply> {
        let mut options = Self {
            by: Pattern::Element,
            get: Vec::new(),
            from: End::Front,
            is_alpha: false,
            offset: 0,
            limit: u64::MAX,
            destination: None,
        };
        let mut at = 2;
        while let [option, rest @ ..] = &words[at..] {
            let option = lowercase(option);
            match (&*option, rest) {
                (b"asc", _) => options.from = End::Front,
                (b"desc", _) => options.from = End::Back,
                (b"alpha", _) => options.is_alpha = true,
                (b"limit", [offset, limit, ..]) => {
                    options.offset = integer(offset)?.try_into().unwrap_or(0);
                    options.limit = integer(limit)?.try_into().unwrap_or(u64::MAX);
                }
                (b"store", [_, ..]) if words[0].eq_ignore_ascii_case(b"sort") => {
                    options.destination = Some(at + 1)
                }
                (b"by", [_, ..]) if matches!(options.by, Pattern::Constant) => {}
                (b"by", [pattern, ..]) => options.by = Pattern::parse(pattern)?,
                (b"get", [pattern, ..]) if pattern == "#" => options.get.push(Pattern::Element),
                (b"get", [pattern, ..]) => options.get.push(Pattern::parse(pattern)?),
                _ => return Err(SYNTAX),
            }
            at += match &*option {
                b"limit" => 3,
                b"store" | b"by" | b"get" => 2,
                _ => 1,
            };
        }
        if options.get.is_empty() {
            options.get.push(Pattern::Element);
        }
        Ok(options)
    }

    /// Applies the direction and the limit to elements in ascending order.
    fn select(&self, mut elements: Vec<Bytes>) -> Vec<Bytes> {
        if self.from == End::Back {
            elements.reverse();
        }
        let ranks = ranks::part(0..elements.len() as u64, End::Front, self.offset, self.limit);
        elements.drain(ranks.start as usize..ranks.end as usize).collect()
    }
}

fn destination(words: &[Bytes]) -> Range<usize> {
    Options::parse(words).ok().and_then(|options| options.destination).map_or(0..0, |at| at..at + 1)
}

fn prefixes(words: &[Bytes]) -> Vec<&[u8]> {
    let patterns =
        Options::parse(words).into_iter().flat_map(|options| options.get.into_iter().chain([options.by]));
    patterns
        .filter_map(|pattern| if let Pattern::Key { prefix, .. } = pattern { Some(prefix) } else { None })
        .collect()
}

/// What an element is sorted by.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Weight {
    Number(u64),
    Text(Option<Bytes>),
}

/// The selected elements of the source, in the order of the result.
fn sorted_elements(
    request: &Request,
    buffer: &mut WriteBuffer,
    options: &mut Options<'_>,
) -> Result<Vec<Bytes>, Reply> {
    let (kind, decode): (_, fn(&Row) -> Bytes) =
        match buffer.get(&request.keys[0]).and_then(|entry| entry.kind) {
            Some(Type::Set) => (Type::Set, set_member),
            Some(Type::SortedSet) => (Type::SortedSet, |row| Scored::from_order_row(row).member),
            _ => (Type::List, |row| row.value.clone()),
        };
    let mut source = buffer.collection(request.key(1), kind)?;
    if matches!(options.by, Pattern::Constant) {
        if kind != Type::Set {
            let ranks = ranks::part(0..source.len(), options.from, options.offset, options.limit);
            return Ok(ranks::read(&mut source, ranks, options.from)?.iter().map(decode).collect());
        }
        if options.destination.is_none() {
            return Ok(options.select(set::ordered(source.all()?.iter().map(decode))));
        }
        // A set has no order of its own, so Redis sorts it before storing it.
        options.by = Pattern::Element;
        options.is_alpha = true;
    }
    let rows = source.all()?;
    buffer.allocate(rows.len() * costs::COMPARED_ELEMENT)?;
    let mut weighted = Vec::with_capacity(rows.len());
    for element in rows.into_iter().map(|row| decode(&row)) {
        let value = options.by.look_up(request, buffer, &element)?;
        let weight = if options.is_alpha {
            Weight::Text(value)
        } else {
            let number = parse_double_leniently(&value.unwrap_or_default());
            Weight::Number(sortable(
                number.ok_or(Reply::error("ERR One or more scores can't be converted into double"))?,
            ))
        };
        weighted.push((weight, element));
    }
    weighted.sort();
    Ok(options.select(weighted.into_iter().map(|(_, element)| element).collect()))
}

fn sort(request: &Request, buffer: &mut WriteBuffer) -> Result<Reply, Reply> {
    let mut options = Options::parse(&request.words)?;
    let elements = sorted_elements(request, buffer, &mut options)?;
    let count = elements.len() as u64 * options.get.len() as u64;
    buffer.check_read(count)?;
    buffer.spend(count, 0)?;
    buffer.allocate(count as usize * costs::REPLY_ELEMENT)?;
    let mut values = Vec::with_capacity(count as usize);
    for element in &elements {
        for pattern in &options.get {
            values.push(pattern.look_up(request, buffer, element)?);
        }
    }
    let Some(key) = options.destination.map(|at| request.key(at)) else {
        return Ok(Reply::Array(
            values.into_iter().map(|value| value.map_or(Reply::Nil, Reply::Bulk)).collect(),
        ));
    };
    buffer.check_edited(Type::List, count)?;
    buffer.delete(&key);
    if count > 0 {
        list::extend(
            &mut buffer.collection(key, Type::List)?,
            End::Back,
            values.into_iter().map(Option::unwrap_or_default),
        );
    }
    Ok(Reply::count(count))
}
