//! Leaves out the fields of hashes that have expired since their backup.
//!
//! Written with 1 ms to live, they would need memory, and be visible until the leader had removed them all. A hash that has
//! no other fields would even replace a live key.

use std::borrow::Cow;
use std::collections::{HashMap, HashSet};

use haystack_wire::layout::part::Part;
use haystack_wire::message::data::Expiry;

use super::selection::Selection;
use crate::lines::Record;

/// Takes the records of one pass through a backup, in order.
#[derive(Default)]
pub struct Pruner {
    /// The number of fields left out of each hash that lacks its last part.
    dropped: HashMap<Vec<u8>, u64>,
}

impl Pruner {
    /// The record without its expired fields, or `None` if nothing remains of a part before the last. A hash that loses
    /// all its fields becomes a key that has expired.
    pub fn prune<'r>(
        &mut self,
        selection: &Selection<'_>,
        record: Cow<'r, Record>,
    ) -> Option<Cow<'r, Record>> {
        if !record.has_deadlines() && !self.dropped.contains_key(&record.key[..]) {
            return Some(record);
        }
        let mut record = record.into_owned();
        let part = record.part.as_mut()?;
        if !selection.drops_expired {
            // The times to live start anew, so the fields no longer expire at their dates.
            part.deadlines.values_mut().for_each(|expiry| *expiry = Expiry::of(expiry.new_ttl_ms(), None));
            return Some(Cow::Owned(record));
        }
        let end = part.end();
        let age_ms = selection.age_ms();
        part.rows.retain(|row| !has_expired(part.deadlines.get(&row.subkey), age_ms));
        part.deadlines.retain(|_, expiry| expiry.new_ttl_ms() > Some(age_ms));
        part.offset = part.offset.saturating_sub(self.dropped.remove(&record.key[..]).unwrap_or(0));
        if !part.is_last {
            self.dropped.insert(record.key.to_vec(), end - part.end());
            return (!part.rows.is_empty()).then_some(Cow::Owned(record));
        } else if part.end() == 0 {
            record.ttl_ms = Some(0);
        }
        Some(Cow::Owned(record))
    }
}

/// Leaves out the fields that have expired since a record was read. The parts of a larger hash must keep their offsets.
pub(super) fn prune_again(selection: &Selection<'_>, record: Record) -> Option<Record> {
    if record.part.as_ref().is_some_and(|part| !part.is_whole()) {
        return Some(record);
    }
    Pruner::default().prune(selection, Cow::Owned(record)).map(Cow::into_owned)
}

/// Finds the keys that only `--keep-expired` brings back. Takes the records of one pass through a backup, in order.
#[derive(Default)]
pub(super) struct Revivals {
    /// The hashes that lack their last part, and whose fields so far have all expired.
    expired: HashSet<Vec<u8>>,
}

impl Revivals {
    /// Returns whether the record completes a key that is restored although it has expired, or all its fields have.
    pub(super) fn note(&mut self, selection: &Selection<'_>, record: &Record) -> bool {
        if selection.drops_expired {
            return false;
        }
        let lacks_live_fields = record.part.as_ref().is_some_and(|part| {
            // A stream can exist without any rows.
            let may_lack =
                if part.offset == 0 { !part.rows.is_empty() } else { self.expired.remove(&record.key[..]) };
            may_lack && has_only_expired_fields(selection, part)
        });
        if lacks_live_fields && !record.is_last() {
            self.expired.insert(record.key.to_vec());
        }
        record.is_last() && (lacks_live_fields || selection.has_expired(record))
    }
}

fn has_only_expired_fields(selection: &Selection<'_>, part: &Part) -> bool {
    let age_ms = selection.age_ms();
    part.rows.iter().all(|row| has_expired(part.deadlines.get(&row.subkey), age_ms))
}

/// Whether a field with this deadline has expired once its backup is `age_ms` old.
fn has_expired(deadline: Option<&Expiry>, age_ms: u64) -> bool {
    deadline.and_then(|expiry| expiry.new_ttl_ms()).is_some_and(|ms| ms <= age_ms)
}

#[cfg(test)]
mod tests {
    use haystack_client::ClusterId;
    use haystack_wire::ids::HistoryId;
    use haystack_wire::message::data::Date;
    use serde_json::{Value, json};

    use super::*;
    use crate::archive::Header;
    use crate::clock::unix_ms;

    const HOUR_MS: u64 = 3_600_000;

    /// That of a backup which is two hours old.
    fn selection(drops_expired: bool) -> Selection<'static> {
        let created_ms = unix_ms() - 2 * HOUR_MS;
        let header = Header { cluster: ClusterId([0; 16]), history: HistoryId(1), created_ms };
        Selection::new(b"", None, drops_expired, &header)
    }

    /// The records of a hash. Each letter is a field: `x` has expired, `l` expires later, and `p` never does.
    fn hash(parts: &[&str]) -> Vec<Record> {
        let mut offset = 0;
        let record = |(number, letters): (usize, &&str)| {
            let names = Vec::from_iter(letters.chars().zip(offset..).map(|(kind, at)| format!("{kind}{at}")));
            let deadline = |name: &String| json!({ "field": name, "ttl_ms": if name.starts_with('x') { HOUR_MS } else { 3 * HOUR_MS } });
            let line = json!({
                "key": "h", "type": "hash", "offset": offset, "more": number + 1 < parts.len(),
                "elements": Value::from_iter(names.iter().map(|name| json!([name, "v"]))),
                "deadlines": Value::from_iter(names.iter().filter(|name| !name.starts_with('p')).map(deadline)),
            });
            offset += names.len();
            crate::lines::parse_json(line.to_string().as_bytes()).unwrap()
        };
        parts.iter().enumerate().map(record).collect()
    }

    /// The offset, the fields and the deadlines of each record that is written, and the number of dropped keys.
    fn restored(parts: &[&str]) -> (Vec<(u64, usize, usize)>, usize) {
        let selection = selection(true);
        let mut pruner = Pruner::default();
        let records = hash(parts).into_iter().filter_map(|it| pruner.prune(&selection, Cow::Owned(it)));
        let (dropped, written): (Vec<_>, Vec<_>) = records.partition(|record| selection.drops(record));
        assert!(pruner.dropped.is_empty());
        let parts = written.iter().filter_map(|record| record.part.as_deref());
        (parts.map(|part| (part.offset, part.rows.len(), part.deadlines.len())).collect(), dropped.len())
    }

    #[test]
    fn the_remaining_parts_of_a_hash_follow_each_other() {
        assert_eq!(restored(&["xlp"]), (vec![(0, 2, 1)], 0));
        assert_eq!(restored(&["xx", "lx", "pp", "x", "xl"]), (vec![(0, 1, 1), (1, 2, 0), (3, 1, 1)], 0));
        assert_eq!(restored(&["px", "xx"]), (vec![(0, 1, 0), (1, 0, 0)], 0));
        assert_eq!(restored(&["xx", "p"]), (vec![(0, 1, 0)], 0));
    }

    #[test]
    fn a_hash_whose_fields_have_all_expired_is_dropped_as_one_key() {
        for parts in [&["xx"][..], &["xx", "x"], &["x", ""]] {
            assert_eq!(restored(parts), (Vec::new(), 1), "{parts:?}");
        }
    }

    #[test]
    fn a_hash_that_has_expired_since_it_was_read_is_dropped_unless_it_has_several_parts() {
        let selection = selection(true);
        let again = |record| prune_again(&selection, record).unwrap();
        assert!(selection.drops(&again(hash(&["xx"]).remove(0))));
        let parts = hash(&["xx", "xp"]);
        assert_eq!(Vec::from_iter(parts.iter().cloned().map(again)), parts);
    }

    #[test]
    fn a_kept_hash_counts_as_expired_once_if_all_its_fields_are() {
        let revived = |parts: &[&str]| {
            let mut revivals = Revivals::default();
            let count = hash(parts).iter().filter(|record| revivals.note(&selection(false), record)).count();
            assert!(revivals.expired.is_empty());
            count
        };
        for parts in [&["xx"][..], &["xx", "x"], &["x", ""]] {
            assert_eq!(revived(parts), 1, "{parts:?}");
        }
        for parts in [&["xl"][..], &["p", "x"], &["x", "p"], &["x", "l", "x"]] {
            assert_eq!(revived(parts), 0, "{parts:?}");
        }
    }

    #[test]
    fn a_field_that_is_kept_beyond_its_date_loses_that_date() {
        let undated = hash(&["xl"]).remove(0);
        let mut dated = undated.clone();
        let deadlines = dated.part.as_mut().unwrap().deadlines.values_mut();
        deadlines.for_each(|expiry| *expiry = Expiry::of(expiry.new_ttl_ms(), Date::new(7)));
        assert_eq!(Pruner::default().prune(&selection(false), Cow::Owned(dated)).as_deref(), Some(&undated));
    }
}
