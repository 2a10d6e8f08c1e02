//! Finds the types and sizes of keys, which decide how many are read at once, and in which pages.
//!
//! Each type has its own command for the length, so a length above zero also proves the type. If most of a sample has one
//! type, the other keys are therefore asked for that length, and for their type only if they have none.

use bytes::Bytes;
use haystack_elements::parse_id;
use haystack_wire::layout::part::{PART_BYTES_MAX, PART_ROWS_MAX};
use haystack_wire::layout::stream::Metadata;
use haystack_wire::message::rows::Type;
use haystack_wire::unlisted_variant;
use redis::{Cmd, Value};

use super::super::digest::Digest;
use super::super::groups::Groups;
use super::super::reply::{Facts, decode};
use super::super::report::{Cause, Problem};
use super::super::server::{Features, Server, command};
use super::{Batch, Reader, Reading};
use crate::failure::Failure;

/// The sample has one of this many keys.
const SAMPLE_STEP: usize = 32;
/// The assumed size of an element, if the source does not support `MEMORY USAGE`.
const ELEMENT_BYTES_GUESS: u64 = 1024;
/// The memory that an element takes here beyond its bytes.
const ELEMENT_OVERHEAD: u64 = 128;

impl Reader {
    /// Returns the keys that exist and can be copied. The problems of the others go to `batch`.
    pub(super) fn measure(
        &self,
        server: &mut Server,
        names: &[Bytes],
        batch: &mut Batch,
    ) -> Result<Vec<Reading>, Failure> {
        let mut keys = self.find_types(server, names, batch)?;
        let mut replies = server.run(keys.iter().flat_map(Reading::size_commands))?.into_iter();
        let features = server.features();
        keys.retain_mut(|key| {
            let length = if key.length == 0 { replies.next() } else { None };
            let memory = key.kind.and_then(|_| replies.next());
            // Only a stream answers with an error once it has vanished. The verification judges its absence.
            if key.kind == Some(Type::Stream) && replies.next() == Some(Value::Int(0)) {
                return false;
            }
            let sized = length.map_or(Ok(()), |reply| key.set_length(reply, features));
            key.set_pages(memory.and_then(|reply| decode(reply).ok()));
            if self.skips_entries {
                key.skip_entries();
            }
            let sized = sized.and_then(|()| self.check_size(key.kind.map_or(key.bytes as usize, |_| 0)));
            sized.map_err(|problem| batch.problems.push((self.database.key(&key.name), problem))).is_ok()
        });
        Ok(keys)
    }

    /// Returns the keys that exist. Those with a length of 0 have not told it yet.
    fn find_types(
        &self,
        server: &mut Server,
        names: &[Bytes],
        batch: &mut Batch,
    ) -> Result<Vec<Reading>, Failure> {
        let mut sample = Vec::new();
        let mut others = Vec::new();
        for (position, name) in names.iter().enumerate() {
            match self.check_name(name) {
                Ok(()) if position.is_multiple_of(SAMPLE_STEP) => sample.push(name),
                Ok(()) => others.push(name),
                Err(problem) => batch.problems.push((self.database.key(name), problem)),
            }
        }
        let mut keys = self.ask_for_types(server, &sample, batch)?;
        // A right guess saves one command, and a wrong one costs one.
        let is_common = |kind: &_| 2 * keys.iter().filter(|key| key.kind == *kind).count() > sample.len();
        let mut kinds = keys.iter().map(|key| key.kind).filter(|kind| *kind != Some(Type::Stream));
        if let Some(kind) = kinds.find(is_common) {
            let mut lengths = server.run(others.iter().map(|name| length_command(kind, name)))?.into_iter();
            others.retain(|name| {
                let Some(Ok(length @ 1..)) = lengths.next().map(decode::<u32>) else { return true };
                keys.push(Reading { length: length.into(), ..Reading::new(name, kind) });
                false
            });
        }
        keys.extend(self.ask_for_types(server, &others, batch)?);
        Ok(keys)
    }

    fn ask_for_types(
        &self,
        server: &mut Server,
        names: &[&Bytes],
        batch: &mut Batch,
    ) -> Result<Vec<Reading>, Failure> {
        let mut keys = Vec::new();
        let replies = server.run(names.iter().map(|name| command("TYPE", name, &[])))?;
        for (name, reply) in names.iter().zip(replies) {
            match self.classify(name, reply) {
                Ok(key) => keys.extend(key),
                Err(problem) => batch.problems.push((self.database.key(name), problem)),
            }
        }
        Ok(keys)
    }

    fn classify(&self, name: &Bytes, reply: Value) -> Result<Option<Reading>, Problem> {
        let text: String = decode(reply)?;
        match (Type::ALL.into_iter().find(|kind| kind.name() == text), &*text) {
            (_, "none") => Ok(None),
            (kind, _) if self.skips_entries && kind != Some(Type::Stream) => Ok(None),
            (kind @ Some(_), _) | (kind, "string") => Ok(Some(Reading::new(name, kind))),
            _ => Err(Cause::Module.with(text)),
        }
    }
}

fn length_command(kind: Option<Type>, name: &[u8]) -> Cmd {
    let verb = match kind {
        None => "STRLEN",
        Some(Type::Hash) => "HLEN",
        Some(Type::List) => "LLEN",
        Some(Type::Set) => "SCARD",
        Some(Type::SortedSet) => "ZCARD",
        Some(Type::Stream) => "XINFO STREAM",
        _ => unlisted_variant(),
    };
    command(verb, name, &[])
}

impl Reading {
    fn new(name: &Bytes, kind: Option<Type>) -> Self {
        Self { name: name.clone(), kind, ..Self::default() }
    }

    /// A key with the type and size of its copy. `None` if it must be measured: that also finds a stream's metadata, and
    /// `GETRANGE` does not tell an empty string from a missing key.
    pub(super) fn presume(name: &Bytes, copy: &Digest) -> Option<Self> {
        let length = if copy.kind.is_some() { copy.length } else { copy.bytes };
        if length == 0 || copy.kind == Some(Type::Stream) {
            return None;
        }
        let mut key = Self { length, is_presumed: true, ..Self::new(name, copy.kind) };
        key.set_pages(Some(copy.bytes));
        // The key may have grown, so no command may ask for all elements. A page that is not full is the last.
        key.page = key.page.or(copy.kind.map(|_| length + 1));
        Some(key)
    }

    /// A command for the length, unless that is known, and for a collection's memory. A stream is also looked up.
    fn size_commands(&self) -> impl Iterator<Item = Cmd> {
        let length = (self.length == 0).then(|| length_command(self.kind, &self.name));
        let memory = self.kind.map(|_| "MEMORY USAGE");
        let exists = (self.kind == Some(Type::Stream)).then_some("EXISTS");
        length.into_iter().chain(memory.into_iter().chain(exists).map(|verb| command(verb, &self.name, &[])))
    }

    /// Handles the reply to [`length_command`].
    fn set_length(&mut self, mut reply: Value, features: Features) -> Result<(), Problem> {
        if self.kind == Some(Type::Stream) {
            let mut facts = Facts::new(reply)?;
            // Servers before Redis 7 report only the first of these three.
            let [last_id, max_deleted_id] = ["last-generated-id", "max-deleted-entry-id"]
                .map(|name| parse_id(&facts.take::<String>(name).unwrap_or_default()).unwrap_or_default());
            self.stream =
                Metadata { last_id, max_deleted_id, entries_added: facts.take("entries-added").unwrap_or(0) };
            let has_groups = matches!(facts.take("groups")?, Value::Int(1..));
            self.groups = has_groups.then(|| Groups::new(features.has_delivery_times));
            reply = facts.take("length")?;
        }
        self.length = decode::<u32>(reply)?.into();
        Ok(())
    }

    /// Chooses the size of a page from the length, and from a collection's memory if that is known.
    fn set_pages(&mut self, memory: Option<u64>) {
        let length = self.length;
        if self.kind.is_none() {
            self.bytes = length;
            return;
        }
        let element = memory.map_or(ELEMENT_BYTES_GUESS, |bytes| bytes / length.max(1)) + ELEMENT_OVERHEAD;
        let page = (2 * PART_BYTES_MAX as u64 / element).clamp(1, PART_ROWS_MAX as u64);
        self.page = (length > page).then_some(page);
        self.bytes = length.min(page) * element;
        if self.groups.is_some() {
            // A decoded reply takes several times the memory that Redis needs for a pending entry.
            self.bytes += memory.unwrap_or(u64::MAX).min(PART_BYTES_MAX as u64) * 4;
        }
    }

    /// Makes the read of a stream's entries begin after the highest possible ID.
    fn skip_entries(&mut self) {
        self.length = 0;
        self.page = None;
        self.cursor = Some("+".to_owned());
    }
}

#[cfg(test)]
mod tests {
    use haystack_wire::database::Database;

    use super::*;
    use crate::clock::now;

    #[test]
    fn a_module_type_is_reported_by_its_name() {
        let reader =
            Reader { database: Database::default(), value_limit: 1, origin: now(), skips_entries: false };
        let problem = reader.classify(&"key".into(), Value::SimpleString("ReJSON-RL".into())).err();
        assert_eq!(problem, Some(Cause::Module.with("ReJSON-RL")));
    }
}
