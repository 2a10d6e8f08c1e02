//! Reads the changes of a prefix for `HAYSTACK.CHANGES`.
//!
//! A call [catches up](catch_up) with its own requests, none of which waits at a leader. Calls that wait for a change
//! [share](shared) one watch of their prefix. A leader thus holds one poll per gateway and prefix, however many clients
//! wait, and a client that goes away leaves none behind.

mod catch_up;
mod places;
mod shared;

use haystack_client_core::data::{Answer, Request, Tag, TaskError, Watcher};
use haystack_client_core::{Error, Usage};
use haystack_commands::protocol::Limit;
use haystack_wire::ids::Slot;

pub(crate) use self::catch_up::{CatchUp, Ending};
pub(crate) use self::places::{Claim, Places};
pub(crate) use self::shared::{PrefixWatches, charged_bytes};
use super::backend::{Backend, Failure, Outcome};

/// A reply ends with the page or the log entry that reaches this size.
const REPLY_BYTES: usize = 1 << 20;

/// Makes a watcher show the keys as Redis clients see them.
fn for_redis(mut watcher: Watcher) -> Watcher {
    watcher.set_keeps_copy(true);
    watcher.with_types().without_reserved_keys()
}

/// Takes a watcher's next request.
fn next_request(watcher: &mut Watcher, backend: &Backend) -> Option<(Tag, Request)> {
    watcher.poll_request(backend.client.map()?, backend.now)
}

/// An outcome as a watcher takes it. It only needs to tell a split from a failure that it may retry.
fn as_native(outcome: Outcome) -> Result<Answer, Error> {
    outcome.map_err(|failure| match failure {
        Failure::Split => Error::Usage(Usage::NoPartition { first: Slot(0), last: Slot(0) }),
        _ => Error::Busy,
    })
}

/// The failure for a watcher's error, or `None` if it has only to start again. A restore creates another cluster.
fn failure_of(error: &TaskError) -> Option<Failure> {
    match error {
        TaskError::HistoryLost | TaskError::OtherCluster => None,
        TaskError::TooManyWatchers => Some(Limit::Connections.error(format!("ERR {error}"))),
        _ => Some(Failure::unexpected()),
    }
}
