//! The history of commands on collections, checked against the plain model.

use super::plain::Plain;
use crate::check::{Check, ensure};
use crate::redis::call::{Call, check_real_time};

#[derive(Debug)]
pub(in crate::redis) struct Unit {
    pub(in crate::redis) call: Call,
    pub(in crate::redis) lines: Vec<String>,
    /// The summary of each command's reply, if the unit was acknowledged.
    pub(in crate::redis) replies: Vec<Vec<i64>>,
}

#[derive(Debug, Default)]
pub(in crate::redis) struct History {
    pub(in crate::redis) writes: Vec<Unit>,
    pub(in crate::redis) reads: Vec<Unit>,
    /// The final journal, once the audit has read it.
    pub(in crate::redis) journal: Option<Vec<usize>>,
}

impl History {
    /// Replays the journal. A read must match one of the states that can have existed while it ran.
    pub(in crate::redis) fn check(&self) -> Check {
        let Some(journal) = &self.journal else { return Ok(()) };
        for (id, unit) in self.writes.iter().enumerate() {
            unit.call.check_effects(unit, journal.iter().filter(|entry| **entry == id).count())?;
        }
        let order: Vec<&Unit> = journal.iter().map(|id| &self.writes[*id]).collect();
        check_real_time("the journal", order.iter().map(|unit| unit.call))?;
        let window = |read: Call| {
            let first = order.iter().rposition(|write| write.call.precedes(read)).map_or(0, |at| at + 1);
            first..=order.iter().position(|write| read.precedes(write.call)).unwrap_or(order.len())
        };
        let mut unmatched: Vec<_> = self.reads.iter().map(|read| (window(read.call), read)).collect();
        let mut plain = Plain::default();
        for at in 0..=order.len() {
            unmatched
                .retain(|(window, read)| !window.contains(&at) || plain.run_all(&read.lines) != read.replies);
            if let Some((window, read)) = unmatched.iter().find(|(window, _)| *window.end() == at) {
                let last = plain.run_all(&read.lines);
                ensure!(
                    false,
                    Model,
                    "{read:?} matches no state after {window:?} writes; the last gives {last:?}"
                );
            }
            let Some(write) = order.get(at) else { break };
            let expected = plain.run_all(&write.lines);
            ensure!(
                !write.call.is_acknowledged() || write.replies == expected,
                Model,
                "the model replies {expected:?} to {write:?}"
            );
        }
        Ok(())
    }
}
