//! Deals with the keys that only the destination has: `--mirror` deletes them, and otherwise they are reported.

use std::collections::BTreeMap;

use bytes::Bytes;
use haystack_client::{Condition, Op, Txn, Version};
use haystack_wire::database::Database;
use haystack_wire::slot::slot_of;
use redis::Value;

use super::super::direction::Direction;
use super::super::remote::Shard;
use super::super::report::Cause;
use super::super::server::{Server, command, error_text};
use super::super::topology::Topology;
use super::Transfer;
use crate::collections::reader::{self, batches};
use crate::collections::spool::Spool;
use crate::collections::unacked_queues;
use crate::failure::Failure;
use crate::output::count;

impl Transfer<'_> {
    /// The selected queues to which redelivery could return elements after the copy.
    pub(super) fn find_unacked(&self, databases: &[Database]) -> Result<Vec<Bytes>, Failure> {
        let queues: Result<Vec<_>, _> = unacked_queues(&self.client).collect();
        let mut queues = queues.map_err(|error| self.context.client_failure(&error, false))?;
        queues.retain(|queue| Database::showing(queue).is_some_and(|it| databases.contains(&it)));
        queues.retain(|queue| Database::split(queue).1.starts_with(self.prefix));
        Ok(queues)
    }

    pub(super) fn report_unacked(&mut self, databases: &[Database]) -> Result<(), Failure> {
        for queue in self.find_unacked(databases)? {
            self.report.add(Database::split(&queue).0, &queue, Cause::Claimed.into());
        }
        Ok(())
    }

    /// Ends a pass: deletes or reports the names that the verification of each database has returned.
    pub(super) fn settle_extras(
        &mut self,
        topology: &mut Topology,
        extras: Vec<(&Shard<'_>, Database, Spool)>,
    ) -> Result<(), Failure> {
        // A key that has moved to another server only seems to be missing there.
        topology.confirm()?;
        let keys: u64 = extras.iter().map(|(_, _, names)| names.records()).sum();
        let deletes = keys > 0 && self.report.may_delete();
        if deletes {
            let destination = self.direction.destination();
            self.meter
                .say(&format!("--mirror will delete {} that only {destination} has", count(keys, "key")));
        }
        extras
            .into_iter()
            .try_for_each(|(shard, database, names)| self.settle_extra(shard, database, names))?;
        if deletes { topology.confirm() } else { Ok(()) }
    }

    fn settle_extra(&mut self, shard: &Shard<'_>, database: Database, extra: Spool) -> Result<(), Failure> {
        let mut server = shard.connect()?;
        for names in self.recall(extra)? {
            let mut names = names?;
            // A key that the source has deleted during the copy is already reported.
            names.retain(|name| !self.report.has_failed(database, name));
            if self.report.may_delete() {
                match self.direction {
                    Direction::Import => self.delete(database, &names)?,
                    Direction::Export => self.unlink(&mut server, database, &names)?,
                }
                names.retain(|name| self.reader(database).check_name(name).is_ok());
                self.compare(&mut server, database, names, Cause::Changed)?;
            } else {
                let number = self.direction.pick(database.number().into(), shard.number);
                names.iter().for_each(|name| self.report.add_extra(number, name));
            }
        }
        Ok(())
    }

    fn unlink(&mut self, server: &mut Server, database: Database, names: &[Bytes]) -> Result<(), Failure> {
        self.progress(&[])?;
        self.report.is_uncertain = true;
        for (name, reply) in names.iter().zip(server.run(names.iter().map(|it| command("UNLINK", it, &[])))?)
        {
            if let Value::ServerError(error) = reply {
                self.report.add(database, &database.key(name), Cause::Rejected.with(error_text(&error)));
            } else {
                self.report.deleted += 1;
            }
        }
        Ok(())
    }

    /// Deletes keys of the cluster, unless they are locks or change meanwhile.
    fn delete(&mut self, database: Database, names: &[Bytes]) -> Result<(), Failure> {
        self.progress(&[])?;
        let keys = Vec::from_iter(names.iter().map(|name| database.key(name)));
        // A lock that is taken after the versions were read has another version.
        let versions = self.versions(&keys)?;
        let found = keys.iter().zip(versions).zip(self.find_locks(&keys)?);
        let data = found.filter(|(_, is_lock)| *is_lock == Some(false));
        let versions = data.filter_map(|((key, version), _)| Some((key.clone(), version?))).collect();
        self.report.deleted += self.delete_versions(&versions)?.len() as u64;
        Ok(())
    }

    /// Deletes the stored keys that still have these versions, and returns them.
    pub(super) fn delete_versions(
        &mut self,
        versions: &BTreeMap<Bytes, Version>,
    ) -> Result<Vec<Bytes>, Failure> {
        let mut deleted = Vec::new();
        let mut batches = self.deletion_batches(versions.keys().cloned())?;
        while let Some(mut keys) = batches.pop() {
            let txn: Txn = keys.iter().map(Op::delete).collect();
            let txn = keys.iter().fold(txn, |txn, key| txn.when(Condition::version(key, versions[key])));
            if self.client.txn(txn).map_err(|error| self.context.client_failure(&error, true))?.succeeded {
                self.report.is_uncertain = true;
                deleted.extend(keys);
            } else if keys.len() > 1 {
                // One key that has expired must not keep the others.
                batches.push(keys.split_off(keys.len() / 2));
                batches.push(keys);
            }
        }
        Ok(deleted)
    }

    /// The version of each stored key, or `None` if it does not exist.
    pub(super) fn versions(&mut self, keys: &[Bytes]) -> Result<Vec<Option<Version>>, Failure> {
        reader::versions(&mut self.connection, keys).map_err(|error| self.context.failure(&error, false))
    }

    /// Divides stored keys among transactions. Each stays within one partition, so that it takes no locks.
    fn deletion_batches(&self, keys: impl IntoIterator<Item = Bytes>) -> Result<Vec<Vec<Bytes>>, Failure> {
        let map = self.client.map().map_err(|error| self.context.client_failure(&error, false))?;
        let mut partitions = BTreeMap::<_, Vec<_>>::new();
        for key in keys {
            partitions.entry(map.group_of(slot_of(&key))).or_default().push(key);
        }
        Ok(partitions.values().flat_map(|keys| batches(keys, Bytes::len)).map(Vec::from).collect())
    }
}
