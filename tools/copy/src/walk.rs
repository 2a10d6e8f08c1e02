//! Reads every key once, page by page, for `dump`.
//!
//! Each page is one linearizable read, so a key appears with its value at the time of its page. If a partition splits,
//! both halves continue from the same key. Each collection is read after its page, at an instant of its own.

use std::collections::VecDeque;

use bytes::Bytes;
use haystack_client::{Connection, Error, PartitionMap, Refusal, SlotRange, Usage, Version};
use haystack_wire::internal::is_draft;
use haystack_wire::message::data::{Query, TypedEntry};

use super::collections::pages::next_page;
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
    /// Whether more keys may follow in this partition.
    pub(super) more: bool,
}

impl Page {
    pub(super) fn push(&mut self, TypedEntry { listed, kind }: TypedEntry) {
        self.collections.extend(kind.map(|_| listed.key.clone()));
        let version = listed.item.version;
        self.records.push((Record::stored(listed, None), version));
    }

    fn of(entries: Vec<TypedEntry>, more: bool) -> Self {
        let mut page = Self { more, ..Self::default() };
        entries.into_iter().for_each(|entry| page.push(entry));
        page
    }
}

/// The source of pages: a cluster, or a test double.
pub(super) trait Pages {
    /// The next page of a partition.
    fn page(&mut self, slots: SlotRange, after: Option<Bytes>) -> Result<Page, Error>;
    /// The slots of all partitions, by the newest map.
    fn partitions(&mut self) -> Result<Vec<SlotRange>, Error>;
    /// Shows the strings of a page and the parts of its collections to `visit`, in key order.
    fn expand(&mut self, page: Page, visit: Visit<'_>) -> Result<(), ReadError>;
}

impl Pages for Connection {
    fn page(&mut self, slots: SlotRange, mut after: Option<Bytes>) -> Result<Page, Error> {
        // Dumps work at every feature level. The previous release refuses typed listings below level 4, and
        // all listings below level 3. Every page tries the newest query first, since the level may be raised meanwhile.
        let queries: [&dyn Fn(Option<Bytes>) -> Query; 2] = [
            &|after| Query::ListTyped { slots, prefix: Bytes::new(), after, limit: PAGE_BYTES, values: true },
            &|after| Query::List { slots, prefix: Bytes::new(), after, limit: PAGE_BYTES, values: true },
        ];
        for query in queries {
            match next_page(self, &mut after, query) {
                Err(Error::Refused(Refusal::Malformed)) => {}
                page => return page.map(|(entries, more)| Page::of(entries, more)),
            }
        }
        let page = self.scan(slots, after, PAGE_BYTES)?;
        let records = page.pairs.into_iter().map(|pair| (Record::string(pair.key, pair.value), pair.version));
        Ok(Page { records: records.collect(), collections: Vec::new(), more: page.more })
    }

    fn expand(
        &mut self,
        Page { mut records, mut collections, .. }: Page,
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

    fn partitions(&mut self) -> Result<Vec<SlotRange>, Error> {
        Ok(slots_of(&self.map()?))
    }
}

/// The slots of each partition.
pub(super) fn slots_of(map: &PartitionMap) -> Vec<SlotRange> {
    map.partitions.iter().map(|partition| partition.slots()).collect()
}

/// The state of a scan that reads one partition after the other.
pub(super) struct Walk {
    /// The unfinished slot ranges, each with the last key read from it.
    left: VecDeque<(SlotRange, Option<Bytes>)>,
}

impl Walk {
    pub(super) fn new(partitions: &[SlotRange]) -> Self {
        Self { left: partitions.iter().map(|slots| (*slots, None)).collect() }
    }

    /// Reads the next page, and returns it with its partition's slots. A page without `more` is the partition's last.
    ///
    /// # Errors
    /// If a partition cannot be read. The error includes the partition's slots.
    pub(super) fn next(
        &mut self,
        pages: &mut impl Pages,
    ) -> Result<Option<(SlotRange, Page)>, (SlotRange, Error)> {
        while let Some((slots, after)) = self.left.pop_front() {
            let failed = |error| (slots, error);
            let page = match pages.page(slots, after.clone()) {
                Err(Error::Usage(Usage::NoPartition { .. })) => {
                    let now = pages.partitions().map_err(failed)?;
                    for half in halves(slots, &now).ok_or_else(|| failed(grown()))?.into_iter().rev() {
                        self.left.push_front((half, after.clone()));
                    }
                    continue;
                }
                result => result.map_err(failed)?,
            };
            if page.more {
                // An empty page with `more` is an error: retrying would loop forever, and stopping would skip keys.
                let (last, _) = page.records.last().ok_or_else(|| failed(empty_page()))?;
                // Copy the key, so that it does not keep its whole page in memory.
                self.left.push_front((slots, Some(Bytes::copy_from_slice(&last.key))));
            }
            return Ok(Some((slots, page)));
        }
        Ok(None)
    }
}

/// The partitions that now cover `part`, or `None` if one of them extends beyond it.
fn halves(part: SlotRange, now: &[SlotRange]) -> Option<Vec<SlotRange>> {
    let halves: Vec<SlotRange> =
        now.iter().copied().filter(|half| half.first <= part.last && part.first <= half.last).collect();
    let fit = halves.first()?.first == part.first && halves.last()?.last == part.last;
    fit.then_some(halves)
}

fn grown() -> Error {
    Error::Protocol("a recovery merged its slots into a larger partition: run the command again".into())
}

fn empty_page() -> Error {
    Error::Protocol(
        "empty page before the end of the scan; check that haystackd and haystackctl versions match".into(),
    )
}
