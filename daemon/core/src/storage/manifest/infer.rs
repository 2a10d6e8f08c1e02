//! Infers a lost manifest from the segments, whose sectors name their extent and their batch.
//!
//! The result is only fit for salvaging data, because the newest segment file may be missing without any sign of it.

use haystack_wire::ids::NodeId;
use haystack_wire::storage::{Extent, Manifest};

use super::SEGMENT_MAX;
use crate::storage::disk::{Disk, Error, if_intact};
use crate::storage::layout;
use crate::storage::scan::{find_extents, read_segment};

/// Builds a manifest for the unbroken sequence of batches that ends with the newest one. The node's ID is unknown, and
/// left zero.
pub(in crate::storage) fn infer(disk: &mut dyn Disk, dir: &str) -> Result<Option<Manifest>, Error> {
    let mut found = Vec::new();
    let mut bytes = Vec::new();
    let mut segment_bytes = 0;
    let names = disk.list(dir).map_err(Error::reading(dir))?;
    for file in names.iter().filter_map(|name| layout::segment_number(name)) {
        // The segment size was in the lost manifest, so read each file to its end.
        if_intact(read_segment(disk, &layout::segment(dir, file), SEGMENT_MAX, &mut bytes))?;
        segment_bytes = segment_bytes.max(bytes.len() as u64);
        found.extend(find_extents(&bytes, file));
    }
    // Select extents from the newest backwards, to skip the stale batches in recycled segments. Extents may overlap,
    // because each start of the node writes the last batch again.
    found.sort_by_key(|(extent, end)| (*end, extent.first_batch));
    let mut extents: Vec<Extent> = Vec::new();
    for (extent, end) in found.into_iter().rev() {
        if extents.last().is_none_or(|next| extent.first_batch < next.first_batch && next.first_batch <= end)
        {
            extents.push(extent);
        }
    }
    extents.reverse();
    let node = NodeId([0; 16]);
    let boots = Vec::new();
    Ok((!extents.is_empty()).then_some(Manifest {
        node,
        inode: 0,
        lineage: 0,
        revoked: None,
        boots,
        segment_bytes,
        extents,
    }))
}
