//! Writes records into a cluster that serves other clients.
//!
//! Each record is one transaction, so no other write can fall between the test for an existing key and the put. A write is
//! sent again only when it is known not to have been applied: a repetition could undo another client's later write or delete.

use std::collections::{HashMap, VecDeque};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use haystack_client::core::data::{Answer, Request};
use haystack_client::{Connection, Error, OpId, Refusal, Ticket, Usage, Wait};
use haystack_wire::message::data::{Action, Condition, Expiry, OpResult, Test, Transaction, Verdict};

use super::super::meter::Meter;
use super::selection::{Expiries, Selection};
use crate::lines::Record;

/// The maximum number of writes in flight. It is far lower than for a full restore, because other clients' requests
/// queue behind these writes.
const FLIGHTS_MAX: usize = 256;
/// No write is added once the keys and values in flight have this size.
const FLIGHT_BYTES_MAX: usize = 4 << 20;
/// The maximum number of attempts per record. Reaching it requires a separate fault or timeout for every attempt.
const ATTEMPTS_MAX: u32 = 4;
/// Longest wait between two checks for a signal.
const WAIT: Duration = Duration::from_millis(100);

/// Counts the records by outcome.
#[derive(Debug, Default)]
pub(super) struct Tally {
    /// Records written, whether or not the key existed.
    pub(super) restored: u64,
    /// Written records that replaced an existing key.
    pub(super) overwritten: u64,
    /// Existing keys that were left alone.
    pub(super) kept: u64,
    /// Records that may or may not have been written.
    pub(super) unknown: u64,
    pub(super) expiries: Expiries,
    /// The first record that exceeds a limit. The others are still written.
    pub(super) oversized: Option<(Bytes, Error)>,
    /// The first failure that is not specific to a record. No write begins after it.
    pub(super) stop: Option<Error>,
}

struct Flight {
    record: Record,
    attempts: u32,
    /// Set while an unknown outcome is being resolved.
    ticket: Option<Ticket>,
}

impl Flight {
    const fn bytes(&self) -> usize {
        self.record.key.len() + self.record.value.len()
    }
}

/// The outcome or next action for a record, derived from the cluster's answer.
#[derive(Debug, PartialEq, Eq)]
enum Step {
    Written { existed: bool },
    Kept,
    Resolve(Ticket),
    Retry(Error),
    Oversized(Error),
    Failed(Error),
    Unknown(Error),
}

/// Interprets the answer to a write, or to the resolution of `ticket`.
fn step(outcome: Result<Answer, Error>, ticket: Option<Ticket>) -> Step {
    match (outcome, ticket) {
        (Ok(Answer::Executed { verdict: Verdict::Then(results), .. }), _) => {
            Step::Written { existed: matches!(results[..], [OpResult::Done { previous: Some(_) }]) }
        }
        (Ok(Answer::Executed { verdict: Verdict::Otherwise(_), .. }), _) => Step::Kept,
        (Ok(Answer::NeverApplies), _) => Step::Retry(Error::NeverApplied),
        // If the `Resolve` request fails, the write's outcome remains unknown.
        (_, Some(ticket)) => Step::Unknown(Error::Unknown(ticket)),
        (Ok(other), None) => Step::Unknown(Error::Protocol(format!("{other:?}"))),
        (Err(error), None) => match error {
            Error::Unknown(ticket) => Step::Resolve(ticket),
            _ if !error.is_definite() => Step::Unknown(error),
            Error::NeverApplied
            | Error::SessionExpired { .. }
            | Error::Refused(Refusal::Overloaded)
            | Error::Unreachable(Wait::Window(_) | Wait::Link) => Step::Retry(error),
            Error::Refused(Refusal::TooLarge { .. })
            | Error::Usage(Usage::KeyTooLong { .. } | Usage::ValueTooLong { .. }) => Step::Oversized(error),
            _ => Step::Failed(error),
        },
    }
}

pub(super) struct Merge<'a> {
    connection: Connection,
    selection: &'a Selection<'a>,
    overwrites: bool,
    waiting: VecDeque<Flight>,
    flights: HashMap<OpId, Flight>,
    flight_bytes: usize,
    meter: Meter,
    tally: Tally,
}

impl<'a> Merge<'a> {
    pub(super) fn new(connection: Connection, selection: &'a Selection<'a>, overwrites: bool) -> Self {
        Self {
            connection,
            selection,
            overwrites,
            waiting: VecDeque::new(),
            flights: HashMap::new(),
            flight_bytes: 0,
            meter: Meter::new(),
            tally: Tally::default(),
        }
    }

    /// Writes records, and awaits every write that was begun. Returns whether to continue.
    pub(super) fn write(&mut self, records: Vec<Record>, interrupted: &AtomicBool) -> bool {
        let mut fresh = records.into_iter().map(|record| Flight { record, attempts: 0, ticket: None });
        let continues = |tally: &Tally| tally.stop.is_none() && !interrupted.load(Ordering::Relaxed);
        loop {
            while continues(&self.tally)
                && self.flights.len() < FLIGHTS_MAX
                && self.flight_bytes < FLIGHT_BYTES_MAX
                && let Some(flight) = self.waiting.pop_front().or_else(|| fresh.next())
            {
                self.begin(flight);
            }
            if self.flights.is_empty() {
                return continues(&self.tally);
            }
            self.await_answer();
            let Tally { restored, kept, .. } = self.tally;
            self.meter.show(|| format!("restored {restored} keys and kept {kept} so far"));
        }
    }

    pub(super) fn finish(self) -> Tally {
        self.tally
    }

    fn begin(&mut self, flight: Flight) {
        let record @ Record { key, value, .. } = &flight.record;
        if self.selection.drops(record) {
            self.tally.expiries.expired += 1;
            return;
        }
        let expiry = self.selection.ttl_ms(record).map_or(Expiry::Never, Expiry::After);
        let mut transaction = Transaction::single(key.clone(), Action::Put { value: value.clone(), expiry });
        if !self.overwrites {
            transaction.conditions.push(Condition { key: key.clone(), test: Test::Absent });
        }
        self.submit(Flight { attempts: flight.attempts + 1, ..flight }, Request::Transaction(transaction));
    }

    fn submit(&mut self, flight: Flight, request: Request) {
        match self.connection.submit_data(request) {
            Ok(id) => {
                self.flight_bytes += flight.bytes();
                self.flights.insert(id, flight);
            }
            Err(error) => self.handle_outcome(flight, Err(error)),
        }
    }

    fn await_answer(&mut self) {
        match self.connection.data_completion(WAIT) {
            Ok(None) => {}
            Ok(Some(done)) => {
                let Some(flight) = self.flights.remove(&done.op) else { return };
                self.flight_bytes -= flight.bytes();
                self.handle_outcome(flight, done.outcome);
            }
            Err(error) => {
                self.tally.unknown += std::mem::take(&mut self.flights).len() as u64;
                self.tally.stop.get_or_insert(error);
            }
        }
    }

    fn handle_outcome(&mut self, mut flight: Flight, outcome: Result<Answer, Error>) {
        let tally = &mut self.tally;
        match step(outcome, flight.ticket.take()) {
            Step::Written { existed } => {
                let is_revived = !self.selection.drops_expired && self.selection.has_expired(&flight.record);
                tally.restored += 1;
                tally.overwritten += u64::from(existed);
                tally.expiries.expiring += u64::from(flight.record.ttl_ms.is_some());
                tally.expiries.expired += u64::from(is_revived);
            }
            Step::Kept => tally.kept += 1,
            Step::Resolve(ticket) => {
                self.submit(Flight { ticket: Some(ticket.clone()), ..flight }, Request::Resolve(ticket));
            }
            Step::Retry(_) if flight.attempts < ATTEMPTS_MAX => self.waiting.push_back(flight),
            Step::Oversized(error) => {
                tally.oversized.get_or_insert((flight.record.key, error));
            }
            Step::Retry(error) | Step::Failed(error) => {
                tally.stop.get_or_insert(error);
            }
            Step::Unknown(error) => {
                tally.unknown += 1;
                tally.stop.get_or_insert(error);
            }
        }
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
            Step::Written { existed: false }
        );
        assert_eq!(executed(Verdict::Otherwise(Vec::new())), Step::Kept);
        assert_eq!(resolved(Ok(Answer::NeverApplies)), Step::Retry(Error::NeverApplied));
        for outcome in [Ok(Answer::Expired), Err(Error::Refused(Refusal::Overloaded)), Err(expired(false))] {
            assert_eq!(resolved(outcome), Step::Unknown(Error::Unknown(ticket())));
        }
    }
}
