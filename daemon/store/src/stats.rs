//! A store's counters.

use haystack_instrument::counters;

counters! {
    /// Counters since the process started. Not part of the replicated state.
    pub struct StoreStats;

    /// Log entries applied, regardless of outcome.
    entries,
    /// Writes that took effect, failed CAS included.
    writes,
    /// Duplicate entries answered with a cached reply.
    duplicates,
    /// Entries whose session had ended.
    expired,
    /// Entries outside their session's window.
    out_of_window,
    /// Entries for slots of other groups.
    wrong_group,
    /// Entries that could not be decoded.
    malformed,
    /// Fences that prevented an operation from ever being applied.
    fences,
    /// Sessions opened.
    sessions_opened,
    /// Sessions ended.
    sessions_ended,
    /// Sessions closed by their clients.
    sessions_closed,
    /// Snapshots created.
    frozen,
    /// Snapshots discarded because too much data changed after their creation.
    overrun,
    /// Splits that moved slots to a new partition.
    splits,
    /// Transactions evaluated here, including counters and writes with a time to live.
    transactions,
    /// Transactions of other partitions that locked keys here.
    prepares,
    /// Decisions that other partitions asked for because a client had not finished its transaction in time.
    recoveries,
    /// Expired keys freed.
    keys_expired,
    /// Expired fields removed from hashes.
    fields_expired,
    /// Cached keys evicted to make room.
    keys_evicted,
    /// Reads that a leader has counted as uses of cached keys.
    cache_uses,
    /// Rows of collections that were set, removed or freed.
    rows_changed,
    /// Latches on contended keys that were granted here.
    turns_granted,
    /// Latches whose holder neither committed nor released them in time.
    turns_timed_out,
}
