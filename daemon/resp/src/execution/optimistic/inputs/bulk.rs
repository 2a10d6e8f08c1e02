//! Plans the reads of the bulk lane, where a pass costs far more than a read.
//!
//! A pass can take seconds there, so the optimistic transaction reads far ahead. A script's loop over a list discovers
//! all its keys in one pass, and a loop of pops takes a logarithmic number of passes.

use haystack_commands::buffer::{Need, Needs, Stored};
use haystack_wire::message::rows::{End, Index, Select, Type};

use super::Inputs;

/// With more missed keys, a collection whose needed rows are known gets no preview.
const PREVIEWED_KEYS_MAX: usize = 1024;
/// Each pass reads this many times as far along a collection as the earlier ones together.
const WALK_GROWTH: u64 = 3;
/// The largest collection that is read because a similar one was needed.
const SIBLING_BYTES_MAX: u64 = 64 << 10;
/// Reading ahead may use the bytes that the transaction has left, divided by this.
const AHEAD_SHARE: usize = 2;
/// One walk may use those bytes, divided by this.
const WALK_SHARE: u64 = 8;

/// Makes the rows that a walk would read ahead required, since a leader returns few others.
fn extend_walks(need: &mut Need, stored: &Stored, budget: &mut u64) {
    let is_walk = |select: &Select, ahead: &mut u32| *ahead > 0 && matches!(select, Select::Range { .. });
    for (mut select, ahead) in need.selects.extract_if(.., is_walk).collect::<Vec<_>>() {
        if let Select::Range { index, count, .. } = &mut select {
            let wanted = (WALK_GROWTH * stored.progress(*index).1).max(ahead.into());
            let further = wanted.min(stored.elements_in(*budget / WALK_SHARE));
            *budget -= further * stored.element_bytes();
            *count = count.saturating_add(further);
        }
        need.select(select, 0);
    }
}

impl Inputs {
    /// Adds to a pass's misses what the next passes would probably miss.
    pub(in crate::execution) fn widen(&self, missed: &mut Needs) {
        let mut budget = (self.limits.result_bytes.saturating_sub(self.earlier_bytes) / AHEAD_SHARE) as u64;
        let omits_previews = missed.len() > PREVIEWED_KEYS_MAX;
        let mut ranked = None;
        for (key, need) in missed.iter_mut().filter(|(_, need)| !need.selects.is_empty()) {
            if omits_previews && need.selects.len() > 1 {
                need.selects.remove(&Select::Preview);
            }
            let Some(stored) = self.collection(key) else { continue };
            extend_walks(need, stored, &mut budget);
            let by_rank = need.selects.keys().find_map(|select| match select {
                Select::Range { index, .. } | Select::Rank { index, .. } => Some((stored.kind, *index)),
                _ => None,
            });
            ranked = by_rank.filter(|_| self.discovered.contains(key)).or(ranked);
        }
        if let Some((kind, index)) = ranked {
            self.add_siblings(missed, kind, index, budget);
        }
    }

    /// A read by rank stops a script. If the script is in a loop over its discovered keys, each would take a pass.
    fn add_siblings(&self, missed: &mut Needs, kind: Type, index: Index, mut budget: u64) {
        for (key, seen) in &self.seen {
            let Some(stored) = seen.collection.as_deref().filter(|it| it.kind == kind) else { continue };
            let (count, known) = stored.progress(index);
            let bytes = count * stored.element_bytes();
            if known < count && bytes <= SIBLING_BYTES_MAX.min(budget) && self.discovered.contains(key) {
                budget -= bytes;
                let all = Select::Range { index, from: End::Front, skip: 0, count };
                missed.entry(key.clone()).or_default().select(all, 0);
            }
        }
    }

    /// The required rows that the leaders have left out of their answers.
    pub(in crate::execution) fn unanswered(&self, missed: &Needs) -> Needs {
        let mut unanswered = Needs::new();
        for (key, need) in missed.iter().filter(|(_, need)| !need.selects.is_empty()) {
            let Some(stored) = self.collection(key) else { continue };
            for rest in need.selects.keys().filter_map(|select| stored.rest_of(select)) {
                unanswered.entry(key.clone()).or_default().select(rest, 0);
            }
        }
        unanswered
    }
}
