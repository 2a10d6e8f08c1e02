//! Keeps new transactions from locking the keys of a flush that waits for older locks. Without this, a busy partition
//! might never be free of locks.
//!
//! Safety does not depend on the gate. It cannot deadlock either: a transaction that it stops holds locks only in earlier
//! partitions, like one that waits for a key. Large commits lock in any order, so they pass.

use std::time::Duration;

use bytes::Bytes;
use haystack_wire::Instant;
use haystack_wire::codec::decode_whole;
use haystack_wire::ids::LogIndex;
use haystack_wire::message::data::{Call, Wanted};
use haystack_wire::message::flush::Flush;

use crate::store::Store;

/// The gate stays closed for this long after a flush's latest attempt. Its client retries sooner.
const CLOSED_TIME: Duration = Duration::from_millis(250);
/// The most flushes for which the gate is closed at once.
const FLUSHES_MAX: usize = 16;

#[derive(Debug)]
struct Attempt {
    flush: Flush,
    until: Instant,
    /// The attempt's log entry, unless it was refused.
    index: Option<LogIndex>,
}

#[derive(Debug, Default)]
pub(super) struct FlushGate(Vec<Attempt>);

impl FlushGate {
    /// Notes an attempt of a flush. Even an appended one may still meet the locks of the entries before it.
    #[cold]
    pub(super) fn close(&mut self, now: Instant, call: &[u8], index: Option<LogIndex>) {
        let Ok(Call::Flush { flush, .. }) = decode_whole(&Bytes::copy_from_slice(call), "call") else {
            return;
        };
        self.0.retain(|attempt| now < attempt.until && attempt.flush != flush);
        if self.0.len() < FLUSHES_MAX {
            self.0.push(Attempt { flush, until: now + CLOSED_TIME, index });
        }
    }

    /// Notes that the entry at `index` has met no lock.
    #[inline]
    pub(super) fn handle_applied(&mut self, now: Instant, index: LogIndex) {
        if !self.0.is_empty() {
            self.0.retain(|attempt| now < attempt.until && attempt.index != Some(index));
        }
    }

    #[inline]
    pub(super) fn is_closed(&self, now: Instant) -> bool {
        self.0.iter().any(|attempt| now < attempt.until)
    }

    /// Whether a command is a `Prepare` that must wait. A repeated one passes, since the flush waits for its transaction.
    #[inline]
    pub(super) fn stops(&self, now: Instant, store: &Store, command: &Bytes) -> bool {
        if !self.is_closed(now) || !Call::is_prepare(command) {
            return false;
        }
        let Ok(Call::Prepare { id, keys, .. }) = decode_whole(command, "call") else { return false };
        keys.iter().any(|Wanted { key, .. }| {
            self.0.iter().any(|attempt| attempt.flush.covers(key)) && store.locks().lock_of(id, key).is_none()
        })
    }
}
