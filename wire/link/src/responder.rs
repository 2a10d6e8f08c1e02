//! The responder's side of the handshake.

use std::net::SocketAddr;

use haystack_base::time::{Duration, Instant};

use super::endpoint::{Endpoint, Timer};
use super::half_open::HalfOpen;
use super::handshake::{HELLO_PAUSE_MAX, Handshakes, missing, session_of};
use super::path::{Agreed, Path, base_id, is_fresh};
use super::{DownReason, LinkId};
use crate::datagram::{ConnectionId, DropReason, LongHeader, LongKind, Parameters};
use crate::keys::Role;
use crate::seal::{Association, Envelope, OpenedLong, Sealer};

/// Lifetime of a half-open handshake: the longest assumed packet delay (docs/internals/links.md#lifetime).
const HALF_OPEN_KEPT: Duration = Duration::from_secs(10);
/// Extra half-open slots reserved for peers: enough for dozens of peers to restart several times.
pub(super) const HALF_OPEN_PEER_RESERVE: usize = 256;
/// Minimum interval between scans for expired half-open handshakes.
const SWEEP_INTERVAL: Duration = Duration::from_millis(100);

impl Endpoint {
    /// Returns whether to drop a HELLO, and counts the drop.
    fn ignore_hello(&mut self, from: SocketAddr, header: &LongHeader) -> bool {
        let calling = self.handshakes.attempt(from).is_some();
        let peers = self.config.role == Role::Peer && header.role == Role::Peer;
        let counter = if !self.config.accepts {
            &mut self.stats.drop_not_accepting
        } else if peers && calling && self.config.local.node < header.sender().node {
            // Simultaneous open: both ends compare the same two IDs, so only one ignores the other, and one handshake
            // proceeds.
            &mut self.stats.drop_simultaneous
        } else {
            return false;
        };
        *counter += 1;
        true
    }

    pub(super) fn handle_hello(&mut self, now: Instant, from: SocketAddr, opened: &OpenedLong<'_>) {
        let OpenedLong { header, parameters } = opened;
        if self.ignore_hello(from, header) {
            return;
        }
        let (Some(versions), Some(random_a)) = (parameters.versions, parameters.random) else {
            self.stats.dropped[DropReason::Malformed(missing()).index()] += 1;
            return;
        };
        let Some(version) = self.config.limits.versions.agree(versions) else {
            return self.refuse_version(from, header.src_cid, header.dst_cid);
        };
        if let Some(age) = self.config.limits.age_of(parameters) {
            self.refuse_release(now, from, header.role, age);
            // A RETRY shows this end's levels. An initiator that sends none cannot read them, and would only retry sooner.
            if parameters.levels.is_some() {
                self.send_retry(now, from, header);
            }
            return;
        }
        let remote = header.sender();
        let cookie = parameters.cookie.unwrap_or_default();
        // Keep no state until the cookie proves that the initiator receives at `from`, so HELLOs with forged sources
        // cannot fill the half-open table.
        if !self.handshakes.cookies.check(now, from, remote, cookie) {
            return self.send_retry(now, from, header);
        }
        if !self.table.by_end.contains_key(&(remote, header.role)) && !self.has_room(header.role) {
            self.stats.drop_links_full += 1;
            return;
        }
        // A delayed or replayed HELLO must not displace the handshake that the initiator is about to complete.
        if self.handshakes.half_open.of(remote, header.role).is_some_and(|(_, half)| half.is_after(header)) {
            self.stats.drop_outdated_handshake += 1;
            return;
        }
        // Simultaneous open: the node with the higher ID defers its own handshake.
        if self.handshakes.attempt(from).is_some() {
            self.set_dial_timer(from, Some(now + HELLO_PAUSE_MAX));
        }
        if let Some((local_id, half)) = self.handshakes.half_open.of(remote, header.role) {
            if half.agreed.addr == from
                && half.agreed.remote_id == header.src_cid
                && half.random_a == random_a
            {
                // A retransmitted HELLO gets the same connection ID and random, so it does not matter which WELCOME
                // arrives.
                return self.send_welcome(local_id);
            }
        } else if self.handshakes.half_open.len() >= self.half_open_max(header.role) {
            // Stay silent: the initiator retries on its timer, whereas a reply would make it retry at once.
            self.stats.half_open_full += 1;
            return;
        }
        self.begin_half_open(now, from, header, version, random_a, parameters);
    }

    /// The limit on half-open handshakes. It is higher for peers, so that clients cannot lock them out.
    const fn half_open_max(&self, role: Role) -> usize {
        self.config.limits.half_open + if matches!(role, Role::Peer) { HALF_OPEN_PEER_RESERVE } else { 0 }
    }

    fn begin_half_open(
        &mut self,
        now: Instant,
        from: SocketAddr,
        header: &LongHeader,
        version: u8,
        random_a: [u8; 16],
        parameters: &Parameters<'_>,
    ) {
        let remote = header.sender();
        // A new random gives new keys even for a replayed HELLO. Recorded datagrams of an earlier association therefore
        // cannot complete this handshake, and packet numbers can start at 0 without reusing a nonce.
        let random_b = self.rng.bytes();
        let association = Association {
            version,
            network: self.config.network,
            initiator: remote,
            responder: self.config.local,
            random_a,
            random_b,
        };
        let Ok((rx, tx)) = Sealer::derive(&self.config.keys, header.key_id, &association) else { return };
        let local_id = self.new_connection_id();
        // The link stays untouched until the third leg, because a HELLO alone may be a replay.
        let offered = self.session_with(remote, header.role);
        let agreed = Agreed {
            addr: from,
            key: header.key_id,
            local_id,
            remote_id: header.src_cid,
            tx,
            rx,
            reset_token: parameters.reset_token,
            level: parameters.levels.and_then(|levels| levels.latest.try_into().ok()),
        };
        let half = HalfOpen {
            agreed,
            remote,
            role: header.role,
            version,
            random_a,
            hello_id: (header.process_random, header.counter),
            random_b,
            offered,
            expires: now + HALF_OPEN_KEPT,
        };
        if !core::mem::replace(&mut self.handshakes.half_open_timed, true) {
            self.timers.insert((half.expires, Timer::HalfOpen));
        }
        self.handshakes.half_open.insert(local_id, half);
        self.stats.half_open = self.handshakes.half_open.len() as u64;
        self.send_welcome(local_id);
    }

    fn send_retry(&mut self, now: Instant, from: SocketAddr, header: &LongHeader) {
        let cookie = self.handshakes.cookies.mint(now, from, header.sender());
        let envelope = Envelope {
            kind: LongKind::Retry,
            // Use the initiator's version, since it may not support our newest.
            version: header.version,
            dst_cid: header.src_cid,
            src_cid: ConnectionId(0),
            key_id: header.key_id,
            receiver: Some(header.sender()),
        };
        let parameters =
            Parameters { cookie: Some(&cookie), levels: self.config.limits.levels, ..Parameters::default() };
        let mut out = Vec::new();
        if self.handshakes.sealer.seal(&mut out, &envelope, &parameters).is_ok() {
            self.stats.retry_out += 1;
            self.post_low_priority(from, out);
        }
    }

    fn send_welcome(&mut self, local_id: ConnectionId) {
        let Handshakes { sealer, half_open, .. } = &mut self.handshakes;
        let Some(half) = half_open.get(local_id) else { return };
        let envelope = Envelope {
            kind: LongKind::Welcome,
            version: half.version,
            dst_cid: half.agreed.remote_id,
            src_cid: local_id,
            key_id: half.agreed.key,
            receiver: Some(half.remote),
        };
        let parameters = Parameters {
            versions: Some(self.config.limits.versions),
            features: Some(self.config.limits.features),
            levels: self.config.limits.levels,
            random: Some(half.random_b),
            reset_token: self.config.keys.reset_token(self.config.network, local_id),
            session: Some(half.offered),
            ..Parameters::default()
        };
        let to = half.agreed.addr;
        let mut out = Vec::new();
        if sealer.seal(&mut out, &envelope, &parameters).is_ok() {
            self.stats.welcome_out += 1;
            self.post(to, out);
        }
    }

    /// Handles a short datagram whose connection ID matches no link: a handshake's third leg, or a stray packet.
    pub(super) fn handle_unknown(
        &mut self,
        now: Instant,
        from: SocketAddr,
        dst_cid: ConnectionId,
        datagram: &mut [u8],
    ) {
        let local_id = base_id(dst_cid);
        let Some(half) = self.handshakes.half_open.get(local_id) else {
            self.stats.drop_unknown_connection += 1;
            return self.send_reset(now, from, local_id, datagram.len());
        };
        // The cookie validated only the address of the HELLO, and the association will send to this one.
        if half.agreed.addr != from {
            self.stats.drop_unknown_connection += 1;
            return;
        }
        // Authenticate a copy before changing any state. `handle_short` decrypts the original.
        if let Err(reason) = half.agreed.rx.open(&mut datagram.to_vec()) {
            self.stats.dropped[reason.index()] += 1;
            return;
        }
        // The keys move from the handshake into one association. A duplicate of this datagram finds either that
        // association, which rejects its packet number, or no keys at all.
        let Some(half) = self.handshakes.half_open.remove(local_id) else { return };
        self.stats.half_open = self.handshakes.half_open.len() as u64;
        let Some(id) = self.settle_as_responder(now, &half, is_fresh(dst_cid)) else { return };
        self.attach(now, id, Box::new(Path::new(now, half.agreed, self.config.limits.congestion)));
        self.finish_dial(from, id);
        self.handle_short(now, from, id, datagram);
    }

    /// Finds or creates the link for a completed handshake. `None` if the handshake is outdated or the table is full.
    fn settle_as_responder(&mut self, now: Instant, half: &HalfOpen, fresh: bool) -> Option<LinkId> {
        // Ends that dial each other through other addresses cannot detect a simultaneous open earlier. Each then has an
        // unconfirmed session of its own, and would drop the other's forever, so the higher ID gives way.
        let own = self.table.by_end.get(&(half.remote, half.role)).and_then(|id| self.link(*id));
        let gives_way =
            fresh && self.config.local.node > half.remote.node && own.is_some_and(|link| !link.confirmed);
        // The initiator chose between resuming and starting a session based on the session named in our WELCOME. Drop
        // the handshake if that session is no longer current.
        let is_outdated =
            self.session_with(half.remote, half.role) != half.offered || (!fresh && half.offered == 0);
        if is_outdated && !gives_way {
            self.stats.drop_outdated_handshake += 1;
            return None;
        }
        let session = session_of(&half.random_b);
        let party = self.party(half.remote, half.role);
        if let Some(id) = self.table.by_end.get(&(half.remote, half.role)).copied()
            && let Some(link) = self.link_mut(id)
        {
            if !fresh {
                // Resume: the check above shows that this is still the session that the initiator matched with its own.
                return Some(id);
            }
            if link.is_unused() {
                link.session = session;
                return Some(id);
            }
            // The initiator starts again at sequence 0. The old session would acknowledge those messages and discard
            // them as duplicates, and the initiator would not recognize this end's retransmissions.
            self.end(now, id, DownReason::Replaced);
        }
        self.begin_session(now, half.agreed.addr, party, session)
    }

    /// Removes expired half-open handshakes and schedules the next scan.
    pub(super) fn expire_half_open(&mut self, now: Instant) {
        let before = self.handshakes.half_open.len();
        self.handshakes.half_open.retain(|half| half.expires > now);
        self.stats.half_open_expired += (before - self.handshakes.half_open.len()) as u64;
        self.stats.half_open = self.handshakes.half_open.len() as u64;
        let next = self.handshakes.half_open.expires();
        self.handshakes.half_open_timed = next.is_some();
        self.timers.extend(next.map(|at| (at.max(now + SWEEP_INTERVAL), Timer::HalfOpen)));
    }
}
