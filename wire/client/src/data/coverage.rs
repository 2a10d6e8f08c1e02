//! Which keys of a range a watcher has been given, while its watch starts from the current state.
//!
//! A listing alone is no state of its partition, because its pages are read at different log positions. A watch therefore
//! takes turns in each range:
//!
//! 1. It reads a page at position `at`. The earlier keys are still as they were at the watch's own position.
//! 2. It replays the changes up to `at`, without those that the page already shows, and without those of later keys.
//!
//! After each replay, all listed keys are as they were at one position. No key moves backward, and the partition has to
//! keep its changes only for the time of one page, however long the listing takes.

use bytes::Bytes;
use haystack_wire::codec::{DecodeError, Reader, put_bytes, put_varint};
use haystack_wire::ids::LogIndex;
use haystack_wire::message::client::KEY_LIMIT;
use haystack_wire::message::data::Event;

use super::cursor::After;

/// The keys of a range that the watcher's copy has.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Coverage {
    /// None, and the range waits for its turn.
    Pending,
    /// The keys up to this one, if any, as they were at the watch's position.
    Partial(After),
    /// The keys up to `after` in the same way, and those from there up to `end` as they were at `at`. Without an `end`, no
    /// key follows.
    Replaying { after: After, end: Option<Bytes>, at: LogIndex },
    /// All keys, as they were at the watch's position.
    Complete,
}

impl Coverage {
    /// Whether the copy needs this change. A later page shows the result of any change to a later key.
    pub(super) fn needs(&self, event: &Event) -> bool {
        let is_within = |bound: &Option<Bytes>| bound.as_ref().is_some_and(|bound| event.key <= *bound);
        match self {
            Self::Pending => false,
            Self::Partial(after) => is_within(after),
            Self::Replaying { after, end, at } => {
                is_within(after) || (end.is_none() || is_within(end)) && event.version.index >= *at
            }
            Self::Complete => true,
        }
    }

    /// Ends the replay if the copy has all changes below `position`.
    pub(super) fn reach(&mut self, position: LogIndex) {
        if let Self::Replaying { end, at, .. } = self
            && *at <= position
        {
            *self = end.take().map_or(Self::Complete, |end| Self::Partial(Some(end)));
        }
    }

    pub(super) const fn is_listing(&self) -> bool {
        matches!(self, Self::Partial(_) | Self::Replaying { .. })
    }

    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        match self {
            // A range without any key loses nothing by beginning again, and its position then cannot grow old.
            Self::Pending | Self::Partial(None) => out.push(0),
            Self::Partial(Some(after)) => {
                out.push(1);
                put_bytes(out, after);
            }
            Self::Replaying { after, end, at } => {
                out.push(2);
                for key in [after, end] {
                    out.push(key.is_some().into());
                    key.iter().for_each(|key| put_bytes(out, key));
                }
                put_varint(out, at.0);
            }
            Self::Complete => out.push(3),
        }
    }

    pub(super) fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let optional_key =
            |reader: &mut Reader<'_>| reader.bool("key")?.then(|| reader.bytes(KEY_LIMIT, "key")).transpose();
        Ok(match reader.u8("coverage")? {
            0 => Self::Pending,
            1 => Self::Partial(Some(reader.bytes(KEY_LIMIT, "key")?)),
            2 => Self::Replaying {
                after: optional_key(reader)?,
                end: optional_key(reader)?,
                at: LogIndex(reader.varint("index")?),
            },
            3 => Self::Complete,
            _ => return Err(DecodeError::Invalid("coverage")),
        })
    }
}
