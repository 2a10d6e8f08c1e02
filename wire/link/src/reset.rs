//! RESET reports an unknown connection ID. It is only a hint: it triggers a handshake and never ends a session.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;

use haystack_base::time::{Duration, Instant};

use super::endpoint::Endpoint;
use super::path::base_id;
use crate::datagram::{ConnectionId, Reset, put_reset};
use crate::keys::Role;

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
    fn allow(&mut self, now: Instant, to: SocketAddr, unknown: ConnectionId) -> bool {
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

impl Endpoint {
    /// Sends a RESET for an unknown connection ID, subject to the rate limit.
    pub(super) fn send_reset(
        &mut self,
        now: Instant,
        to: SocketAddr,
        unknown: ConnectionId,
        trigger_len: usize,
    ) {
        if !self.config.accepts {
            return;
        }
        let mut out = Vec::new();
        let network = self.config.network;
        let keys = &self.config.keys;
        // The source is not validated. `put_reset` writes only a RESET that is shorter than its trigger, so it cannot
        // amplify traffic.
        if self.handshakes.resets.allow(now, to, unknown)
            && put_reset(&mut out, trigger_len, unknown, network, keys)
        {
            self.stats.reset_out += 1;
            self.post(to, out);
        } else {
            self.stats.reset_suppressed += 1;
        }
    }

    /// Verifies a RESET and starts a new handshake with its sender.
    pub(super) fn handle_reset(&mut self, now: Instant, from: SocketAddr, reset: &Reset) {
        let network = self.config.network;
        let link = self.table.by_addr.get(&from).and_then(|id| self.link(*id));
        let path = link.and_then(|link| link.path.as_deref());
        let (Some(link), Some(path)) = (link, path) else {
            self.stats.drop_stale_reset += 1;
            return;
        };
        // A RESET for an earlier association says nothing about the current one.
        if base_id(path.agreed.remote_id) != reset.unknown {
            self.stats.drop_stale_reset += 1;
            return;
        }
        if let Err(reason) = reset.verify(network, path.agreed.reset_token.as_ref()) {
            self.stats.dropped[reason.index()] += 1;
            return;
        }
        // Even a valid RESET may be delayed or replayed, so the association and the session stay. The WELCOME will show
        // whether the remote still holds the session.
        let client = link.role != Role::Peer;
        self.stats.reset_in += 1;
        let called = self.handshakes.dials.get(&from).is_some_and(|dial| dial.attempt.is_some());
        // Clients do not accept HELLOs; they reconnect on their own.
        if !client && !called {
            self.dial(now, from);
        }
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
