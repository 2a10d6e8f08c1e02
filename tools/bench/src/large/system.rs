//! What the parts do to a store.

use std::time::Duration;

use super::Fallible;

/// A store that holds the records. Its *victim* is the server that gets restarted or replaced.
pub(super) trait System {
    fn name(&self) -> String;

    /// The Redis ports, with the fastest first and the victim's last. It stays the victim until the next call.
    fn ports(&mut self) -> Fallible<Vec<u16>>;

    /// Writes all records.
    fn fill(&mut self) -> Fallible<()>;

    /// Returns once a checkpoint has begun.
    fn begin_checkpoint(&mut self) -> Fallible<()>;

    /// Returns once no checkpoint runs.
    fn await_checkpoints(&mut self) -> Fallible<()>;

    /// Copies all data to an empty server, which takes the victim's place if there are several.
    fn replace(&mut self) -> Fallible<()>;

    /// Brings the log into the state from which a restart is measured, and returns its bytes if they are known.
    fn prepare_restart(&mut self, wants_longest_log: bool) -> Fallible<Option<u64>>;

    /// Kills the victim and starts it again. Returns the processor time that it takes to have all data again.
    fn restart(&mut self) -> Fallible<Duration>;

    /// Waits until the loss of another server would do no harm.
    fn await_redundancy(&mut self) -> Fallible<()>;

    fn backup(&mut self) -> Fallible<()>;

    /// Discards all servers' data, and takes a backup first if there is none.
    fn prepare_restore(&mut self) -> Fallible<()>;

    fn restore(&mut self) -> Fallible<()>;
}
