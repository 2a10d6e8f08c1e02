//! The records and the staged parts of large commits (docs/internals/partitions.md#large-commits).
//!
//! | Row of [`Table::Parts`] | Key | Value |
//! |---|---|---|
//! | Record | 0, commit ID | [`CommitRecord`] |
//! | Part | 1, commit ID, number, slot | [`Part`] |
//! | Prefix of a value | 2, commit ID, slot | The fragments that earlier slices have joined |
//!
//! An ID ends with its primary slot, so each row follows its slot in a split. A part's row is written once, and its
//! version therefore tells when the part was staged.
//!
//! # The protocol
//!
//! The *primary partition* owns the commit's highest slot. `wire/src/message/large.rs` defines the messages.
//!
//! ```text
//!  client                      primary                              every partition with keys
//!    | Open -------------------> record: open
//!    | Stage, Stage, ... ----------------------------------------->  test and lock keys, store parts
//!    | Decide -----------------> record: committed
//!    |                             | Slice, Slice, ... ----------->  apply parts, unlock their keys
//!    | <------------- Executed   Forget
//! ```
//!
//! The client cuts the changes into *pieces*, and groups the pieces of a slot into *parts*. A piece tests a key, changes
//! it, carries a fragment of a long value, or cuts or moves rows. Once the commit is decided, each *slice* applies as
//! many parts as a work budget allows. The locks are those of ordinary transactions. Both locks and parts follow their
//! keys through splits and snapshots.
//!
//! # Safety
//!
//! | Rule | Reason |
//! |---|---|
//! | A key is tested by the entry that locks it, and stays locked until its last piece is applied. Only a stream's hidden rows may be freed later | All conditions hold at the decision, and no reader sees a partly applied commit |
//! | Only an open commit can be decided | The parts of an aborted one may have been discarded |
//! | The decision names a log index for each partition, and parts that were staged later are discarded | A delayed copy of a `Stage` must not be applied again |
//! | The primary keeps a committed record until no slot's owner has parts left | Parts without a record count as aborted |
//! | A backup waits while a primary has a committed record, and delays new decisions meanwhile | A backup ignores parts, which is right only for undecided ones |
//! | A commit with unlocked keys or scopes is aborted if a backup may have frozen the primary while it was open | The backup may have a later write of such a key, and would lack the commit that precedes that write |
//! | A partition does not split while it has a staged move | The rows would end up in another partition |
//!
//! # Progress
//!
//! The primary's leader sends the slices (`daemon/core/src/group/large.rs`). It also aborts a commit that its client has
//! not renewed for 5 s. A partition reports old parts to their primary, which has them discarded if it has no record of
//! the commit. The primary can therefore forget an aborted commit whose partition does not answer.

use std::collections::BTreeMap;

use bytes::Bytes;
use haystack_wire::codec::{Decode as _, Reader, decode_whole, encode_whole};
use haystack_wire::ids::{GroupId, LogIndex, SessionId, Slot, Version};
use haystack_wire::message::data::TransactionId;
use haystack_wire::message::large::{CommitRecord, FIRST_PLAIN_PART, LARGE_SEQ, Part, Phase};
use haystack_wire::slot::slot_of;

use crate::layout::{Collection, holder, is_large};
use crate::rows::Rows;
use crate::tables::Table;
use crate::tree::{Record, Stored};

const RECORD: u8 = 0;
const PART: u8 = 1;
const JOINED: u8 = 2;
/// The bytes of a row's key up to the end of the ID.
const PREFIX_BYTES: usize = 15;

/// Sorts like the ID.
fn prefix(kind: u8, TransactionId { session, primary, .. }: TransactionId) -> Vec<u8> {
    [&[kind][..], &session.group.0.to_be_bytes(), &session.index.0.to_be_bytes(), &primary.0.to_be_bytes()]
        .concat()
}

fn id_of(row: &Record<'_>) -> Option<TransactionId> {
    let (group, rest) = row.key.get(1..)?.split_first_chunk()?;
    let (index, rest) = rest.split_first_chunk()?;
    let session =
        SessionId { group: GroupId(u32::from_be_bytes(*group)), index: LogIndex(u64::from_be_bytes(*index)) };
    Some(TransactionId { session, seq: LARGE_SEQ, primary: Slot(u16::from_be_bytes(*rest.first_chunk()?)) })
}

fn phase_of(row: &Stored<'_>) -> Option<Phase> {
    Phase::decode(&mut Reader::new(row.value)).ok()
}

/// The key of a part's row.
pub(super) fn part_key(id: TransactionId, part: &Part) -> Vec<u8> {
    let slot = part.pieces.first().map_or(id.primary, |piece| slot_of(&piece.key));
    [&prefix(PART, id)[..], &part.number.to_be_bytes(), &slot.0.to_be_bytes()].concat()
}

/// Stores or removes a commit's record.
pub(super) fn set_record(rows: &mut Rows, id: TransactionId, record: Option<&CommitRecord>) {
    rows.set_row(Table::Parts, &prefix(RECORD, id), record.map(encode_whole).as_deref());
}

/// Keeps the fragments that are joined so far, for the next slice. They must exceed [`COPIED_MAX`](super::tree::COPIED_MAX).
pub(super) fn keep_joined(rows: &mut Rows, id: TransactionId, slot: Slot, joined: Vec<u8>) {
    rows.set(
        Some(Table::Parts),
        &[&prefix(JOINED, id)[..], &slot.0.to_be_bytes()].concat(),
        Some(&joined.into()),
    );
}

/// Removes what [`keep_joined`] has kept. This copies nothing, unless a frozen state shares the buffer.
pub(super) fn take_joined(rows: &mut Rows, id: TransactionId) -> Vec<u8> {
    let Some(row) = rows.table(Table::Parts).range(&prefix(JOINED, id), None).next() else {
        return Vec::new();
    };
    let row_key = row.share_key();
    let joined = row.share();
    rows.set_row(Table::Parts, &row_key, None);
    joined.into()
}

/// A stored part.
pub(super) struct Staged {
    pub(super) row_key: Vec<u8>,
    /// The entry that staged it.
    pub(super) index: LogIndex,
    /// Its encoded length.
    pub(super) bytes: usize,
    pub(super) part: Part,
}

impl Staged {
    fn of(row: Record<'_>) -> Self {
        let part = decode_whole(&row.share(), "part").unwrap_or(Part { number: 0, pieces: Vec::new() });
        Self { row_key: row.key.to_vec(), index: row.version.index, bytes: row.value.len(), part }
    }
}

/// Reads the records and the parts.
#[derive(Clone, Copy, Debug)]
pub struct LargeCommits<'a>(pub(super) &'a Rows);

impl<'a> LargeCommits<'a> {
    /// How many records and parts there are.
    #[inline]
    pub fn len(self) -> u64 {
        self.0.table(Table::Parts).len()
    }

    /// Whether there are neither records nor parts.
    #[inline]
    pub fn is_empty(self) -> bool {
        self.len() == 0
    }

    fn records(self) -> impl Iterator<Item = Record<'a>> {
        self.0.table(Table::Parts).range(&[RECORD], None)
    }

    /// The commits whose primary this partition is, and whether each is still open.
    pub fn recorded(self) -> impl Iterator<Item = (TransactionId, bool)> {
        self.records().filter_map(|row| Some((id_of(&row)?, phase_of(&row)? == Phase::Open)))
    }

    /// The record of a commit whose primary this partition is.
    pub fn record(self, id: TransactionId) -> Option<CommitRecord> {
        decode_whole(&self.0.row(Table::Parts, &prefix(RECORD, id))?.share(), "commit record").ok()
    }

    /// The entry that decided the commit under this sequence number, while the commit may still have parts.
    pub fn decided_at(self, id: TransactionId, session: SessionId, seq: u64) -> Option<Version> {
        let row = self.0.row(Table::Parts, &prefix(RECORD, id))?;
        (phase_of(&row)? == Phase::Committed { session, seq }).then_some(row.version)
    }

    /// The commits that this partition has decided, and that may be only partly applied.
    pub(super) fn committed(self) -> impl Iterator<Item = TransactionId> {
        self.records()
            .filter(|row| matches!(phase_of(row), Some(Phase::Committed { .. })))
            .filter_map(|row| id_of(&row))
    }

    /// Whether a commit that this partition has decided may be only partly applied.
    pub fn has_committed(self) -> bool {
        self.committed().next().is_some()
    }

    /// The large commit that has locked the key.
    pub fn holder_of(self, key: &[u8]) -> Option<TransactionId> {
        holder(&self.0.row(Table::Locks, key)?).filter(|id| id.seq == LARGE_SEQ)
    }

    /// The keys that large commits have locked, and without a holder those that have hidden rows. This visits all locks
    /// and heads, so only tests use it.
    pub fn locks(self) -> BTreeMap<Bytes, Option<TransactionId>> {
        let heads = self.0.table(Table::Heads).iter(None).take_while(|_| !self.is_empty());
        let hiding =
            heads.filter(|row| Collection::decode(&row.key, row.value).is_some_and(|it| it.hidden.is_some()));
        let locks = self.0.table(Table::Locks).iter(None).filter(|row| is_large(row.value));
        locks
            .map(|row| (row.share_key(), holder(&row)))
            .chain(hiding.map(|row| (row.share_key(), None)))
            .collect()
    }

    /// Whether this sequence number has decided a commit that has yet to write the key. Its cached reply then lacks the
    /// key's version.
    pub(super) fn is_applying(self, key: &[u8], session: SessionId, seq: u64) -> bool {
        self.holder_of(key).is_some_and(|id| self.decided_at(id, session, seq).is_some())
    }

    /// The first part of each commit. Takes one lookup per commit, however many parts it has.
    fn first_parts(self) -> impl Iterator<Item = Record<'a>> {
        let table = self.0.table(Table::Parts);
        core::iter::successors(table.iter_from(&[PART]).next(), move |row| {
            table.iter(Some(&[row.key.get(..PREFIX_BYTES)?, &[u8::MAX; 6]].concat())).next()
        })
        .take_while(|row| row.key.starts_with(&[PART]))
    }

    /// The commits with parts in this partition, in order.
    pub fn staged(self) -> impl Iterator<Item = TransactionId> {
        self.first_parts().filter_map(|row| id_of(&row))
    }

    /// Whether a part may move rows between slots.
    pub fn has_move(self) -> bool {
        let plain = FIRST_PLAIN_PART.to_be_bytes();
        self.first_parts().any(|row| row.key.get(PREFIX_BYTES..).is_some_and(|number| number < &plain[..]))
    }

    fn first_row(self, id: TransactionId) -> Option<Record<'a>> {
        self.0.table(Table::Parts).range(&prefix(PART, id), None).next()
    }

    /// Whether the transaction is a large commit with parts here. Only its slices may then release its locks.
    #[inline]
    pub(super) fn has_parts(self, id: TransactionId) -> bool {
        id.seq == LARGE_SEQ && self.first_row(id).is_some()
    }

    /// The commit's part with the lowest number.
    pub(super) fn next_part(self, id: TransactionId) -> Option<Staged> {
        self.first_row(id).map(Staged::of)
    }

    /// The commit's part after that one.
    pub(super) fn second_part(self, id: TransactionId) -> Option<Staged> {
        self.0.table(Table::Parts).range(&prefix(PART, id), None).nth(1).map(Staged::of)
    }
}
