//! Moves clients to other daemons: by withdrawing, and through the Sentinel port (docs/internals/failover.md).

use haystack_wire::Instant;
use haystack_wire::ids::GroupId;
use haystack_wire::message::maintenance::LEVEL_MIN;

use super::Gateway;
use crate::connections::connection::Connection;
use crate::connections::sentinel::Endpoint;
use crate::connections::shared::{Port, Shared};
use crate::execution::contact::Service;

impl Gateway {
    /// What the driver must do with new connections. Ask after each [`run`](Self::run).
    pub const fn service(&self) -> Service {
        self.shared.contact.service
    }

    /// Notes that the node has found a leader. Clients that connect now should wait, since they may have seen it too.
    pub fn expect_service(&mut self, now: Instant) {
        self.shared.contact.expect_answer(now);
    }

    /// Sets the Redis port that the Sentinel port names, and the other Sentinel ports with whether they are up. Without
    /// a primary, questions for it wait.
    pub fn set_sentinels(&mut self, primary: Option<Endpoint>, others: Vec<(Endpoint, bool)>) {
        let names = self.shared.pool.sentinel_names.read().with(&self.shared.config.sentinel_names);
        let switch = self.shared.sentinel.set_primary(primary);
        self.shared.sentinel.others = others;
        let listeners =
            self.connections.values().filter(|it| it.session.port == Port::Sentinel && it.is_serving());
        for id in listeners.map(|it| it.id).collect::<Vec<_>>() {
            self.update(id, |connection, _| {
                switch.iter().for_each(|switch| {
                    connection.session.announce(switch, &names, connection.output.buffer())
                })
            });
            self.enforce_memory_limit();
        }
    }

    pub(super) fn handle_probe(&mut self, now: Instant, group: GroupId) {
        let Shared { contact, backend, node_level, .. } = &mut self.shared;
        contact.handle_probe(now, backend, group, *node_level > LEVEL_MIN);
    }

    #[cold]
    pub(super) fn check_contact(&mut self, now: Instant) {
        let Shared { contact, backend, node_level, .. } = &mut self.shared;
        let was_withdrawn = contact.withdrawn_at.is_some();
        contact.handle_tick(now, backend, *node_level > LEVEL_MIN);
        if contact.withdrawn_at.is_some() {
            // Clients must have their `UNCERTAIN` before the Sentinels send them elsewhere.
            backend.give_up_writes(now);
            self.for_each(if was_withdrawn { Connection::abandon_write } else { Connection::withdraw });
        }
    }
}
