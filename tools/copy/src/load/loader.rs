//! Feeds the lines of a load to the writer as they arrive, and accounts for each line's outcome.

mod collections;

use std::borrow::Cow;
use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, TryRecvError};
use std::time::{Duration, Instant};

use haystack_client::{Error, Refusal};
use haystack_wire::database::Database;
use haystack_wire::message::data::Test;

use super::batch::{Batch, Content, Line};
use super::renumber::Renumbering;
use super::report::{Report, Stop};
use crate::clock::now;
use crate::functions::{is_registry, merge, outdate_copies, previous};
use crate::lines::Record;
use crate::output::quoted_key;
use crate::writer::flight::{Flight, Stage};
use crate::writer::pipeline::{Pipe, Pipeline, Window};
use crate::writer::{Mode, Outcome, Writer};
use collections::{Collections, Drafted};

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

/// Receives progress reports.
pub(crate) trait Watcher {
    /// Reports a line that cannot be loaded, and the reason.
    fn bad(&mut self, number: u64, problem: &str);
    /// Reports the totals so far. `silence` is how long writes have been pending without any succeeding.
    fn progress(&mut self, report: &Report, silence: Duration);
}

/// The unconditional write of a string.
const fn put<'a>(record: Record) -> Flight<'a> {
    Flight::new(Cow::Owned(record), Stage::Put)
}

/// The state of a running load.
pub(crate) struct Loader<'a, P: Pipe, W> {
    /// The strings in flight, each with its line number and its length in the input.
    strings: Pipeline<'a, P, (u64, u64)>,
    watcher: &'a mut W,
    input: Receiver<Batch>,
    /// Lines that were read but not yet submitted.
    lines: VecDeque<Line>,
    is_read: bool,
    interrupt: Option<&'a AtomicBool>,
    /// The number of the line most recently taken from `lines`.
    begun: u64,
    /// The time of the latest success, or of the first submission after an idle period.
    last: Option<Instant>,
    collections: Collections,
    renumbering: Option<Renumbering>,
    has_replaced_functions: bool,
    /// Whether the cluster serves no other client, and must end up with exactly the input's keys.
    is_restore: bool,
    report: Report,
}

impl<'a, P: Pipe, W: Watcher> Loader<'a, P, W> {
    pub(crate) fn new(pipe: &'a mut P, input: Receiver<Batch>, watcher: &'a mut W) -> Self {
        Self {
            strings: Pipeline::new(pipe, Window { records: FLIGHTS, bytes: FLIGHT_BYTES }),
            watcher,
            input,
            lines: VecDeque::new(),
            is_read: false,
            interrupt: None,
            begun: 0,
            last: None,
            collections: Collections::default(),
            renumbering: None,
            has_replaced_functions: false,
            is_restore: false,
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

    /// Lets strings share transactions. That is faster, but a line of unknown outcome then has no write of its own.
    pub(crate) const fn in_bundles(mut self) -> Self {
        self.strings.uses_bundles = true;
        self
    }

    /// Makes the load write no stamps for the function libraries, since a backup has its own.
    pub(crate) fn for_restore(self) -> Self {
        Self { is_restore: true, ..self }
    }

    /// Runs the load. Even if it stops early, it waits for the outcome of every submitted line.
    pub(crate) fn run(mut self, writer: &mut Writer) -> Report {
        let start = now();
        loop {
            self.fill();
            self.watcher.progress(&self.report, self.silence());
            if !self.strings.is_idle() {
                self.drain();
            } else if self.collections.is_queued() && self.report.stop.is_none() {
                self.write_collections(writer);
            } else if self.report.stop.is_some() || self.is_read {
                break;
            } else {
                self.await_input();
            }
        }
        self.finish_collections();
        writer.discard_drafts(self.strings.pipe);
        if self.has_replaced_functions {
            previous::outlast_copies();
        }
        Report {
            elapsed: now() - start,
            retries: self.strings.retries,
            settled: self.strings.settled,
            ..self.report
        }
    }

    /// Submits lines until the limits are reached or no input is ready.
    fn fill(&mut self) {
        while self.report.stop.is_none() && !self.strings.is_full() {
            // Check before every line: the signal may also have killed the process that produces the input, leaving a
            // truncated last line that must not be loaded.
            if self.interrupt.is_some_and(|interrupt| interrupt.load(Ordering::SeqCst)) {
                self.is_read = true;
                self.report.is_interrupted = true;
                // A resumed load must start at the latest submitted line, because that line may hold further records.
                self.note_first_missing(self.begun.max(1));
                return;
            }
            let Some(line) = self.lines.front() else {
                match self.input.try_recv() {
                    Ok(batch) => self.take(batch),
                    Err(TryRecvError::Empty) => return,
                    Err(TryRecvError::Disconnected) => self.is_read = true,
                }
                if self.is_read {
                    return;
                }
                continue;
            };
            if matches!(&line.content, Content::Record(record) if self.delays(record)) {
                return;
            }
            if let Some(line) = self.lines.pop_front() {
                self.begin(line);
            }
        }
    }

    /// Whether a record must wait. A registry needs a blocking read, which would discard the replies of others.
    fn delays(&self, record: &Record) -> bool {
        self.strings.delays(record)
            || self.collections.delays(record)
            || is_registry(record) && !self.strings.is_idle()
    }

    /// Writes a registry while no other record is in flight. The libraries that it lacks stay, as other keys do.
    fn load_registry(&mut self, tag: (u64, u64), record: &Record) {
        loop {
            let (flight, outcome) = self.merge_registry(record.clone());
            self.strings.start(tag, flight, outcome);
            while !self.strings.is_idle() {
                self.strings.poll(WAIT);
            }
            // If a client has changed the libraries since they were read, merge again.
            if self.strings.ended.pop_back_if(|(_, _, outcome)| *outcome == Outcome::Kept).is_none() {
                break;
            }
        }
        // The line counts as loaded only once the daemons call its code. Loading it again repeats this step too.
        if !self.is_restore
            && let Some((_, _, outcome @ Outcome::Written { .. })) = self.strings.ended.back_mut()
            && let Err(error) = outdate_copies(self.strings.pipe.connection(), [&record.key])
        {
            *outcome = Outcome::Failed(error);
        }
    }

    /// The write of a registry merged with the stored one, on the condition that this is still the same. If it is needless
    /// or impossible, it comes with its outcome.
    fn merge_registry(&mut self, mut record: Record) -> (Flight<'a>, Option<Outcome>) {
        let condition = match self.strings.pipe.connection().get(&record.key) {
            // A key without the right to read may still write.
            Err(Error::Refused(Refusal::Forbidden)) => return (put(record), None),
            Err(error) => return (put(record), Some(Outcome::Failed(error))),
            Ok(None) => Test::Absent,
            Ok(Some(stored)) => match merge(&stored.value, &record.value) {
                // Writing the same libraries again would only make the clients' concurrent changes start over.
                Ok(value) if value == stored.value => {
                    return (put(record), Some(Outcome::Written { existed: true }));
                }
                Ok(value) => {
                    self.has_replaced_functions = true;
                    record.value = value;
                    Test::Version(stored.version)
                }
                Err(problem) => return (put(record), Some(Outcome::Invalid(problem))),
            },
        };
        let mut flight = Flight::new(Cow::Owned(record), Stage::Transaction(Mode::Overwrite, &|ms| ms));
        flight.condition = Some(condition);
        (flight, None)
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

    fn await_input(&mut self) {
        match self.input.recv_timeout(WAIT_FOR_INPUT) {
            Ok(batch) => self.take(batch),
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => self.is_read = true,
        }
    }

    fn begin(&mut self, line: Line) {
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
                if self.strings.is_idle() {
                    self.last = Some(now());
                }
                if is_registry(&record) {
                    self.load_registry((number, span), &record);
                } else {
                    self.strings.start((number, span), put(record), None);
                }
                self.note_ended();
            }
        }
    }

    /// Waits for replies, and handles up to [`ANSWERS_PER_TURN`].
    fn drain(&mut self) {
        let may_begin = self.report.stop.is_none() && !self.is_read && self.lines.is_empty();
        let mut wait = if may_begin { WAIT_FOR_MORE } else { WAIT };
        for _ in 0..ANSWERS_PER_TURN {
            let has_reply = self.strings.poll(std::mem::take(&mut wait));
            self.note_ended();
            if !has_reply {
                break;
            }
        }
    }

    fn note_ended(&mut self) {
        if self.strings.ended.iter().any(|(_, _, outcome)| matches!(outcome, Outcome::Written { .. })) {
            self.note_silence();
            self.last = Some(now());
        }
        while let Some(((number, span), Flight { record, .. }, outcome)) = self.strings.ended.pop_front() {
            if !matches!(outcome, Outcome::Failed(_) | Outcome::Unknown(..) | Outcome::NotSent) {
                self.report.input_bytes += span;
            }
            self.note_outcome(&record, number, None, outcome);
        }
    }

    /// Accounts for the record on line `number`, together with the `earlier` lines of its collection.
    fn note_outcome(&mut self, record: &Record, number: u64, earlier: Option<Drafted>, outcome: Outcome) {
        let mut all = earlier.unwrap_or(Drafted { first_line: number, lines: 0, bytes: 0 });
        all.lines += 1;
        all.bytes += record.bytes() as u64;
        let not_loaded = |problem: String| format!("{} is not loaded: {problem}", quoted_key(&record.key));
        match outcome {
            Outcome::Drafted => drop(self.collections.open.insert(record.key.clone(), all)),
            Outcome::Written { .. } => {
                self.report.lines += all.lines;
                self.report.keys += record.key_count();
                self.report.bytes += all.bytes;
                self.report.expiring += record.ttl_ms.map_or(0, |_| record.key_count());
            }
            Outcome::Kept | Outcome::Skipped => {}
            Outcome::Invalid(problem) => self.refuse(number, 0, &not_loaded(problem), false),
            Outcome::Oversized(error) if record.part.is_none() => {
                self.refuse(number, 0, &error.to_string(), true)
            }
            Outcome::Oversized(error) => self.refuse(number, 0, &not_loaded(error.to_string()), true),
            Outcome::NotSent => self.note_first_missing(all.first_line),
            Outcome::Failed(error) => {
                self.report.missing += all.lines;
                self.note_first_missing(all.first_line);
                self.stop(number, error);
            }
            Outcome::Unknown(ticket, error) => {
                self.report.note_unknown(number, ticket.as_ref());
                self.note_first_missing(all.first_line);
                self.stop(number, error);
            }
        }
    }

    /// Records a line that can never be loaded. The load continues.
    fn refuse(&mut self, number: u64, span: u64, problem: &str, by_cluster: bool) {
        self.report.input_bytes += span;
        self.report.note_bad(number, problem, by_cluster);
        self.watcher.bad(number, problem);
    }

    fn stop(&mut self, number: u64, error: Error) {
        self.note_silence();
        self.report.stop.get_or_insert(Stop { number, error });
    }

    fn note_first_missing(&mut self, number: u64) {
        let first = self.report.first_missing.unwrap_or(number);
        self.report.first_missing = Some(first.min(number));
    }

    fn note_silence(&mut self) {
        let silence = self.last.map_or(Duration::ZERO, |last| now() - last);
        self.report.longest_silence = self.report.longest_silence.max(silence);
    }

    fn silence(&self) -> Duration {
        self.last.filter(|_| !self.strings.is_idle()).map_or(Duration::ZERO, |last| now() - last)
    }
}
