//! Link lifecycle: attaching and detaching associations, scheduling, timers and termination.

use std::net::SocketAddr;

use haystack_base::time::Instant;

use super::endpoint::{Endpoint, Timer};
use super::path::{Path, base_id};
use super::session::Link;
use super::table::PEER_LINK_RESERVE;
use super::{DownReason, LinkEvent, LinkId};
use crate::datagram::ConnectionId;
use crate::frame::Frame;
use crate::keys::Role;

/// Maximum queued connectionless datagrams. This is enough to answer all HELLOs received in one loop iteration.
const OUTBOX_MAX: usize = 1024;

impl Endpoint {
    pub(super) fn link(&self, link: LinkId) -> Option<&Link> {
        self.table.get(link)
    }

    pub(super) fn link_mut(&mut self, link: LinkId) -> Option<&mut Link> {
        self.table.get_mut(link)
    }

    /// Whether another link fits. Peers have a reserve, so clients cannot lock them out.
    pub(super) fn has_room(&self, role: Role) -> bool {
        let more = if role == Role::Peer { PEER_LINK_RESERVE } else { 0 };
        self.table.len() < self.config.limits.links + more
    }

    /// Attaches a new association to a link, and detaches any other link at the same address.
    pub(super) fn attach(&mut self, now: Instant, id: LinkId, mut path: Box<Path>) {
        // Detach first: that requeues the data in flight and drops the old keys, so a session never has two
        // associations.
        if let Some(old) = self.detach(now, id) {
            self.handshakes.resets.retire(base_id(old.agreed.local_id));
            path.inherit(*old);
        }
        let addr = path.agreed.addr;
        let local = path.agreed.local_id;
        if let Some(other) = self.table.by_addr.get(&addr).copied() {
            // Another process now answers at this address. That does not prove the earlier one dead, since it may have
            // moved, so its session stays (PL1).
            self.detach(now, other);
        }
        self.table.by_addr.insert(addr, id);
        self.table.by_id.insert(base_id(local).0, id);
        if let Some(link) = self.link_mut(id) {
            link.attach(now, path);
        }
        self.stats.handshakes += 1;
        self.enqueue(id);
    }

    /// Removes and returns a link's association. Reliable messages stay queued until the next association is attached.
    pub(super) fn detach(&mut self, now: Instant, id: LinkId) -> Option<Box<Path>> {
        let link = self.link_mut(id)?;
        let path = link.detach()?;
        // Fair-loss messages may be dropped, and would be stale by the time of the next handshake.
        let dropped = link.datagrams.len() as u64;
        link.datagrams.clear();
        link.pads_first = false;
        self.stats.fair_loss_dropped += dropped;
        // Late datagrams of this association now match no link, so none can enter a later session.
        self.table.by_id.remove(&base_id(path.agreed.local_id).0);
        if self.table.by_addr.get(&path.agreed.addr) == Some(&id) {
            self.table.by_addr.remove(&path.agreed.addr);
        }
        self.on_suspect(now, id);
        Some(path)
    }

    /// Removes a link and emits [`LinkEvent::Down`].
    pub(super) fn end(&mut self, now: Instant, id: LinkId, reason: DownReason) {
        self.detach(now, id);
        let Some(link) = self.table.get(id) else { return };
        let remote = link.remote;
        let unacked = link.unacked();
        // Return the link's share of the endpoint's budgets, which would otherwise shrink with every link that ends.
        self.owed -= link.owed();
        self.forget_kept(id, link.role, link.buffered());
        self.on_suspect(now, id);
        if let Some(at) = self.link_mut(id).and_then(|link| link.deadline) {
            self.timers.remove(&(at, Timer::Link(id)));
        }
        self.table.remove(id);
        self.stats.links -= 1;
        // `Down` queues behind the link's deliveries, so the application still gets every message that was delivered.
        // Link IDs are never reused, so a later send fails instead of entering another session.
        self.events.push_back(LinkEvent::Down { link: id, remote, unacked, reason });
    }

    /// Sends a CLOSE frame, without retransmission.
    pub(super) fn send_close(&mut self, id: LinkId, code: u8) {
        let mut out = Vec::new();
        let Some(path) = self.link_mut(id).and_then(|link| link.path.as_deref_mut()) else { return };
        // The packet is not recorded, so this number is not used up. Callers must end the link next: another datagram
        // on this association would repeat the nonce, and `Sealer::finish` would panic.
        let number = path.sent.next();
        let Ok(draft) = path.agreed.tx.start(&mut out, path.agreed.remote_id, number, false) else { return };
        Frame::Close { code }.encode(&mut out);
        path.agreed.tx.finish(&mut out, draft);
        let to = path.agreed.addr;
        self.post(to, out);
    }

    /// Queues a datagram that belongs to no association.
    pub(super) fn post(&mut self, to: SocketAddr, datagram: Vec<u8>) {
        if self.outbox.len() >= OUTBOX_MAX {
            // Dropping is safe, because the network may lose any of these datagrams too.
            self.stats.drop_outbox_full += 1;
        } else {
            self.outbox.push_back((to, datagram));
        }
    }

    /// Queues a reply to an unvalidated address, or drops the reply if the outbox is half full. The requester then
    /// retries.
    pub(super) fn post_low_priority(&mut self, to: SocketAddr, datagram: Vec<u8>) {
        if self.outbox.len() >= OUTBOX_MAX / 2 {
            self.stats.drop_outbox_full += 1;
        } else {
            self.post(to, datagram);
        }
    }

    /// Schedules the link for transmission.
    pub(super) fn enqueue(&mut self, id: LinkId) {
        if let Some(link) = self.table.get_mut(id)
            && !core::mem::replace(&mut link.queued, true)
        {
            self.ready.push(id, link.of_client);
        }
    }

    /// Registers the link's deadline if it is earlier than the current one. A spurious wake-up is cheaper than
    /// postponing the timer on every packet.
    pub(super) fn arm(&mut self, id: LinkId) {
        let Some(link) = self.table.get_mut(id) else { return };
        if let Some(until) = link.path.as_deref().and_then(|path| path.held_until) {
            self.paced_until = self.paced_until.max(until);
        }
        let Some(at) = link.next_timeout(&self.config.limits) else { return };
        if link.deadline.is_none_or(|known| at < known) {
            let known = link.deadline.replace(at);
            self.move_timer(id, known, at);
        }
    }

    #[inline(never)]
    fn move_timer(&mut self, id: LinkId, known: Option<Instant>, at: Instant) {
        if let Some(known) = known {
            self.timers.remove(&(known, Timer::Link(id)));
        }
        self.timers.insert((at, Timer::Link(id)));
    }

    /// Generates an unused connection ID whose lowest bit is 0.
    pub(super) fn new_connection_id(&mut self) -> ConnectionId {
        loop {
            let id = base_id(ConnectionId(self.rng.u64()));
            if id.0 != 0
                && !self.table.by_id.contains_key(&id.0)
                && self.handshakes.half_open.get(id).is_none()
            {
                return id;
            }
        }
    }
}
