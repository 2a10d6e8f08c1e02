//! Resolves host names on a thread, so that the event loop never waits for DNS.

use std::io;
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
        let search_pause = SEARCH_PAUSE_PER_NAME * names.count() as u32;
        let (requests, asked) = mpsc::sync_channel(1);
        let (tell, answers) = mpsc::sync_channel(1);
        thread::Builder::new().name("resolver".to_owned()).spawn(move || {
            // The thread exits when the event loop drops either channel.
            while asked.recv().is_ok() && tell.send(names.look_up()).is_ok() {
                // This fails only if the loop has ended.
                let _ = waker.wake();
            }
        })?;
        Ok(Some(Self {
            requests,
            answers,
            next_check: now + PAUSE_MIN,
            asked: now,
            pause: PAUSE_MIN,
            search_pause,
        }))
    }

    /// Starts a lookup if one is due. Lookups never stop, since any name may come to lead to a second cluster. They are
    /// frequent while a node `is_missing`, to find it within its bootstrap delay.
    pub(crate) fn ask(&mut self, now: Instant, is_missing: impl FnOnce() -> bool) {
        if now < self.next_check {
            return;
        }
        self.next_check = now + PAUSE_MIN;
        let waited = now.saturating_since(self.asked);
        if waited >= self.pause || (waited >= self.search_pause && is_missing()) {
            self.asked = now;
            self.pause = (self.pause * 3 / 2).min(PAUSE_MAX);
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
