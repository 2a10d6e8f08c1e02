//! The frozen state of a checkpoint. Unlike a snapshot, it is read once in order, and is not discarded when its overlay
//! exceeds the limit.

use bytes::Bytes;
use haystack_wire::ids::LogIndex;
use haystack_wire::message::snapshot::Part;

use super::Store;

impl Store {
    /// Freezes the state, in which everything below `index` is applied.
    pub fn begin_checkpoint(&mut self, index: LogIndex) {
        self.overlays.checkpoint = Some(self.capture(index));
    }

    /// Returns about `limit` bytes from the start of `part`, and the part to read next. Start with [`Part::Contents`].
    /// Returns `None` if a split has ended the checkpoint. A piece can be read only once, because reading frees the old
    /// records that it covers.
    pub fn checkpoint_piece(&mut self, part: &Part, limit: usize) -> Option<(Bytes, Option<Part>)> {
        let frozen = self.overlays.checkpoint.as_deref()?;
        let (bytes, next) = match part {
            // The header lists no dividing keys, so all records form a single part.
            Part::Contents => (frozen.header.clone().into(), Some(Part::Sessions { after: None, skip: 0 })),
            Part::Sessions { .. } => {
                let (bytes, rest) = self.read_frozen(frozen, part, limit);
                (bytes, rest.or(Some(Part::Records { from: Bytes::new(), until: None })))
            }
            Part::Records { .. } | Part::Table { .. } | Part::Range { .. } => {
                let (bytes, rest) = self.read_frozen(frozen, part, limit);
                let table = if let Part::Table { table, .. } | Part::Range { table, .. } = part {
                    table + 1
                } else {
                    0
                };
                (bytes, rest.or(frozen.whole_table(table)))
            }
        };
        if let (Some(frozen), Some(next)) = (&mut self.overlays.checkpoint, &next) {
            frozen.advance_to(next);
        }
        Some((bytes, next))
    }

    /// Releases the frozen state.
    pub fn end_checkpoint(&mut self) {
        self.overlays.discard_checkpoint();
    }

    /// Whether so much has changed during the checkpoint that writes must wait for it.
    pub fn is_checkpoint_overrun(&self) -> bool {
        self.overlays.checkpoint.as_ref().is_some_and(|frozen| frozen.limited_bytes() > self.limits.overlay)
    }

    /// Bytes of old data retained for the checkpoint.
    pub fn checkpoint_overlay_bytes(&self) -> u64 {
        self.overlays.checkpoint.as_ref().map_or(0, |frozen| frozen.bytes())
    }
}
