//! Limits how long backups postpone automatic splits and rebalancing.
//!
//! A split or a move makes a backup start again, so neither side may always win. After a long wait, changes get a short
//! window. The next wait is longer, so that a backup that needs more time than the first wait still finishes.

use std::time::Duration;

use haystack_wire::Instant;

const FIRST_WAIT: Duration = Duration::from_secs(10 * 60);
const WAIT_MAX: Duration = Duration::from_secs(80 * 60);
/// How long further changes may begin after the first. `haystackctl backup` retries for three times as long.
const WINDOW: Duration = Duration::from_secs(30);

#[derive(Debug, Default)]
pub(super) struct BackupWait {
    /// The start and length of the wait, while backups run. During a window, the start is in the future.
    wait: Option<(Instant, Duration)>,
}

impl BackupWait {
    /// Returns whether changes must wait now. `is_changing` says whether a split or a rebalancing plan is open.
    pub(super) fn review(&mut self, now: Instant, has_backup: bool, is_changing: bool) -> bool {
        if !has_backup {
            self.wait = None;
            return false;
        }
        let (start, length) = self.wait.get_or_insert((now, FIRST_WAIT));
        if is_changing && now >= *start + *length {
            *start = now + WINDOW;
            *length = WAIT_MAX.min(*length * 2);
        }
        (*start..*start + *length).contains(&now)
    }
}
