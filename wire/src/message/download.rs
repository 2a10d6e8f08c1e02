//! Answers that exceed one message (wire/client/src/download.rs).
//!
//! The answering node *detaches* an answer's values, and keeps them for a short time. The client fetches their
//! concatenation in pieces, and puts them back.
//!
//! Only `Wrapped` needs rights, namely those of the request in it. Without `Wrapped`, an answer with a value above 1.5 MiB
//! becomes `TooLarge`.

use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;

use super::backup::BackupReply;
use super::client::{Outcome, Refusal, RequestBody, VALUE_LIMIT};
use super::data::{EventKind, Observed, Response};
use super::format::{Amount, Plain, tagged};
use super::rows::{Found, ROW_BYTES_MAX, Row};
use crate::codec::{decode_whole, encode_whole};

pub use super::detached::{DownloadReply, Gap, Outline, PIECE_BYTES, Token};

/// The most bytes of detached values in one answer.
pub const DOWNLOAD_LIMIT: usize = 256 << 20;
/// A node drops the values of a download that no request has named for this long.
pub const DOWNLOAD_IDLE_MAX: Duration = Duration::from_secs(10);
/// The answer to a request that is not [wrapped](DownloadRequest::Wrapped), if the true answer has a long value.
pub const LONG_VALUE: Refusal = Refusal::TooLarge { limit: VALUE_LIMIT as u64 };
/// Values up to this length stay in their answer, since the store copies them anyway.
const ATTACHED_BYTES_MAX: usize = 2048;
/// Once the values that stay have this size together, only tiny ones follow them.
const ATTACHED_TOTAL_MAX: usize = 256 << 10;
const TINY_BYTES_MAX: usize = 16;

/// A request that travels like a [`Query`](super::query::Query).
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DownloadRequest {
    /// Any other request, from a client that accepts [`DownloadReply::Detached`] in place of the usual answer.
    Wrapped(RequestBody),
    /// Asks for a piece. Answered by [`DownloadReply::Piece`] or [`DownloadReply::Gone`].
    Piece {
        /// The download.
        token: Token,
        /// The piece's number, from 0.
        number: u32,
    },
    /// Drops a download's values. It has no answer.
    End(Token),
}

impl DownloadRequest {
    /// Whether the bytes of a command are an encoded download request, judged by their tag.
    pub const fn matches(command: &[u8]) -> bool {
        matches!(command, [57..=59, ..])
    }

    /// Encodes the request as a command.
    pub fn to_body(&self) -> RequestBody {
        RequestBody::Command(encode_whole(self))
    }
}

impl From<DownloadReply> for Outcome {
    fn from(reply: DownloadReply) -> Self {
        Self::Download(Box::new(reply))
    }
}

impl Outline {
    /// Divides an answer into its outline and its detached values.
    pub fn detach(mut outcome: Outcome) -> (Self, Vec<Bytes>) {
        let mut gaps = Vec::new();
        let mut values = Vec::new();
        let mut position = 0;
        let mut attached = 0;
        outcome.visit_values(&mut |value, _| {
            if value.len() > if attached < ATTACHED_TOTAL_MAX { ATTACHED_BYTES_MAX } else { TINY_BYTES_MAX } {
                gaps.push(Gap { position, len: value.len() as u32 });
                values.push(core::mem::take(value));
            }
            position += 1;
            attached += value.len();
        });
        (Self { outcome: encode_whole(&outcome), gaps }, values)
    }

    /// The inverse of [`Self::detach`]. Returns `None` if the outline is invalid.
    pub fn attach(&self, values: impl IntoIterator<Item = Bytes>) -> Option<Outcome> {
        let mut outcome: Outcome = decode_whole(&self.outcome, "outline").ok()?;
        let mut gaps = self.gaps.iter().zip(values).peekable();
        let mut position = 0;
        outcome.visit_values(&mut |value, _| {
            if let Some((_, detached)) = gaps.next_if(|(gap, _)| gap.position == position) {
                *value = detached;
            }
            position += 1;
        });
        gaps.next().is_none().then_some(outcome)
    }

    /// Where the detached values lie in the download.
    pub fn layout(&self) -> Layout {
        let ends = self.gaps.iter().scan(0, |end: &mut usize, gap| {
            *end = end.saturating_add(gap.len as usize);
            Some(*end)
        });
        Layout { ends: ends.collect() }
    }
}

/// Maps the pieces of a download to its values.
#[derive(Clone, Debug)]
pub struct Layout {
    /// The offset after each value.
    ends: Vec<usize>,
}

impl Layout {
    /// The total length of the values.
    pub fn bytes(&self) -> usize {
        self.ends.last().copied().unwrap_or(0)
    }

    /// The number of pieces.
    pub fn pieces(&self) -> u32 {
        self.bytes().div_ceil(PIECE_BYTES) as u32
    }

    /// The contents of a piece, in order: the index of a value, and a range of its bytes.
    pub fn spans(&self, piece: u32) -> impl Iterator<Item = (usize, Range<usize>)> {
        let from = (piece as usize).saturating_mul(PIECE_BYTES);
        let to = from.saturating_add(PIECE_BYTES);
        (self.ends.partition_point(|end| *end <= from)..self.ends.len()).map_while(move |index| {
            let start = index.checked_sub(1).map_or(0, |previous| self.ends[previous]);
            (start < to).then(|| (index, from.max(start) - start..to.min(self.ends[index]) - start))
        })
    }
}

impl Outcome {
    /// Whether a value or a row is longer than any message may carry. The outcome is not changed.
    #[inline]
    pub fn has_long_value(&mut self) -> bool {
        let mut is_found = false;
        self.visit_values(&mut |value, limit| is_found |= value.len() > limit);
        is_found
    }

    /// The answer for a client that cannot receive this one.
    #[cold]
    pub fn too_large(&self) -> Self {
        match self {
            Self::Response(response)
                if matches!(
                    **response,
                    Response::Items { .. }
                        | Response::Observed { .. }
                        | Response::Fetched { .. }
                        | Response::Timed { .. }
                ) =>
            {
                Response::TooLarge.into()
            }
            _ => Self::Refused(LONG_VALUE),
        }
    }

    /// Calls `visit` with each stored value that may be long, and with its greatest length in a message.
    #[inline]
    fn visit_values(&mut self, visit: &mut impl FnMut(&mut Bytes, usize)) {
        match self {
            Self::Read { found: Some(found), .. } | Self::Stale { found: Some(found), .. } => {
                visit(&mut found.value, VALUE_LIMIT);
            }
            Self::Page { pairs, .. } => pairs.iter_mut().for_each(|pair| visit(&mut pair.value, VALUE_LIMIT)),
            Self::Response(response) => visit_response(response, visit),
            Self::Backup(reply) => visit_backup(reply, visit),
            _ => {}
        }
    }
}

#[inline(never)]
fn visit_response(response: &mut Response, visit: &mut impl FnMut(&mut Bytes, usize)) {
    let mut string = |value: &mut Bytes| visit(value, VALUE_LIMIT);
    match response {
        Response::Items { items, .. } => items.iter_mut().flatten().for_each(|it| string(&mut it.value)),
        Response::Page { entries, .. } => entries.iter_mut().for_each(|it| string(&mut it.item.value)),
        Response::TypedPage { entries, .. } => {
            entries.iter_mut().for_each(|it| string(&mut it.listed.item.value));
        }
        Response::Changes { events, .. } | Response::TypedChanges { events, .. } => {
            for event in events {
                if let EventKind::Put(value) = &mut event.kind {
                    string(value);
                }
            }
        }
        Response::Observed { keys, .. } | Response::Fetched { keys, .. } | Response::Timed { keys, .. } => {
            for key in keys {
                if let Observed::Present(item) = key {
                    string(&mut item.value);
                }
            }
        }
        _ => {}
    }
    let (Response::Fetched { excerpts, .. } | Response::Timed { excerpts, .. }) = response else { return };
    for found in excerpts.iter_mut().flat_map(|excerpt| &mut excerpt.found) {
        match found {
            Found::Row(state) => state.value.iter_mut().for_each(|value| visit(value, ROW_BYTES_MAX)),
            Found::Rows { rows, .. } => visit_rows(rows, visit),
            Found::Rank { .. } | Found::Mismatches { .. } | Found::Fields(_) => {}
        }
    }
}

#[inline(never)]
fn visit_backup(reply: &mut BackupReply, visit: &mut impl FnMut(&mut Bytes, usize)) {
    match reply {
        BackupReply::Page(page) => {
            let locked = page.locked.iter_mut().filter_map(|locked| locked.item.as_mut());
            for item in page.entries.iter_mut().map(|listed| &mut listed.item).chain(locked) {
                visit(&mut item.value, VALUE_LIMIT);
            }
            page.collections.iter_mut().for_each(|collection| visit_rows(&mut collection.rows.rows, visit));
        }
        BackupReply::Rows(Some(page)) => visit_rows(&mut page.rows, visit),
        _ => {}
    }
}

fn visit_rows(rows: &mut [Row], visit: &mut impl FnMut(&mut Bytes, usize)) {
    rows.iter_mut().for_each(|row| visit(&mut row.value, ROW_BYTES_MAX));
}

tagged!(DownloadRequest {
    57 => Wrapped(body: Plain),
    58 => Piece { token: Plain, number: Amount },
    59 => End(token: Plain),
});

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::LogIndex;
    use crate::message::data::{Item, UNCOMMITTED};

    fn items(lens: &[usize]) -> Outcome {
        let item = |len: &usize| {
            let value = (0..*len).map(|at| (at % 251) as u8).collect();
            Some(Item { value, version: UNCOMMITTED, ttl_ms: None, date: None })
        };
        Response::Items { at: LogIndex(7), items: lens.iter().map(item).collect() }.into()
    }

    #[test]
    fn the_pieces_of_detached_values_restore_the_answer() {
        let outcome = items(&[3, PIECE_BYTES, 0, 5000, ATTACHED_BYTES_MAX, VALUE_LIMIT + 1, 3000]);
        let (outline, values) = Outline::detach(outcome.clone());
        assert_eq!(outline.gaps.iter().map(|gap| gap.position).collect::<Vec<_>>(), [1, 3, 5, 6]);
        let layout = outline.layout();
        let mut copies = vec![Vec::new(); values.len()];
        for piece in 0..layout.pieces() {
            let len: usize = layout.spans(piece).map(|(_, range)| range.len()).sum();
            assert_eq!(len, PIECE_BYTES.min(layout.bytes() - piece as usize * PIECE_BYTES));
            layout.spans(piece).for_each(|(at, range)| copies[at].extend_from_slice(&values[at][range]));
        }
        assert_eq!(layout.spans(layout.pieces()).count() + layout.spans(u32::MAX).count(), 0);
        assert!(outline.attach(copies.into_iter().map(Bytes::from)) == Some(outcome));
    }

    #[test]
    fn many_short_values_do_not_fill_the_outline() {
        let (outline, values) = Outline::detach(items(&[ATTACHED_BYTES_MAX; 200]));
        assert_eq!(values.len(), 200 - ATTACHED_TOTAL_MAX / ATTACHED_BYTES_MAX);
        assert!(outline.outcome.len() < ATTACHED_TOTAL_MAX + 4096);
    }

    #[test]
    fn only_a_value_beyond_the_limit_is_long() {
        assert!(!items(&[VALUE_LIMIT, VALUE_LIMIT]).has_long_value());
        assert!(items(&[1, VALUE_LIMIT + 1]).has_long_value());
    }

    #[test]
    fn an_outline_with_a_gap_beyond_its_values_is_invalid() {
        let (mut outline, values) = Outline::detach(items(&[5000]));
        outline.gaps[0].position = 1;
        assert_eq!(outline.attach(values), None);
    }
}
