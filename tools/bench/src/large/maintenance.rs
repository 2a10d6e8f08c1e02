//! What the parts do to a store.

use std::path::Path;

use crate::Fallible;
use crate::fill::Records;
use crate::system::System;

/// The `victim` is the index of the server that gets restarted or replaced.
pub(super) trait Maintenance: System {
    /// Returns once a checkpoint has begun.
    fn begin_checkpoint(&mut self) -> Fallible<()>;

    /// Returns once no checkpoint runs.
    fn await_checkpoints(&mut self) -> Fallible<()>;

    /// Copies all data to an empty server, which takes the victim's place if there are several.
    fn replace(&mut self, victim: usize) -> Fallible<()>;

    /// Brings the log into the state from which a restart is measured, and returns its bytes if they are known.
    /// With records that may be `overwritten`, that state is the longest log.
    fn prepare_restart(&mut self, victim: usize, overwritten: Option<Records>) -> Fallible<Option<u64>>;

    /// Kills the victim and starts it again. Returns once it has all data again.
    fn restart(&mut self, victim: usize) -> Fallible<()>;

    /// Waits until the loss of another server would do no harm.
    fn await_redundancy(&mut self) -> Fallible<()>;

    /// Writes a backup to `file`.
    fn backup(&mut self, file: &Path) -> Fallible<()>;

    /// Discards all servers' data.
    fn discard(&mut self) -> Fallible<()>;

    fn restore(&mut self, file: &Path) -> Fallible<()>;
}
