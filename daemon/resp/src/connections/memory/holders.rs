//! The connections that hold memory of large commands or wait for it, and the pace of their clients.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use haystack_wire::Instant;

use crate::execution::backend::ConnectionId;
use crate::execution::reservations::{RETRY_PERIOD, Reservation};

const CHECK_PERIOD: Duration = Duration::from_millis(100);
/// The time over which a client's pace is measured.
const WINDOW: Duration = Duration::from_secs(1);
/// A client is slow if, at its pace, it needs more windows than this to transfer what it holds.
const WINDOWS_MAX: u64 = 5;
/// The driver reads a limited amount per loop iteration. If this much arrives per check, the daemon may be the slow one.
const BUSY_BYTES: u64 = 32 << 10;

/// The memory of a large request or transaction that has not reached the bulk lane.
#[derive(Debug)]
pub(crate) struct Intake {
    pub(crate) reservation: Arc<Reservation>,
    pub(crate) granted: usize,
    pub(crate) is_waiting: bool,
}

#[derive(Debug, Default)]
struct Pace {
    /// The start of the current window, and the connection's traffic until then.
    start: Option<(Instant, u64)>,
    checks: u64,
    is_slow: bool,
    /// The traffic at the latest check, and whether it was the same at the one before.
    latest: Option<u64>,
    is_stalled: bool,
}

#[derive(Debug, Default)]
pub(crate) struct Holders {
    paces: BTreeMap<ConnectionId, Pace>,
    due: Instant,
}

impl Holders {
    pub(crate) fn add(&mut self, now: Instant, id: ConnectionId, is_waiting: bool) {
        self.paces.entry(id).or_default();
        if is_waiting {
            self.due = self.due.min(now + RETRY_PERIOD);
        }
    }

    pub(crate) fn remove(&mut self, id: ConnectionId) {
        self.paces.remove(&id);
    }

    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        (!self.paces.is_empty()).then_some(self.due)
    }

    /// Begins a check, and returns the connections to check.
    pub(crate) fn begin_check(&mut self, now: Instant) -> Vec<ConnectionId> {
        self.due = now + CHECK_PERIOD;
        self.paces.keys().copied().collect()
    }

    /// Whether a client was slow, or transferred nothing, at the latest check.
    pub(crate) fn is_behind(&self, id: ConnectionId) -> bool {
        self.paces.get(&id).is_some_and(|pace| pace.is_slow || pace.is_stalled)
    }

    /// Whether a client is slow. Only the time in which it holds `bytes` that depend on it counts.
    pub(crate) fn is_slow(
        &mut self,
        now: Instant,
        id: ConnectionId,
        traffic: u64,
        bytes: usize,
        is_sender: bool,
    ) -> bool {
        let Some(pace) = self.paces.get_mut(&id) else { return false };
        if bytes == 0 {
            *pace = Pace::default();
            return false;
        }
        let (start, before) = *pace.start.get_or_insert((now, traffic));
        pace.checks += 1;
        pace.is_stalled = pace.latest.replace(traffic) == Some(traffic);
        if start + WINDOW <= now {
            let moved = traffic.saturating_sub(before);
            let is_throttled = is_sender && moved >= pace.checks * BUSY_BYTES;
            pace.is_slow = moved * WINDOWS_MAX < bytes as u64 && !is_throttled;
            pace.checks = 0;
            pace.start = Some((now, traffic));
        }
        pace.is_slow
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_client_is_slow_if_it_has_transferred_little_of_what_it_holds() {
        let id = ConnectionId(1);
        let start = Instant::ZERO;
        for (traffic, [first, last], expected) in
            [(19, [100, 100], true), (20, [100, 100], false), (0, [0, 100], false), (0, [100, 0], false)]
        {
            let mut holders = Holders::default();
            holders.add(start, id, false);
            assert!(!holders.is_slow(start, id, 0, first, false));
            assert_eq!(holders.is_slow(start + WINDOW, id, traffic, last, false), expected);
        }
    }
}
