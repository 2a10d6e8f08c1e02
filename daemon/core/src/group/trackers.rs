//! A leader's trackers: the keys that gateways' clients cache, and their unreported changes
//! (daemon/resp/src/execution/tracking/followers.rs).
//!
//! Dropping a tracker is always safe, because its gateway then tells its clients to drop their caches.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use haystack_wire::Instant;
use haystack_wire::database::Database;
use haystack_wire::ids::{LogIndex, Version};
use haystack_wire::message::COUNTER_LIMIT;
use haystack_wire::message::admin::SlotRange;
use haystack_wire::message::client::Refusal;
use haystack_wire::message::data::{Event, EventKind, Response, UNCOMMITTED};
use haystack_wire::message::tracking::{
    BATCH_BYTES, BATCH_KEYS_MAX, CachedKey, Prefixes, Step, TrackRequest,
};
use haystack_wire::slot::SLOTS;
use xxhash_rust::xxh3::{xxh3_64, xxh3_128};

use super::ReplyTo;
use super::context::Context;
use super::waiting::{Awaited, Ticket, Waiter, Waiting};
use crate::mutation::mutated;
use crate::store::{Journal, Store};

/// The trackers of all partitions together may use the daemon's ceiling divided by this.
const CEILING_DIVISOR: u64 = 32;
/// The bounds on one partition's part of that.
const BYTES_MIN: u64 = 512 << 10;
const BYTES_MAX: u64 = 64 << 20;
/// The memory of a tracker, of a tracked key, and of a change or a prefix without its bytes.
const TRACKER_BYTES: usize = 512;
const KEY_BYTES: usize = 56;
const CHANGE_BYTES: usize = 96;
/// The most trackers of one partition. Each thread of a daemon's Redis port needs one.
const TRACKERS_MAX: usize = 4096;
/// How many additions of a tracker are recognized if they come again.
const REMEMBERED_ADDITIONS: usize = 32;
/// A tracker ends if no poll has come for this long after the deadline of the last one.
const IDLE_MAX: Duration = Duration::from_secs(10);
/// One step of the sweep for the keys of dropped trackers examines this many.
const SWEEP_KEYS: usize = 2 * BATCH_KEYS_MAX;

#[derive(Debug, Default)]
struct Tracker {
    /// The number of this tracker's entries in [`Trackers::keys`].
    keys: usize,
    /// Sorted, and none starts with another.
    prefixes: Prefixes,
    /// The changes that the gateway has not acknowledged, and the number of those that it has.
    changes: VecDeque<Event>,
    acknowledged: u64,
    /// The numbers of the latest additions.
    additions: VecDeque<u64>,
    /// The memory of the prefixes and the changes.
    listed_bytes: usize,
    /// Whether it has missed a change. [`Trackers::tend`] then drops it before it reports another.
    is_lost: bool,
    /// The latest poll, which may have timed out.
    poll: Option<Ticket>,
    /// When the tracker ends.
    deadline: Instant,
}

impl Tracker {
    const fn bytes(&self) -> usize {
        TRACKER_BYTES + self.keys * KEY_BYTES + self.listed_bytes
    }

    /// Queues a change, and takes its memory from `room`. Without room, the tracker is lost.
    fn push(&mut self, key: &[u8], version: Version, room: &mut usize) {
        let bytes = CHANGE_BYTES + key.len();
        self.is_lost |= bytes > *room;
        if !self.is_lost {
            *room -= bytes;
            self.listed_bytes += bytes;
            self.changes.push_back(Event {
                key: Bytes::copy_from_slice(key),
                version,
                kind: EventKind::Deleted,
            });
        }
    }

    /// Notes an addition, and returns whether it is a copy of a recent one. An older copy is harmless too.
    fn repeats(&mut self, number: u64) -> bool {
        let is_known = self.additions.contains(&number);
        if !is_known {
            self.additions.truncate(REMEMBERED_ADDITIONS - 1);
            self.additions.push_front(number);
        }
        is_known
    }

    fn acknowledge(&mut self, count: u64) {
        while self.acknowledged < count
            && let Some(change) = self.changes.pop_front()
        {
            self.acknowledged += 1;
            self.listed_bytes -= CHANGE_BYTES + change.key.len();
        }
        self.changes.shrink_to(2 * self.changes.len().max(BATCH_KEYS_MAX / 32));
    }

    fn set_prefixes(&mut self, Prefixes { generation, mut list }: Prefixes) {
        let bytes = |list: &[Bytes]| list.iter().map(|prefix| CHANGE_BYTES + prefix.len()).sum::<usize>();
        list.sort();
        list.dedup_by(|longer, shorter| longer.starts_with(shorter));
        self.listed_bytes = self.listed_bytes - bytes(&self.prefixes.list) + bytes(&list);
        // Slices would keep the whole request alive.
        let list = list.iter().map(|prefix| Bytes::copy_from_slice(prefix)).collect();
        self.prefixes = Prefixes { generation, list };
    }

    fn has_prefix_of(&self, key: &[u8]) -> bool {
        let name = Database::split(key).1;
        let list = &self.prefixes.list;
        let last = list[..list.partition_point(|prefix| **prefix <= *name)].last();
        last.is_some_and(|prefix| name.starts_with(prefix)) && Database::showing(key).is_some()
    }

    fn page(&self) -> Response {
        let mut bytes = 0;
        let has_room = |change: &&Event| {
            bytes += change.key.len();
            bytes - change.key.len() < BATCH_BYTES
        };
        let events: Vec<_> = self.changes.iter().take(BATCH_KEYS_MAX).take_while(has_room).cloned().collect();
        Response::Changes { next: LogIndex(self.acknowledged + events.len() as u64), events }
    }
}

#[derive(Debug, Default)]
pub(super) struct Trackers {
    by_token: BTreeMap<u64, Tracker>,
    /// The hash of each tracked key, with the token of its tracker. It is long because a collision would hide a change.
    keys: BTreeSet<(u128, u64)>,
    /// The trackers that have prefixes.
    broadcasting: BTreeSet<u64>,
    /// Where the sweep for the keys of dropped trackers continues.
    sweep_from: (u128, u64),
    /// No tracker's deadline is earlier.
    review_at: Instant,
    bytes_max: usize,
}

impl Trackers {
    /// The partition gets a part of the memory that matches its part of the slots.
    pub(super) fn new(now: Instant, store: &Store, ceiling: u64) -> Self {
        let SlotRange { first, last } = store.rows().slots();
        let part = ceiling / CEILING_DIVISOR / u64::from(SLOTS) * u64::from(last.0 - first.0 + 1);
        Self { review_at: now, bytes_max: part.clamp(BYTES_MIN, BYTES_MAX) as usize, ..Self::default() }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.by_token.is_empty()
    }

    pub(super) const fn poll_timeout(&self) -> Instant {
        self.review_at
    }

    /// The caller has reported the journal's changes. A key that is added now is compared with the current state, so earlier
    /// changes must not be reported for it.
    pub(super) fn on_request(
        &mut self,
        cx: &mut Context<'_>,
        waiting: &mut Waiting,
        (reply_to, id): (ReplyTo, u64),
        TrackRequest { step, slots }: TrackRequest,
    ) -> Result<(), Refusal> {
        let store = cx.replica.current_store()?;
        store.rows().has_slots(slots).map_err(|refusal| cx.replica.with_epoch(refusal))?;
        let response = match step {
            Step::Open { .. } if self.by_token.len() >= TRACKERS_MAX => Some(Response::TooManyWatchers),
            Step::Open { nonce } => Some(self.open(cx, nonce)),
            Step::Add { token, number, .. }
                if self.by_token.get_mut(&token).is_some_and(|it| it.repeats(number)) =>
            {
                Some(Response::Tracker(token))
            }
            Step::Add { token, keys, prefixes, .. } => Some(self.add(cx, token, &keys, prefixes)),
            Step::Poll { token, from, wait_ms } if let Some(tracker) = self.by_token.get_mut(&token) => {
                tracker.acknowledge(from);
                let waiter = Waiter { reply_to, id, awaited: Awaited::Invalidation };
                let ticket @ (deadline, _) = waiting.insert_poll(cx.now, wait_ms, waiter);
                tracker.deadline = deadline + IDLE_MAX;
                // Either poll may be a delayed copy. If the gateway waits for the replaced one, this makes it poll again.
                if let Some(replaced) = tracker.poll.replace(ticket) {
                    waiting.answer(cx, replaced, tracker.page());
                }
                None
            }
            Step::Poll { .. } => Some(Response::Ended),
        };
        response.into_iter().for_each(|response| cx.reply(reply_to, id, response.into()));
        self.tend(cx, waiting);
        Ok(())
    }

    fn open(&mut self, cx: &Context<'_>, nonce: u64) -> Response {
        // A delayed copy of the request must not create a tracker with the same token, here or at a later leader: that
        // one would lack the keys, and its gateway could not tell.
        let token =
            xxh3_64(format!("{nonce} {} {}", cx.replica.me, cx.now.as_nanos()).as_bytes()) % COUNTER_LIMIT;
        let deadline = cx.now + IDLE_MAX;
        self.by_token.entry(token).or_insert_with(|| Tracker { deadline, ..Tracker::default() });
        Response::Tracker(token)
    }

    fn add(
        &mut self,
        cx: &Context<'_>,
        token: u64,
        keys: &[CachedKey],
        prefixes: Option<Prefixes>,
    ) -> Response {
        let (Some(tracker), Some(store)) = (self.by_token.get_mut(&token), cx.replica.store()) else {
            return Response::Ended;
        };
        if let Some(prefixes) = prefixes.filter(|new| new.generation > tracker.prefixes.generation) {
            tracker.set_prefixes(prefixes);
            self.broadcasting.remove(&token);
            self.broadcasting.extend((!tracker.prefixes.list.is_empty()).then_some(token));
        }
        let mut room = self.bytes_max;
        for cached in keys {
            match store.keys().change_since(cached).filter(|_| !mutated!(cx.replica, TrackedWithoutCheck)) {
                // Several clients may have changed the key since its read, so no client may take this for its own commit.
                Some(index) => tracker.push(&cached.key, Version { index, ..UNCOMMITTED }, &mut room),
                None => tracker.keys += usize::from(self.keys.insert((xxh3_128(&cached.key), token))),
            }
        }
        Response::Tracker(token)
    }

    /// Passes the journal's changes to the trackers, answers their polls, and drops the idle trackers.
    pub(super) fn report_changes(&mut self, cx: &mut Context<'_>, waiting: &mut Waiting, journal: &Journal) {
        if journal.has_gaps() {
            for ticket in std::mem::take(&mut self.by_token).into_values().filter_map(|it| it.poll) {
                waiting.answer(cx, ticket, Response::Ended);
            }
            return;
        }
        let group = cx.replica.id();
        let mut has_news = false;
        let mut room = self.bytes_max;
        for (key, index) in journal.changes() {
            has_news |= self.note(key, Version { group, index }, &mut room);
        }
        if has_news {
            self.tend(cx, waiting);
        }
        if self.review_at <= cx.now {
            self.by_token.retain(|_, tracker| cx.now < tracker.deadline);
            self.broadcasting.retain(|token| self.by_token.contains_key(token));
            // No deadline is ever set to less than `IDLE_MAX` ahead.
            self.review_at =
                self.by_token.values().map(|it| it.deadline).fold(cx.now + IDLE_MAX, Instant::min);
        }
    }

    /// Queues a change for the trackers that want it, and returns whether there are any.
    fn note(&mut self, key: &[u8], version: Version, room: &mut usize) -> bool {
        let mut is_wanted = false;
        for token in &self.broadcasting {
            if let Some(tracker) = self.by_token.get_mut(token).filter(|it| it.has_prefix_of(key)) {
                tracker.push(key, version, room);
                is_wanted = true;
            }
        }
        let hash = xxh3_128(key);
        for (_, token) in self.keys.extract_if((hash, 0)..=(hash, u64::MAX), |_| true) {
            let Some(tracker) = self.by_token.get_mut(&token) else { continue };
            if !tracker.has_prefix_of(key) {
                tracker.push(key, version, room);
            }
            tracker.keys -= 1;
            is_wanted = true;
        }
        is_wanted
    }

    /// Drops the lost trackers, and the largest while memory is short. Then answers the polls of those with changes.
    fn tend(&mut self, cx: &mut Context<'_>, waiting: &mut Waiting) {
        while let Some((&token, worst)) = self.by_token.iter().max_by_key(|(_, it)| (it.is_lost, it.bytes()))
            && (worst.is_lost || self.by_token.values().map(Tracker::bytes).sum::<usize>() > self.bytes_max)
        {
            self.broadcasting.remove(&token);
            if let Some(ticket) = self.by_token.remove(&token).and_then(|tracker| tracker.poll) {
                waiting.answer(cx, ticket, Response::Ended);
            }
        }
        for tracker in self.by_token.values_mut().filter(|tracker| !tracker.changes.is_empty()) {
            if let Some(ticket) = tracker.poll.take() {
                waiting.answer(cx, ticket, tracker.page());
            }
        }
        self.sweep();
    }

    /// Removes some keys of dropped trackers, if those are more than a fifth. Each request causes a step, and adds fewer
    /// keys than a step examines.
    fn sweep(&mut self) {
        let live: usize = self.by_token.values().map(|tracker| tracker.keys).sum();
        if self.keys.len() - live > live / 4 {
            let end = self.keys.range(self.sweep_from..).nth(SWEEP_KEYS).copied();
            let range = self.sweep_from..=end.unwrap_or((u128::MAX, u64::MAX));
            self.keys.extract_if(range, |(_, token)| !self.by_token.contains_key(token)).for_each(drop);
            self.sweep_from = end.unwrap_or((0, 0));
        }
    }
}
