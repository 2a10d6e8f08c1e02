//! Deals with the keys that only the cluster has: `--mirror` deletes them, and other imports report them.

use std::collections::BTreeMap;

use bytes::Bytes;
use haystack_client::{Op, Txn};
use haystack_wire::database::Database;
use haystack_wire::slot::slot_of;

use super::super::report::Cause;
use super::super::source::Shard;
use super::Transfer;
use crate::collections::claimed_queues;
use crate::collections::reader::batches;
use crate::collections::spool::Spool;
use crate::failure::Failure;

impl Transfer<'_> {
    /// Reports the queues to which redelivery could return elements after the import.
    pub(in super::super) fn find_claims(&mut self, databases: &[Database]) -> Result<(), Failure> {
        for queue in claimed_queues(&self.client) {
            let queue = queue.map_err(|error| self.context.client_failure(&error, false))?;
            if let Some(database) = Database::showing(&queue).filter(|it| databases.contains(it)) {
                self.report.add(database, &queue, Cause::Claimed.into());
            }
        }
        Ok(())
    }

    /// Deletes or reports the names that [`Self::verify`] returned. All databases must have been verified.
    pub(in super::super) fn settle_extra(
        &mut self,
        shard: &Shard<'_>,
        database: Database,
        extra: Spool,
    ) -> Result<(), Failure> {
        let (mut server, context) = (shard.connect()?, self.context);
        let failed = |error| context.failure(&error, false);
        for batch in extra.batches().map_err(failed)? {
            let names = Vec::from_iter(batch.map_err(failed)?.into_iter().map(|record| record.key));
            if self.report.may_delete() {
                self.delete(database, &names)?;
                self.compare(&mut server, database, names, Cause::Changed)?;
            } else {
                names.iter().for_each(|name| self.report.add_extra(database, name));
            }
        }
        Ok(())
    }

    fn delete(&mut self, database: Database, names: &[Bytes]) -> Result<(), Failure> {
        let map = self.client.map().map_err(|error| self.context.client_failure(&error, false))?;
        // Each transaction stays within one partition, so that it takes no locks.
        let mut partitions = BTreeMap::<_, Vec<_>>::new();
        for key in names.iter().map(|name| database.key(name)) {
            partitions.entry(map.group_of(slot_of(&key))).or_default().push(key);
        }
        for keys in partitions.values().flat_map(|keys| batches(keys, Bytes::len)) {
            self.progress(&[])?;
            let txn: Txn = keys.iter().map(Op::delete).collect();
            self.client.txn(txn).map_err(|error| self.context.client_failure(&error, true))?;
            self.report.deleted += keys.len() as u64;
        }
        Ok(())
    }
}
