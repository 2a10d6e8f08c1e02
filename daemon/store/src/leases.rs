//! The keys that their holders keep renewing: named locks and registrations (docs/internals/partitions.md#leases). Times are
//! microseconds on the partition's clock.
//!
//! Only a transaction with [`Test::Lease`](haystack_wire::message::data::Test::Lease) or its variant for locks changes a lease.
//! Any other write may do to the key what it likes, and so needs no special case: the lease stays until its end, and nobody
//! can take the lock meanwhile. Its holder counts from before that transaction, and so has stopped by then.
//!
//! | Row's key | Value |
//! |---|---|
//! | 0 as eight bytes, and the key | The lease's end, its length, and a byte that is 1 for a lock |
//! | The lease's end, and the key | |

use bytes::Bytes;
use haystack_instrument::mutation::mutate;
use haystack_wire::message::data::{Item, UNCOMMITTED};

use crate::deadlines::{Deadlines, move_deadline, schedule_key};
use crate::layout::remaining_ms;
use crate::rows::Rows;
use crate::tables::{Table, leading_number};
use crate::tree::Key;

/// No lease ends at this time, so it can precede the keys of the other kind of row.
const BY_KEY: u64 = 0;

#[derive(Clone, Copy, Debug)]
struct Lease {
    end: u64,
    length: u64,
    is_lock: bool,
}

impl Lease {
    fn decode(row: &[u8]) -> Option<Self> {
        let ([end, length], [is_lock]) = row.as_chunks() else { return None };
        Some(Self {
            end: u64::from_be_bytes(*end),
            length: u64::from_be_bytes(*length),
            is_lock: *is_lock == 1,
        })
    }

    fn encode(self) -> Vec<u8> {
        [&self.end.to_be_bytes()[..], &self.length.to_be_bytes(), &[self.is_lock.into()]].concat()
    }
}

/// Reads the leases.
#[derive(Clone, Copy, Debug)]
pub struct Leases<'a>(pub(super) &'a Rows);

impl Leases<'_> {
    /// Whether there is any lease, even one that has ended and is not freed yet.
    #[inline]
    pub fn exist(self) -> bool {
        self.0.table(Table::Leases).len() > 0
    }

    /// Whether a holder may still rely on this lock, whatever has happened to its key.
    pub fn is_locked(self, key: &[u8]) -> bool {
        self.lock(key).is_some()
    }

    fn get(self, key: &[u8]) -> Option<Lease> {
        Lease::decode(self.0.row(Table::Leases, &schedule_key(BY_KEY, key))?.value)
    }

    fn lock(self, key: &[u8]) -> Option<Lease> {
        mutate!(self.0.limits, RevokedLockGranted => return None);
        self.get(key).filter(|lease| lease.is_lock && self.0.clock < lease.end)
    }

    /// What a transaction on a lock finds if its key is absent.
    pub(super) fn revoked(self, key: &[u8]) -> Option<Item> {
        let ttl_ms = Some(remaining_ms(self.lock(key)?.end, self.0.clock));
        Some(Item { value: Bytes::new(), version: UNCOMMITTED, ttl_ms, date: None })
    }

    /// The end and the key of each lease that ends at or after `from`, in that order.
    fn ending(self, from: u64) -> impl Iterator<Item = (u64, Key)> {
        let rows = self.0.table(Table::Leases).iter_from(&from.max(BY_KEY + 1).to_be_bytes());
        rows.map(|row| (leading_number(&row.key), Key::from(Table::Leases.user_key(&row.key))))
    }

    /// The ends of all leases, in order.
    pub(super) fn ends(self) -> impl Iterator<Item = u64> {
        self.exist().then(|| self.ending(0)).into_iter().flatten().map(|(end, _)| end)
    }
}

fn replace(rows: &mut Rows, key: &[u8], new: Option<Lease>) {
    if let Some(old) = Leases(rows).get(key) {
        rows.set_row(Table::Leases, &schedule_key(old.end, key), None);
    }
    rows.set_row(Table::Leases, &schedule_key(BY_KEY, key), new.map(Lease::encode).as_deref());
    if let Some(new) = new {
        rows.set_row(Table::Leases, &schedule_key(new.end, key), Some(&[]));
    }
}

/// Makes a key's lease follow the deadline that its holder has just set or removed.
pub(super) fn renew(rows: &mut Rows, key: &[u8], is_lock: bool) {
    // A registration under the name of a lock is one more write that cannot end the lock.
    if is_lock || !Leases(rows).is_locked(key) {
        let end = Deadlines(rows).get(key).filter(|end| *end > rows.clock);
        replace(rows, key, end.map(|end| Lease { end, length: end - rows.clock, is_lock }));
    }
}

/// Gives each holder as long to renew its lease as the partition has had no time stamp before `time`, but at most the lease's
/// length. A later end is safe for a lock, since it only makes the next holder wait.
pub(super) fn resume(rows: &mut Rows, time: u64) {
    mutate!(rows.limits, LeasesAgeInOutage => return);
    let pause = time.saturating_sub(rows.clock);
    let ending =
        Vec::from_iter(Leases(rows).ending(rows.clock + 1).take_while(|(end, _)| *end < time + pause));
    for (end, key) in ending {
        let Some(lease) = Leases(rows).get(&key) else { continue };
        let later = time + pause.min(lease.length);
        // After any other write of its deadline, the key is no longer the holder's.
        if end < later && Deadlines(rows).get(&key) == Some(end) && !rows.is_flushed(&key) {
            move_deadline(rows, &key, end, later);
            replace(rows, &key, Some(Lease { end: later, ..lease }));
        }
    }
}

/// Frees up to `limit` leases that have ended, and returns the unused part of the limit.
pub(super) fn free_ended(rows: &mut Rows, limit: usize) -> usize {
    let ended = Vec::from_iter(Leases(rows).ending(0).take_while(|(end, _)| *end <= rows.clock).take(limit));
    ended.iter().for_each(|(_, key)| replace(rows, key, None));
    limit - ended.len()
}
