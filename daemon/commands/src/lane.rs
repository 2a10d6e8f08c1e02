//! Every way in which the lanes behave differently, apart from their [limits](crate::limits::Limits)
//! (docs/internals/redis.md#the-bulk-lane).
//!
//! Each daemon with a Redis port has one more gateway, the *bulk lane*, on the thread `resp-bulk`.
//! It has no connections, but its own native client and interpreters. It runs the units that would keep an ordinary
//! gateway or a leader busy for long. A unit moves there, before it has any effect, when it exceeds one of these limits:
//!
//! | Subject | Limit of the ordinary lane |
//! |---|---|
//! | Request or queued transaction | 1.5 MiB, or 8,192 words in one request |
//! | Keys | 4,096, or 8,192 with the undeclared ones of a script |
//! | Rows | 32,768 read by one command, or 8,192 changed |
//! | Data | 4 MiB read, one log entry written, or a value above 1.5 MiB |
//! | Script | 100 ms and 32 MiB, or up to 1,124 ms and 96 MiB with a large input; its interpreter's allowance of memory |
//! | Work on scripts and their reads | 500 ms, unless they read most keys on demand, which the bulk lane does not do |
//!
//! A pipeline is divided until the large command runs alone, and a forwarded unit first returns to its origin. Units also
//! move while memory is short, since only the bulk lane can wait for it.

use serde::{Deserialize, Serialize};

/// The role of a gateway. Code asks for its [`Policy`], and never compares roles.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Lane {
    /// A unit that exceeds the limits moves to the bulk lane.
    Ordinary,
    /// The gateway runs the units that are too large for the others.
    Bulk,
}

/// How a lane runs its units.
#[derive(Clone, Copy, Debug)]
pub struct Policy {
    /// A unit that exceeds the limits moves to the bulk lane instead of being refused.
    pub escalates: bool,
    /// Units may be forwarded to and from other daemons.
    pub forwards: bool,
    /// Each unit reserves the memory of its reads, writes, replies and interpreter, and may wait for it.
    pub reserves_memory: bool,
    /// A read takes as many pages as it needs, and reads far ahead, because a pass may take seconds.
    pub reads_in_pages: bool,
    /// Units join no queues. They take renewable latches, which cover any number of keys.
    pub renews_latches: bool,
    /// A commit may exceed one log entry. Its limits then count elements instead of rows.
    pub commits_in_parts: bool,
    /// The timeout applies to each request, and not to the whole unit.
    pub times_each_request: bool,
    /// An optimistic transaction has an interpreter to itself, and its scripts have fixed limits of seconds.
    pub runs_long_scripts: bool,
}

impl Lane {
    #[inline]
    pub(crate) const fn policy(self) -> Policy {
        let is_bulk = matches!(self, Self::Bulk);
        Policy {
            escalates: !is_bulk,
            forwards: !is_bulk,
            reserves_memory: is_bulk,
            reads_in_pages: is_bulk,
            renews_latches: is_bulk,
            commits_in_parts: is_bulk,
            times_each_request: is_bulk,
            runs_long_scripts: is_bulk,
        }
    }
}
