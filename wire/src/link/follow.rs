//! Following a process whose address changes, as behind a router that forgets it, without a new handshake.
//!
//! Its highest packet so far, from another address than before, shows that it may be there now. Whoever repeats or reroutes
//! packets can do as much, so the address is asked for an answer that only the process itself can seal (RFC 9000, section
//! 9). Until it is given everything goes where it went before, and the other address gets one short datagram
//! per probe timeout, and no more bytes than came from it.

use std::net::SocketAddr;

use super::LinkId;
use super::endpoint::Endpoint;
use crate::datagram::SHORT_HEADER_BYTES;
use crate::frame::Frame;
use crate::time::Instant;

/// An address at which the other end may be.
#[derive(Clone, Copy, Debug)]
pub(super) struct Candidate {
    addr: SocketAddr,
    challenge: [u8; 8],
    /// Bytes that came from there since it was asked: it gets no more than that.
    received: usize,
    /// Not asked again before.
    again_at: Instant,
}

impl Endpoint {
    /// The highest packet so far came from this address, in a datagram of so many bytes.
    pub(super) fn on_source(&mut self, now: Instant, id: LinkId, from: SocketAddr, len: usize) {
        let Some(path) = self.table.get_mut(id).and_then(|link| link.path.as_deref_mut()) else { return };
        if path.agreed.addr == from {
            // It is where it was: the one before came by another way, or by somebody else's hand.
            path.candidate = None;
            return;
        }
        if path.candidate.is_none_or(|candidate| candidate.addr != from) {
            let challenge = self.rng.bytes();
            path.candidate = Some(Candidate { addr: from, challenge, received: 0, again_at: now });
        }
        let Some(candidate) = &mut path.candidate else { return };
        candidate.received += len;
        let frame = Frame::PathChallenge(candidate.challenge);
        let cost = SHORT_HEADER_BYTES + frame.encoded_len() + path.agreed.tx.trailer();
        if candidate.received >= cost && candidate.again_at <= now {
            candidate.received = 0;
            candidate.again_at = now + path.rtt.probe_timeout();
            self.say_alone(now, id, from, &frame);
        }
    }

    /// An answer to a challenge: if it is the right one, the other end is where it was asked.
    pub(super) fn on_path_response(&mut self, now: Instant, id: LinkId, data: [u8; 8]) {
        let Some(link) = self.table.get_mut(id) else { return };
        let Some(path) = link.path.as_deref_mut() else { return };
        let Some(candidate) = path.candidate.take_if(|candidate| candidate.challenge == data) else { return };
        let (old, new) = (link.addr, candidate.addr);
        link.follow(now, new, &self.config.limits);
        if self.table.by_addr.get(&old) == Some(&id) {
            self.table.by_addr.remove(&old);
        }
        self.table.by_addr.insert(new, id);
        self.stats.addresses_followed += 1;
        // The addresses that were dialled for this link may no longer lead to it.
        self.on_suspect(now, id);
        self.satisfy(new, id);
    }

    /// Sends a frame in a datagram of its own to an address that may not be that of the link.
    pub(super) fn say_alone(&mut self, now: Instant, id: LinkId, to: SocketAddr, frame: &Frame<'_>) {
        let mut out = Vec::new();
        let Some(link) = self.link_mut(id) else { return };
        let Some(path) = link.path.as_deref_mut() else { return };
        if path.put_alone(now, &mut out, |out| frame.encode(out)).is_some() {
            link.bytes_out += out.len() as u64;
            self.post(to, out);
        }
    }
}
