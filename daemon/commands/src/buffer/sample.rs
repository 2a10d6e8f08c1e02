//! Picks random elements of a collection, uniformly.
//!
//! A draw picks a *stored* rank, and tries again if that row has been removed. The earlier commands of an optimistic
//! transaction therefore rarely affect the pick, and the row that one pass has missed is the row that the next pass uses.

use std::collections::BTreeSet;

use haystack_wire::message::rows::{End, Row, Select};

use super::{Collection, Draft, costs, over_limit, random, row_bytes};
use crate::protocol::Reply;

/// The most future draws of a script whose rows are read in advance.
const PREDICTED_DRAWS_MAX: usize = 4096;

impl Collection<'_> {
    /// Random rows of the main index: up to `count` distinct ones, or exactly `-count` that may repeat.
    pub(crate) fn sample(&mut self, count: i64) -> Result<Vec<Row>, Reply> {
        let len = self.len();
        let is_distinct = count > 0;
        let count = if is_distinct { count.unsigned_abs().min(len) } else { count.unsigned_abs() };
        if len == 0 || count == 0 {
            return Ok(Vec::new());
        }
        self.check_read(count)?;
        self.buffer.allocate(count as usize * costs::used_row(self.kind, self.kind.main_index()))?;
        let rows = if 2 * count < len {
            self.draw(count, is_distinct)?
        } else {
            self.draw_from_all(count, is_distinct)?
        };
        let bytes = row_bytes(&rows);
        let limit = self.limits().result_bytes;
        if bytes > limit as u64 {
            return Err(over_limit(&format!("return more than {limit} bytes; use a smaller count")));
        }
        self.buffer.meter.allocate(costs::joined_names(self.kind, &rows));
        self.buffer.spend(count, bytes).map(|()| rows)
    }

    fn draw_from_all(&mut self, count: u64, is_distinct: bool) -> Result<Vec<Row>, Reply> {
        let mut rows = self.all()?;
        let draw = |_| {
            let at = random(&mut self.buffer.seed, rows.len() as u64) as usize;
            if is_distinct { rows.swap_remove(at) } else { rows[at].clone() }
        };
        Ok((0..count).map(draw).collect())
    }

    fn draw(&mut self, count: u64, is_distinct: bool) -> Result<Vec<Row>, Reply> {
        let index = self.kind.main_index();
        self.buffer.spend(count, 0)?;
        // Each draw may miss its row.
        self.buffer.allocate(count as usize * costs::SELECTION)?;
        self.place(index)?;
        let Some(Draft { stored, pending, .. }) = self.draft() else { return Ok(Vec::new()) };
        let stored = stored.index(index);
        let pending = &pending[index.position()];
        let mut seed = self.buffer.seed;
        let mut draws = std::iter::repeat_with(|| pending.draw(stored, random(&mut seed, u64::MAX)));
        let mut rows = Vec::new();
        let mut missed = BTreeSet::new();
        let mut seen = BTreeSet::new();
        // Fewer than half of the draws are repeats, so only inconsistent rows can use up these attempts.
        let attempts = draws.by_ref().take(4 * count as usize + 128).flatten();
        let accepted =
            attempts.filter(|draw| !is_distinct || seen.insert(draw.clone().map(|row| row.subkey)));
        for draw in accepted.take(count as usize) {
            match draw {
                Ok(row) => rows.push(row),
                Err(rank) => drop(missed.insert(rank)),
            }
        }
        if missed.is_empty() {
            self.buffer.seed = seed;
            return Ok(rows);
        }
        if self.buffer.journal.is_some() {
            // A script that has drawn before is probably in a loop, which would otherwise take a pass per draw.
            let predicted = (3 * stored.known_rows()).min(PREDICTED_DRAWS_MAX);
            missed.extend(draws.take(predicted).flatten().filter_map(Result::err));
        }
        Err(self.interrupt(
            missed.into_iter().map(|skip| (Select::Range { index, from: End::Front, skip, count: 1 }, 0)),
        ))
    }
}
