//! The cluster's current feature level, and the highest level that its nodes support.

use haystack_wire::level::{Feature, Level};
use haystack_wire::message::admin::{NodeStatus, Status};
use schemars::JsonSchema;
use serde::Serialize;

use crate::view::{View, counter};

/// Feature levels, as one status shows them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Levels {
    /// The level in force.
    pub current: Level,
    /// The highest level that all reporting members support.
    pub common: Level,
    /// The highest level that any member supports.
    pub newest: Level,
}

impl Levels {
    /// Reads the feature levels from a status view. `None` if the answering daemon runs the first release, which has
    /// no levels.
    pub fn of(view: &View) -> Option<Self> {
        let current = Self::reported(&view.base)?;
        let supported =
            || view.members().filter_map(|row| view.condition(row.node)).map(|node| node.supported);
        Some(Self {
            current,
            common: supported().reduce(Level::min).unwrap_or(current),
            newest: supported().reduce(Level::max).unwrap_or(current),
        })
    }

    /// The feature level according to one daemon.
    pub fn current(status: &Status) -> Level {
        Self::reported(status).unwrap_or(Level::FIRST)
    }

    /// `None` if the daemon's release has no levels.
    pub fn reported(status: &Status) -> Option<Level> {
        u32::try_from(counter(status, "cluster.feature_level")?).ok().map(Level::new)
    }
}

/// What to say about a running node whose release is too old for the cluster.
pub(crate) fn refusal(view: &View, node: &NodeStatus) -> Option<String> {
    let level = Levels::current(&view.base);
    let supported = view.condition(node.node)?.supported;
    (node.up && !supported.includes(level)).then(|| {
        format!(
            "is refused and stays standby: its release supports feature level {supported}, and the cluster is at {level}. \
             Upgrade haystackd there and restart it; the level cannot be lowered"
        )
    })
}

/// The level that `upgrade finalize` would raise the cluster to, if all members are known to allow it.
fn raisable(view: &View, levels: Levels) -> Option<Level> {
    let all_known = view.members().all(|row| view.condition(row.node).is_some());
    (all_known && !levels.current.includes(levels.common)).then_some(levels.common)
}

/// The status line that shows the feature level and how to raise it.
pub(crate) fn line(view: &View) -> Option<String> {
    let levels = Levels::of(view).filter(|_| !view.groups.is_empty())?;
    let advice = match raisable(view, levels) {
        Some(level) => format!("; all nodes support {level}: run `haystackctl upgrade finalize`"),
        None if !levels.current.includes(levels.newest) => {
            let lags = |row: &&NodeStatus| {
                view.condition(row.node).is_none_or(|it| !it.supported.includes(levels.newest))
            };
            let names: Vec<&str> = view.members().filter(lags).map(|row| &*row.name).collect();
            format!("; not all nodes are known to support {}: {}", levels.newest, names.join(", "))
        }
        None => String::new(),
    };
    let missing = if !levels.current.has(Feature::Transactions) {
        format!(
            " (expiry, counters, transactions, prefixes, watches and locks need {})",
            Feature::Transactions.level()
        )
    } else {
        String::new()
    };
    Some(format!("feature level: {}{advice}{missing}", levels.current))
}

#[derive(Serialize, JsonSchema)]
pub(crate) struct FeatureLevelJson {
    /// The level in force.
    current: u32,
    /// The higher level that `upgrade finalize` would set.
    can_raise_to: Option<u32>,
}

/// The `feature_level` field of the JSON status.
pub(crate) fn json(view: &View) -> Option<FeatureLevelJson> {
    let levels = Levels::of(view).filter(|_| !view.groups.is_empty());
    levels.map(|levels| FeatureLevelJson {
        current: levels.current.number(),
        can_raise_to: raisable(view, levels).map(Level::number),
    })
}
