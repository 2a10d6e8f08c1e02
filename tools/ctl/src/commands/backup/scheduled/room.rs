//! Keeps a backup from taking the disk space that this host's daemons need.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use crate::commands::status::{View, counter};
use crate::failure::Failure;
use crate::{instances, units};

/// The least that stays free for each daemon.
const RESERVE_MIN: u64 = 64 << 20;

/// The space that must stay free in a directory.
pub(super) struct Room<'a> {
    dir: &'a Path,
    reserve: u64,
}

/// The space for a backup's small files, and for the blocks that they fill only in part.
const CONFIG_BYTES: u64 = 256 << 10;

/// Estimates the space that a backup needs by the memory of its records.
pub(super) fn backup_bytes(view: &View, omitted_bytes: u64) -> u64 {
    let reports = view.partitions().filter_map(|group| view.facts(group).best);
    CONFIG_BYTES + reports.map(|report| report.bytes).sum::<u64>().saturating_sub(omitted_bytes)
}

impl<'a> Room<'a> {
    /// Reserves twice what a checkpoint needs, where the disk alert begins, for each daemon on the disk of `dir`.
    pub(super) fn beside_daemons(dir: &'a Path, config_dir: &Path, view: &View) -> Self {
        let device = |path: &Path| path.metadata().ok().map(|metadata| metadata.dev());
        let daemons = instances::state_dirs(config_dir).iter().filter(|it| device(it) == device(dir)).count();
        let needed =
            view.answers.iter().filter_map(|(_, status)| counter(status, "storage.needed_bytes")).max();
        Self { dir, reserve: daemons as u64 * RESERVE_MIN.max(2 * needed.unwrap_or(0)) }
    }

    fn free(&self) -> u64 {
        rustix::fs::statvfs(self.dir).map_or(u64::MAX, |it| it.f_bavail.saturating_mul(it.f_frsize))
    }

    /// The space that is missing for `bytes` in addition to the reserve.
    pub(super) fn shortfall(&self, bytes: u64) -> u64 {
        (self.reserve + bytes).saturating_sub(self.free())
    }

    /// Fails unless `bytes` fit in addition to the reserve.
    pub(super) fn check(&self, bytes: u64) -> Result<(), Failure> {
        if self.shortfall(bytes) == 0 {
            return Ok(());
        }
        Err(Failure::usage(format!(
            "too little space for a backup in {}: {} are free, of which {} are left to the daemon. Free some, or set `dir` \
             to another disk",
            self.dir.display(),
            units::about(self.free()),
            units::about(self.reserve)
        )))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_backup_and_the_reserve_must_both_fit() {
        let dir = tempfile::tempdir().unwrap();
        let fits = |reserve, bytes| Room { dir: dir.path(), reserve }.check(bytes).is_ok();
        assert_eq!([fits(1, 1), fits(1 << 60, 0), fits(0, 1 << 60)], [true, false, false]);
    }
}
