//! Probes the partitions, to tell whether this gateway is isolated, and which partitions are lost.
//! Safety depends on none of these timers.
//!
//! # Withdrawal
//!
//! Any answer that needed a partition's majority shows that the gateway is in contact. After 0.2 s without one, it probes
//! partitions with linearizable reads. Probes test the path that commands take, which the node's own failure detector
//! does not.
//!
//! After 0.5 s, the gateway holds new writes until their partition answers, since a write that was never sent has a known
//! outcome. After `resp_timeout`, and at least 2.7 s, it *withdraws*: it closes its connections, and its listening
//! sockets refuse new ones but stay bound. They listen again once a partition answers or the node finds a leader, and
//! accept after partitions have answered for a second. Each Redis thread withdraws by itself, and the sockets follow the
//! first thread.
//!
//! A starting daemon refuses connections while it replays its log. It then lets them wait for the first answer, or for
//! the same timeout.
//!
//! # Lost partitions
//!
//! A gateway also probes each partition that has timed out, or whose majority the node suspects. The partition is *lost*
//! if it then answers nothing for 2 s while others do. Until it answers, its commands fail at once if they would delay
//! others on their connection. Otherwise they wait without being sent.

use std::time::Duration;

use bytes::Bytes;
use haystack_client_core::data::Request;
use haystack_commands::limits::TIMEOUT;
use haystack_instrument::mutate;
use haystack_wire::Instant;
use haystack_wire::ids::{GroupId, Slot};
use haystack_wire::message::data::Wanted;
use haystack_wire::message::fetch::Fetch;
use haystack_wire::sorted::SortedMap;
use haystack_wire::unacked::unacked_tag;

use super::backend::{Backend, Owner};

const TICK: Duration = Duration::from_millis(100);
/// One tick counts for no more than this, so that a stall of this daemon is not taken for silence of the others.
const TICK_MAX: Duration = Duration::from_millis(300);
/// After this much silence, the gateway probes the partition that answered last. One tick later it adds random ones.
const IDLE_TIME: Duration = Duration::from_millis(200);
const RANDOM_PROBES: usize = 8;
/// After this much silence and a few round trips, new writes wait for an answer instead of becoming uncertain.
const TOUCH_TIME: Duration = Duration::from_millis(500);
/// Neither an election nor packet loss keeps a partition silent for this long.
const LOSS_TIME: Duration = Duration::from_secs(2);
/// A gateway that has withdrawn returns after it has had answers for this long.
const RETURN_TIME: Duration = Duration::from_secs(1);

/// What a gateway's driver must do with new connections.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Service {
    /// The gateway may serve shortly, so they should wait.
    #[default]
    Pending,
    /// It accepts them.
    Serving,
    /// No partition answers, so it refuses them.
    Isolated,
}

#[derive(Debug, Default)]
pub(crate) struct Contact {
    pub(crate) service: Service,
    /// `None` if the gateway sends no probes.
    next_tick: Option<Instant>,
    /// For how long no partition has answered.
    silence: Duration,
    /// Since when answers have arrived without a long gap, and the partition that sent the latest.
    answered_since: Option<Instant>,
    latest: Option<GroupId>,
    /// When each probe in flight was sent.
    probes: SortedMap<GroupId, Instant>,
    /// The partitions that lack a majority according to the node.
    pub(crate) suspects: Vec<GroupId>,
    expects_answer_until: Instant,
    has_served: bool,
    /// Since when the gateway has been closing its connections.
    pub(crate) withdrawn_at: Option<Instant>,
}

impl Contact {
    pub(crate) fn new(now: Instant, probes: bool) -> Self {
        let service = if probes { Service::Pending } else { Service::Serving };
        Self { service, next_tick: probes.then_some(now), ..Self::default() }
    }

    pub(crate) const fn poll_timeout(&self) -> Option<Instant> {
        self.next_tick
    }

    /// Whether isolation is the likely cause of a command's failure.
    pub(crate) fn is_silent(&self) -> bool {
        self.has_served && self.silence >= LOSS_TIME
    }

    /// Whether some partitions answer, and others do not.
    pub(crate) fn is_partial(&self, now: Instant, Backend { health, client, .. }: &Backend) -> bool {
        self.has_served
            && !health.is_out_of_touch
            && health.has_recent_failure(now)
            && client.map().is_some_and(|map| map.partitions.len() > 1)
    }

    pub(crate) fn expect_answer(&mut self, now: Instant) {
        self.expects_answer_until = now + RETURN_TIME;
        if self.service == Service::Isolated {
            self.service = Service::Pending;
        }
    }

    pub(crate) fn handle_tick(&mut self, backend: &mut Backend) {
        let now = backend.now;
        let lateness = now.saturating_since(self.next_tick.replace(now + TICK).unwrap_or(now));
        self.silence += TICK_MAX.min(TICK + lateness);
        self.review(backend);
        self.probe(backend);
    }

    /// Notes the end of a probe. The backend has recorded its outcome.
    pub(crate) fn handle_probe(&mut self, backend: &mut Backend, group: GroupId) {
        let Some(sent) = self.probes.remove(&group) else { return };
        // The loss is this partition's own only if others have answered throughout, and this daemon has not stalled.
        if backend.health.is_down(group)
            && self.answered_since.is_some_and(|since| since <= sent)
            && (LOSS_TIME..LOSS_TIME + TICK_MAX).contains(&backend.now.saturating_since(sent))
        {
            // This exceeds `LOSS_TIME` only with a timeout above 5 s, which tests on overloaded hosts have.
            let timeout = LOSS_TIME.max(backend.timeout * 2 / 5);
            backend.health.handle_ignored_probe(backend.now, group, sent, timeout);
        }
        self.review(backend);
    }

    fn review(&mut self, backend: &mut Backend) {
        let now = backend.now;
        let slack = (backend.client.answer_time().smoothed() * 4).min(TOUCH_TIME);
        if let Some(group) = backend.health.news.take() {
            self.latest = Some(group);
            self.silence = Duration::ZERO;
            self.withdrawn_at = None;
            let is_steady = *self.answered_since.get_or_insert(now) + RETURN_TIME <= now;
            if is_steady || !self.has_served {
                self.service = Service::Serving;
                self.has_served = true;
            } else if self.service == Service::Isolated {
                self.service = Service::Pending;
            }
        }
        backend.health.is_out_of_touch = self.silence >= TOUCH_TIME + slack;
        self.answered_since.take_if(|_| self.silence >= RETURN_TIME + slack);
        // A stall that commands can wait out must close no connection.
        let timeout = backend.timeout.max(TIMEOUT);
        mutate!(backend, WithdrawalPremature => let timeout = TICK_MAX);
        if self.silence >= timeout {
            self.service = if now < self.expects_answer_until { Service::Pending } else { Service::Isolated };
            self.withdrawn_at = self.withdrawn_at.or(self.has_served.then_some(now));
            backend.health.lost.clear();
        }
    }

    fn probe(&mut self, backend: &mut Backend) {
        let Some(map) = backend.client.map() else {
            // Any request makes the client fetch the map.
            return self.send(backend, GroupId::DIRECTORY, Slot(0));
        };
        let mut groups: Vec<_> = backend.health.down().chain(self.suspects.iter().copied()).collect();
        groups.extend(self.latest.filter(|_| self.silence >= IDLE_TIME || self.service != Service::Serving));
        if self.silence >= IDLE_TIME + TICK || self.latest.is_none() {
            let count = map.partitions.len() as u64;
            groups
                .extend((0..RANDOM_PROBES).map(|_| map.partitions[backend.rng.below(count) as usize].group));
        }
        groups.retain(|group| !self.probes.contains_key(group));
        let chosen = map.partitions.iter().filter(|partition| groups.contains(&partition.group));
        for (group, slot) in chosen.map(|partition| (partition.group, partition.first)).collect::<Vec<_>>() {
            self.send(backend, group, slot);
        }
    }

    /// Reads a reserved key that no transaction locks. The leader needs its majority to answer.
    fn send(&mut self, backend: &mut Backend, group: GroupId, slot: Slot) {
        if self.probes.contains_key(&group) {
            return;
        }
        self.probes.insert(group, backend.now);
        let key = Bytes::copy_from_slice(&unacked_tag(slot));
        let keys = vec![Wanted { key, needs_value: false }];
        let request = Request::from(Fetch::of(keys));
        backend.submit(Owner::Probe(group), request, backend.now + LOSS_TIME);
    }
}
