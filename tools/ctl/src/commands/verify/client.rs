//! One client of `verify`, with its own connection and leader cache.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::SyncSender;
use std::time::{Duration, Instant};

use bytes::Bytes;
use haystack_client::{
    Answer as Reply, Completion, Connection, Effect, Error, Expect, OpId, Operation, Version, Versioned,
};
use haystack_linear::{Action, Answer};
use haystack_wire::named_lock;
use haystack_wire::rng::Rng;

use super::POLL_PERIOD;
use super::history::Record;
use super::plan::{BURST, Plan, READER};
use crate::clock::pause;

/// The value recorded when a key holds something other than a number. No client writes 0, so the checker reports a
/// violation.
const FOREIGN: u64 = 0;

/// A value and its version.
type Seen = Option<(u64, Version)>;

struct Pending {
    key: usize,
    /// The operation's position in the burst.
    step: u32,
    action: Action,
    begun: Duration,
}

pub(super) struct Client<'a> {
    /// The client's number, from 1.
    number: u32,
    plan: &'a Plan,
    start: Instant,
    connection: Connection,
    /// The channel for the records of completed operations. Sending an error ends the run.
    records: SyncSender<Result<Record, Error>>,
    rng: Rng,
    writes: u64,
    /// The latest value seen, by key index.
    last_seen: Vec<Seen>,
    /// The keys without a pending operation, ordered by the start time of their next burst.
    idle: BinaryHeap<Reverse<(Duration, usize)>>,
    pending: BTreeMap<OpId, Pending>,
}

impl<'a> Client<'a> {
    pub(super) fn new(
        number: u32,
        plan: &'a Plan,
        start: Instant,
        connection: Connection,
        records: SyncSender<Result<Record, Error>>,
    ) -> Self {
        let keys = plan.key_count();
        Self {
            number,
            plan,
            start,
            connection,
            records,
            rng: Rng::from_u64(plan.seed ^ u64::from(number)),
            writes: 0,
            last_seen: vec![None; keys],
            idle: (0..keys).map(|key| Reverse((plan.next_burst(key, Duration::ZERO), key))).collect(),
            pending: BTreeMap::new(),
        }
    }

    /// Runs until the plan's end or `stop`, and at least until `has_all_keys` says that the plan gets no further key.
    pub(super) fn run(mut self, stop: &AtomicBool, has_all_keys: &AtomicBool) {
        if let Err(error) = self.drive(stop, has_all_keys) {
            // Pending writes may still be applied, so the history must have them.
            for pending in std::mem::take(&mut self.pending).into_values() {
                self.record(&pending, Err(Error::Protocol(error.to_string())));
            }
            let _ = self.records.send(Err(error));
        }
    }

    fn drive(&mut self, stop: &AtomicBool, has_all_keys: &AtomicBool) -> Result<(), Error> {
        loop {
            let may_end = has_all_keys.load(Ordering::Acquire);
            // The key of a new partition gets its first burst at once, so that it is tested even at the end of the run.
            for key in self.last_seen.len()..self.plan.key_count() {
                self.last_seen.push(None);
                self.begin(key, 0)?;
            }
            let now = self.start.elapsed();
            let is_stopped = stop.load(Ordering::Relaxed);
            let next = self
                .idle
                .peek()
                .map(|next| next.0)
                .filter(|(due, _)| *due < self.plan.duration && !is_stopped);
            let wait = match next {
                Some((due, key)) if due <= now => {
                    self.idle.pop();
                    self.begin(key, 0)?;
                    continue;
                }
                Some((due, _)) => POLL_PERIOD.min(due - now),
                None if self.pending.is_empty() && may_end => return Ok(()),
                None => POLL_PERIOD,
            };
            if self.pending.is_empty() {
                pause(wait);
            } else if let Some(completion) = self.connection.completion(wait)? {
                self.complete(completion)?;
            }
        }
    }

    /// Submits operation `step` of a burst. A burst is a random read or write, then a write, then a read. The read-only
    /// client sends its reads to random nodes, to catch a deposed leader that still answers reads after the other
    /// clients have moved to the new leader.
    fn begin(&mut self, key: usize, step: u32) -> Result<(), Error> {
        let name = self.plan.key(key).name;
        let is_read = self.number == READER || step == BURST - 1 || step == 0 && self.rng.below(2) == 0;
        let (action, operation) = if is_read {
            (Action::Get, Operation::get(name))
        } else {
            // Count the writes, so that each one gets a unique value.
            self.writes += 1;
            let new = self.writes * 10 + u64::from(self.number);
            let last = self.last_seen[key];
            let expect = match (self.rng.below(4), last) {
                (0 | 1, _) => None,
                (_, None) => Some(Expect::Absent),
                (2, Some((_, version))) => Some(Expect::Version(version)),
                (_, Some((value, _))) => Some(Expect::Value(stored(value))),
            };
            match expect {
                None => (Action::Put(new), Operation::put(name, stored(new))),
                Some(expect) => (
                    Action::Cas { expect: last.map(|(value, _)| value), new },
                    Operation::cas(name, expect, stored(new)),
                ),
            }
        };
        let begun = self.start.elapsed();
        let via = if self.number == READER { self.rng.below(1 << 16) as u16 } else { 0 };
        self.pending
            .insert(self.connection.submit_via(operation, via)?, Pending { key, step, action, begun });
        Ok(())
    }

    fn complete(&mut self, Completion { op, outcome, .. }: Completion) -> Result<(), Error> {
        let Some(pending) = self.pending.remove(&op) else { return Ok(()) };
        let outcome = outcome.and_then(|reply| interpret(&reply, pending.action)).map(|(answer, seen)| {
            self.last_seen[pending.key] = seen;
            answer
        });
        let continues = outcome.is_ok() && pending.step + 1 < BURST;
        self.record(&pending, outcome);
        if continues {
            return self.begin(pending.key, pending.step + 1);
        }
        self.idle.push(Reverse((self.plan.next_burst(pending.key, self.start.elapsed()), pending.key)));
        Ok(())
    }

    fn record(&self, &Pending { key, action, begun, .. }: &Pending, outcome: Result<Answer, Error>) {
        let ended = self.start.elapsed();
        let partition = self.plan.key(key).partition;
        let record = Record { client: self.number, key, partition, action, begun, ended, outcome };
        // Sending cannot fail, because the receiver outlives the clients.
        let _ = self.records.send(Ok(record));
    }
}

/// The value for a number. It has the form of a named lock, which no cache rule evicts, since an eviction would look like
/// a lost write.
fn stored(number: u64) -> Bytes {
    named_lock::owner(&number.to_string(), 0)
}

/// Converts a reply to the checker's [`Answer`]. Also returns the key's value and version according to the reply.
pub(super) fn interpret(reply: &Reply, action: Action) -> Result<(Answer, Seen), Error> {
    let number = |found: &Versioned| {
        str::from_utf8(&found.value).ok().and_then(|text| text.split(' ').next()?.parse().ok())
    };
    let (answer, found): (fn(Option<u64>) -> Answer, _) = match (reply, action) {
        (Reply::Applied { at, effect: Effect::Written }, Action::Put(new) | Action::Cas { new, .. }) => {
            return Ok((Answer::Written, Some((new, *at))));
        }
        (Reply::Read { found, .. }, Action::Get) => (Answer::Found, found),
        (Reply::Applied { effect: Effect::Mismatch { actual }, .. }, Action::Cas { .. }) => {
            (Answer::Kept, actual)
        }
        _ => return Err(Error::Protocol(format!("{reply:?}"))),
    };
    let seen = found.as_ref().map(|found| (number(found).unwrap_or(FOREIGN), found.version));
    Ok((answer(seen.map(|(value, _)| value)), seen))
}
