//! The stored keys that a listing covers.
//!
//! Databases 1 to 15 are key prefixes (`wire/src/database.rs`). Each prefix is a hash tag, which overrides the tags in
//! the names and puts the database into its own sixteenth of the slots. Commands get the prefix when they are parsed, so
//! the executor and the replicas handle only stored keys, and a `WATCH` survives a `SELECT`.
//!
//! A listing of database 0 skips these prefixes. A count needs neither a listing nor a counter: a leader subtracts the
//! ranks of a prefix's two ends in its trees of records and deadlines.

use bytes::Bytes;
use haystack_commands::context::Context;
use haystack_wire::database::{Database, SCRIPT_PREFIX, reserved_prefix};
use haystack_wire::ids::Slot;
use haystack_wire::internal::unacked_queue;
use haystack_wire::message::admin::SlotRange;
use haystack_wire::message::caches::{PREFIX_BYTES_MAX, Scope};
use haystack_wire::message::data::Pattern;
use haystack_wire::message::flush::Flush;
use haystack_wire::unacked::unacked_prefix;

/// The names in one database that begin with one prefix.
#[derive(Clone, Debug)]
pub(super) struct KeyRange {
    pub(super) database: Database,
    /// The prefix of the stored keys.
    pub(super) prefix: Bytes,
    /// Whether the range holds unacknowledged deliveries instead of names.
    pub(super) is_of_unacked: bool,
}

/// The keys that a user can see in some databases.
#[derive(Debug)]
pub(crate) struct Keyspace {
    /// Sorted by database and prefix. The ranges of one database are disjoint.
    pub(super) ranges: Vec<KeyRange>,
    /// Whether these are the loaded scripts, which are hidden otherwise.
    pub(super) is_of_scripts: bool,
}

impl KeyRange {
    /// The slot of all keys in the range, if the prefix has a hash tag.
    fn slot(&self) -> Option<Slot> {
        Pattern::Prefix(self.prefix.clone()).slot()
    }

    /// Whether a partition with these slots can have keys in the range.
    pub(super) fn overlaps(&self, slots: SlotRange) -> bool {
        self.slot().is_none_or(|slot| (slots.first..=slots.last).contains(&slot))
    }
}

impl Keyspace {
    pub(super) fn new(databases: impl Iterator<Item = Database>, prefixes: &[Bytes]) -> Self {
        let ranges = |database: Database| {
            prefixes.iter().map(move |it| KeyRange {
                database,
                prefix: database.key(it),
                is_of_unacked: false,
            })
        };
        Self { ranges: databases.flat_map(ranges).collect(), is_of_scripts: false }
    }

    /// The keys in the selected database that have one of a user's prefixes. There are none if the user lacks the database.
    pub(crate) fn selected(context: Context, prefixes: &[Bytes]) -> Self {
        Self::new(context.databases.iter().filter(|it| *it == context.database), prefixes)
    }

    /// Like [`Self::selected`], for all databases that the client may use.
    pub(crate) fn all(context: Context, prefixes: &[Bytes]) -> Self {
        Self::new(context.databases.iter().filter(|it| !context.is_cluster || it.number() == 0), prefixes)
    }

    pub(crate) fn scripts() -> Self {
        let keyspace = Self::new(Database::all(), &[SCRIPT_PREFIX.into()]);
        Self { is_of_scripts: true, ..keyspace }
    }

    /// Keeps only the names that begin with `literal`.
    pub(super) fn narrow(&mut self, literal: &Bytes) {
        self.ranges.retain_mut(|range| {
            let wanted = range.database.key(literal);
            if wanted.starts_with(&range.prefix) {
                range.prefix.clone_from(&wanted);
            }
            range.prefix.starts_with(&wanted)
        });
    }

    /// Adds the deliveries, both before and after the keys: during a flush, elements move between the two in both directions.
    pub(super) fn add_unacked(&mut self) {
        let database = self.database();
        let prefix = unacked_prefix(database.prefix());
        let unacked = KeyRange { database, prefix, is_of_unacked: true };
        self.ranges.insert(0, unacked.clone());
        self.ranges.push(unacked);
    }

    /// The flush of these keys in the partition with these slots, unless it has none or one entry cannot name them.
    pub(super) fn flush(&self, slots: SlotRange) -> Option<Flush> {
        let ranges = self.ranges.iter().filter(|range| !range.is_of_unacked && range.overlaps(slots));
        let prefixes =
            ranges.map(|range| (range.database, range.prefix.slice(range.database.prefix().len()..)));
        Flush::new(slots.first, prefixes).filter(|flush| !flush.scopes.is_empty())
    }

    /// Scopes that contain these keys, and their deliveries.
    pub(super) fn scopes(&self) -> Vec<Scope> {
        let scope = |range: &KeyRange| {
            let mut scope = Scope::of(range.database);
            scope.prefix = range.prefix.slice(range.database.prefix().len()..);
            scope.prefix.truncate(PREFIX_BYTES_MAX);
            scope
        };
        self.ranges.iter().filter(|range| !range.is_of_unacked).map(scope).collect()
    }

    /// Whether a stored key holds deliveries of one of these keys.
    pub(super) fn covers_unacked(&self, key: &[u8]) -> bool {
        unacked_queue(key).is_some_and(|queue| {
            let database = Database::split(queue).0;
            self.ranges.iter().any(|range| range.database == database && queue.starts_with(&range.prefix))
        })
    }

    /// The database of the first range.
    pub(super) fn database(&self) -> Database {
        self.ranges.first().map(|range| range.database).unwrap_or_default()
    }

    /// Whether these are all keys of one database.
    pub(super) fn is_whole_database(&self) -> bool {
        matches!(&self.ranges[..], [range] if range.prefix == range.database.prefix())
    }

    /// If a listing of `database` must omit this stored key, the prefix that it shares with its hidden neighbors.
    pub(super) fn hidden_prefix<'a>(&self, database: Database, key: &'a [u8]) -> Option<&'a [u8]> {
        let start = database.prefix().len();
        let reserved = reserved_prefix(key.get(start..)?).filter(|_| !self.is_of_scripts)?;
        Some(&key[..start + reserved.len()])
    }
}
