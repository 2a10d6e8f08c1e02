//! Reports a failed `EXEC` to a client that may not read an error there (docs/reference/redis.md#failed-transactions).
//!
//! phpredis 6 takes such an error for a `WATCH` conflict, and phpredis 5 waits for further replies. Both raise an exception
//! if the connection closes. They give no name, but wait for each `QUEUED`. A client that does so has no pipeline to resend
//! after a close: it could only repeat the `EXEC`, which fails without its `MULTI`.

use std::time::Duration;

use haystack_commands::protocol::Protocol;
use haystack_wire::Instant;

use super::{FailedExec, Session};
use crate::connections::alarms::{Alarm, Alarms};
use crate::connections::config::Port;
use crate::execution::backend::Failure;

/// How long the daemon watches what a client does after the error.
const REACTION_TIME: Duration = Duration::from_secs(1);
/// A client whose watched transactions fail this often in quick succession is retrying them as conflicts.
const FAILURES_MAX: u8 = 3;

impl Session {
    /// Whether the connection must close, instead of answering the failed command with an error.
    pub(crate) fn must_close_for(
        &mut self,
        now: Instant,
        alarms: &mut Alarms,
        failure: &Failure,
        received: u64,
    ) -> bool {
        let Some(exec) = self.exec else { return false };
        let library = self.library;
        // The cluster client of phpredis raises an exception for any error, and phpredis has no RESP3.
        let may_misread = (library.misreads_errors || library.is_unnamed && exec.is_stepwise)
            && self.port == Port::Standalone
            && self.protocol == Protocol::V2;
        if !may_misread {
            return false;
        }
        // The client would repeat the transaction. In Redis too, only a lost connection leaves an outcome unknown.
        if matches!(failure, Failure::Uncertain(_) | Failure::Resent) {
            return true;
        }
        // Repeating a transaction that had no effect is safe, so the client gets the reason first.
        let earlier = self.failed_exec.filter(|it| now < it.until).map_or(0, |it| it.failures);
        let failures = if exec.is_watched { earlier + 1 } else { 0 };
        let until = now + REACTION_TIME;
        self.failed_exec = Some(FailedExec { until, received, failures });
        alarms.insert((until, self.client.id, Alarm::Reaction));
        failures >= FAILURES_MAX
    }
}
