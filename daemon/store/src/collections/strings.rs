//! Reads the selected parts of long strings, within a budget.

use std::collections::BTreeMap;

use bytes::Bytes;
use haystack_wire::message::data::Observed;
use haystack_wire::message::fetch::Selector;
use haystack_wire::message::patch::{Parts, WHOLE_BYTES_MAX};
use haystack_wire::message::rows::{End, Excerpt, Select, Selection};

use super::{FETCH_BYTES_MAX, FetchBudget};

/// The long strings of which a read asks for parts, by the positions of their keys.
#[derive(Debug)]
pub struct LongStrings(BTreeMap<u32, (Bytes, Parts)>);

impl LongStrings {
    /// Takes the values of those strings out of the keys' states.
    pub fn take(observed: &mut [Observed], selections: &[Selector]) -> Self {
        let mut strings = BTreeMap::new();
        for selector in selections {
            if let Selector::Parts(key) = selector
                && let Some(Observed::Present(item)) = observed.get_mut(*key as usize)
                && item.value.len() > WHOLE_BYTES_MAX
            {
                let parts = Parts { len: item.value.len(), runs: Vec::new() };
                strings.insert(*key, (core::mem::take(&mut item.value), parts));
            }
        }
        Self(strings)
    }

    /// An excerpt of each string. A range counts bytes instead of rows.
    pub fn excerpts(
        mut self,
        selections: &[Selector],
        budget: &mut FetchBudget,
    ) -> impl Iterator<Item = Excerpt> + use<> {
        for Selection { key, select, .. } in selections.iter().filter_map(Selector::rows) {
            if let Select::Range { from, skip, count, .. } = *select
                && let Some((value, parts)) = self.0.get_mut(key)
                && let Some(rest) = (value.len() as u64).checked_sub(skip)
                && let count @ 1.. = count.min(rest).min(FETCH_BYTES_MAX as u64) as usize
                && budget.charge(count)
            {
                let offset = if from == End::Front { skip as usize } else { rest as usize - count };
                // A slice would share the buffer, which the next patch would then have to copy.
                parts.runs.push((offset, Bytes::copy_from_slice(&value[offset..][..count])));
            }
        }
        self.0.into_iter().map(|(key, (_, parts))| parts.into_excerpt(key))
    }
}
