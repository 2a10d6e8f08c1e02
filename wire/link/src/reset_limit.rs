//! Decides which unknown connection IDs are answered with a RESET.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;

use haystack_base::time::{Duration, Instant};

use crate::datagram::ConnectionId;

/// Maximum RESETs per second to one address (docs/reference/protocol.md#handshake).
const PER_SECOND: u32 = 10;
/// Maximum distinct addresses that get a RESET within one second.
const ADDRESSES_MAX: usize = 1024;
/// How many replaced associations are remembered, since their datagrams may still be in flight.
const RETIRED_MAX: usize = 256;

/// Rate limiter for RESETs.
#[derive(Debug, Default)]
pub(super) struct ResetLimiter {
    /// Per address: the start of the current one-second window and the RESETs in it.
    sent: BTreeMap<SocketAddr, (Instant, u32)>,
    /// Connection IDs of replaced associations. A RESET for these would cause a needless handshake.
    retired: VecDeque<ConnectionId>,
}

impl ResetLimiter {
    /// Records the connection ID of a replaced association, so that its late datagrams trigger no RESET.
    pub(super) fn retire(&mut self, id: ConnectionId) {
        if self.retired.len() >= RETIRED_MAX {
            self.retired.pop_front();
        }
        self.retired.push_back(id);
    }

    /// Whether a RESET for connection ID `unknown` may be sent to `to` now. Counts the RESET against the rate limit.
    pub(super) fn allow(&mut self, now: Instant, to: SocketAddr, unknown: ConnectionId) -> bool {
        const SECOND: Duration = Duration::from_secs(1);
        if self.retired.contains(&unknown) {
            return false;
        }
        // Source addresses can be forged, so the table is bounded. Withholding a RESET only costs time, because an
        // initiator also redials when its probes go unanswered.
        if self.sent.len() >= ADDRESSES_MAX && !self.sent.contains_key(&to) {
            self.sent.retain(|_, (since, _)| *since + SECOND > now);
            if self.sent.len() >= ADDRESSES_MAX {
                return false;
            }
        }
        let (since, count) = self.sent.entry(to).or_insert((now, 0));
        if *since + SECOND <= now {
            *since = now;
            *count = 0;
        }
        *count += 1;
        *count <= PER_SECOND
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recently_replaced_associations_get_no_reset() {
        let mut resets = ResetLimiter::default();
        let to = SocketAddr::from(([127, 0, 0, 1], 7400));
        let last = RETIRED_MAX as u64;
        (0..=last).for_each(|id| resets.retire(ConnectionId(id)));
        let mut answered = |id| resets.allow(Instant::ZERO, to, ConnectionId(id));
        assert!(answered(0) && !(1..=last).any(answered));
    }
}
