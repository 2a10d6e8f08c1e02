//! Puts the node's shared configuration into effect in the rest of the daemon, and stores it.

use std::sync::Arc;

use haystack_wire::Instant;
use slog::info;

use super::{EventLoop, Parts};

impl EventLoop {
    /// Call this when the node's configuration may have changed.
    pub(super) fn follow_configuration(&mut self) {
        let Parts { node, config, ceilings, redis, log, .. } = &mut self.parts;
        let keys: Vec<String> = node.keys().cluster_keys().map(|key| key.to_string()).collect();
        if keys != self.logged_keys {
            info!(log, "cluster keys loaded"; "speaks" => keys.first(), "hears" => keys.join(" "));
            self.logged_keys = keys;
        }
        let shared = node.shared();
        if !Arc::ptr_eq(shared, &config.shared) {
            info!(log, "shared configuration changed"; "version" => shared.version, "users" => shared.users.len(),
                "memory_limit_bytes" => node.memory_limit());
            // A node that rejoins within this process starts from it.
            config.shared = Arc::clone(shared);
        }
        config.memory.raise_ceiling(ceilings.for_limit(node.memory_limit()));
        self.questions.iter().for_each(|port| port.set_keys(node.keys().clone()));
        redis.iter_mut().for_each(|redis| redis.configure(node));
        // The write begins only now, so a version that is reported as stored is also in effect.
        self.store_shared(self.now);
    }

    pub(super) fn store_shared(&mut self, now: Instant) {
        if self.shared_writer.advance(&self.parts.config.shared) {
            self.parts.node.handle_shared_stored(now, self.shared_writer.stored.version);
        }
    }
}
