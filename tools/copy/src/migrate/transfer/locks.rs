//! Keeps an import from deleting or replacing the lock of a native client, which would give the lock a second holder.

use bytes::Bytes;
use haystack_wire::database::Database;
use haystack_wire::message::data::Test;

use super::Transfer;
use crate::collections::reader;
use crate::failure::Failure;
use crate::lines::Record;
use crate::writer::Mode;

impl Transfer<'_> {
    /// Whether each stored key is a lock, or `None` if it does not exist.
    pub(super) fn find_locks(&mut self, keys: &[Bytes]) -> Result<Vec<Option<bool>>, Failure> {
        reader::find_locks(&mut self.connection, keys).map_err(|error| self.context.failure(&error, false))
    }

    /// Removes the locks from the names of some keys of the cluster, and returns them.
    pub(super) fn extract_locks(
        &mut self,
        database: Database,
        names: &mut Vec<Bytes>,
    ) -> Result<Vec<Bytes>, Failure> {
        let keys = Vec::from_iter(names.iter().map(|name| database.key(name)));
        let mut found = self.find_locks(&keys)?.into_iter();
        Ok(names.extract_if(.., |_| found.next() == Some(Some(true))).collect())
    }

    /// Makes the writer keep any lock that one of these records would replace.
    pub(super) fn spare_locks(&mut self, records: &[Record]) {
        if self.mode != Mode::Keep {
            self.writer.conditions =
                records.iter().map(|record| (record.key.clone(), Test::Flushable)).collect();
        }
    }
}
