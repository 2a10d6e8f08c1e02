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
use haystack_wire::message::data::{Action, Condition, Expiry, Op, Test, Transaction, UNCOMMITTED};
use haystack_wire::message::rows::Type;
use serde_json::{Map, Value, json};

use super::write::{execute, out_of_turn};
use crate::cli::{Db, Incr, OneKey};
use crate::context::{Context, say};
use crate::failure::{Exit, Failure};
use crate::output;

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
        let results: Vec<Value> = results.map(|((op, result), kind)| shape(op, result, kind)).collect();
        output::json(&json!({
            // JSON of `txn`.
            // (boolean) Whether all conditions held.
            "succeeded": succeeded,
            // (string) The branch that ran: `then` or `else`.
            "branch": branch,
            // (array of Operation) One entry for each operation of that branch.
            "results": results,
        }))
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
            let mut object = output::about(key);
            object.insert("found".into(), found.is_some().into());
            object.extend(kind.map(|kind| ("type".into(), kind.name().into())));
            return out.extend(format!("{}\n", Value::Object(object)).bytes());
        }
        OpResult::Read(Some(found)) if *action == Action::Inspect => ttl_text(found.ttl).into(),
        OpResult::Read(Some(found)) => found.value.clone(),
        OpResult::Number(number) => number.to_string().into(),
        _ => return,
    };
    lines::write(&Record::string(key.clone(), value), out);
}

/// The result of one operation of a transaction, as JSON.
fn shape(op: &Op, result: &OpResult, kind: Option<Type>) -> Value {
    let name = match op.action {
        Action::Get => "get",
        Action::Inspect => "ttl",
        Action::Put { .. } => "put",
        Action::Delete => "delete",
        Action::Increment(_) => "incr",
        Action::Expire(Expiry::After(_)) | Action::Touch(Expiry::After(_)) => "expire",
        Action::Expire(_) | Action::Touch(_) => "persist",
        Action::GetNonEmpty => "get",
        Action::Post { .. } => "post",
        Action::Edit(_) => "edit",
    };
    let mut object = fields(op, result);
    // JSON of Operation.
    // (string) The operation, as in the input.
    object.insert("op".into(), name.into());
    // (string) For `get` of a collection: its type.
    object.extend(kind.map(|kind| ("type".into(), kind.name().into())));
    Value::Object(object)
}

fn fields(Op { key, action }: &Op, result: &OpResult) -> Map<String, Value> {
    // JSON of Operation.
    // (key: bytes) The key.
    let mut object = output::about(key);
    let (name, value): (_, Value) = match (result, action) {
        // (bytes or integer) For `get` of an existing key, its value. For `incr`, the new number.
        (OpResult::Number(number), _) => ("value", (*number).into()),
        // (boolean) For `put`: whether the key is new.
        (OpResult::Done { previous }, Action::Put { .. }) => ("created", previous.is_none().into()),
        // (boolean) For `delete`: whether the key existed.
        (OpResult::Done { previous }, Action::Delete) => ("deleted", previous.is_some().into()),
        // (boolean) For `get`, `ttl`, `expire` and `persist`: whether the key exists.
        (OpResult::Done { previous }, _) => ("found", previous.is_some().into()),
        (result, _) => ("found", result.record().is_some().into()),
    };
    object.insert(name.into(), value);
    if let Some(found) = result.record() {
        let version = (found.version != UNCOMMITTED).then(|| found.version.to_string());
        // (string or null) For `get` and `ttl` of an existing key: its version, or null if this transaction wrote it.
        object.insert("version".into(), version.into());
        // (integer or null) For `get` and `ttl` of an existing key: its time to live, or null without expiry.
        object.insert("ttl_ms".into(), output::millis(found.ttl).into());
        if *action == Action::Get {
            output::insert(&mut object, "value", &found.value);
        }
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
    // JSON of `incr`.
    // (key: bytes) The key.
    // (value: integer) The new value, which may exceed the 53 bits of some JSON parsers.
    let (result, object) = first_result(in_database(transaction, asked.db), &add, context)?;
    let OpResult::Number(number) = result else { return Err(out_of_turn()) };
    let printed = if context.json { output::json(&object) } else { output::line(&number.to_string()) };
    printed.map_err(|failure| failure.prefixed(&format!("the counter was set to {number}")))?;
    Ok(Exit::Done)
}

/// Sets or removes the time to live of a key.
///
/// # Errors
/// If the request is refused, or its outcome is unknown.
pub(crate) fn expire(key: &OsStr, db: Db, expiry: Expiry, context: &Context) -> Result<Exit, Failure> {
    let op = Op { key: Bytes::copy_from_slice(key.as_bytes()), action: Action::Expire(expiry) };
    // JSON of `expire`, `persist`.
    // (key: bytes) The key.
    // (found: boolean) Whether the key exists.
    let (result, object) = first_result(Transaction::single(db.key(key), op.action.clone()), &op, context)?;
    let exists = result != OpResult::Done { previous: None };
    if context.json {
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
        // JSON of `ttl`.
        // (key: bytes) The key.
        let mut object = output::about(key);
        // (boolean) Whether the key exists.
        object.insert("found".into(), exists.into());
        // (integer or null) Only if the key exists: its remaining time to live, or null without expiry.
        object.extend(exists.then(|| ("ttl_ms".into(), output::millis(ttl).into())));
        output::json(&Value::Object(object))?;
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

/// Runs a transaction whose first operation is `op`. Returns the result of `op`, and the same result as an object for
/// `--json`.
fn first_result(transaction: Transaction, op: &Op, context: &Context) -> Result<(OpResult, Value), Failure> {
    let result = execute(transaction, context)?.results.into_iter().next().ok_or_else(out_of_turn)?;
    let object = Value::Object(fields(op, &result));
    Ok((result, object))
}
