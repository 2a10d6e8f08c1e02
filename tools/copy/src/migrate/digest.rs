//! Compares a key in the source and in the destination, without holding its elements.

mod fields;

use bytes::Bytes;
use haystack_elements::{Element, elements_of, groups_of};
use haystack_wire::layout::names;
use haystack_wire::layout::stream::groups::{self, Consumer, Group, Pending};
use haystack_wire::layout::stream::{Id, Metadata};
use haystack_wire::message::data::{Date, TTL_MAX_MS};
use haystack_wire::message::rows::{Row, Type};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::server::Features;
use crate::lines::Record;
pub(super) use fields::BUCKETS_MAX;
use fields::{ExpiringFields, Timing};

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
    /// Those elements of a hash that have deadlines. `length` and `sum` include them.
    fields: ExpiringFields,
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

    /// The length and the sum of the elements that have no deadline of their own.
    const fn lasting_contents(&self) -> (u64, u64) {
        (self.length - self.fields.count, self.sum.wrapping_sub(self.fields.sum))
    }

    pub(super) const fn has_deadlines(&self) -> bool {
        self.fields.count > 0
    }

    /// When a hash loses its last field, if all its fields have deadlines.
    pub(super) fn emptied_ms(&self) -> Option<u64> {
        (self.has_deadlines() && self.fields.count == self.length).then_some(self.fields.latest_ms)
    }

    /// Whether the key, or every field of it, expires at or before this time.
    fn is_gone_by(&self, time_ms: u64) -> bool {
        [self.deadline_ms, self.emptied_ms()].into_iter().flatten().any(|at| at <= time_ms)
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
            let hash = element.words().iter().fold(seed, chain);
            self.sum = self.sum.wrapping_add(hash);
            if let Element::Field(name, _) = element
                && record.has_deadlines()
                && let Some(expiry) = part.deadlines.get(&names::subkey(name))
                && let Some(deadline_ms) = expiry.new_ttl_ms()
            {
                self.fields.add(hash, deadline_ms.min(HORIZON_MS), expiry.date());
            }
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
    let soon_ms = now_ms + tolerance_ms;
    let (a, b) = match (source, copy) {
        (None, None) => return None,
        (Some(key), None) => return (!key.is_gone_by(soon_ms)).then_some("only in the source"),
        (None, Some(key)) => return (!key.is_gone_by(soon_ms)).then_some("deleted from the source"),
        (Some(a), Some(b)) => (a, b),
    };
    // Clocks that disagree give one date two times to live.
    let is_timely =
        |it: Timing| it.has_same_dates == Some(true) || it.delay_ms.unsigned_abs() <= tolerance_ms;
    lasting_difference(a, b, features)
        .or_else(|| (!a.fields.matches(&b.fields, soon_ms, is_timely)).then(|| field_difference(a, b)))
        .or_else(|| (!is_timely(key_timing(a, b))).then_some("another expiry"))
}

/// How two keys differ, apart from their expiry and from fields that expire.
fn lasting_difference(a: &Digest, b: &Digest, features: Features) -> Option<&'static str> {
    if a.kind != b.kind {
        Some("another type")
    } else if a.lasting_contents() != b.lasting_contents() {
        Some(field_difference(a, b))
    } else if a.groups != b.groups {
        Some("other consumer groups")
    } else if features.has_delivery_times && a.delivery_times != b.delivery_times {
        Some("other delivery times; check that the clocks agree")
    } else {
        (features.has_stream_counters && a.counters != b.counters).then_some("other stream counters")
    }
}

/// Describes two keys that differ in their elements or in the deadlines of those.
fn field_difference(a: &Digest, b: &Digest) -> &'static str {
    if (a.length, a.sum) == (b.length, b.sum) { "another expiry of a field" } else { "other contents" }
}

fn key_timing(source: &Digest, copy: &Digest) -> Timing {
    let deadline = |key: &Digest| key.deadline_ms.map_or(i64::MAX, u64::cast_signed);
    Timing {
        has_same_dates: source.date.map(|_| source.date == copy.date),
        delay_ms: deadline(copy) - deadline(source),
    }
}

/// Whether copying a key again would change nothing. Unlike [`difference`], this accepts no other date, and no copy that
/// expires noticeably early. Either deadline may seem late by up to `read_ms`, the time that both reads took. One side may
/// lack fields that expire before `excused_ms`.
pub(super) fn is_current(
    source: &Digest,
    copy: &Digest,
    read_ms: u64,
    excused_ms: u64,
    features: Features,
) -> bool {
    let [early, late] = [EARLY_MS_MAX, EXPIRY_TOLERANCE_MS].map(|ms| (ms + read_ms).cast_signed());
    let is_timely = |it: Timing| it.has_same_dates.unwrap_or_else(|| (-early..=late).contains(&it.delay_ms));
    source.is_whole
        && is_timely(key_timing(source, copy))
        && source.fields.matches(&copy.fields, excused_ms, is_timely)
        && lasting_difference(source, copy, features).is_none()
}

#[cfg(test)]
mod tests {
    use haystack_wire::message::data::Expiry;
    use serde_json::{Value, json};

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
            [&early, &late, &never].map(|copy| is_current(&original, copy, 0, 0, Features::ALL)),
            [false, true, false]
        );
        let dated = |ms| Digest { date: Date::new(ms), ..digest("set", r#""a""#, Some(9000)) };
        assert_eq!([7, 8].map(|ms| is_current(&dated(7), &dated(ms), 0, 0, Features::ALL)), [true, false]);
    }

    #[test]
    fn a_slow_read_does_not_make_a_copy_outdated() {
        let [original, early, late] = [9000, 7000, 16_000].map(|ttl| digest("set", r#""a""#, Some(ttl)));
        for copy in [&early, &late] {
            assert_eq!(
                [500, 2000].map(|ms| is_current(&original, copy, ms, 0, Features::ALL)),
                [false, true]
            );
        }
    }

    #[test]
    fn a_slowly_written_copy_is_current_exactly_if_it_passes_verification() {
        let original = digest("set", r#""a""#, Some(9000));
        for delay in [0, 2000, EXPIRY_TOLERANCE_MS, EXPIRY_TOLERANCE_MS + 1] {
            let copy = digest("set", r#""a""#, Some(9000 + delay));
            let found = difference(Some(&original), Some(&copy), 0, EXPIRY_TOLERANCE_MS, Features::ALL);
            assert_eq!(is_current(&original, &copy, 0, 0, Features::ALL), found.is_none(), "{delay}");
        }
    }

    #[test]
    fn a_time_to_live_that_is_cut_to_the_limit_still_matches_its_copy_an_hour_later() {
        let [original, copy, never] =
            [Some(TTL_MAX_MS + 3_600_000), Some(TTL_MAX_MS), None].map(|ttl| digest("set", r#""a""#, ttl));
        assert!(is_current(&original, &copy, 0, 0, Features::ALL));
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

    /// A hash whose fields have these names and times to live. With a `clock_ms`, they also have dates.
    fn hash(fields: &[(impl AsRef<str>, Option<u64>)], clock_ms: Option<u64>) -> Digest {
        let deadlines = fields.iter().filter_map(|(name, ttl_ms)| Some(json!([name.as_ref(), (*ttl_ms)?])));
        let line = json!({
            "key": "k", "type": "hash", "deadlines": Value::from_iter(deadlines),
            "elements": Value::from_iter(fields.iter().map(|(name, _)| json!([name.as_ref(), "v"]))),
        });
        let mut record = crate::lines::parse_json(line.to_string().as_bytes()).unwrap();
        for expiry in record.part.as_mut().unwrap().deadlines.values_mut() {
            let ttl_ms = expiry.new_ttl_ms();
            *expiry = Expiry::of(ttl_ms, clock_ms.zip(ttl_ms).and_then(|(clock, ms)| Date::new(clock + ms)));
        }
        let mut digest = Digest::default();
        digest.add(&record);
        digest
    }

    #[test]
    fn only_a_field_that_is_about_to_expire_may_be_missing_on_one_side() {
        const EXPIRY: Option<&str> = Some("another expiry of a field");
        let original = hash(&[("kept", None), ("soon", Some(105)), ("late", Some(900))], None);
        for (fields, expected) in [
            (&[("late", Some(910)), ("soon", Some(100)), ("kept", None)][..], None),
            (&[("kept", None), ("late", Some(900))], None),
            (&[("kept", None), ("soon", Some(105))], Some("other contents")),
            (&[("soon", Some(105)), ("late", Some(900))], Some("other contents")),
            (&[("kept", None), ("soon", Some(105)), ("late", Some(911))], EXPIRY),
            (&[("kept", None), ("soon", Some(900)), ("late", Some(105))], EXPIRY),
            (&[("kept", None), ("soon", None), ("late", Some(900))], EXPIRY),
            (&[("kept", Some(105)), ("soon", Some(105)), ("late", Some(900))], EXPIRY),
        ] {
            let copy = hash(fields, None);
            for [a, b] in [[&original, &copy], [&copy, &original]] {
                assert_eq!(difference(Some(a), Some(b), 100, 10, Features::ALL), expected, "{fields:?}");
            }
        }
        let is_missed = |ttl_ms| {
            let key = hash(&[("a", Some(105)), ("b", ttl_ms)], None);
            difference(Some(&key), None, 100, 10, Features::ALL).is_some()
        };
        assert_eq!([Some(110), Some(111), None].map(is_missed), [false, true, true]);
    }

    #[test]
    fn a_hash_is_current_only_with_the_dates_of_its_fields() {
        let dated = |ttl_ms, clock_ms| hash(&[("a", Some(ttl_ms)), ("b", None)], Some(clock_ms));
        let original = dated(9000, 70_000);
        let copies = [dated(69_000, 10_000), dated(9001, 70_000), hash(&[("b", None)], None)];
        let current =
            |excused_ms| copies.each_ref().map(|it| is_current(&original, it, 0, excused_ms, Features::ALL));
        assert_eq!([0, 9001].map(current), [[true, false, false], [true, false, true]]);
    }

    #[test]
    fn a_large_hash_that_keeps_losing_fields_still_shows_a_missing_one() {
        let fields = Vec::from_iter((1..=10_000).map(|number| (number.to_string(), Some(number * 10))));
        let original = hash(&fields, Some(0));
        let differs =
            |fields| difference(Some(&original), Some(&hash(fields, Some(0))), 100, 100, Features::ALL);
        assert_eq!([&fields[15..], &fields[15..9999]].map(differs), [None, Some("other contents")]);
    }
}
