//! Disk space that is held back for the log, on file systems where an overwrite may need new blocks.
//!
//! Spare log segments cannot serve as this reserve: deleting them frees nothing if a snapshot or a reflink shares their
//! blocks. The reserve consists of unnamed files (`O_TMPFILE`), which cannot be copied.

use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};

use rustix::fs::{FallocateFlags, Mode, OFlags, fallocate, open, statfs};

/// The size of each file: room for about a thousand small batches.
const BYTES: u64 = 4 << 20;
/// The file system magic numbers of btrfs and XFS (statfs(2)).
const COPY_ON_WRITE: [u32; 2] = [0x9123_683e, 0x5846_5342];

pub(super) struct Ballast {
    dir: PathBuf,
    /// The reserve files. The first is held until the process exits, so that even a full disk has room for the next
    /// start.
    files: Mutex<Vec<OwnedFd>>,
}

impl Ballast {
    pub(super) fn new(dir: &Path) -> Self {
        Self { dir: dir.to_owned(), files: Mutex::default() }
    }

    /// Reserves the space if possible. Without the reserve, a full disk blocks the log sooner.
    pub(super) fn acquire(&self) {
        if !statfs(&self.dir).is_ok_and(|stats| COPY_ON_WRITE.contains(&(stats.f_type as u32))) {
            return;
        }
        while self.files().len() < 2
            && let Ok(file) =
                open(&self.dir, OFlags::TMPFILE | OFlags::WRONLY | OFlags::CLOEXEC, Mode::empty())
            && fallocate(&file, FallocateFlags::empty(), 0, BYTES).is_ok()
        {
            self.files().push(file);
        }
    }

    /// Frees half of the reserve. The rest is kept for the next start.
    pub(super) fn release(&self) {
        self.files().truncate(1);
    }

    fn files(&self) -> MutexGuard<'_, Vec<OwnedFd>> {
        self.files.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
