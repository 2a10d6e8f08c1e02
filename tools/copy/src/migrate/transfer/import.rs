//! The passes of an import.

use std::collections::BTreeMap;
use std::rc::Rc;

use bytes::Bytes;
use haystack_wire::database::Database;
use haystack_wire::message::data::TTL_MAX_MS;

use super::super::clients::Writers;
use super::super::keys::{Batch, Reader};
use super::super::remote::Shard;
use super::super::report::{Cause, Problem};
use super::super::source::lost_keys;
use super::super::survey::Sample;
use super::super::topology::Topology;
use super::filter::Filter;
use super::{Transfer, name_of};
use crate::collections::spool::Spool;
use crate::context::say;
use crate::failure::Failure;
use crate::lines::Record;
use crate::output::count;
use crate::writer::Outcome;

/// What became of some records, by stored key.
#[derive(Default)]
pub(super) struct Stored {
    pub(super) written: Vec<Bytes>,
    /// The keys that were left alone, because they exist or have failed their condition.
    pub(super) kept: Vec<Bytes>,
    pub(super) problems: Vec<(Bytes, Problem)>,
}

impl Transfer<'_> {
    /// Returns a warning if `--mirror` would empty a database, which may be another application's.
    pub(in super::super) fn prepare_import(
        &mut self,
        topology: &Topology,
    ) -> Result<Option<String>, Failure> {
        let remote = &topology.remote;
        self.compare_settings(topology)?;
        self.report.scripts = remote.scripts;
        if !self.report.is_mirror {
            return Ok(None);
        }
        let shards = remote.shards(true)?;
        self.report.total = shards.iter().map(|shard| shard.keys).sum();
        let mut databases = BTreeMap::<Database, Vec<&Shard<'_>>>::new();
        for (shard, database) in self.paired(&shards).into_iter().filter(|(shard, _)| shard.exists) {
            databases.entry(database).or_default().push(shard);
        }
        if !self.any_has_keys(databases.values().flatten().copied())? {
            return Ok(Some(format!(
                "{} has no keys in the selected databases, so --mirror would delete ALL of the cluster's selected keys. \
                 Check the URL's host, port and database",
                remote.name
            )));
        }
        let mut emptied = Vec::new();
        for (database, shards) in databases {
            if self.would_empty(database, &shards)? {
                emptied.push(database.number().to_string());
            }
        }
        Ok((!emptied.is_empty()).then(|| {
            format!(
                "{} has no keys for the cluster's {} {}, so --mirror would delete ALL selected keys there. Check the \
                 URL, or end it with /DB to import one database",
                remote.name,
                if emptied.len() == 1 { "database" } else { "databases" },
                emptied.join(", ")
            )
        }))
    }

    fn any_has_keys<'s, 'r: 's>(&self, shards: impl Iterator<Item = &'s Shard<'r>>) -> Result<bool, Failure> {
        for shard in shards {
            if self.has_keys(shard)? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Whether a mirror would delete keys of a database for which none of the source's `shards` has a selected key.
    fn would_empty(&mut self, database: Database, shards: &[&Shard<'_>]) -> Result<bool, Failure> {
        // The source's counts save a listing of the databases that it uses.
        if self.prefix.is_empty() && shards.iter().any(|shard| shard.keys > 0) {
            return Ok(false);
        }
        let mut has_data = false;
        for shard in shards {
            self.list_cluster(shard, database, |this, entries| {
                if !has_data {
                    let mut names = Vec::from_iter(entries.iter().map(|entry| name_of(&entry.key)));
                    this.extract_locks(database, &mut names)?;
                    has_data = !names.is_empty();
                }
                Ok(())
            })?;
        }
        Ok(has_data && !self.any_has_keys(shards.iter().copied())?)
    }

    pub(in super::super) fn import(&mut self, topology: &mut Topology) -> Result<(), Failure> {
        let remote = Rc::clone(&topology.remote);
        let shards = remote.shards(self.report.is_mirror)?;
        let total = shards.iter().map(|shard| shard.keys).sum();
        if self.report.restarts > 0 && topology.has_lost_process && total < self.report.total {
            // What remains must not replace or delete the keys that the cluster has.
            return Err(lost_keys(self.report.total, total));
        }
        self.report.total = total;
        if self.database.is_none() {
            self.report.used =
                shards.iter().filter(|shard| shard.keys > 0).map(|shard| shard.number).collect();
        }
        let message = match total {
            0 => format!("importing from {}, which reports no keys", remote.name),
            keys => format!("importing about {} from {}", count(keys, "key"), remote.name),
        };
        if self.report.restarts == 0 {
            say(&message);
        }
        self.import_libraries(&remote, &topology.survey)?;
        let mut copies = Vec::new();
        let mut copied = Filter::new(total);
        for (shard, database) in self.paired(&shards).into_iter().filter(|(shard, _)| shard.exists) {
            copies.push((shard, database, self.copy(shard, database, &mut copied)?));
        }
        // This precedes the verification, so that an element which is just being redelivered is seen by one of the two.
        if self.report.is_mirror {
            self.report_unacked(&Vec::from_iter(copies.iter().map(|(_, database, _)| *database)))?;
        }
        // The verification finds the databases anew, instead of relying on the copy's list.
        let current = remote.shards(self.report.is_mirror)?;
        let mut extras = Vec::new();
        let mut unmatched = Filter::new(total);
        for shard in &current {
            match self.database.or(Database::new(shard.number)) {
                Some(database) if shard.exists => {
                    extras.push((shard, database, self.verify(shard, database, &copied, &mut unmatched)?))
                }
                Some(database) => self.count_foreign(shard, database)?,
                None if shard.keys > 0 && self.has_keys(shard)? => {
                    self.report.add_database(shard.number, shard.keys, Cause::Database.into())
                }
                None => {}
            }
        }
        for (shard, database, names) in copies {
            let was_verified = extras.iter().any(|it| (it.0.node, it.0.number) == (shard.node, shard.number));
            self.find_deleted(shard, database, names, was_verified.then_some(&unmatched))?;
        }
        self.report.writers = self.find_writers(topology)?;
        self.settle_extras(topology, extras)
    }

    /// The clients whose next write would stay on the source. They fail no plain import, which also serves as a trial
    /// copy beside running applications. No other session may be open.
    fn find_writers(&self, topology: &Topology) -> Result<Writers, Failure> {
        let mut writers = Writers::default();
        for (node, sample) in topology.survey.0.iter().enumerate() {
            // A proxy, which counts no commands, may close the connection on one that it lacks.
            if sample.has_counters() && !self.ignores_clients {
                let mut server = topology.remote.shard(node, 0).connect()?;
                let connected = Sample::ask(&mut server)?.clients;
                writers.add(&mut server, None, connected)?;
            }
        }
        Ok(writers)
    }

    /// Copies all keys, adds them to `copied`, and returns their names for [`Self::find_deleted`].
    fn copy(&mut self, shard: &Shard<'_>, database: Database, copied: &mut Filter) -> Result<Spool, Failure> {
        let reader = self.reader(database);
        let mut spool = Spool::new();
        shard.connect()?.scan(|server, mut names| {
            names.retain(|name| name.starts_with(self.prefix));
            let mut kept = Vec::new();
            reader.read(server, &names, |batch| self.write(&reader, batch, &mut kept))?;
            // A draft remains if its key vanished, or has an element that is too large.
            self.writer.discard_drafts(&mut self.connection);
            self.compare(server, database, kept, Cause::Conflict)?;
            names.iter().for_each(|name| copied.insert(database, name));
            self.remember(&mut spool, names)
        })?;
        Ok(spool)
    }

    /// Writes a batch, and adds the names of the keys that existed already to `kept`.
    fn write(
        &mut self,
        reader: &Reader,
        Batch { records, problems }: Batch,
        kept: &mut Vec<Bytes>,
    ) -> Result<(), Failure> {
        let mut stored = Stored { problems, ..Stored::default() };
        self.spare_locks(&records);
        let result = self.store(reader, &records, &mut stored);
        self.report.kept += stored.kept.len() as u64;
        kept.extend(stored.kept.iter().map(name_of));
        stored
            .problems
            .into_iter()
            .for_each(|(key, problem)| self.report.add(reader.database, &key, problem));
        result
    }

    /// Writes records, and adds their outcomes to `stored` even if one has failed.
    pub(super) fn store(
        &mut self,
        reader: &Reader,
        records: &[Record],
        stored: &mut Stored,
    ) -> Result<(), Failure> {
        self.progress(records)?;
        let remaining = |ms: u64| ms.saturating_sub(reader.elapsed_ms()).clamp(1, TTL_MAX_MS);
        let outcomes = self.writer.write(&mut self.connection, records, &remaining);
        let mut stop = None;
        for (key, outcome) in records.iter().map(|record| record.key.clone()).zip(outcomes) {
            match outcome {
                Outcome::Written { existed } => {
                    self.report.copied += 1;
                    self.report.overwritten += u64::from(existed);
                    stored.written.push(key);
                }
                Outcome::Kept => stored.kept.push(key),
                Outcome::Drafted | Outcome::Skipped | Outcome::NotSent => {}
                Outcome::Invalid(reason) => stored.problems.push((key, Cause::Changed.with(reason))),
                Outcome::Oversized(error) => {
                    stored.problems.push((key, Cause::TooLarge.with(error.to_string())))
                }
                Outcome::Failed(error) => stop = stop.or(Some(error)),
                Outcome::Unknown(_, error) => stop = Some(error),
            }
        }
        stop.map_or(Ok(()), |error| Err(self.context.failure(&error, true)))
    }
}
