//! What a leader keeps for its readers: the collections that they read in many requests, and their reservations.

use bytes::Bytes;
use haystack_wire::ids::LogIndex;
use haystack_wire::message::caches::Scope;
use haystack_wire::message::data::{Observed, Wanted};
use haystack_wire::message::fetch::{Pinning, Selector};

use super::Store;

impl Store {
    /// Reserves those of these keys that are absent. The others have versions.
    pub fn reserve_keys(&mut self, keys: &[Wanted]) {
        for Wanted { key, .. } in keys {
            if self.keys.item(key, false, self.clock()).is_none() {
                self.keys.rows.reservations.reserve_key(key);
            }
        }
    }

    /// Reserves scopes, and returns the position at which the reservation begins.
    pub fn reserve_scopes(&mut self, scopes: &[Scope]) -> LogIndex {
        let applied = self.applied();
        scopes.iter().for_each(|scope| self.keys.rows.reservations.reserve_scope(scope, applied));
        applied
    }

    /// Pins and renews what a read has asked for. Call this right after answering it, at the same `time`.
    pub fn pin(&mut self, keys: &[Wanted], selections: &[Selector], time: u64) {
        for selector in selections {
            let Selector::Pin(at, pinning) = *selector else { continue };
            let Some(Wanted { key, .. }) = keys.get(at as usize) else { continue };
            if let Pinning::AsOf(index) = pinning {
                self.keys.rows.overlays.pins.renew(key, index);
            } else if let Some(collection) = self.collections().get(key).filter(|it| it.hidden.is_none())
                // No entry can remove a field from a pinned version.
                && !self.fields().is_any_due(key, time)
                && let Observed::Present(item) = self.keys.observe(key, false, time)
            {
                let bytes_max = self.keys.rows.pinned_bytes_max();
                self.keys.rows.overlays.pins.add(key, item, collection, bytes_max);
            }
        }
    }

    /// Whether this version of a key is pinned.
    pub fn is_pinned(&self, key: &Bytes, index: LogIndex) -> bool {
        self.keys.rows.overlays.pins.has(key, index)
    }

    /// Ends the pins that are no longer read, and old reservations of scopes. Call this a few times a second.
    pub fn expire_pins(&mut self) {
        self.keys.rows.overlays.pins.handle_tick();
        self.keys.rows.reservations.handle_tick();
    }
}
