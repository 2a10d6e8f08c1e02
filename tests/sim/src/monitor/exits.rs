//! Decides whether an injected fault explains that a daemon exits.

use haystack_core::storage::Exit;
use haystack_wire::storage::Revocation;

use crate::check::excuses::DiskFaults;
use crate::scenario::SECONDS;

/// The shortest stall of a disk that may end a daemon: the documented minute, less the drift of a fast clock.
const STALL_MIN: u64 = 58 * SECONDS;

/// What was done to a daemon.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Causes {
    pub(super) disk: DiskFaults,
    pub(super) has_damaged_files: bool,
    /// Only then does a replica free its state, which it may have to read again.
    pub(super) is_short_of_memory: bool,
    pub(super) may_be_removed: bool,
    pub(super) is_rolled_back: bool,
}

impl Causes {
    /// The name of an exit in the coverage table, or `None` if nothing explains it.
    pub(super) fn explain(self, exit: &Exit) -> Option<&'static str> {
        match exit {
            Exit::Failed(_) => (self.disk.has_failed_sync || self.has_damaged_files).then_some("exit_failed"),
            Exit::Reload => self.is_short_of_memory.then_some("exit_reload"),
            Exit::Stalled(_) => (self.disk.longest_job >= STALL_MIN).then_some("exit_stalled"),
            Exit::Revoked(Revocation::Removed) => self.may_be_removed.then_some("exit_removed"),
            Exit::Revoked(_) => self.is_rolled_back.then_some("exit_rolled_back"),
            Exit::Superseded => self.is_rolled_back.then_some("exit_superseded"),
            Exit::Copy(_) | Exit::Decided(_) => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use haystack_core::storage::Error;

    use super::*;

    #[test]
    fn each_exit_needs_its_own_fault() {
        let disk = |has_failed_sync, seconds| Causes {
            disk: DiskFaults { has_failed_sync, longest_job: seconds * SECONDS },
            ..Causes::default()
        };
        let error = Error::Damaged { path: "data/manifest".to_owned(), cause: "it is missing".to_owned() };
        let cases = [
            (Exit::Failed(error), disk(true, 0)),
            (Exit::Stalled(Duration::from_secs(60)), disk(false, 60)),
            (Exit::Reload, Causes { is_short_of_memory: true, ..Causes::default() }),
        ];
        for (exit, _) in &cases {
            assert_eq!(disk(false, 8).explain(exit), None);
            for (caused, causes) in &cases {
                assert_eq!(causes.explain(exit).is_some(), caused == exit, "{exit:?} after {causes:?}");
            }
        }
    }
}
