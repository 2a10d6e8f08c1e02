//! A *draft* is a collection whose parts are being written under a temporary key.
//!
//! The temporary key lies in the slot of the real key, so one transaction moves the rows there in constant time. It
//! expires if its writer dies.

use bytes::Bytes;
use haystack_client::Version;
use haystack_elements::{Roster, groups_of};
use haystack_wire::database::DRAFT_PREFIX;
use haystack_wire::layout::part::Part;
use haystack_wire::layout::stream::{Id, Metadata};
use haystack_wire::message::data::{Action, Condition, Expiry, Op, Test, Transaction};
use haystack_wire::message::rows::{Base, Edit, Type};
use haystack_wire::slot::slot_of;

/// A draft expires this long after its latest part.
const DRAFT_TTL_MS: u64 = 10 * 60 * 1000;
/// The most bytes of the real key that a draft's key repeats.
const REPEATED_BYTES_MAX: usize = 256;

pub(super) struct Draft {
    /// Where the parts are written. This is the real key if the cluster serves no other client.
    pub(super) key: Bytes,
    /// The version that the latest part gave the draft.
    pub(super) version: Option<Version>,
    /// Whether a written part had fields that expire.
    has_deadlines: bool,
    kind: Type,
    /// The number of accepted rows.
    length: u64,
    /// For a stream, the number of entries among them, the subkey of the last row, and the consumers.
    entries: u64,
    last_subkey: Bytes,
    roster: Roster,
}

/// A key in the slot of `key` that no other draft has, if `id` is unique.
pub(crate) fn temporary_key(key: &[u8], id: u64) -> Bytes {
    let slot = slot_of(key);
    let mut tags = (0..u32::MAX).map(|number| format!("{DRAFT_PREFIX}{number}}}"));
    let tag = tags.find(|tag| slot_of(tag.as_bytes()) == slot).expect("every slot has a tag");
    format!("{tag}{id:016x}").into()
}

/// A temporary key that ends with the start of `key`, so that a user's grant covers both or neither.
pub(super) fn draft_key(key: &[u8], id: u64) -> Bytes {
    [&temporary_key(key, id), &key[..key.len().min(REPEATED_BYTES_MAX)]].concat().into()
}

/// The action that adds the elements of `part` to `base`.
pub(super) fn edit(part: &Part, base: Base, expiry: Expiry) -> Action {
    let kind = part.kind;
    let metadata = part.metadata.clone();
    Action::Edit(Box::new(Edit { kind, base, metadata, expiry, rows: part.stored_rows().collect() }))
}

impl Draft {
    pub(super) fn new(key: Bytes, kind: Type) -> Self {
        Self {
            key,
            version: None,
            has_deadlines: false,
            kind,
            length: 0,
            entries: 0,
            last_subkey: Bytes::new(),
            roster: Roster::default(),
        }
    }

    /// Checks that `part` continues the collection, and counts its elements.
    pub(super) fn accept(&mut self, part: &Part) -> Result<(), String> {
        if (part.kind, part.offset) != (self.kind, self.length) {
            return Err(format!(
                "the key's next record must have type {} and offset {}: a record is missing, invalid or out of order. \
                 After adding or removing elements, correct the `offset` of all later records",
                self.kind.name(),
                self.length
            ));
        }
        if part.kind == Type::Stream {
            let last_id = Metadata::decode(&part.metadata).last_id;
            if last_id < Id::from_subkey(&self.last_subkey)
                || part.rows.first().is_some_and(|row| row.subkey <= self.last_subkey)
            {
                return Err("the IDs must be above those in the key's earlier records. Groups come first, then consumers, then \
                     pending entries, then entries, each in the order of `dump`".to_owned());
            }
            self.roster.accept(part)?;
            self.entries += (part.rows.len() - groups_of(part).count()) as u64;
            self.last_subkey = part.rows.last().map(|row| row.subkey.to_vec().into()).unwrap_or_default();
        }
        self.length = part.end();
        Ok(())
    }

    /// Notes that the transaction of `part` has succeeded.
    pub(super) fn note_written(&mut self, part: &Part, version: Version) {
        self.version = Some(version);
        self.has_deadlines |= !part.deadlines.is_empty();
    }

    /// The transaction that adds a part, and with the last part gives the collection its `key` and `expiry`. It deletes
    /// the draft instead if a condition fails.
    pub(super) fn transaction(&self, key: &Bytes, part: &Part, expiry: Expiry) -> Transaction {
        let counted = (self.kind == Type::Stream && part.is_last).then(|| {
            let stream = Metadata::decode(&part.metadata);
            let entries_added = stream.entries_added.max(self.entries);
            Part { metadata: Metadata { entries_added, ..stream }.encode(), ..part.clone() }
        });
        let part = counted.as_ref().unwrap_or(part);
        let delete = Op { key: self.key.clone(), action: Action::Delete };
        // Under its real key, a hash loses fields between two parts, which changes its version or even deletes it. No
        // other client writes there, so a draft that has no time to live cannot lose anything else, and needs no test.
        let is_in_place = *key == self.key;
        let may_have_shrunk = is_in_place && self.has_deadlines;
        let may_shrink = may_have_shrunk || is_in_place && !part.deadlines.is_empty();
        let then = if part.is_last && !is_in_place {
            let action = edit(part, Base::Moved(self.key.clone()), expiry);
            vec![Op { key: key.clone(), action }, delete.clone()]
        } else {
            let base = if self.version.is_some() { Base::Own } else { Base::Empty };
            let until_next = if may_shrink { Expiry::Never } else { Expiry::After(DRAFT_TTL_MS) };
            let expiry = if part.is_last { expiry } else { until_next };
            vec![Op { key: self.key.clone(), action: edit(part, base, expiry) }]
        };
        let version = self.version.filter(|_| !may_have_shrunk);
        let is_intact = version.map(|it| Condition { key: self.key.clone(), test: Test::Version(it) });
        Transaction { conditions: Vec::from_iter(is_intact), then, otherwise: vec![delete] }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use haystack_wire::slot::SLOTS;

    use super::*;

    #[test]
    fn a_hash_under_its_real_key_may_lose_fields_between_its_parts() {
        let lines = include_str!("../../../../tests/fuzz/seeds/lines/deadlines").lines().skip(1);
        let parts =
            Vec::from_iter(lines.map(|it| crate::lines::parse_json(it.as_bytes()).unwrap().part.unwrap()));
        let key = Bytes::from("sessions");
        // For each transaction, whether it tests the draft's version, and whether the draft then has a time to live.
        let safeguards = |draft_key: Bytes, order: [usize; 3]| {
            let mut draft = Draft::new(draft_key, Type::Hash);
            order.map(|number| {
                let transaction = draft.transaction(&key, &parts[number], Expiry::Never);
                draft.note_written(&parts[number], haystack_wire::message::data::UNCOMMITTED);
                (
                    !transaction.conditions.is_empty(),
                    transaction.then[0].action.expiry() != Some(Expiry::Never),
                )
            })
        };
        assert_eq!(safeguards(key.clone(), [0, 1, 2]), [(false, false); 3]);
        assert_eq!(safeguards(key.clone(), [1, 0, 2]), [(false, true), (true, false), (false, false)]);
        assert_eq!(safeguards(draft_key(&key, 7), [0, 1, 2]), [(false, true), (true, true), (true, false)]);
    }

    #[test]
    #[ignore = "tests/run full-size"]
    fn every_slot_has_a_temporary_key() {
        let slots = (0..400_000).map(|number| slot_of(format!("{DRAFT_PREFIX}{number}}}").as_bytes()));
        assert_eq!(BTreeSet::from_iter(slots).len(), usize::from(SLOTS));
        for key in [&b""[..], b"queue", b"{tag}x", b"a}{"] {
            assert_eq!(slot_of(&temporary_key(key, 7)), slot_of(key));
        }
    }
}
