//! Deals with the keys that only the destination has: `--mirror` deletes them, and otherwise they are reported.

use std::collections::BTreeMap;

use bytes::Bytes;
use haystack_client::{Op, Txn};
use haystack_wire::database::Database;
use haystack_wire::slot::slot_of;
use redis::Value;

use super::super::direction::Direction;
use super::super::remote::Shard;
use super::super::report::Cause;
use super::super::server::{Server, command, error_text};
use super::Transfer;
use crate::collections::claimed_queues;
use crate::collections::reader::batches;
use crate::collections::spool::Spool;
use crate::failure::Failure;

impl Transfer<'_> {
    /// Reports the queues to which redelivery could return elements after the copy.
    pub(super) fn find_claims(&mut self, databases: &[Database]) -> Result<(), Failure> {
        for queue in claimed_queues(&self.client) {
            let queue = queue.map_err(|error| self.context.client_failure(&error, false))?;
            if let Some(database) = Database::showing(&queue).filter(|it| databases.contains(it))
                && Database::split(&queue).1.starts_with(self.prefix)
            {
                self.report.add(database, &queue, Cause::Claimed.into());
            }
        }
        Ok(())
    }

    /// Deletes or reports the names that the verification returned. All databases must have been verified.
    pub(super) fn settle_extra(
        &mut self,
        shard: &Shard<'_>,
        database: Database,
        extra: Spool,
    ) -> Result<(), Failure> {
        let mut server = shard.connect()?;
        let context = self.context;
        let failed = |error| context.failure(&error, false);
        for batch in extra.batches().map_err(failed)? {
            let mut names = Vec::from_iter(batch.map_err(failed)?.into_iter().map(|record| record.key));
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

    fn delete(&mut self, database: Database, names: &[Bytes]) -> Result<(), Failure> {
        for keys in self.deletion_batches(names.iter().map(|name| database.key(name)))? {
            self.progress(&[])?;
            let txn: Txn = keys.iter().map(Op::delete).collect();
            self.client.txn(txn).map_err(|error| self.context.client_failure(&error, true))?;
            self.report.deleted += keys.len() as u64;
        }
        Ok(())
    }

    /// Divides stored keys among transactions. Each stays within one partition, so that it takes no locks.
    pub(super) fn deletion_batches(
        &self,
        keys: impl IntoIterator<Item = Bytes>,
    ) -> Result<Vec<Vec<Bytes>>, Failure> {
        let map = self.client.map().map_err(|error| self.context.client_failure(&error, false))?;
        let mut partitions = BTreeMap::<_, Vec<_>>::new();
        for key in keys {
            partitions.entry(map.group_of(slot_of(&key))).or_default().push(key);
        }
        Ok(partitions.values().flat_map(|keys| batches(keys, Bytes::len)).map(Vec::from).collect())
    }
}
