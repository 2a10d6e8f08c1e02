//! What the parts do to a store.

use std::path::Path;

use super::Options;
use crate::Fallible;
use crate::system::System;

/// The `victim` is the index of the server that gets restarted or replaced. Waits end after `--timeout`.
pub(super) trait Maintenance: System {
    /// Returns once a checkpoint has begun.
    fn begin_checkpoint(&mut self, options: &Options) -> Fallible<()>;

    /// Returns once no checkpoint runs.
    fn await_checkpoints(&mut self, options: &Options) -> Fallible<()>;

    /// Copies all data to an empty server, which takes the victim's place if there are several.
    fn replace(&mut self, options: &Options, victim: usize) -> Fallible<()>;

    /// Brings the log into the state from which a restart is measured, and returns its bytes if they are known.
    fn prepare_restart(
        &mut self,
        options: &Options,
        victim: usize,
        wants_longest_log: bool,
    ) -> Fallible<Option<u64>>;

    /// Kills the victim and starts it again. Returns once it has all data again.
    fn restart(&mut self, options: &Options, victim: usize) -> Fallible<()>;

    /// Waits until the loss of another server would do no harm.
    fn await_redundancy(&mut self, options: &Options) -> Fallible<()>;

    /// Writes a backup to `file`.
    fn backup(&mut self, options: &Options, file: &Path) -> Fallible<()>;

    /// Discards all servers' data.
    fn discard(&mut self) -> Fallible<()>;

    fn restore(&mut self, options: &Options, file: &Path) -> Fallible<()>;
}
