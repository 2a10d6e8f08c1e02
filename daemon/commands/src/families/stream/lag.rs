//! How many entries a group has read, and how many it has left. Redis keeps these as counters, which deletions can make
//! unknown, and clients expect its results.

use haystack_wire::layout::stream::groups::Group;
use haystack_wire::layout::stream::{COUNT_MAX, Id, Metadata};

use super::{ids, rank};
use crate::buffer::Collection;
use crate::protocol::Reply;

/// What a stream knows about the entries that it has lost.
pub(super) struct Counters {
    metadata: Metadata,
    len: u64,
    /// Whether `XDEL` may have removed an entry that came after the first one.
    has_holes: bool,
}

impl Counters {
    pub(super) fn read(stream: &mut Collection<'_>) -> Result<Self, Reply> {
        let metadata = Metadata::decode(stream.metadata());
        let deleted = metadata.max_deleted_id;
        let has_holes = deleted != Id::default() && rank(stream, ids::next(deleted), 0)? > 0;
        Ok(Self { metadata, len: stream.len(), has_holes })
    }

    fn has_hole_from(&self, id: Id) -> bool {
        self.has_holes && id <= self.metadata.max_deleted_id
    }

    /// The number of entries ever added up to `id`, if it follows from the counters. The stream has `kept` of those.
    fn added_until(&self, id: Id, kept: u64) -> Option<u64> {
        let Metadata { last_id, entries_added, .. } = self.metadata;
        if entries_added == 0 || id == last_id || id < last_id && self.len == 0 {
            return Some(entries_added);
        }
        (id < last_id && !self.has_holes && kept <= 1).then(|| entries_added.saturating_sub(self.len) + kept)
    }

    /// Moves a group past the entry that has this ID and rank.
    pub(super) fn advance(&self, group: &mut Group, id: Id, rank: u64) {
        group.entries_read = match group.entries_read {
            // Before the first entry, a trim may have removed others that the group has not read.
            Some(read) if rank > 0 && !self.has_hole_from(group.last_id) => {
                Some(read.saturating_add(1).min(COUNT_MAX))
            }
            read if self.metadata.entries_added == 0 => read,
            _ => self.added_until(id, rank + 1),
        };
        group.last_id = id;
    }

    /// The number of entries that a group has yet to read, or nil.
    pub(super) fn lag(&self, stream: &mut Collection<'_>, group: &Group) -> Result<Reply, Reply> {
        let id = group.last_id;
        let added = self.metadata.entries_added;
        let below = rank(stream, Some(id), 0);
        let kept = rank(stream, ids::next(id), 0)?;
        let below = below?;
        let read = match group.entries_read {
            _ if added == 0 => return Ok(Reply::Integer(0)),
            _ if kept == 0 && !self.has_holes => return Ok(Reply::count(self.len)),
            Some(read) if !self.has_hole_from(id) => Some(read),
            // An ID after the first entry has no known position.
            _ => self.added_until(id, kept + below),
        };
        Ok(read.map_or(Reply::Nil, |read| Reply::Integer(added.wrapping_sub(read).cast_signed())))
    }
}
