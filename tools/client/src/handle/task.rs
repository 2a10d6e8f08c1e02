//! Listings, watches and locks: state machines that the I/O thread feeds and the application reads, under a mutex.

use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, ready};

use event_listener::{Event, EventListener};
use haystack_client_core::Error;
use haystack_wire::Instant;
use haystack_wire::message::directory::PartitionMap;

use crate::core::data::{Answer, Lease, LeaseState, Lister, Registration, Request, Tag};

/// The common interface of the state machines in [`crate::core::data`].
pub(super) trait Machine: Send + 'static {
    fn poll_request(&mut self, map: &PartitionMap, now: Instant) -> Option<(Tag, Request)>;
    fn handle_outcome(&mut self, tag: Tag, outcome: Result<Answer, Error>, now: Instant);
    fn poll_timeout(&self) -> Option<Instant>;

    /// Cleans up after the application has dropped the task. Returns whether the cleanup has finished.
    fn wind_down(&mut self, _now: Instant) -> bool {
        true
    }
}

macro_rules! delegate {
    () => {
        fn poll_request(&mut self, map: &PartitionMap, now: Instant) -> Option<(Tag, Request)> {
            self.poll_request(map, now)
        }

        fn handle_outcome(&mut self, tag: Tag, outcome: Result<Answer, Error>, now: Instant) {
            self.handle_outcome(tag, outcome, now);
        }

        fn poll_timeout(&self) -> Option<Instant> {
            self.poll_timeout()
        }
    };
}

impl Machine for Lister {
    delegate!();
}

impl Machine for Registration {
    delegate!();
}

impl Machine for Lease {
    delegate!();

    fn wind_down(&mut self, now: Instant) -> bool {
        self.release();
        self.state(now) != LeaseState::Releasing
    }
}

/// A state machine shared by the application and the I/O thread.
pub(super) struct Task<M: ?Sized> {
    changed: Event,
    state: Mutex<State<M>>,
}

pub(super) struct State<M: ?Sized> {
    /// The thread has been asked to poll the machine, and has not done so yet.
    pub(super) is_scheduled: bool,
    /// The application has dropped the task.
    pub(super) is_abandoned: bool,
    /// The thread has ended.
    pub(super) is_stopped: bool,
    /// Set while the client has been without a partition map for longer than the timeout.
    pub(super) map_error: Option<Error>,
    pub(super) machine: M,
}

impl<M> Task<M> {
    pub(super) fn new(machine: M) -> Arc<Self> {
        let state =
            State { is_scheduled: true, is_abandoned: false, is_stopped: false, map_error: None, machine };
        Arc::new(Self { changed: Event::new(), state: Mutex::new(state) })
    }
}

impl<M: ?Sized> Task<M> {
    pub(super) fn lock(&self) -> MutexGuard<'_, State<M>> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Wakes all that wait in [`poll_until`](Self::poll_until). The mutex must not be held.
    pub(super) fn notify(&self) {
        self.changed.notify(usize::MAX);
    }

    /// Calls `check` now and after every change, until it returns a value.
    pub(super) fn poll_until<T>(
        &self,
        listener: &mut Option<EventListener>,
        cx: &mut Context<'_>,
        mut check: impl FnMut(&mut State<M>) -> Option<T>,
    ) -> Poll<T> {
        loop {
            let found = check(&mut self.lock());
            if let Some(found) = found {
                *listener = None;
                return Poll::Ready(found);
            }
            if let Some(listening) = listener {
                ready!(Pin::new(listening).poll(cx));
                *listener = None;
            } else {
                // Register a listener, then check again: the state may have changed before the listener was registered.
                *listener = Some(self.changed.listen());
            }
        }
    }
}
