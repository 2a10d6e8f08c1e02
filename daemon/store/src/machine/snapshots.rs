//! Freezes the state for snapshots and checkpoints. Unlike a snapshot, a checkpoint is read once in order, and is not
//! discarded when its overlay exceeds the limit.

use bytes::Bytes;
use haystack_wire::codec::{Encode as _, put_varint};
use haystack_wire::ids::LogIndex;
use haystack_wire::message::snapshot::Part;

use super::Store;
use crate::frozen::{
    Chunk, ENCODED_OVERHEAD, FORMAT, FORMAT_COLLECTIONS, FORMAT_FLUSHES, FORMAT_LARGE, FORMAT_TABLES, Frozen,
    FrozenId, HAS_FIELD_SCHEDULE, HAS_LEASES, HAS_ORIGIN,
};
use crate::limits::RECORD_OVERHEAD;
use crate::tables::Table;

impl Store {
    /// Freezes the current state as the snapshot at `index`. All entries below `index` must be applied. If a snapshot
    /// is already frozen, returns its ID instead, whatever its index: call [`Self::thaw`] first to get a newer one.
    /// Takes as long as [`Self::digest`].
    ///
    /// # Panics
    /// If an entry at or after `index` was applied.
    pub fn freeze(&mut self, index: LogIndex) -> FrozenId {
        if let Some(frozen) = &self.keys.rows.overlays.snapshot {
            return frozen.id;
        }
        let mut frozen = self.capture(index);
        frozen.record_bytes = self.keys.record_bytes();
        self.keys.rows.stats.frozen += 1;
        self.keys.rows.overlays.snapshot.insert(frozen).id
    }

    /// The snapshot that is frozen.
    pub fn frozen(&self) -> Option<FrozenId> {
        self.keys.rows.overlays.snapshot.as_ref().map(|frozen| frozen.id)
    }

    /// The approximate size of the current state's encoding.
    pub fn snapshot_bytes(&self) -> u64 {
        let rows: u64 = self.keys.rows.trees.iter().map(|tree| tree.size().records).sum();
        self.unpacked_bytes().saturating_sub(rows * (RECORD_OVERHEAD - ENCODED_OVERHEAD))
    }

    /// Releases the frozen snapshot, if any.
    pub fn thaw(&mut self) {
        self.keys.rows.overlays.discard_snapshot();
    }

    /// Drops the snapshot if its overlay exceeds the limit.
    pub(super) fn end_overrun(&mut self) {
        if self.is_overrun(self.overlays().snapshot.as_deref()) {
            self.keys.rows.overlays.discard_snapshot();
            self.keys.rows.stats.overrun += 1;
        }
    }

    /// The beginning of a part of the frozen snapshot `id`, about `limit` bytes (at most [`CHUNK_LIMIT`](crate::CHUNK_LIMIT)).
    pub fn chunk(&self, id: FrozenId, part: &Part, limit: usize) -> Chunk {
        let Some(frozen) = self.keys.rows.overlays.snapshot.as_deref().filter(|frozen| frozen.id == id)
        else {
            return Chunk::Gone;
        };
        let (bytes, rest) = frozen.read(&self.keys.rows.trees, &self.sessions, part, limit);
        Chunk::Bytes { bytes, rest }
    }

    /// Freezes the state, in which everything below `index` is applied.
    pub fn begin_checkpoint(&mut self, index: LogIndex) {
        self.keys.rows.overlays.checkpoint = Some(self.capture(index));
    }

    /// Returns about `limit` bytes from the start of `part`, and the part to read next. Start with [`Part::Contents`].
    /// Returns `None` if a split has ended the checkpoint. A piece can be read only once, because reading frees the old
    /// records that it covers.
    pub fn checkpoint_piece(&mut self, part: &Part, limit: usize) -> Option<(Bytes, Option<Part>)> {
        let frozen = self.keys.rows.overlays.checkpoint.as_deref()?;
        let read = |following: Option<Part>| {
            let (bytes, rest) = frozen.read(&self.keys.rows.trees, &self.sessions, part, limit);
            (bytes, rest.or(following))
        };
        let (bytes, next) = match part {
            // The header lists no dividing keys, so all records form a single part.
            Part::Contents => (frozen.header.clone().into(), Some(Part::Sessions { after: None, skip: 0 })),
            Part::Sessions { .. } => read(Some(Part::Records { from: Bytes::new(), until: None })),
            Part::Records { .. } | Part::Long { table: None, .. } => read(frozen.whole_table(0)),
            Part::Table { table, .. } | Part::Range { table, .. } | Part::Long { table: Some(table), .. } => {
                read(frozen.whole_table(table + 1))
            }
        };
        if let (Some(frozen), Some(next)) = (&mut self.keys.rows.overlays.checkpoint, &next) {
            frozen.advance_to(next);
        }
        Some((bytes, next))
    }

    /// Releases the frozen state.
    pub fn end_checkpoint(&mut self) {
        self.keys.rows.overlays.discard_checkpoint();
    }

    /// Whether so much has changed during the checkpoint that writes must wait for it.
    pub fn is_checkpoint_overrun(&self) -> bool {
        self.is_overrun(self.overlays().checkpoint.as_deref())
    }

    fn is_overrun(&self, frozen: Option<&Frozen>) -> bool {
        frozen.is_some_and(|frozen| frozen.limited_bytes() > self.limits().overlay)
    }

    /// The lowest format that can hold the state, so that older releases can read it if they could have produced it.
    fn format(&self) -> u8 {
        let rows = &self.keys.rows;
        if self.keys.is_flushing() {
            FORMAT_FLUSHES
        } else if Table::LEVEL_5.iter().any(|table| rows.table(*table).len() > 0)
            || self.fields().is_any_scheduled()
            || self.leases().exist()
        {
            FORMAT_LARGE
        } else if self.keys.has_collections() || rows.table(Table::Feeds).len() > 0 {
            FORMAT_COLLECTIONS
        } else if rows.clock != 0 {
            FORMAT_TABLES
        } else {
            FORMAT
        }
    }

    fn capture(&mut self, index: LogIndex) -> Box<Frozen> {
        assert!(index >= self.applied(), "the state is at {}, not at {index}", self.applied());
        // Advance the applied index, so that no later change can have a position inside the snapshot.
        self.keys.rows.applied = index;
        let rows = &self.keys.rows;
        let format = self.format();
        let mut tables = 0;
        let mut put_counts = |header: &mut Vec<u8>, added: &[Table]| {
            added.iter().for_each(|table| put_varint(header, rows.table(*table).len()));
            tables += added.len();
        };
        let origin = if rows.origin.is_used() { HAS_ORIGIN } else { 0 };
        let leases = if self.leases().exist() { HAS_LEASES } else { 0 };
        // Tables are numbered by their position, so a later one needs all earlier ones.
        let field_schedule =
            if self.fields().is_any_scheduled() || leases != 0 { HAS_FIELD_SCHEDULE } else { 0 };
        let mut header = vec![format | origin | field_schedule | leases];
        rows.group.encode(&mut header);
        rows.first.encode(&mut header);
        rows.last.encode(&mut header);
        put_varint(&mut header, self.sessions());
        put_varint(&mut header, rows.records().len());
        if format >= FORMAT_TABLES {
            put_varint(&mut header, rows.clock);
            rows.origin.encode(&mut header);
            put_counts(&mut header, &Table::TIMED);
            self.keys.recorder.subscriptions.encode(&mut header);
        }
        if format >= FORMAT_COLLECTIONS {
            put_varint(&mut header, self.keys.editor.next_number);
            put_counts(&mut header, &Table::LEVEL_4);
        }
        if format >= FORMAT_LARGE {
            put_counts(&mut header, &Table::LEVEL_5);
        }
        if field_schedule != 0 {
            put_counts(&mut header, &[Table::FieldSchedule]);
        }
        if leases != 0 {
            put_counts(&mut header, &[Table::Leases]);
        }
        rows.tombstones.encode(&mut header);
        Frozen::new(FrozenId { index, digest: self.digest() }, rows.group, header, tables)
    }
}
