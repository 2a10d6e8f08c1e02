//! Keeps a tracker at the leader of each partition that has cached keys, and polls it for changes.
//!
//! A *tracker* is a set of keys and prefixes in the leader's memory (`daemon/core/src/group/trackers.rs`). The leader
//! chooses its token, and forgets it when it stops leading its view. The gateway adds keys and prefixes, and keeps one
//! long poll waiting. The leader reports a changed key once, and then stops tracking it. Changes are numbered, and stay
//! queued until a poll acknowledges them. Other replicas do nothing.
//!
//! A poll that finds no change ends after a second, and the leader confirms that answer like a read. A deposed leader
//! thus cannot keep a gateway waiting. After any failed request, the gateway gives up the tracker, and makes the clients
//! that depend on it drop their caches.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use haystack_client_core::data::{Answer, Request};
use haystack_wire::Instant;
use haystack_wire::ids::Slot;
use haystack_wire::message::admin::SlotRange;
use haystack_wire::message::data::{Event, Response};
use haystack_wire::message::tracking::{
    BATCH_BYTES, BATCH_KEYS_MAX, CachedKey, Prefixes, Step, TrackRequest,
};

use crate::execution::backend::{Backend, Failure, Outcome, Owner, TrackerRequest};

/// How long a leader may hold a poll.
const WAIT_MS: u32 = 1000;
/// A tracker that answers no request for this long counts as lost. This bounds the age of a stale value.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
/// The pause before the prefixes are offered again to a partition that has failed.
const RETRY_PAUSE: Duration = Duration::from_millis(200);
/// With this many additions in flight to a partition, further keys wait and form a larger one.
const ADDITIONS_MAX: usize = 4;

#[derive(Debug)]
pub(super) enum News {
    Changed(Vec<Event>),
    /// Changes in these slots may have been missed, and their keys are no longer tracked.
    Lost(SlotRange),
    /// A partition has begun to report the prefixes of these generations.
    Covered(std::ops::RangeInclusive<u64>),
    /// A poll in these slots has ended without changes.
    Quiet(SlotRange),
}

/// Identifies the addition of one key.
#[derive(Clone, Copy, Debug)]
pub(super) struct Addition {
    follower: (Slot, u64),
    number: u64,
}

#[derive(Debug)]
struct Follower {
    id: u64,
    slots: SlotRange,
    token: Option<u64>,
    /// The number of changes received.
    received: u64,
    /// Whether a poll, or the request that opens the tracker, is in flight.
    is_polling: bool,
    /// The additions in flight, each with the generation of its prefixes. The number of an addition is that of its
    /// first key, and an addition without keys uses up one number.
    additions: BTreeMap<u64, u64>,
    /// The number of the next addition.
    sent: u64,
    unsent: VecDeque<CachedKey>,
    /// The generation of the prefixes that was last sent, and the one that the tracker is known to have.
    sent_generation: u64,
    generation: u64,
}

impl Follower {
    fn take_batch(&mut self) -> Vec<CachedKey> {
        let mut batch = Vec::new();
        let mut bytes = 0;
        while batch.len() < BATCH_KEYS_MAX
            && bytes < BATCH_BYTES
            && let Some(cached) = self.unsent.pop_front()
        {
            bytes += cached.key.len();
            batch.push(cached);
        }
        self.unsent.shrink_to(2 * self.unsent.len());
        batch
    }

    fn send(&self, backend: &mut Backend, step: Step, addition: Option<u64>) {
        let owner = Owner::Tracker(TrackerRequest { follower: (self.slots.first, self.id), addition });
        let request = Request::Track(Box::new(TrackRequest { step, slots: self.slots }));
        backend.submit(owner, request, backend.now + REQUEST_TIMEOUT);
    }
}

#[derive(Debug, Default)]
pub(super) struct Followers {
    /// By their first slots.
    all: BTreeMap<Slot, Follower>,
    /// The followers that may have a request to send.
    due: BTreeSet<Slot>,
    prefixes: Prefixes,
    /// When to start the followers that the prefixes need, if some may be missing.
    cover_at: Option<Instant>,
    /// The memory of the unsent keys.
    pub(super) bytes: usize,
    pub(super) news: VecDeque<News>,
    last_id: u64,
}

const fn unsent_bytes(cached: &CachedKey) -> usize {
    2 * size_of::<CachedKey>() + cached.key.len()
}

impl Followers {
    pub(super) const fn generation(&self) -> u64 {
        self.prefixes.generation
    }

    /// Begins a new generation of prefixes. The next [`Self::run`] takes their list before it sends anything.
    pub(super) fn renew_prefixes(&mut self, now: Instant) {
        self.prefixes.generation += 1;
        self.cover_at = Some(now);
    }

    /// Whether every partition reports the prefixes of this generation.
    pub(super) fn covers(&self, generation: u64) -> bool {
        self.cover_at.is_none() && self.all.values().all(|follower| follower.generation >= generation)
    }

    /// Whether a key's addition has reached its leader, or never will.
    pub(super) fn is_settled(&self, Addition { follower: (first, id), number }: Addition) -> bool {
        let follower = self.all.get(&first).filter(|follower| follower.id == id);
        follower.is_none_or(|it| number < it.additions.keys().next().copied().unwrap_or(it.sent))
    }

    /// Asks for the next change to a key in this slot.
    pub(super) fn add(&mut self, backend: &Backend, slot: Slot, cached: CachedKey) -> Addition {
        let Some(partition) = backend.client.map().and_then(|map| map.partition_of(slot)) else {
            self.news.push_back(News::Lost(SlotRange { first: slot, last: slot }));
            return Addition { follower: (slot, 0), number: 0 };
        };
        self.bytes += unsent_bytes(&cached);
        let follower = self.follow(partition.slots());
        let number = follower.sent + follower.unsent.len() as u64;
        follower.unsent.push_back(cached);
        Addition { follower: (follower.slots.first, follower.id), number }
    }

    /// The follower of a partition, which is then due.
    fn follow(&mut self, slots: SlotRange) -> &mut Follower {
        if self.all.get(&slots.first).is_some_and(|follower| follower.slots != slots) {
            self.lose(slots.first);
            // The other half of a split needs the prefixes too.
            self.cover_at = Some(Instant::ZERO);
        }
        self.due.insert(slots.first);
        self.all.entry(slots.first).or_insert_with(|| {
            self.last_id += 1;
            Follower {
                id: self.last_id,
                slots,
                token: None,
                received: 0,
                is_polling: false,
                additions: BTreeMap::new(),
                sent: 0,
                unsent: VecDeque::new(),
                sent_generation: 0,
                generation: 0,
            }
        })
    }

    fn remove(&mut self, first: Slot) -> Option<SlotRange> {
        let follower = self.all.remove(&first)?;
        self.bytes -= follower.unsent.iter().map(unsent_bytes).sum::<usize>();
        Some(follower.slots)
    }

    fn lose(&mut self, first: Slot) {
        let slots = self.remove(first);
        self.news.extend(slots.map(News::Lost));
    }

    /// Stops following a partition in which no key is cached, unless the prefixes need it.
    pub(super) fn release(&mut self, slots: SlotRange) {
        if self.prefixes.list.is_empty() && self.cover_at.is_none() {
            self.remove(slots.first);
        }
    }

    /// Gives up on the partitions that have fallen behind with additions.
    pub(super) fn drop_backlogs(&mut self) {
        let behind = self.all.values().filter(|it| !it.unsent.is_empty()).map(|it| it.slots.first);
        behind.collect::<Vec<_>>().into_iter().for_each(|first| self.lose(first));
        self.cover_at = Some(Instant::ZERO);
    }

    /// Stops following. Answers to the requests in flight are ignored, and the trackers expire.
    pub(super) fn stop(&mut self) {
        *self = Self { last_id: self.last_id, ..Self::default() };
    }

    pub(super) fn poll_timeout(&self, now: Instant) -> Option<Instant> {
        if self.due.is_empty() && self.news.is_empty() { self.cover_at } else { Some(now) }
    }

    /// Sends the requests that are due.
    pub(super) fn run<'p>(&mut self, backend: &mut Backend, prefixes: impl Iterator<Item = &'p Bytes>) {
        if self.cover_at.is_some_and(|at| at <= backend.now) {
            self.prefixes.list = prefixes.cloned().collect();
            self.cover(backend);
        }
        while let Some(first) = self.due.pop_first() {
            let Some(follower) = self.all.get_mut(&first) else { continue };
            if !std::mem::replace(&mut follower.is_polling, true) {
                let step = match follower.token {
                    Some(token) => Step::Poll { token, from: follower.received, wait_ms: WAIT_MS },
                    None => Step::Open { nonce: backend.rng.below(u64::MAX) },
                };
                follower.send(backend, step, None);
            }
            while let Some(token) = follower.token
                && follower.additions.len() < ADDITIONS_MAX
                && (!follower.unsent.is_empty() || follower.sent_generation < self.prefixes.generation)
            {
                let keys = follower.take_batch();
                self.bytes -= keys.iter().map(unsent_bytes).sum::<usize>();
                let prefixes =
                    (follower.sent_generation < self.prefixes.generation).then(|| self.prefixes.clone());
                let generation = prefixes.as_ref().map_or(0, |prefixes| prefixes.generation);
                follower.sent_generation = self.prefixes.generation;
                let number = follower.sent;
                follower.sent += keys.len().max(1) as u64;
                follower.additions.insert(number, generation);
                follower.send(backend, Step::Add { token, number, keys, prefixes }, Some(number));
            }
        }
    }

    /// Makes all followers send the current prefixes, and starts those that are missing.
    fn cover(&mut self, backend: &mut Backend) {
        self.due.extend(self.all.keys());
        match backend.client.map() {
            _ if self.prefixes.list.is_empty() => {}
            Some(map) => map.partitions.iter().for_each(|partition| _ = self.follow(partition.slots())),
            None => {
                backend.client.refresh_map(backend.now);
                return self.cover_at = Some(backend.now + RETRY_PAUSE);
            }
        }
        self.cover_at = None;
    }

    pub(super) fn handle_answer(&mut self, now: Instant, request: TrackerRequest, outcome: Outcome) {
        let (first, id) = request.follower;
        let Some(follower) = self.all.get_mut(&first).filter(|follower| follower.id == id) else { return };
        self.due.insert(first);
        let generation = request.addition.and_then(|number| follower.additions.remove(&number));
        follower.is_polling &= request.addition.is_some();
        match outcome {
            Ok(Answer::Response(Response::Tracker(token))) => {
                follower.token = Some(token);
                if let Some(generation) = generation.filter(|new| *new > follower.generation) {
                    let before = std::mem::replace(&mut follower.generation, generation);
                    self.news.push_back(News::Covered(before + 1..=generation));
                }
            }
            Ok(Answer::Response(Response::Changes { next, events })) => {
                follower.received = next.0;
                self.news.push_back(News::Changed(events));
            }
            Ok(Answer::Response(Response::Woken(_))) => self.news.push_back(News::Quiet(follower.slots)),
            outcome => {
                // A leader that is short of memory must not be asked again at once.
                let is_split = follower.token.is_some() && matches!(outcome, Err(Failure::Split));
                let at = if is_split { now } else { now + RETRY_PAUSE };
                self.cover_at = Some(self.cover_at.map_or(at, |earlier| earlier.min(at)));
                self.lose(first);
            }
        }
    }
}
