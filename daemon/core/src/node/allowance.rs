//! How much clients may have done in one turn. The driver bounds a turn by its datagrams; here is what would else make a few of
//! them take seconds, in which no peer is heard. What is over is dropped, and asked for again as after any silence.

/// Bytes of batches that may be read beyond those that have just arrived (judgement: some milliseconds of work). A client could
/// else send megabytes of them but for their last bytes, and then all of these at once.
pub(super) const AHEAD_BYTES: usize = 128 << 10;
/// Maps that may be asked for in a turn: one in each of its datagrams, twice over.
const MAPS: usize = 1024;
/// Requests of administrators in a turn (judgement: a status is asked for in three bytes, and takes some 100 us).
pub(super) const ADMIN_REQUESTS: usize = 256;

/// What is used up.
#[derive(Debug, Default)]
pub(super) struct Allowance {
    ahead: usize,
    maps: usize,
    admin_requests: usize,
}

impl Allowance {
    /// A datagram of so many bytes has arrived.
    pub(super) const fn on_arrived(&mut self, bytes: usize) {
        self.ahead = self.ahead.saturating_sub(bytes);
    }

    pub(super) fn end_turn(&mut self) {
        *self = Self::default();
    }

    /// Whether a batch of so many bytes is read.
    pub(super) const fn take_batch(&mut self, bytes: usize) -> bool {
        take(&mut self.ahead, bytes, AHEAD_BYTES)
    }

    pub(super) const fn take_map(&mut self) -> bool {
        take(&mut self.maps, 1, MAPS)
    }

    pub(super) const fn take_admin_request(&mut self) -> bool {
        take(&mut self.admin_requests, 1, ADMIN_REQUESTS)
    }
}

const fn take(used: &mut usize, more: usize, most: usize) -> bool {
    let fits = *used + more <= most;
    if fits {
        *used += more;
    }
    fits
}
