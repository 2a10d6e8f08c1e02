//! Exit statuses and error messages.

use std::io::ErrorKind;
use std::process::ExitCode;
use std::time::Duration;

use haystack_client::{Denial, Error, Refusal, Ticket, Usage, Wait};
use haystack_status::{NotBootstrapped, View, why_full, why_not_ready};
use schemars::JsonSchema;
use serde::Serialize;

/// The advice when the cluster does not serve a request.
const SEE_STATUS: &str = "see `haystackctl status`";

/// A command's exit status.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Exit {
    /// Success.
    Done = 0,
    /// A negative result: a missing key, a failed comparison, or a degraded cluster.
    No = 1,
    /// The command line, or a file that it names, is invalid.
    Usage = 2,
    /// A daemon refused the request.
    Refused = 3,
    /// A write has no answer and may have been applied.
    Unknown = 4,
    /// No node or leader answered in time.
    Unreachable = 5,
}

impl From<Exit> for ExitCode {
    fn from(exit: Exit) -> Self {
        Self::from(exit as u8)
    }
}

impl Exit {
    /// The `kind` of an error in JSON.
    pub const fn word(self) -> &'static str {
        match self {
            Self::Done => "done",
            Self::No => "no",
            Self::Usage => "usage",
            Self::Refused => "refused",
            Self::Unknown => "unknown",
            Self::Unreachable => "unreachable",
        }
    }
}

/// A command's error, with its exit status.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    /// The exit status.
    pub exit: Exit,
    /// The message for the user, including the remedy.
    pub message: String,
    /// Identifies the write, if its outcome is unknown.
    pub ticket: Option<Ticket>,
}

/// The details of a request that its error message needs.
#[derive(Clone, Debug)]
pub(crate) struct RequestDetails {
    pub(crate) is_write: bool,
    /// The addresses that were contacted.
    pub(crate) addresses: Vec<String>,
    /// Whether the client authenticated with a key file.
    pub(crate) has_key: bool,
    pub(crate) cluster: String,
    pub(crate) timeout: Duration,
}

impl From<NotBootstrapped> for Failure {
    fn from(NotBootstrapped(why): NotBootstrapped) -> Self {
        Self::new(Exit::Unreachable, why)
    }
}

impl Failure {
    /// A failure that leaves no write unresolved.
    pub fn new(exit: Exit, message: impl Into<String>) -> Self {
        Self { exit, message: message.into(), ticket: None }
    }

    /// A failure for an invalid command line or input.
    pub fn usage(message: impl Into<String>) -> Self {
        Self::new(Exit::Usage, message)
    }

    /// The same failure, with `context` before its message.
    pub fn prefixed(self, context: &str) -> Self {
        Self { message: format!("{context}: {}", self.message), ..self }
    }

    /// Converts a client error. Where a refusal has several possible causes, the `status` tells which one applies.
    pub(crate) fn of(error: &Error, how: &RequestDetails, status: impl FnOnce() -> Option<View>) -> Self {
        let exit = exit_of(error, how.is_write);
        let asked = || format!("(contacted {}, timeout {:?})", how.addresses.join(", "), how.timeout);
        let no_leader = || format!("no leader of the partition answered in time {}; {SEE_STATUS}", asked());
        let message = match error {
            Error::Unreachable(Wait::Connection) => nobody(how),
            Error::Unreachable(Wait::DaemonUpgrade | Wait::ClientUpgrade) => {
                format!("{error} (contacted {})", how.addresses.join(", "))
            }
            Error::Refused(Refusal::NotLeader) => no_leader(),
            Error::Refused(Refusal::NotReady) => match status() {
                Some(view) => why_not_ready(&view).unwrap_or_else(no_leader),
                None => format!("the partition was not ready in time {}; {SEE_STATUS}", asked()),
            },
            Error::Refused(Refusal::Denied(denial)) if let Denial::Database(database) = **denial => format!(
                "refused: the user has no access to database {}. Select one of its databases with --db, or allow this \
                 one with `haystackctl user rights`",
                database.number()
            ),
            Error::Refused(Refusal::Full) => {
                status().map_or_else(|| error.to_string(), |view| format!("refused: {}", why_full(&view)))
            }
            Error::Unreachable(_) | Error::Timeout(_) => format!("{error} {}; {SEE_STATUS}", asked()),
            Error::Usage(Usage::KeyTooLong { .. } | Usage::ValueTooLong { .. }) => {
                format!("refused: {error}")
            }
            _ => error.to_string(),
        };
        Self { exit, message, ticket: error.ticket().cloned() }
    }

    /// The object that `--json` prints.
    pub fn to_json(&self) -> FailureJson {
        let session = self.ticket.as_ref().map(session_of);
        let number = self.ticket.as_ref().map(|ticket| ticket.seq);
        FailureJson {
            error: ErrorJson { kind: self.exit.word(), message: self.message.clone(), session, number },
        }
    }
}

/// The output of a command that has failed.
#[derive(Serialize, JsonSchema)]
pub struct FailureJson {
    /// The failure.
    pub error: ErrorJson,
}

/// A [`Failure`] in JSON.
#[derive(Serialize, JsonSchema)]
#[schemars(rename = "Error")]
pub struct ErrorJson {
    /// `usage`, `refused`, `unknown` or `unreachable`, matching the exit status.
    kind: &'static str,
    /// The message that standard error also shows.
    message: String,
    /// Only for a write of unknown outcome: its session.
    #[serde(skip_serializing_if = "Option::is_none")]
    session: Option<String>,
    /// Only for a write of unknown outcome: its number in that session.
    #[serde(skip_serializing_if = "Option::is_none")]
    number: Option<u64>,
}

/// Names the session of a write.
pub fn session_of(ticket: &Ticket) -> String {
    format!("{}.{}", ticket.session.group, ticket.session.index)
}

/// The message when no daemon answered: the addresses tried, and the likely causes.
fn nobody(how: &RequestDetails) -> String {
    let key = if how.has_key {
        "that --key-file holds a key of this cluster. A user's key may have been revoked"
    } else {
        "that --key-file is set if the cluster has a key. Without one, a cluster with a Redis password serves only root and \
         the daemon's account"
    };
    format!(
        "no daemon answered at {} within {:?}. Check that one is running (`haystackd dev` starts a local test \
         cluster), that the cluster is named `{}` (otherwise set --cluster), and {key}",
        how.addresses.join(", "),
        how.timeout,
        how.cluster
    )
}

const fn exit_of(error: &Error, is_write: bool) -> Exit {
    match error {
        // No leader was elected in time. Report this as unreachable, since a script should wait and retry in both
        // cases.
        Error::Refused(Refusal::NotLeader | Refusal::NotReady) => Exit::Unreachable,
        Error::Refused(_) | Error::Busy | Error::NeverApplied | Error::ClusterConflict(_) => Exit::Refused,
        Error::Unknown(_) | Error::Unresolvable => Exit::Unknown,
        Error::SessionExpired { maybe_applied: true, .. } => Exit::Unknown,
        Error::HistoryForked { maybe_applied: true, .. } => Exit::Unknown,
        Error::SessionExpired { .. } | Error::HistoryForked { .. } => Exit::Refused,
        Error::Unreachable(Wait::DaemonUpgrade | Wait::ClientUpgrade) => Exit::Refused,
        Error::Unreachable(_) | Error::Timeout(_) => Exit::Unreachable,
        Error::Usage(Usage::KeyTooLong { .. } | Usage::ValueTooLong { .. }) => Exit::Refused,
        Error::Usage(_) | Error::Invalid(_) => Exit::Usage,
        Error::Io { kind: ErrorKind::InvalidInput, .. } => Exit::Usage,
        _ if is_write => Exit::Unknown,
        _ => Exit::Unreachable,
    }
}

#[cfg(test)]
mod tests;
