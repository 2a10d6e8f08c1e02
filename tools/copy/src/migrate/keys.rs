//! Reads keys from Redis as records.
//!
//! The keys' types and [sizes] come first. Small keys are then read whole, many in one pipeline, and large ones in pages,
//! so that neither this process nor the source buffers much. Each page is followed by its key's [expiry],
//! and each pipeline by the deadlines of its [fields].

mod expiry;
mod fields;
mod sizes;

use std::time::Instant;

use bytes::Bytes;
use haystack_elements::{Element, parse_id, part_of};
use haystack_wire::database::{Database, reserved_prefix};
use haystack_wire::layout::sorted_set::Scored;
use haystack_wire::layout::stream::Metadata;
use haystack_wire::message::client::KEY_LIMIT;
use haystack_wire::message::rows::Type;
use haystack_wire::unlisted_variant;
use redis::{Cmd, FromRedisValue as _, Value};

use super::digest::Digest;
use super::groups::Groups;
use super::reply::decode;
use super::report::{Cause, Problem};
use super::server::{Server, command};
use crate::clock::{now, unix_ms};
use crate::failure::Failure;
use crate::lines::Record;
use expiry::Lifetime;
use fields::FieldExpiry;

/// The approximate size of the replies to one pipeline.
const PIPELINE_BYTES: u64 = 4 << 20;

/// The results of one pipeline. Keys are in their stored form, and times to live count from [`Reader::origin`].
#[derive(Default)]
pub(super) struct Batch {
    pub(super) records: Vec<Record>,
    pub(super) problems: Vec<(Bytes, Problem)>,
}

#[derive(Clone, Copy)]
pub(super) struct Reader {
    /// The database that gets the keys.
    pub(super) database: Database,
    /// The length of the longest value that the cluster can hold.
    pub(super) value_limit: usize,
    pub(super) origin: Instant,
    /// Whether to read only streams, and of them only the IDs and consumer groups.
    pub(super) skips_entries: bool,
}

/// The progress of reading one key.
#[derive(Default)]
struct Reading {
    name: Bytes,
    /// `None` for a string.
    kind: Option<Type>,
    /// The bytes of a string, or the elements of a collection, before the read.
    length: u64,
    /// Whether the type and length are those of a copy, and were not measured. The read then ends just beyond that length.
    is_presumed: bool,
    /// Whether that length may count fields that expire before they are read.
    may_shrink: bool,
    /// The expected memory of one reply.
    bytes: u64,
    /// The number of elements per page, or `None` if one command reads them all.
    page: Option<u64>,
    /// The number of elements read so far.
    read: u64,
    /// The number of rows in the parts so far, which includes those of consumer groups.
    offset: u64,
    /// Where the next page of a hash, set or stream begins.
    cursor: Option<String>,
    stream: Metadata,
    /// The consumer groups of a stream, which are read before its entries.
    groups: Option<Groups>,
}

impl Reader {
    /// Reads the keys with these names. A key that no longer exists yields nothing.
    pub(super) fn read(
        &self,
        server: &mut Server,
        names: &[Bytes],
        visit: impl FnMut(Batch) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        let mut batch = Batch::default();
        let pending = self.measure(server, names, &mut batch)?;
        self.read_sized(server, pending, batch, visit)
    }

    /// Like [`Self::read`], with fewer commands, for keys that probably equal these copies. What it yields about any other
    /// key, including a problem, only shows that the key differs from its copy.
    pub(super) fn read_expecting<'a>(
        &self,
        server: &mut Server,
        copies: impl Iterator<Item = (Bytes, &'a Digest)>,
        visit: impl FnMut(Batch) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        let mut pending = Vec::new();
        let mut others = Vec::new();
        for (name, copy) in copies {
            match Reading::presume(&name, copy).filter(|_| self.check_name(&name).is_ok()) {
                Some(key) => pending.push(key),
                None => others.push(name),
            }
        }
        let mut batch = Batch::default();
        pending.extend(self.measure(server, &others, &mut batch)?);
        self.read_sized(server, pending, batch, visit)
    }

    fn read_sized(
        &self,
        server: &mut Server,
        mut pending: Vec<Reading>,
        mut batch: Batch,
        mut visit: impl FnMut(Batch) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        let field_expiry = FieldExpiry::ask(server, &pending)?;
        for hash in pending.iter_mut().filter(|key| key.kind == Some(Type::Hash)) {
            hash.may_shrink = field_expiry != FieldExpiry::Unused;
        }
        loop {
            let mut keys = Vec::new();
            let mut bytes = 0;
            while let Some(key) = pending.pop_if(|_| bytes < PIPELINE_BYTES) {
                bytes += key.bytes;
                keys.push(key);
            }
            pending.extend(self.read_pages(server, keys, &mut batch)?);
            if field_expiry == FieldExpiry::Possible {
                self.find_deadlines(server, &mut batch)?;
            }
            self.find_dates(server, &mut batch.records)?;
            visit(std::mem::take(&mut batch))?;
            if pending.is_empty() {
                return Ok(());
            }
        }
    }

    /// The milliseconds since [`Self::origin`].
    pub(super) fn elapsed_ms(&self) -> u64 {
        (now() - self.origin).as_millis() as u64
    }

    /// Fails if the cluster cannot store a key with this name.
    pub(super) fn check_name(&self, name: &[u8]) -> Result<(), Problem> {
        let limit = KEY_LIMIT - self.database.prefix().len();
        if let Some(prefix) = reserved_prefix(name) {
            return Err(Cause::Name.with(format!("begins with {prefix}")));
        } else if name.len() > limit {
            return Err(Cause::Name.with(format!("the maximum is {limit} bytes")));
        }
        Ok(())
    }

    fn check_size(&self, bytes: usize) -> Result<(), Problem> {
        let limit = self.value_limit;
        if bytes <= limit {
            Ok(())
        } else {
            Err(Cause::TooLarge.with(format!("{bytes} bytes; the limit is {limit}")))
        }
    }

    /// Reads the next page of each key, and returns the keys that have more.
    fn read_pages(
        &self,
        server: &mut Server,
        mut keys: Vec<Reading>,
        batch: &mut Batch,
    ) -> Result<Vec<Reading>, Failure> {
        let mut replies = self.ask_for_pages(server, &keys)?.into_iter();
        keys.retain_mut(|key| {
            let Some((page, lifetime)) = replies.next() else { return false };
            let added =
                lifetime.and_then(|it| it.map_or(Ok(false), |it| self.add_page(key, page, it, batch)));
            added.map_err(|problem| batch.problems.push((self.database.key(&key.name), problem))) == Ok(true)
        });
        Ok(keys)
    }

    /// Adds a page to the batch, and returns whether more pages follow.
    fn add_page(
        &self,
        reading: &mut Reading,
        page: Value,
        Lifetime { ttl_ms, date }: Lifetime,
        batch: &mut Batch,
    ) -> Result<bool, Problem> {
        let key = self.database.key(&reading.name);
        let Some(kind) = reading.kind else {
            let value =
                decode::<Option<Vec<u8>>>(page)?.ok_or_else(|| Cause::Changed.with("it has no value"))?;
            batch.problems.extend(reading.shortfall(value.len()).map(|problem| (key.clone(), problem)));
            batch.records.push(Record { ttl_ms, date, ..Record::string(key, value.into()) });
            return Ok(false);
        };
        let (elements, is_last) = match reading.groups.as_mut().filter(|groups| !groups.is_complete()) {
            None => reading.elements(kind, page)?,
            Some(groups) => match groups.handle(page, unix_ms()) {
                Ok(()) if groups.has_part() => (Vec::new(), false),
                Ok(()) => return Ok(true),
                Err(problem) if problem.is_copied() => {
                    batch.problems.push((key, problem));
                    reading.groups = None;
                    return Ok(true);
                }
                Err(problem) => return Err(problem),
            },
        };
        let groups = reading.groups.as_mut().map(|it| std::mem::take(&mut it.records)).unwrap_or_default();
        elements.iter().try_for_each(|element| self.check_size(element.longest()))?;
        if is_last {
            batch.problems.extend(reading.shortfall(elements.len()).map(|problem| (key.clone(), problem)));
        }
        if elements.is_empty()
            && groups.is_empty()
            && !(is_last && (reading.offset > 0 || kind == Type::Stream))
        {
            return Ok(!is_last);
        }
        reading.read += elements.len() as u64;
        if reading.is_presumed && reading.read > reading.length {
            return Err(Cause::Changed.into());
        }
        let part = part_of(kind, reading.offset, &groups, elements, reading.stream, is_last)
            .map_err(|why| Cause::TooLarge.with(why))?;
        reading.offset = part.end();
        batch.records.push(Record {
            ttl_ms,
            date,
            part: Some(part.into()),
            ..Record::string(key, Bytes::new())
        });
        Ok(!is_last)
    }
}

impl Reading {
    /// The problem if the key ends early with a last page of this length. Comparing two reads cannot find a source that
    /// truncates its replies.
    fn shortfall(&self, page: usize) -> Option<Problem> {
        let read = self.read + page as u64;
        let length = self.length;
        (read < length && !self.may_shrink)
            .then(|| Cause::Changed.with(format!("its length was {length}, but Redis returned {read}")))
    }

    fn page_command(&self) -> Cmd {
        let key = &self.name;
        let cursor = self.cursor.as_deref().unwrap_or("0");
        let kind = match self.kind {
            Some(kind) => kind,
            // The range includes its end, so a longer value gives one more byte.
            None if self.is_presumed => return command("GETRANGE", key, &["0", &self.length.to_string()]),
            None => return command("GET", key, &[]),
        };
        if let Some(command) = self.groups.as_ref().and_then(|groups| groups.command(key)) {
            return command;
        }
        let first = self.offset.to_string();
        let last = self.page.map_or(-1, |page| (self.offset + page - 1) as i64).to_string();
        // Entries that are added during the read are left out, so the metadata fits and the read ends.
        let last_id = self.stream.last_id.to_string();
        match (kind, self.page.map(|page| page.to_string())) {
            (Type::Hash, None) => command("HGETALL", key, &[]),
            (Type::Hash, Some(count)) => command("HSCAN", key, &[cursor, "COUNT", &count]),
            (Type::Set, None) => command("SMEMBERS", key, &[]),
            (Type::Set, Some(count)) => command("SSCAN", key, &[cursor, "COUNT", &count]),
            (Type::List, _) => command("LRANGE", key, &[&first, &last]),
            (Type::SortedSet, _) => command("ZRANGE", key, &[&first, &last, "WITHSCORES"]),
            (Type::Stream, None) => command("XRANGE", key, &[cursor, &last_id]),
            (Type::Stream, Some(count)) => command("XRANGE", key, &[cursor, &last_id, "COUNT", &count]),
            _ => unlisted_variant(),
        }
    }

    /// Decodes the reply to [`Self::page_command`] and advances the cursor. Also returns whether the page is the last.
    fn elements(&mut self, kind: Type, mut page: Value) -> Result<(Vec<Element>, bool), Problem> {
        let is_scan = self.page.is_some() && matches!(kind, Type::Hash | Type::Set);
        if is_scan {
            (self.cursor, page) = decode(page)?;
        }
        let elements =
            parse_elements(kind, decode(page)?).ok_or_else(|| Cause::Unreadable.with("unexpected reply"))?;
        let is_last = match elements.last() {
            _ if is_scan => self.cursor.as_deref() == Some("0"),
            _ if self.page.is_none_or(|page| (elements.len() as u64) < page) => true,
            Some(Element::Entry(id, _)) => {
                let (seq, carry) = id.seq.overflowing_add(1);
                self.cursor = Some(format!("{}-{seq}", id.ms.saturating_add(carry.into())));
                *id >= self.stream.last_id
            }
            _ => false,
        };
        Ok((elements, is_last))
    }
}

fn parse_elements(kind: Type, reply: Value) -> Option<Vec<Element>> {
    let string = |value| if let Value::BulkString(bytes) = value { Some(Bytes::from(bytes)) } else { None };
    let text = |value| String::from_redis_value(value).ok();
    let mut values = reply.into_sequence().ok()?.into_iter();
    let mut elements = Vec::new();
    while let Some(first) = values.next() {
        elements.push(match kind {
            Type::List | Type::Set => Element::Plain(string(first)?),
            Type::Hash => Element::Field(string(first)?, string(values.next()?)?),
            Type::SortedSet => {
                Element::Scored(Scored { member: string(first)?, score: text(values.next()?)?.parse().ok()? })
            }
            Type::Stream => {
                let [id, words] = first.into_sequence().ok()?.try_into().ok()?;
                let words = words.into_sequence().ok()?.into_iter().map(string).collect::<Option<_>>()?;
                Element::Entry(parse_id(&text(id)?)?, words)
            }
            _ => unlisted_variant(),
        });
    }
    Some(elements)
}
