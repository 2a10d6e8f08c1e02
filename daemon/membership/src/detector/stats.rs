//! Failure detector counters.

use haystack_instrument::counters;

counters! {
    /// Counters of one detector, from its start.
    pub struct Stats;

    /// Heartbeats sent.
    beats_sent,
    /// Heartbeats accepted.
    beats_heard,
    /// Suspicions raised.
    suspicions,
    /// Suspicions withdrawn.
    restores,
    /// False suspicions: the peer responded within the assumed delay. Each raises its minimum timeout, up to a limit.
    mistakes,
    /// Suspicions withdrawn after a longer silence, which counts as a network outage.
    cuts,
    /// Suspicions withdrawn on first contact with a peer that started late.
    late_starts,
    /// Stalls of this process, each of which extended all peer timeouts.
    stalls,
    /// One-way failures detected: a peer stopped receiving this node's heartbeats.
    one_ways,
    /// Heartbeat sequence gaps not counted as loss because they span a suspicion or a local stall.
    gaps_excused,
    /// Raised minimum timeouts of unmonitored peers evicted from a full table.
    floors_forgotten,
    /// Dropped: the sender is not monitored.
    drop_not_watched,
    /// Ignored for liveness: an out-of-order heartbeat. It still fills its sequence gap.
    drop_stale_beat,
    /// Peers not monitored because the detector's limit was reached.
    drop_too_many_peers,
}
