//! Reports a failed `EXEC` to a client that may not read an error there (docs/reference/redis.md#failed-transactions).
//!
//! phpredis 6 takes such an error for a `WATCH` conflict, and phpredis 5 waits for further replies. Both raise an exception
//! if the connection closes. They give no name, but wait for each `QUEUED`. A client that does so has no pipeline to resend
//! after a close: it could only repeat the `EXEC`, which fails without its `MULTI`.

use std::time::Duration;

use haystack_instrument::mutated;

use super::connection::Connection;
use super::session::FailedExec;
use super::shared::{Alarm, Port, Shared};
use crate::execution::backend::Failure;
use crate::protocol::reply::Protocol;

/// How long the daemon watches what a client does after the error.
const REACTION_TIME: Duration = Duration::from_secs(1);
/// A client whose watched transactions fail this often in quick succession is retrying them as conflicts.
const FAILURES_MAX: u8 = 3;

impl Connection {
    /// Whether the connection must close, instead of answering the failed command with an error.
    pub(super) fn must_close_for(&mut self, shared: &mut Shared, failure: &Failure) -> bool {
        let Some(exec) = self.session.exec else { return false };
        let library = self.session.library;
        // The cluster client of phpredis raises an exception for any error, and phpredis has no RESP3.
        let may_misread = (library.misreads_errors || library.is_unnamed && exec.is_stepwise)
            && self.session.port == Port::Standalone
            && self.session.protocol == Protocol::V2
            && !mutated!(shared.backend, FailedExecMisread);
        if !may_misread {
            return false;
        }
        // The client would repeat the transaction. In Redis too, only a lost connection leaves an outcome unknown.
        if matches!(failure, Failure::Uncertain(_) | Failure::Resent) {
            return true;
        }
        // Repeating a transaction that had no effect is safe, so the client gets the reason first.
        let earlier = self.session.failed_exec.filter(|it| shared.now < it.until).map_or(0, |it| it.failures);
        let failures = if exec.is_watched { earlier + 1 } else { 0 };
        let until = shared.now + REACTION_TIME;
        self.session.failed_exec =
            Some(FailedExec { until, received: self.input.parser.received(), failures });
        shared.alarms.insert((until, self.id, Alarm::Reaction));
        failures >= FAILURES_MAX
    }

    /// Closes the connection if its client has been silent since the error, and so may be waiting for more replies. Any
    /// other client loses only an idle connection.
    pub(super) fn check_reaction(&mut self, shared: &mut Shared) {
        if let Some(failed) = self.session.failed_exec.take_if(|it| it.until <= shared.now)
            && failed.received == self.input.parser.received()
            && self.is_answered()
        {
            self.close(None);
        }
    }
}
