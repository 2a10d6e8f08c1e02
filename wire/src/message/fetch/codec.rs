//! Encodes a [`KeyRequest`] as a [`TurnRequest`], which the client library has released as an exhaustive type. The newer
//! variants use values that no earlier client sends.

use bytes::{BufMut, Bytes};

use super::{Hold, KeyRequest, Pinning, Selector};
use crate::codec::{Decode, DecodeError, Encode, Reader, VARINT_MAX, decode_whole};
use crate::ids::LogIndex;
use crate::message::rows::{End, Index, Select, Selection};
use crate::message::turn::TurnRequest;

/// The `hold_ms` of [`Hold::Renewable`].
const HOLD_RENEWABLE: u32 = u32::MAX - 1;
/// [`KeyRequest::Progress`] is a `Release` of this turn.
const PROGRESS_INQUIRY: u64 = u64::MAX;
/// A pin is an empty range beyond all rows. `Keep` skips this many from the front, and `AsOf(i)` `i` fewer from the back.
const PIN_SKIP: u64 = VARINT_MAX;
/// [`Selector::Look`] is a preview of the key at this position, which no request has.
const LOOK_KEY: u32 = u32::MAX;

#[doc(hidden)]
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
        }
    }
}

#[doc(hidden)]
impl From<Selection> for Selector {
    #[inline]
    fn from(selection: Selection) -> Self {
        let key = selection.key;
        match selection.select {
            Select::Preview if key == LOOK_KEY => Self::Look,
            Select::Dates if selection.ahead == 1 => Self::Parts(key),
            Select::Dates if selection == Selection::DATES => Self::Dates,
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

/// Selectors and selections have the same size, so this reuses the allocation.
fn convert<A, B: From<A>>(list: Vec<A>) -> Vec<B> {
    list.into_iter().map(B::from).collect()
}

#[doc(hidden)]
impl From<KeyRequest> for TurnRequest {
    fn from(request: KeyRequest) -> Self {
        match request {
            KeyRequest::Fetch { is_peek, keys, selections } => {
                Self::Fetch { is_peek, keys, selections: convert(selections) }
            }
            KeyRequest::Take { turn, hold, keys, selections } => {
                let hold_ms = if let Hold::Millis(millis) = hold { millis } else { HOLD_RENEWABLE };
                Self::Take { turn, hold_ms, keys, selections: convert(selections) }
            }
            KeyRequest::Release { turn, key } => Self::Release { turn, key },
            KeyRequest::Progress(key) => Self::Release { turn: PROGRESS_INQUIRY, key },
        }
    }
}

impl Decode for KeyRequest {
    fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Ok(match TurnRequest::decode(reader)? {
            TurnRequest::Fetch { is_peek, keys, selections } => {
                Self::Fetch { is_peek, keys, selections: convert(selections) }
            }
            TurnRequest::Take { turn, hold_ms, keys, selections } => {
                let hold = if hold_ms == HOLD_RENEWABLE { Hold::Renewable } else { Hold::Millis(hold_ms) };
                Self::Take { turn, hold, keys, selections: convert(selections) }
            }
            TurnRequest::Release { turn: PROGRESS_INQUIRY, key } => Self::Progress(key),
            TurnRequest::Release { turn, key } => Self::Release { turn, key },
        })
    }
}

impl KeyRequest {
    /// Whether the bytes of a command are such a request, judged by their tag.
    pub const fn matches(command: &[u8]) -> bool {
        TurnRequest::matches(command)
    }
}

impl TurnRequest {
    /// Whether the bytes of a command ask for the partition's progress.
    pub fn is_inquiry(command: &Bytes) -> bool {
        matches!(decode_whole(command, "turn request"), Ok(KeyRequest::Progress(_)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec::encode_whole;

    #[test]
    fn the_newer_variants_have_their_released_bytes() {
        let fetch =
            |selector| KeyRequest::Fetch { is_peek: false, keys: Vec::new(), selections: vec![selector] };
        let renewal =
            KeyRequest::Take { turn: 1, hold: Hold::Renewable, keys: Vec::new(), selections: Vec::new() };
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
            let bytes = encode_whole(&TurnRequest::from(request.clone()));
            assert_eq!(format!("{bytes:x}"), golden.replace(' ', ""));
            assert_eq!(decode_whole(&bytes, "request"), Ok(request));
        }
        assert_eq!(size_of::<Selector>(), size_of::<Selection>());
    }
}
