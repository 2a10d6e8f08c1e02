//! The cache rules, and the ranges of stored keys that they cover.

use std::collections::BTreeSet;
use std::ops::Range;

use haystack_wire::database::{LEVEL_4_PREFIXES, SCRIPT_PREFIX};
use haystack_wire::message::caches::CacheRules;

use crate::tables::{Table, Trees};
use crate::tree::View;

/// Consecutive stored keys that one rule covers.
#[derive(Debug)]
struct Segment {
    start: Vec<u8>,
    /// Exclusive. `None` after the last key.
    end: Option<Vec<u8>>,
    is_volatile: bool,
}

/// Evictable keys that are adjacent in one tree.
pub(crate) struct Stretch<'a> {
    /// The records or, under a volatile rule, the deadlines.
    pub(crate) tree: View<'a>,
    pub(crate) ranks: Range<u64>,
    pub(crate) is_volatile: bool,
}

/// A cluster's cache rules, prepared for the stores of one node.
#[derive(Debug)]
pub struct Rulebook {
    rules: CacheRules,
    segments: Vec<Segment>,
}

/// The lowest key above all keys with this prefix.
fn end_of(prefix: &[u8]) -> Option<Vec<u8>> {
    let last = prefix.iter().rposition(|byte| *byte != u8::MAX)?;
    Some([&prefix[..last], &[prefix[last] + 1]].concat())
}

impl Rulebook {
    /// Prepares `rules`.
    pub fn new(rules: CacheRules) -> Self {
        // Which rule covers a key depends only on which of these prefixes it has, so it is the same between two bounds.
        let mut bounds = BTreeSet::new();
        for rule in rules.iter() {
            let reserved = LEVEL_4_PREFIXES.iter().chain([&SCRIPT_PREFIX]).map(|prefix| prefix.as_bytes());
            for name in reserved.chain([&rule.scope.prefix[..]]) {
                let prefix = [rule.scope.database.prefix(), name].concat();
                bounds.extend(end_of(&prefix));
                bounds.insert(prefix);
            }
        }
        let ends = bounds.iter().skip(1).cloned().map(Some).chain([None]);
        let segment = |(start, end): (&Vec<u8>, _)| {
            let is_volatile = rules[rules.position(start)?].policy.is_volatile();
            Some(Segment { start: start.clone(), end, is_volatile })
        };
        Self { segments: bounds.iter().zip(ends).filter_map(segment).collect(), rules }
    }

    /// The rules.
    pub const fn rules(&self) -> &CacheRules {
        &self.rules
    }

    /// Where a store's evictable keys lie. The time does not depend on their number.
    pub(crate) fn stretches<'a>(&self, trees: &'a Trees) -> impl Iterator<Item = Stretch<'a>> {
        let stretches = self.segments.iter().flat_map(|&Segment { ref start, ref end, is_volatile }| {
            let records = if is_volatile { trees.table(Table::Deadlines) } else { trees.records() };
            records.views().map(move |tree| {
                let end = end.as_ref().map_or_else(|| tree.len(), |end| tree.rank(end));
                Stretch { tree, ranks: tree.rank(start)..end, is_volatile }
            })
        });
        stretches.filter(|stretch| !stretch.ranks.is_empty())
    }
}
