//! Integers of up to 64 bits at any bit offset of a string.

use std::ops::Range;

use bytes::Bytes;
use haystack_wire::message::data::parse_number;

use crate::protocol::{Reply, lowercase};

/// What happens to a number that does not fit its field.
#[derive(Clone, Copy, Debug)]
pub(super) enum Overflow {
    Wrap,
    Saturate,
    Fail,
}

impl Overflow {
    pub(super) fn parse(word: &[u8]) -> Result<Self, Reply> {
        match &*lowercase(word) {
            b"wrap" => Ok(Self::Wrap),
            b"sat" => Ok(Self::Saturate),
            b"fail" => Ok(Self::Fail),
            _ => Err(Reply::error("ERR Invalid OVERFLOW type specified")),
        }
    }
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Field {
    /// The position of the most significant bit.
    offset: u32,
    /// The number of bits.
    width: u32,
    is_signed: bool,
}

fn parse_offset(digits: &[u8], unit: u32) -> Result<u32, Reply> {
    let offset = parse_number(digits).and_then(|number| u32::try_from(number).ok()?.checked_mul(unit));
    offset.ok_or(Reply::error("ERR bit offset is not an integer or out of range"))
}

impl Field {
    pub(super) fn parse_bit(offset: &[u8]) -> Result<Self, Reply> {
        Ok(Self { offset: parse_offset(offset, 1)?, width: 1, is_signed: false })
    }

    /// Parses a type such as `i16`, and an offset. An offset after `#` counts fields instead of bits.
    pub(super) fn parse(kind: &[u8], offset: &[u8]) -> Result<Self, Reply> {
        let (is_signed, width) = match kind.split_first().map(|(sign, digits)| (sign, parse_number(digits))) {
            Some((b'i', Some(width @ 1..=64))) => (true, width as u32),
            Some((b'u', Some(width @ 1..=63))) => (false, width as u32),
            _ => {
                return Err(Reply::error(
                    "ERR Invalid bitfield type. Use something like i16 u8. Note that u64 is not supported but i64 is.",
                ));
            }
        };
        let (digits, unit) = offset.strip_prefix(b"#").map_or((offset, 1), |digits| (digits, width));
        Ok(Self { offset: parse_offset(digits, unit)?, width, is_signed })
    }

    /// The bytes that hold the field.
    pub(super) const fn bytes(self) -> Range<usize> {
        let first = self.offset as usize / 8;
        first..first + (self.offset % 8 + self.width).div_ceil(8) as usize
    }

    /// Those of a field's [bytes](Self::bytes) that its string has, padded with zeros.
    pub(super) fn window(bytes: &[u8]) -> i128 {
        i128::from_be_bytes(std::array::from_fn(|at| bytes.get(at).copied().unwrap_or(0)))
    }

    /// The number of bits after the field in its window.
    const fn shift(self) -> u32 {
        i128::BITS - self.offset % 8 - self.width
    }

    const fn mask(self) -> i128 {
        (1 << self.width) - 1
    }

    const fn min(self) -> i128 {
        if self.is_signed { -1 << (self.width - 1) } else { 0 }
    }

    const fn wrap(self, number: i128) -> i64 {
        (((number - self.min()) & self.mask()) + self.min()) as i64
    }

    pub(super) const fn get(self, window: i128) -> i64 {
        self.wrap(window >> self.shift() & self.mask())
    }

    /// The field's [bytes](Self::bytes) after it is set to a number.
    pub(super) fn set(self, window: i128, number: i64) -> Bytes {
        let window =
            window & !(self.mask() << self.shift()) | (i128::from(number) & self.mask()) << self.shift();
        Bytes::copy_from_slice(&window.to_be_bytes()[..self.bytes().len()])
    }

    /// The value of an argument of `SET`. As in Redis, an unsigned field takes a negative number for a very large one.
    pub(super) fn widen(self, number: i64) -> i128 {
        if self.is_signed { number.into() } else { number.cast_unsigned().into() }
    }

    /// The value to store for a number, or `None` if the subcommand fails.
    pub(super) fn fit(self, number: i128, overflow: Overflow) -> Option<i64> {
        let nearest = number.clamp(self.min(), self.min() + self.mask());
        match overflow {
            Overflow::Wrap => Some(self.wrap(number)),
            Overflow::Fail if nearest != number => None,
            Overflow::Saturate | Overflow::Fail => Some(nearest as i64),
        }
    }
}
