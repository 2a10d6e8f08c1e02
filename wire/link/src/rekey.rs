//! Cluster key rotation on a running endpoint.

use std::net::SocketAddr;

use haystack_base::time::Instant;

use super::endpoint::Endpoint;
use super::{DownReason, LinkId};
use crate::keys::{KeyId, KeyRing, Role};
use crate::seal::SealError;

impl Endpoint {
    /// Replaces the key ring. The first key becomes primary, and all are accepted.
    ///
    /// Peer links switch to the primary key with a handshake that resumes their session, so no message is lost,
    /// duplicated or delayed by more than a round trip. They keep the old key until the remote accepts the new one.
    /// Client links whose key was removed are closed.
    ///
    /// Rotation takes three steps, each completed on all processes before the next: accept the new key, make it
    /// primary, remove the old key.
    ///
    /// # Errors
    /// If no key fits this process's role, or the call would turn sealing on or off. The keys are then unchanged.
    pub fn set_keys(&mut self, now: Instant, keys: KeyRing) -> Result<(), SealError> {
        // Sealing is fixed at startup. An unsealed association has no key to remove, so it would go on accepting
        // unauthenticated datagrams after a switch.
        if keys.is_empty() != self.config.keys.is_empty() {
            return Err(SealError::UnknownKey);
        }
        let before = self.handshakes.sealer.active_key();
        self.handshakes.sealer.set_keys(keys.clone())?;
        self.config.keys = keys;
        // Half-open handshakes hold derived keys, so they could otherwise complete under a removed key.
        let is_known = |key| key == KeyId::NONE || self.config.keys.find(key).is_some();
        self.handshakes.half_open.retain(|half| is_known(half.agreed.key));
        self.stats.half_open = self.handshakes.half_open.len() as u64;
        let changed = self.handshakes.sealer.active_key() != before;
        let links: Vec<(LinkId, Role, SocketAddr, Option<KeyId>)> = self
            .table
            .by_end
            .values()
            .filter_map(|id| self.link(*id))
            .map(|link| (link.id, link.role, link.addr, link.path.as_ref().map(|path| path.agreed.key)))
            .collect();
        for (id, role, addr, key) in links {
            let forgotten = key.is_some_and(|key| key != KeyId::NONE && self.config.keys.find(key).is_none());
            if role != Role::Peer {
                if forgotten {
                    // Removing its key revokes a client. Its association has derived keys, which would otherwise go on
                    // working.
                    self.end(now, id, DownReason::Closed);
                }
                continue;
            }
            if forgotten {
                // Stop using the removed key at once, but keep the session: its messages wait for the next association
                // (PL1).
                self.detach(now, id);
            }
            // Redial even if the link already uses the new primary key: the remote needs our new RESET token.
            if forgotten || (changed && key.is_some()) {
                self.dial(now, addr);
            }
        }
        if changed {
            // Restart pending handshakes, since a WELCOME under the old key would be rejected.
            let asked = self.handshakes.dials.iter().filter(|(_, dial)| dial.attempt.is_some());
            let asked: Vec<SocketAddr> = asked.map(|(addr, _)| *addr).collect();
            for addr in asked {
                self.dial(now, addr);
            }
        }
        Ok(())
    }

    /// Whether the peer link at `addr` uses a key other than the primary.
    pub(super) fn has_old_key(&self, addr: SocketAddr) -> bool {
        let link = self.table.by_addr.get(&addr).and_then(|id| self.link(*id));
        link.filter(|link| link.role == Role::Peer)
            .and_then(|link| link.path.as_ref())
            .is_some_and(|path| path.agreed.key != self.handshakes.sealer.active_key())
    }
}
