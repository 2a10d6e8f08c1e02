//! Chooses the slot at which a partition is split. A *cut* is the first slot of the upper part.

use haystack_wire::ids::Slot;
use haystack_wire::message::admin::SlotRange;

/// Each part must get at least this share of the weight, or the split achieves too little.
pub(super) const SHARE_MIN: f64 = 0.125;
/// A sampled share may differ from the true one by about this much.
const SAMPLING_ERROR: f64 = 0.025;
/// The share of the operations that may be in requests with keys on both sides of a cut. Such a request needs a two-phase
/// commit or a second read, which costs many times as much.
const SPANNING_MAX: f64 = 0.05;
/// A sample is too coarse to choose more pieces than this at once.
const PIECES_MAX: usize = 16;

/// The cut that leaves `share` of the slots in the lower part. `None` if there is only one slot.
pub(super) fn by_slots(SlotRange { first, last }: SlotRange, share: f64) -> Option<Slot> {
    let lower = (f64::from(last.0 - first.0 + 1) * share).round() as u16;
    (first < last).then(|| Slot(first.0 + lower.clamp(1, last.0 - first.0)))
}

/// The cut that comes closest to giving one part `share` of a sorted sample. `None` if one slot dominates the sample.
pub(super) fn by_sample(slots: SlotRange, sample: &[Slot], share: f64) -> Option<Slot> {
    let below = |cut| share_below(sample, cut);
    let is_valid = |cut: &Slot| divides(slots, *cut) && (SHARE_MIN..=1.0 - SHARE_MIN).contains(&below(*cut));
    let error = |cut: &Slot| (below(*cut) - share).abs().min((1.0 - below(*cut) - share).abs());
    // Keys without hash tags are spread evenly, and counting slots is then more exact than the sample.
    let even = by_slots(slots, share).filter(|cut| is_valid(cut) && error(cut) <= SAMPLING_ERROR);
    even.or_else(|| gaps(sample).filter(is_valid).min_by(|a, b| error(a).total_cmp(&error(b))))
}

/// The ascending cuts that divide a sorted sample into about `pieces` equal parts, as far as `allows` accepts them. Empty
/// if one part would keep nearly everything.
pub(super) fn into_pieces(
    slots: SlotRange,
    sample: &[Slot],
    pieces: usize,
    allows: impl Fn(&[Slot]) -> bool,
) -> Vec<Slot> {
    let pieces = pieces.min(PIECES_MAX);
    let shares = || (1..pieces).map(|piece| piece as f64 / pieces as f64);
    let error = |cut, share: f64| (share_below(sample, cut) - share).abs();
    // All cuts are by slots or none is, because a mixture would add the sample's whole error to one small piece.
    let even: Option<Vec<Slot>> = shares()
        .map(|share| by_slots(slots, share).filter(|cut| error(*cut, share) <= 2.0 * SAMPLING_ERROR))
        .collect();
    let nearest = |share| gaps(sample).min_by(|a, b| error(*a, share).total_cmp(&error(*b, share)));
    let piece_min = 2.0 * SHARE_MIN / pieces as f64;
    let mut cuts = Vec::new();
    let mut passed = 0.0;
    let mut largest = 0.0_f64;
    for cut in even.unwrap_or_else(|| shares().filter_map(nearest).collect()) {
        let below = share_below(sample, cut);
        cuts.push(cut);
        if divides(slots, cut) && (passed + piece_min..=1.0 - piece_min).contains(&below) && allows(&cuts) {
            largest = largest.max(below - passed);
            passed = below;
        } else {
            cuts.pop();
        }
    }
    if largest.max(1.0 - passed) <= 1.0 - SHARE_MIN { cuts } else { Vec::new() }
}

/// Whether `cut` leaves some of `slots` on each side.
pub(super) fn divides(slots: SlotRange, cut: Slot) -> bool {
    slots.first < cut && cut <= slots.last
}

/// Whether nearly all sampled requests would stay within one partition after these cuts.
pub(super) fn keeps_whole(requests: &[SlotRange], cuts: &[Slot]) -> bool {
    let spanning = requests.iter().filter(|span| cuts.iter().any(|cut| divides(**span, *cut)));
    spanning.count() as f64 <= SPANNING_MAX * requests.len() as f64
}

fn share_below(sample: &[Slot], cut: Slot) -> f64 {
    sample.partition_point(|slot| *slot < cut) as f64 / sample.len().max(1) as f64
}

/// The cuts halfway between the neighbours in a sorted sample.
fn gaps(sample: &[Slot]) -> impl Iterator<Item = Slot> {
    sample.windows(2).map(|pair| Slot((pair[0].0 + pair[1].0).div_ceil(2)))
}
