//! The node's memory limit.
//!
//! If a node stops reporting, each leader adds no more data than fitted at the last report. A leader does not copy a
//! replica to a node that lacks the memory for it. However, up to `max_concurrent_repairs` copies from different leaders
//! may together exceed a node's limit (docs/internals/architecture.md#memory-limits).

mod ages;
mod budget;
mod caches;
mod ceiling;
mod disks;
mod limiter;
mod packing;

use haystack_wire::ids::GroupId;
use haystack_wire::sorted::SortedMap;

use crate::group::Group;
pub(super) use disks::DiskAccount;
pub(super) use limiter::MemoryLimiter;

/// The memory limit divided by this number is one *step*, the granularity of enforcement. A node reports its usage as
/// soon as that changes by a step, and a leader's window for writes in flight is never smaller than a step.
const STEPS: u64 = 256;

type Groups = SortedMap<GroupId, Group>;
