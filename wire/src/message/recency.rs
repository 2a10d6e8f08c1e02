//! What the replicas of a partition tell each other about the use of its cached keys
//! (docs/internals/partitions.md#caches).
//!
//! These messages only steer the choice of victims, so they may be lost, late or repeated. They give ages instead of
//! times, because the nodes share no clock.

use std::time::Duration;

use super::directory::GROUPS_LIMIT;
use super::format::{Amount, Fixed, Many, Maybe, Pair, Plain, record, tagged};
use crate::ids::{GroupId, LogIndex};

/// The unit of ages. 32 bits of it span 198 days.
pub const TICK: Duration = Duration::from_millis(4);
/// The most reads in one list.
pub const READS_MAX: usize = 32 * 1024;
/// The most milestones of one log.
pub const MILESTONES_MAX: usize = 1024;

/// The last read of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LastRead {
    /// The low 32 bits of the stored key's XXH3 hash, or 1 in place of 0.
    pub hash: u32,
    /// The [ticks](TICK) since the read.
    pub age: u32,
}

/// Dates a part of a log, and so the versions of keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Milestone {
    /// The end of that part.
    pub index: LogIndex,
    /// All entries below `index` were applied at least this many [ticks](TICK) ago.
    pub age: u32,
}

/// A part of all that a replica remembers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RecencyPage {
    /// Only the first page has them.
    pub milestones: Vec<Milestone>,
    /// Some of the reads.
    pub reads: Vec<LastRead>,
    /// The cursor of the next page, if there is one.
    pub next: Option<u32>,
}

/// A message about the use of cached keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RecencyMessage {
    /// The reads that the sender has served since its last such message, by partition.
    Served(Vec<(GroupId, Vec<LastRead>)>),
    /// Asks for a page, because the sender's replica is new or has restarted.
    Pull {
        /// The partition.
        group: GroupId,
        /// 0, or the previous page's `next`.
        cursor: u32,
    },
    /// The reply to [`Self::Pull`].
    Page {
        /// The partition.
        group: GroupId,
        /// The cursor of the request.
        cursor: u32,
        /// The page.
        page: RecencyPage,
    },
}

const READS: Many<Plain> = Many::cut(READS_MAX, 5, Plain);

record!(LastRead { hash: Fixed, age: Amount });
record!(Milestone { index: Plain, age: Amount });
record!(RecencyPage { milestones: Many::cut(MILESTONES_MAX, 2, Plain), reads: READS, next: Maybe(Amount) });
tagged!(RecencyMessage {
    1 => Served(partitions: Many::cut(GROUPS_LIMIT, 2, Pair(Plain, READS))),
    2 => Pull { group: Plain, cursor: Amount },
    3 => Page { group: Plain, cursor: Amount, page: Plain },
});
