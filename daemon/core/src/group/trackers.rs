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
use haystack_wire::message::data::{Event, EventKind, Response, UNCOMMITTED, WATCH_WAIT_MAX_MS};
use haystack_wire::message::tracking::{
    BATCH_BYTES, BATCH_KEYS_MAX, CachedKey, Prefixes, Step, TrackRequest,
};
use haystack_wire::slot::SLOTS;

use super::context::Context;
use super::{Machine, ReplyTo};
use crate::mutation::mutated;
use crate::store::{Store, edit_hash, tracking_hash};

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
/// A tracker ends if no poll has come for this long.
const IDLE_MAX: Duration = Duration::from_secs(10);
/// One step of the sweep for the keys of dropped trackers examines this many.
const SWEEP_KEYS: usize = 2 * BATCH_KEYS_MAX;

/// A held poll: where its reply goes, and its request ID.
pub(super) type Poll = (ReplyTo, u64);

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
    poll: Option<Poll>,
    /// When the poll times out. Without one, when the tracker ends.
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
    /// The hash of each tracked key, with the token of its tracker.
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
    /// Starts the store's journal. The partition gets a part of the memory that matches its part of the slots.
    pub(super) fn start(now: Instant, store: &mut Store, ceiling: u64) -> Self {
        store.rows_mut().journal = Some(Box::default());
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

    pub(super) fn on_request(
        &mut self,
        cx: &mut Context<'_>,
        (reply_to, id): Poll,
        TrackRequest { step, slots }: TrackRequest,
    ) -> Result<(), Refusal> {
        // A key that is added now is compared with the current state, so earlier changes must not be reported for it.
        self.report_changes(cx);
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
            Step::Poll { token, from, wait_ms } => self.hold(cx, (reply_to, id), token, from, wait_ms),
        };
        response.into_iter().for_each(|response| cx.reply(reply_to, id, response.into()));
        self.tend(cx);
        Ok(())
    }

    fn open(&mut self, cx: &Context<'_>, nonce: u64) -> Response {
        // A delayed copy of the request must not create a tracker with the same token, here or at a later leader: that
        // one would lack the keys, and its gateway could not tell.
        let token =
            edit_hash(format!("{nonce} {} {}", cx.replica.me, cx.now.as_nanos()).as_bytes()) % COUNTER_LIMIT;
        let deadline = cx.now + IDLE_MAX;
        self.review_at = self.review_at.min(deadline);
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
                None => tracker.keys += usize::from(self.keys.insert((tracking_hash(&cached.key), token))),
            }
        }
        Response::Tracker(token)
    }

    fn hold(
        &mut self,
        cx: &mut Context<'_>,
        poll: Poll,
        token: u64,
        from: u64,
        wait_ms: u32,
    ) -> Option<Response> {
        let Some(tracker) = self.by_token.get_mut(&token) else { return Some(Response::Ended) };
        tracker.acknowledge(from);
        // Either poll may be a delayed copy. If the gateway waits for the replaced one, this makes it poll again.
        if let Some((reply_to, id)) = tracker.poll.replace(poll) {
            cx.reply(reply_to, id, tracker.page().into());
        }
        tracker.deadline = cx.now + Duration::from_millis(wait_ms.min(WATCH_WAIT_MAX_MS).into());
        self.review_at = self.review_at.min(tracker.deadline);
        None
    }

    /// Passes the journal's changes to the trackers, and answers their polls.
    pub(super) fn report_changes(&mut self, cx: &mut Context<'_>) {
        let group = cx.replica.id();
        let Machine::Data(store) = &mut cx.replica.machine else { return };
        // A store without a journal has replaced the one that the trackers knew.
        let is_continued = store.rows().journal.is_some();
        let journal = store.rows_mut().journal.get_or_insert_default();
        let mut has_news = false;
        let mut room = self.bytes_max;
        let is_complete = journal.changes().filter(|_| is_continued).map(|changes| {
            changes.for_each(|(key, index)| has_news |= self.note(key, Version { group, index }, &mut room));
        });
        journal.clear();
        if is_complete.is_none() {
            self.clear().for_each(|(reply_to, id)| cx.reply(reply_to, id, Response::Ended.into()));
        } else if has_news {
            self.tend(cx);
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
        let hash = tracking_hash(key);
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
    fn tend(&mut self, cx: &mut Context<'_>) {
        while let Some((&token, worst)) = self.by_token.iter().max_by_key(|(_, it)| (it.is_lost, it.bytes()))
            && (worst.is_lost || self.by_token.values().map(Tracker::bytes).sum::<usize>() > self.bytes_max)
        {
            self.broadcasting.remove(&token);
            if let Some((reply_to, id)) = self.by_token.remove(&token).and_then(|tracker| tracker.poll) {
                cx.reply(reply_to, id, Response::Ended.into());
            }
        }
        for tracker in self.by_token.values_mut().filter(|tracker| !tracker.changes.is_empty()) {
            if let Some((reply_to, id)) = tracker.poll.take() {
                tracker.deadline = cx.now + IDLE_MAX;
                cx.reply(reply_to, id, tracker.page().into());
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

    /// Drops the idle trackers, and removes the polls that have timed out.
    pub(super) fn take_overdue(&mut self, now: Instant) -> Vec<Poll> {
        let mut overdue = Vec::new();
        if self.review_at <= now {
            self.by_token.retain(|_, tracker| now < tracker.deadline || tracker.poll.is_some());
            self.broadcasting.retain(|token| self.by_token.contains_key(token));
            for tracker in self.by_token.values_mut().filter(|tracker| tracker.deadline <= now) {
                tracker.deadline = now + IDLE_MAX;
                overdue.extend(tracker.poll.take());
            }
            self.review_at = self.by_token.values().map(|it| it.deadline).fold(now + IDLE_MAX, Instant::min);
        }
        overdue
    }

    /// Drops all trackers, and returns their polls.
    pub(super) fn clear(&mut self) -> impl Iterator<Item = Poll> + use<> {
        self.keys.clear();
        self.broadcasting.clear();
        std::mem::take(&mut self.by_token).into_values().filter_map(|tracker| tracker.poll)
    }
}
