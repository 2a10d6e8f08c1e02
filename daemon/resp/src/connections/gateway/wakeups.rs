//! The gateway's timers and wake-ups for blocking commands, and for `HAYSTACK.CHANGES`.

use haystack_client_core::data::Tag;
use haystack_wire::Instant;

use super::Gateway;
use crate::connections::connection::Connection;
use crate::connections::shared::Shared;
use crate::execution::backend::{ConnectionId, Outcome};

impl Gateway {
    /// Whether a stopping gateway still has to find out about popped elements, to put some back, or to report on
    /// forwarded units. The driver should keep it running then, even without connections.
    pub fn has_undelivered(&self) -> bool {
        !self.connections.is_empty()
            || !self.bulk_units.is_empty()
            || self.shared.executor.remote_units.count > 0
            || !self.shared.blocking.returns.is_idle()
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
            if !shared.backend.health.is_out_of_touch && !shared.failover.is_leaving() {
                connection.deliveries.handle_receipt(shared.stats.failures());
            }
        });
    }

    /// Continues a shared watch, and the calls that wait for its changes.
    pub(super) fn resume_watch(&mut self, id: u64, answer: Option<(Tag, Outcome)>) {
        let Shared { watches, backend, pool, .. } = &mut self.shared;
        for waiter in watches.resume(backend, &pool.reservations, id, answer) {
            self.update(waiter, Connection::wake_changes);
        }
        let Shared { watches, pool, memory, .. } = &mut self.shared;
        watches.trim(id, (pool.gateways, memory.blocked_bytes_max()));
    }

    pub(super) fn run_wakeups(&mut self, now: Instant) {
        while let Some(id) = self.shared.blocking.pop_due(now, &mut self.shared.executor.waiters) {
            self.update(id, |connection, shared| connection.wake(shared, false));
        }
        for ((_, id), is_ahead) in self.shared.executor.waiters.wake(&mut self.shared.backend) {
            self.update(id, |connection, shared| connection.wake(shared, is_ahead));
        }
        self.shared.executor.admit_pushes(&mut self.shared.backend);
        for id in self.shared.executor.waiters.release(now) {
            self.update(id, |_, _| {});
        }
        let context = self.shared.base_context();
        let Shared { backend, executor, blocking, config, .. } = &mut self.shared;
        blocking.returns.run(now, now + config.timeout, context, executor, backend);
        blocking.find_orphans(backend, None);
    }
}
