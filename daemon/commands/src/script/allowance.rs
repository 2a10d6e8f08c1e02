//! The memory that is reserved for one interpreter.
//!
//! A quarter of an *allowance* is for the frame that the daemon sends or receives. The rest is for the process: Lua's
//! heap, the write buffer, the replies of `redis.call` and the libraries' buffers. The kernel enforces that part as
//! `RLIMIT_DATA`, so the process's allocator maps memory only on demand. A process that exceeds the limit ends, and its
//! scripts run again with more.
//!
//! | Lane | First allowance | After exceeding it |
//! |---|---|---|
//! | Ordinary | 1/128 of the thread's part of the ceiling, from 6 to 64 MiB. It stays reserved from the interpreter's first start, so small scripts never wait | A *loan* of a quarter of the free memory, up to 512 MiB, until others wait or the process is idle for 2 s. Then the bulk lane |
//! | Bulk | Part of the optimistic transaction's reservation while its scripts run: 16 MiB plus four times their data, or an eighth of the free memory if that is more | At least twice as much, up to seven eighths of what a command can get. Then the refusal `script_memory` |
//!
//! In the bulk lane, a process with a large allowance ends before its report is decoded. If a script fails while a
//! quarter of the commands' memory is only temporarily in other use, it gets `NOTAPPLIED` instead of `script_memory`.
//!
//! Records may grow after an allowance was granted. The budget is *overdrawn* if commands must give back more than 1/64
//! of the ceiling. Loans and the bulk lane's allowances are then recalled even from running scripts, which have had no
//! effect and start again.
//!
//! The limit excludes the stack, which may grow to `ulimit -s`. Interpreters therefore
//! set their `oom_score_adj` to 1000, so that the kernel kills them before the daemon. That does not help in a cgroup
//! with `memory.oom.group`, where the kernel kills all processes together. Kubernetes sets that option under cgroup v2,
//! unless the kubelet has `singleProcessOOMKill`.

use serde::{Deserialize, Serialize};

use crate::protocol::{Limit, LimitError};

/// The writable memory that a new process has mapped but does not touch: the ends of its allocator's pages, and static data.
const UNTOUCHED_BYTES: usize = 2 << 20;
/// A frame may have one part in this many of an allowance.
const FRAME_DIVISOR: usize = 4;
/// What even the smallest interpreter may keep. A queue library's scripts take about half of the room for sources.
const RETAINED_HEAP_BYTES_MIN: usize = 4 << 20;
const RETAINED_SOURCE_BYTES_MIN: usize = 1 << 20;

/// The bytes for an interpreter's whole process, and for the frame that the daemon sends to it or receives from it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Allowance(pub usize);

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

    /// The most compiled code and garbage that Lua's heap may hold between scripts.
    pub fn retained_heap_bytes(self) -> usize {
        (self.0 / 8 * 3).max(RETAINED_HEAP_BYTES_MIN)
    }

    /// The most source text that the process keeps between batches.
    pub fn retained_source_bytes(self) -> usize {
        (self.0 / 8).max(RETAINED_SOURCE_BYTES_MIN)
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
