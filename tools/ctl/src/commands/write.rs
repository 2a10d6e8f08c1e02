//! `put`, `delete` and `cas`. An unknown outcome is resolved within the timeout if possible.

use std::ffi::OsStr;
use std::io::Read as _;
use std::os::unix::ffi::OsStrExt as _;
use std::time::Duration;

use bytes::Bytes;
use haystack_client::{
    Answer, BlockingClient, ClientError, Connection, Effect, Error, Expect, OpResult, Operation, Refusal,
    Resolution, Ticket, TxnOutcome, Version, Versioned, Write,
};
use haystack_copy::reader::type_of;
use haystack_copy::{Fate, Settled};
use haystack_status::json;
use haystack_wire::message::data::{Expiry, Transaction};
use haystack_wire::message::large::LARGE_VALUE_LIMIT;
use haystack_wire::message::rows::Type;
use haystack_wire::unlisted_variant;
use schemars::JsonSchema;
use serde::Serialize;

use super::ask::refused;
use super::prefix;
use crate::cli::{Cas, Delete, Put};
use crate::clock::Limit;
use crate::context::{Context, say};
use crate::failure::{Exit, Failure};
use crate::output;

/// Sets a key.
///
/// # Errors
/// If the write fails, or its outcome is unknown.
pub(crate) fn put(asked: &Put, context: &Context) -> Result<Exit, Failure> {
    let key = Bytes::copy_from_slice(asked.key.as_bytes());
    let value = argument(&asked.value)?;
    let (at, _) = write(Write::Put { key: asked.db.get().key(&key), value }, asked.ttl, context)?;
    let object = PutJson { key: json::Bytes::new(&key), version: at.to_string() };
    context.print(&object.version, &object).map_err(applied(at))?;
    Ok(Exit::Done)
}

/// Removes a key.
///
/// # Errors
/// If the delete fails, or its outcome is unknown.
pub(crate) fn delete(asked: &Delete, context: &Context) -> Result<Exit, Failure> {
    if let Some(prefix) = &asked.prefix {
        return prefix::delete(prefix, asked.db, asked.yes, context);
    }
    let key = Bytes::copy_from_slice(asked.key.as_deref().unwrap_or_default().as_bytes());
    let (at, effect) = write(Write::Delete { key: asked.db.get().key(&key) }, None, context)?;
    let Effect::Deleted { previous } = effect else { return Err(out_of_turn()) };
    if context.json {
        output::json(&deleted(&key, at, previous)).map_err(applied(at))?;
    } else if previous.is_none() {
        say(&format!("there was no key {}", output::quoted(&key)));
    }
    Ok(if previous.is_some() { Exit::Done } else { Exit::No })
}

/// Sets a key if it matches the expectation.
///
/// # Errors
/// If the write fails, or its outcome is unknown.
pub(crate) fn cas(asked: &Cas, context: &Context) -> Result<Exit, Failure> {
    let key = Bytes::copy_from_slice(asked.key.as_bytes());
    let expect = match (&asked.expect, asked.version) {
        (Some(value), _) => Expect::Value(Bytes::copy_from_slice(value.as_bytes())),
        (None, Some(version)) => Expect::Version(version),
        (None, None) => Expect::Absent,
    };
    let value = argument(&asked.new)?;
    let (at, effect) =
        write(Write::Cas { key: asked.db.get().key(&key), expect, value }, asked.ttl, context)?;
    match effect {
        Effect::Written => context.print(&at.to_string(), &swapped(&key, at)).map_err(applied(at))?,
        Effect::Mismatch { actual } => {
            let empty = actual.as_ref().filter(|found| found.value.is_empty());
            let kind = empty.and_then(|_| explain(&asked.db.key(&asked.key), context));
            if context.json {
                output::json(&mismatch(&key, actual.as_ref(), kind))?;
            } else if let Some((kind, Versioned { version, .. })) = kind.zip(empty) {
                let key = output::quoted(&key);
                let kind = kind.name();
                say(&format!("nothing was changed: {key} holds a {kind}; --version {version} replaces it"));
            } else {
                say(&found_instead(&key, actual.as_ref()));
            }
            return Ok(Exit::No);
        }
        Effect::Deleted { .. } => return Err(out_of_turn()),
        _ => unlisted_variant(),
    }
    Ok(Exit::Done)
}

/// The type of the key's collection, to explain an empty value. A failure only loses that explanation.
fn explain(key: &Bytes, context: &Context) -> Option<Type> {
    type_of(&mut context.open().ok()?, key).ok()?
}

/// Returns a function that prefixes an output error with a note that the write succeeded, so that the operator does not
/// repeat the write.
fn applied(at: Version) -> impl FnOnce(Failure) -> Failure {
    move |failure| {
        Failure::new(failure.exit, format!("the write was applied as version {at}; {}", failure.message))
    }
}

#[derive(Serialize, JsonSchema)]
pub(super) struct PutJson {
    /// The key.
    key: json::Bytes,
    /// The new version.
    version: String,
}

#[derive(Serialize, JsonSchema)]
pub(super) struct DeleteJson {
    /// The key.
    key: json::Bytes,
    /// Whether the key existed.
    deleted: bool,
    /// The position of the delete among the versions.
    version: String,
    /// The deleted record.
    previous: Option<Previous>,
}

#[derive(Serialize, JsonSchema)]
struct Previous {
    /// Its version.
    version: String,
}

#[derive(Serialize, JsonSchema)]
pub(super) struct CasJson {
    /// The key.
    key: json::Bytes,
    /// Whether the condition held, so that the value was written.
    swapped: bool,
    /// Only if swapped: the new version.
    #[serde(skip_serializing_if = "Option::is_none")]
    version: Option<String>,
    /// Only if not swapped: what the key holds, or null if it is absent.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(extend("nullable" = true))]
    actual: Option<Option<Actual>>,
}

#[derive(Serialize, JsonSchema)]
struct Actual {
    /// The value of an existing string.
    value: json::Bytes,
    /// The version of an existing key.
    version: String,
    /// Only for a collection: its type.
    #[serde(skip_serializing_if = "Option::is_none")]
    r#type: Option<&'static str>,
}

fn deleted(key: &[u8], at: Version, previous: Option<Version>) -> DeleteJson {
    let previous = previous.map(|version| Previous { version: version.to_string() });
    DeleteJson { key: json::Bytes::new(key), deleted: previous.is_some(), version: at.to_string(), previous }
}

fn swapped(key: &[u8], at: Version) -> CasJson {
    CasJson { key: json::Bytes::new(key), swapped: true, version: Some(at.to_string()), actual: None }
}

fn mismatch(key: &[u8], actual: Option<&Versioned>, kind: Option<Type>) -> CasJson {
    let actual = actual.map(|found| Actual {
        value: json::Bytes::new(&found.value),
        version: found.version.to_string(),
        r#type: kind.map(Type::name),
    });
    CasJson { key: json::Bytes::new(key), swapped: false, version: None, actual: Some(actual) }
}

fn found_instead(key: &[u8], actual: Option<&Versioned>) -> String {
    let key = output::quoted(key);
    match actual {
        None => format!("nothing was changed: there is no key {key}"),
        Some(found) => {
            let value = output::quoted(&found.value);
            format!("nothing was changed: the value of {key} is {value}, version {}", found.version)
        }
    }
}

pub(super) fn out_of_turn() -> Failure {
    Failure::new(Exit::Unknown, "unexpected response; check that haystackd and haystackctl versions match")
}

/// Returns the bytes of a value argument, or reads them from standard input if the argument is `-`.
fn argument(value: &OsStr) -> Result<Bytes, Failure> {
    if value != "-" {
        return Ok(Bytes::copy_from_slice(value.as_bytes()));
    }
    let mut bytes = Vec::new();
    // Read one byte beyond the limit, so that an oversized value is refused instead of truncated.
    let most = LARGE_VALUE_LIMIT as u64 + 1;
    std::io::stdin()
        .lock()
        .take(most)
        .read_to_end(&mut bytes)
        .map_err(|error| Failure::usage(format!("cannot read standard input: {error}")))?;
    if bytes.len() > LARGE_VALUE_LIMIT {
        let message = format!(
            "standard input exceeds the maximum value size of {LARGE_VALUE_LIMIT} bytes: compress it, or split it across keys"
        );
        return Err(Failure::new(Exit::Refused, message));
    }
    Ok(bytes.into())
}

/// Performs a write within the timeout. Only a write with a time to live is sent as a transaction, so the others work
/// at every feature level.
fn write(write: Write, ttl_ms: Option<u64>, context: &Context) -> Result<(Version, Effect), Failure> {
    let Some(ttl_ms) = ttl_ms else {
        return settle(&mut context.open()?, &write, context.timeout).map_err(|why| failure(why, context));
    };
    let outcome = execute(Transaction::of_write(write, Expiry::After(ttl_ms)), context)?;
    let found = outcome.results.first().and_then(OpResult::record);
    let actual = found.map(|found| Versioned { value: found.value.clone(), version: found.version });
    Ok((outcome.at, if outcome.succeeded { Effect::Written } else { Effect::Mismatch { actual } }))
}

/// Runs a transaction within the time limit.
///
/// # Errors
/// If the transaction is refused, or its outcome is unknown.
pub(super) fn execute(transaction: Transaction, context: &Context) -> Result<TxnOutcome, Failure> {
    let settled = settle(&mut context.client()?, &transaction, context.timeout);
    settled.map_err(|why| failure(why, context))?.map_err(|error| match &error {
        ClientError::NotANumber { key, .. } if let Some(kind) = explain(key, context) => {
            let key = output::quoted_key(key);
            let kind = kind.name();
            refused(&format!("{key} holds a {kind}, not a counter: use another key"))
        }
        error => context.client_failure(error, true),
    })
}

fn failure(unsettled: Unsettled, context: &Context) -> Failure {
    match unsettled {
        Unsettled::Error(error) => context.failure(&error, true),
        Unsettled::GivenUp(ticket) => Failure {
            ticket: Some(ticket),
            ..Failure::new(
                Exit::Unreachable,
                format!(
                    "the write was not applied within {:?} and never will be; try again",
                    context.timeout
                ),
            )
        },
        Unsettled::Expired(ticket) => Failure {
            ticket: Some(ticket.clone()),
            ..Failure::new(
                Exit::Unknown,
                format!(
                    "the write may have been applied (session {}.{}, number {}); its session has expired, so it \
                     cannot be applied later: read the key to check",
                    ticket.session.group, ticket.session.index, ticket.seq
                ),
            )
        },
    }
}

/// Sends and resolves writes: a connection, or a test double.
trait Writer {
    type Write;
    /// The result of a completed write.
    type Done;
    /// Sends a write, which applies at most once.
    fn write(&mut self, write: &Self::Write, limit: Duration) -> Result<Self::Done, Error>;
    /// Resolves a write of unknown outcome.
    fn resolve(&mut self, ticket: &Ticket, limit: Duration) -> Result<Settled<Self::Done>, Error>;
}

impl Writer for BlockingClient {
    type Write = Transaction;
    type Done = Result<TxnOutcome, ClientError>;

    fn write(&mut self, write: &Transaction, limit: Duration) -> Result<Self::Done, Error> {
        match self.with_timeout(limit).txn(write.clone().into()) {
            Err(ClientError::Request(error)) => Err(error),
            done => Ok(done),
        }
    }

    fn resolve(&mut self, ticket: &Ticket, limit: Duration) -> Result<Settled<Self::Done>, Error> {
        match Self::resolve(&self.with_timeout(limit), ticket) {
            Ok(Resolution::Applied(outcome)) => Ok(Settled::Applied(Ok(outcome))),
            Ok(Resolution::NeverApplies) => Ok(Settled::NeverApplies),
            Ok(Resolution::Expired) => Ok(Settled::Expired),
            _ => Err(Error::Unknown(ticket.clone())),
        }
    }
}

impl Writer for Connection {
    type Write = Write;
    type Done = (Version, Effect);

    fn write(&mut self, write: &Write, limit: Duration) -> Result<(Version, Effect), Error> {
        self.set_timeout(limit);
        match self.call(Operation::Write(write.clone()))? {
            Answer::Applied { at, effect } => Ok((at, effect)),
            other => Err(Error::Protocol(format!("{other:?}"))),
        }
    }

    fn resolve(&mut self, ticket: &Ticket, limit: Duration) -> Result<Settled<Self::Done>, Error> {
        self.set_timeout(limit);
        Self::resolve(self, ticket).map(Settled::from)
    }
}

/// Why a write did not succeed.
#[derive(Debug, PartialEq, Eq)]
enum Unsettled {
    /// An error of the client.
    Error(Error),
    /// The write was resolved as never applied, and no time is left for a retry.
    GivenUp(Ticket),
    /// The write may have been applied before its session expired.
    Expired(Ticket),
}

/// The share of the timeout that a write may take. The rest is reserved for resolving an unknown outcome.
const WRITE_SHARE: f64 = 0.75;
/// The minimum remaining time for a retry: a few round trips.
const RETRY_TIME_MIN: Duration = Duration::from_millis(50);

/// Sends a write, and resolves it if its outcome is unknown. A write that definitely never applies is retried while
/// time remains.
fn settle<W: Writer>(writer: &mut W, write: &W::Write, timeout: Duration) -> Result<W::Done, Unsettled> {
    let limit = Limit::of(timeout);
    let mut resolving = None;
    loop {
        let outcome = match &resolving {
            Some(ticket) => writer.resolve(ticket, limit.left()),
            None => writer.write(write, limit.left().mul_f64(WRITE_SHARE)).map(Settled::Applied),
        };
        let has_time = limit.left() >= RETRY_TIME_MIN;
        match Fate::of(outcome, resolving.take()) {
            Fate::Applied(done) => return Ok(done),
            Fate::Unresolved(ticket) => resolving = Some(ticket),
            Fate::Unapplied(Some(_), _)
            | Fate::Unapplied(
                None,
                Error::SessionExpired { .. }
                | Error::Unreachable(_)
                | Error::Refused(Refusal::NotLeader | Refusal::NotReady | Refusal::Overloaded),
            ) if has_time => {}
            Fate::Unapplied(Some(ticket), _) => return Err(Unsettled::GivenUp(ticket)),
            Fate::Expired(ticket, _) => return Err(Unsettled::Expired(ticket)),
            // Report the unknown outcome, which matters more than why the resolve failed.
            Fate::Unknown(Some(ticket), _) => return Err(Unsettled::Error(Error::Unknown(ticket))),
            Fate::Unapplied(None, error) | Fate::Unknown(None, error) => return Err(Unsettled::Error(error)),
        }
    }
}

#[cfg(test)]
mod tests;
