//! The table of feature levels (docs/reference/protocol.md#feature-levels).
//!
//! A [`Level`] has no order, so that other modules can only ask whether it [has](Level::has) a [`Feature`].

use core::fmt;

use crate::datagram::Levels;

/// Declares each feature under the level that adds it. The last level is [`Level::LATEST`], which is [`Level::OLDEST`] if
/// the table is empty.
macro_rules! levels {
    ($($level:literal => { $($(#[$doc:meta])+ $name:ident,)+ })*) => {
        /// Something that a node may use only once its peers are known to understand it.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Feature {
            $($($(#[$doc])+ $name,)+)*
        }

        impl Feature {
            /// The level that adds the feature.
            #[inline]
            pub const fn level(self) -> Level {
                match self {
                    $($(Self::$name)|+ => Level($level),)*
                }
            }
        }

        impl Level {
            /// The highest level that this release supports.
            pub const LATEST: Self = Self(*[Self::OLDEST.0, $($level),*].last().expect("the array has a level"));
        }
    };
}

// A released level never changes. Put a new feature under a level that no release has. The features of `Level::OLDEST` and
// below are not listed, since every peer has them. An entry has the form `10 => { Name, }`, with one documented name
// per line.
levels! {
    10 => {
        /// The directory remembers an administrator's drain across restarts of the node, which asks for its own drain with
        /// [`Order::Leave`](crate::message::plan::Order::Leave).
        LastingDrains,
        /// The coordinator decides a change only after its sender has [confirmed](crate::message::admin::AdminReply::Confirm) it.
        ConfirmedChanges,
        /// A leader accepts a request for a view with the same voters, by which the coordinator withdraws a plan.
        WithdrawnPlans,
        /// A time to live can count from [an instant](crate::message::data::Expiry::Since) of a read, and replicas tell each
        /// other [the age](crate::message::PeerMessage::StampAge) of their last time stamp.
        ExactDeadlines,
        /// The store knows [locks](crate::message::data::Test::Lock) and [registrations](crate::message::data::Test::Lease).
        Leases,
        /// Requests are [records](crate::message::query) with options, and leaders keep [reservations](crate::message::reservation)
        /// without latches.
        Reservations,
        /// The store [deletes or expires](crate::message::data::stamp_with) a queue's unacknowledged deliveries with the queue.
        LinkedDeliveries,
        /// Function libraries and loaded scripts are stored with their database, and every change of libraries writes the
        /// stamps by which a call proves that its code is current.
        DatabaseCode,
        /// Messages of pub/sub name their publishers' databases, and counts of subscriptions those of their subscribers.
        ConfinedChannels,
        /// A user can be [suspended](crate::message::shared::User::is_suspended).
        SuspendedUsers,
    }
}

/// The level that a cluster is at, or the highest that a node supports. It has the features of all lower levels too.
#[derive(Clone, Copy, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Level(u32);

impl Level {
    /// The level of stored state that names none.
    pub const FIRST: Self = Self(1);

    /// The level of the previous release. A handshake fails unless the peer supports it, so its features need no check. That
    /// holds even while a cluster's stored level is lower, because applying a log entry never depends on the level.
    pub const OLDEST: Self = Self(9);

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
