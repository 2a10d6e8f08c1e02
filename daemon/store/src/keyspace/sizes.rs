//! Finds the largest keys, a bounded stretch of the partition at a time.

use std::cmp::Reverse;

use bytes::Bytes;
use haystack_wire::database::Database;
use haystack_wire::message::inspection::{KeyName, KeySize, RANKING_MAX};

use super::Keyspace;
use crate::layout::ROW_PREFIX_MAX;
use crate::limits::RECORD_OVERHEAD;

/// The records that one call examines, which takes about a millisecond.
const RECORDS_BUDGET: usize = 16_384;
/// Looking up a row costs as much as examining this many records.
const LOOKUP_COST: usize = 4;
/// What a row costs beyond its subkey and value, as `MEMORY USAGE` estimates it too.
const ROW_BYTES: u64 = RECORD_OVERHEAD + ROW_PREFIX_MAX as u64;

impl Keyspace {
    /// The largest among the next keys after `after`, and the last examined key if more may follow.
    pub fn largest(&self, after: Option<&[u8]>) -> (Vec<KeySize>, Option<Bytes>) {
        let mut largest = Vec::new();
        let mut floor = 0;
        let mut work = 0;
        let mut next = None;
        for record in self.rows.records().iter(after) {
            let collection = record.value.is_empty().then(|| self.collections().get(record.key));
            work += if collection.is_some() { LOOKUP_COST } else { 1 };
            let own = RECORD_OVERHEAD + record.key.len() as u64;
            let (kind, elements, more) =
                collection.flatten().map_or((None, 0, record.value.len() as u64), |it| {
                    let rows = it.head.bytes + (it.head.names + it.head.order) * ROW_BYTES;
                    (Some(it.head.kind), it.head.rows(it.head.kind.main_index()), own + rows)
                });
            if own + more > floor {
                work += LOOKUP_COST;
                if Database::showing(record.key).is_some() && !self.deadlines().is_expired(record.key) {
                    largest.push((Reverse(own + more), record.key, kind, elements));
                }
            }
            if largest.len() == 2 * RANKING_MAX {
                floor = largest.select_nth_unstable_by_key(RANKING_MAX, |it| (it.0, it.1)).1.0.0;
                largest.truncate(RANKING_MAX);
            }
            if work >= RECORDS_BUDGET {
                next = Some(Bytes::copy_from_slice(record.key));
                break;
            }
        }
        largest.sort_unstable_by_key(|it| (it.0, it.1));
        let size =
            |(Reverse(bytes), key, kind, elements)| KeySize { key: KeyName::of(key), kind, elements, bytes };
        (largest.into_iter().take(RANKING_MAX).map(size).collect(), next)
    }
}
