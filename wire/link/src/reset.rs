//! RESET reports an unknown connection ID. It is only a hint: it triggers a handshake and never ends a session.

use std::net::SocketAddr;

use haystack_base::time::Instant;

use super::endpoint::Endpoint;
use super::path::base_id;
use crate::datagram::{ConnectionId, Reset, put_reset};
use crate::keys::Role;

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
        // A RESET for an earlier association says nothing about the current one.
        let path = path.filter(|path| base_id(path.agreed.remote_id) == reset.unknown);
        let (Some(link), Some(path)) = (link, path) else {
            self.stats.drop_stale_reset += 1;
            return;
        };
        if let Err(reason) = reset.verify(network, path.agreed.reset_token.as_ref()) {
            self.stats.dropped[reason.index()] += 1;
            return;
        }
        // Even a valid RESET may be delayed or replayed, so the association and the session stay. The WELCOME will show
        // whether the remote still holds the session.
        let client = link.role != Role::Peer;
        self.stats.reset_in += 1;
        let called = self.handshakes.attempt(from).is_some();
        // Clients do not accept HELLOs; they reconnect on their own.
        if !client && !called {
            self.dial(now, from);
        }
    }
}
