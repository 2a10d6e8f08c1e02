//! Models the leases of locks and registrations. Unlike the store, the model keeps a lease after its end.

use bytes::Bytes;
use haystack_wire::message::data::{Condition, Item, Test, Transaction, UNCOMMITTED};

use super::Model;

#[derive(Clone, Copy, Debug)]
pub(super) struct Lease {
    end: u64,
    length: u64,
    is_lock: bool,
}

impl Model {
    /// The end of the lease on a lock, unless that has passed.
    fn lock_end(&self, key: &Bytes) -> Option<u64> {
        self.leases.get(key).filter(|lease| lease.is_lock && lease.end > self.clock).map(|lease| lease.end)
    }

    /// What a transaction finds under an absent key.
    pub(super) fn revoked_lock(&self, transaction: &Transaction, key: &Bytes) -> Option<Item> {
        let first = transaction.conditions.first();
        first.filter(|it| it.key == key && matches!(it.test, Test::Lock { .. }))?;
        let ttl_ms = Some((self.lock_end(key)? - self.clock).div_ceil(1000));
        Some(Item { value: Bytes::new(), version: UNCOMMITTED, ttl_ms, date: None })
    }

    /// Follows a transaction that has succeeded.
    pub(super) fn renew_lease(&mut self, transaction: &Transaction) {
        let Some(Condition { key, test }) = transaction.conditions.first() else { return };
        let is_lock = matches!(test, Test::Lock { .. });
        if is_lock || *test == Test::Lease && self.lock_end(key).is_none() {
            match self.deadlines.get(key) {
                Some(&end) => {
                    self.leases.insert(key.clone(), Lease { end, length: end - self.clock, is_lock })
                }
                None => self.leases.remove(key),
            };
        }
    }

    /// Follows a new leader's first time stamp, before the clock advances to it.
    pub(super) fn resume_leases(&mut self, time: u64) {
        let pause = time.saturating_sub(self.clock);
        for (key, lease) in self.leases.iter_mut().filter(|(_, lease)| lease.end > self.clock) {
            if let Some(deadline) = self.deadlines.get_mut(key).filter(|deadline| **deadline == lease.end) {
                lease.end = lease.end.max(time + pause.min(lease.length));
                *deadline = lease.end;
            }
        }
    }
}
