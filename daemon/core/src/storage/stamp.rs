//! The stamp: a file that records its own inode and birth time, and so exposes a file-level copy.
//!
//! Inode numbers alone repeat on a fresh file system and after a deletion, but no copying tool can set a birth time.
//!
//! The manifest records the inode number of `data`, and each start writes a new stamp. The directory is a copy, and the
//! start is refused, if the inode of `data` differs, or if both the stamp and the birth time of `data` differ. If only the
//! stamp differs, files were copied back in place, and the node waits for all its witnesses
//! (`daemon/membership/src/vetting.rs`).

use haystack_wire::storage::Stamp;

use super::disk::{Disk, Error, if_intact, sync_dir};
use super::envelope::{self, Magic};
use super::layout::{self, DATA, STAMP};

const MAGIC: &Magic = b"haystack-stmp-1\n";

/// How the files of the data directory came to be there.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Provenance {
    /// The node itself wrote the files, as far as the file system can tell.
    Original,
    /// The files were copied into the node's own directory, and no peer has confirmed since that they are current.
    Restored,
    /// The directory itself is a copy.
    Copied,
}

pub(super) fn check(disk: &mut dyn Disk) -> Result<Provenance, Error> {
    let Some(stored) = if_intact(envelope::read::<Stamp>(disk, STAMP, MAGIC, &mut 0))? else {
        // Version 0.1.0 wrote no stamp, so check the manifest: a copy that preserves timestamps has a creation time
        // after its modification time.
        let is_copy = disk.times(&layout::manifest(DATA)).is_some_and(|times| times.born > times.modified);
        return Ok(if is_copy { Provenance::Restored } else { Provenance::Original });
    };
    let found = describe(disk, STAMP, false)?;
    let differ = |a: Option<u64>, b: Option<u64>| a.zip(b).is_some_and(|(a, b)| a != b);
    let is_new_file = stored.inode != found.inode || differ(stored.born, found.born);
    Ok(match (is_new_file, differ(stored.directory_born, found.directory_born)) {
        (true, true) => Provenance::Copied,
        (false, _) if !stored.is_restored => Provenance::Original,
        _ => Provenance::Restored,
    })
}

/// Whether the node's last run ended before its peers had confirmed restored files.
pub(super) fn is_held(disk: &mut dyn Disk) -> bool {
    envelope::read(disk, STAMP, MAGIC, &mut 0).is_ok_and(|stored: Stamp| stored.is_restored)
}

/// Replaces the stamp with a new file. Its new inode and birth time expose an older stamp that is later copied over it.
pub(super) fn write(disk: &mut dyn Disk, is_restored: bool) -> Result<(), Error> {
    let next = format!("{STAMP}.next");
    disk.create(&next).map_err(Error::io("create", &next))?;
    let mut bytes = Vec::new();
    envelope::put(MAGIC, &describe(disk, &next, is_restored)?, &mut bytes);
    disk.write(&next, 0, &bytes).and_then(|()| disk.sync(&next)).map_err(Error::io("write", &next))?;
    disk.rename(&next, STAMP).map_err(Error::io("replace", STAMP))?;
    sync_dir(disk, DATA)
}

fn describe(disk: &mut dyn Disk, path: &str, is_restored: bool) -> Result<Stamp, Error> {
    Ok(Stamp {
        inode: disk.inode(path).map_err(Error::io("read", path))?,
        born: disk.times(path).map(|times| times.born),
        directory_born: disk.times(DATA).map(|times| times.born),
        is_restored,
    })
}
