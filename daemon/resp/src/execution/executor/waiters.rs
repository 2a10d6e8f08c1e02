//! Decides when blocked clients try their commands again.
//!
//! No wake-up is lost, because a line with sleeping clients always has an attempt or a `Wait` query in flight, and the
//! leader compares that query with the key's current state.
//!
//! # Lines
//!
//! A *line* holds the sleeping clients of one key and type, with an estimate of the key's length. The gateway wakes as
//! many clients as there are elements. Their attempts share an optimistic transaction, and correct the estimate. All
//! readers of a stream wake together, but each consumer group has its own line, whose estimate is its undelivered entries.
//! A client whose attempt fails leaves its lines until it retries, so that its unavailable partition does not delay others.
//!
//! # The `Wait` query
//!
//! A gateway learns of other gateways' writes from `Wait` queries. Each names some keys of one partition, with the
//! versions in which the gateway has found nothing to pop. The leader (`daemon/core/src/group/waits.rs`) answers at once
//! if a key is not as the gateway saw it. Otherwise it answers when the version of one of the keys changes.
//!
//! Nothing is logged. A change of leader or view refuses the held queries, and the gateway sends them again. A query also
//! ends after about 500 ms. The leader confirms that answer like a read, so a deposed leader stays silent, and the native
//! client tries another daemon.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use haystack_client_core::data::{Answer, Request};
use haystack_commands::blocking::{Blocking, KeyState};
use haystack_commands::limits::BLOCKED_KEY_BYTES;
use haystack_wire::Instant;
use haystack_wire::ids::LogIndex;
use haystack_wire::message::data::{AwaitedKey, Response, WAIT_KEYS_MAX};
use haystack_wire::message::query::Query;
use haystack_wire::message::rows::Type;
use haystack_wire::time::earliest;

use crate::cache::Cache;
use crate::execution::backend::{Backend, ConnectionId, Failure, Outcome, Owner};
use crate::execution::threads::AwaitedKeys;
use crate::id_map::IdMap;

/// How long a leader holds a query. A silent leader is noticed after this time.
const WAIT_MS: usize = 500;
/// Each such amount of awaited keys adds a millisecond to that time, which bounds the cost of renewing the queries.
const BYTES_PER_WAIT_MS: usize = 32 << 10;
/// How long the native client retries a query at different daemons.
const QUERY_TIMEOUT: Duration = Duration::from_secs(30);
/// The pause before a failed query is sent again.
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// The most pops that one key starts at a time. They fit one transaction.
const ATTEMPTS_MAX: u64 = 256;
/// How long an attempt stays parked. It must be short, since the executor cannot tell whether its client is still there.
pub(crate) const LINGER_TIME: Duration = Duration::from_millis(25);
/// No client is woken ahead of its element while this many attempts of its line run.
const AHEAD_MAX: usize = 64;
/// How long a writer's next command may wait for the clients that the writer has woken.
const HOLD_MAX: Duration = Duration::from_millis(250);

/// A blocked command's position in the order of arrival, and its connection.
pub(crate) type Place = (u64, ConnectionId);
/// A key, the number of the type that clients expect there, and their consumer group.
type LineId = (Bytes, u8, Option<Bytes>);

fn line_id(key: &Bytes, command: &Blocking) -> LineId {
    (key.clone(), command.kind as u8, command.group.clone())
}

/// Whether a line's clients all get the same entries.
fn only_reads((_, kind, group): &LineId) -> bool {
    *kind == Type::Stream as u8 && group.is_none()
}

/// The clients that wait for one key to hold one type, or for one consumer group to have entries.
#[derive(Debug, Default)]
struct Line {
    sleeping: BTreeSet<Place>,
    /// The clients that were woken, and whose attempts still run.
    trying: BTreeSet<Place>,
    /// An estimate of the key's elements. For `XREAD`, any number but 0 means that the stream has changed.
    supply: u64,
    /// How many clients to wake ahead of their elements, so that they are parked when those are pushed.
    expected: usize,
    /// The log position of a write after which the key had nothing for any sleeping client.
    seen: Option<u64>,
    /// The `Wait` query that covers the key.
    query: Option<u64>,
}

impl Line {
    fn set_seen(&mut self, seen: Option<u64>) {
        if std::mem::replace(&mut self.seen, seen) != seen {
            self.query = None;
        }
    }
}

/// Writers whose next commands wait until the clients that they woke are served.
#[derive(Debug)]
struct Hold {
    writers: Vec<ConnectionId>,
    lines: BTreeSet<LineId>,
    /// Commands that arrived after the one with this number do not prolong the hold.
    last_arrival: u64,
    until: Instant,
}

#[derive(Debug, Default)]
pub(crate) struct Waiters {
    lines: BTreeMap<LineId, Line>,
    line_bytes: usize,
    /// Tells the daemon's other threads the keys of the lines, if this is the thread for blocked clients.
    pub(crate) published: Option<AwaitedKeys>,
    /// The lines of each sleeping or trying client.
    members: IdMap<ConnectionId, Vec<LineId>>,
    /// The lines that may need an attempt, a query or removal.
    changed: BTreeSet<LineId>,
    queries: IdMap<u64, Vec<LineId>>,
    /// The lines whose queries have failed, and when to query them again.
    failed: Option<(Instant, BTreeSet<LineId>)>,
    holds: Vec<Hold>,
    held: BTreeSet<ConnectionId>,
    /// When each key last served two pops, the earlier first.
    served: Cache<Bytes, [Option<Instant>; 2]>,
    last_arrival: u64,
    last_query: u64,
}

impl Waiters {
    pub(super) fn trim_cache(&mut self, bytes: usize) -> usize {
        self.served.trim(bytes)
    }

    /// Commands from several threads get here in any order, so they are placed by the timestamp of their input. One
    /// without a timestamp goes behind all others.
    pub(crate) fn arrive(&mut self, id: ConnectionId, timestamp: Option<u64>) -> Place {
        let arrival = timestamp.unwrap_or(self.last_arrival + 1);
        self.last_arrival = self.last_arrival.max(arrival);
        (arrival, id)
    }

    pub(super) fn has_lines(&self) -> bool {
        !self.lines.is_empty()
    }

    /// Wakes up to `count` clients ahead of a push to this key. Returns whether any sleep there.
    pub(super) fn expect(&mut self, key: &Bytes, count: usize) -> bool {
        let mut is_found = false;
        for id in [Type::List, Type::SortedSet].map(|kind| (key.clone(), kind as u8, None)) {
            if let Some(line) = self.lines.get_mut(&id).filter(|line| !line.sleeping.is_empty()) {
                line.expected += count;
                self.changed.insert(id);
                is_found = true;
            }
        }
        is_found
    }

    /// Whether the key serves pops so often that a parked one would probably be served too.
    pub(crate) fn is_busy(&self, now: Instant, key: &Bytes) -> bool {
        self.served.get(key).and_then(|times| times[0]).is_some_and(|at| now < at + LINGER_TIME)
    }

    /// Notes that a pop was served. On a busy key two clients take its place, until enough are parked for all pushes.
    pub(crate) fn handle_served(&mut self, now: Instant, key: &Bytes) {
        let last = self.served.get(key).and_then(|times| times[1]);
        self.served.insert(Bytes::copy_from_slice(key), [last, Some(now)], key.len());
        if self.is_busy(now, key) {
            self.expect(key, 2);
        }
    }

    pub(crate) fn queries_in_flight(&self) -> usize {
        self.queries.len()
    }

    /// Whether the connection's next command must wait.
    pub(crate) fn holds(&self, id: ConnectionId) -> bool {
        self.held.contains(&id)
    }

    /// The indexes of the command's keys from which earlier clients wait to pop.
    pub(crate) fn reserved(&self, place: Place, command: &Blocking) -> Vec<usize> {
        if self.lines.is_empty() || command.kind == Type::Stream {
            return Vec::new();
        }
        let first = |at: usize| self.lines.get(&line_id(&command.keys()[at], command))?.sleeping.first();
        (0..command.keys().len()).filter(|at| first(*at).is_some_and(|first| *first < place)).collect()
    }

    /// Makes a client wait, after an attempt that found its keys in these states.
    pub(crate) fn sleep(&mut self, place: Place, command: &Blocking, states: &[KeyState]) {
        let ids: Vec<_> = command.keys().iter().map(|key| line_id(key, command)).collect();
        for (id, state) in ids.iter().zip(states) {
            let line = self.lines.entry(id.clone()).or_insert_with(|| {
                self.line_bytes += BLOCKED_KEY_BYTES + id.0.len();
                self.published.iter().for_each(|keys| keys.insert(&id.0));
                Line::default()
            });
            if command.only_reads() {
                // If readers have seen different versions, the query names none, and all readers try again.
                line.set_seen(state.token.filter(|_| line.sleeping.is_empty() || line.seen == state.token));
            }
            line.sleeping.insert(place);
            self.changed.insert(id.clone());
        }
        self.members.insert(place.1, ids);
        self.observe(command, states);
    }

    /// Records what an attempt has left in its keys.
    pub(crate) fn observe(&mut self, command: &Blocking, states: &[KeyState]) {
        if self.lines.is_empty() || command.only_reads() {
            return;
        }
        for (key, state) in command.keys().iter().zip(states) {
            let id = line_id(key, command);
            if let Some(line) = self.lines.get_mut(&id) {
                line.supply = state.len;
                line.set_seen(state.token.filter(|_| state.len == 0));
                self.changed.insert(id);
            }
        }
    }

    /// Removes a client from its lines, if it is in any.
    pub(crate) fn leave(&mut self, place: Place) {
        for id in self.members.swap_remove(&place.1).unwrap_or_default() {
            if let Some(line) = self.lines.get_mut(&id) {
                line.sleeping.remove(&place);
                line.trying.remove(&place);
                self.changed.insert(id);
            }
        }
    }

    /// Notes the writes of one of this gateway's transactions, which wake clients without the leader's help.
    pub(super) fn handle_commit<'a>(
        &mut self,
        now: Instant,
        deadline: Instant,
        lengths: impl Iterator<Item = (&'a Bytes, Type, u64)>,
        owners: impl Iterator<Item = ConnectionId>,
    ) {
        if self.lines.is_empty() {
            return;
        }
        let mut lines = BTreeSet::new();
        for (key, kind, len) in lengths {
            let first = (key.clone(), kind as u8, None);
            for (id, line) in
                self.lines.range_mut(&first..).take_while(|(id, _)| (&id.0, id.1) == (key, first.1))
            {
                // The first attempt finds out how many entries a group has left.
                line.supply = if id.2.is_some() { line.supply.max(1) } else { len };
                line.query = None;
                self.changed.insert(id.clone());
                lines.insert(id.clone());
            }
        }
        if lines.is_empty() {
            return;
        }
        let (woken, writers): (Vec<_>, Vec<_>) = owners.partition(|owner| self.members.contains_key(owner));
        // A woken `BLMOVE` can wake further clients, and the original writer waits for those too.
        for hold in &mut self.holds {
            if woken.iter().flat_map(|owner| &self.members[owner]).any(|id| hold.lines.contains(id)) {
                hold.lines.extend(lines.iter().cloned());
            }
        }
        if !writers.is_empty() {
            self.held.extend(&writers);
            // The hold counts towards the next command's timeout, so it must leave most of a short timeout.
            let until = now + HOLD_MAX.min(deadline.saturating_since(now) / 3);
            self.holds.push(Hold { writers, lines, last_arrival: self.last_arrival, until });
        }
    }

    pub(crate) fn handle_answer(&mut self, now: Instant, query: u64, outcome: &Outcome) {
        for (position, id) in (0..).zip(self.queries.swap_remove(&query).unwrap_or_default()) {
            let Some(line) = self.lines.get_mut(&id).filter(|line| line.query == Some(query)) else {
                continue;
            };
            line.query = None;
            if matches!(outcome, Ok(Answer::Response(Response::Woken(keys))) if keys.contains(&position)) {
                // The first attempt finds out how many elements there are.
                line.supply = line.supply.max(1);
            }
            match outcome {
                Ok(_) | Err(Failure::Split) => self.changed.insert(id),
                Err(_) => self.failed.get_or_insert((now + RETRY_PAUSE, BTreeSet::new())).1.insert(id),
            };
        }
    }

    /// Whether [`Self::poll_timeout`] would return nothing.
    pub(crate) fn is_idle(&self) -> bool {
        self.changed.is_empty() && self.failed.is_none() && self.holds.is_empty()
    }

    pub(crate) fn poll_timeout(&self, now: Instant) -> Option<Instant> {
        earliest([
            (!self.changed.is_empty()).then_some(now),
            self.failed.as_ref().map(|(at, _)| *at),
            self.holds.iter().map(|hold| hold.until).min(),
        ])
    }

    /// Returns the clients that must try again, each with whether its element is still to come.
    /// Sends queries for the keys of the others.
    pub(crate) fn wake(&mut self, backend: &mut Backend) -> BTreeMap<Place, bool> {
        let mut changed = std::mem::take(&mut self.changed);
        let mut woken = BTreeMap::new();
        if let Some((_, failed)) = self.failed.take_if(|(at, _)| *at <= backend.now) {
            changed.extend(failed);
        }
        for id in &changed {
            let Some(line) = self.lines.get_mut(id) else { continue };
            let count = if only_reads(id) && std::mem::take(&mut line.supply) > 0 {
                usize::MAX
            } else {
                (line.supply.min(ATTEMPTS_MAX) as usize).saturating_sub(line.trying.len())
            };
            let ahead = std::mem::take(&mut line.expected).min(AHEAD_MAX.saturating_sub(line.trying.len()));
            for (at, place) in line.sleeping.iter().take(count.saturating_add(ahead)).enumerate() {
                *woken.entry(*place).or_insert(true) &= at >= count;
            }
        }
        for place in woken.keys() {
            for id in &self.members[&place.1] {
                if let Some(line) = self.lines.get_mut(id) {
                    line.sleeping.remove(place);
                    line.trying.insert(*place);
                }
            }
        }
        let mut by_partition: BTreeMap<_, Vec<LineId>> = BTreeMap::new();
        for id in changed {
            let Some((own, line)) = self.lines.get_key_value(&id) else { continue };
            if line.sleeping.is_empty() && line.trying.is_empty() {
                self.line_bytes -= BLOCKED_KEY_BYTES + id.0.len();
                self.published.iter().for_each(|keys| keys.remove(&id.0));
                self.lines.remove(&id);
            } else if !line.sleeping.is_empty() && line.supply == 0 && line.query.is_none() {
                let group = backend.partition(&id.0);
                by_partition.entry(group).or_default().push(own.clone());
            }
        }
        by_partition
            .values()
            .flat_map(|ids| ids.chunks(WAIT_KEYS_MAX))
            .for_each(|ids| self.query(backend, ids));
        woken
    }

    fn query(&mut self, backend: &mut Backend, ids: &[LineId]) {
        self.last_query += 1;
        let keys = ids.iter().filter_map(|id| {
            let line = self.lines.get_mut(id)?;
            line.query = Some(self.last_query);
            Some(AwaitedKey { key: id.0.clone(), seen: line.seen.map(LogIndex) })
        });
        let query = Query::Wait {
            keys: keys.collect(),
            wait_ms: (WAIT_MS + self.line_bytes / BYTES_PER_WAIT_MS) as u32,
        };
        backend.submit(Owner::Wait(self.last_query), Request::Query(query), backend.now + QUERY_TIMEOUT);
        self.queries.insert(self.last_query, ids.to_vec());
    }

    /// Returns the writers that may continue. Call this after [`Self::wake`].
    pub(crate) fn release(&mut self, now: Instant) -> Vec<ConnectionId> {
        let is_over = |hold: &mut Hold| {
            // The attempts on an emptied queue are parked, and wait for the writer's next push.
            let supplied = |id: &LineId| self.lines.get(id).filter(|line| line.supply > 0 || only_reads(id));
            let mut attempts = hold.lines.iter().filter_map(|id| supplied(id)?.trying.first());
            hold.until <= now || attempts.all(|(arrival, _)| *arrival > hold.last_arrival)
        };
        self.holds
            .extract_if(.., is_over)
            .flat_map(|hold| hold.writers)
            .filter(|id| self.held.remove(id))
            .collect()
    }
}
