//! Replaces the keys of an association before they reach the AES-GCM usage limits (RFC 9001, section 6.6).
//!
//! New keys come from an ordinary handshake that resumes the session. Each end counts packets in both directions and
//! can trigger that handshake, so the limits hold even if the other end runs a release that does not track key usage.
//!
//! The *usage* of the current keys is the number of packets sent in the busier direction:
//!
//! | Usage | Action |
//! |---|---|
//! | 2^22 | The client, or the daemon with the lower node id, starts a handshake. |
//! | 5 x 2^20 | The daemon with the higher node id starts a handshake. On a client's link, the daemon requests one by sending RESET. |
//! | 2^23 | The keys are discarded. Messages wait for the next handshake. |
//!
//! Long datagrams that fail authentication do not count toward the limit of their key.

use haystack_base::time::Instant;

use super::LinkId;
use super::endpoint::Endpoint;
use super::path::{Path, base_id};
use crate::datagram::put_reset;
use crate::keys::Role;

/// How many times key usage is checked over a key's lifetime. A failed request for new keys is retried at the next
/// check.
const CHECKS_PER_KEY: u64 = 64;

impl Path {
    /// Packets processed with the more heavily used of the two keys. Rejected packets count like authentic ones, which keeps
    /// forgery attempts far below the integrity limit of 2^52.
    pub(super) fn key_usage(&self) -> u64 {
        self.sent.next().max(self.received.next() + self.rejected)
    }
}

impl Endpoint {
    /// Requests new keys for a link if they are due, and drops the association if its keys are used up.
    #[cold]
    pub(super) fn check_key_usage(&mut self, now: Instant, id: LinkId) {
        let limit = self.config.limits.packets_per_key;
        let Some(link) = self.table.get_mut(id) else { return };
        let Some(path) = link.path.as_deref_mut() else { return };
        if !path.agreed.tx.is_sealed() {
            path.next_key_check = u64::MAX;
            return;
        }
        let usage = path.key_usage();
        path.next_key_check = (usage + limit.div_ceil(CHECKS_PER_KEY)).min(limit);
        // The two ends use different thresholds, so that they do not both start a handshake at the same time.
        let to_client = link.role != Role::Peer;
        let goes_first = if link.of_client { !to_client } else { self.config.local.node < link.remote.node };
        let threshold = if goes_first { limit / 2 } else { limit / 8 * 5 };
        if usage < threshold {
            return;
        }
        let addr = link.addr;
        let local_id = base_id(path.agreed.local_id);
        if to_client {
            // Clients do not accept handshakes, so send a RESET to make the client start one. Its address is validated,
            // so the anti-amplification limit does not apply.
            let mut reset = Vec::new();
            if put_reset(&mut reset, usize::MAX, local_id, self.config.network, &self.config.keys) {
                self.stats.reset_out += 1;
                self.post(addr, reset);
            }
        } else if self.handshakes.attempt(addr).is_none() {
            self.dial(now, addr);
        }
        if usage >= limit {
            // No handshake has succeeded in time. The keys must go, but the session stays, so its messages only wait
            // (PL1).
            self.detach(now, id);
        }
    }
}
