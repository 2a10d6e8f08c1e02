//! The memory that a daemon's large requests, bulk units and large replies share (docs/internals/bulk-lane.md#memory).
//!
//! Holders grow step by step, so all of them could end up waiting for each other. One at a time may therefore *overdraw*:
//! it gets whatever it asks for, finishes, and frees its memory. The total stays below the limit plus one holder.
//!
//! Messages and the replies to blocked commands get their reservations without waiting. They need no further memory to be
//! sent, so nobody may overdraw while they exceed the limit.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;

use crate::locked::Locked;

#[derive(Debug, Default)]
struct Ledger {
    limit: usize,
    used: usize,
    /// The bytes of each holder. Older holders have lower numbers.
    held: BTreeMap<u64, usize>,
    last_number: u64,
    waiting: BTreeSet<u64>,
    overdrawn: Option<u64>,
    /// The bytes of the attached chunks.
    unsent: usize,
}

impl Ledger {
    /// The bytes that count towards the limit.
    fn shared(&self) -> usize {
        self.used - self.overdrawn.and_then(|number| self.held.get(&number)).unwrap_or(&0)
    }

    fn set(&mut self, number: u64, bytes: usize) {
        self.used = self.used + bytes - self.held.insert(number, bytes).unwrap_or(0);
        if self.used <= self.limit {
            self.overdrawn = None;
        }
    }
}

/// Clones refer to the same budget.
#[derive(Clone, Debug, Default)]
pub(crate) struct Budget(Locked<Ledger>);

/// One holder's share. Dropping it frees the share.
#[derive(Debug)]
pub(crate) struct Reservation {
    budget: Budget,
    number: u64,
}

/// Bytes that keep a reservation alive.
struct Charged {
    bytes: Bytes,
    reservation: Arc<Reservation>,
}

impl Drop for Charged {
    fn drop(&mut self) {
        self.reservation.budget.0.write().unsent -= self.bytes.len();
    }
}

impl AsRef<[u8]> for Charged {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Budget {
    pub(crate) fn set_limit(&self, bytes: usize) {
        self.0.write().limit = bytes;
    }

    /// An empty reservation, which is younger than all others.
    pub(crate) fn reservation(&self) -> Arc<Reservation> {
        let mut ledger = self.0.write();
        ledger.last_number += 1;
        Arc::new(Reservation { budget: self.clone(), number: ledger.last_number })
    }

    /// Whether a holder that makes no progress harms others.
    pub(crate) fn is_short(&self) -> bool {
        let ledger = self.0.read();
        !ledger.waiting.is_empty() || ledger.shared() > ledger.limit
    }

    /// Whether further messages must do without a reservation.
    pub(crate) fn is_flooded(&self) -> bool {
        let ledger = self.0.read();
        ledger.shared() / 2 > ledger.limit
    }

    /// The reserved bytes, and the number of holders that wait for more.
    pub(crate) fn usage(&self) -> (usize, usize) {
        let ledger = self.0.read();
        (ledger.used, ledger.waiting.len())
    }
}

impl Reservation {
    /// Changes the share to this size, unless the holder must wait. It then keeps its place, and must ask again.
    pub(crate) fn try_set(&self, bytes: usize) -> bool {
        let ledger = &mut *self.budget.0.write();
        let growth = bytes.saturating_sub(ledger.held.get(&self.number).copied().unwrap_or(0));
        if growth > 0 && ledger.overdrawn != Some(self.number) {
            let fits = ledger.shared() + growth <= ledger.limit;
            let is_next = ledger.waiting.first().is_none_or(|oldest| *oldest >= self.number);
            let may_overdraw = ledger.overdrawn.is_none() && ledger.unsent <= ledger.limit;
            if !is_next || !fits && !may_overdraw {
                ledger.waiting.insert(self.number);
                return false;
            }
            ledger.overdrawn = if fits { ledger.overdrawn } else { Some(self.number) };
        }
        ledger.waiting.remove(&self.number);
        ledger.set(self.number, bytes);
        true
    }

    /// Whether this is the holder that others wait for.
    pub(crate) fn is_overdrawn(&self) -> bool {
        self.budget.0.read().overdrawn == Some(self.number)
    }

    /// Records memory that is already in use, if it exceeds the share.
    pub(crate) fn cover(&self, bytes: usize) {
        let ledger = &mut *self.budget.0.write();
        ledger.set(self.number, bytes.max(ledger.held.get(&self.number).copied().unwrap_or(0)));
    }

    /// Makes the share exactly the memory that is in use, and gives up any wait for more.
    pub(crate) fn settle(&self, bytes: usize) {
        let ledger = &mut *self.budget.0.write();
        ledger.waiting.remove(&self.number);
        ledger.set(self.number, bytes);
    }

    /// Makes the share cover these chunks, until all their clones are dropped.
    pub(crate) fn attach(self: Arc<Self>, chunks: &mut [Bytes]) {
        let bytes = chunks.iter().map(Bytes::len).sum();
        self.settle(bytes);
        self.budget.0.write().unsent += bytes;
        for chunk in chunks {
            *chunk =
                Bytes::from_owner(Charged { bytes: std::mem::take(chunk), reservation: Arc::clone(&self) });
        }
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        let ledger = &mut *self.budget.0.write();
        ledger.set(self.number, 0);
        ledger.held.remove(&self.number);
        ledger.waiting.remove(&self.number);
        ledger.overdrawn.take_if(|number| *number == self.number);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn holders_that_all_outgrow_the_budget_finish_one_by_one_in_order() {
        let budget = Budget::default();
        budget.set_limit(100);
        let mut holders: Vec<_> = (0..10).map(|name| (name, budget.reservation(), 0)).collect();
        let mut finished = Vec::new();
        for _ in 0..100 {
            holders.retain_mut(|(name, reservation, bytes)| {
                *bytes += if reservation.try_set(*bytes + 30) { 30 } else { 0 };
                assert!(budget.usage().0 <= 100 + 150);
                finished.extend((*bytes == 150).then_some(*name));
                *bytes < 150
            });
        }
        // The fourth holder is the first that does not fit.
        assert_eq!(finished, [3, 0, 1, 2, 4, 5, 6, 7, 8, 9]);
        assert_eq!(budget.usage(), (0, 0));
    }

    #[test]
    fn nobody_overdraws_while_unsent_replies_exceed_the_limit() {
        let budget = Budget::default();
        let mut reply = [Bytes::from("abc"), Bytes::from("de")];
        budget.set_limit(4);
        budget.reservation().attach(&mut reply);
        let next = budget.reservation();
        let [sent, _unsent] = reply;
        assert!(!next.try_set(5) && budget.is_short());
        drop(sent);
        assert!(next.try_set(5));
    }

    #[test]
    fn chunks_keep_their_reservation() {
        let budget = Budget::default();
        let mut chunks = [Bytes::from("abc"), Bytes::from("de")];
        budget.reservation().attach(&mut chunks);
        let rest = chunks[1].slice(1..);
        drop(chunks);
        assert_eq!((budget.usage().0, &rest[..]), (5, &b"e"[..]));
        drop(rest);
        assert_eq!(budget.usage().0, 0);
    }
}
