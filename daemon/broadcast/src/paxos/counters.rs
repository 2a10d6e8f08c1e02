//! Why messages were dropped, and how often rare states were reached.

use haystack_instrument::counters;

counters! {
    /// Counters of one group's broadcast, since its start.
    pub struct Counters;

    /// Dropped: the sender is not a replica in this view.
    drop_stranger,
    /// Dropped: the sender does not own the message's ballot.
    drop_misrouted,
    /// Dropped with a Nack: the ballot is below the promised one.
    drop_old_ballot,
    /// Dropped: this replica never promised the ballot.
    drop_unpromised,
    /// Dropped: an Accept arrived before the Sync of its ballot was complete.
    drop_unsynced,
    /// Dropped: a response for a ballot that this replica does not currently lead.
    drop_not_leading,
    /// Dropped: a duplicate or unsolicited response.
    drop_repeated,
    /// Dropped: log positions that contradict each other or their promise.
    drop_implausible,
    /// Dropped: a Sync that starts below the decided index and brings no newer snapshot.
    drop_sync_below_decided,
    /// Dropped: a chunk of a superseded Sync.
    drop_sync_replaced,
    /// Dropped: a chunk that is not contiguous with the staged entries.
    drop_piece_gap,
    /// Dropped: the staging buffer is full.
    drop_stage_full,
    /// Dropped: the buffer for out-of-order entries is full.
    drop_gap_full,
    /// Dropped: a Pull of a log that is no longer the promised one.
    drop_pull_unpromised,
    /// Prepare phases started.
    campaigns,
    /// Prepare phases completed.
    elected,
    /// Log adoptions that fetched entries from another replica.
    adopted_entries,
    /// Log adoptions that fetched a snapshot from another replica.
    adopted_snapshot,
    /// Promises ignored because their log could not be fetched in time.
    promises_disregarded,
    /// Times this replica stopped leading because of a higher ballot.
    deposed,
    /// Times this replica stepped down because it could not fetch a majority's log.
    gave_up,
    /// Syncs completed.
    synced,
    /// Completed Syncs that truncated undecided entries.
    synced_truncating,
    /// Completed Syncs that included a snapshot.
    synced_snapshot,
    /// Accepts buffered because they arrived out of order.
    gap_buffered,
    /// Buffered Accepts appended after the gap was filled.
    gap_filled,
    /// Accepts or late Syncs that repeated entries.
    overlapped,
    /// Times a follower's send position went back to a missing entry.
    rewound,
    /// Probes sent to unresponsive followers.
    probes,
    /// Prepares retransmitted.
    prepares_again,
    /// Snapshots that became unusable or unneeded.
    thawed,
    /// Times compaction passed a follower's send position.
    outrun,
    /// Followers that needed a snapshot.
    snapshot_plans,
    /// Times this replica freed its state to make room for a snapshot.
    evicted,
    /// Snapshots that did not fit, and turned out to hold only entries of the local log.
    snapshots_avoided,
    /// Requests for a snapshot from emptied followers.
    snapshots_requested,
    /// Proposals refused because the in-flight limit was reached.
    overloaded,
    /// Views entered after the first.
    views,
    /// Views entered while missing entries decided in earlier views.
    views_behind,
    /// Read leases granted to a leader.
    lent,
    /// Promises delayed by a read lease.
    promises_late,
    /// Learners whose catch-up was restarted after a timeout.
    learners_renewed,
    /// Log entries compacted.
    compacted,
}
