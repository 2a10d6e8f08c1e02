//! The memory that is reserved for one interpreter (docs/internals/memory.md#scripts).

use crate::protocol::limit::{Limit, LimitError};

/// The writable memory that a new process has mapped but does not touch: the ends of its allocator's pages, and static data.
const UNTOUCHED_BYTES: usize = 2 << 20;
/// A frame may have one part in this many of an allowance.
const FRAME_DIVISOR: usize = 4;

/// The bytes for an interpreter's whole process, and for the frame that the daemon sends to it or receives from it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Allowance(pub(crate) usize);

impl Allowance {
    /// The least allowance for a frame of this size.
    pub const fn for_frame(bytes: usize) -> Self {
        Self(bytes * FRAME_DIVISOR)
    }

    /// The most bytes in a batch or a report.
    pub const fn frame_bytes(self) -> usize {
        self.0 / FRAME_DIVISOR
    }

    /// The most writable memory that the process may map.
    pub const fn process_bytes(self) -> usize {
        self.0 - self.frame_bytes() + UNTOUCHED_BYTES
    }

    /// The least allowance with which it is worth running a script again that has exceeded this one.
    #[must_use]
    pub const fn next(self) -> Self {
        Self(self.0 + self.0 / 2)
    }

    /// The reason to abort a batch that has exceeded this allowance.
    pub fn exceeded(self) -> LimitError {
        Limit::ScriptMemory.abort(format_args!(
            "with its data and its reply it needs more than {} MiB of memory, which is all that this daemon can spare; \
             process less data per call, or give the daemon more memory",
            self.0 >> 20
        ))
    }
}
