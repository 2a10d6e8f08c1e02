//! Decides which of two clusters under one name must stop serving (docs/internals/membership.md#fencing).
//!
//! A cluster's ID records its creation. Every release sends the ID in all gossip, so the decision needs no help from the
//! other cluster.
//!
//! Only a cluster that was created because a search found no other can *yield*, that is, stop serving. It does not yield
//! after a restore or a forced recovery. On gossip from another cluster that has a map, each node decides as follows:
//!
//! | The other cluster's ID | An initial member yields | A later member yields |
//! |---|---|---|
//! | Is older | Always | If the other's epoch is higher |
//! | Is younger | Never | Never |
//! | Has no time (before 0.3.0), or lies further in the future than this cluster's ID lies in the past | If the other's epoch is higher | Never |
//!
//! A second bootstrap needs all initial members to be wiped, so the original cluster has only later members, and a wrong
//! clock alone cannot stop it. If that clock dated the second cluster before the first and was corrected before contact,
//! the second is not fenced, and the conflict is only reported.

use haystack_wire::ids::{ClusterId, Epoch};
use haystack_wire::message::maintenance::Mandate;

/// The last bytes of the ID of a cluster that was created because the search found no other.
const PRESUMED_SUFFIX: [u8; 4] = *b"init";
/// The last bytes of the ID of a cluster that an operator asked for, whether or not another exists.
const DELIBERATE_SUFFIX: [u8; 4] = *b"anew";
/// The last bytes of the ID of a cluster that an operator asked for, to restore a backup into it.
const RESTORE_SUFFIX: [u8; 4] = *b"back";

/// When and why a cluster was created.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Creation {
    /// The proposer's wall clock, in milliseconds since 1970.
    pub(crate) unix_ms: u64,
    pub(crate) mandate: Mandate,
    /// The [`mark`] of the cluster that a deliberate one succeeds.
    pub(crate) predecessor: [u8; 2],
}

/// Two random bytes of a cluster's ID, which are zero only if the cluster is unknown.
pub(crate) fn mark(cluster: Option<ClusterId>) -> [u8; 2] {
    cluster.map_or([0; 2], |ClusterId(id)| [id[0] | 1, id[1]])
}

impl Creation {
    /// A cluster ID of six random bytes, six of time, and the suffix. A deliberate one has its predecessor in place of two
    /// random bytes.
    pub(crate) fn id(self, mut random: [u8; 16]) -> ClusterId {
        if self.is_deliberate() {
            random[4..6].copy_from_slice(&self.predecessor);
        }
        random[6..12].copy_from_slice(&self.unix_ms.to_be_bytes()[2..]);
        random[12..].copy_from_slice(match self.mandate {
            Mandate::Follow | Mandate::Presumed => &PRESUMED_SUFFIX,
            Mandate::Ordered => &DELIBERATE_SUFFIX,
            Mandate::Restore => &RESTORE_SUFFIX,
        });
        ClusterId(random)
    }

    /// `None` for a wholly random ID, as versions before 0.3.0 generate.
    pub(crate) fn of(ClusterId(id): ClusterId) -> Option<Self> {
        let mandate = match *id.last_chunk()? {
            PRESUMED_SUFFIX => Mandate::Presumed,
            DELIBERATE_SUFFIX => Mandate::Ordered,
            RESTORE_SUFFIX => Mandate::Restore,
            _ => return None,
        };
        let unix_ms = id[6..12].iter().fold(0, |time, byte| (time << 8) | u64::from(*byte));
        Some(Self { unix_ms, mandate, predecessor: [id[4], id[5]] })
    }

    /// Whether the cluster may be meant to inherit a shared configuration of `origin` that was last changed at `changed_ms`.
    pub(crate) fn succeeds(self, origin: Option<ClusterId>, changed_ms: u64) -> bool {
        let is_predecessor = self.predecessor == mark(None) || self.predecessor == mark(origin);
        self.is_deliberate() && is_predecessor && changed_ms <= self.unix_ms
    }

    /// Whether an operator asked for the cluster.
    pub(crate) fn is_deliberate(self) -> bool {
        self.mandate >= Mandate::Ordered
    }
}

/// Whether a node must fence its `own` cluster on hearing the `other` one, when its wall clock shows `unix_ms`.
pub(crate) fn must_yield(
    (own, own_epoch): (ClusterId, Epoch),
    (other, other_epoch): (ClusterId, Epoch),
    is_initial_member: bool,
    unix_ms: u64,
) -> bool {
    let Some(created) = Creation::of(own).filter(|created| !created.is_deliberate()) else { return false };
    // A cluster that has outlived its initial members has changed its map many times.
    let has_longer_history = other_epoch > own_epoch;
    // A creation in the future proves that the clocks disagree. That casts doubt on the order only if they differ by more
    // than this cluster's age, and this clock has not gone back since. An established cluster thus ignores skew.
    let age = unix_ms.checked_sub(created.unix_ms);
    let is_comparable = |rival: &Creation| age.is_none_or(|age| rival.unix_ms.saturating_sub(unix_ms) <= age);
    let Some(rival) = Creation::of(other).filter(is_comparable) else {
        return has_longer_history && is_initial_member;
    };
    // The survivors of the original cluster all joined it later, so a wrong clock on a wiped host cannot stop them.
    (rival.unix_ms, other) < (created.unix_ms, own) && (is_initial_member || has_longer_history)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cluster(unix_ms: u64, is_deliberate: bool, epoch: u64) -> (ClusterId, Epoch) {
        let mandate = if is_deliberate { Mandate::Ordered } else { Mandate::Presumed };
        (Creation { unix_ms, mandate, predecessor: mark(None) }.id([epoch as u8; 16]), Epoch(epoch))
    }

    #[test]
    fn an_ordered_cluster_inherits_only_what_its_predecessor_had_before_the_order() {
        let [old, other] = [2, 4].map(|byte| Some(ClusterId([byte; 16])));
        let succeeds = |mandate, predecessor, origin, changed_ms| {
            let id = Creation { unix_ms: 300, mandate, predecessor: mark(predecessor) }.id([9; 16]);
            Creation::of(id).unwrap().succeeds(origin, changed_ms)
        };
        assert!(succeeds(Mandate::Ordered, old, old, 200) && succeeds(Mandate::Restore, None, old, 200));
        assert!(!succeeds(Mandate::Ordered, old, other, 200));
        assert!(!succeeds(Mandate::Ordered, old, old, 301));
        assert!(!succeeds(Mandate::Presumed, old, old, 200));
    }

    #[test]
    fn exactly_one_of_two_initial_members_yields() {
        for (time, epoch) in [(100, 9), (200, 1), (200, 9)] {
            let first = cluster(100, false, 5);
            let second = cluster(time, false, epoch);
            assert!(must_yield(second, first, true, 300) && !must_yield(first, second, true, 300));
        }
    }

    #[test]
    fn a_wrong_clock_does_not_make_an_established_cluster_yield_to_a_new_one() {
        // The other cluster's clock is slightly ahead, or this node's clock was reset.
        for now in [8_999, 0] {
            assert!(!must_yield(cluster(100, false, 5), cluster(9_000, true, 9), true, now));
        }
        // This cluster was just created by a clock that is far behind.
        assert!(must_yield(cluster(100, false, 5), cluster(9_000, false, 9), true, 110));
    }

    #[test]
    fn deliberate_clusters_and_those_of_earlier_releases_never_yield() {
        for own in [cluster(200, true, 1), (ClusterId([7; 16]), Epoch(1))] {
            assert!(!must_yield(own, cluster(100, false, 9), true, 300));
        }
    }

    #[test]
    fn a_cluster_of_an_earlier_release_wins_only_with_a_longer_history() {
        let yields =
            |epoch| must_yield(cluster(200, false, 5), (ClusterId([7; 16]), Epoch(epoch)), true, 300);
        assert_eq!([1, 5, 6].map(yields), [false, false, true]);
    }
}
