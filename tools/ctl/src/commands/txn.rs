//! `txn`, and the commands that are a transaction on one key: `incr`, `ttl`, `expire` and `persist`.

mod input;

use std::ffi::OsStr;
use std::io::{self, IsTerminal as _};
use std::os::unix::ffi::OsStrExt as _;
use std::time::Duration;

use bytes::Bytes;
use haystack_client::{OpResult, Ttl, TxnOutcome};
use haystack_copy::lines::{self, Record};
use haystack_copy::reader::type_of;
use haystack_status::json;
use haystack_wire::message::data::{Action, Condition, Expiry, Op, Test, Transaction, UNCOMMITTED};
use haystack_wire::message::rows::Type;
use schemars::JsonSchema;
use serde::Serialize;

use super::write::{execute, out_of_turn};
use crate::cli::{Db, Incr, OneKey};
use crate::context::{Context, say};
use crate::failure::{Exit, Failure};
use crate::output;

#[derive(Serialize, JsonSchema)]
pub(super) struct TxnJson {
    /// Whether all conditions held.
    succeeded: bool,
    /// The branch that ran: `then` or `else`.
    branch: &'static str,
    /// One entry for each operation of that branch.
    results: Vec<Operation>,
}

#[derive(Serialize, JsonSchema)]
struct Operation {
    /// The operation, as in the input.
    op: &'static str,
    /// For `get` of a collection: its type.
    #[serde(skip_serializing_if = "Option::is_none")]
    r#type: Option<&'static str>,
    /// The key.
    key: json::Bytes,
    /// For `get` of an existing key, its value. For `incr`, the new number.
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<Value>,
    /// For `put`: whether the key is new.
    #[serde(skip_serializing_if = "Option::is_none")]
    created: Option<bool>,
    /// For `delete`: whether the key existed.
    #[serde(skip_serializing_if = "Option::is_none")]
    deleted: Option<bool>,
    /// For `get`, `ttl`, `expire` and `persist`: whether the key exists.
    #[serde(skip_serializing_if = "Option::is_none")]
    found: Option<bool>,
    /// For `get` and `ttl` of an existing key: its version, or null if this transaction wrote it.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(extend("nullable" = true))]
    version: Option<Option<String>>,
    /// For `get` and `ttl` of an existing key: its time to live, or null without expiry.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(extend("nullable" = true))]
    ttl_ms: Option<Option<u64>>,
}

#[derive(Serialize, JsonSchema)]
#[serde(untagged)]
enum Value {
    Read(json::Bytes),
    Number(i64),
}

#[derive(Serialize, JsonSchema)]
pub(super) struct IncrJson {
    /// The key.
    key: json::Bytes,
    /// The new value, which may exceed the 53 bits of some JSON parsers.
    value: i64,
}

#[derive(Serialize, JsonSchema)]
pub(super) struct FoundJson {
    /// The key.
    key: json::Bytes,
    /// Whether the key exists.
    found: bool,
}

#[derive(Serialize, JsonSchema)]
pub(super) struct TtlJson {
    #[serde(flatten)]
    found: FoundJson,
    /// Only if the key exists: its remaining time to live, or null without expiry.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(extend("nullable" = true))]
    ttl_ms: Option<Option<u64>>,
}

/// The line of text for a key that is absent, or holds a collection.
#[derive(Serialize)]
struct Valueless {
    #[serde(flatten)]
    found: FoundJson,
    #[serde(skip_serializing_if = "Option::is_none")]
    r#type: Option<&'static str>,
}

/// Reads a transaction from standard input and runs it.
///
/// # Errors
/// If the transaction is invalid or refused, or its outcome is unknown.
pub(crate) fn txn(db: Db, context: &Context) -> Result<Exit, Failure> {
    if io::stdin().is_terminal() {
        say("reading a transaction as JSON; end it with Ctrl-D. `haystackctl txn --help` shows an example");
    }
    let transaction = input::read(io::stdin().lock()).map_err(|problem| {
        Failure::usage(format!(
            "invalid transaction on standard input: {problem}\nNothing was changed. `haystackctl txn --help` shows the format"
        ))
    })?;
    let TxnOutcome { succeeded, results, .. } = execute(in_database(transaction.clone(), db), context)?;
    let (branch, ops) =
        if succeeded { ("then", &transaction.then) } else { ("else", &transaction.otherwise) };
    let results = ops.iter().zip(&results).zip(collection_types(ops, &results, db, context));
    let printed = if context.json {
        let results = results.map(|((op, result), kind)| shape(op, result, kind)).collect();
        output::json(&TxnJson { succeeded, branch, results })
    } else {
        if !succeeded {
            say(if ops.is_empty() {
                "nothing was changed: a condition does not hold"
            } else {
                "a condition does not hold, so `else` ran"
            });
        }
        let mut text = Vec::new();
        results.for_each(|((op, result), kind)| write_line(op, result, kind, &mut text));
        output::write(&text)
    };
    printed.map_err(|failure| failure.prefixed(&format!("the transaction ran its `{branch}` branch")))?;
    Ok(if succeeded { Exit::Done } else { Exit::No })
}

/// Replaces the names in a transaction with their stored keys.
fn in_database(mut transaction: Transaction, db: Db) -> Transaction {
    let Transaction { conditions, then, otherwise } = &mut transaction;
    let ops = then.iter_mut().chain(otherwise).map(|op| &mut op.key);
    ops.chain(conditions.iter_mut().map(|condition| &mut condition.key))
        .for_each(|key| *key = db.get().key(key));
    transaction
}

/// For each `get` that found an empty value, the type of the collection that its key holds after the transaction.
fn collection_types(ops: &[Op], results: &[OpResult], db: Db, context: &Context) -> Vec<Option<Type>> {
    let mut types = vec![None; ops.len()];
    let mut connection = None;
    for ((op, result), kind) in ops.iter().zip(results).zip(&mut types) {
        if op.action == Action::Get && result.record().is_some_and(|found| found.value.is_empty()) {
            // The transaction has run, so a failed lookup must not fail the command.
            let Ok(connection) = connection.get_or_insert_with(|| context.open()) else { break };
            let Ok(found) = type_of(connection, &db.get().key(&op.key)) else { break };
            *kind = found;
        }
    }
    types
}

/// Appends a line with the result of a read or an increment. Other operations print nothing.
fn write_line(Op { key, action }: &Op, result: &OpResult, kind: Option<Type>, out: &mut Vec<u8>) {
    let value = match result {
        OpResult::Read(found) if found.is_none() || kind.is_some() => {
            let found = FoundJson { key: json::Bytes::new(key), found: found.is_some() };
            let object = Valueless { found, r#type: kind.map(Type::name) };
            return out.extend(format!("{}\n", json::to_value(&object)).bytes());
        }
        OpResult::Read(Some(found)) if *action == Action::Inspect => ttl_text(found.ttl).into(),
        OpResult::Read(Some(found)) => found.value.clone(),
        OpResult::Number(number) => number.to_string().into(),
        _ => return,
    };
    lines::write(&Record::string(key.clone(), value), out);
}

/// The result of one operation of a transaction, as JSON.
fn shape(op: &Op, result: &OpResult, kind: Option<Type>) -> Operation {
    let name = match op.action {
        Action::Get | Action::GetNonEmpty => "get",
        Action::Inspect => "ttl",
        Action::Put { .. } => "put",
        Action::Delete | Action::Emptied(_) => "delete",
        Action::Increment(_) => "incr",
        Action::Expire(Expiry::After(_)) | Action::Touch(Expiry::After(_)) => "expire",
        Action::Expire(_) | Action::Touch(_) => "persist",
        Action::Post { .. } => "post",
        Action::Edit(_) | Action::Patch(_) => "edit",
    };
    let record = result.record();
    let mut object = Operation {
        op: name,
        key: json::Bytes::new(&op.key),
        r#type: kind.map(Type::name),
        value: record.filter(|_| op.action == Action::Get).map(|it| Value::Read(json::Bytes::new(&it.value))),
        created: None,
        deleted: None,
        found: None,
        version: record.map(|found| (found.version != UNCOMMITTED).then(|| found.version.to_string())),
        ttl_ms: record.map(|found| output::millis(found.ttl)),
    };
    match (result, &op.action) {
        (OpResult::Number(number), _) => object.value = Some(Value::Number(*number)),
        (OpResult::Done { previous }, Action::Put { .. }) => object.created = Some(previous.is_none()),
        (OpResult::Done { previous }, Action::Delete) => object.deleted = Some(previous.is_some()),
        (OpResult::Done { previous }, _) => object.found = Some(previous.is_some()),
        _ => object.found = Some(record.is_some()),
    }
    object
}

/// Adds to a counter.
///
/// # Errors
/// If the increment is refused, or its outcome is unknown.
pub(crate) fn incr(asked: &Incr, context: &Context) -> Result<Exit, Failure> {
    let key = Bytes::copy_from_slice(asked.key.as_bytes());
    let add = Op { key: key.clone(), action: Action::Increment(asked.by) };
    let transaction = match asked.ttl {
        None => Transaction::single(key, add.action.clone()),
        Some(ms) => Transaction {
            conditions: vec![Condition { key: key.clone(), test: Test::Absent }],
            then: vec![add.clone(), Op { key, action: Action::Expire(Expiry::After(ms)) }],
            otherwise: vec![add.clone()],
        },
    };
    let result = first_result(in_database(transaction, asked.db), context)?;
    let OpResult::Number(number) = result else { return Err(out_of_turn()) };
    let object = IncrJson { key: json::Bytes::new(&add.key), value: number };
    let printed = context.print(&number.to_string(), &object);
    printed.map_err(|failure| failure.prefixed(&format!("the counter was set to {number}")))?;
    Ok(Exit::Done)
}

/// Sets or removes the time to live of a key.
///
/// # Errors
/// If the request is refused, or its outcome is unknown.
pub(crate) fn expire(key: &OsStr, db: Db, expiry: Expiry, context: &Context) -> Result<Exit, Failure> {
    let result = first_result(Transaction::single(db.key(key), Action::Expire(expiry)), context)?;
    let exists = result != OpResult::Done { previous: None };
    if context.json {
        let object = FoundJson { key: json::Bytes::new(key.as_bytes()), found: exists };
        output::json(&object).map_err(|failure| failure.prefixed("the request was applied"))?;
    } else if !exists {
        say(&format!("there is no key {}", output::quoted(key.as_bytes())));
    }
    Ok(if exists { Exit::Done } else { Exit::No })
}

/// Prints the remaining time to live of a key.
///
/// # Errors
/// If it cannot be read.
pub(crate) fn ttl(asked: &OneKey, context: &Context) -> Result<Exit, Failure> {
    let key = asked.key.as_bytes();
    let (exists, ttl) = match context
        .client()?
        .ttl(asked.db.key(&asked.key))
        .map_err(|error| context.client_failure(&error, false))?
    {
        Ttl::Remaining(ttl) => (true, Some(ttl)),
        other => (other != Ttl::Absent, None),
    };
    if context.json {
        let ttl_ms = exists.then(|| output::millis(ttl));
        output::json(&TtlJson { found: FoundJson { key: json::Bytes::new(key), found: exists }, ttl_ms })?;
    } else if exists {
        output::line(&ttl_text(ttl))?;
    } else {
        say(&format!("there is no key {}", output::quoted(key)));
    }
    Ok(if exists { Exit::Done } else { Exit::No })
}

/// Formats a time to live as seconds with three decimals, a form that `--ttl` and `expire` accept.
fn ttl_text(ttl: Option<Duration>) -> String {
    ttl.map_or_else(|| "none".to_owned(), |ttl| format!("{}.{:03}s", ttl.as_secs(), ttl.subsec_millis()))
}

/// Runs a transaction, and returns the result of its first operation.
fn first_result(transaction: Transaction, context: &Context) -> Result<OpResult, Failure> {
    execute(transaction, context)?.results.into_iter().next().ok_or_else(out_of_turn)
}
