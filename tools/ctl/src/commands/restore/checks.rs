//! Checks whether a backup can be restored into a cluster.

use haystack_client::{SlotRange, Status};
use haystack_copy::holds_unacked;
use haystack_copy::lines::Record;
use haystack_copy::restore::FLIGHTS;
use haystack_elements::{Element, elements_of};
use haystack_wire::codec::VARINT_MAX;
use haystack_wire::layout::hash;
use haystack_wire::layout::part::Part;
use haystack_wire::layout::size::{Size, estimate};
use haystack_wire::message::client::VALUE_LIMIT;
use haystack_wire::message::memory::MemoryUsage;
use haystack_wire::message::rows::{Head, Index, ROW_BYTES_MAX, Type};
use haystack_wire::slot::{SLOTS, slot_of};

use crate::commands::status::{View, counter};
use crate::{output, units};

/// The memory that a write takes until its reply is acknowledged.
const REPLY_BYTES: u64 = 80;
/// A leader overestimates the writes in flight. The allowance for that is 1 % of a share, up to this many bytes.
const ESTIMATE_BYTES_MAX: u64 = 4 << 20;

/// A row may have this many bytes beyond two values.
const ROW_FRAMING_BYTES: u64 = (ROW_BYTES_MAX - 2 * VALUE_LIMIT) as u64;

/// The bytes of a stored deadline, and of a date.
const TIME_BYTES: usize = 8;

#[derive(Default)]
struct Longest {
    bytes: u64,
    key: Vec<u8>,
}

impl Longest {
    fn add(&mut self, bytes: usize, key: &[u8]) {
        if bytes as u64 > self.bytes {
            *self = Self { bytes: bytes as u64, key: key.to_vec() };
        }
    }
}

/// The records that a replica would store for some slots, including heads, rows and deadlines.
#[derive(Clone, Copy, Default)]
struct Share {
    size: Size,
    /// Their estimated memory in blocks.
    packed: u64,
}

impl Share {
    fn add(&mut self, size: Size, packed: u64) {
        self.size += size;
        self.packed += packed;
    }

    /// Adds the two rows of a field's deadline (daemon/store/src/fields.rs) to the collection with this number. The
    /// field's subkey has `shared` bytes in common with the previous one that expires.
    fn add_deadline(&mut self, number: u64, subkey: usize, shared: usize, has_date: bool) {
        let times = if has_date { 2 * TIME_BYTES } else { TIME_BYTES };
        let by_field = 1 + subkey;
        self.add(Size::of_row(number, by_field, times), estimate::row(by_field, 1 + shared, times, false));
        // Neighbors in time may come from different log entries.
        let by_time = 1 + TIME_BYTES + subkey;
        self.add(Size::of_row(number, by_time, 0), estimate::row(by_time, 1 + TIME_BYTES / 2, 0, true));
    }
}

/// The sizes of a backup's records.
#[derive(Default)]
pub(super) struct Sizes {
    slots: Vec<Share>,
    /// The key and the time to live of the previous record. A backup lists the keys of each partition in order.
    last_key: Vec<u8>,
    last_ttl_ms: Option<u64>,
    /// The number of collections so far. No partition gives one a higher number.
    collections: u64,
    /// The length and key of the longest value.
    longest: Longest,
    /// The same for rows, which may hold several values.
    longest_row: Longest,
    /// The number of keys that have a time to live or may lose all their fields, including any that are dropped.
    pub(super) expiring: u64,
    /// Whether a field has a deadline, including any that are dropped.
    pub(super) has_deadlines: bool,
}

impl Sizes {
    pub(super) fn new() -> Self {
        Self { slots: vec![Share::default(); SLOTS.into()], ..Self::default() }
    }

    pub(super) fn add(&mut self, record @ Record { key, value, ttl_ms, part, .. }: &Record) {
        let slot = &mut self.slots[usize::from(slot_of(key).0)];
        self.collections += u64::from(part.as_ref().is_some_and(|part| part.offset == 0));
        if record.is_last() {
            let may_become_empty =
                |part: &Part| part.kind == Type::Hash && part.deadlines.len() == part.rows.len();
            let may_vanish = self.has_deadlines && part.as_deref().is_some_and(may_become_empty);
            self.expiring += u64::from(ttl_ms.is_some() || may_vanish);
            let head = part.as_deref().map(head_of);
            let size = head.as_ref().map_or(Size::of_record(key.len(), value.len()), |head| {
                Size::of_collection(key.len(), self.collections, head)
            });
            let shared = shared(&self.last_key, key);
            slot.add(size, estimate::record(key.len(), shared, value.len(), head.as_ref()));
            if ttl_ms.is_some() {
                // Collections are written one by one, so their deadlines differ.
                let is_same_time = self.last_ttl_ms == *ttl_ms && part.is_none();
                let packed = if is_same_time {
                    estimate::repeated_expiry(key.len(), shared)
                } else {
                    estimate::expiry(key.len())
                };
                slot.add(Size::of_expiry(key.len()), packed);
            }
            self.last_ttl_ms = *ttl_ms;
            key[..].clone_into(&mut self.last_key);
        }
        if record.has_deadlines() {
            // The head holds the earliest deadline, under which a schedule lists the key. That costs as much as a time to
            // live. Counting it for each part overestimates only large hashes, and by little.
            slot.add(Size::of_expiry(key.len()), estimate::expiry(key.len()));
        }
        let mut rows: Vec<_> = part.iter().flat_map(|part| part.stored_rows()).collect();
        rows.sort_unstable_by(|a, b| (a.index, &a.subkey).cmp(&(b.index, &b.subkey)));
        // The parts of a sorted set follow its scores, so neighbors among its names come from different log entries.
        let is_mixed = part.as_ref().is_some_and(|part| part.kind == Type::SortedSet && !part.is_whole());
        for (at, row) in rows.iter().enumerate() {
            let previous = rows[..at].last().filter(|previous| previous.index == row.index);
            let shared = previous.map_or(0, |previous| shared(&previous.subkey, &row.subkey));
            if row.index == Index::Deadlines {
                let has_date = hash::expiry_of(row.value.as_deref()).date().is_some();
                slot.add_deadline(self.collections, row.subkey.len(), shared, has_date);
                continue;
            }
            let has_version = at == 0 || is_mixed && row.index == Index::Names;
            let bytes = row.value.as_ref().map_or(0, |value| value.len());
            let packed = estimate::row(row.subkey.len(), shared, bytes, has_version);
            slot.add(Size::of_row(self.collections, row.subkey.len(), bytes), packed);
            self.longest_row.add(bytes, key);
        }
        // An unacknowledged delivery is longer than the element that it holds, so only the limit on rows applies to it.
        if !holds_unacked(record) {
            let longest = part.as_ref().and_then(|part| elements_of(part).iter().map(Element::longest).max());
            self.longest.add(longest.unwrap_or(value.len()), key);
        }
    }

    /// The memory that the records of each of these slots take.
    pub(super) fn memory(&self, slots: SlotRange) -> impl Iterator<Item = u64> + Clone {
        let slots =
            self.slots.get(usize::from(slots.first.0)..=usize::from(slots.last.0)).unwrap_or_default();
        slots.iter().map(|slot| slot.packed)
    }

    /// The further memory that a node needs while it takes a share of this size.
    pub(super) fn overhead(&self, share: u64) -> u64 {
        total(&self.slots).size.records.min(FLIGHTS as u64) * REPLY_BYTES
            + ESTIMATE_BYTES_MAX.min(share / 100)
    }

    /// How much of the backup fits on the disk of the daemon that sent `status`, in the unit of [`Self::memory`]. `None` if
    /// the whole backup fits, or the daemon uses no disk.
    pub(super) fn disk_room(&self, status: &Status) -> Option<u64> {
        let needed = counter(status, "storage.needed_bytes").unwrap_or(0);
        let free = counter(status, "storage.free_bytes")?.saturating_sub(needed);
        let all = total(&self.slots);
        (free < all.size.bytes)
            .then(|| (u128::from(free) * u128::from(all.packed) / u128::from(all.size.bytes)) as u64)
    }

    /// Returns the reason if the daemon that sent `status` would refuse the longest value.
    pub(super) fn oversized_value(&self, status: &Status) -> Option<String> {
        let name = &status.name;
        let limit = counter(status, "limits.value_bytes")?;
        let row_limit = limit.saturating_mul(2).saturating_add(ROW_FRAMING_BYTES);
        let limits = [("the value", &self.longest, limit), ("an element", &self.longest_row, row_limit)];
        let (what, Longest { bytes, key }, limit) =
            limits.into_iter().find(|(_, longest, limit)| longest.bytes > *limit)?;
        Some(format!(
            "{what} of {} has {bytes} bytes, and {name} allows {limit}. Raise `value_limit` on all nodes",
            output::quoted_key(key)
        ))
    }

    /// Returns the reason if the daemon that sent `status` cannot hold its share of the backup. Skips the disk check
    /// for a resumed restore, whose earlier run has already used some of the space.
    pub(super) fn misfit(&self, view: &View, status: &Status, resumed: bool) -> Option<String> {
        let name = &status.name;
        if let Some(reason) = self.oversized_value(status) {
            return Some(reason);
        }
        let held =
            view.partitions().filter(|group| group.replicas.iter().any(|held| held.node == status.node));
        let slots = held
            .filter_map(|group| group.slots)
            .filter_map(|slots| self.slots.get(usize::from(slots.first.0)..=usize::from(slots.last.0)))
            .flatten();
        let share = total(slots);
        let memory = share.packed + self.overhead(share.packed);
        if let Some(usage) =
            MemoryUsage::from_status(status, status.node).filter(|usage| memory > usage.limit)
        {
            return Some(format!(
                "{name} needs {}, and its memory limit is {}. Add nodes, or raise `memory_limit` with \
                 `haystackctl config set memory_limit SIZE`",
                units::at_least(memory),
                units::about(usage.limit)
            ));
        }
        let disk = share.size.bytes + counter(status, "storage.needed_bytes").unwrap_or(0);
        let free = counter(status, "storage.free_bytes").filter(|free| !resumed && disk > *free)?;
        Some(format!(
            "{name} needs at least {} of disk space, and has {}. Free some in its `state_dir`, or add nodes",
            units::at_least(disk),
            units::about(free)
        ))
    }
}

fn total<'a>(slots: impl IntoIterator<Item = &'a Share>) -> Share {
    let mut total = Share::default();
    slots.into_iter().for_each(|slot| total.add(slot.size, slot.packed));
    total
}

/// The length of the longest common prefix.
fn shared(a: &[u8], b: &[u8]) -> usize {
    a.iter().zip(b).take_while(|(a, b)| a == b).count()
}

/// A head that is no shorter than that of the collection which this part completes.
fn head_of(part: &Part) -> Head {
    // A collection has at most two rows for each of a part's.
    let (rows, bytes) =
        if part.is_whole() { (part.end(), 2 * part.bytes() as u64) } else { (VARINT_MAX, VARINT_MAX) };
    Head { kind: part.kind, metadata: part.metadata.clone(), names: rows, order: rows, bytes }
}

#[cfg(test)]
mod tests {
    use haystack_wire::unacked::unacked_key;
    use serde_json::json;

    use super::*;
    use crate::fixtures::{node, status_of, view_of};

    #[test]
    fn restore_checks_a_nodes_limits_against_its_share_of_the_backup() {
        let mut sizes = Sizes::new();
        (0..100).for_each(|n| sizes.add(&Record::string(format!("k{n:02}").into(), vec![0; 63].into())));
        let status = |value, memory, free| {
            let mut status = status_of(1);
            status.counters.extend(MemoryUsage { used: 0, limit: memory }.to_counters(node(1)));
            status
                .counters
                .extend([("limits.value_bytes".into(), value), ("storage.free_bytes".into(), free)]);
            status
        };
        let view = view_of([status_of(1)]);
        let misfit = |status| sizes.misfit(&view, &status, false).unwrap_or_default();
        let packed = total(&sizes.slots).packed;
        let needed = packed + sizes.overhead(packed);
        assert!(packed > 100 * 63);
        assert_eq!(misfit(status(63, needed, 6600)), "");
        assert!(misfit(status(62, needed, 6600)).contains("`k00` has 63 bytes, and n1 allows 62"));
        assert!(misfit(status(63, needed - 1, 6600)).contains("`memory_limit`"));
        assert!(misfit(status(63, needed, 6599)).contains("disk space"));
        assert_eq!(sizes.misfit(&view, &status(63, needed, 0), true), None);

        let mut half = status_of(1);
        half.groups[2].replicas.remove(0);
        assert_eq!(sizes.misfit(&view_of([half]), &status(63, needed - 1, 6600), false), None);
    }

    #[test]
    fn deadlines_may_empty_a_hash() {
        let mut sizes = Sizes::new();
        sizes.has_deadlines = true;
        for (elements, expiring) in [(json!([["a", ""], ["b", ""]]), 0), (json!([["a", ""]]), 1)] {
            let line = json!({ "key": "h", "type": "hash", "elements": elements, "deadlines": [["a", 7]] });
            sizes.add(&haystack_copy::lines::parse_json(line.to_string().as_bytes()).unwrap());
            assert_eq!(sizes.expiring, expiring);
        }
    }

    #[test]
    fn restore_applies_the_limit_on_rows_to_stream_entries_and_unacked_deliveries() {
        let mut status = status_of(1);
        status.counters.push(("limits.value_bytes".into(), 100));
        let refusal = |line: serde_json::Value| {
            let mut sizes = Sizes::new();
            sizes.add(&haystack_copy::lines::parse_json(line.to_string().as_bytes()).unwrap());
            sizes.oversized_value(&status).unwrap_or_default()
        };
        let words = vec!["v".repeat(99); 4];
        let entry = refusal(json!({ "key": "s", "type": "stream", "elements": [["1-1", words]] }));
        assert!(entry.contains("`s` has 404 bytes, and n1 allows 264"), "{entry}");
        let list = |key: &str| refusal(json!({ "key": key, "type": "list", "elements": ["v".repeat(120)] }));
        assert!(list("queue").contains("120 bytes"));
        assert_eq!(list(str::from_utf8(&unacked_key(7, b"queue")).unwrap()), "");
    }
}
