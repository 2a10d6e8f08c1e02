//! What a unit of a tracking connection has read, and where it has committed (daemon/resp/src/execution/tracking.rs).

use haystack_wire::ids::Version;
use haystack_wire::message::tracking::CachedKey;

/// The unit's connection shares this with whichever lane runs the unit, and reads it once the unit has succeeded.
#[derive(Debug, Default)]
pub(crate) struct Footprint {
    /// Whether the connection wants the reads.
    pub(crate) has_reads: bool,
    /// The keys of read-only commands as they were before the commit, each with whether the commit changes it.
    pub(crate) reads: Vec<(CachedKey, bool)>,
    /// The commit's entry in its primary partition.
    pub(crate) commit: Option<Version>,
}
