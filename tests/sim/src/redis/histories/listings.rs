//! Units that add keys to a set and list it. They must have an order that explains every listing.

use std::collections::BTreeMap;

use super::flushes::Span;
use crate::check::{Check, ensure};
use crate::redis::call::WriteOutcome;

/// The number of units that use one set. Each is a bit of a `u64`.
pub(crate) const UNITS_PER_SET: usize = 48;

#[derive(Debug)]
struct Unit {
    span: Span,
    outcome: WriteOutcome,
    /// The keys that the unit adds, which no other unit writes.
    added: Vec<String>,
    /// The prefixes that the unit has listed, each with the keys found.
    listed: BTreeMap<String, Vec<String>>,
}

#[derive(Debug, Default)]
pub(crate) struct History {
    units: Vec<Unit>,
    /// The running units that list and add, by ID, each with its last prefix and its key.
    pub(crate) running: BTreeMap<usize, (String, String)>,
}

impl History {
    /// The ID of the next unit.
    pub(crate) const fn next_id(&self) -> usize {
        self.units.len()
    }

    /// Adds a unit of unknown outcome. If its gateway dies, it never ends.
    pub(crate) fn begin(&mut self, start: u64, added: Vec<String>) {
        let first_of_set = self.units.len() / UNITS_PER_SET * UNITS_PER_SET;
        self.running.retain(|id, _| *id >= first_of_set);
        let span = Span { start, end: u64::MAX };
        self.units.push(Unit { span, outcome: WriteOutcome::Unknown, added, listed: BTreeMap::new() });
    }

    pub(crate) fn end(
        &mut self,
        id: usize,
        outcome: WriteOutcome,
        now: u64,
        listed: BTreeMap<String, Vec<String>>,
    ) {
        self.running.remove(&id);
        let unit = &mut self.units[id];
        unit.outcome = outcome;
        unit.listed = listed;
        if outcome != WriteOutcome::Unknown {
            unit.span.end = now;
        }
    }

    pub(crate) fn check(&self) -> Check {
        self.units.chunks(UNITS_PER_SET).try_for_each(check_set)
    }
}

/// A unit precedes those that find its keys or begin after its end, and follows those that miss its keys.
fn check_set(units: &[Unit]) -> Check {
    let mut successors = vec![0_u64; units.len()];
    for (at, reader) in units.iter().enumerate() {
        for (other, writer) in units.iter().enumerate().filter(|(other, _)| *other != at) {
            successors[other] |= u64::from(writer.span.end < reader.span.start) << at;
            for (prefix, found) in &reader.listed {
                for key in writer.added.iter().filter(|key| key.starts_with(prefix)) {
                    let is_refused = writer.outcome == WriteOutcome::Never;
                    if found.contains(key) {
                        ensure!(!is_refused, Definite, "{key} was listed, although its write had no effect");
                        successors[other] |= 1 << at;
                    } else if !is_refused {
                        successors[at] |= 1 << other;
                    }
                }
            }
        }
    }
    for middle in 0..units.len() {
        let further = successors[middle];
        successors.iter_mut().filter(|it| **it >> middle & 1 == 1).for_each(|it| *it |= further);
    }
    let cycle = units.iter().enumerate().filter(|(at, _)| successors[*at] >> at & 1 == 1);
    let cycle: Vec<_> = cycle.map(|(_, unit)| unit).collect();
    ensure!(cycle.is_empty(), Listing, "no order of these units explains their listings: {cycle:?}");
    Ok(())
}
