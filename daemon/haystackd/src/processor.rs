//! The processor time that this process uses, and may use.

use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};

/// The latest quota, or 0 for none.
static QUOTA: AtomicU32 = AtomicU32::new(0);

/// The processor time of all threads so far. This costs a system call.
#[expect(clippy::disallowed_methods, reason = "processor time is no instant")]
pub(crate) fn used() -> Duration {
    Duration::try_from(clock_gettime(ClockId::ProcessCPUTime)).unwrap_or_default()
}

/// Reads the quota again, since it can change while the daemon runs. This reads files, so the event loop must not call it.
pub(crate) fn review_quota() {
    QUOTA.store(haystack_input::cgroup::processor_quota().map_or(0, |quota| quota.max(1)), Relaxed);
}

/// The thousandths of a core to which the process is limited, if it is.
pub(crate) fn quota_permille() -> Option<u32> {
    Some(QUOTA.load(Relaxed)).filter(|quota| *quota > 0)
}
