//! Reads every key once, page by page, for `dump` and `backup`.
//!
//! Each page is one linearizable read, so a key appears with its value at the time of its page. If a partition splits,
//! both halves continue from the same key.

use std::collections::VecDeque;

use bytes::Bytes;
use haystack_client::core::data::{Answer, Request};
use haystack_client::{Connection, Error, PartitionMap, Refusal, SlotRange, Usage, Version};
use haystack_wire::message::data::{Listed, Query, Response, TTL_MAX_MS};

use crate::lines::Record;

/// The approximate page size in bytes of keys and values. Reading 256 KiB takes a daemon a few milliseconds.
const PAGE_BYTES: u32 = 256 * 1024;

/// Keys of one partition, in order.
pub(super) struct Page {
    pub(super) records: Vec<(Record, Version)>,
    /// Whether more keys may follow in this partition.
    pub(super) more: bool,
}

/// Builds a record from a stored key, clamping its time to live to the range that `load` accepts.
pub(super) fn record(key: Bytes, value: Bytes, ttl_ms: Option<u64>) -> Record {
    Record { key, value, ttl_ms: ttl_ms.map(|ms| ms.clamp(1, TTL_MAX_MS)) }
}

/// The source of pages: a cluster, or a test double.
pub(super) trait Pages {
    /// The next page of a partition.
    fn page(&mut self, slots: SlotRange, after: Option<Bytes>) -> Result<Page, Error>;
    /// The slots of all partitions, by the newest map.
    fn partitions(&mut self) -> Result<Vec<SlotRange>, Error>;
}

impl Pages for Connection {
    fn page(&mut self, slots: SlotRange, after: Option<Bytes>) -> Result<Page, Error> {
        let mut start = after.clone();
        let outcome = loop {
            let list =
                Query::List { slots, prefix: Bytes::new(), after: start, limit: PAGE_BYTES, values: true };
            match ask(self, list) {
                Ok(Answer::Response(Response::Skipped(key))) => start = Some(key),
                outcome => break outcome,
            }
        };
        match outcome {
            Ok(Answer::Response(Response::Page { entries, more, .. })) => {
                let convert = |Listed { key, item }| (record(key, item.value, item.ttl_ms), item.version);
                Ok(Page { records: entries.into_iter().map(convert).collect(), more })
            }
            // A cluster below feature level 3 rejects `List`. It has no expiring keys, so a plain scan suffices. Every
            // page tries `List` first, since the level may be raised during the walk.
            Err(Error::Refused(Refusal::Malformed)) => self.scan(slots, after, PAGE_BYTES).map(|page| {
                let records =
                    page.pairs.into_iter().map(|pair| (record(pair.key, pair.value, None), pair.version));
                Page { records: records.collect(), more: page.more }
            }),
            Ok(other) => Err(Error::Protocol(format!("{other:?}"))),
            Err(error) => Err(error),
        }
    }

    fn partitions(&mut self) -> Result<Vec<SlotRange>, Error> {
        Ok(slots_of(&self.map()?))
    }
}

fn ask(connection: &mut Connection, query: Query) -> Result<Answer, Error> {
    let op = connection.submit_data(Request::Query(query))?;
    loop {
        // Completions from an abandoned point-in-time backup may still arrive, and are skipped.
        if let Some(completion) = connection.data_completion(connection.timeout())?
            && completion.op == op
        {
            return completion.outcome;
        }
    }
}

/// The slots of each partition.
pub(super) fn slots_of(map: &PartitionMap) -> Vec<SlotRange> {
    map.partitions.iter().map(|partition| partition.slots()).collect()
}

/// The order of the pages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Order {
    /// One partition after the other.
    Sequential,
    /// One page of each partition in turn.
    Interleaved,
}

/// The state of a scan over all partitions.
pub(super) struct Walk {
    /// The unfinished slot ranges, each with the last key read from it.
    left: VecDeque<(SlotRange, Option<Bytes>)>,
    order: Order,
}

impl Walk {
    pub(super) fn new(partitions: &[SlotRange], order: Order) -> Self {
        Self { left: partitions.iter().map(|slots| (*slots, None)).collect(), order }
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
                let rest = (slots, Some(Bytes::copy_from_slice(&last.key)));
                match self.order {
                    Order::Sequential => self.left.push_front(rest),
                    Order::Interleaved => self.left.push_back(rest),
                }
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
