//! Decides which of a gateway's clients must drop which cached keys (docs/internals/redis.md#client-side-caching).
//!
//! A gateway or leader that cannot prove that it has seen every change makes its clients drop their caches. All state of
//! tracking can therefore be volatile, and be dropped at any time. Watches would not fit this job: their subscriptions
//! are log entries, and they store each change on every replica. A tracked read would cost a commit, and every write
//! would pay for the history.
//!
//! # Reads
//!
//! A tracked read runs as an optimistic transaction on its own daemon, and leaves a *footprint*: each key's version, and
//! the log position of the read. The client gets its reply at once. Only then does the gateway add the keys to their
//! leaders' trackers (`tracking/followers.rs`), so a read takes no further round trip, and no invalidation can overtake
//! its reply. The leader compares each added key with its current state, and reports one that has changed in between.
//!
//! The gateway keeps a *hold* for each client and key, and ignores changes that precede the client's read.
//!
//! With `NOLOOP`, a write gets its own commit, so a change at that log position is the client's own. Other changes wait
//! until the position is known. A key that had changed before it was added to the tracker is always reported, since the
//! leader cannot tell who changed it.
//!
//! # Prefixes
//!
//! In broadcasting mode, reads leave no footprint. Instead, a connection's invalidations wait while it has a unit
//! running, so that none overtakes the reply of a read that it concerns.
//!
//! Each tracker gets all prefixes of its gateway, as a list with a generation number. `CLIENT TRACKING ON BCAST` waits up
//! to a second for all partitions to confirm that generation. If a partition confirms it only after the reply, as it does
//! after a failover, the client must drop its cache: it may have cached keys that no leader was tracking.

mod followers;
mod prefixes;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::{Range, RangeInclusive};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use haystack_commands::protocol::Reply;
use haystack_instrument::mutate;
use haystack_wire::Instant;
use haystack_wire::database::Database;
use haystack_wire::ids::{LogIndex, Slot, Version};
use haystack_wire::message::admin::SlotRange;
use haystack_wire::message::data::Event;
use haystack_wire::message::tracking::CachedKey;
use haystack_wire::slot::slot_of;
use haystack_wire::time::earliest;

use super::backend::{Backend, ConnectionId, Outcome, TrackerRequest};
use super::footprint::Footprint;
use followers::{Addition, Followers, News};
use prefixes::Prefixes;

/// The memory of a hold, without its key's bytes.
const HOLD_BYTES: usize = 200;
/// The longest that a command waits for the trackers.
const WAIT_MAX: Duration = Duration::from_secs(1);
/// With `NOLOOP`, the number of a client's commits that are remembered.
const COMMITS_MAX: usize = 64;
/// The most changes that wait for the end of one client's unit. A flush replaces any further ones.
const POSTPONED_MAX: usize = 16_384;

/// What a client is told.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Invalidation {
    /// The keys that have changed. The connection replaces these stored keys by the names that its user may see.
    Keys(Vec<Bytes>),
    /// Any key may have changed.
    All,
}

/// A slot, a stored key in it, and a client that has read the key.
type Holding = (Slot, Bytes, ConnectionId);

/// The log positions of a client's first and last read of a key, since it was last told of a change.
#[derive(Clone, Copy, Debug)]
struct Hold {
    first: LogIndex,
    last: LogIndex,
    /// The addition for the last read.
    addition: Addition,
}

/// What a client's command waits for.
#[derive(Debug)]
enum Wait {
    /// All partitions must have this generation of prefixes.
    Prefixes(u64),
    Additions(Vec<Addition>),
}

#[derive(Debug, Default)]
struct Client {
    is_broadcasting: bool,
    /// The generations that were current when the client's prefixes were confirmed to it: the first and the last.
    relies_on: Option<RangeInclusive<u64>>,
    /// The client's latest commits, if it has `NOLOOP`.
    commits: VecDeque<Version>,
    postponed: Option<Postponed>,
}

/// What a client must be told after the replies of its running unit.
#[derive(Debug, Default)]
struct Postponed {
    changes: Vec<Arc<[Event]>>,
    count: usize,
    has_flush: bool,
}

impl Client {
    fn rely_on(&mut self, generation: u64) {
        self.relies_on = Some(self.relies_on.as_ref().map_or(generation, |own| *own.start())..=generation);
    }
}

#[derive(Debug, Default)]
pub(crate) struct Tracking {
    clients: BTreeMap<ConnectionId, Client>,
    /// Those of departed clients stay until their keys change, or memory is short.
    holds: BTreeMap<Holding, Hold>,
    hold_bytes: usize,
    prefixes: Prefixes,
    followers: Followers,
    /// The clients whose commands wait, with their deadlines.
    waiting: BTreeMap<ConnectionId, (Wait, Instant)>,
    /// Changes that may concern a client. Many clients share a list, so it is sifted only on delivery.
    changes: VecDeque<(ConnectionId, Arc<[Event]>)>,
    /// The clients that must drop their caches.
    flushed: BTreeSet<ConnectionId>,
    /// How often a client was told to drop its cache.
    pub(crate) flushes: u64,
}

fn holders_of(key: &Bytes) -> RangeInclusive<Holding> {
    let slot = slot_of(key);
    (slot, key.clone(), ConnectionId(0))..=(slot, key.clone(), ConnectionId(u64::MAX))
}

fn holdings_in(slots: SlotRange) -> Range<Holding> {
    (slots.first, Bytes::new(), ConnectionId(0))..(Slot(slots.last.0 + 1), Bytes::new(), ConnectionId(0))
}

impl Tracking {
    pub(crate) fn clients(&self) -> usize {
        self.clients.len()
    }

    /// The number of keys that clients are known to cache, counted once for each client.
    pub(crate) fn holds(&self) -> usize {
        self.holds.len()
    }

    pub(crate) const fn bytes(&self) -> usize {
        self.hold_bytes + self.followers.bytes + self.prefixes.bytes()
    }

    /// Starts tracking for a client, or adds to its prefixes. It is in broadcasting mode if there are any.
    ///
    /// If it `may_wait`, and some partition lacks its prefixes, it [waits](Self::is_waiting) for them. Otherwise it is
    /// flushed whenever such a partition gets them.
    pub(crate) fn join(
        &mut self,
        now: Instant,
        id: ConnectionId,
        prefixes: &[Bytes],
        may_wait: bool,
    ) -> Result<(), Reply> {
        if self.prefixes.add(id, prefixes)? {
            self.followers.renew_prefixes(now);
        }
        let client = self.clients.entry(id).or_default();
        client.is_broadcasting = !prefixes.is_empty();
        let generation = self.followers.generation();
        if client.is_broadcasting && may_wait && !self.followers.covers(generation) {
            self.waiting.insert(id, (Wait::Prefixes(generation), now + WAIT_MAX));
        } else if client.is_broadcasting {
            client.rely_on(generation);
        }
        Ok(())
    }

    pub(crate) fn is_waiting(&self, id: ConnectionId) -> bool {
        self.waiting.contains_key(&id)
    }

    /// Makes a write with `NOLOOP` wait until the leaders track the keys that its client has just read. They would otherwise
    /// find a key changed, and not know by whom. Returns whether the write waits.
    pub(crate) fn delay_write(
        &mut self,
        now: Instant,
        started: Instant,
        id: ConnectionId,
        keys: &[&Bytes],
    ) -> bool {
        let holds = keys.iter().filter_map(|key| self.holds.get(&(slot_of(key), (*key).clone(), id)));
        let pending: Vec<_> =
            holds.map(|hold| hold.addition).filter(|it| !self.followers.is_settled(*it)).collect();
        let must_wait = !pending.is_empty() && now < started + WAIT_MAX;
        self.waiting.extend(must_wait.then_some((id, (Wait::Additions(pending), started + WAIT_MAX))));
        must_wait
    }

    /// Ends the waits that have succeeded or timed out, and returns their clients.
    pub(crate) fn take_released(&mut self, now: Instant) -> Vec<ConnectionId> {
        let is_over = |_: &ConnectionId, (wait, deadline): &mut (Wait, Instant)| match wait {
            _ if *deadline <= now => true,
            Wait::Prefixes(generation) => self.followers.covers(*generation),
            Wait::Additions(additions) => additions.iter().all(|it| self.followers.is_settled(*it)),
        };
        let mut ended = Vec::new();
        for (id, (wait, _)) in self.waiting.extract_if(.., is_over) {
            if let (Wait::Prefixes(generation), Some(client)) = (wait, self.clients.get_mut(&id)) {
                client.rely_on(generation);
            }
            ended.push(id);
        }
        ended
    }

    pub(crate) fn leave<'p>(
        &mut self,
        now: Instant,
        id: ConnectionId,
        prefixes: impl Iterator<Item = &'p Bytes>,
    ) {
        self.clients.remove(&id);
        self.flushed.remove(&id);
        if self.prefixes.remove(id, prefixes) {
            self.followers.renew_prefixes(now);
        }
        if self.clients.is_empty() {
            self.holds.clear();
            self.hold_bytes = 0;
            self.changes.clear();
            self.followers.stop();
        }
    }

    pub(crate) fn is_held(&self, id: ConnectionId, key: &Bytes) -> bool {
        self.holds.contains_key(&(slot_of(key), key.clone(), id))
    }

    /// Holds a client's invalidations back until [`Self::end_unit`].
    pub(crate) fn postpone(&mut self, id: ConnectionId) {
        self.clients.get_mut(&id).into_iter().for_each(|client| _ = client.postponed.get_or_insert_default());
    }

    /// Tracks what a unit has read. Its replies are already queued, so no invalidation can overtake them. The client is
    /// not told of the changes of the footprint's commit. Returns the postponed invalidations, which must not wait for the
    /// client's next unit too.
    pub(crate) fn end_unit(
        &mut self,
        backend: &Backend,
        id: ConnectionId,
        footprint: Footprint,
    ) -> Vec<Invalidation> {
        let Some(client) = self.clients.get_mut(&id) else { return Vec::new() };
        client.commits.extend(footprint.commit);
        client.commits.drain(..client.commits.len().saturating_sub(COMMITS_MAX));
        let Postponed { changes, has_flush, .. } = client.postponed.take().unwrap_or_default();
        for (mut cached, is_written) in footprint.reads {
            // The read may have followed the write, which the client will not hear of. If this guess at the resulting
            // state is wrong, the leader reports the key at once.
            if let Some(commit) = footprint.commit.filter(|_| is_written) {
                cached.version = Some(commit);
                cached.at = commit.index + 1;
            }
            self.hold(backend, id, cached);
        }
        let names =
            changes.into_iter().map(|changes| self.sift(id, changes)).filter(|names| !names.is_empty());
        names.map(Invalidation::Keys).chain(has_flush.then_some(Invalidation::All)).collect()
    }

    fn hold(&mut self, backend: &Backend, id: ConnectionId, mut cached: CachedKey) {
        // The key is a slice of the connection's input.
        cached.key = Bytes::copy_from_slice(&cached.key);
        let slot = slot_of(&cached.key);
        let holding = (slot, cached.key.clone(), id);
        let at = cached.at;
        // Even if the key is tracked already, the leader may just have reported a change that precedes this read.
        let addition = self.followers.add(backend, slot, cached);
        let hold = self.holds.entry(holding).or_insert_with_key(|(_, key, _)| {
            self.hold_bytes += HOLD_BYTES + key.len();
            Hold { first: at, last: at, addition }
        });
        *hold = Hold { first: hold.first.min(at), last: hold.last.max(at), addition };
    }

    /// Stops tracking a key for a client. Returns the key if it was tracked.
    pub(crate) fn release(&mut self, id: ConnectionId, key: &Bytes) -> Option<Bytes> {
        self.holds.remove(&(slot_of(key), key.clone(), id))?;
        self.hold_bytes -= HOLD_BYTES + key.len();
        Some(key.clone())
    }

    pub(crate) fn handle_answer(&mut self, now: Instant, request: TrackerRequest, outcome: Outcome) {
        self.followers.handle_answer(now, request, outcome);
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.clients.is_empty() && self.waiting.is_empty()
    }

    pub(crate) fn poll_timeout(&self, now: Instant) -> Option<Instant> {
        if self.is_idle() {
            return None;
        }
        let has_notices = !self.changes.is_empty() || !self.flushed.is_empty();
        earliest([
            has_notices.then_some(now),
            self.followers.poll_timeout(now),
            self.waiting.values().map(|(_, deadline)| *deadline).min(),
        ])
    }

    pub(crate) fn fit_into(&mut self, bytes_max: usize) {
        if self.hold_bytes > bytes_max {
            self.shed(bytes_max / 4 * 3);
        }
        if self.followers.bytes > bytes_max {
            self.followers.drop_backlogs();
        }
    }

    /// Handles the trackers' news, and sends the requests that are due. Call this only once all earlier news is delivered,
    /// so that any backlog forms at the leaders, where it is bounded.
    pub(crate) fn run(&mut self, backend: &mut Backend) {
        while let Some(news) = self.followers.news.pop_front() {
            match news {
                News::Changed(changes) => self.spread(changes),
                News::Lost(slots) => {
                    mutate!(backend, TrackerLossIgnored => continue);
                    for ((_, key, id), _) in self.holds.extract_if(holdings_in(slots), |_, _| true) {
                        self.hold_bytes -= HOLD_BYTES + key.len();
                        self.flushed.insert(id);
                    }
                    self.flush_broadcasting(&(0..=u64::MAX));
                }
                // Until now, these clients could cache keys of that partition without being told of changes.
                News::Covered(generations) => {
                    mutate!(backend, PrefixGapIgnored => continue);
                    self.flush_broadcasting(&generations)
                }
                News::Quiet(slots) if self.holds.range(holdings_in(slots)).next().is_none() => {
                    self.followers.release(slots)
                }
                News::Quiet(_) => {}
            }
        }
        self.followers.run(backend, self.prefixes.all());
    }

    /// Flushes the clients in broadcasting mode that may rely on one of these generations.
    fn flush_broadcasting(&mut self, generations: &RangeInclusive<u64>) {
        let overlaps =
            |own: &RangeInclusive<u64>| own.start() <= generations.end() && generations.start() <= own.end();
        let affected =
            self.clients.iter().filter(|(_, client)| client.relies_on.as_ref().is_some_and(overlaps));
        self.flushed.extend(affected.map(|(id, _)| *id));
    }

    /// Drops the holds of departed clients, and flushes the clients with the most, until the rest fits.
    fn shed(&mut self, bytes_max: usize) {
        let mut usage: BTreeMap<ConnectionId, usize> = BTreeMap::new();
        for (_, key, id) in self.holds.keys().filter(|(.., id)| self.clients.contains_key(id)) {
            *usage.entry(*id).or_default() += HOLD_BYTES + key.len();
        }
        self.hold_bytes = usage.values().sum();
        let mut by_size: Vec<_> = usage.iter().map(|(id, bytes)| (*bytes, *id)).collect();
        by_size.sort_unstable();
        while self.hold_bytes > bytes_max
            && let Some((bytes, id)) = by_size.pop()
        {
            self.hold_bytes -= bytes;
            usage.remove(&id);
            self.flushed.insert(id);
        }
        self.holds.retain(|(.., id), _| usage.contains_key(id));
    }

    /// Queues changes for their keys' holders, and for the clients of their prefixes.
    fn spread(&mut self, changes: Vec<Event>) {
        let mut by_prefix: BTreeMap<&Bytes, Vec<Event>> = BTreeMap::new();
        for change in changes {
            for prefix in self.prefixes.of(Database::split(&change.key).1) {
                by_prefix.entry(prefix).or_default().push(change.clone());
            }
            let holders = self.holds.range(holders_of(&change.key)).map(|((.., id), _)| *id);
            let shared: Arc<[Event]> = Arc::new([change]);
            self.changes.extend(holders.map(|id| (id, Arc::clone(&shared))));
        }
        for (prefix, changes) in by_prefix {
            let shared: Arc<[Event]> = changes.into();
            self.changes.extend(self.prefixes.clients(prefix).map(|id| (id, Arc::clone(&shared))));
        }
    }

    /// The next message for a client.
    pub(crate) fn poll_invalidation(&mut self) -> Option<(ConnectionId, Invalidation)> {
        while let Some((id, changes)) = self.changes.pop_front() {
            let keys = self.sift(id, changes);
            if !keys.is_empty() {
                return Some((id, Invalidation::Keys(keys)));
            }
        }
        self.changes.shrink_to_fit();
        let id = std::iter::from_fn(|| self.flushed.pop_first()).find(|id| self.clients.contains_key(id))?;
        // The running unit's replies may be as stale as the cache, so another flush must follow them.
        self.clients.get_mut(&id)?.postponed.iter_mut().for_each(|postponed| postponed.has_flush = true);
        self.flushes += 1;
        Some((id, Invalidation::All))
    }

    /// The changed keys that are news to a client.
    fn sift(&mut self, id: ConnectionId, changes: Arc<[Event]>) -> Vec<Bytes> {
        let Some(client) = self.clients.get_mut(&id) else {
            changes.iter().for_each(|change| _ = self.release(id, &change.key));
            return Vec::new();
        };
        if let Some(postponed) = &mut client.postponed {
            postponed.count += changes.len();
            if postponed.count <= POSTPONED_MAX {
                postponed.changes.push(changes);
            } else if !postponed.has_flush {
                self.flushed.insert(id);
            }
            return Vec::new();
        }
        if client.is_broadcasting {
            let foreign = changes.iter().filter(|change| !client.commits.contains(&change.version));
            return foreign.map(|change| change.key.clone()).collect();
        }
        changes.iter().filter_map(|change| self.end_hold(id, change)).collect()
    }

    /// Ends a client's hold on a changed key. Returns the key if the client must be told.
    fn end_hold(&mut self, id: ConnectionId, Event { key, version, .. }: &Event) -> Option<Bytes> {
        let is_own = self.clients.get(&id)?.commits.contains(version);
        // A read at a later position has seen the change, and has made the leader track the key again.
        let hold =
            self.holds.get_mut(&(slot_of(key), key.clone(), id)).filter(|it| it.first <= version.index)?;
        if is_own && version.index < hold.last {
            hold.first = version.index + 1;
            return None;
        }
        self.release(id, key).filter(|_| !is_own)
    }
}
