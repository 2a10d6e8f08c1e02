//! The passes of an export.

use std::collections::{BTreeMap, HashSet};
use std::io;
use std::rc::Rc;

use bytes::Bytes;
use haystack_client::{Connection, Entry};
use haystack_wire::database::Database;

use super::super::remote::{Remote, Shard};
use super::super::report::Cause;
use super::super::sender::{Sender, Sent};
use super::super::server::Presence;
use super::super::topology::Topology;
use super::filter::Filter;
use super::{Transfer, name_of, read_timed};
use crate::collections::spool::Spool;
use crate::context::say;
use crate::failure::Failure;
use crate::output::count;
use crate::writer::Mode;

impl Transfer<'_> {
    /// Counts the keys to copy. Returns a warning if `--mirror` would empty a database, which may be another
    /// application's.
    pub(in super::super) fn prepare_export(&mut self, remote: &Remote) -> Result<Option<String>, Failure> {
        let mut counts = BTreeMap::<Database, u64>::new();
        let shards = remote.shards(false)?;
        for (shard, database) in self.paired(&shards) {
            self.list_cluster(shard, database, |_, entries| {
                *counts.entry(database).or_default() += entries.len() as u64;
                Ok(())
            })?;
        }
        self.report.total = counts.values().sum();
        for (shard, database) in self.paired(&shards) {
            let is_unused = counts.get(&database).is_none_or(|keys| *keys == 0);
            if self.report.is_mirror && is_unused && shard.exists && self.has_keys(shard)? {
                return Ok(Some(format!(
                    "the cluster has no keys for database {} of {}, so --mirror would delete ALL of its selected keys. \
                     Check the URL, or end it with /DB to export one database",
                    shard.number, remote.name
                )));
            }
        }
        Ok(None)
    }

    pub(in super::super) fn export(&mut self, topology: &mut Topology) -> Result<(), Failure> {
        let remote = Rc::clone(&topology.remote);
        say(&format!("exporting about {} to {}", count(self.report.total, "key"), remote.name));
        let shards = remote.shards(false)?;
        let databases = self.paired(&shards).into_iter().map(|(_, database)| database).collect();
        self.export_libraries(&remote, &databases)?;
        self.export_scripts(&remote, &databases)?;
        let mut connection = self.context.open()?;
        let (present, absent): (Vec<_>, Vec<_>) =
            self.paired(&shards).into_iter().partition(|it| it.0.exists);
        for (shard, database) in absent {
            self.list_cluster(shard, database, |this, entries| {
                entries.iter().for_each(|it| this.report.add(database, &it.key, Cause::Database.into()));
                Ok(())
            })?;
        }
        let mut copies = Vec::new();
        for &(shard, database) in &present {
            let mut sender = Sender::new(shard.connect()?, self.mode, self.start)?;
            let mut names = Spool::new();
            let sent = self.list_cluster(shard, database, |this, entries| {
                this.send(&mut connection, &mut sender, database, &entries)?;
                this.remember(&mut names, entries.iter().map(|entry| name_of(&entry.key)))
            });
            sender.discard();
            self.report.is_uncertain |= sender.is_uncertain;
            copies.push((shard, database, sent.map(|()| names)?));
        }
        // This precedes the verification, so that an element which is just being redelivered is seen by one of the two.
        self.report_unacked(&Vec::from_iter(present.iter().map(|(_, database)| *database)))?;
        let mut unmatched = Filter::new(self.report.total);
        let mut extras = Vec::new();
        for (shard, database) in present {
            extras.push((shard, database, self.verify_export(shard, database, &mut unmatched)?));
        }
        for (shard, database, names) in copies {
            self.find_deleted(shard, database, names, Some(&unmatched))?;
        }
        self.settle_extras(topology, extras)
    }

    /// Copies keys of the cluster, or compares those that are to be kept.
    fn send(
        &mut self,
        connection: &mut Connection,
        sender: &mut Sender,
        database: Database,
        entries: &[Entry],
    ) -> Result<(), Failure> {
        let mut found = sender.server.look_up(entries.iter().map(|entry| name_of(&entry.key)).collect())?;
        let exists = |(_, presence): &(Bytes, Presence)| *presence == Presence::Present;
        let mut kept = Vec::new();
        if self.mode == Mode::Keep {
            kept.extend(found.extract_if(.., |it| exists(it)).map(|(name, _)| name));
        }
        let existing = HashSet::from_iter(found.iter().filter(|it| exists(it)).map(|(name, _)| name));
        let keys = Vec::from_iter(found.iter().map(|(name, _)| database.key(name)));
        let mut stop = Ok(());
        let read = read_timed(&self.reader(database), connection, &keys, &mut |record, _| {
            let pushed = self.progress(std::slice::from_ref(&record)).and_then(|()| sender.push(record));
            stop = self.tally(sender, database, &existing, &mut kept).and(pushed);
            if stop.is_ok() { Ok(()) } else { Err(io::ErrorKind::Interrupted.into()) }
        });
        stop?;
        read.map_err(|error| error.failure(self.context))?;
        let flushed = sender.flush();
        self.tally(sender, database, &existing, &mut kept).and(flushed)?;
        self.report.kept += kept.len() as u64;
        self.compare(&mut sender.server, database, kept, Cause::Conflict).map(drop)
    }

    /// Moves the sender's outcomes to the report.
    fn tally(
        &mut self,
        sender: &mut Sender,
        database: Database,
        existing: &HashSet<&Bytes>,
        kept: &mut Vec<Bytes>,
    ) -> Result<(), Failure> {
        let mut result = Ok(());
        for (name, sent) in sender.finished.drain(..) {
            match sent {
                Sent::Written => {
                    self.report.copied += 1;
                    self.report.overwritten += u64::from(existing.contains(&name));
                }
                Sent::Kept => kept.push(name),
                Sent::Rejected(why) => {
                    self.report.add(database, &database.key(&name), Cause::Rejected.with(why))
                }
                Sent::LacksFieldExpiry => {
                    self.report.add(database, &database.key(&name), Cause::FieldExpiry.into())
                }
                Sent::Failed(failure) => result = result.and(Err(failure)),
            }
        }
        result
    }

    /// Compares both sides, and returns the names that only Redis has. `unmatched` gets them too.
    fn verify_export(
        &mut self,
        shard: &Shard<'_>,
        database: Database,
        unmatched: &mut Filter,
    ) -> Result<Spool, Failure> {
        let mut server = shard.connect()?;
        let mut extra = Spool::new();
        self.list_cluster(shard, database, |this, entries| {
            let keys = entries.iter().map(|entry| &entry.key);
            let equal = this.confirm(&mut server, database, keys.clone().cloned().collect())?;
            let names = keys.filter(|key| !equal.contains(*key)).map(name_of).collect();
            this.report.verified += this.compare(&mut server, database, names, Cause::Changed)?;
            Ok(())
        })?;
        server.scan(|_, mut names| {
            self.progress(&[])?;
            names.retain(|name| name.starts_with(self.prefix) && !self.report.has_failed(database, name));
            let names = self.lacking(database, &names)?;
            names.iter().for_each(|name| unmatched.insert(database, name));
            self.remember(&mut extra, names)
        })?;
        Ok(extra)
    }
}
