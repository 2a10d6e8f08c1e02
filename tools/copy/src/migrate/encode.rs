//! Turns the parts of a collection into Redis transactions that build it under a temporary name, its *draft*.
//!
//! Each transaction has the same result when it runs twice in a row, as it may after a lost connection.
//!
//! The fields of a draft expire like any others, so its length proves nothing once it has deadlines. A hash that may get
//! some therefore begins with a *marker*: an extra field that never expires, and shows that the draft was not lost.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;

use bytes::Bytes;
use haystack_elements::{Element, deadlines_of, elements_of, groups_of};
use haystack_wire::layout::part::Part;
use haystack_wire::layout::stream::Metadata;
use haystack_wire::layout::stream::groups::{Consumer, Group, Pending, Record};
use haystack_wire::message::data::Expiry;
use haystack_wire::message::rows::Type;
use haystack_wire::slot::{SLOTS, slot_of};
use haystack_wire::unlisted_variant;
use redis::{Arg, Cmd, ToRedisArgs, cmd};

use super::server::{Features, command};

/// A draft expires this long after its latest part, so a killed export leaves nothing behind.
const DRAFT_TTL_MS: &str = "600000";

/// For each slot, a number that hashes to it.
static TAGS: LazyLock<Vec<u32>> = LazyLock::new(|| {
    let mut tags = vec![0; SLOTS.into()];
    let mut missing = usize::from(SLOTS);
    let mut number = 0;
    while missing > 0 {
        number += 1;
        let tag = &mut tags[usize::from(slot_of(number.to_string().as_bytes()).0)];
        missing -= usize::from(std::mem::replace(tag, number) == 0);
    }
    tags
});

pub(super) struct Draft {
    pub(super) name: Bytes,
    kind: Type,
    features: Features,
    /// The number of elements in the transactions so far.
    length: u64,
    id: u64,
    /// The name of the marker, once it has been added.
    marker: Option<String>,
    pub(super) has_deadlines: bool,
    is_started: bool,
    /// The consumer groups so far.
    groups: Vec<Group>,
}

impl Draft {
    /// A draft for the key `name`. `id` must be unique.
    pub(super) fn new(name: &[u8], id: u64, kind: Type, features: Features) -> Self {
        // `RENAME` needs the same slot. The key's name comes first if possible, for users who are limited to a prefix.
        let slot = slot_of(name);
        let suffix = format!("~haystack-draft-{id:016x}{}", tag(slot.0));
        let long = [name, suffix.as_bytes()].concat();
        let name = if slot_of(&long) == slot { long.into() } else { suffix.into() };
        Self {
            name,
            kind,
            features,
            length: 0,
            id,
            marker: None,
            has_deadlines: false,
            is_started: false,
            groups: Vec::new(),
        }
    }

    fn command(&self, verb: &str, arguments: &[&str]) -> Cmd {
        command(verb, &self.name, arguments)
    }

    fn with(&self, verb: &str, arguments: impl ToRedisArgs) -> Cmd {
        let mut command = self.command(verb, &[]);
        command.arg(arguments);
        command
    }

    /// The transactions that add a part. The last reply of each should be [`Self::expected_reply`]. `date_of` gives the
    /// Unix time at which a field expires.
    pub(super) fn add(&mut self, part: &Part, date_of: impl Fn(Expiry) -> Option<u64>) -> Vec<Vec<Cmd>> {
        let mut insertions = self.insertions(part);
        self.add_deadlines(part, date_of, &mut insertions);
        let mut transactions = vec![insertions];
        if self.kind == Type::Stream && part.is_last {
            // The insertions cannot be repeated once the counters are set, unless they begin a new draft.
            transactions.extend((!part.is_whole()).then(Vec::new));
            transactions.last_mut().into_iter().for_each(|last| last.extend(self.set_counters(part)));
        }
        let length = match self.kind {
            Type::Hash => "HLEN",
            Type::List => "LLEN",
            Type::Set => "SCARD",
            Type::SortedSet => "ZCARD",
            Type::Stream => "XLEN",
            _ => unlisted_variant(),
        };
        let check = match &self.marker {
            Some(marker) if self.has_deadlines => self.command("HEXISTS", &[marker]),
            _ => self.command(length, &[]),
        };
        for commands in &mut transactions {
            commands.extend([self.command("PEXPIRE", &[DRAFT_TTL_MS]), check.clone()]);
        }
        transactions
    }

    /// The last reply to the latest transaction, if the draft is intact.
    pub(super) fn expected_reply(&self) -> u64 {
        if self.has_deadlines { 1 } else { self.length + u64::from(self.marker.is_some()) }
    }

    /// The command that must precede the draft's renaming, if any. It deletes a draft whose fields have all expired.
    pub(super) fn unmark(&self) -> Option<Cmd> {
        self.marker.as_ref().map(|marker| self.command("HDEL", &[marker]))
    }

    fn add_deadlines(
        &mut self,
        part: &Part,
        date_of: impl Fn(Expiry) -> Option<u64>,
        commands: &mut Vec<Cmd>,
    ) {
        let mut fields = BTreeMap::<u64, Vec<Vec<u8>>>::new();
        for (date, field) in deadlines_of(part).into_iter().filter_map(|it| Some((date_of(it.1)?, it.0))) {
            fields.entry(date).or_default().push(field.into());
        }
        self.has_deadlines |= !fields.is_empty();
        commands.extend(
            fields.iter().map(|(date, all)| self.with("HPEXPIREAT", (date, "FIELDS", all.len(), all))),
        );
    }

    fn insertions(&mut self, part: &Part) -> Vec<Cmd> {
        let mut commands = Vec::new();
        if !std::mem::replace(&mut self.is_started, true) {
            commands.push(self.command("UNLINK", &[]));
            if self.kind == Type::Stream {
                // This is the only way to make a stream that has never had an entry.
                commands.push(self.command("XGROUP CREATE", &["group", "0", "MKSTREAM"]));
                commands.push(self.command("XGROUP DESTROY", &["group"]));
            } else if self.kind == Type::Hash && !(part.is_whole() && part.deadlines.is_empty()) {
                let marker = format!("~haystack-draft-{:016x}", self.id);
                commands.push(self.command("HSET", &[&marker, ""]));
                self.marker = Some(marker);
            }
        } else if self.kind == Type::List {
            // This undoes an earlier run of the same transaction.
            commands.push(self.command("LTRIM", &["0", &(self.length - 1).to_string()]));
        }
        self.add_groups(part, &mut commands);
        let elements = elements_of(part);
        self.length += elements.len() as u64;
        let (verb, per_command) = match self.kind {
            Type::Hash => ("HSET", usize::MAX),
            Type::List => ("RPUSH", usize::MAX),
            Type::Set => ("SADD", usize::MAX),
            Type::SortedSet => ("ZADD", usize::MAX),
            Type::Stream => ("XADD", 1),
            _ => unlisted_variant(),
        };
        commands.extend(elements.chunks(per_command).map(|elements| self.insert(verb, elements)));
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

    /// Adds the part's groups, consumers and pending entries, which precede all entries.
    fn add_groups(&mut self, part: &Part, commands: &mut Vec<Cmd>) {
        let mut pending = Vec::new();
        for record in groups_of(part) {
            match record {
                Record::Group(group) => {
                    commands.push(self.with("XGROUP CREATE", (&group.name[..], group.last_id.to_string())));
                    self.groups.push(Group { name: group.name.to_vec().into(), ..group });
                }
                Record::Consumer(Consumer { group, name, .. }) if self.features.can_create_consumers => {
                    commands.push(self.with("XGROUP CREATECONSUMER", (&group[..], &name[..])));
                }
                // A read of the consumer's history from the highest time delivers nothing.
                Record::Consumer(Consumer { group, name, .. }) => {
                    let arguments = ("GROUP", &group[..], &name[..], "STREAMS", &self.name[..], u64::MAX);
                    commands.push(cmd("XREADGROUP").arg(arguments).clone());
                }
                Record::Pending(entry) => pending.push(entry),
            }
        }
        if pending.is_empty() {
            return;
        }
        // `XCLAIM` needs an entry with the ID, which may have been deleted. Placeholders stand in, and are then trimmed:
        // unlike `XDEL`, that lets the stream return to ID 0-0. The first reset undoes an earlier run.
        let reset = [self.command("XTRIM", &["MAXLEN", "0"]), self.command("XSETID", &["0-0"])];
        commands.extend(reset.clone());
        let ids = BTreeSet::from_iter(pending.iter().map(|entry| entry.id));
        commands.extend(ids.iter().map(|id| self.command("XADD", &[&id.to_string(), "", ""])));
        for batch in pending.chunk_by(|a, b| *a == Pending { id: a.id, ..b.clone() }) {
            let Pending { group, consumer, delivered_ms, deliveries, .. } = &batch[0];
            let ids = Vec::from_iter(batch.iter().map(|entry| entry.id.to_string()));
            let options = ("TIME", delivered_ms, "RETRYCOUNT", deliveries, "FORCE", "JUSTID");
            commands.push(self.with("XCLAIM", (&group[..], &consumer[..], 0, ids, options)));
        }
        commands.extend(reset);
    }

    fn set_counters(&self, part: &Part) -> Vec<Cmd> {
        let Metadata { last_id, max_deleted_id, entries_added } = Metadata::decode(&part.metadata);
        let has_counters = self.features.has_stream_counters;
        let counters = ("ENTRIESADDED", entries_added, "MAXDELETEDID", max_deleted_id.to_string());
        let stream = self.with("XSETID", (last_id.to_string(), has_counters.then_some(counters)));
        // Newer servers cap a group's count at the stream's, so that comes first.
        let groups = self.groups.iter().filter_map(|Group { name, last_id, entries_read }| {
            let read = entries_read.filter(|_| has_counters)?;
            Some(self.with("XGROUP SETID", (&name[..], last_id.to_string(), "ENTRIESREAD", read)))
        });
        [stream].into_iter().chain(groups).collect()
    }
}

/// Whether a second run of the transaction fails on what the first has added. The draft's length shows if such an error
/// had another cause.
pub(super) fn fails_if_repeated(transaction: &[Cmd]) -> bool {
    transaction.iter().any(|it| matches!(it.args_iter().next(), Some(Arg::Simple(b"XADD" | b"XGROUP"))))
}

/// A hash tag, with its braces, that puts a name into this slot.
pub(super) fn tag(slot: u16) -> String {
    format!("{{{}}}", TAGS[usize::from(slot)])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_draft_shares_the_slot_of_its_key_and_if_possible_its_prefix() {
        for (name, keeps_prefix) in
            [("", true), ("app:q", true), ("{a}q", true), ("a{}b", false), ("a{", false)]
        {
            let draft = Draft::new(name.as_bytes(), 7, Type::List, Features::ALL).name;
            assert_eq!(slot_of(&draft), slot_of(name.as_bytes()), "{name}");
            assert_eq!(draft.starts_with(name.as_bytes()), keeps_prefix, "{name}");
        }
    }
}
