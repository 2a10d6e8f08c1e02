//! Continues the searches of lists between two passes.
//!
//! One answer serves only a part of a long search, or a few short ones. Each search therefore goes on until it has found
//! its value, or has doubled the distance that its command has covered. The number of passes is then logarithmic, and a
//! command that stops early, at a limit of its own, wastes no more than it has used.

use bytes::Bytes;
use haystack_commands::buffer::Needs;
use haystack_wire::message::rows::{End, Select};

use super::inputs::Inputs;

/// The most searches in a further request, since one answer rarely serves more.
const REQUESTED_MAX: usize = 8;

#[derive(Debug)]
struct Search {
    key: Bytes,
    from: End,
    skip: u64,
    value: Bytes,
}

impl Search {
    /// The read that continues the search, unless it has gone far enough.
    fn rest(&self, inputs: &Inputs) -> Option<Select> {
        let Self { key, from, skip: start, value } = self;
        let skip = inputs.collection(key)?.unsearched(value, *from, *start)?;
        (skip <= start.saturating_mul(2)).then(|| Select::Search { from: *from, skip, value: value.clone() })
    }
}

/// The searches that a pass has missed, and that may be unfinished.
#[derive(Debug, Default)]
pub(super) struct Searches(Vec<Search>);

impl Searches {
    pub(super) fn of(missed: &Needs) -> Self {
        let selects = missed.iter().flat_map(|(key, need)| need.selects.keys().map(move |it| (key, it)));
        let searches = selects.filter_map(|(key, select)| {
            let Select::Search { from, skip, value } = select else { return None };
            Some(Search { key: key.clone(), from: *from, skip: *skip, value: value.clone() })
        });
        Self(searches.collect())
    }

    /// Adds the next reads to a request. It adds none once all searches have finished.
    pub(super) fn add_next(&mut self, inputs: &Inputs, needs: &mut Needs) {
        let mut requested = Vec::new();
        while requested.len() < REQUESTED_MAX
            && let Some(search) = self.0.pop()
        {
            if let Some(rest) = search.rest(inputs) {
                needs.entry(search.key.clone()).or_default().select(rest, 0);
                requested.push(search);
            }
        }
        self.0.append(&mut requested);
    }
}
