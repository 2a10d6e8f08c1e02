//! Finds the largest keys, a bounded stretch of the partition at a time.

use std::cmp::{Ordering, Reverse};

use bytes::Bytes;
use haystack_wire::database::Database;
use haystack_wire::layout::size::estimate;
use haystack_wire::message::inspection::{KeyName, KeySize, RANKING_MAX};
use haystack_wire::message::rows::Type;

use super::Keyspace;
use crate::tree::Key;

/// The records that one call examines, which takes about a millisecond.
const RECORDS_BUDGET: usize = 16_384;
/// Looking up a row costs as much as examining this many records.
const LOOKUP_COST: usize = 4;

/// A key with its memory, its type and the number of its elements.
type Candidate = (Reverse<u64>, Key, Option<Type>, u64);

fn by_size(a: &Candidate, b: &Candidate) -> Ordering {
    (a.0, &a.1).cmp(&(b.0, &b.1))
}

impl Keyspace {
    /// The largest among the next keys after `after`, and the last examined key if more may follow.
    pub fn largest(&self, after: Option<&[u8]>) -> (Vec<KeySize>, Option<Bytes>) {
        let mut largest = Vec::new();
        let mut floor = 0;
        let mut work = 0;
        let mut next = None;
        for record in self.rows.records().iter(after) {
            let collection = record.value.is_empty().then(|| self.collections().get(&record.key));
            work += if collection.is_some() { LOOKUP_COST } else { 1 };
            let head = collection.flatten().map(|it| it.head);
            let bytes = estimate::key(record.key.len(), record.value.len(), head.as_ref());
            if bytes > floor {
                work += LOOKUP_COST;
                if Database::showing(&record.key).is_some() && !self.deadlines().is_expired(&record.key) {
                    let elements = head.as_ref().map_or(0, |head| head.rows(head.kind.main_index()));
                    largest.push((Reverse(bytes), record.key.clone(), head.map(|head| head.kind), elements));
                }
            }
            if largest.len() == 2 * RANKING_MAX {
                floor = largest.select_nth_unstable_by(RANKING_MAX, by_size).1.0.0;
                largest.truncate(RANKING_MAX);
            }
            if work >= RECORDS_BUDGET {
                next = Some(Bytes::copy_from_slice(&record.key));
                break;
            }
        }
        largest.sort_unstable_by(by_size);
        let size = |(Reverse(bytes), key, kind, elements): Candidate| KeySize {
            key: KeyName::of(&key),
            kind,
            elements,
            bytes,
        };
        (largest.into_iter().take(RANKING_MAX).map(size).collect(), next)
    }
}
