//! Finds the records that commands and reads are about to need, so that their cache misses can overlap. This affects only
//! speed, never results.

use bytes::Bytes;
use haystack_wire::cache::prefetch;
use haystack_wire::message::client::BorrowedWrite;
use haystack_wire::message::data::{Call, unstamp};

use super::Store;
use super::tables::Table;
use super::tree::Lookup;

impl Store {
    /// The tree lookups to prefetch before these commands are applied. Also prefetches the sessions of plain writes. A
    /// transaction with several keys prefetches them itself, once it is decoded.
    pub fn write_lookups<'a>(
        &'a self,
        bodies: impl Iterator<Item = &'a [u8]>,
    ) -> impl Iterator<Item = Lookup<'a>> {
        // Skip prefetching while writes touch adjacent memory, which is already in the CPU cache.
        bodies.take_while(|_| !self.records.is_sequential()).filter_map(|body| {
            let body = unstamp(body).map_or(body, |(_, body)| body);
            let key = match BorrowedWrite::of(body) {
                Some(write) => {
                    self.sessions.get(write.session).into_iter().for_each(prefetch);
                    write.change.key()
                }
                None => Call::first_key(body)?,
            };
            Some(self.records.lookup(key))
        })
    }

    /// The tree lookup to prefetch before `key` is read.
    pub fn read_lookup<'a>(&'a self, key: &'a [u8]) -> Lookup<'a> {
        self.records.lookup(key)
    }

    /// Prefetches the records and deadlines of these keys, unless there is only one.
    pub(crate) fn prefetch_keys<'k>(&self, keys: impl Iterator<Item = &'k Bytes> + Clone) {
        if keys.clone().nth(1).is_none() {
            return;
        }
        for rows in [&self.records, self.table(Table::Deadlines)] {
            if rows.len() > 0 {
                Lookup::prefetch_all(keys.clone().map(|key| rows.lookup(key)));
            }
        }
    }
}
