//! The initiator's side of the handshake.
//!
//! The initiator repeats HELLO indefinitely, with jitter. However, a handshake that only a RESET has triggered is abandoned
//! after 6 HELLOs.

use std::net::SocketAddr;

use haystack_base::time::{Duration, Instant};

use super::compatibility::Age;
use super::endpoint::{Endpoint, Timer};
use super::handshake::{Attempt, Dial, HELLO_PAUSE, HELLO_PAUSE_MAX, Handshakes, missing, session_of};
use super::path::{Agreed, Path, base_id, fresh_id};
use super::session::Party;
use super::{DownReason, LinkId};
use crate::datagram::{ConnectionId, DropReason, LongKind, Parameters, Versions};
use crate::keys::Role;
use crate::seal::{Association, Envelope, OpenedLong, Sealer};

/// Maximum HELLOs (a few seconds' worth) to an address that was not passed to [`Endpoint::connect`].
const UNREQUESTED_HELLOS_MAX: u32 = 6;

impl Endpoint {
    /// Dials `addr` until a link is up, and redials whenever the link is lost or the remote process is replaced.
    pub fn connect(&mut self, now: Instant, addr: SocketAddr) {
        let dial = self.handshakes.dials.entry(addr).or_default();
        if core::mem::replace(&mut dial.wanted, true) {
            return;
        }
        if let Some(link) = self.table.by_addr.get(&addr).copied() {
            self.finish_dial(addr, link);
        } else if dial.attempt.is_none() {
            self.dial(now, addr);
        }
    }

    /// When a connectionless datagram last arrived from a dialled address. It shows that the inbound path works, but is
    /// unauthenticated, so use it only for diagnostics.
    pub fn last_arrival(&self, addr: SocketAddr) -> Option<Instant> {
        self.handshakes.dials.get(&addr)?.last_arrival
    }

    /// Whether `addr` is the link's current address, or an address at which its remote end has answered a handshake.
    pub fn answers_at(&self, link: LinkId, addr: SocketAddr) -> bool {
        self.link(link).is_some_and(|link| link.addr == addr || link.dials.contains(&addr))
    }

    /// Stops dialling `addr`. An established link stays up.
    pub fn disconnect(&mut self, addr: SocketAddr) {
        if let Some(Dial { timer: Some(at), .. }) = self.handshakes.dials.remove(&addr) {
            self.timers.remove(&(at, Timer::Dial(addr)));
        }
    }

    /// Handles an ICMP "unreachable" error. It is unauthenticated, so it only triggers a new handshake.
    pub fn unreachable(&mut self, now: Instant, addr: SocketAddr) {
        if self.handshakes.dials.get(&addr).is_some_and(|dial| dial.wanted && dial.attempt.is_none())
            && self.table.by_addr.contains_key(&addr)
        {
            self.dial(now, addr);
        }
    }

    /// Starts a handshake and sends its first HELLO.
    pub(super) fn dial(&mut self, now: Instant, addr: SocketAddr) {
        self.prepare_dial(now, addr);
        self.handle_dial_timeout(now, addr);
    }

    fn prepare_dial(&mut self, now: Instant, addr: SocketAddr) {
        // Each attempt has its own connection ID, so replies to earlier attempts match nothing. It also has its own
        // random, so its keys are new even if the responder's random is not.
        let local_id = self.new_connection_id();
        let random = self.rng.bytes();
        self.handshakes.dials.entry(addr).or_default().attempt = Some(Attempt {
            began: now,
            local_id,
            random,
            version: self.config.limits.versions.max,
            pause: HELLO_PAUSE,
            ..Attempt::default()
        });
    }

    pub(super) fn set_dial_timer(&mut self, addr: SocketAddr, at: Option<Instant>) {
        let Some(dial) = self.handshakes.dials.get_mut(&addr) else { return };
        if let Some(old) = core::mem::replace(&mut dial.timer, at) {
            self.timers.remove(&(old, Timer::Dial(addr)));
        }
        if let Some(at) = at {
            self.timers.insert((at, Timer::Dial(addr)));
        }
    }

    /// Sends the next HELLO and backs off.
    pub(super) fn handle_dial_timeout(&mut self, now: Instant, addr: SocketAddr) {
        let old_key = self.has_old_key(addr);
        let Some(dial) = self.handshakes.dials.get_mut(&addr) else { return };
        let wanted = dial.wanted || old_key;
        let Some(attempt) = &mut dial.attempt else { return };
        // Only `connect` and key rotation retry forever. Any other dial, such as one after a RESET, would otherwise
        // stay in the table after its remote has gone.
        attempt.hellos = attempt.hellos.saturating_add(1);
        if !wanted && attempt.hellos > UNREQUESTED_HELLOS_MAX {
            return self.disconnect(addr);
        }
        attempt.retried = false;
        attempt.negotiated = false;
        let pause = attempt.pause;
        attempt.pause = (pause * 2).min(HELLO_PAUSE_MAX);
        // Jitter keeps concurrent initiators from retrying in lockstep.
        let jitter = Duration::from_nanos(self.rng.below(pause.as_nanos() as u64 / 8));
        self.set_dial_timer(addr, Some(now + pause + jitter));
        self.send_hello(addr);
    }

    fn send_hello(&mut self, addr: SocketAddr) {
        let Handshakes { sealer, dials, .. } = &mut self.handshakes;
        let Some(attempt) = dials.get(&addr).and_then(|dial| dial.attempt.as_ref()) else { return };
        let envelope = Envelope {
            kind: LongKind::Hello,
            version: attempt.version,
            dst_cid: ConnectionId(0),
            src_cid: attempt.local_id,
            key_id: sealer.active_key(),
            receiver: None,
        };
        let parameters = Parameters {
            versions: Some(self.config.limits.versions),
            features: Some(self.config.limits.features),
            levels: self.config.limits.levels,
            random: Some(attempt.random),
            cookie: (!attempt.cookie.is_empty()).then_some(&attempt.cookie),
            reset_token: self.config.keys.reset_token(self.config.network, attempt.local_id),
            ..Parameters::default()
        };
        let mut out = Vec::new();
        if sealer.seal(&mut out, &envelope, &parameters).is_ok() {
            self.stats.hello_out += 1;
            self.post(addr, out);
        }
    }

    /// Stops the handshake to `addr`, because link `id` reaches the process there.
    pub(super) fn finish_dial(&mut self, addr: SocketAddr, id: LinkId) {
        self.forget_incompatible(addr);
        let Some(dial) = self.handshakes.dials.get_mut(&addr) else { return };
        dial.attempt = None;
        if !dial.wanted {
            return self.disconnect(addr);
        }
        self.set_dial_timer(addr, None);
        if let Some(link) = self.link_mut(id)
            && !link.dials.contains(&addr)
        {
            link.dials.push(addr);
        }
    }

    /// Redials the addresses of a link that has ended or whose path seems dead.
    pub(super) fn on_suspect(&mut self, now: Instant, id: LinkId) {
        let Some(link) = self.link_mut(id) else { return };
        // Suspicion may be wrong, and redialling is harmless if it is: a current association stays in use until a
        // handshake replaces it, and that handshake resumes the session.
        for addr in core::mem::take(&mut link.dials) {
            if self.handshakes.dials.get(&addr).is_some_and(|dial| dial.attempt.is_none()) {
                self.prepare_dial(now, addr);
                self.set_dial_timer(addr, Some(now + HELLO_PAUSE));
            }
        }
    }

    /// Stops redialling a suspected link that has responded again.
    pub(super) fn on_recovered(&mut self, id: LinkId) {
        if let Some(addr) = self.link(id).map(|link| link.addr) {
            self.finish_dial(addr, id);
        }
    }

    /// Answers a RETRY or VERNEG with another HELLO. The responder is alive, so the backoff is reset.
    fn follow_up(&mut self, now: Instant, addr: SocketAddr) {
        if let Some(attempt) = self.handshakes.attempt(addr) {
            attempt.pause = HELLO_PAUSE;
        }
        self.set_dial_timer(addr, Some(now + HELLO_PAUSE));
        self.send_hello(addr);
    }

    pub(super) fn handle_retry(&mut self, now: Instant, from: SocketAddr, opened: &OpenedLong<'_>) {
        // A delayed RETRY of an earlier attempt could replace a valid cookie with an expired one.
        let attempt = self.handshakes.attempt(from).filter(|it| it.local_id == opened.header.dst_cid);
        let (Some(attempt), Some(cookie)) = (attempt, opened.parameters.cookie) else {
            self.stats.drop_stale_answer += 1;
            return;
        };
        if let Some(age) = self.config.limits.age_by_levels(opened.parameters.levels) {
            return self.refuse_release(now, from, Role::Peer, age);
        }
        cookie.clone_into(&mut attempt.cookie);
        // Answer at most one RETRY per timer tick, to prevent an endless HELLO/RETRY exchange.
        if !core::mem::replace(&mut attempt.retried, true) {
            self.follow_up(now, from);
        }
    }

    /// Handles a VERNEG: the responder does not support the version of our HELLO.
    pub(super) fn handle_version_negotiation(
        &mut self,
        now: Instant,
        from: SocketAddr,
        dst_cid: ConnectionId,
        versions: Versions,
    ) {
        let Some(attempt) = self.handshakes.attempt(from).filter(|attempt| attempt.local_id == dst_cid)
        else {
            self.stats.drop_stale_answer += 1;
            return;
        };
        let Some(version) = self.config.limits.versions.agree(versions) else {
            self.stats.version_mismatch += 1;
            let age = if versions.max < self.config.limits.versions.min { Age::TooOld } else { Age::TooNew };
            return self.note_incompatible(now, from, Role::Peer, age);
        };
        // VERNEG is not authenticated. Following it is safe because the sealed WELCOME repeats the responder's
        // versions, and `handle_welcome` rejects a downgrade.
        if version != attempt.version && !core::mem::replace(&mut attempt.negotiated, true) {
            attempt.version = version;
            self.follow_up(now, from);
        }
    }

    pub(super) fn handle_welcome(&mut self, now: Instant, from: SocketAddr, opened: &OpenedLong<'_>) {
        let OpenedLong { header, parameters } = opened;
        let attempt = self.handshakes.dials.get(&from).and_then(|dial| dial.attempt.as_ref());
        // An attempt ends with the first WELCOME that it accepts, so a duplicate stops here. Accepting it again would
        // derive the same keys and restart the packet numbers, which reuses nonces.
        let Some(attempt) = attempt.filter(|attempt| attempt.local_id == header.dst_cid) else {
            self.stats.drop_stale_answer += 1;
            return;
        };
        let (Some(versions), Some(random_b)) = (parameters.versions, parameters.random) else {
            self.stats.dropped[DropReason::Malformed(missing()).index()] += 1;
            return;
        };
        // Any version other than the highest common one indicates a downgrade attack.
        if self.config.limits.versions.agree(versions) != Some(header.version) {
            self.stats.dropped[DropReason::Version.index()] += 1;
            return;
        }
        let active = self.handshakes.sealer.active_key();
        if header.role != Role::Peer || header.key_id != active {
            self.stats.dropped[DropReason::Role.index()] += 1;
            return;
        }
        if let Some(age) = self.config.limits.age_of(parameters) {
            return self.refuse_release(now, from, header.role, age);
        }
        let association = Association {
            version: header.version,
            network: self.config.network,
            initiator: self.config.local,
            responder: header.sender(),
            random_a: attempt.random,
            random_b,
        };
        let local_id = attempt.local_id;
        let began = attempt.began;
        let Ok((tx, rx)) = Sealer::derive(&self.config.keys, active, &association) else { return };
        let offered = parameters.session.unwrap_or_default();
        let party = self.party(header.sender(), header.role);
        if self.is_outdated(now, from, party, began) {
            // Restart the handshake to learn the responder's current session.
            self.stats.drop_stale_answer += 1;
            return self.dial(now, from);
        }
        let Some((id, fresh)) = self.settle_as_initiator(now, from, party, offered, session_of(&random_b))
        else {
            return;
        };
        // Only the initiator knows both sessions, so it decides whether to resume. The decision travels in the
        // authenticated header of every datagram, so the responder cannot process a message without learning it.
        let remote_id = base_id(header.src_cid);
        let remote_id = if fresh { fresh_id(remote_id) } else { remote_id };
        let agreed = Agreed {
            addr: from,
            key: active,
            local_id,
            remote_id,
            tx,
            rx,
            reset_token: parameters.reset_token,
            level: parameters.levels.and_then(|levels| levels.latest.try_into().ok()),
        };
        let mut path = Box::new(Path::new(now, agreed, self.config.limits.congestion));
        // A PING completes the handshake even if there is no data to send.
        path.ping = true;
        self.attach(now, id, path);
        self.finish_dial(from, id);
    }

    /// Whether a WELCOME may predate the link's latest handshake over another address. It could then name a stale
    /// session, and trusting it would end the live one.
    fn is_outdated(&self, now: Instant, from: SocketAddr, party: Party, began: Instant) -> bool {
        let link = self.table.by_end.get(&(party.remote, party.role)).and_then(|id| self.link(*id));
        link.is_some_and(|link| link.attached > began && (link.addr == from || link.is_suspect(now)))
    }

    /// Finds or creates the link for a WELCOME, and returns whether a new session starts.
    fn settle_as_initiator(
        &mut self,
        now: Instant,
        from: SocketAddr,
        party: Party,
        offered: u64,
        session: u64,
    ) -> Option<(LinkId, bool)> {
        // The remote may hold a session that it has started here, and whose confirmation is still on its way. This handshake
        // replaces that session, so a late confirmation must not bring it back.
        if let Some((local_id, half)) = self.handshakes.half_open.of(party.remote, party.role)
            && session_of(&half.random_b) == offered
        {
            self.handshakes.half_open.remove(local_id);
            self.stats.half_open = self.handshakes.half_open.len() as u64;
        }
        let Some(id) = self.table.by_end.get(&(party.remote, party.role)).copied() else {
            return self.begin_session(now, from, party, session).map(|id| (id, true));
        };
        let link = self.link_mut(id)?;
        if link.addr != from && !link.is_suspect(now) {
            // The process is already reachable at another address, so abandon this handshake.
            self.finish_dial(from, id);
            return None;
        }
        if link.session == offered {
            // Both ends still hold the sequences, so the receivers recognize whatever is retransmitted.
            return Some((id, false));
        }
        if link.is_unused() {
            link.session = session;
            return Some((id, true));
        }
        // The responder no longer holds this session's sequences, so it could not recognize a retransmission. Drop the
        // unacknowledged messages and report `Down`, rather than risk duplicates.
        self.end(now, id, DownReason::Replaced);
        self.begin_session(now, from, party, session).map(|id| (id, true))
    }
}
