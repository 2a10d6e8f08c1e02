//! The results of writes that are no transactions, in the form in which sessions store them.

use super::{Failure, OpResult, Verdict};
use crate::ids::Slot;
use crate::message::blind_write::BlindWrite;
use crate::message::directory::SlotRange;
use crate::message::flush::Flush;
use crate::message::forward::Receipt;

impl BlindWrite {
    /// The stored verdict of a blind write. `count` is the number of new elements, or of all elements of a list. It is
    /// `None`, and nothing has changed, if the key has another type.
    pub fn verdict(count: Option<u64>) -> Verdict {
        count.map_or(Verdict::Failed(Failure::Empty), |it| {
            Verdict::Then(vec![OpResult::Number(it.cast_signed())])
        })
    }

    /// The inverse of [`Self::verdict`].
    pub fn count_in(verdict: &Verdict) -> Option<u64> {
        let Verdict::Then(results) = verdict else { return None };
        if let [OpResult::Number(count)] = results[..] { Some(count.cast_unsigned()) } else { None }
    }
}

impl Flush {
    /// The stored verdict of a flush in the partition with these slots. Unless `is_done`, the partition cannot flush the
    /// keys in one entry, and has changed nothing.
    pub fn verdict(SlotRange { first, last }: SlotRange, is_done: bool) -> Verdict {
        let slots = [first, last].map(|slot| OpResult::Number(slot.0.into())).into();
        if is_done { Verdict::Then(slots) } else { Verdict::Otherwise(slots) }
    }

    /// The slots that a [verdict](Self::verdict) reports as flushed.
    pub fn slots_in(verdict: &Verdict) -> Option<SlotRange> {
        let Verdict::Then(results) = verdict else { return None };
        let [OpResult::Number(first), OpResult::Number(last)] = results[..] else { return None };
        Some(SlotRange { first: Slot(first as u16), last: Slot(last as u16) })
    }
}

impl Receipt {
    /// The stored verdict of a commit that has changed nothing, because the receipts at these positions cannot be used.
    pub fn verdict(unusable: impl Iterator<Item = usize>) -> Verdict {
        Verdict::Otherwise(unusable.map(|position| OpResult::Number(position as i64)).collect())
    }

    /// The inverse of [`Self::verdict`], for a transaction without `otherwise` operations. Empty for any other verdict.
    pub fn unusable_in(verdict: &Verdict) -> Vec<usize> {
        let Verdict::Otherwise(results) = verdict else { return Vec::new() };
        let position = |it: &OpResult| if let OpResult::Number(at) = it { Some(*at as usize) } else { None };
        results.iter().filter_map(position).collect()
    }
}
