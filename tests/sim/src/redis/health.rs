//! A healthy cluster fails no command, answers each in time, and closes no connection.

use std::ops::Range;
use std::time::Duration;

use haystack_resp::Reply;

use crate::check::{Check, ensure};

/// The errors that workloads provoke, as they would in Redis. Their own checkers decide whether each is right.
const PROVOKED: [&str; 5] = [
    "BUSYGROUP",
    "ERR no such key",
    "ERR index out of range",
    "ERR Function not found",
    "ERR Library not found",
];

/// Whether a command may wait for longer than the gateway's timeout.
pub(super) fn may_block(command: &[String]) -> bool {
    ["BL", "BR", "BZ"].iter().any(|start| command[0].starts_with(start))
        || command.iter().any(|word| word == "BLOCK")
}

/// The time within which a gateway with this timeout must answer a command that does not block.
pub(super) fn reply_within(command: &[String], timeout: Duration) -> Duration {
    match &*command[0] {
        // Each of its requests to the cluster has its own timeout, and the last request is repeated after a split.
        "SCAN" | "KEYS" => 3 * timeout,
        // A paged flush makes several such requests to each partition.
        "FLUSHDB" | "FLUSHALL" => 100 * timeout,
        // During an upgrade, a change that commits at the last moment still waits for the copies of 0.7.0 to lapse.
        "FUNCTION" => timeout + haystack_resp::functions::previous::LEASE,
        // It waits for the partitions to confirm its prefixes (daemon/resp/src/execution/tracking.rs).
        "CLIENT" if command.iter().any(|word| word == "BCAST") => Duration::from_secs(1),
        _ => timeout,
    }
}

/// When commands must succeed. The default is never.
#[derive(Clone, Debug, Default)]
pub(crate) struct Health {
    pub(crate) time: Range<u64>,
    /// Whether the workload writes more than the memory limit allows.
    pub(crate) is_overfilled: bool,
}

impl Health {
    pub(super) fn check_reply(&self, now: u64, command: &[String], reply: &Reply) -> Check {
        match reply {
            Reply::Error(text) if self.time.contains(&now) => {
                let is_provoked = PROVOKED.iter().any(|start| text.starts_with(start))
                    || self.is_overfilled && text.starts_with("OOM");
                ensure!(is_provoked, Progress, "{command:?} fails at {now} ns in a healthy cluster: {text}");
                Ok(())
            }
            Reply::Array(items) => items.iter().try_for_each(|item| self.check_reply(now, command, item)),
            _ => Ok(()),
        }
    }

    /// Checks the time for which a command was first in its pipeline.
    pub(super) fn check_delay(&self, turn: &Range<u64>, command: &[String], timeout: Duration) -> Check {
        let is_in_time = Duration::from_nanos(turn.end - turn.start) <= reply_within(command, timeout);
        let is_excused = may_block(command) || !self.time.contains(&turn.start);
        ensure!(is_in_time || is_excused, Progress, "{command:?} takes {turn:?} ns in a healthy cluster");
        Ok(())
    }

    pub(super) fn check_close(&self, now: u64) -> Check {
        ensure!(!self.time.contains(&now), Progress, "a healthy gateway closes a connection at {now} ns");
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_fault_or_the_workload_excuses_an_error() {
        let health = Health { time: 10..20, is_overfilled: false };
        let allows = |health: &Health, now, reply: &Reply| health.check_reply(now, &[], reply).is_ok();
        for text in ["TRYAGAIN", "UNCERTAIN", "NOTAPPLIED", "OOM", "ERR the script had no effect: aborted"] {
            let error = Reply::error(text.to_owned());
            assert!(allows(&health, 9, &error) && allows(&health, 20, &error));
            assert!(!allows(&health, 10, &error));
            assert_eq!(allows(&Health { is_overfilled: true, ..health.clone() }, 10, &error), text == "OOM");
            assert!(!allows(&health, 10, &Reply::Array(vec![Reply::Nil, error])));
        }
        assert!(allows(&health, 10, &Reply::error("ERR no such key".to_owned())));
        assert!(health.check_close(9).is_ok() && health.check_close(10).is_err());
    }

    #[test]
    fn only_a_fault_or_blocking_excuses_a_late_reply() {
        let health = Health { time: 10..u64::MAX, is_overfilled: false };
        let allows =
            |turn, name: &str| health.check_delay(&turn, &[name.to_owned()], Duration::from_nanos(5)).is_ok();
        assert!(allows(10..15, "GET") && !allows(10..16, "GET"));
        assert!(allows(9..16, "GET") && allows(10..16, "BLPOP"));
    }
}
