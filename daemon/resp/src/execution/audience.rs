//! What a gateway's publishers know about subscribers, and what they tell them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, Ordering};

use bytes::Bytes;
use haystack_commands::event_classes::EventClasses;
use haystack_commands::locked::Locked;
use haystack_commands::pubsub::{
    Message, Party, Publication, Topic, TopicKind, database_of_mailbox, mailbox, messages_of,
};
use haystack_wire::database::Database;
use haystack_wire::ids::{ClusterId, HistoryId, LogIndex};
use haystack_wire::message::directory::PartitionMap;
use haystack_wire::slot::slot_of;
use serde::{Deserialize, Serialize};

use super::topics::{Counts, Topics};

/// The work on patterns that the replies of `PUBLISH` and `PUBSUB` may cause in one loop iteration.
const MATCH_BUDGET: usize = 32 << 20;
/// Acknowledged messages are tracked for this many groups of channels. The group with this number has all channels.
const BUCKETS: u16 = 1024;

/// A place in a partition's log.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Position {
    /// Indexes are comparable only if this is equal.
    pub(crate) lineage: (ClusterId, HistoryId),
    pub(crate) index: LogIndex,
}

/// What a forwarded unit has published.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Posted {
    /// The database of the mailbox.
    database: Database,
    buckets: BTreeSet<u16>,
}

impl Posted {
    pub(super) fn new<'a>(database: Database, publications: impl Iterator<Item = &'a Publication>) -> Self {
        let messages = publications.cloned().flat_map(Publication::into_messages);
        Self { database, buckets: messages.map(|message| bucket_of(Some(&message.channel))).collect() }
    }
}

/// The state of pub/sub that the gateways of one daemon share.
#[derive(Debug, Default)]
pub(crate) struct Local {
    /// The random number by which the daemon's gateways recognize each other's announcements.
    pub(crate) daemon: Option<u64>,
    pub(crate) subscriptions: Topics<Counts>,
    /// The total [weight](Topic::weight) of the subscriptions.
    pub(crate) weight: usize,
    /// The number of gateways with changed subscriptions of which the other daemons may not know yet.
    pub(crate) unannounced: usize,
    /// How often `CONFIG SET` has changed the event classes through this daemon.
    pub(crate) setting_changes: u64,
    /// The latest post that was acknowledged, for each bucket of channels and each mailbox.
    acknowledged: BTreeMap<(u16, Database), Position>,
}

/// Clones refer to the same state.
#[derive(Clone, Debug, Default)]
pub(crate) struct SharedAudience {
    local: Locked<Local>,
    /// The event classes are outside the lock, because every write reads them.
    classes: Arc<AtomicU16>,
}

#[derive(Debug, Default)]
pub(crate) struct Audience {
    pub(crate) shared: SharedAudience,
    /// The subscriptions on other daemons, as far as this gateway has learned of them.
    pub(crate) remote: Topics<Counts>,
    /// Whether `remote` is complete.
    pub(crate) knows_remote: bool,
    /// Whether a command has needed `remote` in this loop iteration.
    pub(crate) is_remote_used: bool,
    /// What is left of [`MATCH_BUDGET`].
    pub(crate) budget: usize,
    /// The number of messages whose commit was acknowledged.
    pub(crate) published: u64,
}

fn bucket_of(topic: Option<&Topic>) -> u16 {
    topic
        .filter(|topic| topic.kind != TopicKind::Pattern)
        .map_or(BUCKETS, |topic| slot_of(&topic.name).0 % BUCKETS)
}

impl Audience {
    pub(crate) const fn local(&self) -> &Locked<Local> {
        &self.shared.local
    }

    pub(crate) fn classes(&self) -> EventClasses {
        EventClasses(self.shared.classes.load(Ordering::Acquire))
    }

    pub(crate) fn set_classes(&self, classes: EventClasses) {
        self.shared.classes.store(classes.0, Ordering::Release);
    }

    pub(crate) const fn renew_budget(&mut self) {
        self.budget = MATCH_BUDGET;
    }

    /// The reply to the `PUBLISH` of a message.
    pub(super) fn receivers(&mut self, message: &Message) -> u64 {
        self.is_remote_used = true;
        let local = self.shared.local.read().subscriptions.receivers(message, &mut self.budget);
        local + self.remote.receivers(message, &mut self.budget)
    }

    /// A channel's subscribers in the whole cluster that hear a publisher, without those of patterns.
    pub(super) fn subscribers(&mut self, channel: &Topic, publisher: Party) -> u64 {
        self.is_remote_used = true;
        self.shared.local.read().subscriptions.count(channel, publisher)
            + self.remote.count(channel, publisher)
    }

    /// Records that a post was committed at `index`, before its publishers are answered.
    pub(super) fn acknowledge_post(
        &mut self,
        map: &PartitionMap,
        (mailbox, post): &(Bytes, Bytes),
        index: LogIndex,
    ) {
        if let Some(database) = database_of_mailbox(mailbox) {
            let messages = messages_of(post).inspect(|_| self.published += 1);
            let buckets = messages.map(|message| bucket_of(Some(&message.channel)));
            self.shared.local.write().acknowledge(map, database, buckets, index);
        }
    }

    /// The same for a post that another daemon has committed.
    pub(super) fn acknowledge(
        &self,
        map: &PartitionMap,
        Posted { database, buckets }: Posted,
        index: LogIndex,
    ) {
        self.shared.local.write().acknowledge(map, database, buckets.into_iter(), index);
    }
}

impl Local {
    fn acknowledge(
        &mut self,
        map: &PartitionMap,
        database: Database,
        buckets: impl Iterator<Item = u16>,
        index: LogIndex,
    ) {
        let Some(partition) = map.partition_of(slot_of(mailbox(database))) else { return };
        let new = Position { lineage: (map.cluster, partition.history), index };
        for bucket in buckets.chain([BUCKETS]) {
            let latest = self.acknowledged.entry((bucket, database)).or_insert(new);
            if latest.lineage != new.lineage || latest.index < index {
                *latest = new;
            }
        }
    }

    /// For each mailbox, a position at or after the last acknowledged message on a topic, or on any topic.
    pub(crate) fn acknowledged(&self, topic: Option<&Topic>) -> impl Iterator<Item = (Database, Position)> {
        let bucket = bucket_of(topic);
        let first = Database::default();
        self.acknowledged
            .range((bucket, first)..(bucket + 1, first))
            .map(|((_, database), at)| (*database, *at))
    }
}
