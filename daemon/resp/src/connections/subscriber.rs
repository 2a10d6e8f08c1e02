//! The state of pub/sub in one connection.

use std::collections::BTreeSet;

use crate::commands::pubsub::{Topic, TopicKind};
use crate::execution::pubsub::Horizon;

#[derive(Debug, Default)]
pub(super) struct Subscriber {
    topics: BTreeSet<Topic>,
    shard_channels: usize,
    patterns: usize,
    weight: usize,
    /// The messages that arrived during the running command. They follow its reply, since it may have published them.
    pub(super) deferred: Vec<u8>,
    /// Whether the running `EXEC` has changed the subscriptions. That cannot be undone if the transaction fails.
    pub(super) is_provisional: bool,
    /// Whether the next request has already waited at its gate.
    pub(super) has_waited: bool,
    /// The messages that preceded the latest command that subscribes.
    pub(super) horizon: Horizon,
    /// Whether the unsent output confirms a subscription that other daemons do not know yet.
    pub(super) is_unannounced: bool,
}

impl Subscriber {
    pub(super) const fn topics(&self) -> &BTreeSet<Topic> {
        &self.topics
    }

    /// The total [weight](Topic::weight) of the subscriptions.
    pub(super) const fn weight(&self) -> usize {
        self.weight
    }

    pub(super) const fn is_subscribed(&self) -> bool {
        self.weight > 0
    }

    pub(super) fn count(&self, kind: TopicKind) -> usize {
        match kind {
            TopicKind::Channel => self.topics.len() - self.shard_channels - self.patterns,
            TopicKind::Shard => self.shard_channels,
            TopicKind::Pattern => self.patterns,
        }
    }

    /// Adds or removes a subscription, and returns whether that changed anything.
    pub(super) fn set(&mut self, topic: &Topic, is_wanted: bool) -> bool {
        let is_changed =
            if is_wanted { self.topics.insert(topic.clone()) } else { self.topics.remove(topic) };
        if is_changed {
            let adjust =
                |total: &mut usize, by: usize| *total = if is_wanted { *total + by } else { *total - by };
            adjust(&mut self.weight, topic.weight());
            adjust(&mut self.shard_channels, (topic.kind == TopicKind::Shard).into());
            adjust(&mut self.patterns, (topic.kind == TopicKind::Pattern).into());
        }
        is_changed
    }

    pub(super) fn into_topics(self) -> BTreeSet<Topic> {
        self.topics
    }
}
