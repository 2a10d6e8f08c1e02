//! Direct and indirect probes.

use core::net::SocketAddr;
use core::time::Duration;

use haystack_wire::Instant;
use haystack_wire::ids::NodeId;
use haystack_wire::message::membership::{GossipBody, MemberState, Update};
use haystack_wire::unlisted_variant;

use super::Swim;
use super::config::RELAYS_MAX;
use super::table::Record;
use super::timers::Timer;

/// How many low bits of a ping's sequence number identify the attempt within its probe, so that each Ack gives an exact
/// round-trip sample.
const TRY_BITS: u32 = 2;
/// Maximum number of direct pings per probe.
const TRIES_MAX: u32 = 1 << TRY_BITS;
/// Pings per indirect probe for another member.
const RELAY_TRIES: u32 = 2;

/// A probe in progress.
pub(super) struct Flight {
    pub(super) target: NodeId,
    addr: SocketAddr,
    begun: Instant,
    /// The timeout of each ping.
    wait: Duration,
    /// When each ping was sent.
    tries: Vec<Instant>,
    /// Members asked to probe the target indirectly.
    pub(super) helpers: Vec<NodeId>,
    /// The helpers that replied with Nack.
    pub(super) nacks: Vec<NodeId>,
    pub(super) purpose: Purpose,
    /// The probe's next timeout.
    due: Instant,
}

pub(super) enum Purpose {
    /// A regular liveness check.
    Probe,
    /// A check that a predecessor of `by` has exited.
    Succession { by: NodeId },
    /// An indirect probe on behalf of the member at `addr`.
    Relay { addr: SocketAddr, sequence: u64 },
}

impl Flight {
    /// Restarts the direct and indirect attempts.
    fn again(&mut self) {
        self.tries.clear();
        self.helpers.clear();
        self.nacks.clear();
    }
}

impl Swim {
    /// The timeout of one attempt: the clamped round-trip estimate.
    fn try_wait(&self, target: NodeId) -> Duration {
        let path = self.table.get(target).and_then(|record| record.path);
        let wait = path.map_or(self.timing.try_ceiling, |(srtt, rttvar)| srtt.saturating_add(4 * rttvar));
        wait.clamp(self.timing.try_floor, self.timing.try_ceiling)
    }

    pub(super) fn probe_next(&mut self, now: Instant) {
        self.timers.set(now + self.timing.period * (self.health + 1), Timer::Probe);
        if self.leaving.is_some() {
            return;
        }
        // Spend at most every second probe on this process's predecessors, so that other members are still checked.
        let predecessor = self.live_predecessor().filter(|_| self.counters.probes.is_multiple_of(2));
        let target = predecessor.or_else(|| self.table.next_target(&mut self.rng));
        let Some(target) = target else { return };
        let Some(addr) = self.table.get(target).map(|record| record.member.addr) else { return };
        self.counters.probes += 1;
        let wait = self.try_wait(target) * (self.health + 1);
        self.launch(now, target, addr, wait, Purpose::Probe);
    }

    pub(super) fn launch(
        &mut self,
        now: Instant,
        target: NodeId,
        addr: SocketAddr,
        wait: Duration,
        purpose: Purpose,
    ) {
        let id = self.next_flight;
        self.next_flight += 1;
        if !matches!(purpose, Purpose::Relay { .. })
            && let Some(record) = self.table.get_mut(target)
        {
            record.flights.push(id);
        }
        let flight = Flight {
            target,
            addr,
            begun: now,
            wait,
            tries: Vec::new(),
            helpers: Vec::new(),
            nacks: Vec::new(),
            purpose,
            due: now,
        };
        self.flights.insert(id, flight);
        self.on_flight_due(now, id);
    }

    pub(super) fn on_flight_due(&mut self, now: Instant, id: u64) {
        let Some(flight) = self.flights.get_mut(&id) else { return };
        let tries = match flight.purpose {
            Purpose::Relay { .. } => RELAY_TRIES,
            _ => self.timing.tries.clamp(1, TRIES_MAX),
        };
        let tried = flight.tries.len() as u32;
        if tried < tries {
            flight.tries.push(now);
            flight.due = now + flight.wait;
            let Flight { due, target, addr, .. } = *flight;
            self.timers.set(due, Timer::Flight(id));
            self.ping(target, addr, id << TRY_BITS | u64::from(tried));
            return;
        }
        match flight.purpose {
            Purpose::Probe => {
                if !flight.helpers.is_empty() || !self.ask_helpers(now, id) {
                    self.probe_failed(now, id);
                }
            }
            Purpose::Succession { .. } => {
                if !flight.helpers.is_empty() || !self.ask_helpers(now, id) {
                    self.predecessor_silent(now, id);
                }
            }
            Purpose::Relay { addr, sequence } => {
                self.drop_flight(id);
                let nack = self.compose(GossipBody::Nack { sequence }, Vec::new());
                self.send(addr, None, nack, false);
            }
        }
    }

    /// Sends a ping, including any accusation so that the target can refute it (Lifeguard's buddy system).
    fn ping(&mut self, target: NodeId, addr: SocketAddr, sequence: u64) {
        let known = self.table.get(target);
        let here = known.filter(|record| record.member.addr == addr).map(|record| record.member.state);
        let updates = known.and_then(Self::accusation).into_iter().collect();
        let mut gossip = self.compose(GossipBody::Ping { sequence, target }, updates);
        if let Some(state) = here {
            self.load(&mut gossip, state);
        }
        self.send(addr, Some(target), gossip, false);
    }

    /// The Suspect or Dead update that the member must refute, if any.
    pub(super) fn accusation(record: &Record) -> Option<Update> {
        let whom = record.accused();
        match record.member.state {
            MemberState::Suspect => {
                let by = *record.suspicion.as_ref()?.accusers.first()?;
                Some(Update::Suspect { whom, by })
            }
            MemberState::Dead => Some(Update::Dead { whom }),
            MemberState::Alive | MemberState::Left => None,
            _ => unlisted_variant(),
        }
    }

    /// Starts indirect probes after the direct ones failed. Returns whether there are helpers.
    fn ask_helpers(&mut self, now: Instant, id: u64) -> bool {
        let Some(flight) = self.flights.get(&id) else { return false };
        let Flight { target, addr, wait, begun, .. } = *flight;
        // The claimed successor cannot verify its own claim.
        let claimant = if let Purpose::Succession { by } = flight.purpose { Some(by) } else { None };
        let count = self.timing.indirect + usize::from(claimant.is_some());
        let mut chosen = self.table.some_live(&mut self.rng, count, Some(target));
        chosen.retain(|helper| Some(*helper) != claimant);
        chosen.truncate(self.timing.indirect);
        if chosen.is_empty() {
            return false;
        }
        for helper in &chosen {
            let body = GossipBody::PingReq { sequence: id << TRY_BITS, target, addr };
            self.tell(*helper, body, Vec::new(), false);
        }
        // Allow time for the helpers' two attempts, or the rest of the probe period if that is longer.
        let due = (begun + self.timing.period * (self.health + 1)).max(now + 3 * wait);
        if let Some(flight) = self.flights.get_mut(&id) {
            flight.helpers = chosen;
            flight.due = due;
        }
        self.timers.set(due, Timer::Flight(id));
        true
    }

    fn probe_failed(&mut self, now: Instant, id: u64) {
        let Some(flight) = self.drop_flight(id) else { return };
        self.counters.probes_failed += 1;
        if flight.helpers.is_empty() || flight.nacks.len() < flight.helpers.len() {
            // The helpers did not respond either, so this node itself may be slow.
            self.health = (self.health + 1).min(self.timing.health_max);
        }
        let Some(record) = self.table.get(flight.target).filter(|record| record.live()) else { return };
        let whom = record.accused();
        self.suspect(now, whom, self.me.node);
        let Some(update) = self.table.get(flight.target).and_then(Self::accusation) else { return };
        self.tell(flight.target, GossipBody::Delta, vec![update], true);
    }

    pub(super) fn drop_flight(&mut self, id: u64) -> Option<Flight> {
        let flight = self.flights.remove(&id)?;
        self.timers.cancel(flight.due, Timer::Flight(id));
        match flight.purpose {
            Purpose::Relay { .. } => self.relays -= 1,
            Purpose::Succession { .. } => self.successions -= 1,
            Purpose::Probe => {}
        }
        if let Some(record) = self.table.get_mut(flight.target) {
            record.flights.retain(|flight| *flight != id);
        }
        Some(flight)
    }

    /// Treats a new link packet from `node` as the answer to its probes that started before `at`. A probe that checks
    /// whether a predecessor has exited restarts instead, since the packet may have been sent before the exit.
    pub fn heard(&mut self, at: Instant, node: NodeId) {
        for id in self.flights_of(node) {
            let Some(flight) = self.flights.get_mut(&id).filter(|flight| flight.begun < at) else { continue };
            if matches!(flight.purpose, Purpose::Succession { .. }) {
                flight.again();
            } else {
                self.land(id);
            }
        }
    }

    fn flights_of(&self, node: NodeId) -> Vec<u64> {
        self.table.get(node).map(|record| record.flights.clone()).unwrap_or_default()
    }

    /// Cancels the probes of a departed member.
    pub(super) fn drop_flights(&mut self, node: NodeId) {
        for id in self.flights_of(node) {
            self.drop_flight(id);
        }
    }

    /// Completes a probe whose target responded.
    pub(super) fn land(&mut self, id: u64) {
        let Some(flight) = self.drop_flight(id) else { return };
        match flight.purpose {
            Purpose::Probe => self.health = self.health.saturating_sub(1),
            Purpose::Succession { by } => self.refute(flight.target, by),
            Purpose::Relay { addr, sequence } => {
                let ack = GossipBody::Ack { sequence, of: Some(flight.target) };
                let ack = self.compose(ack, Vec::new());
                self.send(addr, None, ack, false);
            }
        }
    }

    pub(super) fn on_ping(
        &mut self,
        now: Instant,
        from: NodeId,
        from_addr: SocketAddr,
        sequence: u64,
        target: NodeId,
    ) {
        if target != self.me.node {
            self.counters.drop_not_me += 1;
            return;
        }
        let Some(known) = self.table.get(from).filter(|record| record.member.addr == from_addr) else {
            if self.table.tombstone(from).is_some() {
                self.remind(from, from_addr);
            } else {
                self.send_stranger(from_addr, from, GossipBody::Ack { sequence, of: None }, Vec::new());
            }
            return;
        };
        let state = known.member.state;
        let updates = Self::accusation(known).into_iter().collect();
        // A ping addressed to this node's ID shows that the cluster knows this node.
        self.sync.note_known(now);
        let mut ack = self.compose(GossipBody::Ack { sequence, of: None }, updates);
        self.load(&mut ack, state);
        self.send(from_addr, Some(from), ack, false);
    }

    pub(super) fn on_ack(&mut self, now: Instant, from: NodeId, sequence: u64, of: Option<NodeId>) {
        let id = sequence >> TRY_BITS;
        let Some(flight) = self.flights.get_mut(&id).filter(|flight| of.unwrap_or(from) == flight.target)
        else {
            self.counters.drop_late += 1;
            return;
        };
        if of.is_some() && matches!(flight.purpose, Purpose::Succession { .. }) {
            // The helper may have seen only a delayed link packet, so restart the check.
            flight.again();
            return;
        }
        if of.is_none()
            && let Some(sent) = flight.tries.get(sequence as usize & (TRIES_MAX as usize - 1))
        {
            let sample = now.saturating_since(*sent);
            if let Some(record) = self.table.get_mut(from) {
                measure(record, sample);
            }
        }
        if of.is_none() && self.succeeds.contains(&from) {
            self.refute(from, self.me.node);
        }
        self.land(id);
    }

    pub(super) fn on_ping_req(
        &mut self,
        now: Instant,
        from: NodeId,
        sequence: u64,
        target: NodeId,
        addr: SocketAddr,
    ) {
        // Reply to the recorded address, so that a replayed request cannot redirect traffic.
        let Some(requester) = self.table.get(from).map(|record| record.member.addr) else {
            self.counters.drop_unknown += 1;
            return;
        };
        if target == self.me.node || self.relays >= RELAYS_MAX {
            self.counters.drop_relay += 1;
            return;
        }
        let known = self.table.get(target).filter(|record| record.live());
        let addr = known.map_or(addr, |record| record.member.addr);
        self.relays += 1;
        let wait = self.try_wait(target);
        self.launch(now, target, addr, wait, Purpose::Relay { addr: requester, sequence });
    }

    pub(super) fn on_nack(&mut self, from: NodeId, sequence: u64) {
        let flight = self.flights.get_mut(&(sequence >> TRY_BITS));
        let Some(Flight { helpers, nacks, purpose: Purpose::Probe | Purpose::Succession { .. }, .. }) =
            flight
        else {
            self.counters.drop_late += 1;
            return;
        };
        if helpers.contains(&from) && !nacks.contains(&from) {
            nacks.push(from);
        }
    }
}

/// Smooths a round-trip sample as in RFC 9002. A link's estimate takes precedence.
fn measure(record: &mut Record, sample: Duration) {
    if record.linked {
        return;
    }
    record.path = Some(match record.path {
        None => (sample, sample / 2),
        Some((srtt, rttvar)) => (srtt * 7 / 8 + sample / 8, rttvar * 3 / 4 + srtt.abs_diff(sample) / 4),
    });
}
