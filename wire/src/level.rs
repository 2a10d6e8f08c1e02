//! The table of feature levels (docs/reference/protocol.md#feature-levels).
//!
//! A [`Level`] has no order, so that other modules can only ask whether it [has](Level::has) a [`Feature`].
//!
//! # Limits below level 5
//!
//! Below level 5, each command, MULTI or script must finish within `resp_timeout`, and has the following limits. Below
//! level 4, a native transaction has at most 10,000 conditions and operations, and a time to live is at most 10 years.
//!
//! | Item | Limit |
//! |---|---|
//! | Value | 1 MiB by default; `value_limit` can raise that to 1.5 MiB |
//! | Stream entry | 3 MiB |
//! | Request | 8 MiB and 65,536 arguments |
//! | Commands queued in MULTI | 64,000 commands and 8 MiB. Each argument counts as its size plus 32 bytes |
//! | Keys accessed | 32,000. Below level 4, the limit can be as low as 3,333 |
//! | Data written | 3.5 MiB. Each key's name counts up to three times |
//! | Messages published | 1.5 MiB |
//! | Data read | 3.5 MiB of strings per partition, and 16 MiB in all |
//! | Elements changed | 65,536. A sorted set's member counts as two or three elements |
//! | Elements read | 200,000 |
//! | Elements searched by LINSERT, LPOS or LREM | 2,000,000 |
//! | Total elements read or written | 1,000,000 |
//! | Script | 100 ms and 32 MiB of memory. A script with a large input gets up to 1,124 ms and 96 MiB |
//! | LTRIM, ZREMRANGE commands | They fail only if both the removed part and the remaining part exceed the limits above |
//! | Stream trim with `~` | Stops after removing 32,768 entries or 2 MiB |
//! | Exact stream trim | Fails if it would remove over 65,536 entries or 16 MiB |
//! | Stream trim that keeps at most a third of the entries | May remove any amount, if it keeps at most 32,768 entries and 2 MiB |

use core::fmt;

use crate::datagram::Levels;

/// Declares each feature under the level that adds it. The last level is [`Level::LATEST`].
macro_rules! levels {
    ($($level:literal => { $($(#[$doc:meta])+ $name:ident,)+ })+) => {
        /// Something that a node may use only once its peers are known to understand it.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Feature {
            $($($(#[$doc])+ $name,)+)+
        }

        impl Feature {
            /// The level that adds the feature.
            #[inline]
            pub const fn level(self) -> Level {
                match self {
                    $($(Self::$name)|+ => Level($level),)+
                }
            }
        }

        impl Level {
            /// The highest level that this release supports.
            pub const LATEST: Self = Self(*[$($level),+].last().expect("the table has a level"));
        }
    };
}

// A released level never changes. Put a new feature under a level that no release has.
levels! {
    2 => {
        /// Profiles, in which nodes state their levels, and `Maintenance` requests.
        Profiles,
        /// The comparison of replicas by their digests.
        Digests,
        /// Restores.
        Restores,
    }
    3 => {
        /// Expiry, counters, transactions, prefixes and watches.
        Transactions,
    }
    4 => {
        /// Collections, databases and pub/sub, with the turns and merged commits that they need.
        Collections,
        /// Point-in-time backups.
        Backups,
        /// Higher limits on a transaction's operations and on a time to live.
        HigherLimits,
        /// The view messages `Prepared`, `Retain` and `Saving`.
        ViewProgress,
        /// Load reports and automatic splits.
        Splitting,
        /// Histories whose IDs derive from the time.
        TimedHistories,
        /// Requests about the replicas in a node's quarantine. Only the receiver must support them.
        Quarantine,
    }
    5 => {
        /// Large commits, and values above [`VALUE_LIMIT`](crate::message::client::VALUE_LIMIT).
        LargeValues,
        /// Consumer groups. Earlier releases would omit them from backups, and lose them in trims.
        ConsumerGroups,
        /// Deadlines that keep the date that a client gave.
        Dates,
        /// Forwarded commands and their receipts.
        Forwarding,
        /// `GatewayReport`. Only the receiver must support it.
        GatewayReports,
        /// `Question` and `RedisLoad`. Only the receiver must support them.
        Inspection,
    }
    6 => {
        /// The shared configuration.
        SharedConfig,
        /// Reads and writes of parts of strings.
        Patches,
        /// Commits with predecessors.
        Chains,
        /// `LargeCall::HidingSlice`.
        HiddenCuts,
        /// `ReadVote`, and the read lease as a cluster setting.
        ReadVotes,
        /// The trackers of client-side caching.
        Tracking,
    }
    7 => {
        /// The shared configuration's [extension](crate::message::shared::Extension), with the named settings and the
        /// backup ledger.
        ExtendedConfig,
        /// Mandates for a bootstrap, and clusters that await a restore.
        Mandates,
        /// Counts of the connections that use each password. Only the receiver must support them.
        LoginCounts,
        /// Cache rules and eviction.
        Caches,
        /// All nodes pack their records. Without it, a node may run an earlier release or return to one, so every node
        /// counts unpacked sizes.
        PackedRecords,
        /// Heartbeat replies that report a slow disk.
        SlowDisks,
    }
    8 => {
        /// Replicas tell each other when cached keys were used.
        SharedRecency,
        /// The setting `preferred_zones`.
        PreferredZones,
        /// Flushes that take one log entry per partition.
        Flushes,
        /// Additions to collections that need no read.
        Additions,
        /// The concerns of a Redis port that refuses connections, in checkups.
        ConnectionConcerns,
    }
    9 => {
        /// The concern of a node that is in memory mode without having been told so. Only the receiver must support it.
        MemoryModeConcern,
    }
}

/// The level that a cluster is at, or the highest that a node supports. It has the features of all lower levels too.
#[derive(Clone, Copy, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Level(u32);

impl Level {
    /// The level of the first release, which predates feature levels.
    pub const FIRST: Self = Self(1);

    /// The level of the previous release. Every peer supports it, so its features need no check.
    pub const OLDEST: Self = Self(8);

    /// The level that reserves the key prefixes in [`LEVEL_4_PREFIXES`](crate::database::LEVEL_4_PREFIXES).
    const RESERVING: Self = Self(4);

    /// The level with this number, which this release need not support.
    pub const fn new(number: u32) -> Self {
        Self(number)
    }

    /// The number for encodings and output.
    pub const fn number(self) -> u32 {
        self.0
    }

    /// Whether a cluster at this level serves Redis clients. One at a lower level keeps its data, and must be raised.
    pub const fn is_served(self) -> bool {
        self.includes(Self::OLDEST)
    }

    /// Whether users may have stored keys that a higher level would hide. Only `upgrade finalize`, which looks for such
    /// keys, raises this level.
    pub const fn may_hide_keys(self) -> bool {
        !self.includes(Self::RESERVING)
    }

    /// Why a cluster at this level serves no Redis clients, and the remedy.
    pub fn obstacle(self) -> Option<String> {
        let remedy = if self.may_hide_keys() {
            "run `haystackctl upgrade finalize`"
        } else {
            "the nodes raise it once the coordinator runs this release, or all members run at least the previous one"
        };
        (!self.is_served()).then(|| {
            format!(
                "the cluster is at feature level {self}, and Redis clients need {}: {remedy}",
                Self::OLDEST
            )
        })
    }

    /// Whether the level has a feature.
    #[inline]
    pub const fn has(self, feature: Feature) -> bool {
        self.includes(feature.level())
    }

    /// Like [`Self::has`], for a request of a user.
    ///
    /// # Errors
    /// If the cluster, which is at this level, lacks the feature.
    pub const fn require(self, feature: Feature) -> Result<(), LevelTooLow> {
        if self.has(feature) { Ok(()) } else { Err(LevelTooLow { needed: feature.level(), current: self }) }
    }

    /// Whether the level has all features of another.
    #[inline]
    pub const fn includes(self, other: Self) -> bool {
        self.0 >= other.0
    }

    /// The lower of two levels.
    #[must_use]
    pub const fn min(self, other: Self) -> Self {
        if self.includes(other) { other } else { self }
    }

    /// The higher of two levels.
    #[must_use]
    pub const fn max(self, other: Self) -> Self {
        if self.includes(other) { self } else { other }
    }

    /// This level, raised if it lacks the feature.
    #[must_use]
    pub const fn with(self, feature: Feature) -> Self {
        self.max(feature.level())
    }

    /// The levels that a program announces in its handshakes, if this is the highest that it supports.
    pub const fn window(self) -> Levels {
        Levels { oldest: Self::OLDEST.min(self).0, latest: self.0 }
    }

    /// The next lower level.
    #[must_use]
    pub const fn previous(self) -> Self {
        Self(self.0 - 1)
    }
}

impl Default for Level {
    fn default() -> Self {
        Self::FIRST
    }
}

impl fmt::Display for Level {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl fmt::Debug for Level {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// The refusal of a request that the cluster's level does not allow yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LevelTooLow {
    needed: Level,
    current: Level,
}

impl fmt::Display for LevelTooLow {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { needed, current } = self;
        let remedy = "upgrade all nodes, and run `haystackctl upgrade finalize`";
        write!(f, "this needs feature level {needed}, and the cluster is at {current}: {remedy}")
    }
}
