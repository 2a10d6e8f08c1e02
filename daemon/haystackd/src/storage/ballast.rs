//! Disk space that is held back for the log, on file systems where an overwrite may need new blocks.
//!
//! Deleting spare segments frees nothing if a snapshot or a reflink shares their blocks. A file without a name cannot be
//! copied. It also ends with the process, which leaves room for the next start.

use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};

use rustix::fs::{FallocateFlags, Mode, OFlags, fallocate, open, statfs};

/// Room for about two thousand small batches.
const BYTES: u64 = 8 << 20;
/// The types of btrfs and XFS (statfs(2)).
const COPY_ON_WRITE: [u32; 2] = [0x9123_683e, 0x5846_5342];

pub(super) struct Ballast {
    dir: PathBuf,
    file: Mutex<Option<OwnedFd>>,
}

impl Ballast {
    pub(super) fn new(dir: &Path) -> Self {
        Self { dir: dir.to_owned(), file: Mutex::default() }
    }

    /// Takes the space if it can. Without it, a full disk only blocks the log sooner.
    pub(super) fn acquire(&self) {
        if self.file().is_none()
            && statfs(&self.dir).is_ok_and(|stats| COPY_ON_WRITE.contains(&(stats.f_type as u32)))
        {
            let file = open(&self.dir, OFlags::TMPFILE | OFlags::WRONLY | OFlags::CLOEXEC, Mode::empty());
            *self.file() =
                file.ok().filter(|file| fallocate(file, FallocateFlags::empty(), 0, BYTES).is_ok());
        }
    }

    pub(super) fn release(&self) {
        *self.file() = None;
    }

    fn file(&self) -> MutexGuard<'_, Option<OwnedFd>> {
        self.file.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
