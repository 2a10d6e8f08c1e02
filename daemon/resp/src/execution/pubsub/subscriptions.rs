//! A gateway's subscriptions, and the delivery of messages to them in bounded steps.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use haystack_wire::database::Database;
use haystack_wire::ids::LogIndex;
use haystack_wire::message::admin::SlotRange;
use haystack_wire::message::data::EventKind;

use super::follower::{Page, has_mailbox};
use crate::commands::event_classes::EventClasses;
use crate::commands::glob;
use crate::commands::pubsub::{
    Message, Publication, Topic, TopicKind, database_of_mailbox, is_notified, messages_of,
};
use crate::execution::audience::{Local, Position};
use crate::execution::backend::ConnectionId;
use crate::execution::topics::{LOOKUP_COST, Topics, match_cost};
use crate::protocol::reply::{Protocol, Reply};

/// No further page is requested while this much waits for delivery.
const INBOX_BYTES_MAX: usize = 16 << 20;
/// The work of handing a message to one connection, in addition to one unit per byte.
const PUSH_COST: usize = 1024;

/// The mailbox and the log index of a post.
pub(crate) type PostId = (Database, LogIndex);
/// The subscribers of each topic. A subscriber skips the listed posts and all earlier ones in their mailboxes.
pub(super) type Subscribers = Topics<BTreeMap<ConnectionId, Box<[PostId]>>>;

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
}

#[derive(Debug, Default)]
pub(super) struct Subscriptions {
    pub(super) subscribers: Subscribers,
    inbox: VecDeque<Item>,
    inbox_bytes: usize,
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
        self.inbox.push_back(item);
    }

    pub(super) fn add_posts(&mut self, page: Page) {
        for event in page.events {
            if let (Some(database), EventKind::Put(post)) = (database_of_mailbox(&event.key), event.kind) {
                messages_of(&post)
                    .for_each(|it| self.queue(Item::Message(it, Some((database, event.version.index)))));
            }
        }
        self.queue(Item::End(page.slots, page.next));
    }

    pub(super) fn add_expiries(&mut self, page: Page, classes: EventClasses) {
        for event in page.events {
            if is_notified(&event.key) {
                let event = Publication::Event { key: event.key, name: "expired".into(), classes };
                event.into_messages().for_each(|message| self.queue(Item::Message(message, None)));
            }
        }
    }

    /// Drops the undelivered messages.
    pub(super) fn clear(&mut self) {
        *self = Self { subscribers: std::mem::take(&mut self.subscribers), ..Self::default() };
    }

    /// The latest posts that this daemon has acknowledged, that may concern a topic, and that are not delivered yet.
    pub(super) fn undelivered(&self, local: &Local, topic: Option<&Topic>) -> impl Iterator<Item = PostId> {
        local.acknowledged(topic).filter_map(|(database, at)| {
            let end = self.delivered.get(&database)?;
            (end.lineage == at.lineage && end.index <= at.index).then_some((database, at.index))
        })
    }

    pub(super) fn is_delivered(&self, (database, index): PostId) -> bool {
        self.delivered.get(&database).is_none_or(|end| index < end.index)
    }

    /// The next message to hand to a connection, unless the budget is spent.
    pub(super) fn next_push(&mut self, budget: &mut usize) -> Option<(ConnectionId, &Push)> {
        while self.targets.is_empty() && *budget > 0 {
            let cost = match self.topics.pop_front() {
                Some(topic) => self.start_topic(topic)?,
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
        (self.current, self.push) = (None, None);
        let item = self.inbox.pop_front()?;
        self.inbox_bytes -= item.bytes();
        match item {
            Item::End(slots, end) => {
                self.delivered
                    .extend(Database::all().filter(|it| has_mailbox(slots, *it)).map(|it| (it, end)));
            }
            Item::Message(message, post) => {
                self.topics.push_back(message.channel.clone());
                self.topics.extend(self.subscribers.candidates(&message.channel).cloned());
                self.current = Some((message, post));
            }
        }
        Some(self.subscribers.lookup_cost() + LOOKUP_COST * self.topics.len())
    }

    /// Finds the subscribers of a topic that get the current message, and returns the work done.
    fn start_topic(&mut self, topic: Topic) -> Option<usize> {
        let (Message { channel, payload }, post) = self.current.as_ref()?;
        let pattern = (topic.kind == TopicKind::Pattern).then_some(&topic.name);
        let cost = pattern.map_or(LOOKUP_COST, |pattern| match_cost(pattern, &channel.name));
        let matches = pattern.is_none_or(|pattern| glob::matches(pattern, &channel.name));
        let Some(subscribers) = matches.then(|| self.subscribers.all().get(&topic)).flatten() else {
            return Some(cost);
        };
        let covers = |skipped: &PostId| post.is_some_and(|post| post.0 == skipped.0 && post.1 <= skipped.1);
        self.targets
            .extend(subscribers.iter().filter(|(_, skipped)| !skipped.iter().any(covers)).map(|(id, _)| *id));
        let label = Bytes::from(match topic.kind {
            TopicKind::Channel => "message",
            TopicKind::Shard => "smessage",
            TopicKind::Pattern => "pmessage",
        });
        let words = [&label].into_iter().chain(pattern).chain([&channel.name, payload]);
        let reply = Reply::Array(words.cloned().map(Reply::Bulk).collect());
        let mut frame = Vec::with_capacity(reply.size());
        reply.encode(Protocol::V2, &mut frame);
        self.push = Some(Push { topic, frame: frame.into() });
        Some(cost + subscribers.len())
    }
}
