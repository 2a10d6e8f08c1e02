//! Bounds the work that clients cause in one loop iteration.
//!
//! The driver limits the number of datagrams per iteration, but a few datagrams could trigger seconds of work and
//! starve the peers. Each received datagram extends the budget by its own size and one query, so one client cannot use
//! up another's share. Excess messages are dropped, and the client retries.

/// How many more batch bytes a loop iteration may decode than it has received: a few milliseconds of work. Without this
/// limit, a client could send megabytes of batches without their last bytes, and then complete them all at once.
pub(in crate::node) const AHEAD_BYTES: usize = 128 << 10;
/// The map and admin queries allowed per loop iteration, beyond one per datagram. Queries need their own limit because
/// a status request is only three bytes long, yet takes about 100 µs.
pub(in crate::node) const QUERIES: usize = 256;

/// The budget used so far.
#[derive(Debug, Default)]
pub(super) struct WorkBudget {
    bytes: usize,
    queries: usize,
}

impl WorkBudget {
    pub(super) const fn credit(&mut self, datagram_bytes: usize) {
        self.bytes = self.bytes.saturating_sub(datagram_bytes);
        self.queries = self.queries.saturating_sub(1);
    }

    pub(super) const fn take_batch(&mut self, bytes: usize) -> bool {
        take(&mut self.bytes, bytes, AHEAD_BYTES)
    }

    pub(super) const fn take_query(&mut self) -> bool {
        take(&mut self.queries, 1, QUERIES)
    }
}

const fn take(used: &mut usize, amount: usize, max: usize) -> bool {
    let fits = *used + amount <= max;
    if fits {
        *used += amount;
    }
    fits
}
