//! Bounds the work that clients cause in one loop iteration.
//!
//! The driver bounds an iteration by datagrams, but a few datagrams could trigger seconds of work and starve the peers. Each
//! datagram brings its own credit, so one client cannot use up another's. Excess messages are dropped, and the client retries.

/// Batch bytes that may be decoded beyond those that just arrived: a few milliseconds of work. A client could otherwise send
/// megabytes of batches without their last bytes, and then complete them all at once.
pub(in crate::node) const AHEAD_BYTES: usize = 128 << 10;
/// The map and admin queries allowed per loop iteration, beyond one per datagram. A status request is three bytes long
/// and takes about 100 µs.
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
