//! Chooses the position of an element that is inserted between two others.
//!
//! A position is a fraction with 64-bit digits, of which a pushed element has only one. An insertion adds a digit if
//! there is no room between its neighbors.

use bytes::Bytes;
use haystack_wire::layout::list::Pushes;
use haystack_wire::message::rows::{End, Index, Row, SUBKEY_BYTES_MAX};

use crate::buffer::{Collection, row_bytes};
use crate::families::ranks::{LARGE_READ_BYTES, REWRITTEN_BYTES_MAX};
use crate::protocol::{Limit, Reply};

const DIGIT_BYTES: usize = size_of::<u64>();
/// The distance between the elements of a run of insertions. Halving the gap instead would use up a digit in 64 steps.
const STEP: u64 = 1 << 32;
/// When positions outgrow this length, the elements nearby get new ones.
const SHORT_BYTES_MAX: usize = 4 * DIGIT_BYTES;
/// The most elements on each side of an insertion that get new positions.
const RENUMBERED_MAX: u64 = 128;

/// The free positions that consist of `prefix` and one more digit, strictly between `low` and `high`.
struct Gap {
    prefix: Vec<u8>,
    low: u64,
    high: u64,
}

/// The digit that starts at a byte offset. A position continues with zeros.
fn digit(position: &[u8], offset: usize) -> u64 {
    u64::from_be_bytes(std::array::from_fn(|at| position.get(offset + at).copied().unwrap_or(0)))
}

impl Gap {
    /// The gap of at least this width that has the shortest positions between two others.
    fn find(before: &[u8], after: &[u8], width: u64) -> Result<Self, Reply> {
        let mut prefix = Vec::new();
        let mut has_diverged = false;
        while prefix.len() < SUBKEY_BYTES_MAX {
            let low = digit(before, prefix.len());
            let high = if has_diverged { u64::MAX } else { digit(after, prefix.len()) };
            if high.saturating_sub(low) >= width {
                return Ok(Self { prefix, low, high });
            }
            has_diverged |= low < high;
            prefix.extend(low.to_be_bytes());
        }
        Err(Limit::Elements
            .error("ERR the list has no room at this position; push its elements to a new list"))
    }

    fn position(&self, digit: u64) -> Bytes {
        [&self.prefix[..], &digit.to_be_bytes()].concat().into()
    }

    /// A position that leaves the most room on the side where further insertions are likely.
    fn choose(&self) -> Bytes {
        let half = (self.high - self.low) / 2;
        self.position(match (self.low, self.high) {
            (0, high) if high < u64::MAX => high - half.min(STEP),
            (low @ 1.., u64::MAX) => low + half.min(STEP),
            (low, _) => low + half,
        })
    }
}

/// Inserts an element before the one with this rank, which is not the first.
pub(super) fn insert(list: &mut Collection<'_>, rank: u64, value: Bytes) -> Result<(), Reply> {
    let neighbors = list.range(Index::Order, rank - 1..rank + 1)?;
    let before = &neighbors[0].subkey;
    let after = &neighbors[1].subkey;
    let subkey = Gap::find(before, after, 2)?.choose();
    let has_grown = subkey.len() > SHORT_BYTES_MAX.max(before.len()).max(after.len());
    if !(has_grown && insert_renumbering(list, rank, &value)?) {
        list.insert(Index::Order, Row { subkey, value });
    }
    Ok(())
}

/// Inserts an element, and spaces the elements around it evenly. Returns `false`, and changes nothing, if those elements
/// are too large to write again.
fn insert_renumbering(list: &mut Collection<'_>, rank: u64, value: &Bytes) -> Result<bool, Reply> {
    let radius = list.elements_in(LARGE_READ_BYTES / 4).min(RENUMBERED_MAX);
    let start = rank.saturating_sub(radius);
    let end = rank + radius;
    let [before, rows, after] = [start.saturating_sub(1)..start, start..end, end..end + 1]
        .map(|ranks| list.range(Index::Order, ranks));
    let rows = rows?;
    if row_bytes(&rows) + value.len() as u64 > REWRITTEN_BYTES_MAX {
        return Ok(false);
    }
    // At an end of the list, the position of a skipped push serves as the bound.
    let mut pushes = Pushes::decode(list.metadata());
    let before = before?.pop().map_or_else(|| pushes.next(End::Front), |row| row.subkey);
    let after = after?.pop().map_or_else(|| pushes.next(End::Back), |row| row.subkey);
    let intervals = rows.len() as u64 + 2;
    let gap = Gap::find(&before, &after, intervals * STEP)?;
    let spacing = (gap.high - gap.low) / intervals;

    let mut values = Vec::with_capacity(rows.len() + 1);
    for row in rows {
        list.remove(Index::Order, row.subkey);
        values.push(row.value);
    }
    values.insert((rank - start) as usize, value.clone());
    for (number, value) in (1..).zip(values) {
        list.insert(Index::Order, Row { subkey: gap.position(gap.low + number * spacing), value });
    }
    list.set_metadata(pushes.encode());
    Ok(true)
}
