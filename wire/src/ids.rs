//! Newtypes for identifiers and log positions.

use core::fmt;
use core::ops::{Add, AddAssign, Sub};
use core::str::FromStr;

pub use haystack_base::ids::{
    Boot, ClusterId, ConnectionId, DEFAULT_CLUSTER_NAME, LinkEnd, NetworkId, NodeId,
};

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
///
/// It is printed and parsed as `GROUP.INDEX`, such as `3.1207`.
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

impl FromStr for Version {
    type Err = InvalidVersion;

    fn from_str(text: &str) -> Result<Self, InvalidVersion> {
        let version = text.split_once('.').and_then(|(group, index)| {
            Some(Self { group: GroupId(group.parse().ok()?), index: LogIndex(index.parse().ok()?) })
        });
        version.ok_or_else(|| InvalidVersion(text.to_owned()))
    }
}

/// The error of parsing a text that is not a [`Version`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct InvalidVersion(String);

impl fmt::Display for InvalidVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "invalid version `{}`: versions look like `3.1207`", self.0)
    }
}

impl core::error::Error for InvalidVersion {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_version_parses_from_the_text_that_it_prints() {
        for (group, index) in [(0, 0), (3, 1207), (u32::MAX, u64::MAX)] {
            let version = Version { group: GroupId(group), index: LogIndex(index) };
            assert_eq!(version.to_string().parse(), Ok(version));
        }
        for text in ["", "7", "3.", ".7", "3.1.2", "-1.2", "3.x", " 3.1", "4294967296.1"] {
            let error = text.parse::<Version>().unwrap_err().to_string();
            assert_eq!(error, format!("invalid version `{text}`: versions look like `3.1207`"));
        }
    }
}
