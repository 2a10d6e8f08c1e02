//! Records an operator's decisions (claim, discard, fork) in a stopped node's state directory. The next start acts on
//! them.

use haystack_wire::ids::{ClusterId, GroupId};
use haystack_wire::storage::{Manifest, Revocation};

use super::disk::{Disk, Error, sync_dir};
use super::layout::{self, DATA, DISCARD, FORK, has_data};
use super::{manifest, stamp};

/// An operator's statement about a data directory that a start has refused as [`Error::Relocated`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Claim {
    /// The directory is complete and current, and the original will never run again. The node keeps its ID.
    Moved,
    /// The directory is a copy, or out of date. The node joins under a new ID.
    Copy,
}

/// Records an operator's statement, which replaces an earlier one and cancels a fork. Returns whether the node keeps its id.
///
/// # Errors
/// If the manifest cannot be read or replaced.
pub fn claim(disk: &mut dyn Disk, claim: Claim) -> Result<bool, Error> {
    let mut contents = manifest::read(disk, DATA)?;
    contents.revoked = match claim {
        Claim::Copy => Some(Revocation::Copied),
        Claim::Moved => contents.revoked.filter(|reason| *reason != Revocation::Copied),
    };
    let keeps_id = contents.revoked.is_none();
    adopt(disk, contents)?;
    cancel_fork(disk)?;
    Ok(keeps_id)
}

/// Writes the manifest so that the data directory no longer counts as a copy.
pub(super) fn adopt(disk: &mut dyn Disk, mut contents: Manifest) -> Result<(), Error> {
    contents.inode = disk.inode(DATA).map_err(Error::reading(DATA))?;
    sync_files(disk)?;
    manifest::write(disk, DATA, &contents)?;
    sync_dir(disk, DATA)?;
    stamp::write(disk, false)
}

pub(super) fn cancel_fork(disk: &mut dyn Disk) -> Result<(), Error> {
    let Some(marker) = pending_fork(disk)?.map(layout::fork_marker) else { return Ok(()) };
    disk.remove(&marker).map_err(Error::io("remove", &marker))?;
    sync_dir(disk, "")
}

/// Lets the next start discard this group's damaged replica, although it has no other copy.
///
/// # Errors
/// If the directory cannot be written.
pub fn discard(disk: &mut dyn Disk, group: GroupId) -> Result<(), Error> {
    create_marker(disk, &format!("{DISCARD}{}", group.0))
}

/// Makes the next start bootstrap a new cluster from this copy of a node of `origin`.
///
/// # Errors
/// If the directory cannot be written.
pub fn fork(disk: &mut dyn Disk, origin: ClusterId) -> Result<(), Error> {
    if has_data(disk)? {
        sync_files(disk)?;
    }
    create_marker(disk, &layout::fork_marker(origin))
}

/// The ID of the cluster being forked. It is set from [`fork`] until the new cluster has loaded all partitions.
///
/// # Errors
/// If the directory cannot be read.
pub fn pending_fork(disk: &mut dyn Disk) -> Result<Option<ClusterId>, Error> {
    let names = disk.list("").map_err(Error::io("list", ""))?;
    let origin = |name: &String| {
        let origin = ClusterId(u128::from_str_radix(name.strip_prefix(FORK)?, 16).ok()?.to_be_bytes());
        (*name == layout::fork_marker(origin)).then_some(origin)
    };
    Ok(names.iter().find_map(origin))
}

pub(super) fn create_marker(disk: &mut dyn Disk, path: &str) -> Result<(), Error> {
    disk.create(path).map_err(Error::io("create", path))?;
    sync_dir(disk, "")
}

/// Syncs the data files, since a fresh copy may exist only in the page cache.
fn sync_files(disk: &mut dyn Disk) -> Result<(), Error> {
    for name in disk.list(DATA).map_err(Error::io("list", DATA))?.iter().filter(|name| layout::is_data(name))
    {
        let path = format!("{DATA}/{name}");
        disk.sync(&path).map_err(Error::io("sync", &path))?;
    }
    sync_dir(disk, DATA)
}
