//! Chooses the slot at which a partition is split. A *cut* is the first slot of the upper part.

use haystack_wire::ids::Slot;
use haystack_wire::message::admin::SlotRange;

/// Each part must get at least this share of the weight, or the split achieves too little.
pub(super) const SHARE_MIN: f64 = 0.125;
/// A sampled share may differ from the true one by about this much.
const SAMPLING_ERROR: f64 = 0.025;

/// The cut that leaves `share` of the slots in the lower part. `None` if there is only one slot.
pub(super) fn by_slots(SlotRange { first, last }: SlotRange, share: f64) -> Option<Slot> {
    let lower = (f64::from(last.0 - first.0 + 1) * share).round() as u16;
    (first < last).then(|| Slot(first.0 + lower.clamp(1, last.0 - first.0)))
}

/// The cut that comes closest to giving one part `share` of a sorted sample. `None` if one slot dominates the sample.
pub(super) fn by_sample(slots: SlotRange, sample: &[Slot], share: f64) -> Option<Slot> {
    let below = |cut: Slot| sample.partition_point(|slot| *slot < cut) as f64 / sample.len().max(1) as f64;
    let is_valid = |cut: &Slot| {
        slots.first < *cut && *cut <= slots.last && (SHARE_MIN..=1.0 - SHARE_MIN).contains(&below(*cut))
    };
    let error = |cut: &Slot| (below(*cut) - share).abs().min((1.0 - below(*cut) - share).abs());
    // Keys without hash tags are spread evenly, and counting slots is then more exact than the sample.
    let even = by_slots(slots, share).filter(|cut| is_valid(cut) && error(cut) <= SAMPLING_ERROR);
    even.or_else(|| {
        let gaps = sample.windows(2).map(|pair| Slot((pair[0].0 + pair[1].0).div_ceil(2)));
        gaps.filter(is_valid).min_by(|a, b| error(a).total_cmp(&error(b)))
    })
}

/// The share of the requests that have keys on both sides of `cut`.
pub(super) fn spanning(requests: &[SlotRange], cut: Slot) -> f64 {
    requests.iter().filter(|span| span.first < cut && cut <= span.last).count() as f64
        / requests.len().max(1) as f64
}
