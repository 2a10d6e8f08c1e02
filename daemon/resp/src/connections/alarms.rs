//! The timers of a gateway's connections.

use std::collections::BTreeSet;

use haystack_wire::Instant;

use crate::execution::backend::ConnectionId;

pub(super) type Alarms = BTreeSet<(Instant, ConnectionId, Alarm)>;

/// What a connection does when a timer fires.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Alarm {
    /// It checks how its client has reacted to a failed `EXEC`.
    Reaction,
    /// It continues its command, or its work that waits for further input.
    Resume,
    /// It continues its `HAYSTACK.CHANGES`.
    Changes,
}
