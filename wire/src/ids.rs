//! Newtypes for identifiers and log positions.

use core::fmt;
use core::ops::{Add, AddAssign, Sub};

macro_rules! id16 {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(pub [u8; 16]);

        impl $name {
            /// The first eight hexadecimal digits, enough to tell identities apart for a person.
            pub fn short(&self) -> String {
                self.0[..4].iter().map(|byte| format!("{byte:02x}")).collect()
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(&self.short())
            }
        }
    };
}

id16! {
    /// A node's 16 random bytes. An in-memory daemon gets a new ID on every start, so a process that has lost its
    /// promises can never vote as the one that made them.
    NodeId
}
id16! {
    /// A cluster's ID, generated at bootstrap.
    ClusterId
}
id16! {
    /// Hash of the configured cluster name. Separates unrelated daemons even before bootstrap.
    NetworkId
}

/// The last bytes of a durable node's id.
const DURABLE_SUFFIX: [u8; 4] = *b"disk";

/// The last bytes of the id of a client that restores a backup.
const RESTORER_SUFFIX: [u8; 8] = *b"restores";

impl NodeId {
    /// A placeholder sender ID, for messages to a receiver that may have the sender's real ID and would
    /// ignore them.
    pub const ANONYMOUS: Self = Self([0; 16]);

    /// Creates the ID of a restoring client, which daemons serve only while it owns the restore. After another client
    /// takes the restore over, daemons can thus reject the former owner's late writes without keeping a list of former
    /// owners.
    pub fn restorer(random: [u8; 16]) -> Self {
        let mut id = Self(random);
        id.0[8..].copy_from_slice(&RESTORER_SUFFIX);
        id
    }

    /// Whether this ID was made by [`Self::restorer`].
    pub fn is_restorer(&self) -> bool {
        self.0.ends_with(&RESTORER_SUFFIX)
    }

    /// Creates an ID from random bytes and encodes the storage mode in it. A node never changes its mode without
    /// getting a new ID. The partition map thus shows which voters are durable, even while they are down.
    pub fn new(random: [u8; 16], durable: bool) -> Self {
        let mut id = Self(random);
        if durable {
            id.0[12..].copy_from_slice(&DURABLE_SUFFIX);
        } else if id.is_durable() {
            id.0[15] ^= 1;
        }
        id
    }

    /// Whether the node keeps its replicas, and this id, across restarts.
    pub fn is_durable(&self) -> bool {
        self.0.ends_with(&DURABLE_SUFFIX)
    }
}

/// The default cluster name of daemons and clients.
pub const DEFAULT_CLUSTER_NAME: &str = "haystack";

impl NetworkId {
    /// The network of the cluster called `name`: the first half of the name's SHA-256.
    pub fn of_cluster(name: &str) -> Self {
        let digest = ring::digest::digest(&ring::digest::SHA256, name.as_bytes());
        let mut id = [0; 16];
        id.copy_from_slice(&digest.as_ref()[..16]);
        Self(id)
    }
}

macro_rules! number {
    ($(#[$doc:meta])* $name:ident($inner:ty)) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(pub $inner);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.fmt(f)
            }
        }
    };
}

number! {
    /// Counts the starts of a durable node, which keeps its `NodeId` across restarts. Always 0 in memory mode.
    Boot(u64)
}
number! {
    /// A replication group. Group 0 is the directory, groups from 1 on serve partitions.
    GroupId(u32)
}
number! {
    /// The number of a group's view: 0 at bootstrap, incremented by every reconfiguration.
    ViewId(u32)
}
number! {
    /// Version of the partition map.
    Epoch(u64)
}
number! {
    /// A group's lineage: 0 at bootstrap. Forced recovery starts a new one.
    HistoryId(u64)
}
number! {
    /// A position in a group's log, continuous across views. As a length or bound it is exclusive.
    LogIndex(u64)
}
number! {
    /// One of the 16,384 hash slots of the key space.
    Slot(u16)
}

impl GroupId {
    /// The directory group, whose leader is the coordinator.
    pub const DIRECTORY: Self = Self(0);
}

impl LogIndex {
    /// The start of every log.
    pub const ZERO: Self = Self(0);

    /// The distance from `earlier`, or 0 if `earlier` is higher.
    pub const fn saturating_since(self, earlier: Self) -> u64 {
        self.0.saturating_sub(earlier.0)
    }
}

impl Add<u64> for LogIndex {
    type Output = Self;
    fn add(self, count: u64) -> Self {
        Self(self.0 + count)
    }
}

impl AddAssign<u64> for LogIndex {
    fn add_assign(&mut self, count: u64) {
        self.0 += count;
    }
}

impl Sub for LogIndex {
    type Output = u64;
    fn sub(self, earlier: Self) -> u64 {
        self.0 - earlier.0
    }
}

/// One end of a link: a node and its boot.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LinkEnd {
    /// The node's identity.
    pub node: NodeId,
    /// The node's boot number.
    pub boot: Boot,
}

/// A Paxos ballot, scoped to a group's view. Ballots are compared by `n`, then `priority`, then `node`.
///
/// `Ballot::default()` is below every ballot that a node ever leads with.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Ballot {
    /// The round number, higher than any that the candidate has seen.
    pub n: u64,
    /// Preference among candidates of one round: spreads leaders over nodes.
    pub priority: u32,
    /// The candidate, so that no two ballots are the same.
    pub node: NodeId,
}

/// Identifies a client session by its group and the position of the log entry that opened it. Clients cannot choose the
/// ID, so an unknown ID always means that the session has expired.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SessionId {
    /// The group that opened the session.
    pub group: GroupId,
    /// The position of the opening entry.
    pub index: LogIndex,
}

/// The version of a key: the position of the write that made it. Versions of one key only grow.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Version {
    /// The group that applied the write.
    pub group: GroupId,
    /// The position of the write in that group's log.
    pub index: LogIndex,
}

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.group, self.index)
    }
}

/// Identifies a connection to its receiver, which picks it at random for each handshake, so that packets of an earlier
/// association cannot match.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ConnectionId(pub u64);
