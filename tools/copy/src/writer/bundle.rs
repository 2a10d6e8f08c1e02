//! Short records of one partition that share a transaction, which costs the cluster half as much as one for each.
//!
//! The records have different keys, so their order does not matter. They share the transaction's outcome, unless that had
//! no effect for a reason that may concern only one of them. Each record is then written by itself.

use haystack_client::core::data::{Form, Request};
use haystack_client::{Answer, Error, Ticket};
use haystack_wire::message::data::{Transaction, Verdict};

use super::flight::{Flight, Step, settled};
use crate::fate::Fate;

/// A bundle takes no further record once it has this many, or this much memory, which also limits the rows. Other
/// clients' requests queue behind it.
const RECORDS_MAX: usize = 1000;
const BYTES_MAX: usize = 256 << 10;

/// What follows a reply.
pub(super) enum Next<'a, T> {
    /// The bundle's outcome is unknown, and its next request resolves it.
    Settle(Bundle<'a, T>),
    /// Nothing was written.
    Separate(Vec<(T, Flight<'a>)>),
    /// The records have handled the reply as their own.
    Steps(Vec<(T, Flight<'a>, Step)>),
}

pub(super) struct Bundle<'a, T> {
    pub(super) flights: Vec<(T, Flight<'a>)>,
    bytes: usize,
    /// Set while an unknown outcome is being resolved.
    resolving: Option<Ticket>,
}

impl<'a, T> Bundle<'a, T> {
    pub(super) const fn new() -> Self {
        Self { flights: Vec::new(), bytes: 0, resolving: None }
    }

    pub(super) const fn is_full(&self) -> bool {
        self.flights.len() >= RECORDS_MAX || self.bytes >= BYTES_MAX
    }

    /// Adds a record that [may share](Flight::may_share) a transaction.
    pub(super) fn push(&mut self, tag: T, flight: Flight<'a>) {
        self.bytes += flight.record.memory();
        self.flights.push((tag, flight));
    }

    pub(super) fn request(&self) -> Request {
        if let Some(ticket) = self.resolving.clone() {
            return Request::Resolve(ticket, Form::Transaction);
        }
        let mut all = Transaction::default();
        for (_, flight) in &self.flights {
            let Transaction { conditions, then, .. } = flight.transaction();
            all.conditions.extend(conditions);
            all.then.extend(then);
        }
        all.into()
    }

    /// Handles the reply to the latest request. `written` is the number of records that the pipeline has written.
    pub(super) fn step(mut self, reply: Result<Answer, Error>, written: u64) -> Next<'a, T> {
        match Fate::of(reply.clone().map(settled), self.resolving.clone()) {
            Fate::Unresolved(ticket) => {
                self.resolving = Some(ticket);
                Next::Settle(self)
            }
            Fate::Applied(Answer::Executed { at, verdict: Verdict::Then(results) }) => {
                // Each record has one operation.
                let mut results = results.into_iter();
                self.share(written, || {
                    Ok(Answer::Executed { at, verdict: Verdict::Then(Vec::from_iter(results.next())) })
                })
            }
            // Each record would wait as long again.
            Fate::Unapplied(_, Error::Unreachable(_)) => self.share(written, || reply.clone()),
            Fate::Applied(Answer::Executed { .. }) | Fate::Unapplied(..) => Next::Separate(self.flights),
            Fate::Applied(_) | Fate::Expired(..) | Fate::Unknown(..) => self.share(written, || reply.clone()),
        }
    }

    fn share(self, written: u64, mut reply: impl FnMut() -> Result<Answer, Error>) -> Next<'a, T> {
        let steps = self.flights.into_iter().map(|(tag, mut flight)| {
            flight.resolving.clone_from(&self.resolving);
            let step = flight.step(reply(), written);
            (tag, flight, step)
        });
        Next::Steps(steps.collect())
    }
}
