//! Notices the splits during a `verify` run.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use haystack_client::Connection;

use super::POLL_PERIOD;
use super::layout::Layout;
use super::plan::Plan;
use crate::clock::pause;

/// The interval between requests for the layout, and the timeout of each.
const SURVEY_PERIOD: Duration = Duration::from_secs(1);

/// Extends the plan to the partitions that splits create, until the run ends. The clients cannot do that: one whose
/// keys stay in their partitions never gets a newer map.
pub(super) fn follow(
    mut known: Layout,
    connection: &mut Connection,
    plan: &Plan,
    start: Instant,
    stop: &AtomicBool,
) {
    let timeout = connection.timeout();
    connection.set_timeout(SURVEY_PERIOD);
    let mut is_last = false;
    while !is_last {
        let due = plan.duration.min(start.elapsed() + SURVEY_PERIOD);
        while start.elapsed() < due && !stop.load(Ordering::Relaxed) {
            pause(POLL_PERIOD.min(due.saturating_sub(start.elapsed())));
        }
        is_last = due == plan.duration || stop.load(Ordering::Relaxed);
        // A failure is expected during faults, and the clients report the outage.
        if let Ok(seen) = connection.status().map(|status| Layout::of_status(&status))
            && seen.version > known.version
        {
            plan.cover(&seen);
            known = seen;
        }
    }
    connection.set_timeout(timeout);
}
