//! Notices when another client writes to the selected keys in the cluster, and tells who wrote a version.
//!
//! The follower calls [`Guard::check`] between reading a key's version and asking for its [`Origin`], and then replaces
//! only that version. It therefore never overwrites an application's write. The check also shows whether a verified copy
//! has stayed as it is.

mod shrinks;

use std::collections::{BTreeSet, HashMap, HashSet};

use bytes::Bytes;
use haystack_client::{Error, ListOptions, Version};
use haystack_wire::database::Database;
use haystack_wire::message::data::{Event, EventKind, UNCOMMITTED};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::super::super::history::History;
use super::super::{LOOKUP_KEYS, Transfer};
use crate::failure::{Exit, Failure};
use crate::output::quoted;
use shrinks::{Shrink, Shrinks};

/// The most own writes to remember for an audit.
const UNAUDITED_MAX: usize = 1 << 20;
/// The most keys of other clients to remember, which take about 75 MB.
const FOREIGN_MAX: usize = 1 << 22;
/// The most hashes with deadlines whose origin is remembered, which take about 140 MB.
const HASHES_MAX: usize = 1 << 22;

/// Who wrote a key's version.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Origin {
    /// The follower.
    Own,
    /// Any client, before the import.
    Earlier,
    /// Another client, during the import.
    Foreign,
    /// Probably another client, in a change that the cluster has dropped.
    Unknown,
}

pub(super) struct Guard {
    history: History,
    /// The changes that were read, but not judged yet, because a check has failed.
    unjudged: Vec<Event>,
    /// The history when the import began.
    beginning: History,
    /// A hash of each existing key that another client has written since.
    foreign: HashSet<u64>,
    /// The keys that other clients have written or deleted. The follower removes those that do not concern it.
    pub(super) changed: BTreeSet<Bytes>,
    /// The databases that are copied.
    databases: BTreeSet<Database>,
    /// The databases that had keys before the import.
    pub(super) occupied: BTreeSet<Database>,
    shrinks: Shrinks,
    /// The origins of hashes with deadlines in the occupied databases, by a hash of the key. Once such a hash has lost a
    /// field, its version no longer shows whether it is from before the import.
    hashes: HashMap<u64, Origin>,
    /// The keys that the follower has written since the last check. Each explains one change.
    written: HashSet<Bytes>,
    unaudited: Option<Unaudited>,
    /// Whether a missed change may have deleted a copy that no eviction excuses.
    pub(super) may_lack_copies: bool,
}

/// A stretch of the log whose changes the cluster has dropped to save memory.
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
        let failed = |error| transfer.context.failure(&error, false);
        // The shrinks begin first, so that they cover the whole history.
        let shrinks = Shrinks::begin(&mut transfer.connection).map_err(failed)?;
        let history = History::begin(&mut transfer.connection, prefixes).map_err(failed)?;
        Ok(Self {
            beginning: history.clone(),
            history,
            unjudged: Vec::new(),
            foreign: HashSet::new(),
            changed: BTreeSet::new(),
            databases,
            occupied: transfer.occupied_databases()?,
            shrinks,
            hashes: HashMap::new(),
            written: HashSet::new(),
            unaudited: None,
            may_lack_copies: false,
        })
    }

    /// Notes keys that the follower has just written or deleted.
    pub(super) fn expect(&mut self, keys: impl IntoIterator<Item = Bytes>) {
        self.written.extend(keys);
    }

    /// Notes hashes that the follower is about to write with deadlines.
    pub(super) fn expect_deadlines<'k>(&mut self, keys: impl Iterator<Item = &'k Bytes>) {
        let keys = keys.filter(|key| self.occupied.contains(&Database::split(key).0));
        self.hashes.extend(keys.map(|key| (xxh3_64(key), Origin::Own)));
    }

    /// Notes a version that was read back with the source's contents.
    pub(super) fn confirm(&mut self, key: &[u8], version: Version) {
        if let Some(unaudited) = &mut self.unaudited {
            unaudited.versions.insert(hash(key, version));
        }
    }

    /// Notes the selected keys that other clients have changed. All of the follower's writes must have ended.
    pub(super) fn check(&mut self, transfer: &mut Transfer<'_>) -> Result<(), Failure> {
        let start = self.history.clone();
        let is_complete =
            self.read_changes(transfer).map_err(|error| transfer.context.failure(&error, false))?;
        if !is_complete {
            self.unaudited
                .get_or_insert_with(|| Unaudited { start: start.clone(), versions: HashSet::new() });
        }
        self.note_shrinks();
        let mut maybe_evicted = Vec::new();
        for Event { key, kind, .. } in std::mem::take(&mut self.unjudged) {
            let id = xxh3_64(&key);
            let is_removal = matches!(kind, EventKind::Expired | EventKind::Deleted);
            if is_removal {
                self.foreign.remove(&id);
            }
            if is_removal || self.hashes.get(&id) == Some(&Origin::Earlier) {
                self.hashes.remove(&id);
            }
            // If another client's change uses up the explanation, the follower's own change then lacks one.
            if kind == EventKind::Expired || self.written.remove(&key) {
                continue;
            }
            if kind != EventKind::Deleted {
                self.foreign.insert(id);
            } else if transfer.evictions.is_cached(&key, true) {
                maybe_evicted.push(key);
                continue;
            }
            self.changed.insert(key);
        }
        self.written.clear();
        if !is_complete && !self.has_evicted(transfer) {
            transfer.evictions.update_rules(transfer.context)?;
        } else if !maybe_evicted.is_empty() {
            transfer.evictions.update(transfer.context)?;
        }
        let has_evicted = self.has_evicted(transfer);
        self.changed.extend(maybe_evicted.into_iter().filter(|_| !has_evicted));
        if self.foreign.len() > FOREIGN_MAX {
            let message = format!(
                "--follow cannot keep track of more than {FOREIGN_MAX} keys that other clients write to the cluster. \
                 Select only the source's keys with --prefix, or move them to a database of their own"
            );
            return Err(Failure::new(Exit::No, message));
        } else if self.hashes.len() > HASHES_MAX {
            let message = format!(
                "--follow cannot keep track of more than {HASHES_MAX} hashes with deadlines in databases that already had \
                 keys. Import into empty databases"
            );
            return Err(Failure::new(Exit::No, message));
        } else if is_complete {
            return Ok(());
        } else if !self.history.continues(&start) {
            // Versions no longer tell who wrote a key.
            transfer.report.may_be_live = true;
            let message =
                "the cluster was recovered or restored, so another client may have written to it unnoticed";
            return Err(Failure::new(Exit::No, message));
        }
        self.may_lack_copies |= !has_evicted;
        Ok(())
    }

    /// Collects the new changes of the selected keys, without their values, and returns whether the cluster still had all.
    /// A shrink is left out, unless it deletes the hash: then it counts as an expiry.
    fn read_changes(&mut self, transfer: &mut Transfer<'_>) -> Result<bool, Error> {
        let is_selected = |key: &[u8]| is_selected(&self.databases, transfer.prefix, key);
        let events = &mut self.unjudged;
        let is_complete = self.history.read(&mut transfer.connection, |Event { key, version, kind }| {
            if is_selected(&key) {
                // The copies do not keep the event's buffer in memory.
                let kind =
                    if matches!(kind, EventKind::Put(_)) { EventKind::Put(Bytes::new()) } else { kind };
                events.push(Event { key: Bytes::copy_from_slice(&key), version, kind });
            }
        })?;
        let shrinks = &mut self.shrinks;
        // Each own write is one change, so without further changes there is no shrink. Reading the shrinks second makes
        // them cover these changes.
        let changes = events.iter().filter(|event| event.kind != EventKind::Expired).count();
        shrinks.read(&mut transfer.connection, !is_complete || changes != self.written.len(), is_selected)?;
        events.retain_mut(|event| match event.kind {
            _ if !shrinks.explains(event) => true,
            EventKind::Deleted => {
                event.kind = EventKind::Expired;
                true
            }
            _ => false,
        });
        Ok(is_complete)
    }

    /// Lets the new version of each shrunken hash keep its origin.
    fn note_shrinks(&mut self) {
        let shrinks = &mut self.shrinks;
        let passed = shrinks.recent.extract_if(|it| self.history.has_passed(&it.key, it.version));
        for Shrink { key, version, .. } in passed.filter(|shrink| !shrink.is_final) {
            if self.occupied.contains(&Database::split(&key).0) {
                self.hashes.entry(xxh3_64(&key)).or_insert(Origin::Earlier);
            }
            if let Some(unaudited) = &mut self.unaudited {
                unaudited.versions.insert(hash(&key, version));
            }
        }
    }

    /// Whether the cluster may have evicted a selected key.
    fn has_evicted(&self, transfer: &Transfer<'_>) -> bool {
        self.databases.iter().any(|database| transfer.evictions.has_evicted_in(*database, transfer.prefix))
    }

    /// Who wrote a version that was read before the latest [check](Self::check).
    pub(super) fn origin(&self, key: &[u8], version: Version) -> Origin {
        if self.foreign.contains(&xxh3_64(key)) {
            Origin::Foreign
        } else if version == UNCOMMITTED {
            // The version could not be read, and no write that depends on it succeeds.
            Origin::Own
        } else if self.beginning.has_passed(key, version)
            || self.hashes.get(&xxh3_64(key)) == Some(&Origin::Earlier)
        {
            Origin::Earlier
        } else if self.unaudited.as_ref().is_some_and(|it| !it.explains(key, version)) {
            Origin::Unknown
        } else {
            Origin::Own
        }
    }

    /// Whether changes were missed, which only [`Self::audit`] can rule out.
    pub(super) const fn needs_audit(&self) -> bool {
        self.unaudited.is_some()
    }

    pub(super) fn is_audit_urgent(&self) -> bool {
        self.may_lack_copies || self.unaudited.as_ref().is_some_and(|it| it.versions.len() >= UNAUDITED_MAX)
    }

    /// Lists the keys, and notes those that another client has written in a missed change. All of the follower's
    /// writes must have been confirmed.
    pub(super) fn audit(&mut self, transfer: &mut Transfer<'_>) -> Result<(), Failure> {
        let Some(unaudited) = self.unaudited.take() else { return Ok(()) };
        for database in self.databases.clone() {
            let list =
                transfer.client.list_with(ListOptions::prefix(transfer.stored_prefix(database)).keys_only());
            for (position, entry) in (1..).zip(list) {
                if position % LOOKUP_KEYS == 0 {
                    self.check(transfer)?;
                }
                let entry = entry.map_err(|error| transfer.context.client_failure(&error, false))?;
                if Database::showing(&entry.key) == Some(database)
                    && !unaudited.explains(&entry.key, entry.version)
                {
                    self.foreign.insert(xxh3_64(&entry.key));
                    self.changed.insert(Bytes::copy_from_slice(&entry.key));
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

/// The failure when an application may have begun to use the copy.
pub(super) fn foreign_write(transfer: &mut Transfer<'_>, key: &[u8]) -> Failure {
    transfer.report.may_be_live = true;
    let (database, name) = Database::split(key);
    let message = format!(
        "another client has changed {} in database {} of the cluster",
        quoted(name),
        database.number()
    );
    Failure::new(Exit::No, message)
}
