//! Compares keys of both sides.
//!
//! Nearly all keys of a verification are equal, which [`Transfer::confirm`] proves with few commands. It reports nothing:
//! [`Transfer::compare`] reads the remaining keys again, and judges them.

use std::collections::{HashMap, HashSet};

use bytes::Bytes;
use haystack_wire::database::Database;

use super::super::digest::{Digest, EXPIRY_TOLERANCE_MS, difference};
use super::super::direction::Direction;
use super::super::evictions::RedisEvictions;
use super::super::keys::{Batch, Reader};
use super::super::remote::Shard;
use super::super::report::Cause;
use super::super::server::{Presence, Server};
use super::filter::Filter;
use super::{Transfer, name_of, read_timed};
use crate::collections::spool::Spool;
use crate::failure::Failure;

/// Digests by stored key.
type Digests = HashMap<Bytes, Digest>;

impl Transfer<'_> {
    /// Returns those of the stored `keys` that both sides have and that are equal, and counts them as verified.
    pub(super) fn confirm(
        &mut self,
        server: &mut Server,
        database: Database,
        mut keys: Vec<Bytes>,
    ) -> Result<HashSet<Bytes>, Failure> {
        keys.retain(|key| !self.report.has_failed(database, Database::split(key).1));
        let mut equal = HashSet::new();
        for keys in server.divide(&keys, |key| Database::split(key).1)? {
            equal.extend(self.confirm_run(server, database, keys.to_vec())?);
        }
        Ok(equal)
    }

    fn confirm_run(
        &mut self,
        server: &mut Server,
        database: Database,
        mut keys: Vec<Bytes>,
    ) -> Result<Vec<Bytes>, Failure> {
        let redis = self.reader(database);
        let begun_ms = redis.elapsed_ms();
        let ours = self.read_digests(&redis, &keys)?;
        let mut theirs = Digests::with_capacity(ours.len());
        let mut doubtful = HashSet::new();
        let copies = keys.iter().filter_map(|key| Some((name_of(key), ours.get(key)?)));
        redis.read_expecting(server, copies, |Batch { records, problems }| {
            doubtful.extend(problems.into_iter().map(|(key, _)| key));
            records.iter().for_each(|record| theirs.entry(record.key.clone()).or_default().add(record));
            self.progress(&records)
        })?;
        let now_ms = redis.elapsed_ms();
        let tolerance_ms = EXPIRY_TOLERANCE_MS + now_ms - begun_ms;
        let features = server.features();
        keys.retain(|key| {
            let theirs = theirs.get(key).filter(|digest| digest.is_whole && !doubtful.contains(key));
            theirs.zip(ours.get(key)).is_some_and(|(theirs, ours)| {
                difference(Some(theirs), Some(ours), now_ms, tolerance_ms, features).is_none()
            })
        });
        self.report.verified += keys.len() as u64;
        Ok(keys)
    }

    /// Reports the copied keys that the source has deleted since, which would otherwise pass for extra keys. `names` are
    /// those of the copy. If the database was verified, `unmatched` has the keys that were not found in the source.
    pub(super) fn find_deleted(
        &mut self,
        shard: &Shard<'_>,
        database: Database,
        names: Spool,
        unmatched: Option<&Filter>,
    ) -> Result<(), Failure> {
        let mut server = shard.connect()?;
        for names in self.recall(names)? {
            let mut names = names?;
            names.retain(|name| unmatched.is_none_or(|it| it.may_have(database, name)));
            let missing = match self.direction {
                Direction::Import => {
                    let found = server.look_up(names)?.into_iter();
                    found.filter(|(_, presence)| *presence != Presence::Present).map(|it| it.0).collect()
                }
                Direction::Export => self.lacking(database, &names)?,
            };
            self.compare(&mut server, database, missing, Cause::Changed)?;
        }
        Ok(())
    }

    /// Reads keys from both sides, reports those that differ with `cause`, and returns the number of equal ones.
    pub(super) fn compare(
        &mut self,
        server: &mut Server,
        database: Database,
        mut names: Vec<Bytes>,
        cause: Cause,
    ) -> Result<u64, Failure> {
        names.retain(|name| !self.report.has_failed(database, name));
        let runs = server.divide(&names, |name| name)?;
        runs.into_iter().map(|names| self.compare_run(server, database, names.to_vec(), cause)).sum()
    }

    fn compare_run(
        &mut self,
        server: &mut Server,
        database: Database,
        mut names: Vec<Bytes>,
        cause: Cause,
    ) -> Result<u64, Failure> {
        let redis = self.reader(database);
        let mut equal = 0;
        let mut theirs = Digests::new();
        let begun_ms = redis.elapsed_ms();
        redis.read(server, &names, |Batch { records, problems }| {
            for (key, problem) in problems {
                // What the cluster cannot hold cannot equal a key that it has.
                let is_foreign = self.direction == Direction::Export && problem.is_about_contents();
                self.report.add(
                    database,
                    &key,
                    if is_foreign { cause.with("other contents") } else { problem },
                );
            }
            records.iter().for_each(|record| theirs.entry(record.key.clone()).or_default().add(record));
            self.progress(&records)
        })?;
        names.retain(|name| !self.report.has_failed(database, name));
        let keys: Vec<Bytes> = names.iter().map(|name| database.key(name)).collect();
        let ours = self.read_digests(&redis, &keys)?;
        let now_ms = redis.elapsed_ms();
        let features = server.features();
        let [originals, copies] = self.direction.pick([&theirs, &ours], [&ours, &theirs]);
        let mut differing = Vec::new();
        for key in &keys {
            match difference(
                originals.get(key),
                copies.get(key),
                now_ms,
                EXPIRY_TOLERANCE_MS + now_ms - begun_ms,
                features,
            ) {
                Some(detail) => differing.push((key, detail)),
                None => equal += u64::from(originals.contains_key(key) && copies.contains_key(key)),
            }
        }
        if differing.is_empty() {
            return Ok(equal);
        }
        // The counts are read after the keys, so they include every eviction that those reads have met.
        let of_redis = RedisEvictions::ask(server)?;
        self.evictions.update(self.context)?;
        for (key, detail) in differing {
            if self.is_evicted(key, theirs.get(key), ours.get(key), of_redis) {
                self.report.add_evicted(key);
            } else {
                self.report.add(database, key, cause.with(detail));
            }
        }
        Ok(equal)
    }

    /// Whether an eviction explains why Redis's key differs from the cluster's.
    fn is_evicted(
        &self,
        key: &[u8],
        theirs: Option<&Digest>,
        ours: Option<&Digest>,
        of_redis: RedisEvictions,
    ) -> bool {
        match (theirs, ours) {
            (Some(theirs), ours) if theirs.is_whole => {
                ours.is_none() && self.evictions.covers(key, theirs.has_ttl())
            }
            _ => {
                let has_ttl = ours.or(theirs).is_some_and(Digest::has_ttl);
                // An export that has lost a protected key has failed, whatever the cause.
                of_redis.covers(has_ttl)
                    && (self.direction == Direction::Import || self.evictions.is_cached(key, has_ttl))
            }
        }
    }

    /// The digests of those of the stored `keys` that the cluster has.
    fn read_digests(&mut self, redis: &Reader, keys: &[Bytes]) -> Result<Digests, Failure> {
        let mut digests = Digests::with_capacity(keys.len());
        let read = read_timed(redis, &mut self.connection, keys, &mut |record, _| {
            // Copy the key, so that it does not keep the record's buffer in memory.
            digests.entry(record.key.to_vec().into()).or_default().add(&record);
            Ok(())
        });
        read.map(|()| digests).map_err(|error| error.failure(self.context))
    }
}
