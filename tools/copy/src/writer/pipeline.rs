//! Keeps many records in flight: submits their requests, dispatches the replies, and applies back-pressure.

use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};
use std::hash::Hash;
use std::time::Duration;

use haystack_client::core::data::Request;
use haystack_client::{Answer, Connection, Error, OpId};
use haystack_wire::ids::Slot;
use haystack_wire::slot::slot_of;
use xxhash_rust::xxh3::xxh3_64;

use super::Outcome;
use super::bundle::{Bundle, Next};
use super::flight::{Flight, Step};
use crate::lines::Record;

/// A completed request: its ID, its outcome and the number of attempts.
pub(crate) type Completion<I> = (I, Result<Answer, Error>, u32);

/// The destination of the records: a connection, or a test double.
pub(crate) trait Pipe {
    type Id: Copy + Eq + Hash;
    fn send(&mut self, request: Request) -> Result<Self::Id, Error>;
    fn receive(&mut self, wait: Duration) -> Result<Option<Completion<Self::Id>>, Error>;
    /// The first slot of each partition, in order. Empty if they are unknown.
    fn partitions(&mut self) -> Vec<Slot>;
    /// The connection for blocking requests. They discard other replies, so no record may be in flight.
    fn connection(&mut self) -> &mut Connection;
}

impl Pipe for Connection {
    type Id = OpId;

    fn send(&mut self, request: Request) -> Result<OpId, Error> {
        self.submit_request(request)
    }

    fn receive(&mut self, wait: Duration) -> Result<Option<Completion<OpId>>, Error> {
        Ok(self.completion(wait)?.map(|done| (done.op, done.outcome, done.attempts)))
    }

    fn partitions(&mut self) -> Vec<Slot> {
        self.map().iter().flat_map(|map| &map.partitions).map(|partition| partition.first).collect()
    }

    fn connection(&mut self) -> &mut Connection {
        self
    }
}

/// No record starts while this many records, or bytes, are in flight.
pub(crate) struct Window {
    pub(crate) records: usize,
    pub(crate) bytes: usize,
}

/// The records in flight. Each has the caller's tag `T`, which increases in input order.
pub(crate) struct Pipeline<'a, P: Pipe, T> {
    pub(crate) pipe: &'a mut P,
    window: Window,
    /// Whether short records share transactions. If not, each has its own ticket.
    pub(crate) uses_bundles: bool,
    flights: HashMap<P::Id, (T, Flight<'a>)>,
    bundles: HashMap<P::Id, Bundle<'a, T>>,
    /// The records that have started since the last poll, and may share a bundle.
    unsent: Vec<(T, Flight<'a>)>,
    /// The hashes of the keys of all these records. They differ, since an equal one [delays](Self::delays) a record.
    keys: HashSet<u64>,
    bytes: usize,
    written: u64,
    /// Set by the first failure that is not specific to a record. Nothing is retried after it.
    pub(crate) is_stopped: bool,
    /// Repeated attempts, including those within the client library.
    pub(crate) retries: u64,
    /// Requests that followed up an unknown outcome.
    pub(crate) settled: u64,
    /// The records that have ended, for the caller to take.
    pub(crate) ended: VecDeque<(T, Flight<'a>, Outcome)>,
}

impl<'a, P: Pipe, T: Copy + Ord> Pipeline<'a, P, T> {
    pub(crate) fn new(pipe: &'a mut P, window: Window) -> Self {
        Self {
            pipe,
            window,
            uses_bundles: false,
            flights: HashMap::new(),
            bundles: HashMap::new(),
            unsent: Vec::new(),
            keys: HashSet::new(),
            bytes: 0,
            written: 0,
            is_stopped: false,
            retries: 0,
            settled: 0,
            ended: VecDeque::new(),
        }
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.keys.is_empty()
    }

    pub(crate) fn is_full(&self) -> bool {
        self.keys.len() >= self.window.records || self.bytes >= self.window.bytes
    }

    /// Whether the record's key may be in flight. It must then wait, because concurrent writes are unordered.
    pub(crate) fn delays(&self, record: &Record) -> bool {
        self.keys.contains(&xxh3_64(&record.key))
    }

    /// Starts to write a record, unless it already has an `outcome`.
    pub(crate) fn start(&mut self, tag: T, flight: Flight<'a>, outcome: Option<Outcome>) {
        self.keys.insert(xxh3_64(&flight.record.key));
        self.bytes += flight.record.bytes();
        match outcome {
            None if self.uses_bundles && flight.may_share() => self.unsent.push((tag, flight)),
            outcome => self.follow(tag, flight, outcome.map_or(Step::Continue, Step::End)),
        }
    }

    /// Handles one reply, and returns whether one arrived within `wait`.
    pub(crate) fn poll(&mut self, wait: Duration) -> bool {
        if !self.unsent.is_empty() {
            self.send_unsent();
            if self.is_idle() {
                return false;
            }
        }
        let received = self.pipe.receive(wait).inspect_err(|error| self.abort(error));
        let Ok(Some((id, reply, attempts))) = received else { return false };
        self.retries += u64::from(attempts.saturating_sub(1));
        if let Some((tag, mut flight)) = self.flights.remove(&id) {
            let step = flight.step(reply, self.written);
            self.follow(tag, flight, step);
        } else if let Some(bundle) = self.bundles.remove(&id) {
            self.follow_bundle(bundle, reply);
        }
        true
    }

    /// Sends the unsent records, in bundles for each partition. An outdated map makes a bundle slower, but not wrong.
    fn send_unsent(&mut self) {
        let partitions = self.pipe.partitions();
        let mut bundles = BTreeMap::new();
        for (tag, mut flight) in std::mem::take(&mut self.unsent) {
            if partitions.is_empty() || self.is_stopped {
                self.send_alone(tag, flight);
                continue;
            }
            let slot = slot_of(&flight.record.key);
            let bundle =
                bundles.entry(partitions.partition_point(|first| *first <= slot)).or_insert_with(Bundle::new);
            flight.written_before = self.written;
            bundle.push(tag, flight);
            if bundle.is_full() {
                self.send_bundle(std::mem::replace(bundle, Bundle::new()));
            }
        }
        bundles.into_values().for_each(|bundle| self.send_bundle(bundle));
    }

    fn send_alone(&mut self, tag: T, flight: Flight<'a>) {
        self.follow(tag, flight, if self.is_stopped { Step::End(Outcome::NotSent) } else { Step::Continue });
    }

    fn send_bundle(&mut self, bundle: Bundle<'a, T>) {
        if bundle.flights.len() < 2 {
            return bundle.flights.into_iter().for_each(|(tag, flight)| self.send_alone(tag, flight));
        }
        match self.pipe.send(bundle.request()) {
            Ok(id) => drop(self.bundles.insert(id, bundle)),
            Err(error) => self.follow_bundle(bundle, Err(error)),
        }
    }

    fn follow_bundle(&mut self, bundle: Bundle<'a, T>, reply: Result<Answer, Error>) {
        match bundle.step(reply, self.written) {
            Next::Settle(bundle) => {
                self.settled += 1;
                self.send_bundle(bundle);
            }
            Next::Separate(flights) => {
                flights.into_iter().for_each(|(tag, flight)| self.send_alone(tag, flight))
            }
            Next::Steps(steps) => {
                steps.into_iter().for_each(|(tag, flight, step)| self.follow(tag, flight, step))
            }
        }
    }

    fn follow(&mut self, tag: T, mut flight: Flight<'a>, step: Step) {
        match step {
            Step::End(outcome) => return self.end(tag, flight, outcome),
            Step::Retry(error) if self.is_stopped => return self.end(tag, flight, Outcome::Failed(error)),
            Step::Retry(_) => self.retries += 1,
            Step::Settle => self.settled += 1,
            Step::Continue => {}
        }
        flight.written_before = self.written;
        match self.pipe.send(flight.request()) {
            Ok(id) => drop(self.flights.insert(id, (tag, flight))),
            Err(error @ Error::Io { .. }) if !flight.is_transaction() => {
                self.end(tag, flight, Outcome::Unknown(None, error.clone()));
                self.abort(&error);
            }
            Err(error) => {
                let step = flight.step(Err(error), self.written);
                self.follow(tag, flight, step);
            }
        }
    }

    /// After a socket failure, every record in flight may have been written.
    fn abort(&mut self, error: &Error) {
        let mut flights = Vec::from_iter(std::mem::take(&mut self.flights).into_values());
        flights.extend(self.bundles.drain().flat_map(|(_, bundle)| bundle.flights));
        flights.sort_by_key(|(tag, _)| *tag);
        for (tag, flight) in flights {
            self.end(tag, flight, Outcome::Unknown(None, error.clone()));
        }
    }

    fn end(&mut self, tag: T, flight: Flight<'a>, outcome: Outcome) {
        self.keys.remove(&xxh3_64(&flight.record.key));
        self.bytes -= flight.record.bytes();
        self.written += u64::from(matches!(outcome, Outcome::Written { .. }));
        self.is_stopped |= matches!(outcome, Outcome::Failed(_) | Outcome::Unknown(..));
        self.ended.push_back((tag, flight, outcome));
    }
}
