//! Tells other daemons how many subscribers this gateway has, and learns theirs.
//!
//! Only counts depend on the roster. Delivery never does.
//!
//! Each gateway announces its changed counts in the roster feed, and is forgotten when its heartbeats stop. `PUBSUB`
//! posts an announcement and waits to read it back, so it sees all earlier ones.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use haystack_client_core::data::Request;
use haystack_commands::limits::{SUBSCRIPTION_BYTES_MAX, TIMEOUT};
use haystack_commands::pubsub::{Topic, database_of_mailbox, mailbox};
use haystack_wire::Instant;
use haystack_wire::codec::{Reader, VARINT_MAX, put_varint};
use haystack_wire::database::Database;
use haystack_wire::message::data::{Action, EventKind, Feed, Transaction};
use haystack_wire::time::earliest;

use super::follower::{Follower, Gap};
use super::subscriptions::Subscribers;
use crate::execution::backend::{Backend, Outcome, Owner, PubSubRequest};
use crate::execution::topics::Topics;

/// A gateway with subscribers announces itself this often, and is forgotten after this long a silence.
const HEARTBEAT_PERIOD: Duration = Duration::from_secs(2);
const LEASE: Duration = Duration::from_secs(6);
/// Changes are announced at once until [`BURST`] announcements are used up, and then once per this period.
const PACE: Duration = Duration::from_millis(20);
const BURST: u32 = 32;
/// The other gateways get this long, plus two round trips, to answer a roll call.
const ANSWER_TIME: Duration = Duration::from_millis(50);
/// An announcement stops growing at this size.
const ANNOUNCEMENT_BYTES: usize = 32 << 10;
/// The weight of the other daemons' topics that a gateway remembers.
const REMOTE_WEIGHT_MAX: usize = 4 * SUBSCRIPTION_BYTES_MAX;

/// The start of an announcement. Topics follow, each with its new number of subscribers.
#[derive(Clone, Copy, Debug, Default)]
struct Header {
    daemon: u64,
    gateway: u64,
    /// Rises with each announcement, because one of unknown outcome may be committed after a later one.
    sequence: u64,
    /// When this changes, the gateway's earlier announcements are void.
    epoch: u64,
    /// Whether the other gateways are asked to announce all their topics.
    calls_roll: bool,
    /// The number of the gateway's topics, unless further changes wait to be announced.
    topics: Option<u64>,
}

impl Header {
    fn encode(self) -> Vec<u8> {
        let mut out = Vec::new();
        let topics = self.topics.map_or(0, |count| count + 1);
        for number in [self.daemon, self.gateway, self.sequence, self.epoch, self.calls_roll.into(), topics] {
            put_varint(&mut out, number);
        }
        out
    }

    fn decode(reader: &mut Reader<'_>) -> Option<Self> {
        let mut next = || reader.varint("announcement").ok();
        Some(Self {
            daemon: next()?,
            gateway: next()?,
            sequence: next()?,
            epoch: next()?,
            calls_roll: next()? != 0,
            topics: next()?.checked_sub(1),
        })
    }
}

/// A gateway of another daemon.
#[derive(Debug, Default)]
struct Member {
    last: Header,
    heard_at: Instant,
    counts: BTreeMap<Topic, u32>,
    weight: usize,
}

impl Member {
    fn set(&mut self, totals: &mut Topics<u64>, topic: &Topic, count: u32) {
        let old =
            if count == 0 { self.counts.remove(topic) } else { self.counts.insert(topic.clone(), count) };
        self.weight += if count > 0 { topic.weight() } else { 0 };
        self.weight -= old.map_or(0, |_| topic.weight());
        totals.replace(topic, old.unwrap_or(0), count);
    }

    fn clear(&mut self, totals: &mut Topics<u64>) {
        std::mem::take(self).counts.iter().for_each(|(topic, count)| totals.replace(topic, *count, 0));
    }
}

#[derive(Debug)]
pub(super) struct Roster {
    pub(super) follower: Follower,
    members: BTreeMap<u64, Member>,
    /// The header of this gateway's latest announcement, and when it was sent.
    own: Header,
    sent_at: Instant,
    /// The topics of that announcement, until it is answered.
    in_flight: Option<Vec<Topic>>,
    /// The sequence number of this gateway's latest announcement that has come back through the feed.
    echoed: u64,
    /// The topics whose counts remain to be announced, and their weight.
    changed: BTreeSet<Topic>,
    changed_weight: usize,
    /// Whether a command waits for the next announcement.
    is_urgent: bool,
    /// Whether this gateway lacks some topics of a member, and must call the roll.
    is_incomplete: bool,
    /// When the answers to the first roll call are taken to have arrived.
    pub(super) complete_at: Option<Instant>,
    /// When the announcements so far would have ended at the steady pace.
    paced_until: Instant,
    retry_at: Instant,
    heartbeat_at: Instant,
}

impl Default for Roster {
    fn default() -> Self {
        Self {
            follower: Follower::new(Feed::Roster),
            members: BTreeMap::new(),
            own: Header::default(),
            sent_at: Instant::ZERO,
            in_flight: None,
            echoed: 0,
            changed: BTreeSet::new(),
            changed_weight: 0,
            is_urgent: false,
            is_incomplete: false,
            complete_at: None,
            paced_until: Instant::ZERO,
            retry_at: Instant::ZERO,
            heartbeat_at: Instant::ZERO,
        }
    }
}

impl Roster {
    pub(super) fn start(&mut self, backend: &mut Backend) {
        if self.own.gateway == 0 {
            self.own.gateway = backend.rng.below(VARINT_MAX) | 1;
            self.own.daemon = *backend.audience.local().write().daemon.get_or_insert(self.own.gateway);
        }
        self.is_urgent |= !self.follower.is_running();
        self.follower.set_running(backend.now, true);
    }

    pub(super) fn stop(&mut self, backend: &mut Backend) {
        self.follower.set_running(backend.now, false);
        (self.members, backend.audience.remote, self.complete_at) = Default::default();
    }

    pub(super) fn note_change(&mut self, topic: &Topic) {
        if self.changed.insert(topic.clone()) {
            self.changed_weight += topic.weight();
        }
    }

    /// Asks for an announcement, and returns its sequence number. Once it [is echoed](Self::has_echoed), the roster
    /// reflects everything that was announced before.
    pub(super) const fn synchronize(&mut self) -> u64 {
        self.is_urgent = true;
        self.own.sequence + 1
    }

    /// The sequence number of the next announcement, unless the pace delays it.
    pub(super) fn prompt_announcement(&self, now: Instant) -> Option<u64> {
        (!self.changed.is_empty() && self.paced_until <= now + PACE * BURST).then_some(self.own.sequence + 1)
    }

    pub(super) const fn has_echoed(&self, sequence: u64) -> bool {
        self.echoed >= sequence
    }

    pub(super) fn has_announced_all(&self) -> bool {
        self.changed.is_empty() && self.has_echoed(self.own.sequence)
    }

    fn announcement_due(&self) -> Option<Instant> {
        let is_able = self.in_flight.is_none() && self.follower.is_running() && !self.follower.is_starting();
        let paced = Instant::ZERO + self.paced_until.saturating_since(Instant::ZERO + PACE * BURST);
        let due =
            if self.is_urgent { Some(Instant::ZERO) } else { (!self.changed.is_empty()).then_some(paced) };
        due.filter(|_| is_able).map(|due| due.max(self.retry_at))
    }

    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        earliest([self.follower.due, self.announcement_due(), Some(self.heartbeat_at)])
    }

    pub(super) fn run(&mut self, backend: &mut Backend, subscribers: &Subscribers) {
        let now = backend.now;
        if self.heartbeat_at <= now {
            self.heartbeat_at = now + HEARTBEAT_PERIOD;
            self.is_urgent |= self.is_incomplete || !subscribers.all().is_empty();
            let silent = self.members.extract_if(.., |_, member| member.heard_at + LEASE <= now);
            silent.for_each(|(_, mut member)| member.clear(&mut backend.audience.remote));
        }
        // While nothing can be announced, short-lived subscriptions would pile up without limit.
        if self.changed_weight > 2 * SUBSCRIPTION_BYTES_MAX {
            self.changed = BTreeSet::new();
            self.changed_weight = 0;
            self.is_urgent = true;
            self.own.epoch += 1;
            subscribers.all().keys().for_each(|topic| self.note_change(topic));
        }
        if self.announcement_due().is_some_and(|due| due <= now) {
            self.announce(backend, subscribers);
        }
        if self.follower.poll(backend).is_err() {
            self.restart(backend);
        }
    }

    fn restart(&mut self, backend: &mut Backend) {
        self.stop(backend);
        self.start(backend);
    }

    fn announce(&mut self, backend: &mut Backend, subscribers: &Subscribers) {
        let now = backend.now;
        let mut body = Vec::new();
        let mut topics = Vec::new();
        while body.len() < ANNOUNCEMENT_BYTES
            && let Some(topic) = self.changed.pop_first()
        {
            self.changed_weight -= topic.weight();
            topic.encode(&mut body);
            put_varint(&mut body, subscribers.all().get(&topic).map_or(0, BTreeMap::len) as u64);
            topics.push(topic);
        }
        self.own.sequence += 1;
        self.own.calls_roll = std::mem::take(&mut self.is_incomplete) || self.complete_at.is_none();
        self.own.topics = self.changed.is_empty().then_some(subscribers.all().len() as u64);
        if !std::mem::take(&mut self.is_urgent) {
            self.paced_until = self.paced_until.max(now) + PACE;
        }
        self.in_flight = Some(topics);
        self.sent_at = now;
        let post = Action::Post { feed: Feed::Roster, payload: [self.own.encode(), body].concat().into() };
        let request = Request::from(Transaction::single(mailbox(Database::default()).clone(), post));
        backend.submit(Owner::PubSub(PubSubRequest::Announcement), request, now + TIMEOUT);
    }

    pub(super) fn handle_announced(&mut self, now: Instant, is_committed: bool) {
        if let Some(topics) = self.in_flight.take().filter(|_| !is_committed) {
            topics.iter().for_each(|topic| self.note_change(topic));
            self.is_urgent = true;
            self.retry_at = now + PACE;
        }
    }

    pub(super) fn handle_page(
        &mut self,
        backend: &mut Backend,
        subscribers: &Subscribers,
        (request, outcome): (u64, Outcome),
    ) {
        let now = backend.now;
        let events = match self.follower.handle_answer(now, request, outcome) {
            Ok(page) => page.into_iter().flat_map(|page| page.events),
            Err(Gap) => return self.restart(backend),
        };
        let mut is_called = false;
        for event in events.filter(|event| database_of_mailbox(&event.key).is_some()) {
            let EventKind::Put(announcement) = &event.kind else { continue };
            let mut reader = Reader::new(announcement);
            let Some(header) = Header::decode(&mut reader) else { continue };
            if header.daemon != self.own.daemon {
                is_called |= header.calls_roll;
                self.update_member(now, &mut backend.audience.remote, header, &mut reader);
            } else if header.gateway == self.own.gateway {
                self.echoed = self.echoed.max(header.sequence);
                let round_trips = (2 * now.saturating_since(self.sent_at)).min(4 * ANSWER_TIME);
                self.complete_at =
                    self.complete_at.or(header.calls_roll.then(|| now + ANSWER_TIME + round_trips));
            }
        }
        if is_called {
            subscribers.all().keys().for_each(|topic| self.note_change(topic));
        }
    }

    fn update_member(
        &mut self,
        now: Instant,
        totals: &mut Topics<u64>,
        header: Header,
        reader: &mut Reader<'_>,
    ) {
        let has_room = self.members.values().map(|member| member.weight).sum::<usize>() < REMOTE_WEIGHT_MAX;
        let member = self.members.entry(header.gateway).or_default();
        if header.sequence <= member.last.sequence {
            return;
        }
        if header.epoch != member.last.epoch {
            member.clear(totals);
        }
        member.last = header;
        member.heard_at = now;
        while let Some(topic) = Topic::decode(reader)
            && let Some(count) = reader.varint("count").ok().and_then(|count| u32::try_from(count).ok())
        {
            if has_room || member.counts.contains_key(&topic) {
                member.set(totals, &topic, count);
            }
        }
        self.is_incomplete |= has_room && header.topics > Some(member.counts.len() as u64);
    }
}
