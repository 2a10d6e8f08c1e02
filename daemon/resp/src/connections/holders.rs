//! The connections that hold a part of the bulk lane's budget, or wait for one.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use haystack_wire::Instant;

use crate::execution::backend::ConnectionId;
use crate::execution::budget::Reservation;

/// How often connections that wait for memory ask again. Other threads free it without notice.
const RETRY_PERIOD: Duration = Duration::from_millis(5);
const CHECK_PERIOD: Duration = Duration::from_millis(500);
/// While others wait for memory, a holder's client must send or read this much in this time.
const PROGRESS_BYTES_MIN: u64 = 256 << 10;
const PROGRESS_TIME: Duration = Duration::from_secs(10);

/// The memory of a large request or transaction that has not reached the bulk lane.
#[derive(Debug)]
pub(super) struct Intake {
    pub(super) reservation: Arc<Reservation>,
    pub(super) granted: usize,
    pub(super) is_waiting: bool,
}

#[derive(Debug, Default)]
pub(super) struct Holders {
    /// When each connection last made progress, and its traffic until then.
    progress: BTreeMap<ConnectionId, (Instant, u64)>,
    due: Instant,
}

impl Holders {
    pub(super) fn add(&mut self, now: Instant, id: ConnectionId, is_waiting: bool) {
        self.progress.entry(id).or_insert((now, 0));
        if is_waiting {
            self.due = self.due.min(now + RETRY_PERIOD);
        }
    }

    pub(super) fn remove(&mut self, id: ConnectionId) {
        self.progress.remove(&id);
    }

    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        (!self.progress.is_empty()).then_some(self.due)
    }

    /// Begins a check, and returns the connections to check.
    pub(super) fn begin_check(&mut self, now: Instant) -> Vec<ConnectionId> {
        self.due = now + CHECK_PERIOD;
        self.progress.keys().copied().collect()
    }

    /// Whether a connection has transferred too little for too long. Only the time in which it `harms` others counts.
    pub(super) fn is_stalled(&mut self, now: Instant, id: ConnectionId, traffic: u64, harms: bool) -> bool {
        let Some(last) = self.progress.get_mut(&id) else { return false };
        if !harms || traffic >= last.1 + PROGRESS_BYTES_MIN {
            *last = (now, traffic);
        }
        last.0 + PROGRESS_TIME <= now
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_slow_holder_that_delays_others_is_stalled() {
        let id = ConnectionId(1);
        let end = Instant::ZERO + PROGRESS_TIME;
        for (traffic, harms, expected) in
            [(1, true, true), (1, false, false), (PROGRESS_BYTES_MIN, true, false)]
        {
            let mut holders = Holders::default();
            holders.add(Instant::ZERO, id, false);
            assert_eq!(holders.is_stalled(end, id, traffic, harms), expected);
        }
    }
}
