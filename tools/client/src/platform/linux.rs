//! Linux: the daemon's socket, and a clock that runs during suspend.

use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};

pub(crate) use haystack_socket::{Socket, is_family_unsupported, is_mtu_probe_failure, send_error_hint};

/// Time since boot. It includes suspend, during which the cluster goes on expiring sessions and locks.
#[expect(clippy::disallowed_methods, reason = "the driver reads the clock")]
pub(crate) fn monotonic_time() -> Duration {
    let time = clock_gettime(ClockId::Boottime);
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}
