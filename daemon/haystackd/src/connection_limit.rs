//! Limits the Redis connections by the setting and the file descriptors, and reports refusals with their cause.

use std::time::Duration;

use haystack_resp::limits::CONNECTIONS_USUAL;
use haystack_resp::{Bottleneck, ConnectionLimit};
use haystack_wire::Instant;
use haystack_wire::message::health::{Concern, Finding};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use slog::{Logger, info, warn};

/// File descriptors that connections must leave for the log, the metrics port and everything else.
const RESERVED_FILES: u64 = 512;
/// File descriptors for each further thread: its sockets, script workers and lingering connections.
const THREAD_FILES: u64 = 80;
/// How long a refusal is reported. That outlasts the pauses between the retries of common client libraries.
const REPORT_TIME: Duration = Duration::from_secs(30);

/// Raises the limit on open files, and returns the number of Redis connections, up to `setting`, that leaves descriptors for
/// the write-ahead log and other files.
pub(crate) fn grant(setting: usize, threads: usize, log: &Logger) -> ConnectionLimit {
    let reserved = RESERVED_FILES + THREAD_FILES * (threads as u64 - 1);
    let limit = getrlimit(Resource::Nofile);
    let wanted = setting as u64 + reserved;
    if limit.current.is_some_and(|current| current < wanted) {
        // If raising the limit fails, the current limit applies.
        let _ = setrlimit(
            Resource::Nofile,
            Rlimit { current: Some(wanted.min(limit.maximum.unwrap_or(wanted))), ..limit },
        );
    }
    let files = getrlimit(Resource::Nofile).current.unwrap_or(wanted);
    let connections = files.saturating_sub(reserved).max(files / 8) as usize;
    if connections < setting.min(CONNECTIONS_USUAL) {
        warn!(log, "the limit on open files allows few Redis connections; raise it with `ulimit -n` or LimitNOFILE=";
            "connections" => connections, "wanted_files" => wanted);
    }
    ConnectionLimit { count: setting, bottleneck: Bottleneck::Setting }
        .at_most(connections, Bottleneck::Files)
}

/// Turns the port's count of refused connections into a finding.
#[derive(Debug, Default)]
pub(crate) struct Overload {
    /// The refusals and the limit at the previous review.
    refused: u64,
    limit: Option<ConnectionLimit>,
    /// When the latest refusal was noticed, and the limit at that time.
    latest: Option<(Instant, ConnectionLimit)>,
}

impl Overload {
    /// The finding, given the number of all refusals so far and the limit in force.
    pub(crate) fn review(
        &mut self,
        now: Instant,
        refused: u64,
        limit: ConnectionLimit,
        log: &Logger,
    ) -> Option<Finding> {
        // Refusals from just before a raise must not be blamed on the new limit.
        let was_raised = self.limit.replace(limit).is_some_and(|old| is_raised(old, limit));
        if std::mem::replace(&mut self.refused, refused) < refused && !was_raised {
            if self.latest.replace((now, limit)).is_none_or(|(_, old)| old.bottleneck != limit.bottleneck) {
                let (_, cause, remedy) = explain(limit.bottleneck);
                warn!(log, "refusing Redis connections"; "limit" => limit.count, "limited_by" => cause, "remedy" => remedy);
            }
        } else if self
            .latest
            .take_if(|(at, old)| now >= *at + REPORT_TIME || is_raised(*old, limit))
            .is_some()
        {
            info!(log, "no longer refusing Redis connections"; "limit" => limit.count);
        }
        self.latest.map(|(_, it)| Finding { concern: explain(it.bottleneck).0, amount: it.count as u64 })
    }
}

/// Whether an operator has applied the remedy. A limit by memory also varies a little with the size of the records.
const fn is_raised(old: ConnectionLimit, new: ConnectionLimit) -> bool {
    let noise = if matches!(old.bottleneck, Bottleneck::Memory) { old.count / 8 } else { 0 };
    new.count > old.count + noise
}

/// The concern, and the cause and the remedy for the log.
pub(crate) const fn explain(bottleneck: Bottleneck) -> (Concern, &'static str, &'static str) {
    match bottleneck {
        Bottleneck::Setting => {
            (Concern::ConnectionLimit, "resp_max_connections", "raise that setting, and reload the daemon")
        }
        Bottleneck::Files => (
            Concern::ConnectionFiles,
            "open files",
            "raise LimitNOFILE= or `ulimit -Hn`, and restart the daemon",
        ),
        Bottleneck::Memory => (
            Concern::ConnectionMemory,
            "memory",
            "give the daemon more memory or a higher `memory_ceiling`, and reload it",
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The reported limit after each step, which has its second, the refusals so far and the limit in force.
    fn reported<const N: usize>(bottleneck: Bottleneck, steps: [(u64, u64, usize); N]) -> [Option<u64>; N] {
        let log = Logger::root(slog::Discard, slog::o!());
        let mut overload = Overload::default();
        steps.map(|(second, refused, count)| {
            let now = Instant::ZERO + Duration::from_secs(second);
            overload.review(now, refused, ConnectionLimit { count, bottleneck }, &log).map(|it| it.amount)
        })
    }

    #[test]
    fn refusals_are_reported_until_none_has_happened_for_a_while() {
        let steps = [(1, 0, 9), (2, 1, 9), (31, 2, 9), (60, 2, 9), (61, 2, 9), (62, 3, 9)];
        assert_eq!(reported(Bottleneck::Files, steps), [None, Some(9), Some(9), Some(9), None, Some(9)]);
    }

    #[test]
    fn a_raised_limit_ends_the_report_but_a_fluctuation_does_not() {
        let steps = [(1, 1, 800), (2, 1, 801), (3, 1, 1600)];
        assert_eq!(reported(Bottleneck::Setting, steps), [Some(800), None, None]);
        assert_eq!(reported(Bottleneck::Memory, steps), [Some(800), Some(800), None]);
    }

    #[test]
    fn refusals_from_before_a_raise_do_not_prolong_the_report() {
        let steps = [(1, 1, 5), (2, 2, 8), (3, 2, 8), (4, 3, 8)];
        assert_eq!(reported(Bottleneck::Setting, steps), [Some(5), None, None, Some(8)]);
    }
}
