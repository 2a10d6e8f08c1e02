//! What the election's heartbeats tell the log replication.

use haystack_wire::ids::{Ballot, LogIndex};

/// A consistent sample of a peer's state, from a heartbeat. Used to detect loss, never as an acknowledgement.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Observed {
    /// The highest ballot that the peer has promised.
    pub promised: Ballot,
    /// The ballot in which the peer last accepted entries.
    pub accepted_round: Ballot,
    /// The peer's log length.
    pub len: LogIndex,
    /// The peer's decided index.
    pub decided: LogIndex,
}
