//! The recent entries of the feeds: posts, and the names of expired and evicted keys.
//!
//! A *feed* is a sequence of short-lived entries in a partition's replicated state. It is read by an ordinary watch with
//! a pattern of its own, and recorded only while it is watched. Positions therefore stay valid through failovers, moves
//! and splits, and a reader that has missed an entry gets `HistoryLost`. There are three feeds: for messages and keyspace
//! notifications, for the gateways' counts of subscribers, and for the names of expired keys.
//!
//! The operation `Post` adds an entry if its transaction's conditions hold. Writing messages to a watched key would need
//! no new operation, but that key would appear in listings and backups, fail in a full store, and displace the history of
//! native watchers.
//!
//! Entries stay for 30 s, or less while the table is large. A leader refuses posts as `Overloaded` instead of dropping
//! young entries, so fast publishers cannot outrun healthy gateways.
//!
//! Feeds have their own table and limits, so they take room neither from records nor from the history of watched keys.

use bytes::Bytes;
use haystack_wire::ids::LogIndex;
use haystack_wire::message::client::{KEY_LIMIT, Refusal, VALUE_LIMIT};
use haystack_wire::message::data::{Action, Event, EventKind, Feed, Pattern, Transaction};
use haystack_wire::slot::slot_of;

use super::payloads::Payloads;
use super::{Recorder, Watches};
use crate::limits::RECORD_OVERHEAD;
use crate::locks::Locks;
use crate::rows::Rows;
use crate::tables::{Table, leading_number};
use crate::tree::Record;

/// Table sizes, each with the microseconds for which entries are kept while the table is no larger.
const AGES: [(u64, u64); 2] = [(4 << 20, 30_000_000), (24 << 20, 2_000_000)];
/// How long entries are kept in a larger table. A post waits about this long for room, well within a command's timeout.
const AGE_MIN: u64 = 500_000;
/// The times at which entries are dropped are rounded up to a multiple of their age divided by this, to save ticks.
const AGE_STEPS: u64 = 8;
/// From this size on, posts wait for old entries to be dropped. Short posts get more room, so that long ones cannot
/// starve them.
const LONG_POSTS_BYTES_MAX: u64 = 32 << 20;
const SHORT_POSTS_BYTES_MAX: u64 = 48 << 20;
/// The same two limits on a node whose feeds exceed their budget. Both lie above the first size in [`AGES`], or a post
/// would wait for 30 s.
const CROWDED_BYTES_MAX: [u64; 2] = [5 << 20, 7 << 20];
const SHORT_POST_BYTES: usize = 8 << 10;
/// Beyond this size, entries are dropped whatever their age. Only expiries and evictions can get there, since they cannot wait.
const TABLE_BYTES_MAX: u64 = 64 << 20;
/// The old entries that a new one drops, so that dropping keeps up without ticks.
const DROPS_PER_ENTRY: usize = 4;
/// The bytes of the log index that begins a row's key, and of the time that begins its value.
const NUMBER_BYTES: usize = 8;
/// The longest key that fits into a row's key, after the log index and the feed.
const KEY_BYTES_MAX: usize = KEY_LIMIT - NUMBER_BYTES - 1;

/// The payload that tells an eviction from an expiry in [`Feed::Expiries`].
pub(crate) const EVICTED: Bytes = Bytes::from_static(b"e");

pub(super) fn feed_of(row_key: &[u8]) -> Option<Feed> {
    Feed::ALL.get(usize::from(*row_key.get(NUMBER_BYTES)?)).copied()
}

pub(super) fn feed_event(row: &Record<'_>, long: Option<Bytes>) -> Event {
    let kind = match feed_of(&row.key) {
        Some(Feed::Expiries) if row.value.get(NUMBER_BYTES..) == Some(&EVICTED[..]) => EventKind::Deleted,
        Some(Feed::Expiries) if row.value.len() <= NUMBER_BYTES => EventKind::Expired,
        _ => EventKind::Put(long.unwrap_or_else(|| row.share().slice(NUMBER_BYTES.min(row.value.len())..))),
    };
    Event { key: Table::Feeds.user_key(&row.key).to_vec().into(), version: row.version, kind }
}

impl Watches<'_> {
    /// Bytes of the feeds' entries, without long values. The memory limit does not count them.
    pub fn feed_bytes(self) -> u64 {
        self.rows.table(Table::Feeds).size().unpacked()
    }

    /// Whether the feeds are so large that the admission of posts depends on the node's other partitions.
    pub fn has_large_feeds(self) -> bool {
        self.feed_bytes() > AGES[0].0
    }

    /// The feed of each entry from `from` on.
    pub fn changed_feeds(self, from: LogIndex) -> impl Iterator<Item = Feed> {
        self.rows.table(Table::Feeds).iter_from(&from.0.to_be_bytes()).filter_map(|row| feed_of(&row.key))
    }

    /// Checks a transaction that has a post, given the bytes of the posts that are appended but not applied.
    /// Returns the bytes of its own post.
    pub(crate) fn admit_post(self, transaction: &Transaction, pending: u64) -> Result<u32, Refusal> {
        let posts = transaction.ops().filter(|op| matches!(op.action, Action::Post { .. })).count();
        let (key, feed, payload) = transaction.post().ok_or(Refusal::Malformed)?;
        let is_in_primary = transaction.primary().is_some_and(|(_, primary)| primary == slot_of(key));
        let uses = transaction.keys().filter(|(other, _)| *other == key).count();
        if posts > 1 || uses > 1 || !is_in_primary || feed == Feed::Expiries || key.len() > KEY_BYTES_MAX {
            return Err(Refusal::Malformed);
        }
        let [long, short] = if self.rows.limits.are_feeds_crowded {
            CROWDED_BYTES_MAX
        } else {
            [LONG_POSTS_BYTES_MAX, SHORT_POSTS_BYTES_MAX]
        };
        let limit = if payload.len() <= SHORT_POST_BYTES { short } else { long };
        // A post's key has no place in the queue of writers, so the client must retry if someone has locked that key.
        if self.feed_bytes() + pending >= limit || Locks(self.rows).is_locked(key) {
            return Err(Refusal::Overloaded);
        }
        Ok((key.len() + payload.len()) as u32 + RECORD_OVERHEAD as u32)
    }

    /// The time at which each entry may be dropped, oldest first.
    pub(crate) fn feed_deadlines(self) -> impl Iterator<Item = u64> {
        let age = AGES.iter().find(|(bytes, _)| self.feed_bytes() <= *bytes).map_or(AGE_MIN, |(_, age)| *age);
        let step = age / AGE_STEPS;
        let rows = self.rows.table(Table::Feeds);
        let rows = (rows.len() > 0).then(|| rows.iter(None)).into_iter().flatten();
        rows.map(move |row| (leading_number(row.value) / step + 1).saturating_mul(step).saturating_add(age))
            .map(move |deadline| self.rows.partition_time(deadline))
    }
}

impl Recorder {
    /// Adds an entry to a feed, if the feed is watched. One log entry adds at most one per feed and key.
    pub(crate) fn add_to_feed(&mut self, rows: &mut Rows, feed: Feed, key: &[u8], payload: &Bytes) {
        if self.subscriptions.get(&Pattern::Feed(feed)).is_none() || key.len() > KEY_BYTES_MAX {
            return;
        }
        let row_key = [&rows.current_version().index.0.to_be_bytes()[..], &[feed as u8], key].concat();
        let is_long = payload.len() > VALUE_LIMIT;
        let row_value = [&rows.watch_clock().to_be_bytes()[..], if is_long { &[] } else { payload }].concat();
        rows.set_row(Table::Feeds, &row_key, Some(&row_value));
        if is_long {
            self.add_payload(rows, Payloads::POSTS, &row_key, payload);
        }
        self.drop_due_feed_entries(rows, DROPS_PER_ENTRY);
        while self.watches(rows).feed_bytes() > TABLE_BYTES_MAX {
            self.drop_oldest_feed_entry(rows);
        }
    }

    /// Returns the unused part of the limit.
    pub(crate) fn drop_due_feed_entries(&mut self, rows: &mut Rows, mut limit: usize) -> usize {
        while limit > 0
            && self.watches(rows).feed_deadlines().next().is_some_and(|deadline| deadline <= rows.clock)
        {
            self.drop_oldest_feed_entry(rows);
            limit -= 1;
        }
        limit
    }

    fn drop_oldest_feed_entry(&mut self, rows: &mut Rows) {
        let Some(row_key) = rows.table(Table::Feeds).first_key() else { return };
        self.drop_feed_entry(rows, &row_key);
    }

    pub(super) fn drop_feed_entry(&mut self, rows: &mut Rows, row_key: &[u8]) {
        Payloads::POSTS.remove_event(rows, row_key);
        if let Some(subscription) = feed_of(row_key).and_then(|feed| self.subscriptions.of_feed(feed)) {
            subscription.since = subscription.since.max(LogIndex(leading_number(row_key)) + 1);
        }
    }
}
