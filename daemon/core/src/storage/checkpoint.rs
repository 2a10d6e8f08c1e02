//! Checkpoint files: a header with the state's position and digest, then the state in pieces.

use haystack_wire::message::SnapshotId;
use haystack_wire::message::view::ViewStart;
use haystack_wire::storage::CheckpointFrame;

use super::disk::{Disk, Error};
use super::envelope::{self, Magic};
use crate::group::{Collected, Machine, Shape};
use crate::store::{FrozenId, Limits};

pub(super) const MAGIC: &Magic = b"haystack-ckpt-1\n";

/// Reads a checkpoint, and verifies its digest.
///
/// # Errors
/// If the file is unreadable, damaged or of a newer release.
pub fn read_checkpoint(
    disk: &mut dyn Disk,
    path: &str,
    limits: Limits,
) -> Result<(SnapshotId, Machine), Error> {
    let (size, mut offset) = (disk.size(path).map_err(Error::reading(path))?, 0);
    let CheckpointFrame::Header { view: ViewStart { group, slots, .. }, snapshot } =
        envelope::read(disk, path, MAGIC, &mut offset)?
    else {
        return Err(Error::damaged(path, "it has no header"));
    };
    let mut state = Collected::new(
        &Shape { group, slots, limits },
        FrozenId { index: snapshot.index, digest: snapshot.digest },
    );
    while offset < size {
        match envelope::read(disk, path, MAGIC, &mut offset)? {
            CheckpointFrame::Piece { part, more, bytes } if state.push(&part, &bytes, more).is_ok() => {}
            _ => return Err(Error::damaged(path, format_args!("invalid piece before byte {offset}"))),
        }
    }
    let machine =
        state.finish().map_err(|_| Error::damaged(path, "it is truncated, or does not match its digest"))?;
    Ok((snapshot, machine))
}
