//! Notices when another client writes to the selected keys in the cluster.
//!
//! The follower calls [`Guard::permit`] between reading a key's version and replacing that version. That proves
//! that the version is the follower's own, or older than the import, so the follower never overwrites an application's
//! write. [`Guard::check`] proves that a verified copy stays as it is.

use std::collections::{BTreeSet, HashSet};

use bytes::Bytes;
use haystack_client::{ListOptions, Version};
use haystack_wire::database::Database;
use haystack_wire::message::data::{Event, EventKind};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::super::super::history::History;
use super::super::Transfer;
use crate::failure::{Exit, Failure};
use crate::output::quoted;

/// The most own writes to remember for an audit.
const UNAUDITED_MAX: usize = 1 << 20;

pub(super) struct Guard {
    history: History,
    /// The databases that are copied.
    databases: BTreeSet<Database>,
    /// The keys that the follower has written since the last check. Each explains one change.
    written: HashSet<Bytes>,
    unaudited: Option<Unaudited>,
}

/// A stretch of the log whose changes a full cache has dropped to save memory.
struct Unaudited {
    /// The history before the first missed change.
    start: History,
    /// A hash of each key and version that the follower has written since.
    versions: HashSet<u64>,
}

impl Unaudited {
    /// Whether a version is older than the missed changes, or the follower's own.
    fn explains(&self, key: &[u8], version: Version) -> bool {
        self.start.has_passed(key, version) || self.versions.contains(&hash(key, version))
    }
}

impl Guard {
    pub(super) fn begin(transfer: &mut Transfer<'_>, databases: BTreeSet<Database>) -> Result<Self, Failure> {
        let prefixes = databases.iter().map(|database| transfer.stored_prefix(*database)).collect();
        let history = History::begin(&mut transfer.connection, prefixes);
        let history = history.map_err(|error| transfer.context.failure(&error, false))?;
        Ok(Self { history, databases, written: HashSet::new(), unaudited: None })
    }

    /// Notes keys that the follower has just written or deleted.
    pub(super) fn expect(&mut self, keys: impl IntoIterator<Item = Bytes>) {
        self.written.extend(keys);
    }

    /// Notes a version that was read back with the source's contents.
    pub(super) fn confirm(&mut self, key: &[u8], version: Version) {
        if let Some(unaudited) = &mut self.unaudited {
            unaudited.versions.insert(hash(key, version));
        }
    }

    /// Fails if another client has changed a selected key. All of the follower's writes must have ended.
    pub(super) fn check(&mut self, transfer: &mut Transfer<'_>) -> Result<(), Failure> {
        let start = self.history.clone();
        let mut foreign = None;
        let mut maybe_evicted = None;
        let is_complete = self.history.read(&mut transfer.connection, |Event { key, kind, .. }| {
            // If another client's change uses up the explanation, the follower's own change then lacks one.
            if !is_selected(&self.databases, transfer.prefix, &key)
                || kind == EventKind::Expired
                || self.written.remove(&key)
            {
                return;
            }
            let is_cached = kind == EventKind::Deleted && transfer.evictions.is_cached(&key, true);
            if is_cached { &mut maybe_evicted } else { &mut foreign }.get_or_insert(key);
        });
        let is_complete = is_complete.map_err(|error| transfer.context.failure(&error, false))?;
        self.written.clear();
        if maybe_evicted.is_some() || !is_complete {
            transfer.evictions.update(transfer.context)?;
        }
        let has_evicted = transfer.evictions.has_evicted();
        if let Some(key) = foreign.or(maybe_evicted.filter(|_| !has_evicted)) {
            return Err(foreign_write(transfer, &key));
        } else if is_complete {
            return Ok(());
        } else if !has_evicted {
            transfer.report.may_be_live = true;
            let message = "the cluster has dropped its recent changes, so another client may have written to it \
                           unnoticed. That happens after a stall of minutes, a recovery or a restore, and when its \
                           memory is nearly full";
            return Err(Failure::new(Exit::No, message));
        }
        self.unaudited.get_or_insert(Unaudited { start, versions: HashSet::new() });
        Ok(())
    }

    /// Like [`Self::check`], and also proves that these versions, which were read before, may be replaced.
    pub(super) fn permit<'k>(
        &mut self,
        transfer: &mut Transfer<'_>,
        mut versions: impl Iterator<Item = (&'k Bytes, Version)>,
    ) -> Result<(), Failure> {
        self.check(transfer)?;
        let Some(unaudited) = &self.unaudited else { return Ok(()) };
        let foreign = versions.find(|(key, version)| !unaudited.explains(key, *version));
        foreign.map_or(Ok(()), |(key, _)| Err(foreign_write(transfer, key)))
    }

    /// Whether changes were missed, which only [`Self::audit`] can rule out.
    pub(super) const fn needs_audit(&self) -> bool {
        self.unaudited.is_some()
    }

    pub(super) fn is_audit_urgent(&self) -> bool {
        self.unaudited.as_ref().is_some_and(|it| it.versions.len() >= UNAUDITED_MAX)
    }

    /// Lists the keys, and fails if another client has written one whose change was missed. All of the follower's
    /// writes must have been confirmed.
    pub(super) fn audit(&mut self, transfer: &mut Transfer<'_>) -> Result<(), Failure> {
        let Some(unaudited) = self.unaudited.take() else { return Ok(()) };
        for &database in &self.databases {
            for entry in
                transfer.client.list_with(ListOptions::prefix(transfer.stored_prefix(database)).keys_only())
            {
                let entry = entry.map_err(|error| transfer.context.client_failure(&error, false))?;
                if Database::showing(&entry.key) == Some(database)
                    && !unaudited.explains(&entry.key, entry.version)
                {
                    return Err(foreign_write(transfer, &entry.key));
                }
            }
        }
        Ok(())
    }
}

fn is_selected(databases: &BTreeSet<Database>, prefix: &[u8], key: &[u8]) -> bool {
    Database::showing(key).is_some_and(|it| databases.contains(&it))
        && Database::split(key).1.starts_with(prefix)
}

fn hash(key: &[u8], version: Version) -> u64 {
    xxh3_64_with_seed(key, version.index.0)
}

fn foreign_write(transfer: &mut Transfer<'_>, key: &[u8]) -> Failure {
    transfer.report.may_be_live = true;
    let (database, name) = Database::split(key);
    let message = format!(
        "another client has changed {} in database {} of the cluster",
        quoted(name),
        database.number()
    );
    Failure::new(Exit::No, message)
}
