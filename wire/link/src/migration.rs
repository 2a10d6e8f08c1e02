//! Address migration without a new handshake, for example after NAT rebinding.
//!
//! A new highest-numbered packet from another address suggests that the remote has moved. An attacker could have
//! forwarded it, so the address must first answer a sealed challenge (RFC 9000, section 9). Until then, traffic keeps
//! going to the old address. The new one gets one challenge per probe timeout, and never more bytes than it sent.

use std::net::SocketAddr;

use haystack_base::time::Instant;

use super::LinkId;
use super::endpoint::Endpoint;
use super::path::Candidate;
use crate::datagram::SHORT_HEADER_BYTES;
use crate::frame::Frame;

impl Endpoint {
    /// Challenges `from` if the highest-numbered packet, of `len` bytes, came from a new address.
    pub(super) fn on_source(&mut self, now: Instant, id: LinkId, from: SocketAddr, len: usize) {
        let Some(path) = self.table.get_mut(id).and_then(|link| link.path.as_deref_mut()) else { return };
        if path.agreed.addr == from {
            // The remote has not moved: any packet from the candidate address was rerouted or forwarded.
            path.candidate = None;
            return;
        }
        if path.candidate.is_none_or(|candidate| candidate.addr != from) {
            // Each candidate gets its own unpredictable challenge, sent only to its address. A matching response
            // therefore proves that datagrams sent there reach the remote. There is one candidate at a time, which
            // bounds the state.
            let challenge = self.rng.bytes();
            path.candidate = Some(Candidate { addr: from, challenge, received: 0, again_at: now });
        }
        let Some(candidate) = &mut path.candidate else { return };
        candidate.received += len;
        let frame = Frame::PathChallenge(candidate.challenge);
        let cost = SHORT_HEADER_BYTES + frame.encoded_len() + path.agreed.tx.trailer();
        // The source may be forged. Sending no more than arrived from it keeps the link from amplifying traffic.
        if candidate.received >= cost && candidate.again_at <= now {
            candidate.received = 0;
            candidate.again_at = now + path.rtt.probe_timeout();
            self.send_frame_to(now, id, from, &frame);
        }
    }

    /// Migrates the link to the candidate address if `data` matches its challenge.
    pub(super) fn on_path_response(&mut self, now: Instant, id: LinkId, data: [u8; 8]) {
        let Some(link) = self.table.get_mut(id) else { return };
        let Some(path) = link.path.as_deref_mut() else { return };
        // The response may arrive from any address, because it is the challenge that tested the path. Taking the
        // candidate makes a second response ineffective.
        let Some(candidate) = path.candidate.take_if(|candidate| candidate.challenge == data) else { return };
        let old = link.addr;
        let new = candidate.addr;
        // Keys, packet numbers and sequences all continue, so moving reuses no nonce and duplicates no message.
        link.follow(now, new, &self.config.limits);
        if self.table.by_addr.get(&old) == Some(&id) {
            self.table.by_addr.remove(&old);
        }
        self.table.by_addr.insert(new, id);
        self.stats.addresses_followed += 1;
        // The addresses that were dialled for this link may no longer lead to it.
        self.on_suspect(now, id);
        self.finish_dial(new, id);
    }

    /// Sends a frame in a datagram of its own to an address that may not be that of the link.
    pub(super) fn send_frame_to(&mut self, now: Instant, id: LinkId, to: SocketAddr, frame: &Frame<'_>) {
        let mut out = Vec::new();
        let Some(link) = self.link_mut(id) else { return };
        let Some(path) = link.path.as_deref_mut() else { return };
        // The datagram takes the association's next packet number, like any other, so its nonce is unique. It is not
        // retransmitted: further packets from the candidate address trigger another challenge.
        if path.put_alone(now, &mut out, |out| frame.encode(out)).is_some() {
            link.bytes_out += out.len() as u64;
            self.post(to, out);
        }
    }
}
