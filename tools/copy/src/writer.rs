//! Writes keys of any type. Each key appears atomically, even a collection that arrives in many records.
//!
//! The test for an existing key and the write are one transaction, so no other write can fall between them. A write is
//! sent again only when it is known not to have been applied: a repetition could undo another client's later write.

pub(crate) mod claims;
pub(crate) mod draft;

use std::collections::{HashMap, HashSet, VecDeque};

use bytes::Bytes;
use haystack_client::core::data::{Answer, Request};
use haystack_client::{AdminTarget, Connection, Error, OpId, Refusal, Ticket, Version};
use haystack_elements::Roster;
use haystack_status::Levels;
use haystack_wire::layout::part::Part;
use haystack_wire::level::Feature;
use haystack_wire::message::data::{
    Action, Condition, Expiry, OpResult, Response, Test, Transaction, Verdict, Wanted,
};
use haystack_wire::message::rows::{Base, Type};
use haystack_wire::message::turn::TurnRequest;

use crate::collections::{ask, random};
use crate::fate::{Fate, Settled, is_backpressure, is_lost, is_oversized};
use crate::lines::Record;
use draft::Draft;

/// The maximum number of writes in flight. Other clients' requests queue behind these writes.
const FLIGHTS_MAX: usize = 256;
/// No write is added once the records in flight have this size.
const FLIGHT_BYTES_MAX: usize = 2 << 20;
/// The maximum number of attempts per write. Reaching it requires a separate fault or timeout for every attempt.
const ATTEMPTS_MAX: u32 = 4;
/// The most collections that may lack their last record at one time.
const OPEN_MAX: usize = 4096;

/// How keys are written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Mode {
    /// Existing keys are left alone.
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
    /// The key exists, and was left alone.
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
    Unknown(Error),
    /// The record was not sent, because of another record's failure.
    NotSent,
}

pub(crate) struct Writer {
    pub(super) mode: Mode,
    /// Whether to check that no member appears in two records of a sorted set. That needs the right to read.
    checks_members: bool,
    /// The collections that lack their last record. `None` if their remaining records are skipped.
    open: HashMap<Bytes, Option<Draft>>,
    /// The keys of abandoned drafts, which are still to be deleted.
    abandoned: Vec<Bytes>,
    /// Whether the cluster can hold consumer groups, once a record has had some.
    allows_groups: Option<Result<(), Error>>,
}

impl Writer {
    /// A writer for the records of a backup, which are known to be consistent with each other.
    pub(crate) fn for_backup(mode: Mode) -> Self {
        Self { mode, checks_members: false, open: HashMap::new(), abandoned: Vec::new(), allows_groups: None }
    }

    /// A writer for records from any source.
    pub(crate) fn new(mode: Mode) -> Self {
        Self { checks_members: true, ..Self::for_backup(mode) }
    }

    /// Writes records, in order for each key, and returns their outcomes. `ttl_ms` gives a record's time to live at the
    /// moment of sending. The connection must have no other transaction in flight.
    pub(crate) fn write(
        &mut self,
        connection: &mut Connection,
        records: &[Record],
        ttl_ms: &dyn Fn(&Record) -> Option<u64>,
    ) -> Vec<Outcome> {
        if self.allows_groups.is_none()
            && records.iter().flat_map(|it| &it.part).any(|part| part.has_groups())
        {
            // An earlier release would store the rows, and lose them later.
            self.allows_groups = Some(connection.status_of(AdminTarget::Any).and_then(|status| {
                (Levels::current(&status).has(Feature::ConsumerGroups))
                    .then_some(())
                    .ok_or(Error::Refused(Refusal::Malformed))
            }));
        }
        let batch = Batch {
            writer: self,
            connection,
            records,
            ttl_ms,
            outcomes: vec![Outcome::NotSent; records.len()],
            flights: HashMap::new(),
            keys: HashSet::new(),
            bytes: 0,
            is_stopped: false,
        };
        let outcomes = batch.run();
        self.delete_abandoned(connection);
        outcomes
    }

    /// Deletes the drafts of the collections whose last record has not arrived.
    pub(crate) fn discard_drafts(&mut self, connection: &mut Connection) {
        self.abandoned.extend(self.open.drain().filter_map(|(_, draft)| Some(draft?.key)));
        self.delete_abandoned(connection);
    }

    fn delete_abandoned(&mut self, connection: &mut Connection) {
        for key in self.abandoned.drain(..) {
            // After a failure, the remaining drafts are left to expire.
            if ask(connection, Request::Transaction(Transaction::single(key, Action::Delete))).is_err() {
                break;
            }
        }
    }

    /// Divides a collection's record into the writes of `flight`. The error is the outcome of a record that needs none.
    fn plan(&mut self, key: &Bytes, part: &Part, flight: &mut Flight) -> Result<(), Outcome> {
        flight.parts = part.clone().split().into();
        match self.open.remove(key) {
            earlier if part.offset == 0 => self.abandoned.extend(earlier.flatten().map(|draft| draft.key)),
            Some(draft) => flight.draft = Some(draft.ok_or(Outcome::Skipped)?),
            None => return Err(invalid("the key's first record, with offset 0, is missing or invalid")),
        }
        if let Some(Err(error)) = self.allows_groups.as_ref().filter(|_| part.has_groups()) {
            return Err(Outcome::Failed(error.clone()));
        }
        if part.is_whole() && flight.parts.len() == 1 {
            return Roster::default().accept(part).map_err(Outcome::Invalid);
        }
        if self.open.len() >= OPEN_MAX {
            return Err(invalid(
                "too many collections are incomplete: keep the records of each key together",
            ));
        }
        let draft = match flight.draft.take() {
            Some(draft) => draft,
            None if self.mode == Mode::InPlace => Draft::new(key.to_vec().into(), part.kind),
            None => Draft::new(draft::temporary_key(key, random().map_err(Outcome::Failed)?), part.kind),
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

/// A record that is being written.
#[derive(Default)]
struct Flight {
    /// The record's position in its batch.
    position: usize,
    /// The parts that remain to be written, one transaction each. Empty for a string.
    parts: VecDeque<Part>,
    draft: Option<Draft>,
    /// Whether the draft's members must be checked before the last part.
    needs_check: bool,
    attempts: u32,
    /// Set while an unknown outcome is being resolved.
    ticket: Option<Ticket>,
}

impl Flight {
    /// The draft, if the current request checks its members.
    fn checked_draft(&self) -> Option<&Draft> {
        self.draft.as_ref().filter(|_| self.needs_check && self.parts.len() == 1)
    }
}

/// The state of one call of [`Writer::write`].
struct Batch<'a> {
    writer: &'a mut Writer,
    connection: &'a mut Connection,
    records: &'a [Record],
    ttl_ms: &'a dyn Fn(&Record) -> Option<u64>,
    outcomes: Vec<Outcome>,
    flights: HashMap<OpId, Flight>,
    /// The keys in flight.
    keys: HashSet<&'a Bytes>,
    /// The size of the records in flight.
    bytes: usize,
    is_stopped: bool,
}

impl Batch<'_> {
    fn run(mut self) -> Vec<Outcome> {
        for (position, record) in self.records.iter().enumerate() {
            while self.flights.len() >= FLIGHTS_MAX
                || self.bytes >= FLIGHT_BYTES_MAX
                || self.keys.contains(&record.key)
            {
                self.await_answer();
            }
            if self.is_stopped {
                break;
            }
            self.keys.insert(&record.key);
            self.bytes += record.bytes();
            let mut flight = Flight { position, ..Flight::default() };
            match record.part.as_ref().map_or(Ok(()), |part| self.writer.plan(&record.key, part, &mut flight))
            {
                Ok(()) => self.send(flight),
                Err(outcome) => self.end(flight, outcome),
            }
        }
        while !self.flights.is_empty() {
            self.await_answer();
        }
        self.outcomes
    }

    fn request(&self, flight: &Flight) -> Request {
        if let Some(ticket) = &flight.ticket {
            return Request::Resolve(ticket.clone());
        }
        if let Some(draft) = flight.checked_draft() {
            let keys = vec![Wanted { key: draft.key.clone(), needs_value: false }];
            return Request::Turn(TurnRequest::Fetch { is_peek: false, keys, selections: Vec::new() });
        }
        let record @ Record { key, value, .. } = &self.records[flight.position];
        let expiry = Expiry::of((self.ttl_ms)(record), record.date);
        let mut transaction = match (flight.parts.front(), &flight.draft) {
            (None, _) => Transaction::single(key.clone(), Action::Put { value: value.clone(), expiry }),
            (Some(part), None) => Transaction::single(key.clone(), draft::edit(part, Base::Empty, expiry)),
            (Some(part), Some(draft)) => draft.transaction(key, part, expiry),
        };
        if self.writer.mode == Mode::Keep {
            transaction.conditions.push(Condition { key: key.clone(), test: Test::Absent });
        }
        Request::Transaction(transaction)
    }

    fn send(&mut self, flight: Flight) {
        match self.connection.submit_data(self.request(&flight)) {
            Ok(id) => drop(self.flights.insert(id, flight)),
            Err(error) => self.handle(flight, Err(error)),
        }
    }

    fn await_answer(&mut self) {
        match self.connection.data_completion(self.connection.timeout()) {
            Ok(Some(done)) if let Some(flight) = self.flights.remove(&done.op) => {
                self.handle(flight, done.outcome)
            }
            Ok(_) => {}
            Err(error) => {
                let flights = std::mem::take(&mut self.flights).into_values();
                flights.for_each(|flight| self.end(flight, Outcome::Unknown(error.clone())));
            }
        }
    }

    fn handle(&mut self, mut flight: Flight, answer: Result<Answer, Error>) {
        if flight.checked_draft().is_some() {
            return match answer {
                // A member with two scores has one row by name, but two rows by score.
                Ok(Answer::Response(Response::Fetched { excerpts, .. }))
                    if excerpts.iter().any(|excerpt| excerpt.head.names != excerpt.head.order) =>
                {
                    self.end(flight, invalid("a member of the sorted set appears with two scores"));
                }
                Ok(_) => self.send(Flight { needs_check: false, ..flight }),
                Err(error) => self.end(flight, Outcome::Failed(error)),
            };
        }
        let is_last = flight.parts.front().is_none_or(|part| part.is_last);
        let outcome = match step(answer, flight.ticket.take()) {
            Step::Applied { existed, .. } if is_last => Outcome::Written { existed },
            Step::Applied { at, .. } => {
                flight.parts.pop_front();
                flight.draft.iter_mut().for_each(|draft| draft.version = Some(at));
                if !flight.parts.is_empty() {
                    return self.send(Flight { attempts: 0, ..flight });
                }
                Outcome::Drafted
            }
            Step::Declined { draft } if draft == flight.draft.as_ref().and_then(|it| it.version) => {
                Outcome::Kept
            }
            Step::Declined { .. } => {
                invalid("the key's earlier records were deleted, or expired after 10 minutes")
            }
            Step::Resolve(ticket) => return self.send(Flight { ticket: Some(ticket), ..flight }),
            Step::Retry(_) if flight.attempts + 1 < ATTEMPTS_MAX && !self.is_stopped => {
                return self.send(Flight { attempts: flight.attempts + 1, ..flight });
            }
            Step::Oversized(error) => Outcome::Oversized(error),
            Step::Unknown(error) if is_last => Outcome::Unknown(error),
            Step::Retry(error) | Step::Failed(error) | Step::Unknown(error) => Outcome::Failed(error),
        };
        self.end(flight, outcome);
    }

    fn end(&mut self, Flight { position, mut draft, .. }: Flight, outcome: Outcome) {
        let record = &self.records[position];
        self.keys.remove(&record.key);
        self.bytes -= record.bytes();
        self.is_stopped |= matches!(outcome, Outcome::Failed(_) | Outcome::Unknown(_));
        match outcome {
            Outcome::Drafted => {}
            Outcome::Written { .. } | Outcome::Kept => draft = None,
            _ => self.writer.abandoned.extend(draft.take().map(|draft| draft.key)),
        }
        if !record.is_last() && (draft.is_some() || self.writer.open.len() < OPEN_MAX) {
            // Copy the key, so that it does not keep the record's buffer in memory.
            self.writer.open.insert(record.key.to_vec().into(), draft);
        }
        self.outcomes[position] = outcome;
    }
}

/// The meaning of the cluster's answer to one transaction.
#[derive(Debug, PartialEq, Eq)]
enum Step {
    Applied {
        at: Version,
        existed: bool,
    },
    /// A condition failed. Holds the version of the draft that was therefore deleted.
    Declined {
        draft: Option<Version>,
    },
    Resolve(Ticket),
    Retry(Error),
    Oversized(Error),
    Failed(Error),
    Unknown(Error),
}

/// Interprets the answer to a write, or to the resolution of `ticket`.
fn step(outcome: Result<Answer, Error>, ticket: Option<Ticket>) -> Step {
    let previous = |results: &[OpResult]| match results {
        [OpResult::Done { previous }, ..] => *previous,
        _ => None,
    };
    match Fate::of(outcome.map(Settled::from), ticket.clone()) {
        Fate::Applied(Answer::Executed { at, verdict: Verdict::Then(results) }) => {
            Step::Applied { at, existed: previous(&results).is_some() }
        }
        Fate::Applied(Answer::Executed { verdict: Verdict::Otherwise(results), .. }) => {
            Step::Declined { draft: previous(&results) }
        }
        Fate::Applied(other) => {
            Step::Unknown(ticket.map_or_else(|| Error::Protocol(format!("{other:?}")), Error::Unknown))
        }
        Fate::Unresolved(ticket) => Step::Resolve(ticket),
        Fate::Unapplied(_, error) if is_lost(&error) || is_backpressure(&error) => Step::Retry(error),
        Fate::Unapplied(_, error) if is_oversized(&error) => Step::Oversized(error),
        Fate::Unapplied(_, error) => Step::Failed(error),
        Fate::Expired(_, error) => Step::Unknown(error),
        Fate::Unknown(ticket, error) => Step::Unknown(ticket.map_or(error, Error::Unknown)),
    }
}

#[cfg(test)]
mod tests {
    use haystack_wire::ids::{ClusterId, GroupId, LogIndex, SessionId};
    use haystack_wire::message::data::UNCOMMITTED;

    use super::*;

    #[test]
    fn a_write_is_repeated_only_if_it_was_certainly_not_applied() {
        let session = SessionId { group: GroupId(1), index: LogIndex(1) };
        let ticket = || Ticket { cluster: ClusterId([0; 16]), session, seq: 1, key: "k".into() };
        let expired = |maybe_applied| Error::SessionExpired { ticket: ticket(), maybe_applied };
        assert_eq!(step(Err(Error::Unknown(ticket())), None), Step::Resolve(ticket()));
        assert_eq!(step(Err(expired(false)), None), Step::Retry(expired(false)));
        assert_eq!(step(Err(expired(true)), None), Step::Unknown(expired(true)));

        let resolved = |outcome| step(outcome, Some(ticket()));
        let executed = |verdict| resolved(Ok(Answer::Executed { at: UNCOMMITTED, verdict }));
        assert_eq!(
            executed(Verdict::Then(vec![OpResult::Done { previous: None }])),
            Step::Applied { at: UNCOMMITTED, existed: false }
        );
        assert_eq!(executed(Verdict::Otherwise(Vec::new())), Step::Declined { draft: None });
        assert_eq!(resolved(Ok(Answer::NeverApplies)), Step::Retry(Error::NeverApplied));
        for outcome in [Ok(Answer::Expired), Err(Error::Refused(Refusal::Overloaded)), Err(expired(false))] {
            assert_eq!(resolved(outcome), Step::Unknown(Error::Unknown(ticket())));
        }
    }
}
