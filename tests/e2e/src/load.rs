//! Clients that generate a constant load and record their histories.
//!
//! Each client keeps at most one operation in flight per key. Keys are independent, so a slow partition does not delay
//! the others. Operations start on a fixed schedule, unless the previous operation on the key is still running.

use std::collections::BTreeMap;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use haystack_client::{Answer as Reply, Completion, Connection, Effect, Expect, OpId, Operation as Request};
use haystack_client::{Options, Version, Versioned};
use haystack_wire::rng::Rng;

use crate::linear::{Action, Answer, Operation};

/// How often a client begins an operation on a key.
pub const PERIOD: Duration = Duration::from_millis(100);
/// The client timeout, longer than any outage that the tests cause.
const LIMIT: Duration = Duration::from_secs(20);

/// The clients' observations: each key's history, and all errors.
#[derive(Debug, Default)]
pub struct Seen {
    /// Operations by key, in no order.
    pub keys: BTreeMap<String, Vec<Operation>>,
    /// A description of each failed operation.
    pub failures: Vec<String>,
}

impl Seen {
    /// The sorted completion times of each key's successful operations.
    pub fn answered(&self) -> BTreeMap<&str, Vec<Duration>> {
        let ends = |history: &Vec<Operation>| {
            let mut ends: Vec<Duration> =
                history.iter().filter_map(|operation| Some(operation.ended?.0)).collect();
            ends.sort_unstable();
            ends
        };
        self.keys.iter().map(|(key, history)| (key.as_str(), ends(history))).collect()
    }

    /// The longest interval within `from..to` in which some key had no successful operation.
    pub fn longest_outage(&self, from: Duration, to: Duration) -> Duration {
        let answered = self.answered();
        let silence = answered.values().flat_map(|ends| {
            let inside = ends.iter().filter(|end| **end > from && **end < to);
            let marks: Vec<Duration> = [&from].into_iter().chain(inside).chain([&to]).copied().collect();
            marks.windows(2).map(|pair| pair[1] - pair[0]).collect::<Vec<_>>()
        });
        silence.max().unwrap_or(to - from)
    }
}

/// The running clients, one thread each.
#[derive(Debug)]
pub struct Load {
    clock: Instant,
    clients: Vec<(Sender<()>, JoinHandle<Seen>)>,
}

#[expect(clippy::disallowed_methods, reason = "a test of real daemons measures real time")]
fn start() -> Instant {
    Instant::now()
}

impl Load {
    /// Starts clients that all operate on `keys`. The keys must not exist yet.
    pub fn start(clients: u64, options: &Options, keys: &[String]) -> Self {
        Self::with_period(clients, options, PERIOD, |_| keys.to_vec())
    }

    /// Starts clients numbered from 1; `keys` maps a client's number to its keys. Each client starts one operation per
    /// key and `period`, or back to back if `period` is zero.
    pub fn with_period(
        clients: u64,
        options: &Options,
        period: Duration,
        keys: impl Fn(u64) -> Vec<String>,
    ) -> Self {
        let clock = start();
        let begin = |number| {
            let connection = Connection::connect(options.clone().timeout(LIMIT)).unwrap();
            let (stop, stopped) = channel();
            let slots = keys(number).into_iter().map(|key| Slot { key, last: None, due: Duration::ZERO });
            let client = Client {
                number,
                clock,
                period,
                connection,
                slots: slots.collect(),
                in_flight: Vec::new(),
                written: 0,
                rng: Rng::from_u64(number),
                seen: Seen::default(),
            };
            (stop, thread::spawn(move || client.run(&stopped)))
        };
        Self { clock, clients: (1..=clients).map(begin).collect() }
    }

    /// The time since the load started, which is the time base of the histories.
    pub fn now(&self) -> Duration {
        self.clock.elapsed()
    }

    /// Stops the clients and merges their observations.
    pub fn stop(self) -> Seen {
        let mut all = Seen::default();
        let (stops, threads): (Vec<_>, Vec<_>) = self.clients.into_iter().unzip();
        drop(stops);
        for thread in threads {
            let seen = thread.join().unwrap();
            all.failures.extend(seen.failures);
            for (key, operations) in seen.keys {
                all.keys.entry(key).or_default().extend(operations);
            }
        }
        all
    }
}

/// One client's state for one key.
struct Slot {
    key: String,
    /// The value and version that the client last observed.
    last: Option<(u64, Version)>,
    /// When the next operation begins.
    due: Duration,
}

/// An operation in flight, with its index in `slots` and its pending history entry.
struct InFlight {
    op: OpId,
    slot: usize,
    operation: Operation,
}

struct Client {
    number: u64,
    clock: Instant,
    period: Duration,
    connection: Connection,
    slots: Vec<Slot>,
    in_flight: Vec<InFlight>,
    written: u64,
    rng: Rng,
    seen: Seen,
}

/// Parses a stored value. Every write stores a unique number.
fn value(found: &Versioned) -> u64 {
    std::str::from_utf8(&found.value).unwrap().parse().unwrap()
}

impl Client {
    fn run(mut self, stopped: &Receiver<()>) -> Seen {
        let mut ends = false;
        while !ends || !self.in_flight.is_empty() {
            let now = self.clock.elapsed();
            let busy = |place: &usize| self.in_flight.iter().any(|other| other.slot == *place);
            let idle: Vec<usize> = (0..self.slots.len()).filter(|place| !busy(place)).collect();
            let due = idle.iter().copied().filter(|place| !ends && self.slots[*place].due <= now);
            for place in due.collect::<Vec<_>>() {
                self.begin(place);
            }
            let next = idle.iter().map(|place| self.slots[*place].due).filter(|due| *due > now).min();
            let wait = next.map_or(PERIOD, |next| next.saturating_sub(now));
            if self.in_flight.is_empty() {
                ends |= stopped.recv_timeout(wait) == Err(RecvTimeoutError::Disconnected);
                continue;
            }
            ends |= stopped.recv_timeout(Duration::ZERO) == Err(RecvTimeoutError::Disconnected);
            if let Some(completion) = self.connection.completion(wait).unwrap() {
                self.end(completion);
            }
        }
        self.seen
    }

    fn begin(&mut self, place: usize) {
        self.written += 1;
        let new = self.number * 1_000_000 + self.written;
        let slot = &mut self.slots[place];
        let key = slot.key.clone();
        let text = new.to_string();
        let expect = slot.last.map(|(value, _)| value);
        let (action, request) = match self.rng.below(10) {
            0..4 => (Action::Get, Request::get(key)),
            4..7 => (Action::Put(new), Request::put(key, text)),
            7 => (Action::Delete, Request::delete(key)),
            by_version => {
                let expected = match slot.last {
                    None => Expect::Absent,
                    Some((_, version)) if by_version == 8 => Expect::Version(version),
                    Some((value, _)) => Expect::Value(value.to_string().into()),
                };
                (Action::Cas { expect, new }, Request::cas(key, expected, text))
            }
        };
        let begun = self.clock.elapsed();
        slot.due = begun.max(slot.due + self.period);
        let op = self.connection.submit(request).unwrap();
        self.in_flight.push(InFlight {
            op,
            slot: place,
            operation: Operation { begun, action, ended: None },
        });
    }

    fn end(&mut self, completion: Completion) {
        let now = self.clock.elapsed();
        let at = self.in_flight.iter().position(|other| other.op == completion.op).unwrap();
        let InFlight { slot, mut operation, .. } = self.in_flight.swap_remove(at);
        let slot = &mut self.slots[slot];
        let history = self.seen.keys.entry(slot.key.clone()).or_default();
        let reply = match completion.outcome {
            Ok(reply) => reply,
            Err(error) => {
                let after = now - operation.begun;
                let said = format!("{:?} of {} failed after {after:?}: {error}", operation.action, slot.key);
                self.seen.failures.push(said);
                if !error.is_definite() {
                    history.push(operation);
                }
                return;
            }
        };
        let seen = |found: &Option<Versioned>| found.as_ref().map(|found| (value(found), found.version));
        let answer = match (&reply, operation.action) {
            (Reply::Read { found, .. }, Action::Get) => {
                slot.last = seen(found);
                Answer::Found(slot.last.map(|(value, _)| value))
            }
            (Reply::Applied { at, effect: Effect::Written }, Action::Put(new) | Action::Cas { new, .. }) => {
                slot.last = Some((new, *at));
                Answer::Written
            }
            (Reply::Applied { effect: Effect::Deleted { previous }, .. }, Action::Delete) => {
                slot.last = None;
                Answer::Deleted(previous.is_some())
            }
            (Reply::Applied { effect: Effect::Mismatch { actual }, .. }, Action::Cas { .. }) => {
                slot.last = seen(actual);
                Answer::Kept(slot.last.map(|(value, _)| value))
            }
            _ => panic!("{:?} was answered by {reply:?}", operation.action),
        };
        operation.ended = Some((now, answer));
        history.push(operation);
    }
}
