//! Pipelines the writes of a load within fixed limits, and tracks each line until its outcome is known.

mod collections;

use std::collections::{HashMap, HashSet, VecDeque};
use std::hash::Hash;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, TryRecvError};
use std::time::{Duration, Instant};

use bytes::Bytes;
use haystack_client::{Answer, Error, Operation};
use haystack_wire::database::Database;

use super::batch::{Batch, Content, Line};
use super::flight::{Flight, Next, Step};
use super::renumber::Renumbering;
use super::report::{Report, Stop};
use crate::clock::now;
use crate::lines::Record;
use crate::writer::Outcome;
use collections::Collections;

/// The maximum number of lines in flight, equal to the client's limit. This is eight times the number of writes that
/// eight partitions accept at once, so lines waiting for one partition's new leader rarely stall the others.
pub const FLIGHTS: usize = 4096;
/// The maximum bytes of keys and values in flight: half of the client's limit.
const FLIGHT_BYTES: usize = 32 * 1024 * 1024;
/// The maximum number of replies to handle before submitting more lines.
const ANSWERS_PER_TURN: usize = 256;
/// How long to wait for a reply before checking for new input.
const WAIT_FOR_MORE: Duration = Duration::from_millis(5);
/// How long to wait for a reply before updating the progress display.
const WAIT: Duration = Duration::from_millis(100);
/// How long to wait for input, with no writes in flight, before updating the progress display.
const WAIT_FOR_INPUT: Duration = Duration::from_millis(500);

/// A completed operation: its ID, its outcome and the number of attempts.
pub(crate) type End<I> = (I, Result<Answer, Error>, u32);

/// The destination of a load: a connection, or a test double.
pub(crate) trait Pipe {
    /// Identifies an operation.
    type Id: Copy + Eq + Hash;
    /// Submits an operation. `ttl_ms` is the time to live of the record being written.
    fn submit(&mut self, operation: Operation, ttl_ms: Option<u64>) -> Result<Self::Id, Error>;
    /// Waits up to `wait` for any operation to complete.
    fn completion(&mut self, wait: Duration) -> Result<Option<End<Self::Id>>, Error>;
    /// Writes records of collections, and returns their outcomes. No operation may be in flight.
    fn write_collections(&mut self, records: &[Record]) -> Vec<Outcome>;
    /// Deletes the stored parts of collections whose last record has not arrived.
    fn discard_drafts(&mut self);
}

/// Receives progress reports.
pub(crate) trait Watcher {
    /// Reports a line that cannot be loaded, and the reason.
    fn bad(&mut self, number: u64, problem: &str);
    /// Reports the totals so far. `silence` is how long writes have been pending without any succeeding.
    fn progress(&mut self, report: &Report, silence: Duration);
}

/// The state of a running load.
pub(crate) struct Engine<'a, P: Pipe, W> {
    pipe: &'a mut P,
    watcher: &'a mut W,
    input: Receiver<Batch>,
    /// Lines that were read but not yet submitted.
    lines: VecDeque<Line>,
    is_read: bool,
    interrupt: Option<&'a AtomicBool>,
    /// The number of the line most recently taken from `lines`.
    begun: u64,
    flights: HashMap<P::Id, Flight>,
    /// Keys in flight. A later line with the same key must wait, because concurrent writes are unordered and the last
    /// line must win.
    keys: HashSet<Bytes>,
    bytes: usize,
    /// The time of the latest success, or of the first submission after an idle period.
    last: Option<Instant>,
    collections: Collections,
    renumbering: Option<Renumbering>,
    report: Report,
}

impl<'a, P: Pipe, W: Watcher> Engine<'a, P, W> {
    pub(crate) fn new(pipe: &'a mut P, input: Receiver<Batch>, watcher: &'a mut W) -> Self {
        Self {
            pipe,
            watcher,
            input,
            lines: VecDeque::new(),
            is_read: false,
            interrupt: None,
            begun: 0,
            flights: HashMap::new(),
            keys: HashSet::new(),
            bytes: 0,
            last: None,
            collections: Collections::default(),
            renumbering: None,
            report: Report::default(),
        }
    }

    /// Makes the load stop submitting new lines once `interrupt` is set.
    pub(crate) fn until(self, interrupt: &'a AtomicBool) -> Self {
        Self { interrupt: Some(interrupt), ..self }
    }

    /// Makes the load write all records to `database`, if one is given.
    pub(crate) fn with_database(self, database: Option<Database>) -> Self {
        Self { renumbering: database.map(Renumbering::new), ..self }
    }

    /// Runs the load. Even if it stops early, it waits for the outcome of every submitted line.
    pub(crate) fn run(mut self) -> Report {
        let start = now();
        if let Err(error) = self.load() {
            self.abort(error);
        }
        self.finish_collections();
        self.report.elapsed = now() - start;
        self.report
    }

    fn load(&mut self) -> Result<(), Error> {
        loop {
            self.fill()?;
            self.watcher.progress(&self.report, self.silence());
            if !self.flights.is_empty() {
                self.drain()?;
            } else if self.collections.is_queued() && self.report.stop.is_none() {
                self.write_collections();
            } else if self.report.stop.is_some() || self.is_read {
                return Ok(());
            } else {
                self.await_input()?;
            }
        }
    }

    /// Submits lines until the limits are reached or no input is ready.
    fn fill(&mut self) -> Result<(), Error> {
        while self.report.stop.is_none() && self.flights.len() < FLIGHTS && self.bytes < FLIGHT_BYTES {
            // Check before every line: the signal may also have killed the process that produces the input, leaving a
            // truncated last line that must not be loaded.
            if self.interrupt.is_some_and(|interrupt| interrupt.load(Ordering::SeqCst)) {
                self.is_read = true;
                self.report.is_interrupted = true;
                // A resumed load must start at the latest submitted line, because that line may hold further records.
                self.note_first_missing(self.begun.max(1));
                return Ok(());
            }
            let Some(line) = self.lines.front() else {
                match self.input.try_recv() {
                    Ok(batch) => self.take(batch),
                    Err(TryRecvError::Empty) => return Ok(()),
                    Err(TryRecvError::Disconnected) => self.is_read = true,
                }
                if self.is_read {
                    return Ok(());
                }
                continue;
            };
            if matches!(&line.content, Content::Record(record) if self.keys.contains(&record.key) || self.collections.delays(record))
            {
                return Ok(());
            }
            if let Some(line) = self.lines.pop_front() {
                self.begin(line)?;
            }
        }
        Ok(())
    }

    fn take(&mut self, batch: Batch) {
        let batch = match &mut self.renumbering {
            Some(renumbering) => batch.and_then(|lines| renumbering.apply(lines)),
            None => batch,
        };
        match batch {
            Ok(lines) => self.lines.extend(lines),
            Err(problem) => {
                self.is_read = true;
                self.report.unreadable = Some(problem);
            }
        }
    }

    fn await_input(&mut self) -> Result<(), Error> {
        match self.input.recv_timeout(WAIT_FOR_INPUT) {
            Ok(batch) => self.take(batch),
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => self.is_read = true,
        }
        Ok(())
    }

    fn begin(&mut self, line: Line) -> Result<(), Error> {
        let Line { number, span, content } = line;
        self.begun = number;
        match content {
            Content::Blank => {
                self.report.blank += 1;
                self.report.input_bytes += span;
            }
            Content::Bad(bad) => self.refuse(number, span, &bad.to_string(), false),
            Content::Record(record) if record.part.is_some() => self.collections.push(number, span, record),
            Content::Record(record) => {
                let (flight, put) = Flight::new(number, record, span);
                self.bytes += flight.key.len() + flight.value.len();
                self.keys.insert(flight.key.clone());
                if self.flights.is_empty() {
                    self.last = Some(now());
                }
                self.submit(flight, put)?;
            }
        }
        Ok(())
    }

    /// Submits an operation for a line. A failed submission is handled as the operation's outcome.
    fn submit(&mut self, mut flight: Flight, operation: Operation) -> Result<(), Error> {
        let error = match self.pipe.submit(operation, flight.ttl_ms) {
            Ok(id) => {
                flight.written_before = self.report.lines;
                self.flights.insert(id, flight);
                return Ok(());
            }
            Err(error) => error,
        };
        if matches!(error, Error::Io { .. }) {
            // The socket failed, so report this line as unknown, like the others in flight.
            self.unknown(&flight, None, &error);
            return Err(error);
        }
        let step = flight.step(Err(error));
        self.follow(flight, step)
    }

    /// Waits for replies, and handles up to [`ANSWERS_PER_TURN`].
    fn drain(&mut self) -> Result<(), Error> {
        let may_begin = self.report.stop.is_none() && !self.is_read && self.lines.is_empty();
        let mut wait = if may_begin { WAIT_FOR_MORE } else { WAIT };
        for _ in 0..ANSWERS_PER_TURN {
            let Some((id, outcome, attempts)) = self.pipe.completion(wait)? else { break };
            wait = Duration::ZERO;
            if let Some(mut flight) = self.flights.remove(&id) {
                self.report.retries += u64::from(attempts.saturating_sub(1));
                let step = flight.step_or_retry(outcome, self.report.lines);
                self.follow(flight, step)?;
            }
        }
        Ok(())
    }

    fn follow(&mut self, flight: Flight, step: Step) -> Result<(), Error> {
        match step {
            Step::Done => self.done(&flight),
            Step::Next(Next::Again, _) if self.report.stop.is_some() => self.missing(&flight, None),
            Step::Next(why, operation) => {
                match why {
                    Next::Again => self.report.retries += 1,
                    Next::Settle => self.report.settled += 1,
                }
                return self.submit(flight, operation);
            }
            Step::Refused(problem) => {
                self.refuse(flight.number, flight.span, &problem, true);
                self.forget(&flight);
            }
            Step::Missing(error) => self.missing(&flight, Some(error)),
            Step::Unknown(ticket, error) => self.unknown(&flight, ticket, &error),
        }
        Ok(())
    }

    fn done(&mut self, flight: &Flight) {
        self.note_silence();
        self.last = Some(now());
        self.report.lines += 1;
        self.report.expiring += u64::from(flight.ttl_ms.is_some());
        self.report.bytes += (flight.key.len() + flight.value.len()) as u64;
        self.report.input_bytes += flight.span;
        self.forget(flight);
    }

    /// Records a line that can never be loaded. The load continues.
    fn refuse(&mut self, number: u64, span: u64, problem: &str, by_cluster: bool) {
        self.report.input_bytes += span;
        self.report.note_bad(number, problem, by_cluster);
        self.watcher.bad(number, problem);
    }

    /// Records a line that the cluster definitely did not write, and stops submitting further lines.
    fn missing(&mut self, flight: &Flight, error: Option<Error>) {
        self.report.missing += 1;
        self.note_first_missing(flight.number);
        self.forget(flight);
        if let Some(error) = error {
            self.stop(flight.number, error);
        }
    }

    fn unknown(&mut self, flight: &Flight, ticket: Option<haystack_client::Ticket>, error: &Error) {
        self.report.note_unknown(flight.number, ticket.as_ref());
        self.note_first_missing(flight.number);
        self.forget(flight);
        self.stop(flight.number, error.clone());
    }

    fn stop(&mut self, number: u64, error: Error) {
        self.note_silence();
        self.report.stop.get_or_insert(Stop { number, error });
    }

    fn forget(&mut self, flight: &Flight) {
        self.keys.remove(&flight.key);
        self.bytes -= flight.key.len() + flight.value.len();
    }

    fn note_first_missing(&mut self, number: u64) {
        let first = self.report.first_missing.unwrap_or(number);
        self.report.first_missing = Some(first.min(number));
    }

    /// After a socket failure, reports all lines in flight as unknown.
    fn abort(&mut self, error: Error) {
        let mut flights: Vec<Flight> = self.flights.drain().map(|(_, flight)| flight).collect();
        flights.sort_by_key(|flight| flight.number);
        for flight in &flights {
            self.unknown(flight, None, &error);
        }
        if let Some(next) = self.lines.front().map(|line| line.number) {
            self.note_first_missing(next);
            self.stop(next, error);
        }
    }

    fn note_silence(&mut self) {
        let silence = self.last.map_or(Duration::ZERO, |last| now() - last);
        self.report.longest_silence = self.report.longest_silence.max(silence);
    }

    fn silence(&self) -> Duration {
        self.last.filter(|_| !self.flights.is_empty()).map_or(Duration::ZERO, |last| now() - last)
    }
}
