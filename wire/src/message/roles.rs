//! The policy that says which nodes should hold roles: a group's leadership, and thus the coordinator's, and that of the
//! Sentinel primary (docs/internals/membership.md#roles).
//!
//! It decides only where a role is handed to. Elections ignore it, so any replica can win one.

use super::directory::NAME_LIMIT;
use super::format::{Many, Text};
use super::health::Fitness;

/// The name of the cluster setting that lists zones by preference.
pub const PREFERRED_ZONES: &str = "preferred_zones";
/// The most zones in that list.
pub const PREFERRED_ZONES_MAX: usize = 64;

pub(super) const ZONES: Many<Text> = Many::of(PREFERRED_ZONES_MAX, 1, Text(NAME_LIMIT));

/// A zone's position among the `preferred` ones. All others share the last rank.
pub fn zone_rank(preferred: &[String], zone: &str) -> usize {
    preferred.iter().position(|it| it == zone).unwrap_or(preferred.len())
}

/// Whether the setting may have this value. Its text form must read back unchanged.
pub fn is_zone_list(zones: &[String]) -> bool {
    let is_name = |zone: &String| {
        (1..=NAME_LIMIT).contains(&zone.len())
            && zone.trim() == zone
            && !zone.contains(|c: char| c == ',' || c.is_control())
    };
    zones.len() <= PREFERRED_ZONES_MAX
        && zones.iter().enumerate().all(|(at, zone)| is_name(zone) && !zones[..at].contains(zone))
}

/// How well a node suits roles. Less is better, and health overrides the zone.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Suitability {
    /// The node's health.
    pub fitness: Fitness,
    /// The [rank](zone_rank) of its zone.
    pub rank: usize,
}

impl Suitability {
    /// Whether a node should hand its roles to `other`. That is always a better node, so roles cannot move in a circle.
    pub fn yields_to(self, other: Self) -> bool {
        self.fitness.is_avoided() && !other.fitness.is_avoided()
            || other.fitness == Fitness::Fit && other.rank < self.rank
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn roles_move_only_to_better_nodes_and_health_overrides_the_zone() {
        let [fit, recovering, unstable, impaired] =
            [Fitness::Fit, Fitness::Recovering, Fitness::Unstable, Fitness::Impaired]
                .map(|fitness| [0, 1].map(|rank| Suitability { fitness, rank }));
        let all = [fit, recovering, unstable, impaired].concat();
        assert!(all.iter().all(|from| all.iter().all(|to| !from.yields_to(*to) || to < from)));
        assert!(fit[1].yields_to(fit[0]) && impaired[0].yields_to(fit[1]));
        assert!(!fit[1].yields_to(recovering[0]) && !recovering[0].yields_to(fit[1]));
    }
}
