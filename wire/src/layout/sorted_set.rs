//! A sorted set has two rows per member, and no metadata.
//!
//! | Index | Subkey | Value |
//! |---|---|---|
//! | `Names` | [`names::subkey`] of the member | The score, and the part of the member that the subkey lacks |
//! | `Order` | The score, and the member | The part of the member that the subkey lacks |

use bytes::Bytes;

use super::names;
use crate::message::rows::Row;

/// Members with equal scores are ordered by this many bytes, and then by their digests.
pub const ORDERED_BYTES_MAX: usize = 1024;
const SCORE_BYTES: usize = 8;
const SIGN: u64 = 1 << 63;

/// A member and its score.
#[derive(Clone, Debug, PartialEq)]
pub struct Scored {
    /// The member.
    pub member: Bytes,
    /// The score, which is never NaN.
    pub score: f64,
}

/// Maps a score to a number with the same order. Both zeros get the same number.
pub fn sortable(score: f64) -> u64 {
    let bits = (score + 0.0).to_bits();
    if bits & SIGN == 0 { bits | SIGN } else { !bits }
}

/// The score at the start of an `Order` row's subkey, or of a `Names` row's value.
pub fn score_of(bytes: &[u8]) -> f64 {
    let bits = bytes.first_chunk().map_or(SIGN, |bits| u64::from_be_bytes(*bits));
    f64::from_bits(if bits & SIGN == 0 { !bits } else { bits ^ SIGN })
}

impl Scored {
    /// The value of the member's row in `Names`.
    pub fn name_value(&self) -> Bytes {
        [&sortable(self.score).to_be_bytes()[..], &names::tail(&self.member)].concat().into()
    }

    /// The member's row in `Order`.
    pub fn order_row(&self) -> Row {
        Row {
            subkey: names::shortened(&sortable(self.score).to_be_bytes(), &self.member, ORDERED_BYTES_MAX),
            value: names::omitted(&self.member, ORDERED_BYTES_MAX),
        }
    }

    /// Decodes a row of `Names`.
    pub fn from_name_row(Row { subkey, value }: &Row) -> Self {
        Self {
            member: names::name(subkey, value.get(SCORE_BYTES..).unwrap_or_default()),
            score: score_of(value),
        }
    }

    /// Decodes a row of `Order`.
    pub fn from_order_row(Row { subkey, value }: &Row) -> Self {
        Self {
            member: names::restored(subkey, SCORE_BYTES, ORDERED_BYTES_MAX, value),
            score: score_of(subkey),
        }
    }
}
