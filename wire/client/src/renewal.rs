//! Decides when to replace the sessions that may have no owner (daemon/core/src/group/owners.rs).
//!
//! A session that was opened below [`Feature::Grants`] is open to every shared key, and a busy one would never end.

use std::time::Duration;

use haystack_wire::Instant;
use haystack_wire::level::{Feature, Level};

/// A leader may learn of a level later than the client, and record no owner until then. This is far longer than that takes.
const LEADERS_DELAY: Duration = Duration::from_secs(30);

/// What the client knows about the owners of its sessions.
#[derive(Clone, Copy, Debug, Default)]
pub(super) enum Renewal {
    /// The client has seen no level without owners, or has replaced the sessions of that time.
    #[default]
    Needless,
    /// The cluster records no owners yet.
    AwaitsLevel,
    /// The sessions were replaced once, and will be again at this time.
    AwaitsLeaders(Instant),
}

impl Renewal {
    /// Notes the cluster's level. Returns whether to replace all sessions now.
    pub(super) fn advance(&mut self, now: Instant, level: Level) -> bool {
        let (next, is_due) = match *self {
            _ if !level.has(Feature::Grants) => (Self::AwaitsLevel, false),
            Self::AwaitsLevel => (Self::AwaitsLeaders(now + LEADERS_DELAY), true),
            Self::AwaitsLeaders(due) if now >= due => (Self::Needless, true),
            unchanged => (unchanged, false),
        };
        *self = next;
        is_due
    }
}
