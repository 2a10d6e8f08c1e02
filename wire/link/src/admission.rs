//! Authenticates and dispatches long-header datagrams, and admits new sessions for both sides of the handshake.
//!
//! A daemon identifies each link by the remote link end and role, so a client cannot displace a daemon by claiming that
//! daemon's id. A daemon refuses links with a node that has been removed from the cluster. It still answers that node's
//! GOSSIP, so that the node learns of its removal.

use std::net::SocketAddr;

use haystack_base::ids::LinkEnd;
use haystack_base::time::{Duration, Instant};

use super::endpoint::Endpoint;
use super::session::{Link, Party};
use super::{LinkEvent, LinkId};
use crate::datagram::{ConnectionId, DropReason, HELLO_MIN_BYTES, LongKind, put_version_negotiation};
use crate::keys::Role;

/// A peer that was heard within this time is taken to be running. Peers send at least three keepalives a second.
const DUPLICATE_HEARD_WITHIN: Duration = Duration::from_secs(1);

impl Endpoint {
    /// Authenticates and dispatches a long-header datagram.
    #[inline(never)]
    pub(super) fn handle_long(
        &mut self,
        now: Instant,
        from: SocketAddr,
        datagram: &mut [u8],
        (version, kind): (u8, u8),
        (dst_cid, src_cid): (ConnectionId, ConnectionId),
    ) {
        if !self.config.limits.versions.contains(version) {
            // A datagram of an unknown version cannot be authenticated, so its source may be forged. Answering only a
            // padded HELLO keeps the reply shorter than the request.
            let padded = datagram.len() >= HELLO_MIN_BYTES;
            if kind == LongKind::Hello as u8 && padded && self.config.accepts {
                return self.refuse_version(from, src_cid, dst_cid);
            }
            self.stats.dropped[DropReason::Version.index()] += 1;
            return;
        }
        let opened = match self.handshakes.sealer.open(datagram) {
            Ok(opened) => opened,
            Err(reason) => {
                self.stats.dropped[reason.index()] += 1;
                if reason == DropReason::UnknownKey {
                    self.note_other_key(now, from, kind == LongKind::Gossip as u8);
                }
                return;
            }
        };
        // Drop datagrams that carry our own node ID. Gossip from a different boot is let through, so that membership
        // can detect a node that runs on a copy of our disk.
        let sender = opened.header.sender();
        let local = self.config.local;
        if sender.node == local.node && (sender.boot == local.boot || opened.header.kind != LongKind::Gossip)
        {
            self.stats.drop_conflict += 1;
        } else if opened.header.kind != LongKind::Gossip && self.gone.contains(&sender) {
            // A process declared dead gets no link. Its gossip is still accepted, so that it can learn of its removal.
            self.stats.drop_gone += 1;
        } else if opened.header.kind != LongKind::Gossip
            && opened.header.role == Role::Peer
            && self.config.role == Role::Peer
            && (!self.accepts_peers || self.duplicate_of(now, from, sender).is_some())
        {
            // Two running processes with one node ID could vote twice. So refuse a possible copy of a linked peer, and
            // every peer while handshakes are suspended.
            self.stats.drop_possible_copy += 1;
        } else {
            match opened.header.kind {
                LongKind::Hello => self.handle_hello(now, from, &opened),
                LongKind::Retry => self.handle_retry(now, from, &opened),
                LongKind::Welcome => self.handle_welcome(now, from, &opened),
                LongKind::Gossip => self.handle_gossip(from, &opened),
                // CONFIRM is never sent, since any short datagram completes the handshake.
                LongKind::Confirm | LongKind::Reset | LongKind::VerNeg => {
                    self.stats.dropped[DropReason::Kind.index()] += 1;
                }
            }
        }
    }

    /// Suspends or resumes handshakes with peers. Clients and gossip are not affected.
    pub const fn set_accepts_peers(&mut self, accepts: bool) {
        self.accepts_peers = accepts;
    }

    /// Returns the address of another live process with `sender`'s node ID, if there is one. While that process keeps
    /// responding, it retains its link and `sender`'s handshakes are refused.
    pub fn duplicate_of(&self, now: Instant, from: SocketAddr, sender: LinkEnd) -> Option<SocketAddr> {
        let link = self.link(self.table.to(sender.node)?)?;
        let responds = now.saturating_since(link.last_heard) < DUPLICATE_HEARD_WITHIN;
        (link.remote != sender && link.addr != from && responds).then_some(link.addr)
    }

    pub(super) fn refuse_version(&mut self, from: SocketAddr, src_cid: ConnectionId, dst_cid: ConnectionId) {
        self.stats.version_mismatch += 1;
        let mut out = Vec::new();
        put_version_negotiation(&mut out, src_cid, dst_cid, self.config.limits.versions);
        self.post(from, out);
    }

    /// The session held with a process, 0 for none.
    pub(super) fn session_with(&self, remote: LinkEnd, role: Role) -> u64 {
        self.table.by_end.get(&(remote, role)).and_then(|id| self.link(*id)).map_or(0, |link| link.session)
    }

    pub(super) fn party(&self, remote: LinkEnd, role: Role) -> Party {
        Party { remote, role, of_client: role != Role::Peer || self.config.role != Role::Peer }
    }

    /// Creates a link for a new session. `None` if the link limit is reached.
    pub(super) fn begin_session(
        &mut self,
        now: Instant,
        addr: SocketAddr,
        party: Party,
        session: u64,
    ) -> Option<LinkId> {
        if !self.has_room(party.role) {
            self.stats.drop_links_full += 1;
            return None;
        }
        let limits = &self.config.limits;
        let id = self.table.insert(|id| Link::new(id, now, party, session, addr, limits));
        self.stats.links += 1;
        // Deliveries share this queue, so the application sees `Up` before any message of the session.
        self.events.push_back(LinkEvent::Up { link: id, remote: party.remote, role: party.role, addr });
        Some(id)
    }
}
