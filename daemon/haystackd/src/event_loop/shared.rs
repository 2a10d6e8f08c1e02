//! Puts the node's shared configuration into effect in the rest of the daemon, and stores it.

use std::collections::BTreeSet;
use std::sync::Arc;

use haystack_wire::Instant;
use haystack_wire::message::shared::SharedConfig;
use slog::info;

use super::{EventLoop, Parts};
use crate::resp::RedisPort;

impl EventLoop {
    /// Call this when the node's configuration may have changed.
    pub(super) fn follow_configuration(&mut self, now: Instant) {
        let Parts { node, config, ceilings, redis, log, .. } = &mut self.parts;
        let keys: Vec<String> = node.keys().cluster_keys().map(|key| key.to_string()).collect();
        if keys != self.logged_keys {
            info!(log, "cluster keys loaded"; "primary_key" => keys.first(), "accepted_keys" => keys.join(" "));
            self.logged_keys = keys;
        }
        let shared = node.shared();
        if !Arc::ptr_eq(shared, &config.shared) {
            let changed = changed_parts(&config.shared, shared);
            if !changed.is_empty() {
                info!(log, "shared configuration changed"; "changed" => changed.join(", "), "version" => shared.version,
                    "memory_limit_bytes" => node.memory_limit());
            }
            // A node that rejoins within this process starts from it.
            config.shared = Arc::clone(shared);
        }
        config.memory.raise_ceiling(ceilings.for_limit(node.memory_limit()));
        self.questions.iter().for_each(|port| port.set_keys(node.keys().clone()));
        redis.iter_mut().for_each(|redis| redis.configure(node));
        self.parts.review_gate();
        self.store_shared(now);
    }

    /// Whether the configuration is in effect on every thread.
    pub(super) fn is_configured(&self) -> bool {
        self.parts.redis.as_ref().is_none_or(RedisPort::is_configured)
    }

    pub(super) fn store_shared(&mut self, now: Instant) {
        self.has_unreported_version |= self.shared_writer.advance(&self.parts.config.shared);
        // The node confirms a stored version to whoever has made the change, so it must also be in effect.
        if self.has_unreported_version && self.is_configured() {
            self.has_unreported_version = false;
            self.parts.node.handle_shared_stored(now, self.shared_writer.stored.version);
        }
    }
}

/// Names what an operator has changed. The records of scheduled backups change by themselves, so they are left out.
fn changed_parts(old: &SharedConfig, new: &SharedConfig) -> Vec<String> {
    let users = BTreeSet::from_iter(old.users.iter().chain(&new.users).map(|entry| &entry.user.name));
    let users = users.into_iter().filter(|name| old.entry(name) != new.entry(name));
    let settings = old.extension.settings.iter().chain(&new.extension.settings);
    let settings = BTreeSet::from_iter(settings.map(|(name, _)| name));
    let settings = settings.into_iter().filter(|name| old.setting(name) != new.setting(name));
    let others = [
        ("memory_limit", old.memory_limit != new.memory_limit),
        ("cache rules", old.extension.caches != new.extension.caches),
        ("cluster keys", old.ring != new.ring),
    ];
    let others = others.into_iter().filter(|(_, differs)| *differs).map(|(name, _)| name.to_owned());
    users.map(|name| format!("user {name}")).chain(settings.cloned()).chain(others).collect()
}
