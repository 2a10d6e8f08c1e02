//! Interprets Redis replies.

use haystack_resp::Reply;

use super::call::WriteOutcome;
use crate::check::{Property, Violation};

#[track_caller]
pub(crate) fn unexpected(reply: &Reply) -> Violation {
    let checker = std::panic::Location::caller();
    Violation::new(Property::Integrity, format!("unexpected Redis reply at {checker}: {reply:?}"))
}

/// Whether a command had no effect, and may succeed if it is sent again.
pub(crate) fn is_unavailable(reply: &Reply) -> bool {
    let codes = ["TRYAGAIN", "NOTAPPLIED", "EXECABORT Transaction discarded because of: TRYAGAIN"];
    matches!(reply, Reply::Error(text) if codes.iter().any(|code| text.starts_with(code)))
}

pub(super) fn fate(reply: &Reply) -> Result<WriteOutcome, Violation> {
    let definite = [
        "OOM",
        "ERR the script had no effect: aborted",
        "ERR the command, transaction or script had no effect",
    ];
    match reply {
        _ if is_unavailable(reply) => Ok(WriteOutcome::Never),
        Reply::Error(text) if text.starts_with("UNCERTAIN") => Ok(WriteOutcome::Unknown),
        Reply::Error(text) if definite.iter().any(|start| text.starts_with(start)) => Ok(WriteOutcome::Never),
        Reply::Error(_) => Err(unexpected(reply)),
        Reply::NilArray => Ok(WriteOutcome::Never),
        _ => Ok(WriteOutcome::Applied),
    }
}

/// The number in a reply. An absent key counts as 0.
pub(crate) fn number(reply: &Reply) -> Result<i64, Violation> {
    match reply {
        Reply::Nil => Some(0),
        Reply::Integer(number) => Some(*number),
        Reply::Bulk(digits) => String::from_utf8_lossy(digits).parse().ok(),
        Reply::Array(items) if items.len() == 1 => return number(&items[0]),
        _ => None,
    }
    .ok_or_else(|| unexpected(reply))
}

/// The values that a read has found, unless it failed.
pub(crate) fn numbers(reply: &Reply) -> Result<Option<Vec<i64>>, Violation> {
    match reply {
        Reply::Array(items) => items.iter().map(number).collect::<Result<_, _>>().map(Some),
        _ if fate(reply)? != WriteOutcome::Applied => Ok(None),
        _ => Err(unexpected(reply)),
    }
}

/// The elements of an array, which are positions in one of the ledger's lists.
pub(super) fn ids(reply: &Reply) -> Result<Vec<usize>, Violation> {
    Ok(numbers(reply)?.ok_or_else(|| unexpected(reply))?.into_iter().map(|id| id as usize).collect())
}
