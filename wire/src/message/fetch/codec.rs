//! The encoding of a [`KeyRequest`]. Some variants have the bytes of others, with values that those never have.

use bytes::{BufMut, Bytes};

use super::{Hold, KeyRequest, Pinning, Selector};
use crate::codec::{Decode, DecodeError, Encode, Reader, VARINT_MAX};
use crate::ids::LogIndex;
use crate::message::data::KEYS_MAX;
use crate::message::format::{Amount, Blob, Fixed, Flag, Format, Many, Plain, tagged};
use crate::message::limits::KEY_LIMIT;
use crate::message::rows::{End, Index, SELECTIONS_MAX, Select, Selection};

const KEY: Blob = Blob(KEY_LIMIT);
const KEYS: Many<Plain> = Many::of(KEYS_MAX, 1, Plain);
const SELECTIONS: Many<Plain> = Many::of(SELECTIONS_MAX, 3, Plain);
/// The milliseconds of [`Hold::Renewable`].
const HOLD_RENEWABLE: u32 = u32::MAX - 1;
/// [`KeyRequest::Progress`] is a `Release` of this latch.
const PROGRESS_INQUIRY: [u8; 8] = u64::MAX.to_be_bytes();
/// A pin is an empty range beyond all rows. `Keep` skips this many from the front, and `AsOf(i)` `i` fewer from the back.
const PIN_SKIP: u64 = VARINT_MAX;
/// [`Selector::Look`] is a preview of the key at this position, which no request has.
const LOOK_KEY: u32 = u32::MAX;

impl From<Selector> for Selection {
    #[inline]
    fn from(selector: Selector) -> Self {
        let pin = |key, from, skip| Self {
            key,
            select: Select::Range { index: Index::Names, from, skip, count: 0 },
            ahead: 0,
        };
        match selector {
            Selector::Rows(selection) => selection,
            Selector::Parts(key) => Self { key, select: Select::Dates, ahead: 1 },
            Selector::Pin(key, Pinning::Keep) => pin(key, End::Front, PIN_SKIP),
            Selector::Pin(key, Pinning::AsOf(index)) => pin(key, End::Back, PIN_SKIP - index.0),
            Selector::Look => Self { key: LOOK_KEY, select: Select::Preview, ahead: 0 },
            Selector::Dates => Self::DATES,
            Selector::Moment => Self { key: 0, select: Select::Time(None), ahead: 0 },
            Selector::Watch => Self { key: 0, select: Select::Time(None), ahead: 1 },
            Selector::DueAt(key, time) => Self { key, select: Select::Time(Some(time)), ahead: 0 },
        }
    }
}

impl From<Selection> for Selector {
    #[inline]
    fn from(selection: Selection) -> Self {
        let key = selection.key;
        match selection.select {
            Select::Preview if key == LOOK_KEY => Self::Look,
            Select::Dates if selection.ahead == 1 => Self::Parts(key),
            Select::Dates if selection == Selection::DATES => Self::Dates,
            Select::Time(None) if selection.ahead == 1 => Self::Watch,
            Select::Time(None) => Self::Moment,
            Select::Time(Some(time)) => Self::DueAt(key, time),
            Select::Range { index: Index::Names, from: End::Front, skip: PIN_SKIP, count: 0 } => {
                Self::Pin(key, Pinning::Keep)
            }
            Select::Range { index: Index::Names, from: End::Back, skip, count: 0 } if skip > PIN_SKIP / 2 => {
                Self::Pin(key, Pinning::AsOf(LogIndex(PIN_SKIP.saturating_sub(skip))))
            }
            _ => Self::Rows(selection),
        }
    }
}

impl Encode for Selector {
    fn encode<B: BufMut>(&self, out: &mut B) {
        Selection::from(self.clone()).encode(out);
    }

    fn encoded_len(&self) -> usize {
        self.rows().map_or_else(|| Selection::from(self.clone()).encoded_len(), Encode::encoded_len)
    }
}

impl Decode for Selector {
    #[inline]
    fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Selection::decode(reader).map(Self::from)
    }
}

/// The format of a [`Hold`].
struct Millis;

impl Millis {
    const fn of(hold: Hold) -> u32 {
        if let Hold::Millis(millis) = hold { millis } else { HOLD_RENEWABLE }
    }
}

impl Format<Hold> for Millis {
    fn len(&self, hold: &Hold) -> usize {
        Amount.len(&Self::of(*hold))
    }
    fn put<B: BufMut>(&self, hold: &Hold, out: &mut B) {
        Amount.put(&Self::of(*hold), out);
    }
    fn get(&self, reader: &mut Reader<'_>, field: &'static str) -> Result<Hold, DecodeError> {
        let millis = Amount.get(reader, field)?;
        Ok(if millis == HOLD_RENEWABLE { Hold::Renewable } else { Hold::Millis(millis) })
    }
}

/// The format of the key of a [`KeyRequest::Progress`].
struct Inquiry;

impl Inquiry {
    fn matches(bytes: &[u8]) -> bool {
        bytes.starts_with(&PROGRESS_INQUIRY)
    }
}

impl Format<Bytes> for Inquiry {
    fn len(&self, key: &Bytes) -> usize {
        PROGRESS_INQUIRY.len() + KEY.len(key)
    }
    fn put<B: BufMut>(&self, key: &Bytes, out: &mut B) {
        out.put_slice(&PROGRESS_INQUIRY);
        KEY.put(key, out);
    }
    fn get(&self, reader: &mut Reader<'_>, field: &'static str) -> Result<Bytes, DecodeError> {
        reader.take(PROGRESS_INQUIRY.len(), field)?;
        KEY.get(reader, field)
    }
}

impl KeyRequest {
    /// Whether the bytes of a command are such a request, judged by their tag.
    pub const fn matches(command: &[u8]) -> bool {
        matches!(command, [37..=39, ..])
    }
}

tagged!(KeyRequest {
    37 => Fetch { is_peek: Flag, keys: KEYS, selections: SELECTIONS },
    38 => Take { latch: Fixed, hold: Millis, keys: KEYS, selections: SELECTIONS },
    39 if Inquiry::matches => Progress(key: Inquiry),
    39 => Release { latch: Fixed, key: KEY },
});

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec::{decode_whole, encode_whole};

    #[test]
    fn the_newer_variants_have_their_released_bytes() {
        let fetch =
            |selector| KeyRequest::Fetch { is_peek: false, keys: Vec::new(), selections: vec![selector] };
        let renewal =
            KeyRequest::Take { latch: 1, hold: Hold::Renewable, keys: Vec::new(), selections: Vec::new() };
        for (request, golden) in [
            (KeyRequest::Progress("k".into()), "27 ffffffffffffffff 01 6b"),
            (renewal, "26 0000000000000001 c0000000fffffffe 00 00"),
            (fetch(Selector::Dates), "25 00 00 01 00 06 00"),
            (fetch(Selector::Look), "25 00 00 01 c0000000ffffffff 04 00"),
            (fetch(Selector::Parts(3)), "25 00 00 01 03 06 01"),
            (fetch(Selector::Pin(3, Pinning::Keep)), "25 00 00 01 03 03 01 01 ffffffffffffffff 00 00"),
            (
                fetch(Selector::Pin(3, Pinning::AsOf(LogIndex(0)))),
                "25 00 00 01 03 03 01 02 ffffffffffffffff 00 00",
            ),
            (
                fetch(Selector::Pin(3, Pinning::AsOf(LogIndex(1 << 50)))),
                "25 00 00 01 03 03 01 02 fffbffffffffffff 00 00",
            ),
        ] {
            let bytes = encode_whole(&request);
            assert_eq!(format!("{bytes:x}"), golden.replace(' ', ""));
            assert_eq!(decode_whole(&bytes, "request"), Ok(request));
        }
    }
}
