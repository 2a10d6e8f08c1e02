//! Counts the memory of an evaluation before it is allocated (daemon/resp/src/execution/reservations.rs).
//!
//! The *meter* counts rows, values, misses and replies at the prices in `costs.rs`.
//!
//! - In the ordinary lane, an evaluation that needs more than 12 MiB moves to the bulk lane.
//! - In the bulk lane, the meter enlarges the optimistic transaction's reservation. If that would need a wait, the
//!   transaction starts again with a larger reservation, or is refused.
//! - A missed range counts before it is read, so a collection that can never fit is refused after its first page.

use std::fmt::Debug;
use std::sync::Arc;

/// A meter asks for at least this much more than it needs, so that it rarely asks.
pub const STEP_BYTES: usize = 256 << 10;
/// If memory is plentiful, it asks for this fraction more as well.
const SPARE_SHARE: usize = 16;

/// The source of further memory for an evaluation.
pub trait Lender: Debug + Send + Sync {
    /// Reserves this many bytes for the whole evaluation if that needs no wait, and returns whether it did.
    fn lend(&self, bytes: usize) -> bool;
}

/// Counts the memory of an evaluation against a limit.
#[derive(Clone, Debug)]
pub struct Meter {
    used: usize,
    /// The part of `used` that the running command frees when it ends.
    scratch: usize,
    /// The bytes that the evaluation may use. Once it is short, those that it has asked for.
    limit: usize,
    lender: Option<Arc<dyn Lender>>,
    is_short: bool,
    /// The memory of the replies that were dropped for lack of it.
    dropped: usize,
}

impl Default for Meter {
    fn default() -> Self {
        Self::new(usize::MAX)
    }
}

impl Meter {
    /// A meter with a fixed limit in bytes.
    pub const fn new(limit: usize) -> Self {
        Self { used: 0, scratch: 0, limit, lender: None, is_short: false, dropped: 0 }
    }

    /// Sets the bytes that are reserved already, and the source of more.
    pub fn fund(&mut self, limit: usize, lender: Arc<dyn Lender>) {
        self.limit = limit;
        self.lender = Some(lender);
    }

    /// The bytes charged so far.
    pub const fn used(&self) -> usize {
        self.used
    }

    /// The bytes that the evaluation has got, or would need in order to get further.
    pub const fn demand(&self) -> usize {
        let total = self.used + self.dropped + STEP_BYTES;
        if self.dropped > 0 && total > self.limit { total } else { self.limit }
    }

    /// Whether the evaluation has left out work or replies for lack of memory.
    pub const fn is_void(&self) -> bool {
        self.is_short || self.dropped > 0
    }

    /// Counts a reply, and returns whether it may be kept. If not, the evaluation goes on, and so learns all that it needs.
    pub fn keeps_reply(&mut self, bytes: usize) -> bool {
        if !self.is_void() {
            let limit = self.limit;
            if self.has_room(bytes) {
                return self.hold(bytes);
            }
            // No command has noticed this shortage.
            self.limit = limit;
            self.is_short = false;
        }
        self.dropped += bytes;
        false
    }

    /// Whether memory was denied. Some command has then left out a part of its work, so the evaluation is void.
    pub(crate) const fn is_short(&self) -> bool {
        self.is_short
    }

    /// Whether the evaluation may use this many bytes in all.
    #[inline]
    fn reaches(&mut self, bytes: usize) -> bool {
        if bytes > self.limit {
            self.borrow(bytes);
        }
        !self.is_short
    }

    #[cold]
    fn borrow(&mut self, bytes: usize) {
        let least = bytes + STEP_BYTES;
        if self.is_short {
            // The command has gone on to its other keys, which tells more of what it needs.
            self.limit = least;
            return;
        }
        let lend = |bytes: &usize| self.lender.as_ref().is_some_and(|lender| lender.lend(*bytes));
        let granted = [least + bytes / SPARE_SHARE, least].into_iter().find(lend);
        self.limit = granted.unwrap_or(least);
        self.is_short = granted.is_none();
    }

    /// Whether this many further bytes may be allocated. It does not count them.
    pub(crate) fn has_room(&mut self, bytes: usize) -> bool {
        self.reaches(self.used + bytes)
    }

    /// Counts memory that outlasts the running command, and returns whether it may be allocated.
    #[inline]
    pub(crate) fn hold(&mut self, bytes: usize) -> bool {
        self.used += bytes;
        self.reaches(self.used)
    }

    /// Reverses [`Self::hold`].
    pub(super) fn free(&mut self, bytes: usize) {
        self.used -= bytes.min(self.used - self.scratch);
    }

    /// Counts memory until the running command ends.
    #[inline]
    pub(super) fn allocate(&mut self, bytes: usize) {
        self.scratch += bytes;
        self.hold(bytes);
    }

    pub(super) fn end_command(&mut self) {
        self.used -= std::mem::take(&mut self.scratch);
    }
}
