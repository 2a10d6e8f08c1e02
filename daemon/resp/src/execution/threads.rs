//! Which of a daemon's threads does what (docs/internals/redis.md#threads).
//!
//! With `resp_threads`, each thread has its own gateway. Four rules keep the threads from competing, and from reordering
//! what clients can observe:
//!
//! - Each partition belongs to one thread, which runs all optimistic writes for it in the leader's daemon. The other
//!   threads *delegate* their units to that thread, so they never compete for a key. Direct units and reads run where
//!   they arrive.
//! - The first thread has all blocked clients, and orders them by the kernel's timestamps of their input. A connection
//!   moves there when it blocks, or writes to a key that a client waits for, and later moves back. A connection that
//!   subscribes or tracks keys stays where it is.
//! - A pipeline that may repeat an unanswered one of another thread waits until that thread has seen every close that
//!   arrived before it. If that takes too long, it is refused (`connections/resends/progress.rs`).
//! - A command that affects a connection is answered only once that has confirmed it (`connections/dispatch/effects.rs`).

use std::sync::Arc;
use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::SeqCst;

use haystack_wire::ids::GroupId;

/// The thread that has all blocked clients, and so knows their order.
pub(crate) const BLOCKING_THREAD: usize = 0;
/// Keys with the same checksum modulo this count as one.
const BUCKETS: usize = 4096;

/// The thread that runs the optimistic writes of a partition which its daemon leads. A cluster with one partition needs no
/// handover between that and the [`BLOCKING_THREAD`].
pub(crate) const fn thread_of(group: GroupId, threads: usize) -> usize {
    (group.0 as usize).saturating_sub(1) % threads
}

/// A gateway's place in its pool.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Thread {
    pub(crate) index: usize,
    /// The number of threads that share the partitions, or 0 if this one runs its own units.
    pub(crate) delegates_among: usize,
}

impl Thread {
    /// The thread of a partition, unless it is this one.
    pub(super) fn delegate_for(self, group: GroupId) -> Option<usize> {
        (self.delegates_among > 1)
            .then(|| thread_of(group, self.delegates_among))
            .filter(|it| *it != self.index)
    }

    /// An offset that keeps the IDs which this gateway makes up apart from those of the others.
    pub(crate) const fn first_id(self) -> u64 {
        (self.index as u64) << 48
    }
}

/// The keys for which clients wait. It may include a few others. Clones refer to the same set.
#[derive(Clone, Debug)]
pub(crate) struct AwaitedKeys(Arc<[AtomicU32]>);

impl Default for AwaitedKeys {
    fn default() -> Self {
        Self((0..BUCKETS).map(|_| AtomicU32::new(0)).collect())
    }
}

impl AwaitedKeys {
    fn count(&self, key: &[u8]) -> &AtomicU32 {
        &self.0[crc32fast::hash(key) as usize % BUCKETS]
    }

    pub(super) fn insert(&self, key: &[u8]) {
        self.count(key).fetch_add(1, SeqCst);
    }

    pub(super) fn remove(&self, key: &[u8]) {
        self.count(key).fetch_sub(1, SeqCst);
    }

    pub(crate) fn may_contain(&self, key: &[u8]) -> bool {
        self.count(key).load(SeqCst) > 0
    }
}
