//! The changes of each function library.

use super::super::call::WriteOutcome;

/// The changes of one library. Change 0 stands for its absence at the start.
#[derive(Debug)]
pub(in crate::redis) struct History {
    /// For each change, whether it loads the library, and what became of it.
    pub(in crate::redis) changes: Vec<(bool, WriteOutcome)>,
}
