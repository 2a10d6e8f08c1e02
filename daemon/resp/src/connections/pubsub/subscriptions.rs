//! A gateway's subscriptions, and the delivery of messages to them in bounded steps.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use haystack_commands::event_classes::{EVICTED, EXPIRED, EventClasses, GENERIC, HASH};
use haystack_commands::glob;
use haystack_commands::limits::SHARED_BYTES_MIN;
use haystack_commands::protocol::{Protocol, Reply};
use haystack_commands::pubsub::{
    Message, Party, Publication, Topic, TopicKind, database_of_mailbox, is_notified, messages_of,
};
use haystack_wire::database::Database;
use haystack_wire::grant::Databases;
use haystack_wire::ids::LogIndex;
use haystack_wire::message::admin::SlotRange;
use haystack_wire::message::data::{EventKind, Feed};

use super::follower::{Page, has_mailbox};
use crate::execution::audience::{Local, Position};
use crate::execution::backend::ConnectionId;
use crate::execution::reservations::Reservations;
use crate::execution::topics::{LOOKUP_COST, Topics, match_cost};

/// No further page is requested while this much waits for delivery.
const INBOX_BYTES_MAX: usize = 16 << 20;
/// The work of handing a message to one connection, in addition to one unit per byte.
const PUSH_COST: usize = 1024;

/// The mailbox and the log index of a post.
pub(crate) type PostId = (Database, LogIndex);
/// The subscribers of each topic.
pub(super) type Subscribers = Topics<BTreeMap<ConnectionId, Subscription>>;

/// One connection's subscription to one topic.
#[derive(Debug)]
pub(super) struct Subscription {
    /// The database that the connection had selected when it subscribed.
    pub(super) database: Database,
    /// The databases that its user has now.
    pub(super) granted: Databases,
    pub(super) skipped: Skipped,
}

impl Subscription {
    pub(super) const fn party(&self) -> Party {
        Party::subscriber(self.database, self.granted)
    }
}

/// The messages that are known to precede a `SUBSCRIBE`.
#[derive(Debug, Default)]
pub(crate) struct Horizon {
    /// The number of items that the gateway had received.
    received: u64,
    /// For each mailbox, the latest post that the daemon had acknowledged.
    acknowledged: Vec<(Database, Position)>,
}

/// The part of a [`Horizon`] that was not delivered yet when the subscription began.
#[derive(Debug)]
pub(super) struct Skipped {
    received: u64,
    /// These posts, and all earlier ones in their mailboxes.
    posts: Box<[PostId]>,
}

impl Skipped {
    /// Whether the subscriber skips an item. The first item that the gateway received has the number 1.
    fn covers(&self, number: u64, post: Option<PostId>) -> bool {
        number <= self.received
            || post.is_some_and(|post| self.posts.iter().any(|last| post.0 == last.0 && post.1 <= last.1))
    }
}

#[derive(Debug)]
enum Item {
    /// An expired key's notification belongs to no post.
    Message(Message, Option<PostId>),
    /// The mailboxes in these slots have no further post below this position.
    End(SlotRange, Position),
}

impl Item {
    const fn bytes(&self) -> usize {
        size_of::<Self>()
            + if let Self::Message(it, _) = self { it.channel.name.len() + it.payload.len() } else { 0 }
    }
}

/// A message for the subscribers of one topic.
#[derive(Clone, Debug)]
pub(crate) struct Push {
    pub(crate) topic: Topic,
    /// The message as a RESP2 array.
    pub(crate) frame: Bytes,
    /// Whether a reservation covers the frame. If not, each connection copies it into its own limited buffer.
    pub(crate) is_shared: bool,
}

#[derive(Debug, Default)]
pub(super) struct Subscriptions {
    pub(super) subscribers: Subscribers,
    inbox: VecDeque<Item>,
    inbox_bytes: usize,
    /// The number of items that have ever entered the inbox.
    received: u64,
    /// For each mailbox, the position below which all posts are delivered.
    delivered: BTreeMap<Database, Position>,
    /// The message that is being delivered, and the topics that remain to be tried.
    current: Option<(Message, Option<PostId>)>,
    topics: VecDeque<Topic>,
    /// The push for the current topic, and the connections that have yet to get it.
    push: Option<Push>,
    targets: VecDeque<ConnectionId>,
}

impl Subscriptions {
    pub(super) const fn has_room(&self) -> bool {
        self.inbox_bytes < INBOX_BYTES_MAX
    }

    pub(super) fn has_work(&self) -> bool {
        !self.inbox.is_empty() || self.current.is_some()
    }

    fn queue(&mut self, item: Item) {
        self.inbox_bytes += item.bytes();
        self.received += 1;
        self.inbox.push_back(item);
    }

    fn mark_delivered(&mut self, slots: SlotRange, end: Position) {
        self.delivered.extend(Database::all().filter(|it| has_mailbox(slots, *it)).map(|it| (it, end)));
    }

    pub(super) fn add_posts(&mut self, page: Page) {
        // A first page has no posts. Its position must be known before anyone subscribes, even if delivery is paused.
        if page.is_first {
            return self.mark_delivered(page.slots, page.next);
        }
        for event in page.events {
            if let (Some(database), EventKind::Put(post)) = (database_of_mailbox(&event.key), event.kind) {
                messages_of(&post)
                    .for_each(|it| self.queue(Item::Message(it, Some((database, event.version.index)))));
            }
        }
        self.queue(Item::End(page.slots, page.next));
    }

    pub(super) fn add_expiries(&mut self, page: Page, classes: EventClasses) {
        // Valkey sends this event in the first class, and Redis in the second.
        const HEXPIRED: (&[u8], &str) = (&[EXPIRED, HASH], "hexpired");
        for event in page.events.into_iter().filter(|event| is_notified(&event.key)) {
            let notifications: &[(&[u8], &'static str)] = match &event.kind {
                EventKind::Deleted => &[(&[EVICTED], "evicted")],
                EventKind::Expired => &[(&[EXPIRED], "expired")],
                EventKind::Put(payload) if *payload == Feed::FIELDS_EXPIRED => &[HEXPIRED],
                EventKind::Put(_) => &[HEXPIRED, (&[GENERIC], "del")],
            };
            for &(_, name) in
                notifications.iter().filter(|(any, _)| any.iter().any(|class| classes.has(*class)))
            {
                let event = Publication::Event { key: event.key.clone(), name: name.into(), classes };
                event.into_messages().for_each(|message| self.queue(Item::Message(message, None)));
            }
        }
    }

    /// Drops the undelivered messages.
    pub(super) fn clear(&mut self) {
        *self = Self {
            subscribers: std::mem::take(&mut self.subscribers),
            received: self.received,
            ..Self::default()
        };
    }

    pub(super) fn horizon(&self, local: &Local) -> Horizon {
        Horizon { received: self.received, acknowledged: local.acknowledged(None).collect() }
    }

    pub(super) fn skipped(&self, horizon: &Horizon) -> Skipped {
        Skipped {
            received: horizon.received,
            posts: self.undelivered(horizon.acknowledged.iter().copied()).collect(),
        }
    }

    /// Those of the posts that this gateway has yet to deliver.
    pub(super) fn undelivered(
        &self,
        posts: impl Iterator<Item = (Database, Position)>,
    ) -> impl Iterator<Item = PostId> {
        posts.filter_map(|(database, at)| {
            let end = self.delivered.get(&database)?;
            (end.lineage == at.lineage && end.index <= at.index).then_some((database, at.index))
        })
    }

    pub(super) fn is_delivered(&self, (database, index): PostId) -> bool {
        self.delivered.get(&database).is_none_or(|end| index < end.index)
    }

    /// Gives a subscription the present databases of its user. Returns its party before and after that.
    pub(super) fn set_granted(
        &mut self,
        connection: ConnectionId,
        topic: &Topic,
        granted: Databases,
    ) -> Option<[Party; 2]> {
        let subscription = self.subscribers.get_mut(topic)?.get_mut(&connection)?;
        let old = subscription.party();
        subscription.granted = granted;
        let new = subscription.party();
        // A delivery can span loop iterations, and has chosen its targets by their earlier databases.
        if self.push.as_ref().is_some_and(|push| push.topic == *topic)
            && self.current.as_ref().is_some_and(|(message, _)| !new.meets(message.publisher))
        {
            self.targets.retain(|target| *target != connection);
        }
        Some([old, new])
    }

    /// The next message to hand to a connection, unless the budget is spent.
    pub(super) fn next_push(
        &mut self,
        budget: &mut usize,
        memory: &Reservations,
    ) -> Option<(ConnectionId, &Push)> {
        while self.targets.is_empty() && *budget > 0 {
            let cost = match self.topics.pop_front() {
                Some(topic) => self.start_topic(topic, memory)?,
                None => self.start_item()?,
            };
            *budget = budget.saturating_sub(cost);
        }
        let push = self.push.as_ref().filter(|_| *budget > 0)?;
        *budget = budget.saturating_sub(PUSH_COST + push.frame.len());
        Some((self.targets.pop_front()?, push))
    }

    /// Takes the next item of the inbox, and returns the work done.
    fn start_item(&mut self) -> Option<usize> {
        self.current = None;
        self.push = None;
        let item = self.inbox.pop_front()?;
        self.inbox_bytes -= item.bytes();
        match item {
            Item::End(slots, end) => self.mark_delivered(slots, end),
            Item::Message(message, post) => {
                self.topics.push_back(message.channel.clone());
                self.topics.extend(self.subscribers.candidates(&message.channel).cloned());
                self.current = Some((message, post));
            }
        }
        Some(self.subscribers.lookup_cost() + LOOKUP_COST * self.topics.len())
    }

    /// Finds the subscribers of a topic that get the current message, and returns the work done.
    fn start_topic(&mut self, topic: Topic, memory: &Reservations) -> Option<usize> {
        let (Message { channel, publisher, payload }, post) = self.current.as_ref()?;
        let pattern = (topic.kind == TopicKind::Pattern).then_some(&topic.name);
        let cost = pattern.map_or(LOOKUP_COST, |pattern| match_cost(pattern, &channel.name));
        let matches = pattern.is_none_or(|pattern| glob::matches(pattern, &channel.name));
        let Some(subscribers) = matches.then(|| self.subscribers.all().get(&topic)).flatten() else {
            return Some(cost);
        };
        let number = self.received - self.inbox.len() as u64;
        let gets = |it: &Subscription| it.party().meets(*publisher) && !it.skipped.covers(number, *post);
        self.targets.extend(subscribers.iter().filter(|(_, it)| gets(it)).map(|(id, _)| *id));
        let label = Bytes::from(match topic.kind {
            TopicKind::Channel => "message",
            TopicKind::Shard => "smessage",
            TopicKind::Pattern => "pmessage",
        });
        let words = [&label].into_iter().chain(pattern).chain([&channel.name, payload]);
        let reply = Reply::Array(words.cloned().map(Reply::Bulk).collect());
        let mut frame = Vec::with_capacity(reply.size());
        reply.encode(Protocol::V2, &mut frame);
        let mut frame = Bytes::from(frame);
        // A message cannot wait, since all later ones would wait too. A deficit closes the slow subscribers.
        let is_shared = frame.len() >= SHARED_BYTES_MIN && !memory.is_overcommitted();
        if is_shared {
            memory.open().attach(std::slice::from_mut(&mut frame));
        }
        self.push = Some(Push { topic, frame, is_shared });
        Some(cost + subscribers.len())
    }
}

#[cfg(test)]
mod tests {
    use haystack_memory::{Budget, Use};

    use super::*;

    fn subscribe(subscriptions: &mut Subscriptions, id: u64, topic: &Topic) {
        subscriptions.subscribers.update(topic, |subscribers| {
            let skipped = Skipped { received: 0, posts: Box::default() };
            let subscription =
                Subscription { database: Database::default(), granted: Databases::ALL, skipped };
            subscribers.insert(ConnectionId(id), subscription);
            true
        });
    }

    /// Queues a message for the channel `c` in database 0.
    fn publish(subscriptions: &mut Subscriptions, payload: Bytes) {
        let channel = Topic::new(TopicKind::Channel, b"c");
        let publisher = Party::publisher(Database::default(), Databases::ALL);
        subscriptions.queue(Item::Message(Message { channel, publisher, payload }, None));
    }

    #[test]
    fn a_delivery_that_has_begun_skips_a_subscriber_that_loses_the_database() {
        let mut subscriptions = Subscriptions::default();
        let memory = Reservations::new(&Budget::new(1 << 30));
        let topic = Topic::new(TopicKind::Channel, b"c");
        (1..=3).for_each(|id| subscribe(&mut subscriptions, id, &topic));
        publish(&mut subscriptions, "text".into());
        let mut work = usize::MAX;
        assert_eq!(subscriptions.next_push(&mut work, &memory).unwrap().0, ConnectionId(1));
        subscriptions.set_granted(ConnectionId(2), &topic, "5".parse().unwrap());
        subscriptions.set_granted(ConnectionId(3), &topic, "0,5".parse().unwrap());
        let rest = std::iter::from_fn(|| Some(subscriptions.next_push(&mut work, &memory)?.0));
        assert_eq!(Vec::from_iter(rest), [ConnectionId(3)]);
    }

    #[test]
    fn the_frames_of_many_patterns_exceed_the_budget_by_at_most_one() {
        let mut subscriptions = Subscriptions::default();
        let budget = Budget::new(1 << 30);
        let mut records = budget.share(Use::Records);
        records.set(budget.attainable() - 2 * SHARED_BYTES_MIN as u64 - 1000);
        let memory = Reservations::new(&budget);
        for id in 1..=5 {
            subscribe(
                &mut subscriptions,
                id,
                &Topic { kind: TopicKind::Pattern, name: "*".repeat(id as usize).into() },
            );
        }
        publish(&mut subscriptions, vec![0; SHARED_BYTES_MIN].into());
        let mut work = usize::MAX;
        let unsent: Vec<_> =
            std::iter::from_fn(|| Some(subscriptions.next_push(&mut work, &memory)?.1.clone())).collect();
        assert_eq!(
            Vec::from_iter(unsent.iter().map(|push| push.is_shared)),
            [true, true, true, false, false]
        );
    }
}
