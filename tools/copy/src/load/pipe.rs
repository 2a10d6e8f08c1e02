//! The load engine's connection. Strings with a time to live are sent as transactions, and other strings as plain writes.

use std::time::Duration;

use haystack_client::core::data::{self, Request};
use haystack_client::{Answer, Connection, Effect, Error, OpId, Operation, Versioned};
use haystack_wire::message::data::{Expiry, OpResult, Transaction, Verdict};

use super::engine::{End, Pipe};
use crate::lines::Record;
use crate::writer::claims::Claims;
use crate::writer::{Outcome, Writer};

/// How long to wait for plain completions before checking for transaction completions, and vice versa, while both kinds
/// are in flight.
const WAIT_MIXED: Duration = Duration::from_millis(1);

pub(crate) struct ConnectionPipe<'a> {
    connection: &'a mut Connection,
    writer: Writer,
    /// Without this, claims are written like any other list.
    pub(crate) claims: Option<Claims>,
    /// The number of plain operations in flight.
    plain: usize,
    transactions: usize,
    /// Whether to poll for transaction completions before plain ones. Flips whenever the first poll returns nothing.
    prefers_transactions: bool,
}

impl<'a> ConnectionPipe<'a> {
    pub(crate) const fn new(connection: &'a mut Connection, writer: Writer) -> Self {
        Self { connection, writer, claims: None, plain: 0, transactions: 0, prefers_transactions: false }
    }

    fn take(&mut self, wait: Duration) -> Result<Option<End<OpId>>, Error> {
        if self.prefers_transactions {
            let done = self.connection.data_completion(wait)?.inspect(|_| self.transactions -= 1);
            Ok(done.map(|done| (done.op, done.outcome.and_then(plain_answer), 1)))
        } else {
            let done = self.connection.completion(wait)?.inspect(|_| self.plain -= 1);
            Ok(done.map(|done| (done.op, done.outcome, done.attempts)))
        }
    }
}

impl Pipe for ConnectionPipe<'_> {
    type Id = OpId;

    fn submit(&mut self, operation: Operation, ttl_ms: Option<u64>) -> Result<OpId, Error> {
        let request = match (operation, ttl_ms) {
            (Operation::Write(write), Some(ms)) => {
                Request::Transaction(Transaction::of_write(write, Expiry::After(ms)))
            }
            (Operation::Resolve(ticket), Some(_)) => Request::Resolve(ticket),
            (operation, _) => return self.connection.submit(operation).inspect(|_| self.plain += 1),
        };
        self.connection.submit_data(request).inspect(|_| self.transactions += 1)
    }

    fn write_collections(&mut self, records: &[Record]) -> Vec<Outcome> {
        match &mut self.claims {
            Some(claims) => claims.write(&mut self.writer, self.connection, records, &|record| record.ttl_ms),
            None => self.writer.write(self.connection, records, &|record| record.ttl_ms),
        }
    }

    fn discard_drafts(&mut self) {
        self.writer.discard_drafts(self.connection);
    }

    fn completion(&mut self, wait: Duration) -> Result<Option<End<OpId>>, Error> {
        let wait = if self.plain > 0 && self.transactions > 0 { wait.min(WAIT_MIXED) } else { wait };
        if let Some(end) = self.take(wait)? {
            return Ok(Some(end));
        }
        self.prefers_transactions = !self.prefers_transactions;
        self.take(wait)
    }
}

/// Converts the answer to a transaction into the answer to the equivalent plain write.
fn plain_answer(answer: data::Answer) -> Result<Answer, Error> {
    match answer {
        data::Answer::Executed { at, verdict: Verdict::Then(_) } => {
            Ok(Answer::Applied { at, effect: Effect::Written })
        }
        data::Answer::Executed { at, verdict: Verdict::Otherwise(ref results) }
            if let [OpResult::Got(item)] = &results[..] =>
        {
            let actual = item.clone().map(|item| Versioned { value: item.value, version: item.version });
            Ok(Answer::Applied { at, effect: Effect::Mismatch { actual } })
        }
        data::Answer::NeverApplies => Ok(Answer::NeverApplies),
        data::Answer::Expired => Ok(Answer::Expired),
        other => Err(Error::Protocol(format!("{other:?}"))),
    }
}
