//! Decides whether the listeners accept, hold or refuse new connections.
//!
//! A gateway reaches the other daemons through a socket of its own, so it can be ready while its node is cut off. It must
//! not serve before the node has learned the feature level, the date and the newest users. Connections wait for that no
//! longer than a command would, so that their clients can try another daemon.

use std::time::Duration;

use haystack_resp::Service;
use haystack_resp::limits::TIMEOUT;
use haystack_wire::Instant;
use haystack_wire::level::Level;

#[derive(Debug)]
pub(super) struct Admission {
    /// The cluster's feature level. The node reports it only once it has the date.
    pub(super) level: Option<Level>,
    /// Whether the node has fetched the newest users that it can reach.
    pub(super) is_informed: bool,
    wait_max: Duration,
    /// Since when the gateway has been ready, and the node has not.
    waiting_since: Option<Instant>,
}

impl Admission {
    pub(super) fn new(command_timeout: Duration) -> Self {
        Self { level: None, is_informed: false, wait_max: command_timeout.max(TIMEOUT), waiting_since: None }
    }

    /// What the listeners must do, given the state of the gateway. Its probes wake the thread often enough to end a wait.
    pub(super) fn review(&mut self, now: Instant, gateway: Service) -> Service {
        let awaits_node = gateway == Service::Serving && (self.level.is_none() || !self.is_informed);
        self.waiting_since = awaits_node.then(|| self.waiting_since.unwrap_or(now));
        match self.waiting_since {
            // The gateway's commands need at least the oldest feature level.
            _ if self.level.is_some_and(|level| !level.is_served()) => Service::Isolated,
            Some(since) if since + self.wait_max <= now => Service::Isolated,
            Some(_) => Service::Pending,
            None => gateway,
        }
    }

    /// Whether only the node keeps the port from serving.
    pub(super) const fn awaits_node(&self) -> bool {
        self.waiting_since.is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connections_wait_for_a_node_that_is_cut_off_no_longer_than_a_command() {
        let start = Instant::ZERO + Duration::from_secs(60);
        for (level, is_informed) in [(None, false), (None, true), (Some(Level::LATEST), false)] {
            let mut admission = Admission { level, is_informed, ..Admission::new(TIMEOUT) };
            assert_eq!(admission.review(Instant::ZERO, Service::Pending), Service::Pending);
            assert_eq!(admission.review(start, Service::Serving), Service::Pending);
            assert_eq!(admission.review(start + TIMEOUT / 2, Service::Serving), Service::Pending);
            assert_eq!(admission.review(start + TIMEOUT, Service::Serving), Service::Isolated);
            admission.level = Some(Level::LATEST);
            admission.is_informed = true;
            assert_eq!(admission.review(start + TIMEOUT, Service::Serving), Service::Serving);
        }
    }

    #[test]
    fn a_level_that_is_too_old_is_refused_at_once() {
        let mut admission = Admission { level: Some(Level::OLDEST.previous()), ..Admission::new(TIMEOUT) };
        assert_eq!(admission.review(Instant::ZERO, Service::Pending), Service::Isolated);
    }
}
