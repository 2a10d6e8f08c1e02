//! Turns the parts of a collection into Redis transactions that build it under a temporary name, its *draft*.
//!
//! Each transaction has the same result when it runs twice in a row, as it may after a lost connection.

use std::sync::LazyLock;

use bytes::Bytes;
use haystack_elements::{Element, elements_of};
use haystack_wire::layout::part::Part;
use haystack_wire::layout::stream::Metadata;
use haystack_wire::message::rows::Type;
use haystack_wire::slot::{SLOTS, slot_of};
use redis::Cmd;

use super::server::command;

/// A draft expires this long after its latest part, so a killed export leaves nothing behind.
const DRAFT_TTL_MS: &str = "600000";

/// For each slot, a number that hashes to it.
static TAGS: LazyLock<Vec<u32>> = LazyLock::new(|| {
    let (mut tags, mut missing, mut number) = (vec![0; SLOTS.into()], usize::from(SLOTS), 0);
    while missing > 0 {
        number += 1;
        let tag = &mut tags[usize::from(slot_of(number.to_string().as_bytes()).0)];
        missing -= usize::from(std::mem::replace(tag, number) == 0);
    }
    tags
});

/// What the destination's version can store.
#[derive(Clone, Copy)]
pub(super) struct Features {
    /// Redis 6.2: `SET` with `PXAT`.
    pub(super) has_absolute_expiry: bool,
    /// Redis 7: the numbers of entries added and read, and the highest deleted ID.
    pub(super) has_stream_counters: bool,
}

pub(super) struct Draft {
    pub(super) name: Bytes,
    kind: Type,
    features: Features,
    /// The number of elements in the transactions so far.
    pub(super) length: u64,
    is_started: bool,
}

impl Draft {
    /// A draft for the key `name`. `id` must be unique.
    pub(super) fn new(name: &[u8], id: u64, kind: Type, features: Features) -> Self {
        // `RENAME` needs the same slot. The key's name comes first if possible, for users who are limited to a prefix.
        let slot = slot_of(name);
        let suffix = format!("~haystack-draft-{id:016x}{{{}}}", TAGS[usize::from(slot.0)]);
        let long = [name, suffix.as_bytes()].concat();
        let name = if slot_of(&long) == slot { long.into() } else { suffix.into() };
        Self { name, kind, features, length: 0, is_started: false }
    }

    fn command(&self, verb: &str, arguments: &[&str]) -> Cmd {
        command(verb, &self.name, arguments)
    }

    /// The transaction that adds a part. Its last reply is the draft's length.
    pub(super) fn add(&mut self, part: &Part) -> Vec<Cmd> {
        let mut commands = Vec::new();
        if !std::mem::replace(&mut self.is_started, true) {
            commands.push(self.command("UNLINK", &[]));
            if self.kind == Type::Stream {
                // This is the only way to make a stream that has never had an entry.
                commands.push(self.command("XGROUP CREATE", &["group", "0", "MKSTREAM"]));
                commands.push(self.command("XGROUP DESTROY", &["group"]));
            }
        } else if self.kind == Type::List {
            // This undoes an earlier run of the same transaction.
            commands.push(self.command("LTRIM", &["0", &(self.length - 1).to_string()]));
        }
        let elements = elements_of(part);
        self.length += elements.len() as u64;
        let [verb, length] = match self.kind {
            Type::Hash => ["HSET", "HLEN"],
            Type::List => ["RPUSH", "LLEN"],
            Type::Set => ["SADD", "SCARD"],
            Type::SortedSet => ["ZADD", "ZCARD"],
            Type::Stream => ["XADD", "XLEN"],
        };
        let per_command = if self.kind == Type::Stream { 1 } else { usize::MAX };
        commands.extend(elements.chunks(per_command).map(|elements| self.insert(verb, elements)));
        if self.kind == Type::Stream && part.is_last {
            commands.push(self.set_counters(Metadata::decode(&part.metadata)));
        }
        commands.extend([self.command("PEXPIRE", &[DRAFT_TTL_MS]), self.command(length, &[])]);
        commands
    }

    fn insert(&self, verb: &str, elements: &[Element]) -> Cmd {
        let mut command = self.command(verb, &[]);
        for mut words in elements.iter().map(Element::words) {
            if self.kind == Type::SortedSet {
                words.reverse();
            }
            command.arg(Vec::from_iter(words.iter().map(|word| &word[..])));
        }
        command
    }

    fn set_counters(&self, Metadata { last_id, max_deleted_id, entries_added }: Metadata) -> Cmd {
        let mut command = self.command("XSETID", &[&last_id.to_string()]);
        if self.features.has_stream_counters {
            command.arg(("ENTRIESADDED", entries_added, "MAXDELETEDID", max_deleted_id.to_string()));
        }
        command
    }
}

/// Whether an error only says that the transaction has run before. The draft's length shows if that is wrong.
pub(super) fn is_repetition(error: &str) -> bool {
    error.starts_with("BUSYGROUP") || error.contains("specified in XADD is equal or smaller")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_draft_shares_the_slot_of_its_key_and_if_possible_its_prefix() {
        let features = Features { has_absolute_expiry: true, has_stream_counters: true };
        for (name, keeps_prefix) in
            [("", true), ("app:q", true), ("{a}q", true), ("a{}b", false), ("a{", false)]
        {
            let draft = Draft::new(name.as_bytes(), 7, Type::List, features).name;
            assert_eq!(slot_of(&draft), slot_of(name.as_bytes()), "{name}");
            assert_eq!(draft.starts_with(name.as_bytes()), keeps_prefix, "{name}");
        }
    }
}
