//! Election counters.

use haystack_instrument::counters;

counters! {
    /// Counters of one election, from its start.
    pub struct Stats;

    /// Election rounds started.
    rounds,
    /// Unsuccessful rounds ignored because they ended late or were too short.
    rounds_void,
    /// Quiescent periods, in which a healthy group skips election rounds.
    rests,
    /// Quiescent periods that ended early.
    rests_ended,
    /// Heartbeat requests retransmitted within their round.
    asks_repeated,
    /// Heartbeat requests answered.
    answers,
    /// Leadership takeovers, including ballot increases and leadership transfers.
    takeovers,
    /// Ballot increases by a healthy leader to regain a replica that promised a higher ballot.
    reballots,
    /// Leadership transfers accepted.
    hand_overs,
    /// Times the leader was told to step down.
    step_downs,
    /// Read rounds confirmed.
    reads_confirmed,
    /// Read rounds abandoned because this replica was not the leader, leadership changed or too many were open.
    reads_abandoned,
    /// Read rounds skipped because the leader held a read lease.
    reads_leased,
    /// Dropped: the sender is not a replica in this view.
    drop_not_replica,
    /// Dropped: an answer to a nonce that was never sent.
    drop_unknown_nonce,
    /// Ignored for liveness: a response to an earlier round. It may still confirm reads of that round.
    drop_stale_nonce,
    /// Dropped: a duplicate response.
    drop_duplicate,
    /// Dropped: the ballot belongs to no replica in this view.
    drop_bad_ballot,
    /// Ignored for reads: the responder promised a ballot other than the leader's.
    drop_other_ballot,
    /// Dropped: a leadership transfer not sent by the current leader, or received while unable to lead.
    drop_hand_over,
}
