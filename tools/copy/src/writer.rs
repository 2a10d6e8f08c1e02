//! Writes keys of any type. Each key appears atomically, even a collection that arrives in many records.
//!
//! Every record is a [`Flight`] in a [`Pipeline`]. The [`Writer`] adds what spans several records: drafts and
//! unacknowledged deliveries.

mod bundle;
pub(crate) mod draft;
pub(crate) mod flight;
pub(crate) mod pipeline;
pub(crate) mod unacked;

use std::borrow::Cow;
use std::collections::HashMap;
use std::time::Duration;

use bytes::Bytes;
use haystack_client::{Error, Ticket};
use haystack_elements::Roster;
use haystack_wire::layout::part::Part;
use haystack_wire::message::data::Test;
use haystack_wire::message::rows::Type;

use crate::collections::random;
use crate::lines::Record;
use draft::Draft;
use flight::{Flight, Stage};
use pipeline::{Pipe, Pipeline, Window};
use unacked::Unacked;

/// The limits for transactions. Other clients' requests queue behind them.
const WINDOW: Window = Window { records: 2048, bytes: 2 << 20 };
/// The length of one wait for a reply. The client enforces each request's timeout.
const WAIT: Duration = Duration::from_secs(10);
/// The most collections that may lack their last record at one time.
const OPEN_MAX: usize = 4096;

/// Gives what remains of a record's time to live, or of a field's, at the moment of sending.
type Ttl<'a> = &'a dyn Fn(u64) -> u64;

/// How keys are written.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Mode {
    /// Existing keys are left alone.
    #[default]
    Keep,
    /// Existing keys are replaced.
    Overwrite,
    /// Like `Overwrite`, but without temporary keys, because the cluster serves no other client.
    InPlace,
}

/// What became of a record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// The key is complete.
    Written { existed: bool },
    /// The part is stored, and becomes visible with the collection's last part.
    Drafted,
    /// The key exists or has failed its condition, and was left alone.
    Kept,
    /// The record was ignored, because an earlier record of its collection was not stored.
    Skipped,
    /// The record does not fit the earlier records of its collection.
    Invalid(String),
    /// The record exceeds a limit of the cluster.
    Oversized(Error),
    /// The key was not written, for a reason that is not specific to it. No write begins after this.
    Failed(Error),
    /// The key may have been written. No write begins after this.
    Unknown(Option<Ticket>, Error),
    /// The record was not sent, because of another record's failure.
    NotSent,
}

#[derive(Default)]
pub(crate) struct Writer {
    mode: Mode,
    /// Without this, deliveries are written like any other list.
    pub(crate) unacked: Option<Unacked>,
    /// The tests that keys must pass to be written. A key that fails its test is kept.
    pub(crate) conditions: HashMap<Bytes, Test>,
    /// Whether to check that no member appears in two records of a sorted set. That needs the right to read.
    checks_members: bool,
    /// The collections that lack their last record. `None` if their remaining records are skipped.
    open: HashMap<Bytes, Option<Box<Draft>>>,
    /// The keys of abandoned drafts, which are still to be deleted.
    abandoned: Vec<Bytes>,
}

impl Writer {
    /// A writer for the records of a backup, which are known to be consistent with each other.
    pub(crate) fn for_backup(mode: Mode) -> Self {
        Self { mode, ..Self::default() }
    }

    /// A writer for records from any source.
    pub(crate) fn new(mode: Mode) -> Self {
        Self { checks_members: true, ..Self::for_backup(mode) }
    }

    /// Writes records, in order for each key, and returns their outcomes. The pipe must have nothing else in flight.
    pub(crate) fn write(&mut self, pipe: &mut impl Pipe, records: &[Record], ttl: Ttl<'_>) -> Vec<Outcome> {
        let Some(mut unacked) = self.unacked.take() else { return self.write_batch(pipe, records, ttl) };
        let outcomes = unacked.write(self, pipe, records, ttl);
        self.unacked = Some(unacked);
        outcomes
    }

    fn write_batch(&mut self, pipe: &mut impl Pipe, records: &[Record], ttl: Ttl<'_>) -> Vec<Outcome> {
        let mut outcomes = vec![Outcome::NotSent; records.len()];
        let mut pipeline = Pipeline::new(pipe, WINDOW);
        pipeline.uses_bundles = true;
        let mut waiting = records.iter().enumerate().peekable();
        loop {
            let has_room = !pipeline.is_stopped && !pipeline.is_full();
            // A record ends before the next one starts, which may need its draft.
            if let Some((position, flight, outcome)) = pipeline.ended.pop_front() {
                self.end(flight, &outcome);
                outcomes[position] = outcome;
            } else if let Some((position, record)) = waiting.next_if(|it| has_room && !pipeline.delays(it.1))
            {
                let mut flight = Flight::new(Cow::Borrowed(record), Stage::Transaction(self.mode, ttl));
                flight.condition = self.conditions.get(&record.key).cloned();
                let outcome = self.plan(record, &mut flight).err().map(|outcome| *outcome);
                pipeline.start(position, flight, outcome);
            } else if pipeline.is_idle() {
                break;
            } else {
                pipeline.poll(WAIT);
            }
        }
        self.delete_abandoned(pipeline.pipe);
        outcomes
    }

    /// Keeps the draft of a record that has ended for the next record, or abandons it.
    fn end(&mut self, Flight { record, mut draft, .. }: Flight<'_>, outcome: &Outcome) {
        match outcome {
            Outcome::Drafted => {}
            Outcome::Written { .. } | Outcome::Kept => draft = None,
            _ => self.abandoned.extend(draft.take().map(|draft| draft.key)),
        }
        if !record.is_last() && (draft.is_some() || self.open.len() < OPEN_MAX) {
            // Copy the key, so that it does not keep the record's buffer in memory.
            self.open.insert(record.key.to_vec().into(), draft);
        }
    }

    /// Deletes the drafts of the collections whose last record has not arrived.
    pub(crate) fn discard_drafts(&mut self, pipe: &mut impl Pipe) {
        self.abandoned.extend(self.open.drain().filter_map(|(_, draft)| Some(draft?.key)));
        self.delete_abandoned(pipe);
    }

    fn delete_abandoned(&mut self, pipe: &mut impl Pipe) {
        if !self.abandoned.is_empty() {
            // After a failure, the remaining drafts are left to expire.
            drop(unacked::delete(pipe.connection(), self.abandoned.drain(..)));
        }
    }

    /// Divides a collection's record into the writes of `flight`. The error is the outcome of a record that needs none.
    fn plan(&mut self, record: &Record, flight: &mut Flight<'_>) -> Result<(), Box<Outcome>> {
        let (key, Some(part)) = (&record.key, record.part.as_deref()) else { return Ok(()) };
        flight.parts = part.clone().split().into();
        match self.open.remove(key) {
            earlier if part.offset == 0 => self.abandoned.extend(earlier.flatten().map(|draft| draft.key)),
            Some(draft) => flight.draft = Some(draft.ok_or(Outcome::Skipped)?),
            None => {
                return Err(invalid("the key's first record, with offset 0, is missing or invalid").into());
            }
        }
        if part.is_whole() && flight.parts.len() == 1 {
            return Ok(Roster::default().accept(part).map_err(Outcome::Invalid)?);
        }
        if self.open.len() >= OPEN_MAX {
            return Err(invalid(
                "too many collections are incomplete: keep the records of each key together",
            )
            .into());
        }
        let draft = match flight.draft.take() {
            Some(draft) => draft,
            None if self.mode == Mode::InPlace => Draft::new(key.to_vec().into(), part.kind).into(),
            None => Draft::new(draft::draft_key(key, random().map_err(Outcome::Failed)?), part.kind).into(),
        };
        flight.draft.insert(draft).accept(part).map_err(Outcome::Invalid)?;
        if self.checks_members && part.kind == Type::SortedSet && part.is_last && part.offset > 0 {
            // All members go into the draft first. After the check, an empty last part moves them.
            flight.parts.iter_mut().for_each(|part| part.is_last = false);
            flight.parts.push_back(Part { rows: Vec::new(), ..part.clone() });
            flight.needs_check = true;
        }
        Ok(())
    }
}

fn invalid(problem: &str) -> Outcome {
    Outcome::Invalid(problem.to_owned())
}
