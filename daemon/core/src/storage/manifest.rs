//! The manifest file.

mod infer;

use std::time::Duration;

use haystack_wire::message::maintenance::SyncMark;
use haystack_wire::storage::{BOOTS_MAX, Extent, Manifest};

use super::disk::{Disk, Error, replace};
use super::envelope::{self, Magic};
use super::layout;
use super::sector::PAGE;
pub(super) use infer::infer;

const MAGIC: &Magic = b"haystack-mani-1\n";
/// The maximum segment size, since recovery reads a whole segment into memory.
const SEGMENT_MAX: u64 = 256 << 20;
/// Stands for the inode number of a directory whose original was found running. It matches no directory.
pub(super) const INODE_DUPLICATE: u64 = 0;
/// Likewise, for a directory that peers have shown to be outdated.
pub(super) const INODE_OUTDATED: u64 = u64::MAX;

pub(super) fn read(disk: &mut dyn Disk, dir: &str) -> Result<Manifest, Error> {
    let path = layout::manifest(dir);
    let manifest: Manifest = envelope::read(disk, &path, MAGIC, &mut 0)?;
    let size = manifest.segment_bytes;
    let is_inside = |extent: &Extent| extent.offset <= size && extent.offset.is_multiple_of(PAGE);
    let is_valid = (PAGE..=SEGMENT_MAX).contains(&size)
        && size.is_multiple_of(PAGE)
        && manifest.node.is_durable()
        && !manifest.extents.is_empty()
        && manifest.extents.iter().all(is_inside)
        && manifest.extents.is_sorted_by_key(|extent| extent.first_batch);
    if is_valid { Ok(manifest) } else { Err(Error::damaged(&path, "it does not describe a log")) }
}

/// Replaces the manifest atomically. The caller must sync the directory.
pub(super) fn write(disk: &mut dyn Disk, dir: &str, manifest: &Manifest) -> Result<(), Error> {
    let mut bytes = Vec::new();
    envelope::put(MAGIC, manifest, &mut bytes);
    replace(disk, &layout::manifest(dir), &bytes)
}

pub(super) fn add_boot(manifest: &mut Manifest, boot: SyncMark) {
    manifest.boots.push(boot);
    manifest.boots.drain(..manifest.boots.len().saturating_sub(BOOTS_MAX));
}

/// The time from the boot that began the log's oldest extent to the latest boot. `None` if the former is forgotten.
///
/// Boot numbers follow the wall clock in milliseconds. A wrong clock only makes the files be rewritten earlier or later.
pub(super) fn log_age(manifest: &Manifest) -> Option<Duration> {
    let Manifest { boots, extents, .. } = manifest;
    let first_batch = extents.first()?.first_batch;
    // An extent that begins exactly where a boot did may have been begun by the boot before.
    let began = boots.iter().rfind(|boot| boot.batches < first_batch);
    let began = began.or(boots.first().filter(|_| boots.len() < BOOTS_MAX))?;
    Some(Duration::from_millis(boots.last()?.boot.0.saturating_sub(began.boot.0)))
}

/// Whether the directory holds everything that its node had synced at `mark`, as far as the manifest can tell.
pub(super) fn covers(manifest: &Manifest, mark: SyncMark) -> bool {
    match manifest.boots.iter().position(|own| own.boot == mark.boot) {
        Some(at) => manifest.boots.get(at + 1).is_none_or(|next| next.batches >= mark.batches),
        None => manifest.boots.len() == BOOTS_MAX && mark.boot < manifest.boots[0].boot,
    }
}
