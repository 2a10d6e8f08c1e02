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
use haystack_commands::pubsub::{PARTY_TAG, Party, Topic, database_of_mailbox, mailbox};
use haystack_wire::Instant;
use haystack_wire::codec::{Reader, VARINT_MAX, put_varint};
use haystack_wire::database::Database;
use haystack_wire::level::Feature;
use haystack_wire::message::data::{Action, EventKind, Feed, Transaction};
use haystack_wire::time::earliest;

use super::follower::{Follower, Gap};
use super::subscriptions::Subscribers;
use crate::execution::backend::{Backend, Outcome, Owner, PubSubRequest};
use crate::execution::topics::{Counts, Topics};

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

/// The start of an announcement. Topics follow, each with its [new counts](encode_counts).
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

/// Appends a topic with the number of its subscribers of each party. Below feature level 10, only their sum follows it.
fn encode_counts(topic: &Topic, counts: &Counts, names_parties: bool, out: &mut Vec<u8>) {
    if !names_parties {
        topic.encode(out);
        return put_varint(out, counts.hearing(Party::ANYONE));
    }
    out.push(PARTY_TAG);
    topic.encode(out);
    put_varint(out, counts.entries().len() as u64);
    for (party, count) in counts.entries() {
        party.encode(out);
        put_varint(out, *count);
    }
}

fn decode_counts(reader: &mut Reader<'_>) -> Option<(Topic, Counts)> {
    let number = |reader: &mut Reader<'_>| u32::try_from(reader.varint("count").ok()?).ok();
    let names_parties = *reader.rest().first()? == PARTY_TAG;
    if names_parties {
        reader.u8("tag").ok()?;
    }
    let topic = Topic::decode(reader)?;
    let mut counts = Counts::default();
    if names_parties {
        for _ in 0..number(reader)? {
            counts.add(Party::decode(reader)?, number(reader)?.into());
        }
    } else {
        counts.add(Party::ANYONE, number(reader)?.into());
    }
    Some((topic, counts))
}

/// A gateway of another daemon.
#[derive(Debug, Default)]
struct Member {
    last: Header,
    heard_at: Instant,
    counts: BTreeMap<Topic, Counts>,
    weight: usize,
}

impl Member {
    fn set(&mut self, totals: &mut Topics<Counts>, topic: Topic, counts: Counts) {
        for (party, count) in counts.entries() {
            totals.add(&topic, *party, *count);
            self.weight += topic.weight();
        }
        for (party, count) in self.counts.remove(&topic).unwrap_or_default().entries() {
            totals.subtract(&topic, *party, *count);
            self.weight -= topic.weight();
        }
        if !counts.entries().is_empty() {
            self.counts.insert(topic, counts);
        }
    }

    fn clear(&mut self, totals: &mut Topics<Counts>) {
        for (topic, counts) in std::mem::take(self).counts {
            counts.entries().iter().for_each(|(party, count)| totals.subtract(&topic, *party, *count));
        }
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
    /// Whether the announcements name the subscribers' parties.
    names_parties: bool,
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
            names_parties: false,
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
        // Counts without parties apply to every publisher, so they are replaced once the feature level has risen.
        if self.names_parties != backend.level.has(Feature::ConfinedChannels) {
            self.names_parties = !self.names_parties;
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
            let mut counts = Counts::default();
            let subscriptions = subscribers.all().get(&topic).into_iter().flat_map(BTreeMap::values);
            subscriptions.for_each(|subscription| counts.add(subscription.party(), 1));
            encode_counts(&topic, &counts, self.names_parties, &mut body);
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
        totals: &mut Topics<Counts>,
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
        while let Some((topic, counts)) = decode_counts(reader) {
            if has_room || member.counts.contains_key(&topic) {
                member.set(totals, topic, counts);
            }
        }
        self.is_incomplete |= has_room && header.topics > Some(member.counts.len() as u64);
    }
}

#[cfg(test)]
mod tests {
    use haystack_commands::pubsub::TopicKind;

    use super::*;

    #[test]
    fn counts_with_parties_replace_those_of_the_previous_release() {
        let topic = Topic::new(TopicKind::Channel, b"c");
        let [five, six] = ["5", "6"].map(|it| Party::subscriber(Database::default(), it.parse().unwrap()));
        let mut counts = Counts::default();
        counts.add(five, 1);
        counts.add(six, 2);
        let mut member = Member::default();
        let mut totals = Topics::default();
        for (names_parties, bytes, heard) in [
            (false, &b"\0\x01c\x03"[..], [3, 3]),
            (true, b"\x04\0\x01c\x02\0\x20\0\x20\x01\0\x40\0\x40\x02", [1, 2]),
        ] {
            let mut record = Vec::new();
            encode_counts(&topic, &counts, names_parties, &mut record);
            assert_eq!(record, bytes);
            let (topic, counts) = decode_counts(&mut Reader::new(&record)).unwrap();
            member.set(&mut totals, topic.clone(), counts);
            assert_eq!([five, six].map(|party| totals.count(&topic, party)), heard);
        }
        member.set(&mut totals, topic, Counts::default());
        assert!(totals.all().is_empty() && member.counts.is_empty() && member.weight == 0);
    }
}
