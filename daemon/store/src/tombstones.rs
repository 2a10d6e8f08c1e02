//! Range tombstones, which hide the records that flushes have deleted until those are freed (`keyspace/flush.rs`).
//!
//! They are replicated state. A snapshot has their number, and then the fields of each in the order of their declaration.
//! Unless the number has the bit [`SPARING`], it omits the spared keys.

use std::sync::Arc;

use bytes::Bytes;
use haystack_wire::codec::{Decode as _, DecodeError, Encode as _, Reader, put_bytes, put_varint};
use haystack_wire::ids::{LogIndex, Version};
use haystack_wire::message::caches::Scope;
use haystack_wire::message::client::KEY_LIMIT;
use haystack_wire::message::flush::is_in_scope;

use crate::named_locks::key_bytes;
use crate::scopes;
use crate::tables::{Table, Trees};

/// The most tombstones of a partition. A read may be compared with all of them.
const TOMBSTONES_MAX: usize = 256;
/// The most [memory](key_bytes) of the keys that a partition's tombstones spare, which is enough for 10,000 locks. A snapshot
/// has them in its table of contents.
pub(super) const SPARED_BYTES_MAX: u64 = 1 << 20;
/// Marks the number of tombstones if any spares keys. Such a tombstone needs feature level 9.
const SPARING: usize = 1 << 9;

/// Hides the records of a scope that were written below a log index. Indexes continue across splits.
#[derive(Clone, Debug)]
pub(super) struct Tombstone {
    pub(super) scope: Scope,
    pub(super) below: LogIndex,
    /// No hidden record has a lower key.
    pub(super) from: Bytes,
    /// The number of hidden records, which is positive.
    pub(super) keys: u64,
    /// How many of them have a deadline.
    pub(super) expiring: u64,
    /// The named locks that the flush has found, in key order. They stay visible with their versions, and so with their
    /// fencing tokens. A key may stay listed after its lock has ended, since a later record is not hidden anyway.
    spared: Arc<[Bytes]>,
}

impl Tombstone {
    /// Hides all that a scope holds now, except some of its records. `None` if it holds nothing else.
    pub(super) fn new(trees: &Trees, scope: &Scope, below: LogIndex, spared: Arc<[Bytes]>) -> Option<Self> {
        let keys =
            Some(scopes::count(trees.records(), scope) - spared.len() as u64).filter(|keys| *keys > 0)?;
        let deadlines = trees.table(Table::Deadlines);
        let spared_deadlines = spared.iter().filter(|key| deadlines.get(key).is_some()).count() as u64;
        let expiring = scopes::count(deadlines, scope) - spared_deadlines;
        Some(Self { scope: scope.clone(), below, from: Bytes::new(), keys, expiring, spared })
    }

    pub(super) fn hides(&self, key: &[u8], version: Version) -> bool {
        version.index < self.below
            && is_in_scope(&self.scope, key)
            && self.spared.binary_search_by(|spared| spared[..].cmp(key)).is_err()
    }

    fn includes(&self, other: &Self) -> bool {
        self.scope.database == other.scope.database && other.scope.prefix.starts_with(&self.scope.prefix)
    }
}

/// Tombstones with disjoint scopes, oldest first.
#[derive(Clone, Debug, Default)]
pub(super) struct Tombstones(Vec<Tombstone>);

impl Tombstones {
    #[inline]
    pub(super) const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Tombstone> {
        self.0.iter()
    }

    /// The number of hidden records.
    pub(super) fn keys(&self) -> u64 {
        self.iter().map(|it| it.keys).sum()
    }

    /// Whether a flush has deleted this version of a key's record, deadline or head. A hidden key is freed before it
    /// is written again, so those three agree.
    #[inline]
    pub(super) fn hide(&self, key: &[u8], version: Version) -> bool {
        self.iter().any(|it| it.hides(key, version))
    }

    /// Adds a tombstone in place of those that it includes. Returns `None` if there are too many of them or of their spared
    /// keys, or if a wider one includes it: only a walk could tell how many of that one's records it takes over.
    pub(super) fn with(mut self, new: Tombstone) -> Option<Self> {
        self.0.retain(|old| !new.includes(old));
        if self.0.len() == TOMBSTONES_MAX || self.iter().any(|old| old.includes(&new)) {
            return None;
        }
        self.0.push(new);
        let spared_bytes: u64 = self.iter().flat_map(|it| &*it.spared).map(|key| key_bytes(key)).sum();
        (spared_bytes <= SPARED_BYTES_MAX).then_some(self)
    }

    /// Notes that a hidden record has been freed. Its tombstone ends with the last one.
    pub(super) fn note_freed(&mut self, key: &[u8], had_deadline: bool) {
        let Some(at) = self.iter().position(|it| is_in_scope(&it.scope, key)) else { return };
        let tombstone = &mut self.0[at];
        tombstone.keys -= 1;
        tombstone.expiring -= u64::from(had_deadline);
        if tombstone.keys == 0 {
            self.0.remove(at);
        }
    }

    /// Moves the start of the oldest tombstone. The caller frees the hidden records before it.
    pub(super) fn advance(&mut self, from: &[u8]) {
        if let Some(oldest) = self.0.first_mut() {
            oldest.from = Bytes::copy_from_slice(from);
        }
    }

    /// The tombstones for the trees that a split has taken away. This walks their scopes, so a leader splits a large
    /// partition only while it has none.
    pub(super) fn divide(&mut self, taken: &Trees) -> Self {
        let mut half = Vec::new();
        for own in &mut self.0 {
            let [keys, expiring] = [taken.records(), taken.table(Table::Deadlines)].map(|rows| {
                scopes::walk(rows, &own.scope, &own.from)
                    .filter(|row| own.hides(&row.key, row.version))
                    .count() as u64
            });
            own.keys -= keys;
            own.expiring -= expiring;
            half.extend((keys > 0).then(|| Tombstone { keys, expiring, ..own.clone() }));
        }
        self.0.retain(|own| own.keys > 0);
        Self(half)
    }

    /// Appends nothing if there are none, so that the state's encoding and digest are those of earlier releases.
    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        let is_sparing = self.iter().any(|it| !it.spared.is_empty());
        if !self.is_empty() {
            put_varint(out, (self.0.len() | if is_sparing { SPARING } else { 0 }) as u64);
        }
        for Tombstone { scope, below, from, keys, expiring, spared } in &self.0 {
            scope.encode(out);
            below.encode(out);
            put_bytes(out, from);
            put_varint(out, *keys);
            put_varint(out, *expiring);
            if is_sparing {
                put_varint(out, spared.len() as u64);
                spared.iter().for_each(|key| put_bytes(out, key));
            }
        }
    }

    pub(super) fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let marked = reader.size(SPARING | TOMBSTONES_MAX, "tombstones")?;
        let count = Some(marked & !SPARING).filter(|count| *count <= TOMBSTONES_MAX);
        let all = (0..count.ok_or(DecodeError::Invalid("tombstones"))?).map(|_| {
            Ok(Tombstone {
                scope: Scope::decode(reader)?,
                below: LogIndex::decode(reader)?,
                from: reader.bytes(KEY_LIMIT, "Tombstone.from")?,
                keys: reader.varint("Tombstone.keys")?,
                expiring: reader.varint("Tombstone.expiring")?,
                spared: if marked & SPARING == 0 { Arc::default() } else { decode_spared(reader)? },
            })
        });
        all.collect::<Result<_, _>>().map(Self)
    }
}

fn decode_spared(reader: &mut Reader<'_>) -> Result<Arc<[Bytes]>, DecodeError> {
    let count = reader.size((SPARED_BYTES_MAX / key_bytes(&[])) as usize, "Tombstone.spared")?;
    (0..count).map(|_| reader.bytes(KEY_LIMIT, "Tombstone.spared")).collect()
}
