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

use super::coverage::Coverage;
use super::cursor::slots_of;

/// The first byte of an encoded token. It makes the text start with a letter, so that no command line takes it for a
/// flag.
const TOKEN_FORMAT: u8 = 1;
/// The same for a bookmark.
const BOOKMARK_FORMAT: u8 = 2;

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

/// Like a [`ResumeToken`], for a watch that lists the keys first. It also has a text form.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Bookmark {
    pub(super) token: ResumeToken,
    /// The progress of the listing in each of the token's ranges. Empty once the watcher was told that it is synced.
    pub(super) coverage: Vec<Coverage>,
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

impl Bookmark {
    /// Whether the watcher's copy is complete.
    pub const fn is_synced(&self) -> bool {
        self.coverage.is_empty()
    }

    /// Whether the bookmark is from a watch of these keys.
    pub fn belongs_to(&self, pattern: &Pattern) -> bool {
        let ends = self.token.parts.first().zip(self.token.parts.last());
        let slots = ends.map(|((low, _), (high, _))| SlotRange { first: low.first, last: high.last });
        self.token.pattern == fingerprint(pattern) && slots == Some(slots_of(pattern))
    }

    /// Whether the listing has advanced since an earlier bookmark of the same watch, or else since its start.
    pub fn lists_more_than(&self, earlier: Option<&Self>) -> bool {
        let has_keys =
            |coverage: &&Coverage| !matches!(coverage, Coverage::Pending | Coverage::Partial(None));
        let earlier = earlier.into_iter().flat_map(|it| &it.coverage);
        self.coverage.iter().filter(has_keys).ne(earlier.filter(has_keys))
    }

    /// The number of slot ranges with their own positions.
    pub const fn ranges(&self) -> usize {
        self.token.parts.len()
    }
}

impl fmt::Display for ResumeToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write_text(f, vec![TOKEN_FORMAT], self)
    }
}

impl FromStr for ResumeToken {
    type Err = InvalidToken;

    fn from_str(text: &str) -> Result<Self, InvalidToken> {
        read_text(text, TOKEN_FORMAT, decode)
    }
}

impl fmt::Display for Bookmark {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut head = vec![BOOKMARK_FORMAT];
        put_varint(&mut head, self.coverage.len() as u64);
        self.coverage.iter().for_each(|coverage| coverage.encode(&mut head));
        write_text(f, head, &self.token)
    }
}

impl FromStr for Bookmark {
    type Err = InvalidToken;

    fn from_str(text: &str) -> Result<Self, InvalidToken> {
        read_text(text, BOOKMARK_FORMAT, |reader| {
            let ranges = reader.size(SLOTS.into(), "ranges")?;
            let coverage = (0..ranges).map(|_| Coverage::decode(reader)).collect::<Result<_, _>>()?;
            let bookmark = Self { coverage, token: decode(reader)? };
            let fits = ranges == 0 || ranges == bookmark.ranges();
            if fits { Ok(bookmark) } else { Err(DecodeError::Invalid("ranges")) }
        })
    }
}

/// Writes the bytes that `out` has, then a token, and then their checksum.
fn write_text(f: &mut fmt::Formatter<'_>, mut out: Vec<u8>, token: &ResumeToken) -> fmt::Result {
    out.extend(token.cluster.0);
    out.extend(token.pattern.to_be_bytes());
    put_varint(&mut out, token.parts.first().map_or(0, |(slots, _)| slots.first.0.into()));
    for (slots, position) in &token.parts {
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

/// Checks the format and the checksum of a text, and decodes the bytes between them.
fn read_text<T>(
    text: &str,
    format: u8,
    decode: impl FnOnce(&mut Reader<'_>) -> Result<T, DecodeError>,
) -> Result<T, InvalidToken> {
    let bytes = URL_SAFE_NO_PAD.decode(text).map_err(|_| InvalidToken)?;
    match bytes.split_last_chunk() {
        Some((body @ [first, fields @ ..], sum))
            if *first == format && crc32fast::hash(body).to_be_bytes() == *sum =>
        {
            decode(&mut Reader::new(fields)).map_err(|_| InvalidToken)
        }
        _ => Err(InvalidToken),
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
