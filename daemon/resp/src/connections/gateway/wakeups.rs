//! The gateway's timers and wake-ups for blocking commands.

use haystack_wire::Instant;
use haystack_wire::database::Database;
use haystack_wire::time::earliest;

use super::Gateway;
use crate::connections::shared::Shared;
use crate::execution::backend::ConnectionId;

impl Gateway {
    /// Whether a stopping gateway still has to find out about popped elements, to put some back, or to report on
    /// forwarded units. The driver should keep it running then, even without connections.
    pub fn has_undelivered(&self) -> bool {
        !self.connections.is_empty()
            || !self.bulk_units.is_empty()
            || self.shared.executor.remote_units.count > 0
            || !self.shared.blocked.returns.is_idle()
    }

    /// Whether jobs would stay hidden if this client's host vanished, until the driver closes the connection.
    pub fn is_worker(&self, id: ConnectionId) -> bool {
        self.connections.get(&id).is_some_and(|connection| connection.is_worker())
    }

    /// Whether [`Self::handle_disconnect`] would put elements back.
    pub fn has_unconfirmed(&self, id: ConnectionId) -> bool {
        self.connections.get(&id).is_some_and(|connection| !connection.deliveries.is_empty())
    }

    /// Records that a client has read everything that was sent to it, and then closed its connection.
    pub fn handle_receipt(&mut self, id: ConnectionId) {
        self.update(id, |connection, shared| {
            // A worker may close because the store has failed it: Celery drops a task that it cannot record over its second
            // connection.
            let has_failed = shared.failures() > connection.deliveries.failures;
            if !has_failed && !shared.backend.health.is_out_of_touch && !shared.is_leaving() {
                connection.deliveries.confirm();
            }
        });
    }

    #[inline]
    pub(super) fn next_wakeup(&self, now: Instant) -> Option<Instant> {
        let Shared { executor, blocked, .. } = &self.shared;
        if executor.waiters.is_idle()
            && blocked.timers.is_empty()
            && blocked.returns.poll_timeout().is_none()
            && blocked.orphans.is_none()
        {
            return None;
        }
        self.earliest_wakeup(now)
    }

    /// Kept out of line, so that a gateway without blocked clients pays only for the checks in [`Self::next_wakeup`].
    #[inline(never)]
    fn earliest_wakeup(&self, now: Instant) -> Option<Instant> {
        let Shared { executor, blocked, .. } = &self.shared;
        earliest([
            executor.waiters.poll_timeout(now),
            blocked.timers.first().map(|(at, _)| *at),
            blocked.returns.poll_timeout(),
            blocked.orphans.as_ref().and_then(|orphans| orphans.due),
        ])
    }

    #[inline]
    pub(super) fn run_wakeups(&mut self, now: Instant) {
        if self.next_wakeup(now).is_some_and(|at| at <= now) {
            self.run_due_wakeups(now);
        }
    }

    fn run_due_wakeups(&mut self, now: Instant) {
        while let Some(&(_, place)) = self.shared.blocked.timers.first().filter(|(at, _)| *at <= now) {
            self.shared.blocked.timers.pop_first();
            self.shared.executor.waiters.leave(place);
            self.update(place.1, |connection, shared| connection.wake(shared, false));
        }
        for ((_, id), is_ahead) in self.shared.executor.waiters.wake(&mut self.shared.backend) {
            self.update(id, |connection, shared| connection.wake(shared, is_ahead));
        }
        self.shared.executor.admit_pushes(&mut self.shared.backend);
        for id in self.shared.executor.waiters.release(now) {
            self.update(id, |_, _| {});
        }
        let context = self.shared.context(Database::default());
        let Shared { backend, executor, blocked, config, .. } = &mut self.shared;
        blocked.returns.run(now, now + config.timeout, context, executor, backend);
        if let Some(orphans) = blocked.orphans.as_mut().filter(|it| it.due.is_some_and(|at| at <= now)) {
            orphans.resume(backend, &mut blocked.returns, None);
        }
    }
}
