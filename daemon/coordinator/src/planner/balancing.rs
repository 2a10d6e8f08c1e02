//! The coordinator's instructions for rebalancing.

use haystack_instrument::mutation::{Mutations, mutate};
use haystack_wire::ids::{GroupId, NodeId};
use haystack_wire::sorted::SortedMap;

use super::layout::Tolerance;
use crate::weights::Weights;
use crate::zones::Eligibility;

/// The intended replicas of the groups that are to change, with the preferred leader first.
pub type Goal = SortedMap<GroupId, Vec<NodeId>>;

/// The coordinator's instructions for rebalancing.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Balancing {
    /// What to even out.
    pub weights: Weights,
    /// The goal of the rebalance in progress, or empty.
    pub goal: Goal,
    /// Whether to look for a new goal.
    pub search: Search,
    /// Whether rebalancing must wait. Repairs and drains go on.
    pub is_paused: bool,
    /// The leaders that an administrator chose.
    pub pinned: SortedMap<GroupId, NodeId>,
    /// The replicas that may be chosen to lead.
    pub eligibility: Eligibility,
    /// The rules that a test has broken.
    pub mutations: Mutations,
}

/// How readily the planner sets a new goal.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Search {
    /// The planner sets no goal.
    Skip,
    /// The planner acts only on a clear imbalance.
    #[default]
    Routine,
    /// Placement is changing anyway, so the tolerance is halved. The cluster thus settles far enough from the routine
    /// threshold that noise does not start another rebalance.
    Thorough,
}

impl Balancing {
    pub(super) fn tolerance(&self, routine: Tolerance) -> Tolerance {
        mutate!(self, NoHysteresis => return Tolerance::default());
        match self.search {
            Search::Thorough => Tolerance {
                gap: routine.gap / 2.0,
                gain: routine.gain / 2.0,
                step: routine.step / 2.0,
                ..routine
            },
            Search::Routine | Search::Skip => routine,
        }
    }
}
