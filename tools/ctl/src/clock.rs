//! The clocks.

use std::time::Duration;

pub(crate) use haystack_console::clock::{Limit, now, pause, unix_ms, wall};

/// A monotonic time that all processes of this host share.
#[expect(clippy::disallowed_methods, reason = "a supervisor and its parent compare their times")]
pub(crate) fn uptime() -> Duration {
    Duration::try_from(rustix::time::clock_gettime(crate::platform::CLOCK)).unwrap_or_default()
}
