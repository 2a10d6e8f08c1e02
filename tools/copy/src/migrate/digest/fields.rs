//! Summarizes the fields of a hash that expire.
//!
//! The two sides lose such a field at slightly different times, and are read at different times, so one sum would rarely
//! match. The fields are therefore spread over *buckets*, and a bucket may differ if it has a field that is about to expire.
//! In a hash with more deadlines than buckets, that also excuses the other fields of that bucket.

use std::collections::BTreeMap;

use haystack_wire::message::data::Date;

use super::mix;

/// The most buckets, which bounds the memory of a digest.
pub(in super::super) const BUCKETS_MAX: u64 = 4096;

/// Times are in milliseconds since the start of the transfer, and sums wrap around.
#[derive(Clone, Copy, Debug)]
struct Bucket {
    count: u64,
    /// The sum of the hashes of the fields and their values.
    sum: u64,
    /// The like for their dates, if all have one.
    dates: Option<u64>,
    deadlines_ms: u64,
    earliest_ms: u64,
}

const EMPTY: Bucket = Bucket { count: 0, sum: 0, dates: Some(0), deadlines_ms: 0, earliest_ms: u64::MAX };

/// How a copy's fields expire, compared with the same fields of the source.
#[derive(Clone, Copy)]
pub(super) struct Timing {
    /// `None` unless the source has their dates.
    pub(super) has_same_dates: Option<bool>,
    /// How much later they expire on average. Negative if they expire earlier.
    pub(super) delay_ms: i64,
}

#[derive(Debug, Default)]
pub(super) struct ExpiringFields {
    buckets: BTreeMap<u16, Bucket>,
    pub(super) count: u64,
    /// The sum of the hashes of all these fields.
    pub(super) sum: u64,
    pub(super) latest_ms: u64,
}

impl ExpiringFields {
    /// Adds the field with this hash.
    pub(super) fn add(&mut self, hash: u64, deadline_ms: u64, date: Option<Date>) {
        self.count += 1;
        self.sum = self.sum.wrapping_add(hash);
        self.latest_ms = self.latest_ms.max(deadline_ms);
        let bucket = self.buckets.entry((hash % BUCKETS_MAX) as u16).or_insert(EMPTY);
        bucket.count += 1;
        bucket.sum = bucket.sum.wrapping_add(hash);
        bucket.dates = bucket.dates.zip(date).map(|(sum, date)| sum.wrapping_add(mix(hash, date.get())));
        bucket.deadlines_ms = bucket.deadlines_ms.wrapping_add(deadline_ms);
        bucket.earliest_ms = bucket.earliest_ms.min(deadline_ms);
    }

    /// Whether `copy` has the same fields, with a timing that `is_timely` accepts. One side may lack fields that expire
    /// before `excused_ms`.
    pub(super) fn matches(&self, copy: &Self, excused_ms: u64, is_timely: impl Fn(Timing) -> bool) -> bool {
        self.buckets.keys().chain(copy.buckets.keys()).all(|number| {
            let [a, b] = [self, copy].map(|side| side.buckets.get(number).unwrap_or(&EMPTY));
            if (a.count, a.sum) != (b.count, b.sum) {
                // A side with at least as many fields has one that the other lacks.
                let is_excused =
                    |own: &Bucket, other: &Bucket| own.count < other.count || own.earliest_ms < excused_ms;
                return is_excused(a, b) && is_excused(b, a);
            }
            is_timely(Timing {
                has_same_dates: a.dates.map(|_| a.dates == b.dates),
                delay_ms: b.deadlines_ms.wrapping_sub(a.deadlines_ms).cast_signed() / a.count.cast_signed(),
            })
        })
    }
}
