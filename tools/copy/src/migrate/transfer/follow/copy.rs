//! Makes some keys of one database equal to the source's, while the source may change them.
//!
//! A read that meets a write can mix old and new elements. That is harmless, because the write also names the key in the
//! feed, and no application uses the copy yet.

use std::collections::{BTreeMap, HashMap, HashSet};

use bytes::Bytes;
use haystack_client::Version;
use haystack_wire::database::Database;
use haystack_wire::message::data::Test;

use super::super::super::digest::{Digest, EXPIRY_TOLERANCE_MS, difference, is_current};
use super::super::super::keys::{Batch, Reader};
use super::super::super::report::{Cause, Problem};
use super::super::super::server::{Presence, Server};
use super::super::import::Stored;
use super::super::{name_of, read_timed};
use super::Follower;
use super::guard::{Origin, foreign_write};
use crate::clock::now;
use crate::collections::reader::batches;
use crate::failure::Failure;
use crate::lines::Record;

/// Digests by stored key.
type Digests = HashMap<Bytes, Digest>;

/// An element, or a key, costs about as much time as this many bytes.
const ELEMENT_WEIGHT: u64 = 200;
/// The most that a batch's read time adds to the tolerance for one key's deadline.
const SHARED_READ_MS_MAX: u64 = 1000;
/// How often the deletion of an old copy is tried. Each field that expires gives a hash another version.
const DELETIONS_MAX: usize = 100;

/// How a comparison treats a field that is about to expire, and that one side lacks.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Expiring {
    /// It is a difference. That is the safe choice if the key is then merely copied again.
    Counts,
    IsExcused,
}

impl Follower<'_, '_> {
    /// Those of `names` that are not known to be equal on both sides, apart from fields that are just expiring.
    pub(super) fn outdated(
        &mut self,
        server: &mut Server,
        database: Database,
        names: &[Bytes],
    ) -> Result<Vec<Bytes>, Failure> {
        self.unequal(server, database, names, Expiring::IsExcused)
    }

    /// Those of `names` that are not known to be equal on both sides.
    pub(super) fn unequal(
        &mut self,
        server: &mut Server,
        database: Database,
        names: &[Bytes],
        expiring: Expiring,
    ) -> Result<Vec<Bytes>, Failure> {
        let mut outdated = Vec::new();
        for names in server.divide(names, |name| name)? {
            outdated.extend(self.unequal_in_run(server, database, names, expiring)?);
        }
        Ok(outdated)
    }

    fn unequal_in_run(
        &mut self,
        server: &mut Server,
        database: Database,
        names: &[Bytes],
        expiring: Expiring,
    ) -> Result<Vec<Bytes>, Failure> {
        let reader = self.transfer.reader(database);
        let begun_ms = reader.elapsed_ms();
        let valid = names.iter().filter(|name| reader.check_name(name).is_ok());
        let copies = self.read_copies(&reader, &Vec::from_iter(valid.map(|name| database.key(name))))?;
        let mut originals = Digests::new();
        let mut failed = HashSet::new();
        reader.read(server, &Vec::from_iter(copies.keys().map(name_of)), |Batch { records, problems }| {
            failed.extend(problems.into_iter().map(|(key, _)| key));
            records.iter().for_each(|record| originals.entry(record.key.clone()).or_default().add(record));
            self.transfer.progress(&records)
        })?;
        let read_ms = reader.elapsed_ms() - begun_ms;
        let excused_ms = if names.len() == 1 { read_ms } else { read_ms.min(SHARED_READ_MS_MAX) };
        let soon_ms =
            if expiring == Expiring::IsExcused { begun_ms + read_ms + EXPIRY_TOLERANCE_MS } else { 0 };
        let features = server.features();
        let mut outdated = Vec::new();
        for name in names {
            let key = database.key(name);
            originals.get(&key).into_iter().for_each(|it| self.shrinking.note(database, name, it));
            match originals.get(&key).zip(copies.get(&key)).filter(|_| !failed.contains(&key)) {
                Some((original, (copy, _))) if is_current(original, copy, excused_ms, soon_ms, features) => {
                    self.transfer.report.verified += 1;
                    self.streams.note(database, name, original, server.features(), &self.transfer.meter)?;
                }
                // Only a read of this key alone tells a changed deadline from the delay of a slow batch.
                Some((original, (copy, _))) if is_current(original, copy, read_ms, soon_ms, features) => {
                    outdated.extend(self.unequal(server, database, std::slice::from_ref(name), expiring)?);
                }
                _ => outdated.push(name.clone()),
            }
        }
        Ok(outdated)
    }

    /// Copies or deletes the keys with these distinct names, verifies the copies, and notes the problems.
    pub(super) fn copy(
        &mut self,
        server: &mut Server,
        database: Database,
        names: &[Bytes],
    ) -> Result<(), Failure> {
        let runs = server.divide(names, |name| name)?;
        runs.into_iter().try_for_each(|names| self.copy_run(server, database, names))
    }

    fn copy_run(&mut self, server: &mut Server, database: Database, names: &[Bytes]) -> Result<(), Failure> {
        let reader = self.transfer.reader(database);
        let start = now();
        let begun_ms = reader.elapsed_ms();
        names.iter().for_each(|name| self.problems.remove(database, name));
        let mut names = names.to_vec();
        self.spare(server, database, &mut names)?;
        names.iter().for_each(|name| self.streams.forget(database, name));
        // After the cue, a message about a field that has already expired may still be judged.
        let is_finishing = self.cue.given().is_some();
        names.iter().for_each(|name| self.shrinking.forget(database, name, is_finishing));
        let mut originals = Digests::new();
        let mut weights = BTreeMap::<Bytes, u64>::new();
        let mut stored = Stored::default();
        reader.read(server, &names, |Batch { records, problems }| {
            stored.problems.extend(problems);
            for record in &records {
                originals.entry(record.key.clone()).or_default().add(record);
                let rows = record.part.as_ref().map_or(1, |part| part.rows.len());
                *weights.entry(record.key.clone()).or_default() +=
                    record.bytes() as u64 + rows as u64 * ELEMENT_WEIGHT;
            }
            // The cluster keeps only a few megabytes of changes, so the guard reads them after each small batch.
            batches(&records, Record::bytes)
                .try_for_each(|records| self.replace(&reader, records, &mut stored))
        })?;
        // A draft remains if its key vanished, or has an element that is too large.
        self.transfer.writer.discard_drafts(&mut self.transfer.connection);

        self.verify(server, &reader, &originals, begun_ms, &mut stored)?;

        let mut problems = BTreeMap::new();
        // The first problem of a key is the cause of any others.
        problems.extend(stored.problems.into_iter().rev());
        let written = HashSet::<&Bytes>::from_iter(&stored.written);
        let unwritten =
            Vec::from_iter(names.iter().filter(|name| !written.contains(&database.key(name))).cloned());
        self.delete_absent(server, &reader, unwritten, &mut problems)?;
        for (key, problem) in problems {
            self.used.insert(database);
            self.problems.insert(database, &key[database.prefix().len()..], problem)?;
        }

        let total: u64 = weights.values().sum::<u64>() + names.len() as u64 * ELEMENT_WEIGHT;
        let end = now();
        for (key, weight) in &weights {
            self.backlog.note_copy(&name_of(key), (end - start).mul_f64(*weight as f64 / total as f64), end);
        }
        Ok(())
    }

    /// Reads the written keys back, and compares them with what was read from the source since `begun_ms`.
    fn verify(
        &mut self,
        server: &Server,
        reader: &Reader,
        originals: &Digests,
        begun_ms: u64,
        stored: &mut Stored,
    ) -> Result<(), Failure> {
        if stored.written.is_empty() {
            return Ok(());
        }
        // If the guard has missed these writes, it must learn so before it is told their versions.
        self.guard.check(self.transfer)?;
        let copies = self.read_copies(reader, &stored.written)?;
        let now_ms = reader.elapsed_ms();
        let tolerance_ms = EXPIRY_TOLERANCE_MS + now_ms - begun_ms;
        for key in &stored.written {
            let original = &originals[key];
            let copy = copies.get(key);
            self.shrinking.note(reader.database, &name_of(key), original);
            self.streams.note(
                reader.database,
                &name_of(key),
                original,
                server.features(),
                &self.transfer.meter,
            )?;
            match difference(Some(original), copy.map(|it| &it.0), now_ms, tolerance_ms, server.features()) {
                None => {
                    self.transfer.report.verified += 1;
                    copy.into_iter().for_each(|(_, version)| self.guard.confirm(key, *version));
                }
                Some(_) if copy.is_none() && self.was_evicted(key, original)? => {
                    self.transfer.report.add_evicted(key)
                }
                Some(detail) => stored.problems.push((key.clone(), Cause::Changed.with(detail))),
            }
        }
        Ok(())
    }

    /// Writes records, unless their keys have changed since the guard's check.
    fn replace(&mut self, reader: &Reader, records: &[Record], stored: &mut Stored) -> Result<(), Failure> {
        // A draft beside the old collection would need its memory twice. No application reads the copy yet, and the key
        // is written or reported afterwards, so the old collection goes first.
        let drafted = records
            .iter()
            .filter(|it| it.part.as_ref().is_some_and(|part| part.offset == 0 && !part.is_last));
        self.delete_old(drafted.map(|record| record.key.clone()).collect())?;

        let keys = Vec::from_iter(records.iter().map(|record| record.key.clone()));
        let versions = self.replaceable(&keys)?;
        let test = |key: &Bytes| versions.get(key).map_or(Test::Absent, |version| Test::Version(*version));
        self.transfer.writer.conditions = keys.iter().map(|key| (key.clone(), test(key))).collect();
        self.used.insert(reader.database);
        self.guard.expect_deadlines(records.iter().filter(|it| it.has_deadlines()).map(|it| &it.key));
        let earlier = stored.written.len();
        let result = self.transfer.store(reader, records, stored);
        self.guard.expect(stored.written[earlier..].iter().cloned());
        // An expiry or an eviction has come between. If it was another client, the next check tells.
        let kept = std::mem::take(&mut stored.kept);
        stored.problems.extend(kept.iter().map(|key| (key.clone(), raced())));
        result?;
        // Without the old copy, the next attempt cannot meet an expiry.
        self.delete_old(kept)
    }

    /// Deletes the old copies of keys that are to be replaced.
    fn delete_old(&mut self, mut keys: Vec<Bytes>) -> Result<(), Failure> {
        for _ in 0..DELETIONS_MAX {
            if keys.is_empty() {
                break;
            }
            let mut old = self.replaceable(&keys)?;
            let deleted = self.transfer.delete_versions(&old)?;
            self.transfer.report.overwritten += deleted.len() as u64;
            for key in &deleted {
                old.remove(key);
            }
            self.guard.expect(deleted);
            keys = old.into_keys().collect();
        }
        Ok(())
    }

    /// Of the `names` that were not written, deletes those that the source lacks. An absent key has no problem.
    fn delete_absent(
        &mut self,
        server: &mut Server,
        reader: &Reader,
        names: Vec<Bytes>,
        problems: &mut BTreeMap<Bytes, Problem>,
    ) -> Result<(), Failure> {
        let database = reader.database;
        let valid = names.iter().filter(|name| reader.check_name(name).is_ok());
        let keys = Vec::from_iter(valid.map(|name| database.key(name)));
        let versions = self.checked_versions(&keys)?;
        let mut obsolete = BTreeMap::new();
        let found = server.look_up(names)?;
        let emptied = server.emptied(&found)?;
        emptied.iter().for_each(|name| self.shrinking.note_emptied(database, name));
        for (name, presence) in found {
            let key = database.key(&name);
            match if emptied.contains(&name) { Presence::Absent } else { presence } {
                Presence::Absent => {
                    problems.remove(&key);
                    let Some(&version) = versions.get(&key) else { continue };
                    match self.guard.origin(&key, version) {
                        Origin::Earlier if !self.transfer.report.is_mirror => {
                            problems.extend(
                                self.others.suspects_leftovers().then(|| (key, Cause::Leftover.into())),
                            );
                        }
                        // The feed may have named a key of another database, so this one may be the cluster's own.
                        Origin::Earlier if !self.others.may_delete => self.defer_deletion(database, &name)?,
                        Origin::Own | Origin::Earlier => drop(obsolete.insert(key, version)),
                        Origin::Foreign => {}
                        Origin::Unknown => return Err(foreign_write(self.transfer, &key)),
                    }
                }
                Presence::Present => drop(problems.entry(key).or_insert(Cause::Changed.into())),
                Presence::Unknown => drop(problems.entry(key).or_insert(Cause::Unreadable.into())),
            }
        }
        let deleted = self.transfer.delete_versions(&obsolete)?;
        self.transfer.report.deleted += deleted.len() as u64;
        for key in &deleted {
            obsolete.remove(key);
        }
        self.guard.expect(deleted);
        problems.extend(obsolete.into_keys().map(|key| (key, raced())));
        Ok(())
    }

    /// The versions of those `keys` that exist. Afterwards, the guard knows their origins.
    fn checked_versions(&mut self, keys: &[Bytes]) -> Result<BTreeMap<Bytes, Version>, Failure> {
        let versions = self.transfer.versions(keys)?;
        if !keys.is_empty() {
            self.check_cluster()?;
        }
        Ok(keys.iter().zip(versions).filter_map(|(key, version)| Some((key.clone(), version?))).collect())
    }

    /// Like [`Self::checked_versions`], but fails if another client has written one of the keys during the import.
    fn replaceable(&mut self, keys: &[Bytes]) -> Result<BTreeMap<Bytes, Version>, Failure> {
        let versions = self.checked_versions(keys)?;
        for (key, version) in &versions {
            if matches!(self.guard.origin(key, *version), Origin::Foreign | Origin::Unknown) {
                return Err(foreign_write(self.transfer, key));
            }
        }
        Ok(versions)
    }

    /// The digest and the version of each key that the cluster has.
    fn read_copies(
        &mut self,
        reader: &Reader,
        keys: &[Bytes],
    ) -> Result<HashMap<Bytes, (Digest, Version)>, Failure> {
        let mut copies = HashMap::new();
        let read = read_timed(reader, &mut self.transfer.connection, keys, &mut |record, version| {
            let copy = copies.entry(Bytes::copy_from_slice(&record.key));
            copy.or_insert((Digest::default(), version)).0.add(&record);
            Ok(())
        });
        read.map(|()| copies).map_err(|error| error.failure(self.transfer.context))
    }

    fn was_evicted(&mut self, key: &[u8], original: &Digest) -> Result<bool, Failure> {
        self.transfer.evictions.update(self.transfer.context)?;
        Ok(self.transfer.evictions.covers(key, original.has_ttl()))
    }
}

fn raced() -> Problem {
    Cause::Changed.with("in the cluster")
}
