//! The consumer groups of a stream, which are its rows in [`Index::Names`](crate::message::rows::Index::Names).
//!
//! | Subkey | Value |
//! |---|---|
//! | 0, group | Last delivered ID, entries read |
//! | 1, group, consumer | Times of the last attempt and the last delivery |
//! | 2, group, ID | Time of the last delivery, number of deliveries, consumer |
//! | 3, group, consumer, ID | |
//!
//! A name has a length prefix unless it ends its subkey or value. Numbers have 8 bytes, and all ones stand for none.
//! The last kind of row follows from the third, and finds a consumer's pending entries. No row holds a count, since
//! counts are differences of ranks.

use std::ops::Range;

use bytes::Bytes;

use super::{ID_BYTES, Id};
use crate::codec::{Reader, put_bytes};
use crate::message::rows::Row;

/// The most bytes in the name of a group or a consumer. Both must fit one subkey.
pub const NAME_BYTES_MAX: usize = 1000;

const GROUP: u8 = 0;
const CONSUMER: u8 = 1;
const PENDING: u8 = 2;
const OWNED: u8 = 3;
const NONE: u64 = u64::MAX;

/// A consumer group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Group {
    /// The group's name.
    pub name: Bytes,
    /// The group's next delivery is the first entry above this ID.
    pub last_id: Id,
    /// How many of the entries ever added the group has passed, if that is known.
    pub entries_read: Option<u64>,
}

/// A member of a group. Times are Unix times in milliseconds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Consumer {
    /// The group's name.
    pub group: Bytes,
    /// The consumer's name.
    pub name: Bytes,
    /// When the consumer last tried to read or claim entries.
    pub seen_ms: u64,
    /// When it last got a pending entry, if ever.
    pub active_ms: Option<u64>,
}

/// An entry that a group has delivered, and that is not acknowledged yet. The stream may have lost the entry itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Pending {
    /// The group's name.
    pub group: Bytes,
    /// The entry's ID.
    pub id: Id,
    /// The name of the consumer that owns the entry.
    pub consumer: Bytes,
    /// The Unix time of the last delivery, in milliseconds.
    pub delivered_ms: u64,
    /// The number of deliveries.
    pub deliveries: u64,
}

/// What one row says.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Record {
    /// A group.
    Group(Group),
    /// A consumer.
    Consumer(Consumer),
    /// A pending entry.
    Pending(Pending),
}

/// The start that the subkeys of one list of rows share.
#[derive(Clone, Debug)]
pub struct Prefix(Vec<u8>);

impl Prefix {
    fn new(tag: u8, names: &[&[u8]]) -> Self {
        let mut prefix = vec![tag];
        names.iter().for_each(|name| put_bytes(&mut prefix, name));
        Self(prefix)
    }

    /// All groups, by name.
    pub fn groups() -> Self {
        Self::new(GROUP, &[])
    }

    /// A group's consumers, by name.
    pub fn consumers(group: &[u8]) -> Self {
        Self::new(CONSUMER, &[group])
    }

    /// A group's pending entries, by ID.
    pub fn pending(group: &[u8]) -> Self {
        Self::new(PENDING, &[group])
    }

    /// The IDs of a group's pending entries, by consumer.
    pub fn owned_in(group: &[u8]) -> Self {
        Self::new(OWNED, &[group])
    }

    /// The IDs of a consumer's pending entries.
    pub fn owned(group: &[u8], consumer: &[u8]) -> Self {
        Self::new(OWNED, &[group, consumer])
    }

    /// The subkey of the row with this name.
    pub fn name(&self, name: &[u8]) -> Bytes {
        [&self.0[..], name].concat().into()
    }

    /// The subkey of the row with this ID.
    pub fn id(&self, id: Id) -> Bytes {
        [&self.0[..], &id.ms.to_be_bytes(), &id.seq.to_be_bytes()].concat().into()
    }

    /// The subkeys that have the prefix.
    pub fn bounds(&self) -> Range<Bytes> {
        // The tag is below 255, so some byte can be incremented.
        let mut end = self.0[..=self.0.iter().rposition(|byte| *byte < u8::MAX).unwrap_or(0)].to_vec();
        end.last_mut().into_iter().for_each(|byte| *byte += 1);
        self.name(&[])..end.into()
    }
}

/// The number at this position of a value.
fn number(value: &[u8], position: usize) -> u64 {
    value.get(8 * position..).and_then(<[u8]>::first_chunk).map_or(0, |bytes| u64::from_be_bytes(*bytes))
}

fn optional(number: u64) -> Option<u64> {
    (number != NONE).then_some(number)
}

fn tail(bytes: &Bytes, start: usize) -> Bytes {
    bytes.slice(bytes.len().min(start)..)
}

/// Splits off a name that has a length prefix.
fn split_name(bytes: &Bytes) -> (Bytes, Bytes) {
    let mut reader = Reader::shared(bytes);
    let name = reader.bytes(bytes.len(), "name").unwrap_or_default();
    (name, tail(bytes, bytes.len() - reader.remaining()))
}

/// The ID that ends the subkey of a pending entry, in either of its rows.
pub fn id_of(subkey: &[u8]) -> Id {
    Id::from_subkey(&subkey[subkey.len().saturating_sub(ID_BYTES)..])
}

/// The subkeys that differ from that of a pending entry only in their ID.
pub fn ids_beside(subkey: &[u8]) -> Range<Bytes> {
    let prefix = &subkey[..subkey.len().saturating_sub(ID_BYTES)];
    Bytes::copy_from_slice(prefix)..[prefix, &[u8::MAX; ID_BYTES]].concat().into()
}

/// Whether a row only repeats a [`Pending`] by its consumer. Such rows come last.
pub fn is_derived(subkey: &[u8]) -> bool {
    subkey.first().is_some_and(|tag| *tag >= OWNED)
}

/// The subkey of the row from which this one is [derived](is_derived).
pub fn source_of(subkey: &Bytes) -> Option<Bytes> {
    is_derived(subkey).then(|| Prefix::pending(&split_name(&tail(subkey, 1)).0).id(id_of(subkey)))
}

impl Group {
    /// Encodes the group.
    pub fn row(&self) -> Row {
        let numbers = [self.last_id.ms, self.last_id.seq, self.entries_read.unwrap_or(NONE)];
        Row {
            subkey: Prefix::groups().name(&self.name),
            value: numbers.map(u64::to_be_bytes).concat().into(),
        }
    }

    /// Reverses [`Self::row`].
    pub fn from_row(Row { subkey, value }: &Row) -> Self {
        Self {
            name: tail(subkey, 1),
            last_id: Id::from_subkey(value),
            entries_read: optional(number(value, 2)),
        }
    }
}

impl Consumer {
    /// Encodes the consumer.
    pub fn row(&self) -> Row {
        Row {
            subkey: Prefix::consumers(&self.group).name(&self.name),
            value: [self.seen_ms, self.active_ms.unwrap_or(NONE)].map(u64::to_be_bytes).concat().into(),
        }
    }

    /// Reverses [`Self::row`].
    pub fn from_row(Row { subkey, value }: &Row) -> Self {
        let (group, name) = split_name(&tail(subkey, 1));
        Self { group, name, seen_ms: number(value, 0), active_ms: optional(number(value, 1)) }
    }
}

impl Pending {
    /// The entry's row in its group.
    pub fn row(&self) -> Row {
        let [delivered, deliveries] = [self.delivered_ms, self.deliveries].map(u64::to_be_bytes);
        let value = [&delivered[..], &deliveries, &self.consumer].concat().into();
        Row { subkey: Prefix::pending(&self.group).id(self.id), value }
    }

    /// The entry's row in its consumer.
    pub fn owned_row(&self) -> Row {
        Row { subkey: Prefix::owned(&self.group, &self.consumer).id(self.id), value: Bytes::new() }
    }

    /// Reverses [`Self::row`].
    pub fn from_row(Row { subkey, value }: &Row) -> Self {
        // Longer names would not fit the subkey of the other row.
        let bounded = |name: Bytes| name.slice(..name.len().min(NAME_BYTES_MAX));
        Self {
            group: bounded(split_name(&tail(subkey, 1)).0),
            id: id_of(subkey),
            consumer: bounded(tail(value, 16)),
            delivered_ms: number(value, 0),
            deliveries: number(value, 1),
        }
    }
}

impl Record {
    /// Encodes the record. Groups sort before consumers, and those before pending entries.
    pub fn row(&self) -> Row {
        match self {
            Self::Group(group) => group.row(),
            Self::Consumer(consumer) => consumer.row(),
            Self::Pending(pending) => pending.row(),
        }
    }

    /// Reverses [`Self::row`]. Returns `None` for a [derived](is_derived) row.
    pub fn from_row(row: &Row) -> Option<Self> {
        match *row.subkey.first()? {
            GROUP => Some(Self::Group(Group::from_row(row))),
            CONSUMER => Some(Self::Consumer(Consumer::from_row(row))),
            PENDING => Some(Self::Pending(Pending::from_row(row))),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::layout::part::{Part, group_record, group_row};
    use crate::message::rows::{Index, SUBKEY_BYTES_MAX, Type};

    fn records(group: &Bytes, consumer: &Bytes) -> [Record; 3] {
        let id = Id { ms: 1, seq: 2 };
        let group = || group.clone();
        let consumer = || consumer.clone();
        [
            Record::Group(Group { name: group(), last_id: id, entries_read: None }),
            Record::Consumer(Consumer { group: group(), name: consumer(), seen_ms: 3, active_ms: Some(4) }),
            Record::Pending(Pending {
                group: group(),
                id,
                consumer: consumer(),
                delivered_ms: 5,
                deliveries: 6,
            }),
        ]
    }

    fn stored(records: &[Record]) -> Vec<Row> {
        let rows = records.iter().map(group_row).collect();
        let part = Part {
            kind: Type::Stream,
            metadata: Bytes::new(),
            offset: 0,
            rows,
            deadlines: [].into(),
            is_last: true,
        };
        assert!(part.stored_rows().all(|row| row.index == Index::Names));
        part.stored_rows().map(|row| Row { subkey: row.subkey, value: row.value.unwrap() }).collect()
    }

    #[test]
    fn the_stored_bytes_are_permanent() {
        let number = |n: u64| n.to_be_bytes().to_vec();
        let id = [number(1), number(2)].concat();
        let mut rows = stored(&records(&"g".into(), &"c".into()));
        rows.sort_by(|a, b| a.subkey.cmp(&b.subkey));
        assert_eq!(
            Vec::from_iter(rows.iter().map(|row| (row.subkey.to_vec(), row.value.to_vec()))),
            [
                (b"\0g".to_vec(), [id.clone(), number(NONE)].concat()),
                (b"\x01\x01gc".to_vec(), [number(3), number(4)].concat()),
                ([b"\x02\x01g", &id[..]].concat(), [number(5), number(6), b"c".to_vec()].concat()),
                ([b"\x03\x01g\x01c", &id[..]].concat(), Vec::new()),
            ]
        );
    }

    #[test]
    fn any_names_survive_a_part_and_stay_within_their_own_bounds() {
        let names = [vec![], vec![0], vec![255], vec![255, 255], vec![255; NAME_BYTES_MAX]].map(Bytes::from);
        for (group, consumer) in names.iter().flat_map(|group| names.iter().map(move |it| (group, it))) {
            let records = records(group, consumer);
            for record in &records {
                let row = group_row(record);
                assert!(row.subkey < Id { ms: 0, seq: 1 }.subkey() && row.subkey.len() <= SUBKEY_BYTES_MAX);
                assert_eq!(group_record(&row).as_ref(), Some(record));
            }
            let rows = stored(&records);
            assert!(rows.iter().all(|row| row.subkey.len() <= SUBKEY_BYTES_MAX));
            assert!(rows.iter().filter_map(|row| source_of(&row.subkey)).eq([records[2].row().subkey]));
            let count =
                |prefix: Prefix| rows.iter().filter(|row| prefix.bounds().contains(&row.subkey)).count();
            for other in &names {
                let prefixes = [Prefix::consumers(other), Prefix::pending(other), Prefix::owned_in(other)];
                assert_eq!(prefixes.map(count), [usize::from(other == group); 3]);
                assert_eq!(count(Prefix::owned(group, other)), usize::from(other == consumer));
            }
        }
    }
}
