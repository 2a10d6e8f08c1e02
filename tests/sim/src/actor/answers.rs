//! Checks the clients' answers against the reference log, and records them in the history.

use haystack_client::core::{Answer, Completion};
use haystack_wire::ids::{GroupId, SessionId};
use haystack_wire::message::client::{Effect, Versioned};

use super::Record;
use crate::check::linear::{Action, Held};
use crate::check::{Check, Property, Violation, ensure};
use crate::history::{self, Status};
use crate::value::{self, Value};

/// Checks that a session reported as expired was not closed by its own client. A client may close a session only after
/// it has received all replies.
pub(super) fn not_closed(who: &str, record: &mut Record, session: SessionId, seq: u64) -> Check {
    let closed = record.references.group(session.group).model.is_closed(session);
    ensure!(!closed, Once, "{who} closed {session:?} while awaiting the reply to {seq}");
    Ok(())
}

/// Decodes a returned value, and checks that some client wrote it.
fn held(who: &str, found: Option<&Versioned>, record: &Record) -> Result<Held, Violation> {
    let Some(found) = found else { return Ok(None) };
    let value: Option<Value> = value::decode(&found.value);
    match value.filter(|value| *value >= 1 && *value as usize <= record.history.ops.len()) {
        Some(value) => Ok(Some(value)),
        None => {
            let what = format!("{who} received a value that no client wrote, of {} bytes", found.value.len());
            Err(Violation::new(Property::Integrity, what))
        }
    }
}

/// Checks an answer against the reference log, and completes the operation in the history.
pub(super) fn settle(
    who: &str,
    now: u64,
    record: &mut Record,
    op: usize,
    answerer: GroupId,
    answer: &Answer,
) -> Check {
    let asked = &record.history.ops[op];
    let name = record.keys[asked.key as usize].as_bytes();
    // After a split, the new group may return a cached reply whose version refers to the parent's log.
    let group = if let Answer::Applied { at, .. } = answer { at.group } else { answerer };
    let reference = record.references.group(group);
    let (status, index) = match (answer, asked.action) {
        (Answer::Read { at, found }, Action::Get) => {
            reference.read(who, name, *at, found.as_ref())?;
            (Status::Done(held(who, found.as_ref(), record)?), at.0)
        }
        (Answer::Applied { at, effect }, action) => {
            let Some(session) = asked.session else {
                ensure!(false, Once, "{who} got an answer to a write without a sequence number");
                return Ok(());
            };
            reference.answered(who, session, *at, effect)?;
            let status = match (effect, action) {
                (Effect::Written, Action::Put(_) | Action::Cas { .. }) => Status::Done(None),
                (Effect::Deleted { previous }, Action::Delete) => {
                    let previous =
                        previous.map(|version| reference.written(who, name, version)).transpose()?;
                    Status::Done(held(who, previous.as_ref(), record)?)
                }
                (Effect::Mismatch { actual }, Action::Cas { .. }) => {
                    Status::Mismatch(held(who, actual.as_ref(), record)?)
                }
                _ => {
                    ensure!(false, Integrity, "{who} asked for {action:?} and got {effect:?}");
                    return Ok(());
                }
            };
            (status, at.index.0)
        }
        (answer, action) => {
            ensure!(false, Integrity, "{who} asked for {action:?} and got {answer:?}");
            return Ok(());
        }
    };
    match status {
        Status::Mismatch(_) => record.seen.mismatches += 1,
        _ if matches!(answer, Answer::Read { .. }) => record.seen.reads += 1,
        _ => record.seen.writes += 1,
    }
    let asked = &mut record.history.ops[op];
    asked.status = status;
    asked.end = Some(now);
    asked.group = Some(group);
    asked.position = Some(history::position(asked.action == Action::Get, index));
    Ok(())
}

/// Checks that a stale read matches the reference log at the index that it reports.
pub(super) fn on_stale_read(who: &str, record: &mut Record, key: u32, completion: &Completion) -> Check {
    let Ok(Answer::Stale { at, found, .. }) = &completion.outcome else { return Ok(()) };
    record.seen.stale_reads += 1;
    let name = record.keys[key as usize].as_bytes();
    record.references.group(completion.group).read(who, name, *at, found.as_ref())
}

/// Checks a page of a scan against the reference log.
pub(super) fn on_page(who: &str, record: &mut Record, after: Option<u32>, completion: &Completion) -> Check {
    let Ok(Answer::Page { at, pairs, more }) = &completion.outcome else { return Ok(()) };
    record.seen.pages += 1;
    let after = after.map(|key| record.keys[key as usize].as_bytes());
    record.references.group(completion.group).page(who, after, *at, pairs, *more)
}
