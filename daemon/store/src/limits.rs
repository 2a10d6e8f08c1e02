//! The limits of admission, and what each element counts towards them.

use haystack_instrument::mutation::Mutations;
pub use haystack_wire::layout::size::RECORD_OVERHEAD;
use haystack_wire::message::client::KEY_LIMIT;
use haystack_wire::message::large::SLICE_WORK_MAX;

/// Memory per session without its replies: its entries in a hash map and an ordered set.
pub const SESSION_OVERHEAD: u64 = 160;
/// Memory per cached reply, excluding any value.
pub const REPLY_OVERHEAD: u64 = 48;
/// Maximum bytes of values in one session's cached replies. A full window of failed CAS on the largest values would
/// retain 96 MiB. 8 MiB still allows five of them in flight, enough to hide the round trip.
pub const PINNED_LIMIT: u64 = 8 * 1024 * 1024;
/// Maximum bytes per page, about a millisecond of work. A single larger pair gets its own page.
pub const PAGE_LIMIT: usize = 1024 * 1024;
/// Maximum encoded bytes of a pair's lengths and version.
pub(super) const PAIR_OVERHEAD: usize = 24;
/// Skipping an expired key costs about as much as returning this many bytes, and is charged accordingly.
pub(super) const BYTES_PER_SKIP: usize = 64;

/// Admission limits. They never affect how an entry applies, so replicas may differ in them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Bytes of state ([`Store::bytes`](crate::Store::bytes)) beyond which writes that grow are refused.
    pub memory: u64,
    /// Bytes that a transaction may use regardless of `memory`, if it is expected to leave the records no larger. The
    /// caller lowers this by as much as the node already exceeds its limit.
    pub overdraft: u64,
    /// Longest key, in bytes, at most [`KEY_LIMIT`].
    pub key: usize,
    /// Longest value, in bytes, at most [`haystack_wire::message::client::VALUE_LIMIT`].
    pub value: usize,
    /// Maximum open sessions, excluding those inherited in a split.
    pub sessions: u64,
    /// Maximum bytes of values in one session's cached replies. A single value, and the reply of the session's oldest
    /// transaction, may exceed it.
    pub pinned: u64,
    /// Maximum bytes of old records and sessions retained for a snapshot. Beyond it, the snapshot is dropped.
    pub overlay: u64,
    /// Whether the feeds of all partitions on the node exceed their budget, which leaves less room for posts.
    pub are_feeds_crowded: bool,
    /// Whether a write waits for memory on a node of this partition. Flushed keys and deleted collections are then freed even
    /// if a frozen state needs them.
    pub is_memory_wanted: bool,
    /// The size of the slices that this replica asks for as the primary partition of a large commit. Tests use tiny ones.
    pub slice_work: u32,
    /// Deliberate bugs for mutation testing. Empty in production.
    pub mutations: Mutations,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            memory: u64::MAX,
            overdraft: 0,
            key: KEY_LIMIT,
            value: 1024 * 1024,
            sessions: 100_000,
            pinned: PINNED_LIMIT,
            are_feeds_crowded: false,
            is_memory_wanted: false,
            overlay: 256 * 1024 * 1024,
            slice_work: SLICE_WORK_MAX,
            mutations: Mutations::none(),
        }
    }
}
