//! Reads the pages of keys for `dump`.
//!
//! Each page is one linearizable read, so a key appears with its value at the time of its page. If a partition splits,
//! both halves continue from the same key. Each collection is read after its page, at an instant of its own.

use bytes::Bytes;
use haystack_client::core::data::cursor::{After, Range};
use haystack_client::core::data::{Answer, Request};
use haystack_client::{Connection, Error, PartitionMap, Version};
use haystack_wire::internal::is_draft;
use haystack_wire::message::data::TypedEntry;

use super::collections::ask;
use super::collections::reader::{self, ReadError, Visit};
use super::lines::Record;

/// The approximate page size in bytes of keys and values. Reading 256 KiB takes a daemon a few milliseconds.
const PAGE_BYTES: u32 = 256 * 1024;

/// Keys in order.
#[derive(Default)]
pub(super) struct Page {
    /// A collection appears here with an empty value.
    pub(super) records: Vec<(Record, Version)>,
    /// The keys among `records` that hold collections.
    pub(super) collections: Vec<Bytes>,
}

impl Page {
    pub(super) fn push(&mut self, TypedEntry { listed, kind }: TypedEntry) {
        self.collections.extend(kind.map(|_| listed.key.clone()));
        let version = listed.item.version;
        self.records.push((Record::stored(listed, None), version));
    }
}

/// The source of pages: a cluster, or a test double.
pub(super) trait Pages {
    /// Asks for the next page of a range.
    fn list(&mut self, range: &Range<After>) -> Result<Answer, Error>;
    /// The newest partition map.
    fn newest_map(&mut self) -> Result<PartitionMap, Error>;
    /// Shows the strings of a page and the parts of its collections to `visit`, in key order.
    fn expand(&mut self, page: Page, visit: Visit<'_>) -> Result<(), ReadError>;
}

impl Pages for Connection {
    fn list(&mut self, range: &Range<After>) -> Result<Answer, Error> {
        ask(self, Request::Query(range.typed_query(Bytes::new(), PAGE_BYTES, true)))
    }

    fn expand(
        &mut self,
        Page { mut records, mut collections }: Page,
        visit: Visit<'_>,
    ) -> Result<(), ReadError> {
        records.retain(|(record, _)| collections.binary_search(&record.key).is_err());
        collections.retain(|key| !is_draft(key));
        let mut strings = records.into_iter().peekable();
        reader::read(self, &collections, &mut |record, version| {
            while let Some((string, version)) = strings.next_if(|(string, _)| string.key < record.key) {
                visit(string, version)?;
            }
            visit(record, version)
        })?;
        Ok(strings.try_for_each(|(string, version)| visit(string, version))?)
    }

    fn newest_map(&mut self) -> Result<PartitionMap, Error> {
        self.map()
    }
}
