//! The keys whose values mark them as [named locks](haystack_wire::named_lock), so that a flush need not search for them.
//!
//! A lock with a [lease](crate::leases) would be safe without this. But a lock from feature level 9 has none before its first
//! renewal at level 10, and one of a 0.7.0 client never gets one, so deleting either would give it a second holder.
//!
//! The set follows from the records. It is thus the same on all replicas, and a snapshot omits it.

use core::ops::Bound;
use std::collections::BTreeSet;

use bytes::Bytes;
use haystack_wire::ids::Slot;
use haystack_wire::message::caches::Scope;
use haystack_wire::message::flush::is_in_scope;
use haystack_wire::named_lock::is_owner;
use haystack_wire::slot::slot_of;

/// The memory of a key in a set or a list, apart from its bytes.
const KEY_OVERHEAD: u64 = 64;

/// The memory of a key in a set or a list.
pub(super) const fn key_bytes(key: &[u8]) -> u64 {
    KEY_OVERHEAD + key.len() as u64
}

/// Includes the locks that have expired or been flushed, until they are freed.
#[derive(Debug, Default)]
pub(super) struct NamedLocks {
    keys: BTreeSet<Bytes>,
    bytes: u64,
}

impl NamedLocks {
    pub(super) const fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(super) fn contains(&self, key: &[u8]) -> bool {
        self.keys.contains(key)
    }

    /// Whether a record with this value is in the set. A store without locks does not read the value.
    #[inline]
    pub(super) fn has_value(&self, value: &[u8]) -> bool {
        self.bytes > 0 && is_owner(value)
    }

    /// Follows a change of a record, given whether the set [had](Self::has_value) its old value.
    #[inline]
    pub(super) fn note(&mut self, key: &[u8], was_lock: bool, value: Option<&[u8]>) {
        if was_lock != value.is_some_and(is_owner) {
            self.set(key, !was_lock);
        }
    }

    #[cold]
    fn set(&mut self, key: &[u8], is_lock: bool) {
        if is_lock && self.keys.insert(Bytes::copy_from_slice(key)) {
            self.bytes += key_bytes(key);
        } else if !is_lock && self.keys.remove(key) {
            self.bytes -= key_bytes(key);
        }
    }

    /// The locks of a scope, in key order.
    pub(super) fn within<'a>(&'a self, scope: &'a Scope) -> impl Iterator<Item = &'a Bytes> {
        let prefix = scope.stored_prefix();
        self.keys
            .range::<[u8], _>((Bound::Included(&prefix[..]), Bound::Unbounded))
            .take_while(move |key| key.starts_with(&prefix))
            .filter(|key| is_in_scope(scope, key))
    }

    /// Takes the locks of the slots from `at` on.
    pub(super) fn divide(&mut self, at: Slot) -> Self {
        let keys: BTreeSet<_> = self.keys.extract_if(.., |key| slot_of(key) >= at).collect();
        let bytes = keys.iter().map(|key| key_bytes(key)).sum();
        self.bytes -= bytes;
        Self { keys, bytes }
    }
}
