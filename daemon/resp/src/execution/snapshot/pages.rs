//! Divides a round of the bulk lane into requests that each take a leader little time.

use std::collections::BTreeMap;
use std::sync::Arc;

use haystack_wire::codec::Encode as _;
use haystack_wire::message::data::{Moment, Observed};
use haystack_wire::message::fetch::Selector;
use haystack_wire::message::rows::Excerpt;

use super::{Mode, Round, SELECTION_BYTES_MAX, Seen, selections_of};
use crate::execution::backend::Backend;

const KEYS_MAX: usize = 1024;
const SELECTIONS_MAX: usize = 4096;
/// The most requests in flight.
const WINDOW: usize = 4;
/// After a longer answer, one request is in flight at a time. An optimistic transaction reserves memory for only one
/// long answer.
const SHORT_ANSWER_BYTES: usize = 2 << 20;
/// After an answer was too large, pages have this many times fewer keys.
const DIVISOR: usize = 8;

#[derive(Debug)]
pub(super) struct Pages {
    keys: usize,
    window: usize,
    /// For each key whose selections need several pages, how many of them were requested.
    requested: BTreeMap<usize, usize>,
}

impl Default for Pages {
    fn default() -> Self {
        Self { keys: KEYS_MAX, window: 1, requested: BTreeMap::new() }
    }
}

impl Pages {
    /// Notes that the answer for these keys was too large.
    pub(super) fn shrink(&mut self, positions: &[usize]) {
        self.keys = self.keys.min(positions.len().div_ceil(DIVISOR));
        self.window = 1;
    }

    pub(super) fn handle_answer(&mut self, bytes: usize) {
        if bytes > SHORT_ANSWER_BYTES {
            self.window = 1;
        } else {
            self.keys = KEYS_MAX.min(2 * self.keys);
            self.window = WINDOW;
        }
    }
}

impl Round {
    pub(super) fn send_pages(&mut self, backend: &mut Backend) {
        // A latch must visit the partitions in slot order, and can grow only once it is granted.
        let window = match &self.pages {
            Some(pages) if !matches!(self.mode, Mode::Renewable { .. }) => pages.window,
            _ => 1,
        };
        while self.in_flight < window
            && let Some(page) = self.next_page()
        {
            self.request(backend, self.mode, page);
        }
    }

    /// Takes keys from the end of the first partition's list. A key with too many selections has pages of its own.
    fn next_page(&mut self) -> Option<(Vec<usize>, Vec<Selector>)> {
        let pages = self.pages.as_mut()?;
        let mut unsent = self.unsent.first_entry()?;
        let mut part = Vec::new();
        let mut selections = Vec::new();
        let mut bytes = 0;
        while part.len() < pages.keys
            && let Some(&at) = unsent.get().last()
        {
            let own = selections_of(&self.wants.selections, at);
            let requested = pages.requested.get(&at).copied();
            // Further rows are of no use if an earlier page has found no collection.
            let seen = &self.seen[at];
            let is_useless = seen.at != Default::default() && seen.collection.is_none();
            let own = if is_useless { &[] } else { &own[requested.unwrap_or(0)..] };
            bytes += self.wants.keys[at].key.len();
            let fits = |selection: &&Selector| {
                bytes += selection.encoded_len();
                bytes <= SELECTION_BYTES_MAX
            };
            let count = own.iter().take(SELECTIONS_MAX - selections.len()).take_while(fits).count();
            let is_alone = count < own.len() || requested.is_some();
            if !part.is_empty() && (is_alone || bytes > SELECTION_BYTES_MAX) {
                break;
            }
            selections.extend(own[..count].iter().map(|it| it.at(part.len() as u32)));
            part.push(at);
            if count == own.len() {
                unsent.get_mut().pop();
            }
            if is_alone {
                pages.requested.insert(at, requested.unwrap_or(0) + count);
                break;
            }
        }
        if unsent.get().is_empty() {
            unsent.remove();
        }
        Some((part, selections))
    }

    /// Whether an answer has more rows of a collection that an earlier one has found.
    pub(super) fn continues_key(&self, positions: &[usize]) -> bool {
        matches!(positions, [at] if self.seen[*at].collection.is_some())
    }

    /// Rows of another version are dropped. The evaluation misses them, and then notices the change.
    pub(super) fn add_rows(
        &mut self,
        at: usize,
        moment: Option<Moment>,
        keys: Vec<Observed>,
        excerpts: Vec<Excerpt>,
    ) {
        let seen = &mut self.seen[at];
        let is_same = matches!(&keys[..], [Observed::Present(item)] if Some(item.version) == seen.version());
        if let Some((stored, excerpt)) =
            seen.collection.as_mut().zip(excerpts.into_iter().next()).filter(|_| is_same)
        {
            let mut page = Seen { collection: Some(Arc::new(excerpt.into())), moment, ..Seen::default() };
            if let Some(first) = seen.moment {
                page.measure_from(first.time);
            }
            let Some(more) = page.collection.map(Arc::unwrap_or_clone) else { return };
            self.bytes += more.read_bytes;
            Arc::make_mut(stored).merge(more);
        }
    }
}
