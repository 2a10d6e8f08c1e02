//! The listing queries of a watcher, and their answers.

use bytes::Bytes;
use haystack_wire::database::{Database, reserved_prefix};
use haystack_wire::internal::is_within_database;
use haystack_wire::message::data::Pattern;
use haystack_wire::message::query::Query;

use super::buffer::{Buffer, Goal, UnreadPage};
use crate::data::Answer;
use crate::data::coverage::Coverage;
use crate::data::cursor::{After, Range, Since};
use crate::error::Error;

/// The default size of a page.
const PAGE_BYTES: u32 = 256 * 1024;

/// How a watcher lists its keys.
#[derive(Debug)]
pub(super) struct Pages {
    pub(super) bytes: u32,
    hides_reserved: bool,
    /// Whether the same goes for the reserved names within one of databases 1 to 15.
    is_within_database: bool,
}

impl Default for Pages {
    fn default() -> Self {
        Self { bytes: PAGE_BYTES, hides_reserved: false, is_within_database: false }
    }
}

impl Pages {
    pub(super) fn hide_reserved(&mut self, pattern: &Pattern) {
        self.hides_reserved = reserved_prefix(pattern.bytes()).is_none();
        self.is_within_database = is_within_database(pattern.bytes());
    }

    pub(super) fn hides(&self, key: &[u8]) -> bool {
        self.hides_reserved && reserved_prefix(key).is_some()
            || self.is_within_database && Database::showing(key).is_none()
    }

    pub(super) fn query(&self, range: &Range<Since, Buffer>, pattern: &Pattern, after: After) -> Query {
        // A key precedes all others of which it is a prefix, so the smallest page has it.
        let bytes = if matches!(pattern, Pattern::Key(_)) { 1 } else { self.bytes };
        range.listing(after).typed_query(pattern.bytes().clone(), bytes, true)
    }

    /// Buffers the answer to [`Self::query`]. A split changes nothing.
    pub(super) fn read(
        &self,
        range: &mut Range<Since, Buffer>,
        pattern: &Pattern,
        after: After,
        outcome: Result<Answer, Error>,
    ) -> Result<(), Error> {
        let mut page = range.listing(after.clone()).read(outcome)?;
        let end = page.end.map(|end| self.beyond_hidden(end));
        match page.at {
            Some(at) => {
                page.entries.retain(|it| pattern.matches(&it.listed.key) && !self.hides(&it.listed.key));
                let end = end.filter(|_| !matches!(pattern, Pattern::Key(_)));
                range.state.fill_page(UnreadPage { entries: page.entries.into(), after, end, at });
            }
            // The skipped keys were absent at some position after the watch's. So they are absent until they change, and
            // the replay of the next page has all such changes.
            None => range.state.coverage = Coverage::Partial(end.or(after)),
        }
        Ok(())
    }

    /// Moves the end of a page beyond the hidden keys among which it lies.
    fn beyond_hidden(&self, end: Bytes) -> Bytes {
        match reserved_prefix(&end).filter(|_| self.hides_reserved) {
            // Text follows each reserved prefix, unless a native client wrote the key.
            Some(prefix) => Bytes::from([prefix.as_bytes(), &[u8::MAX]].concat()).max(end),
            None => end,
        }
    }
}

/// A listing that starts beyond its prefix. It is empty and waits for no lock, but tells the position of a confirmed read.
pub(super) fn position_query(range: &Range<Since, Buffer>) -> Query {
    range.listing(Some(Bytes::from_static(b"b"))).query(Bytes::from_static(b"a"), 1, false)
}

/// Makes the answer to [`position_query`] the range's goal. A split changes nothing.
pub(super) fn read_position(
    range: &mut Range<Since, Buffer>,
    outcome: Result<Answer, Error>,
) -> Result<(), Error> {
    let page = range.listing(None).read(outcome)?;
    range.state.goal = page.at.map_or(Goal::Present, Goal::At);
    Ok(())
}
