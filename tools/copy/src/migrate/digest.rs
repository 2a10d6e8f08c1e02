//! Compares a key in the source and in the destination, without holding its elements.

use bytes::Bytes;
use haystack_elements::{elements_of, groups_of};
use haystack_wire::layout::stream::groups::{self, Consumer, Group, Pending};
use haystack_wire::layout::stream::{Id, Metadata};
use haystack_wire::message::data::{Date, TTL_MAX_MS};
use haystack_wire::message::rows::{Row, Type};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::server::Features;
use crate::lines::Record;

/// A copied key expires later than its original by the time that its write took, which can include a change of leader.
pub(super) const EXPIRY_TOLERANCE_MS: u64 = 5000;
/// Without dates, a current copy may seem to expire this much before its original, since reading a time to live is inexact.
const EARLY_MS_MAX: u64 = 100;
/// All deadlines beyond this count as equal. A time to live is cut to [`TTL_MAX_MS`] whenever it is read, so the deadline of
/// such an original seems to move, while that of its copy stays.
const HORIZON_MS: u64 = TTL_MAX_MS / 2;

/// A summary of one key. It does not depend on how the elements are divided into records.
#[derive(Debug, Default)]
pub(crate) struct Digest {
    /// `None` for a string.
    pub(crate) kind: Option<Type>,
    pub(crate) length: u64,
    /// The bytes of a string, or of a collection's rows.
    pub(super) bytes: u64,
    /// The sum of the hashes of the elements. The hash of a list's element includes its position.
    sum: u64,
    /// The like for a stream's consumer groups. The times of consumers are left out, because Redis cannot set them.
    groups: u64,
    /// The like for what older versions of Redis do not report.
    delivery_times: u64,
    counters: u64,
    last_id: Id,
    /// The hash of each group, and its number of entries read. They join `counters` with the stream's last part.
    entries_read: Vec<(u64, u64)>,
    /// When the key expires, in milliseconds since the start of the transfer.
    deadline_ms: Option<u64>,
    date: Option<Date>,
    /// Whether a stream has a pending entry that `XNACK` has given back.
    pub(super) has_given_back: bool,
    /// False if the key has vanished between two of its parts.
    pub(super) is_whole: bool,
}

impl Digest {
    pub(super) const fn has_ttl(&self) -> bool {
        self.deadline_ms.is_some()
    }

    /// Whether both keys have the same type, elements and consumer groups, whenever they expire.
    pub(crate) fn has_contents_of(&self, other: &Self) -> bool {
        let contents = |key: &Self| (key.kind, key.length, key.sum, key.groups, key.is_whole);
        contents(self) == contents(other)
    }

    /// A hash of what the server reports about a stream, apart from its entries and its expiry.
    pub(super) fn stream_state(&self, features: Features) -> u64 {
        let delivery_times = if features.has_delivery_times { self.delivery_times } else { 0 };
        let counters = if features.has_stream_counters { self.counters } else { 0 };
        [self.last_id.ms, self.last_id.seq, delivery_times, counters].into_iter().fold(self.groups, mix)
    }

    /// Adds a record whose time to live counts from the start of the transfer.
    pub(crate) fn add(&mut self, record: &Record) {
        self.deadline_ms = record.ttl_ms.map(|ms| ms.min(HORIZON_MS));
        self.date = record.date;
        self.is_whole = record.is_last();
        self.bytes += (record.bytes() - record.key.len()) as u64;
        let Some(part) = &record.part else { return self.sum = hash_string(&record.value) };
        let elements = elements_of(part);
        self.kind = Some(part.kind);
        self.length += elements.len() as u64;
        groups_of(part).for_each(|record| self.add_group(record));
        let chain = |seed, word: &Bytes| xxh3_64_with_seed(word, seed);
        for (element, position) in elements.iter().zip(part.offset..) {
            let seed = xxh3_64(&if part.kind == Type::List { position } else { 0 }.to_le_bytes());
            self.sum = self.sum.wrapping_add(element.words().iter().fold(seed, chain));
        }
        if part.kind == Type::Stream && part.is_last {
            // A stream that has never had an entry stores no metadata, so only the decoded form is comparable.
            let stream = Metadata::decode(&part.metadata);
            self.sum = chain(self.sum, &stream.last_id.subkey());
            self.last_id = stream.last_id;
            // Newer servers cap a group's count at the stream's.
            let groups =
                self.entries_read.drain(..).map(|(hash, read)| mix(hash, read.min(stream.entries_added)));
            self.counters = chain(groups.fold(0, u64::wrapping_add), &stream.encode());
        }
    }

    fn add_group(&mut self, record: groups::Record) {
        let hash_of = |row: Row| xxh3_64_with_seed(&row.value, xxh3_64(&row.subkey));
        let hash = match record {
            groups::Record::Group(group @ Group { entries_read, .. }) => {
                let hash = hash_of(Group { entries_read: None, ..group }.row());
                self.entries_read.extend(entries_read.map(|read| (hash, read)));
                hash
            }
            groups::Record::Consumer(consumer) => {
                hash_of(Consumer { seen_ms: 0, active_ms: None, ..consumer }.row())
            }
            groups::Record::Pending(pending @ Pending { delivered_ms, .. }) => {
                self.has_given_back |= pending.consumer.is_empty() && delivered_ms == 0;
                let hash = hash_of(Pending { delivered_ms: 0, ..pending }.row());
                self.delivery_times = self.delivery_times.wrapping_add(mix(hash, delivered_ms));
                hash
            }
        };
        self.groups = self.groups.wrapping_add(hash);
    }
}

fn mix(hash: u64, number: u64) -> u64 {
    xxh3_64_with_seed(&number.to_le_bytes(), hash)
}

/// The hash omits the cached count of a HyperLogLog, which a mere `PFCOUNT` changes.
fn hash_string(value: &[u8]) -> u64 {
    match value.split_at_checked(16) {
        Some(([b'H', b'Y', b'L', b'L', encoding @ (0 | 1), 0, 0, 0, ..], registers)) => {
            xxh3_64_with_seed(registers, u64::from(*encoding) + 1)
        }
        _ => xxh3_64(value),
    }
}

/// How a key differs at the time `now_ms`, if it does. Deadlines count as equal within `tolerance_ms`.
pub(super) fn difference(
    source: Option<&Digest>,
    copy: Option<&Digest>,
    now_ms: u64,
    tolerance_ms: u64,
    features: Features,
) -> Option<&'static str> {
    let is_expiring = |key: &Digest| key.deadline_ms.is_some_and(|at| at <= now_ms + tolerance_ms);
    let deadline = |key: &Digest| key.deadline_ms.unwrap_or(u64::MAX);
    match (source, copy) {
        (None, None) => None,
        (Some(key), None) => (!is_expiring(key)).then_some("only in the source"),
        (None, Some(key)) => (!is_expiring(key)).then_some("deleted from the source"),
        (Some(a), Some(b)) if a.kind != b.kind => Some("another type"),
        (Some(a), Some(b)) if (a.length, a.sum) != (b.length, b.sum) => Some("other contents"),
        (Some(a), Some(b)) if a.groups != b.groups => Some("other consumer groups"),
        (Some(a), Some(b)) if features.has_delivery_times && a.delivery_times != b.delivery_times => {
            Some("other delivery times; check that the clocks agree")
        }
        (Some(a), Some(b)) if features.has_stream_counters && a.counters != b.counters => {
            Some("other stream counters")
        }
        // Clocks that disagree give one date two times to live.
        (Some(a), Some(b)) if a.date.is_some() && a.date == b.date => None,
        (Some(a), Some(b)) => (deadline(a).abs_diff(deadline(b)) > tolerance_ms).then_some("another expiry"),
    }
}

/// Whether copying a key again would change nothing. Unlike [`difference`], this accepts no other date, and no copy that
/// expires noticeably early. Either deadline may seem late by up to `read_ms`, the time that both reads took.
pub(super) fn is_current(source: &Digest, copy: &Digest, read_ms: u64, features: Features) -> bool {
    let has_same_expiry = match (source.deadline_ms, copy.deadline_ms) {
        _ if source.date.is_some() => source.date == copy.date,
        (Some(theirs), Some(ours)) => {
            theirs <= ours + EARLY_MS_MAX + read_ms && ours <= theirs + EXPIRY_TOLERANCE_MS + read_ms
        }
        (theirs, ours) => theirs == ours,
    };
    source.is_whole
        && has_same_expiry
        && difference(Some(source), Some(copy), 0, u64::MAX / 2, features).is_none()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn digest(kind: &str, elements: &str, ttl_ms: Option<u64>) -> Digest {
        let line = format!(r#"{{"key":"k","type":"{kind}","elements":[{elements}]}}"#);
        let mut digest = Digest::default();
        digest.add(&Record { ttl_ms, ..crate::lines::parse_json(line.as_bytes()).unwrap() });
        digest
    }

    #[test]
    fn every_change_of_the_contents_counts_but_the_order_of_a_set_does_not() {
        for (kind, a, b, differs) in [
            ("set", r#""a","b""#, r#""b","a""#, false),
            ("list", r#""a","b""#, r#""b","a""#, true),
            ("hash", r#"["a","1"],["b","2"]"#, r#"["b","2"],["a","1"]"#, false),
            ("hash", r#"["a","1"],["b","2"]"#, r#"["a","2"],["b","1"]"#, true),
            ("zset", r#"["a",0.3]"#, r#"["a",0.30000000000000004]"#, true),
            ("stream", r#"["1-1",["ab",""]]"#, r#"["1-1",["a","b"]]"#, true),
        ] {
            let [a, b] = [a, b].map(|elements| digest(kind, elements, None));
            assert_eq!(difference(Some(&a), Some(&b), 0, 0, Features::ALL).is_some(), differs, "{kind}");
        }
    }

    #[test]
    fn a_copy_whose_original_was_renewed_for_a_moment_is_not_current() {
        let [original, early, late, never] =
            [Some(9000), Some(8000), Some(9500), None].map(|ttl| digest("set", r#""a""#, ttl));
        assert_eq!(
            [&early, &late, &never].map(|copy| is_current(&original, copy, 0, Features::ALL)),
            [false, true, false]
        );
        let dated = |ms| Digest { date: Date::new(ms), ..digest("set", r#""a""#, Some(9000)) };
        assert_eq!([7, 8].map(|ms| is_current(&dated(7), &dated(ms), 0, Features::ALL)), [true, false]);
    }

    #[test]
    fn a_slow_read_does_not_make_a_copy_outdated() {
        let [original, early, late] = [9000, 7000, 16_000].map(|ttl| digest("set", r#""a""#, Some(ttl)));
        for copy in [&early, &late] {
            assert_eq!([500, 2000].map(|ms| is_current(&original, copy, ms, Features::ALL)), [false, true]);
        }
    }

    #[test]
    fn a_slowly_written_copy_is_current_exactly_if_it_passes_verification() {
        let original = digest("set", r#""a""#, Some(9000));
        for delay in [0, 2000, EXPIRY_TOLERANCE_MS, EXPIRY_TOLERANCE_MS + 1] {
            let copy = digest("set", r#""a""#, Some(9000 + delay));
            let found = difference(Some(&original), Some(&copy), 0, EXPIRY_TOLERANCE_MS, Features::ALL);
            assert_eq!(is_current(&original, &copy, 0, Features::ALL), found.is_none(), "{delay}");
        }
    }

    #[test]
    fn a_time_to_live_that_is_cut_to_the_limit_still_matches_its_copy_an_hour_later() {
        let [original, copy, never] =
            [Some(TTL_MAX_MS + 3_600_000), Some(TTL_MAX_MS), None].map(|ttl| digest("set", r#""a""#, ttl));
        assert!(is_current(&original, &copy, 0, Features::ALL));
        let differs = |copy| difference(Some(&original), Some(copy), 3_600_000, 5000, Features::ALL);
        assert_eq!([&copy, &never].map(differs), [None, Some("another expiry")]);
    }

    #[test]
    fn a_key_that_expires_between_the_two_reads_is_no_difference() {
        let [soon, late, never] = [Some(105), Some(200), None].map(|ttl| digest("set", r#""a""#, ttl));
        assert_eq!(difference(None, Some(&soon), 100, 10, Features::ALL), None);
        assert_eq!(difference(None, Some(&late), 100, 10, Features::ALL), Some("deleted from the source"));
        assert_eq!(difference(Some(&late), Some(&never), 100, 10, Features::ALL), Some("another expiry"));
    }
}
