//! The encodings inside a durable node's files (docs/reference/files.md). `haystack_core::storage` frames and checksums them.
//!
//! # Notation
//!
//! The types `c` and `n` are QUIC varints: a `c` is at most 2^60, and an `n` is below 2^32. An `id` has 16 bytes, and a
//! `flag` is one byte. `T?` is a flag, followed by a T if the flag is set. Lists `[T]`, `text` and `bytes` begin with their
//! length as a varint. A number after a type, as in `text (64)`, is its maximum length.
//!
//! # Manifest
//!
//! | Field | Bytes |
//! |---|---|
//! | Node | id; must match the identity file's current node id |
//! | Inode | u64: the inode number of `data`. Two special values mark `data` as a copy: 0 if the original node was found running, and 2^64 - 1 if the copy is outdated |
//! | Lineage | u64: XXH3-64 of the cluster id followed by the distinct nonzero history numbers, each a u64, in ascending order |
//! | Revoked | u8?: why the node gave up its id: 1 removed, 2 rolled back, 3 copied |
//! | Boots | `[boot c, batches c]` (64), oldest first: for each start of the daemon, its boot number and how many log batches existed then |
//! | Segment size | c: a multiple of 4 KiB up to 256 MiB; new directories use 16 MiB |
//! | Extents | `[segment c, offset c, salt u64, first batch c]`, in log order; at least one |
//!
//! # Stamp
//!
//! The daemon writes a new stamp at each start. A missing or unreadable stamp does not prevent a start.
//!
//! | Field | Bytes |
//! |---|---|
//! | Inode | u64: the inode number of the stamp file |
//! | Birth times | u64? of the stamp and u64? of `data`, in nanoseconds since the Unix epoch |
//! | Restored | flag: the files were restored from a copy, and peers have not yet confirmed that they are current |
//!
//! # Records
//!
//! `Record` has the fields of each record, and the `tagged!` tables at the end of this file have their tags and encodings.
//! A Peers record lists at most 1,024 peers.

use bytes::Bytes;

use crate::ids::{Ballot, Epoch, GroupId, HistoryId, LogIndex, NodeId, ViewId};
use crate::message::broadcast::Entries;
pub use crate::message::copies::BOOTS_MAX;
use crate::message::directory::{NODES_LIMIT, PartitionMap};
use crate::message::format::{Blob, Boxed, Counter, Fixed, Flag, Many, Maybe, Plain, record, tagged};
use crate::message::maintenance::{ClusterMode, SyncMark};
use crate::message::snapshot::Part;
use crate::message::view::ViewStart;
use crate::message::{PIECE_LIMIT, SnapshotId};

/// The root metadata of a data directory: the node that owns it and the location of its write-ahead log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Manifest {
    /// The node that owns the directory.
    pub node: NodeId,
    /// The directory's inode number, or 0 once peers have shown it to be a copy. `u64::MAX` marks an outdated copy.
    pub inode: u64,
    /// A hash of the cluster's id and its histories.
    pub lineage: u64,
    /// Set if the node must not use this directory again.
    pub revoked: Option<Revocation>,
    /// Recent boots, oldest first, each with the number of log batches found at startup.
    pub boots: Vec<SyncMark>,
    /// The size of every segment.
    pub segment_bytes: u64,
    /// The extents that make up the log, in order.
    pub extents: Vec<Extent>,
}

/// File system metadata of the stamp file and data directory, recorded to detect copies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stamp {
    /// The stamp's inode number.
    pub inode: u64,
    /// The stamp file's birth time in nanoseconds, if the file system records one.
    pub born: Option<u64>,
    /// The directory's birth time in nanoseconds, if recorded.
    pub directory_born: Option<u64>,
    /// Whether the files were restored from a copy, and the node's peers have yet to confirm them.
    pub is_restored: bool,
}

/// Why a node gave up its id.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Revocation {
    /// The cluster removed the node.
    Removed,
    /// The disk was rolled back: a peer saw the node sync more of its log than the directory now holds.
    RolledBack,
    /// An operator declared the directory a copy.
    Copied,
}

/// Consecutive batches in one segment. The extent ends where the next one begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Extent {
    /// The segment's number.
    pub file: u64,
    /// The position of the first batch, in bytes.
    pub offset: u64,
    /// A random number that distinguishes this extent's sectors from older contents.
    pub salt: u64,
    /// The number of the first batch.
    pub first_batch: u64,
}

/// Where the replay of a stream gets its initial state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Origin {
    /// The stream starts with an empty state.
    Empty,
    /// The stream starts with the state in a checkpoint file.
    Checkpoint {
        /// The file's number.
        file: u64,
    },
    /// The state is split off during the replay of the parent's stream.
    Split {
        /// The parent partition's stream.
        parent: u64,
    },
}

/// The last view in which a removed replica voted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Tombstone {
    /// The history (lineage) of the group.
    pub history: HistoryId,
    /// The view.
    pub view: ViewId,
}

/// What a node remembers of a replica that it has removed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Retired {
    /// The replication group.
    pub group: GroupId,
    /// The node must never vote in this view or an earlier one again.
    pub voted: Option<Tombstone>,
    /// The group's newest known view. It is stored because, after a power cut, this node may be the only one that knows
    /// of the view.
    pub next: Option<ViewStart>,
}

/// The latest sync position that a peer has reported.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Witness {
    /// The peer.
    pub node: NodeId,
    /// The peer's sync position.
    pub mark: SyncMark,
}

/// What a node has learned from its peers' profiles.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PeerFacts {
    /// The epoch at which `mode` was in effect.
    pub epoch: Epoch,
    /// The newest cluster mode that the node knows.
    pub mode: ClusterMode,
    /// The sync positions of durable peers.
    pub witnesses: Vec<Witness>,
}

/// A record of the write-ahead log.
///
/// A *stream* is a period in which a replica's state follows from its log entries alone. Installing a snapshot or a
/// forced recovery starts another. A *base* is a point from which a stream can be replayed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Record {
    /// Starts a base. Records with the replica's ballots and unapplied entries follow. Replay ignores the base until a
    /// [`Self::Commit`] names it.
    Begin {
        /// The stream.
        stream: u64,
        /// The base's number.
        base: u64,
        /// The source of the base's state.
        origin: Origin,
        /// The replica's view.
        view: ViewStart,
        /// The position and digest of the base's state.
        snapshot: SnapshotId,
    },
    /// From now on, the group's replica is replayed from this base.
    Commit {
        /// The replication group.
        group: GroupId,
        /// The stream.
        stream: u64,
        /// The base.
        base: u64,
    },
    /// Truncates the replica's log at `first`, then appends to it.
    Append {
        /// The stream.
        stream: u64,
        /// The index of the first entry.
        first: LogIndex,
        /// The chain hash below `first`.
        chain: u64,
        /// The decided index.
        decided: LogIndex,
        /// The entries.
        entries: Entries,
    },
    /// The replica's ballots.
    Ballots {
        /// The stream.
        stream: u64,
        /// The highest ballot promised.
        promised: Ballot,
        /// The ballot in which the replica last accepted log entries.
        accepted_round: Ballot,
    },
    /// The replica has entered a view.
    View {
        /// The stream.
        stream: u64,
        /// The view.
        view: ViewStart,
    },
    /// The group has no replica here any more.
    Drop {
        /// The replication group.
        group: GroupId,
        /// Whether a forced recovery overruled the replica. Its stream is then kept until [`Self::Exported`].
        overruled: bool,
    },
    /// Records that a replica overruled by forced recovery has been saved in quarantine, so its stream may be dropped.
    Exported {
        /// The overruled replica's stream.
        stream: u64,
    },
    /// Records a removed replica. Replaces the previous record of this kind for the same group.
    Retired(Retired),
    /// The partition map.
    Map(Box<PartitionMap>),
    /// Records what the node has learned from its peers. Replaces the previous record of this kind.
    Peers(PeerFacts),
    /// The cluster was abandoned: forget its map, peers and retired replicas.
    Abandoned,
}

/// A frame of a checkpoint file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CheckpointFrame {
    /// The first frame.
    Header {
        /// The replica's view.
        view: ViewStart,
        /// The position and digest of the state.
        snapshot: SnapshotId,
    },
    /// A piece of the state, encoded as in a snapshot transfer.
    Piece {
        /// The part of the state at which this piece starts.
        part: Part,
        /// Whether the part continues in the next frame.
        more: bool,
        /// The encoded state data.
        bytes: Bytes,
    },
}

record!(Manifest {
    node: Plain,
    inode: Fixed,
    lineage: Fixed,
    revoked: Maybe(Plain),
    boots: Many::of(BOOTS_MAX, 2, Plain),
    segment_bytes: Counter,
    extents: Many::of(usize::MAX, 11, Plain)
});
record!(Stamp { inode: Fixed, born: Maybe(Fixed), directory_born: Maybe(Fixed), is_restored: Flag });
record!(Extent { file: Counter, offset: Counter, salt: Fixed, first_batch: Counter });
record!(Tombstone { history: Plain, view: Plain });
record!(Retired { group: Plain, voted: Maybe(Plain), next: Maybe(Plain) });
record!(Witness { node: Plain, mark: Plain });
record!(PeerFacts { epoch: Plain, mode: Plain, witnesses: Many::cut(NODES_LIMIT, 18, Plain) });
tagged!(Revocation { 1 => Removed, 2 => RolledBack, 3 => Copied });
tagged!(Origin { 1 => Empty, 2 => Checkpoint { file: Counter }, 3 => Split { parent: Counter } });
tagged!(Record {
    1 => Begin { stream: Counter, base: Counter, origin: Plain, view: Plain, snapshot: Plain },
    2 => Commit { group: Plain, stream: Counter, base: Counter },
    3 => Append { stream: Counter, first: Plain, chain: Fixed, decided: Plain, entries: Plain },
    4 => Ballots { stream: Counter, promised: Plain, accepted_round: Plain },
    5 => View { stream: Counter, view: Plain },
    6 => Drop { group: Plain, overruled: Flag },
    7 => Exported { stream: Counter },
    8 => Retired(retired: Plain),
    9 => Map(map: Boxed),
    10 => Peers(facts: Plain),
    11 => Abandoned,
});
tagged!(CheckpointFrame {
    1 => Header { view: Plain, snapshot: Plain },
    2 => Piece { part: Plain, more: Flag, bytes: Blob(PIECE_LIMIT) },
});
