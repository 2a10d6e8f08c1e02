//! The date of the partition clock's zero, from which a new leader measures an outage.

use haystack_wire::codec::{COUNTER_LIMIT, DecodeError, Reader, put_varint};

/// How the partition's clock relates to dates.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Origin {
    /// The latest date at which the clock may have read zero, in microseconds since 1970, or 0 if that is unknown.
    pub(super) date: u64,
    /// The part of the clock that was added for outages. It never exceeds the clock.
    pub(super) outages: u64,
}

impl Origin {
    /// Whether the state needs feature level 9.
    pub(super) const fn is_used(self) -> bool {
        self.date != 0 || self.outages != 0
    }

    /// Appends nothing if the origin is unused, so that the state has the bytes and the digest of earlier releases.
    pub(super) fn encode(self, out: &mut Vec<u8>) {
        if self.is_used() {
            put_varint(out, self.date);
            put_varint(out, self.outages);
        }
    }

    pub(super) fn decode(reader: &mut Reader<'_>, clock: u64) -> Result<Self, DecodeError> {
        let origin = Self { date: reader.varint("origin")?, outages: reader.varint("outages")? };
        let is_valid = origin.is_used() && origin.date <= COUNTER_LIMIT && origin.outages <= clock;
        is_valid.then_some(origin).ok_or(DecodeError::Invalid("origin"))
    }
}
