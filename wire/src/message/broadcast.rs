//! Uniform total order broadcast: Sequence Paxos, re-specified so that safety never depends on the links.
//! Every message may be lost, repeated, late or reordered.
//!
//! The *chain* of a log is the XXH3-64 of each entry's body, seeded with the previous chain value, which is initially 0.
//! Logs with equal chains agree up to that index. A list of entries is a varint count followed by the entries. Each entry is
//! a varint that holds its length times 8 plus its `EntryKind`, followed by its body.
//!
//! While at least 16 KiB of entries are in flight, a replica also sends `Prepare`, `Promise` and `Nack` as fair-loss
//! messages. Otherwise an election on a slow link would time out behind the entries. `Decided` is always fair-loss.

mod entries;

use super::SnapshotId;
use super::format::{Amount, Fixed, Maybe, Plain, tagged};
use crate::ids::{Ballot, LogIndex};
pub use entries::{ENTRIES_LIMIT, ENTRY_LIMIT, Entries, Entry, EntryKind};

/// Messages of one view of one group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BroadcastMessage {
    /// A candidate asks for promises.
    Prepare {
        /// The candidate's ballot.
        ballot: Ballot,
        /// The candidate's decided index.
        decided: LogIndex,
        /// The ballot in which the candidate last accepted.
        accepted_round: Ballot,
        /// The candidate's log length.
        len: LogIndex,
    },
    /// The sender will reject lower ballots. Carries no log suffix: the candidate pulls that in chunks.
    Promise {
        /// The ballot promised.
        ballot: Ballot,
        /// The ballot in which the promiser last accepted.
        accepted_round: Ballot,
        /// The promiser's log length.
        len: LogIndex,
        /// The promiser's decided index.
        decided: LogIndex,
    },
    /// The candidate asks a promiser for entries of the promised log.
    ///
    /// A follower asks its leader for a snapshot with a `from` of 2^60.
    Pull {
        /// The candidate's ballot.
        ballot: Ballot,
        /// The index of the first requested entry.
        from: LogIndex,
    },
    /// Entries of the promised log, as many as fit.
    PullReply {
        /// The candidate's ballot.
        ballot: Ballot,
        /// Position of the first entry.
        from: LogIndex,
        /// Set if the promiser has compacted the requested entries away. The candidate must install this snapshot
        /// first, and `entries` start at the snapshot's index.
        snapshot: Option<SnapshotId>,
        /// Chained hash of the log below `from`.
        chain: u64,
        /// The entries.
        entries: Entries,
    },
    /// One chunk of the synchronization that makes a follower's log equal to the leader's up to `end`.
    Sync {
        /// The leader's ballot.
        ballot: Ballot,
        /// The follower truncates its log here. With a snapshot, this is the snapshot's index.
        from: LogIndex,
        /// The log length once synchronization is complete.
        end: LogIndex,
        /// Replaces the entries below `from` if the leader has compacted them.
        snapshot: Option<SnapshotId>,
        /// Position of the first entry of this piece.
        first: LogIndex,
        /// Chained hash of the leader's log below `first`.
        chain: u64,
        /// The entries of this piece.
        entries: Entries,
        /// The leader's decided index.
        decided: LogIndex,
    },
    /// The leader replicates new log entries to a follower.
    Accept {
        /// The leader's ballot.
        ballot: Ballot,
        /// Position of the first entry.
        first: LogIndex,
        /// Chained hash of the leader's log below `first`.
        chain: u64,
        /// The entries.
        entries: Entries,
        /// The leader's decided index.
        decided: LogIndex,
    },
    /// The follower has accepted all log entries below `len` in this ballot.
    Accepted {
        /// The leader's ballot.
        ballot: Ballot,
        /// The follower's log length.
        len: LogIndex,
        /// The start of a gap before buffered entries, from which the leader must retransmit.
        missing: Option<LogIndex>,
        /// How many bytes of entries the follower can still buffer.
        credit: u64,
    },
    /// The sender has promised a higher ballot.
    Nack {
        /// The ballot promised.
        promised: Ballot,
    },
    /// Announces the decided index when there is no Accept to carry it. It is neither acknowledged nor retried, since
    /// heartbeats carry the index too.
    Decided {
        /// The leader's ballot.
        ballot: Ballot,
        /// The leader's decided index.
        decided: LogIndex,
    },
}

tagged!(BroadcastMessage {
    1 => Prepare { ballot: Plain, decided: Plain, accepted_round: Plain, len: Plain },
    2 => Promise { ballot: Plain, accepted_round: Plain, len: Plain, decided: Plain },
    3 => Pull { ballot: Plain, from: Plain },
    4 => PullReply { ballot: Plain, from: Plain, snapshot: Maybe(Plain), chain: Fixed, entries: Plain },
    5 => Sync {
        ballot: Plain,
        from: Plain,
        end: Plain,
        snapshot: Maybe(Plain),
        first: Plain,
        chain: Fixed,
        decided: Plain,
        entries: Plain,
    },
    6 => Accept { ballot: Plain, first: Plain, chain: Fixed, decided: Plain, entries: Plain },
    7 => Accepted { ballot: Plain, len: Plain, missing: Maybe(Plain), credit: Amount },
    8 => Nack { promised: Plain },
    9 => Decided { ballot: Plain, decided: Plain },
});
