//! Hands messages to a gateway's subscribers, and disconnects those that cannot get them all.

use haystack_wire::Instant;

use super::Gateway;
use crate::connections::pubsub::receiver::Push;

/// The work of delivery in one loop iteration: about 1,000 short messages, or 1 MiB.
const DELIVERY_BUDGET: usize = 1 << 20;

impl Gateway {
    pub(super) fn run_pubsub(&mut self, now: Instant) {
        if self.shared.pubsub.is_active() {
            if std::mem::take(&mut self.shared.pubsub.has_gap) {
                self.disconnect_subscribers();
            }
            self.evict_slow_subscribers();
            self.fan_out();
            self.ready.extend(std::iter::from_fn(|| self.shared.pubsub.poll_held(now)));
            for (id, may_run) in self.shared.pubsub.take_released(now) {
                self.update(id, |connection, shared| connection.handle_gate(shared, may_run));
            }
        }
        self.shared.pubsub.run(&mut self.shared.backend);
    }

    fn disconnect_subscribers(&mut self) {
        self.for_each(|connection, shared| {
            if connection.subscriber.is_subscribed() {
                shared.stats.own.subscribers_interrupted += 1;
                connection.close(None);
            }
        });
    }

    fn evict_slow_subscribers(&mut self) {
        // A quarter of the memory is kept for the other clients.
        let bytes_max = (self.shared.memory.capacity / 4 * 3) as u64;
        while self.shared.stats.total(|it| it.buffered_bytes) > bytes_max
            && self.shared.stats.own.buffered_bytes * self.shared.pool.gateways as u64 > bytes_max
        {
            let subscribers = self.connections.values().filter(|it| {
                it.subscriber.is_subscribed()
                    && it.evictable_bytes() > 0
                    && self.shared.memory.holders.is_behind(it.id)
            });
            let Some(slowest) = subscribers.max_by_key(|it| it.evictable_bytes()) else { return };
            self.evict(slowest.id);
        }
    }

    fn fan_out(&mut self) {
        let mut budget = DELIVERY_BUDGET;
        while let Some((id, &Push { ref topic, ref frame, is_shared })) =
            self.shared.pubsub.next_push(&mut budget, &self.shared.pool.reservations)
        {
            // A delivery can span loop iterations, so the connection may have unsubscribed since it began.
            let Some(connection) =
                self.connections.get_mut(&id).filter(|it| it.subscriber.topics().contains(topic))
            else {
                continue;
            };
            self.ready.extend(connection.output.is_empty().then_some(id));
            if is_shared {
                self.shared.memory.holders.add(self.shared.now, id, false);
            }
            if connection.push(frame, is_shared) {
                self.shared.stats.own.messages_delivered += 1;
                connection.charge(&mut self.shared.stats.own);
                self.enforce_memory_limit();
            } else {
                self.evict(id);
            }
        }
    }
}
