//! The cluster's current feature level, and the highest level that its nodes support.

use haystack_wire::level::Level;
use haystack_wire::message::admin::{NodeStatus, Status};
use haystack_wire::message::shared::AUTO_FINALIZE;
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
    /// Reads the feature levels from a status view.
    pub fn of(view: &View) -> Self {
        let current = Self::current(&view.base);
        let supported =
            || view.members().filter_map(|row| view.condition(row.node)).map(|node| node.supported);
        Self {
            current,
            common: supported().reduce(Level::min).unwrap_or(current),
            newest: supported().reduce(Level::max).unwrap_or(current),
        }
    }

    /// The feature level according to one daemon.
    pub fn current(status: &Status) -> Level {
        let number = counter(status, "cluster.feature_level").and_then(|number| number.try_into().ok());
        number.map_or(Level::OLDEST, Level::new)
    }
}

/// What to say about a running node whose release is too old for the cluster.
pub(crate) fn refusal(view: &View, node: &NodeStatus) -> Option<String> {
    let level = Levels::current(&view.base).max(Level::OLDEST);
    let supported = view.condition(node.node)?.supported;
    (!supported.includes(level)).then(|| {
        format!(
            "is refused and stays standby: its release supports feature level {supported}, and the cluster needs {level}. \
             Upgrade haystackd there and restart it; the level cannot be lowered"
        )
    })
}

/// Why the nodes of this release refuse Redis clients, if the cluster has such nodes and its level is too low for them.
pub(crate) fn obstacle(view: &View) -> Option<String> {
    let levels = Levels::of(view);
    // The previous release serves at a lower level, or raises it, unless that may hide keys.
    let has_this_release = !Level::OLDEST.includes(levels.newest);
    let is_refused = has_this_release || levels.current.may_hide_keys();
    levels.current.obstacle().filter(|_| !view.groups.is_empty() && is_refused)
}

/// The level that `upgrade finalize` would raise the cluster to, if all members are known to allow it.
fn raisable(view: &View, levels: Levels) -> Option<Level> {
    let all_known = view.members().all(|row| view.condition(row.node).is_some());
    (all_known && !levels.current.includes(levels.common)).then_some(levels.common)
}

/// Whether the cluster will raise its level to the highest common one without an operator.
fn rises_by_itself(view: &View, levels: Levels) -> bool {
    let settings = view.details.get(&view.base.node).and_then(|details| details.settings.as_ref());
    let is_held = settings.into_iter().flatten().any(|(name, value)| name == AUTO_FINALIZE && *value == 0);
    !levels.current.may_hide_keys() && !is_held
}

/// Whether some member supports a higher level than the one in force.
pub(crate) fn is_upgrading(view: &View) -> bool {
    let levels = Levels::of(view);
    !levels.current.includes(levels.newest)
}

/// The status line that shows the feature level and how it is raised.
pub(crate) fn line(view: &View) -> Option<String> {
    let levels = (!view.groups.is_empty()).then(|| Levels::of(view))?;
    let advice = match raisable(view, levels) {
        // The obstacle says how the level rises, which `auto_finalize` cannot prevent.
        Some(_) if obstacle(view).is_some() => String::new(),
        Some(level) if rises_by_itself(view, levels) => format!(
            "; all nodes support {level}, and raise it within 24 hours. To keep a rollback possible for longer, run \
             `haystackctl config set auto_finalize no`"
        ),
        Some(level) => format!(
            "; all nodes support {level}. Once you need no rollback, run `haystackctl upgrade finalize`"
        ),
        None if is_upgrading(view) => {
            let lags = |row: &&NodeStatus| {
                view.condition(row.node).is_none_or(|it| !it.supported.includes(levels.newest))
            };
            let names: Vec<&str> = view.members().filter(lags).map(|row| &*row.name).collect();
            format!("; not all nodes are known to support {}: {}", levels.newest, names.join(", "))
        }
        None => String::new(),
    };
    Some(format!("feature level: {}{advice}", levels.current))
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
    let levels = (!view.groups.is_empty()).then(|| Levels::of(view))?;
    Some(FeatureLevelJson {
        current: levels.current.number(),
        can_raise_to: raisable(view, levels).map(Level::number),
    })
}
