//! The goals of `--wait`, and the work that remains for each.

use haystack_client::{GroupId, GroupStatus, NodeId, NodeStatus};
use haystack_wire::message::admin::SlotRange;
use haystack_wire::message::directory::NodeState;
use haystack_wire::message::plan::{PlanStatus, Plans};

use super::super::status::{View, before_restart, group_name, names, who};
use super::hosts::dependent_groups;
use crate::output::count;

/// Shown when work remains but no plan is open. The coordinator supplies the reason.
const HELD_UP: &str = "a repair or reconfiguration is blocked";

/// The condition that ends a wait.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Goal {
    /// The node with this ID and name holds no replicas.
    Empty(NodeId, String),
    /// All of these goals, each of which is [`Self::Empty`].
    All(Vec<Self>),
    /// Every partition has this many replicas.
    Degree(u32),
    /// Replicas and leaders are balanced.
    Balanced,
    /// The partition that had these slots has split.
    Split(GroupId, Option<SlotRange>),
    /// No plan is open or blocked, and no replica is missing.
    NoPlans,
    /// The next daemon may be restarted.
    Restart,
    /// All daemons of this host, or of any one host, may be restarted together.
    RestartHost(Option<String>),
}

/// The work that remains until a goal is reached.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Left {
    /// The number of remaining steps, at least 1.
    pub(crate) steps: usize,
    /// Descriptions of the remaining work.
    pub(crate) what: Vec<String>,
}

impl Left {
    /// Describes the remaining work, including why plans are blocked.
    pub(crate) fn missing(self, plans: &Plans) -> Vec<String> {
        let held_up = (!plans.held_up.is_empty()).then(|| plans.held_up.clone());
        self.what.into_iter().chain(held_up).collect()
    }
}

impl Goal {
    /// The remaining work, or `None` if the goal is reached.
    pub(crate) fn left(&self, view: &View, plans: &Plans) -> Option<Left> {
        let (steps, what) = match self {
            Self::Empty(node, name) => empty(view, plans, *node, name, self.is_in_force(view)),
            Self::All(goals) => {
                let each = Vec::from_iter(goals.iter().filter_map(|goal| goal.left(view, plans)));
                (
                    each.iter().map(|left| left.steps).sum(),
                    each.into_iter().flat_map(|left| left.what).collect(),
                )
            }
            Self::Degree(degree) => even(view, plans, *degree),
            Self::Balanced => level(view, plans),
            Self::Split(group, slots) => divided(view, *group, *slots),
            Self::NoPlans => calm(view, plans),
            Self::Restart | Self::RestartHost(_) => {
                let mut missing = before_restart(view, plans);
                if let Self::RestartHost(host) = self {
                    missing.extend(dependent_groups(view, host.as_deref()));
                }
                missing.extend((!plans.held_up.is_empty()).then(|| HELD_UP.to_owned()));
                (missing.len(), missing)
            }
        };
        (steps > 0).then_some(Left { steps, what })
    }

    /// Whether the goal is a placement of replicas, which a later view change of a group can undo.
    pub(crate) const fn is_placement(&self) -> bool {
        matches!(self, Self::Empty(..) | Self::All(_) | Self::Degree(_))
    }

    /// Whether the status shows the request as recorded in the directory.
    pub(crate) fn is_in_force(&self, view: &View) -> bool {
        match self {
            Self::Empty(node, _) => {
                let state = view.row(*node).and_then(|row| row.state);
                !matches!(state, Some(NodeState::Up | NodeState::Joining))
            }
            Self::All(goals) => goals.iter().all(|goal| goal.is_in_force(view)),
            Self::Degree(degree) => view.base.degree == *degree,
            Self::Balanced | Self::Split(..) | Self::NoPlans | Self::Restart | Self::RestartHost(_) => true,
        }
    }

    /// Whether the coordinator has dropped the request, so that it must be sent again.
    pub(crate) fn is_dropped(&self, view: &View, plans: &Plans) -> bool {
        let Self::Split(group, slots) = self else { return false };
        let divides = |status: &PlanStatus| status.plan.group == *group && status.plan.split.is_some();
        parts(view, *slots).len() < 2 && !plans.plans.iter().any(divides)
    }

    /// The message for a reached goal.
    pub(crate) fn reached(&self) -> String {
        match self {
            Self::Empty(_, name) => format!("{name} has no replicas left"),
            Self::All(goals) => Vec::from_iter(goals.iter().map(Self::reached)).join("; "),
            Self::Degree(degree) => format!("every partition has {}", count(u64::from(*degree), "replica")),
            Self::Balanced => "replicas and leaders are balanced".to_owned(),
            Self::Split(group, _) => format!("{} is split", group_name(*group)),
            Self::NoPlans => "all plans are complete".to_owned(),
            Self::Restart => {
                "all replicas are in place, so one daemon at a time can be restarted without losing data"
                    .to_owned()
            }
            Self::RestartHost(host) => {
                format!("all daemons of {} may be restarted", host.as_deref().unwrap_or("the next host"))
            }
        }
    }

    /// The message for a request that was cancelled or superseded.
    pub(crate) fn revoked(&self, view: &View) -> String {
        match self {
            Self::Empty(_, name) => format!("the drain of {name} was cancelled"),
            Self::All(goals) => {
                let revoked = goals.iter().filter(|goal| !goal.is_in_force(view));
                Vec::from_iter(revoked.map(|goal| goal.revoked(view))).join("; ")
            }
            Self::Split(group, _) => format!(
                "{} was not split: the plan was aborted. Run `haystackctl split {group}` to retry",
                group_name(*group)
            ),
            _ => "a later admin request superseded this one".to_owned(),
        }
    }

    /// The advice on how to keep waiting, printed after a timeout or an interrupt.
    pub(crate) const fn goes_on(&self) -> &'static str {
        match self {
            Self::Restart => "Run `haystackctl rolling-check --wait` to keep waiting",
            Self::RestartHost(_) => "Run `haystackctl rolling-check --wait --host` to keep waiting",
            _ => "The operation continues in the background; run `haystackctl plans --wait` to keep waiting",
        }
    }
}

fn empty(view: &View, plans: &Plans, node: NodeId, name: &str, is_in_force: bool) -> (usize, Vec<String>) {
    let replicas = view.replicas_on(node);
    let concerns = |nodes: &[NodeId]| nodes.contains(&node);
    let moving = plans.plans.iter().filter(|plan| concerns(&plan.before) || concerns(&plan.plan.replicas));
    match (replicas, moving.count()) {
        (0, 0) if is_in_force => (0, Vec::new()),
        (0, 0) => (1, vec![format!("{name} is not marked as draining yet")]),
        (0, plans) => (plans, vec![format!("{name} is involved in {}", count(plans as u64, "open plan"))]),
        (replicas, _) => (replicas, vec![format!("{name} still has {}", count(replicas as u64, "replica"))]),
    }
}

fn even(view: &View, plans: &Plans, degree: u32) -> (usize, Vec<String>) {
    if view.base.degree != degree {
        return (1, vec![format!("the replication factor is not {} yet", degree)]);
    }
    let differs = |replicas: usize| replicas.abs_diff(degree as usize);
    let (uneven, steps) = view
        .partitions()
        .map(|group| differs(group.replicas.len()))
        .filter(|steps| *steps > 0)
        .fold((0, 0), |sum, steps| (sum.0 + 1, sum.1 + steps));
    // A plan of an earlier replication factor may still be decided. The directory's size does not follow the factor.
    let open = plans.plans.iter().map(|status| &status.plan);
    let contrary = open
        .filter(|plan| plan.group != GroupId::DIRECTORY && plan.replicas.len() != degree as usize)
        .count();
    if steps == 0 && contrary > 0 {
        let plans = count(contrary as u64, "open plan");
        return (contrary, vec![format!("{plans} would change the number of replicas again")]);
    }
    let partitions = count(uneven, "partition");
    let verb = if uneven == 1 { "has" } else { "have" };
    (steps, vec![format!("{partitions} {verb} more or fewer than {}", count(u64::from(degree), "replica"))])
}

/// The groups that have decided a view which the partition map lacks. Their replicas are not the listed ones, even if the
/// plan of that view was aborted.
pub(super) fn unrecorded(view: &View) -> Option<Left> {
    let is_ahead = |group: &&GroupStatus| {
        let mut reports = group.replicas.iter().filter_map(|replica| replica.report);
        reports.any(|report| report.history == group.history && report.view > group.view)
    };
    let names = names(view.groups.iter().filter(is_ahead))?;
    Some(Left { steps: 1, what: vec![format!("{names}: the latest change of replicas is not recorded yet")] })
}

/// The remaining work of a rebalance. Rebalancing pauses while a node with replicas is down, so an empty plan list does
/// not prove balance.
fn level(view: &View, plans: &Plans) -> (usize, Vec<String>) {
    let open = plans.plans.len();
    if open > 0 {
        return (open, vec![format!("{} left", count(open as u64, "plan"))]);
    }
    let is_missing = |row: &&NodeStatus| {
        let is_up = row.up && row.state == Some(NodeState::Up);
        !is_up && row.node.is_some_and(|node| view.replicas_on(node) > 0)
    };
    let missing = view.nodes.iter().filter(is_missing);
    let what: Vec<_> = missing
        .map(|row| format!("{} is not up, which blocks rebalancing while it has replicas", who(row)))
        .collect();
    (what.len(), what)
}

/// The partitions whose slot ranges lie within `slots`.
fn parts(view: &View, slots: Option<SlotRange>) -> Vec<&GroupStatus> {
    let within = |part: SlotRange| slots.is_some_and(|all| all.first <= part.first && part.last <= all.last);
    view.partitions().filter(|part| part.slots.is_some_and(within)).collect()
}

fn divided(view: &View, group: GroupId, slots: Option<SlotRange>) -> (usize, Vec<String>) {
    let parts = parts(view, slots);
    if parts.len() < 2 {
        return (2, vec![format!("{} is not split yet", group_name(group))]);
    }
    let leaderless = parts.iter().filter(|part| part.leader.is_none());
    let missing: Vec<_> =
        leaderless.map(|part| format!("{} has no leader yet", group_name(part.group))).collect();
    (missing.len(), missing)
}

fn calm(view: &View, plans: &Plans) -> (usize, Vec<String>) {
    let leaves = |state| matches!(state, Some(NodeState::Draining | NodeState::Down | NodeState::Gone));
    let leavers = view.nodes.iter().filter(|row| leaves(row.state)).filter_map(|row| {
        let replicas = view.replicas_on(row.node?);
        (replicas > 0)
            .then(|| (replicas, format!("{} still has {}", row.name, count(replicas as u64, "replica"))))
    });
    let mut steps = 0;
    let mut what = Vec::new();
    for (replicas, sentence) in leavers {
        steps += replicas;
        what.push(sentence);
    }
    if steps == 0 && !plans.plans.is_empty() {
        steps = plans.plans.len();
        what.push(format!("{} open", count(plans.plans.len() as u64, "plan")));
    }
    if steps == 0 && !plans.held_up.is_empty() {
        return (1, vec![HELD_UP.to_owned()]);
    }
    // The coordinator may not have noticed the failure yet.
    let short =
        view.groups.iter().filter(|group| group.replicas.iter().any(|replica| replica.report.is_none()));
    match names(short).filter(|_| steps == 0) {
        Some(names) => (1, vec![format!("{names}: a replica is missing, and no repair has started")]),
        None => (steps, what),
    }
}
