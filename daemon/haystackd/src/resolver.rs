//! Resolves host names on a thread, so that the event loop never waits for DNS.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, SyncSender};
use std::thread;
use std::time::Duration;

use haystack_wire::Instant;
use mio::Waker;

use crate::config::{Addresses, Names};

/// The initial pause between lookups. It is short because a host's DNS record is often updated seconds after the host
/// starts.
const PAUSE_MIN: Duration = Duration::from_secs(1);
/// The longest pause between lookups, equal to the probe period for dead members and seeds
/// (docs/internals/membership.md#failure-detection).
const PAUSE_MAX: Duration = Duration::from_secs(10);
/// While a node is missing, the pause per configured name. It bounds the load on DNS if the node never returns.
const SEARCH_PAUSE_PER_NAME: Duration = Duration::from_millis(250);

/// A handle on the DNS thread, which does one lookup at a time. After a drop, the thread finishes its lookup and exits.
pub(crate) struct Resolver {
    requests: SyncSender<()>,
    answers: Receiver<Addresses>,
    schedule: Schedule,
}

/// Decides when to look the names up.
struct Schedule {
    /// When to consider a lookup again.
    next_check: Instant,
    /// When the latest lookup was requested.
    asked: Instant,
    pause: Duration,
    /// The pause while a node is missing.
    search_pause: Duration,
}

impl Resolver {
    /// Starts the thread, which wakes the event loop after each lookup. Returns `None` if there are no host names.
    ///
    /// # Errors
    /// If the thread cannot be started.
    pub(crate) fn start(mut names: Names, waker: Arc<Waker>, now: Instant) -> io::Result<Option<Self>> {
        if !names.may_change() {
            return Ok(None);
        }
        let schedule = Schedule::new(now, names.count());
        let (requests, asked) = mpsc::sync_channel(1);
        let (tell, answers) = mpsc::sync_channel(1);
        thread::Builder::new().name("resolver".to_owned()).spawn(move || {
            // The thread exits when the event loop drops either channel.
            while asked.recv().is_ok() && tell.send(names.look_up()).is_ok() {
                // This fails only if the loop has ended.
                let _ = waker.wake();
            }
        })?;
        Ok(Some(Self { requests, answers, schedule }))
    }

    /// Starts a lookup if one is due.
    pub(crate) fn ask(&mut self, now: Instant, is_missing: impl FnOnce() -> bool) {
        if self.schedule.take_due(now, is_missing) {
            // Sending fails if a request is pending or the thread has ended. That only skips a DNS refresh, so ignore
            // it.
            let _ = self.requests.try_send(());
        }
    }

    /// The result of a finished lookup, if any.
    pub(crate) fn answer(&mut self) -> Option<Addresses> {
        self.answers.try_recv().ok()
    }
}

impl Schedule {
    fn new(now: Instant, names: usize) -> Self {
        let search_pause = SEARCH_PAUSE_PER_NAME * names as u32;
        Self { next_check: now + PAUSE_MIN, asked: now, pause: PAUSE_MIN, search_pause }
    }

    /// Whether to start a lookup. Lookups never stop, since any name may come to lead to a second cluster. They are
    /// frequent while a node `is_missing`, to find it within its bootstrap delay.
    fn take_due(&mut self, now: Instant, is_missing: impl FnOnce() -> bool) -> bool {
        if now < self.next_check {
            return false;
        }
        self.next_check = now + PAUSE_MIN;
        let waited = now.saturating_since(self.asked);
        let is_due = waited >= self.pause || (waited >= self.search_pause && is_missing());
        if is_due {
            self.asked = now;
            self.pause = (self.pause * 3 / 2).min(PAUSE_MAX);
        }
        is_due
    }
}

/// Whether this daemon must advertise the address that a lookup has `found`. A change to a loopback address does not
/// count, since nss-myhostname or `/etc/hosts` may return one while DNS is down.
pub(crate) fn has_moved(advertised: SocketAddr, found: SocketAddr) -> bool {
    found != advertised && (!found.ip().is_loopback() || advertised.ip().is_loopback())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lookups_slow_down_but_never_stop_and_speed_up_while_a_node_is_missing() {
        let at = |second| Instant::ZERO + Duration::from_secs(second);
        let mut schedule = Schedule::new(at(100), 12);
        let mut lookups = |seconds: std::ops::Range<u64>, is_missing: bool| {
            Vec::from_iter(seconds.filter(|second| schedule.take_due(at(*second), || is_missing)))
        };
        assert_eq!(lookups(100..145, false), [101, 103, 106, 110, 116, 124, 134, 144]);
        assert_eq!(lookups(145..155, true), [147, 150, 153]);
    }

    #[test]
    fn the_advertised_address_follows_its_name_except_to_loopback() {
        let moves = |from: &str, to: &str| has_moved(from.parse().unwrap(), to.parse().unwrap());
        assert!(moves("10.0.0.1:1", "10.0.0.2:1"));
        assert!(moves("127.0.1.1:1", "10.0.0.2:1"));
        assert!(moves("127.0.1.1:1", "127.0.0.1:1"));
        assert!(!moves("10.0.0.1:1", "10.0.0.1:1"));
        assert!(!moves("10.0.0.1:1", "127.0.1.1:1"));
    }
}
