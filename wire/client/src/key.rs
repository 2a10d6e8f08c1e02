//! The keys of the table of operations, and the IDs that derive from them.

use crate::completion::OpId;

/// Bits of a request ID that hold the table index.
pub(super) const PLACE_BITS: u32 = 20;
/// Bits of a request ID that hold the attempt number.
const ATTEMPT_BITS: u32 = 6;
/// The number of attempts that request IDs can distinguish. An attempt that is still unanswered when its number is
/// reused counts as lost.
pub(super) const ATTEMPTS: u32 = 1 << ATTEMPT_BITS;
/// The generation gets the remaining bits of a request ID, which is a 62-bit varint.
pub(super) const GENERATION_MASK: u64 = (1 << (62 - PLACE_BITS - ATTEMPT_BITS)) - 1;

/// Identifies an operation by its table index, and by a generation that changes when the index is reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Key {
    pub(super) place: u32,
    pub(super) generation: u64,
}

impl Key {
    /// The operation's public ID.
    pub(super) const fn id(self) -> OpId {
        OpId(self.generation << PLACE_BITS | self.place as u64)
    }

    /// The inverse of [`Self::id`].
    pub(super) const fn of_id(OpId(id): OpId) -> Self {
        Self { place: (id & ((1 << PLACE_BITS) - 1)) as u32, generation: id >> PLACE_BITS }
    }

    /// The request ID of one attempt, below 2^62.
    pub(super) const fn request_id(self, attempt: u32) -> u64 {
        let attempt = (attempt % ATTEMPTS) as u64;
        (self.generation << ATTEMPT_BITS | attempt) << PLACE_BITS | self.place as u64
    }

    /// Splits a request ID into the operation and the attempt number.
    pub(super) const fn of_request_id(request_id: u64) -> (Self, u32) {
        let place = (request_id & ((1 << PLACE_BITS) - 1)) as u32;
        let attempt = (request_id >> PLACE_BITS) as u32 % ATTEMPTS;
        (Self { place, generation: request_id >> (PLACE_BITS + ATTEMPT_BITS) & GENERATION_MASK }, attempt)
    }
}
