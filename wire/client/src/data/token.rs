//! The position of a watcher, and its text form.

use std::fmt;
use std::str::FromStr;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use haystack_wire::codec::{DecodeError, Reader, put_varint};
use haystack_wire::ids::{ClusterId, HistoryId, LogIndex, Slot};
use haystack_wire::message::admin::SlotRange;
use haystack_wire::message::data::Pattern;
use haystack_wire::slot::SLOTS;
use thiserror::Error;

/// The first byte of an encoded token. It makes the text start with a letter, so that no command line takes it for a
/// flag.
const FORMAT: u8 = 1;

/// The position from which a watch can resume: just after the last events returned to the caller.
///
/// Its text form is URL-safe. It has about 45 characters for one partition, plus 10 for each additional partition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ResumeToken {
    pub(super) cluster: ClusterId,
    pub(super) pattern: u32,
    /// The watch's position in each slot range. The ranges are adjacent and ascending, and there is at least one.
    pub(super) parts: Vec<(SlotRange, Position)>,
}

/// A position in a partition's change history. If the partition splits, the position is valid in both halves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Position {
    pub(super) history: HistoryId,
    /// The events of all log entries below this index have been returned to the caller.
    pub(super) index: LogIndex,
    /// Progress within the log entry at `index`, as `(slot, count)`. The caller has received all events of lower slots,
    /// and the first `count` events of `slot`.
    pub(super) within: Option<(Slot, u64)>,
}

/// The text is not a [`ResumeToken`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[error("the resume token is damaged or incomplete: pass it exactly as the watch reported it")]
#[non_exhaustive]
pub struct InvalidToken;

/// A checksum of the pattern. A token stores it to detect an attempt to resume with a different pattern.
pub(super) fn fingerprint(pattern: &Pattern) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&[u8::from(matches!(pattern, Pattern::Prefix(_)))]);
    hasher.update(pattern.bytes());
    hasher.finalize()
}

impl fmt::Display for ResumeToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut out = vec![FORMAT];
        out.extend(self.cluster.0);
        out.extend(self.pattern.to_be_bytes());
        put_varint(&mut out, self.parts.first().map_or(0, |(slots, _)| slots.first.0.into()));
        for (slots, position) in &self.parts {
            put_varint(&mut out, (slots.last.0 - slots.first.0).into());
            put_varint(&mut out, position.history.0);
            put_varint(&mut out, position.index.0);
            put_varint(&mut out, position.within.map_or(0, |(_, count)| count));
            if let Some((slot, _)) = position.within {
                put_varint(&mut out, slot.0.into());
            }
        }
        out.extend(crc32fast::hash(&out).to_be_bytes());
        f.write_str(&URL_SAFE_NO_PAD.encode(out))
    }
}

impl FromStr for ResumeToken {
    type Err = InvalidToken;

    fn from_str(text: &str) -> Result<Self, InvalidToken> {
        let bytes = URL_SAFE_NO_PAD.decode(text).map_err(|_| InvalidToken)?;
        match bytes.split_last_chunk() {
            Some((body @ [FORMAT, fields @ ..], sum)) if crc32fast::hash(body).to_be_bytes() == *sum => {
                decode(&mut Reader::new(fields)).map_err(|_| InvalidToken)
            }
            _ => Err(InvalidToken),
        }
    }
}

fn decode(reader: &mut Reader<'_>) -> Result<ResumeToken, DecodeError> {
    let slot = |number: u64| match u16::try_from(number) {
        Ok(number) if number < SLOTS => Ok(Slot(number)),
        _ => Err(DecodeError::Invalid("slot")),
    };
    let cluster = ClusterId(reader.array("cluster")?);
    let pattern = reader.u32("pattern")?;
    let mut first = reader.varint("slot")?;
    let mut parts = Vec::new();
    while parts.is_empty() || reader.remaining() > 0 {
        let last = first + reader.varint("slots")?;
        let history = HistoryId(reader.varint("history")?);
        let index = LogIndex(reader.varint("index")?);
        let within = match reader.varint("count")? {
            0 => None,
            count => Some((slot(reader.varint("slot")?)?, count)),
        };
        parts.push((
            SlotRange { first: slot(first)?, last: slot(last)? },
            Position { history, index, within },
        ));
        first = last + 1;
    }
    Ok(ResumeToken { cluster, pattern, parts })
}
