//! Decides about the keys that the cluster has from elsewhere: from before the import, or from its other clients.
//!
//! | The key | The source has its name | The source lacks it |
//! |---|---|---|
//! | Is a lock from before the import | A conflict | Stays |
//! | Is any other key from before | Is replaced if it may be overwritten, else a conflict unless it stays equal | Stays, but a mirror deletes it after the cue |
//! | Changes during the import | The import stops | Stays, but a mirror stops unless it is a lock |
//!
//! Keys from before that the source has too suggest an earlier import. The other keys from before may then be copies of
//! keys that the source has deleted since, so they stay only at the operator's request.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use haystack_wire::database::Database;
use xxhash_rust::xxh3::xxh3_64;

use super::super::super::Migration;
use super::super::super::report::{Cause, Problem};
use super::super::super::server::{Presence, Server};
use super::super::super::source::Lane;
use super::super::{LOOKUP_KEYS, name_of};
use super::Follower;
use super::copy::Expiring;
use super::guard::{Origin, foreign_write};
use super::register::Register;
use crate::clock::now;
use crate::collections::spool::Spool;
use crate::failure::{Exit, Failure};
use crate::output::{count, quoted_key};

/// Deleting keys takes about this many times as long as telling that they are obsolete.
const DELETION_FACTOR: u32 = 3;
/// The most equal keys from before the import to remember, which take about 75 MB.
const EQUAL_MAX: usize = 1 << 22;

pub(super) struct Others {
    may_overwrite: bool,
    keeps_leftovers: bool,
    /// Whether the writers have stopped, so that a mirror may delete the keys from before the import.
    pub(super) may_delete: bool,
    /// Whether the source has a key from before the import that is no conflict.
    has_shared: bool,
    /// A hash of each such key that may not be overwritten.
    equal: HashSet<u64>,
    /// The number of keys from before the import that the source lacks, without locks.
    unshared: BTreeMap<Database, u64>,
    /// The databases that had keys before the import.
    databases: BTreeSet<Database>,
    /// The names that a mirror deletes after the cue.
    obsolete: Vec<(Lane, Spool)>,
    /// More such names, which the feed has reported since the latest pass.
    deferred: Register<()>,
    /// The expected time of that.
    pub(super) cost: Duration,
    /// Whether a selected key stays although the source lacks it.
    has_kept: bool,
}

impl Others {
    pub(super) fn new(asked: &Migration, databases: BTreeSet<Database>) -> Self {
        Self {
            may_overwrite: asked.overwrite || asked.mirror,
            keeps_leftovers: asked.keep_leftovers,
            may_delete: false,
            has_shared: false,
            equal: HashSet::new(),
            unshared: BTreeMap::new(),
            databases,
            obsolete: Vec::new(),
            deferred: Register::new("keys to delete"),
            cost: Duration::ZERO,
            has_kept: false,
        }
    }

    /// The number of keys in each database that may be stale copies, unless the operator has chosen to keep them.
    pub(super) fn leftovers(&self) -> Vec<(Database, u64)> {
        let counts = self.unshared.iter().map(|(database, keys)| (*database, *keys));
        counts.filter(|(_, keys)| *keys > 0 && self.suspects_leftovers()).collect()
    }

    /// Whether a key from before the import fails it if the source lacks that key.
    pub(super) const fn suspects_leftovers(&self) -> bool {
        self.has_shared && !self.keeps_leftovers
    }

    /// Whether the import depends on keys that it may not replace, and that are equal so far.
    pub(super) fn has_equal_keys(&self) -> bool {
        !self.equal.is_empty()
    }

    fn note_equal(&mut self, key: &[u8]) -> Result<(), Failure> {
        self.has_shared = true;
        self.equal.insert(xxh3_64(key));
        if self.equal.len() <= EQUAL_MAX {
            return Ok(());
        }
        let message = format!(
            "the cluster already has over {EQUAL_MAX} of the source's keys, and may not replace them"
        );
        Err(Failure::new(Exit::No, message))
    }

    /// Whether the cluster may rightly count more keys than the source.
    pub(super) fn has_keys(&self) -> bool {
        self.has_kept
            || self.deferred.iter().len() > 0
            || self.obsolete.iter().any(|(_, names)| names.records() > 0)
    }
}

impl Follower<'_, '_> {
    /// Fails if another client has changed a key that concerns the import.
    pub(super) fn check_cluster(&mut self) -> Result<(), Failure> {
        self.guard.check(self.transfer)?;
        let keys = Vec::from_iter(self.guard.changed.iter().cloned());
        if keys.is_empty() {
            return Ok(());
        }
        let shared = self.in_source(&keys)?;
        let is_mirror = self.transfer.report.is_mirror;
        // Otherwise, what the other keys hold does not matter.
        let inspected = if is_mirror { keys } else { Vec::from_iter(shared.iter().cloned()) };
        for (key, is_lock) in inspected.iter().zip(self.transfer.find_locks(&inspected)?) {
            let is_harmless = match is_lock {
                _ if !shared.contains(key) => is_lock != Some(false),
                Some(_) => false,
                None => self.was_evicted_by_new_rule(key)?,
            };
            if !is_harmless {
                return Err(foreign_write(self.transfer, key));
            }
        }
        self.others.has_kept = true;
        // Until here, a failure leaves the keys for the next check.
        self.guard.changed.clear();
        Ok(())
    }

    /// Like [`Self::check_cluster`], and also covers the changes that the cluster has dropped.
    pub(super) fn audit_cluster(&mut self) -> Result<(), Failure> {
        if self.audit_writes()? {
            return Err(self.source.feed.fail("the cluster has dropped its recent changes".to_owned()));
        }
        Ok(())
    }

    /// Covers the dropped writes. Returns whether a deletion may have been dropped too, which only a pass finds.
    pub(super) fn audit_writes(&mut self) -> Result<bool, Failure> {
        self.guard.check(self.transfer)?;
        let may_lack_copies = std::mem::take(&mut self.guard.may_lack_copies);
        self.guard.audit(self.transfer)?;
        self.check_cluster().map(|()| may_lack_copies)
    }

    /// Notes a key from before the import that a mirror deletes after the cue.
    pub(super) fn defer_deletion(&mut self, database: Database, name: &[u8]) -> Result<(), Failure> {
        self.others.deferred.insert(database, name, ()).map_err(|_| {
            // The next pass lists these keys.
            self.others.deferred.clear();
            self.source.feed.fail("the source has deleted many keys of an earlier import".to_owned())
        })
    }

    fn was_evicted_by_new_rule(&mut self, key: &[u8]) -> Result<bool, Failure> {
        if !self.transfer.evictions.covers(key, true) {
            self.transfer.evictions.update_rules(self.transfer.context)?;
        }
        Ok(self.transfer.evictions.covers(key, true))
    }

    /// Those of the stored `keys` that the source has.
    pub(super) fn in_source(&mut self, keys: &[Bytes]) -> Result<BTreeSet<Bytes>, Failure> {
        let remote = Rc::clone(self.source.remote());
        let mut shared = BTreeSet::new();
        for lane in self.source.lanes.clone() {
            let shard = remote.shard(lane.node, lane.number);
            let names = keys.iter().filter(|key| Database::split(key).0 == lane.database).map(name_of);
            for names in Vec::from_iter(names.filter(|name| shard.owns(name))).chunks(LOOKUP_KEYS) {
                let found = self.with_session(lane, |_, server| server.look_up(names.to_vec()))?;
                let present = found.into_iter().filter(|(_, presence)| *presence == Presence::Present);
                shared.extend(present.map(|(name, _)| lane.database.key(&name)));
            }
        }
        Ok(shared)
    }

    /// Removes the names whose keys in the cluster have an origin that `is_wanted` accepts, and returns them.
    pub(super) fn extract_by_origin(
        &mut self,
        database: Database,
        names: &mut Vec<Bytes>,
        is_wanted: impl Fn(Origin) -> bool,
    ) -> Result<Vec<Bytes>, Failure> {
        let reader = self.transfer.reader(database);
        let valid = names.iter().filter(|name| reader.check_name(name).is_ok());
        let keys = Vec::from_iter(valid.map(|name| database.key(name)));
        let versions = self.transfer.versions(&keys)?;
        if versions.iter().any(Option::is_some) {
            self.check_cluster()?;
        }
        let is_wanted = |key: &Bytes, version| is_wanted(self.guard.origin(key, version));
        let found =
            keys.iter().zip(versions).filter(|(key, version)| version.is_some_and(|it| is_wanted(key, it)));
        let wanted = BTreeSet::from_iter(found.map(|(key, _)| name_of(key)));
        Ok(names.extract_if(.., |name| wanted.contains(name)).collect())
    }

    fn extract_earlier(&mut self, database: Database, names: &mut Vec<Bytes>) -> Result<Vec<Bytes>, Failure> {
        if !self.others.databases.contains(&database) {
            return Ok(Vec::new());
        }
        self.extract_by_origin(database, names, |origin| origin == Origin::Earlier)
    }

    /// Those of the source's `names` that a pass must copy.
    pub(super) fn uncopied(
        &mut self,
        server: &mut Server,
        database: Database,
        mut names: Vec<Bytes>,
    ) -> Result<Vec<Bytes>, Failure> {
        // Only a mirror may delete a key that it has not written. With --overwrite even an equal key is written, so
        // that its version marks it as a copy when the source deletes it.
        let is_mirror = self.transfer.report.is_mirror;
        let earlier = if is_mirror { Vec::new() } else { self.extract_earlier(database, &mut names)? };
        self.others.has_shared |= self.others.may_overwrite && !earlier.is_empty();
        Ok([earlier, self.unequal(server, database, &names, Expiring::Counts)?].concat())
    }

    /// Removes the names of the earlier keys that must stay, and notes a conflict for each that differs from the
    /// source's, or that the source has deleted. Any earlier key among the other names may be replaced.
    pub(super) fn spare(
        &mut self,
        server: &mut Server,
        database: Database,
        names: &mut Vec<Bytes>,
    ) -> Result<(), Failure> {
        let mut earlier = self.extract_earlier(database, names)?;
        let locks = self.transfer.extract_locks(database, &mut earlier)?;
        if self.others.may_overwrite {
            names.append(&mut earlier);
        }
        let differing =
            if earlier.is_empty() { Vec::new() } else { self.outdated(server, database, &earlier)? };
        let unequal = BTreeSet::from_iter(differing.iter());
        for name in earlier.iter().filter(|name| !unequal.contains(name)) {
            self.others.note_equal(&database.key(name))?;
        }
        for (names, are_locks) in [(locks, true), (differing, false)] {
            let conflict =
                if are_locks { Cause::Conflict.with("a lock") } else { Problem::from(Cause::Conflict) };
            for (name, presence) in server.look_up(names)? {
                self.others.has_kept = true;
                if presence != Presence::Absent || self.others.equal.contains(&xxh3_64(&database.key(&name)))
                {
                    self.problems.insert(database, &name, conflict.clone())?;
                } else if !are_locks && self.others.suspects_leftovers() {
                    self.problems.insert(database, &name, Cause::Leftover.into())?;
                }
            }
        }
        Ok(())
    }

    /// Finds the keys that only the cluster has. It deletes its own copies at once, and tells of the other keys.
    pub(super) fn find_extra(&mut self, lanes: &[Lane]) -> Result<(), Failure> {
        self.others.obsolete.clear();
        self.others.deferred.clear();
        self.others.unshared.clear();
        self.others.cost = Duration::ZERO;
        let mut keys = 0;
        let mut example = None;
        for &lane in lanes {
            // The listing is spooled first, because the slow part must be able to copy changed keys.
            let mut listed = Spool::new();
            let shard = self.source.remote().shard(lane.node, lane.number);
            self.transfer.list_cluster(&shard, lane.database, |transfer, entries| {
                self.guard.check(transfer)?;
                transfer.remember(&mut listed, entries.iter().map(|entry| name_of(&entry.key)))
            })?;
            let mut obsolete = Spool::new();
            self.visit_spooled(lane, listed, |this, server, names| {
                let extra = this.sort_out(server, lane.database, names)?;
                keys += extra.len() as u64;
                example = example.take().or_else(|| extra.first().map(|name| lane.database.key(name)));
                if this.transfer.report.is_mirror {
                    this.transfer.remember(&mut obsolete, extra)?;
                } else {
                    this.keep(lane.database, extra)?;
                }
                this.keep_up()
            })?;
            self.others.obsolete.push((lane, obsolete));
        }
        if let Some(example) = example {
            let keys =
                format!("{} that only the cluster has, such as {}", count(keys, "key"), quoted_key(&example));
            self.transfer.meter.say(&if self.transfer.report.is_mirror {
                format!("when it finishes, --mirror will delete {keys}")
            } else {
                format!("keeping {keys}. If they are left from an earlier import, start again with --mirror")
            });
        }
        Ok(())
    }

    /// Reports keys that stay although the source lacks them.
    fn keep(&mut self, database: Database, mut names: Vec<Bytes>) -> Result<(), Failure> {
        names.iter().for_each(|name| self.transfer.report.add_extra(database.number().into(), name));
        let mut earlier = self.extract_earlier(database, &mut names)?;
        self.transfer.extract_locks(database, &mut earlier)?;
        *self.others.unshared.entry(database).or_default() += earlier.len() as u64;
        Ok(())
    }

    /// Of the cluster's `names` that the source lacks, deletes the copies and returns the rest. A mirror leaves out the
    /// locks.
    fn sort_out(
        &mut self,
        server: &mut Server,
        database: Database,
        names: Vec<Bytes>,
    ) -> Result<Vec<Bytes>, Failure> {
        let found = server.look_up(names)?.into_iter();
        let mut copies = Vec::from_iter(found.filter(|it| it.1 != Presence::Present).map(|it| it.0));
        let start = now();
        let mut extra = self.extract_by_origin(database, &mut copies, |origin| origin != Origin::Own)?;
        if self.transfer.report.is_mirror {
            self.others.has_kept |= !self.transfer.extract_locks(database, &mut extra)?.is_empty();
            self.others.cost +=
                if extra.is_empty() { Duration::ZERO } else { (now() - start) * DELETION_FACTOR };
        } else {
            self.others.has_kept |= !extra.is_empty();
        }
        self.copy(server, database, &copies)?;
        Ok(extra)
    }

    /// Deletes the keys that the latest pass has announced, unless the source has them by now.
    pub(super) fn delete_obsolete(&mut self) -> Result<(), Failure> {
        for (lane, names) in std::mem::take(&mut self.others.obsolete) {
            self.visit_spooled(lane, names, |this, server, names| this.copy(server, lane.database, &names))?;
        }
        let names = Vec::from_iter(self.others.deferred.iter().map(|(_, name, ())| name.clone()));
        self.others.deferred.clear();
        self.copy_named(names)
    }

    fn visit_spooled(
        &mut self,
        lane: Lane,
        names: Spool,
        mut visit: impl FnMut(&mut Self, &mut Server, Vec<Bytes>) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        let context = self.transfer.context;
        let failed = |error| context.failure(&error, false);
        for batch in names.batches().map_err(failed)? {
            let names = Vec::from_iter(batch.map_err(failed)?.into_iter().map(|record| record.key));
            self.with_session(lane, |this, server| visit(this, server, names))?;
            self.transfer.progress(&[])?;
        }
        Ok(())
    }
}
