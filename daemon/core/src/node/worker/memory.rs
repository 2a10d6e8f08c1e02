//! The node's memory limit.

mod budget;
mod limiter;

use haystack_wire::group_map::GroupMap;

use crate::group::Group;
pub(super) use limiter::MemoryLimiter;

/// A limit is enforced in this many steps: a node reports a change of one step at once, and each leader may have one
/// step in flight however little is free.
const STEPS: u64 = 256;

type Groups = GroupMap<Group>;
