//! Applies placement commands: drains, plans and reported views.

use haystack_wire::ids::{GroupId, NodeId, Slot, ViewId};
use haystack_wire::message::directory::{
    GROUPS_LIMIT, NODES_LIMIT, NodeInfo, NodeRecord, NodeState, Partition, PartitionMap, REPLICAS_LIMIT,
};
use haystack_wire::message::plan::{Plan, PlanId, Purpose, Settings};
use haystack_wire::message::view::GroupReport;
use haystack_wire::sorted::SortedSet;

use super::{DirectoryMachine, GONE_KEPT, News, Proposal, Rejection, named};
use crate::history;

/// Whether a node in this state may hold replicas.
const fn takes_part(state: NodeState) -> bool {
    matches!(state, NodeState::Joining | NodeState::Up | NodeState::Suspect)
}

fn partners(map: &PartitionMap, without: Option<NodeId>) -> usize {
    let others = map.nodes.iter().filter(|record| Some(record.info.node) != without);
    others.filter(|record| takes_part(record.state)).count()
}

impl DirectoryMachine {
    pub(super) fn drain(&mut self, node: NodeId, target: Option<NodeId>) -> Result<(), Rejection> {
        let drained = self.row(node)?.state == NodeState::Draining;
        if drained && (target.is_none() || self.heirs.get(&node) == target.as_ref()) {
            return Err(Rejection::Drained);
        }
        let map = self.founded()?;
        if let Some(target) = target {
            let up = map.record(target).is_some_and(|record| record.state == NodeState::Up);
            if target == node || !up {
                return Err(Rejection::ReplacementNotUp);
            }
        }
        let others = partners(map, Some(node));
        // Without enough other nodes, the drain could finish only by lowering the replication factor.
        if others < map.degree as usize && named(map).any(|named| named == node) {
            return Err(Rejection::NoSpare { others, degree: map.degree });
        }
        self.row(node)?.state = NodeState::Draining;
        if let Some(target) = target {
            self.heirs.insert(node, target);
        }
        Ok(())
    }

    pub(super) fn drain_until_kept(&mut self, node: NodeId, target: Option<NodeId>) -> Result<(), Rejection> {
        let is_new = !self.drained.contains(&node);
        match self.drain(node, target) {
            // The node was only leaving so far.
            Err(Rejection::Drained) if is_new => {}
            verdict => verdict?,
        }
        self.drained.extend(is_new.then_some(node));
        self.drained.drain(..self.drained.len().saturating_sub(GONE_KEPT));
        Ok(())
    }

    pub(super) fn keep(&mut self, node: NodeId) -> Result<(), Rejection> {
        let record = self.row(node)?;
        if record.state != NodeState::Draining {
            return Err(Rejection::Unchanged);
        }
        // Assume that the node is up. If it is silent, the coordinator will mark it suspect.
        record.state = NodeState::Up;
        self.heirs.remove(&node);
        self.drained.retain(|other| *other != node);
        Ok(())
    }

    pub(super) fn set_degree(&mut self, degree: u32) -> Result<(), Rejection> {
        let map = self.founded()?;
        let least = map.settings.min_replicas_for_writes;
        let nodes = partners(map, None);
        if !(1..=REPLICAS_LIMIT as u32).contains(&degree) {
            return Err(Rejection::Degree);
        }
        if map.degree == degree {
            return Err(Rejection::Unchanged);
        }
        // Lowering the replication factor is always allowed.
        if nodes < degree as usize && degree > map.degree {
            return Err(Rejection::TooFewNodes { nodes });
        }
        if least > degree {
            return Err(Rejection::LeastReplicas { degree, least });
        }
        map.degree = degree;
        Ok(())
    }

    pub(super) fn set(&mut self, settings: Settings) -> Result<(), Rejection> {
        let map = self.founded()?;
        let degree = map.degree;
        let least = settings.min_replicas_for_writes;
        if least == 0 || settings.max_concurrent_repairs == 0 {
            return Err(Rejection::Settings);
        }
        if least > degree {
            return Err(Rejection::LeastReplicas { degree, least });
        }
        if map.settings == settings {
            return Err(Rejection::Unchanged);
        }
        map.settings = settings;
        Ok(())
    }

    pub(super) fn open(&mut self, proposal: Proposal, news: &mut Vec<News>) -> Result<PlanId, Rejection> {
        let Proposal { group, view, replicas, purpose, split } = proposal;
        let map = self.map.as_ref().ok_or(Rejection::Founding)?;
        let (now, present) = match group {
            GroupId::DIRECTORY => (map.directory.view, &map.directory.replicas),
            _ => {
                let partition = map.partition(group).ok_or(Rejection::GroupUnknown)?;
                (partition.view, &partition.replicas)
            }
        };
        // The coordinator planned on an earlier state of the directory. Its proposal is checked again here, in log
        // order.
        if view != now {
            return Err(Rejection::ViewPassed);
        }
        // One plan per group, so that its leader is not asked for two different successors of one view.
        if let Some(open) = self.plans.get(&group) {
            return Err(Rejection::PlanOpen(open.id));
        }
        let here = |node| map.record(node).is_some_and(|record| record.state != NodeState::Gone);
        if !is_view(&replicas) || !replicas.iter().all(|node| here(*node)) && split.is_none() {
            return Err(Rejection::Replicas);
        }
        // A split keeps the replicas, because each divides its own copy. Any other plan must change them.
        if (replicas == *present) != split.is_some() {
            return Err(Rejection::Unchanged);
        }
        // A drain must not reduce redundancy. The plan may predate an increase of the replication factor.
        let kept = present.len().min(map.degree as usize);
        let leaves = matches!(purpose, Purpose::Drain | Purpose::Replace) && group != GroupId::DIRECTORY;
        if leaves && replicas.len() < kept {
            return Err(Rejection::DegreePassed);
        }
        let split = split.map(|at| self.new_partition(map, group, at)).transpose()?;
        // The group ID is used up even if the plan is aborted, since the group may split all the same.
        if let Some(new) = &split {
            self.last_group = self.last_group.max(new.group.0);
        }
        self.last_plan += 1;
        let plan = Plan { id: PlanId(self.last_plan), group, view, replicas, purpose, split };
        news.push(News::Opened(plan.clone()));
        self.plans.insert(group, plan);
        Ok(PlanId(self.last_plan))
    }

    /// The partition that a split at `at` creates. An earlier split planned in this view is reused, since the group may
    /// have performed it.
    fn new_partition(&self, map: &PartitionMap, group: GroupId, at: Slot) -> Result<Partition, Rejection> {
        if let Some(loose) = self.loose.get(&group).and_then(|plan| plan.split.clone()) {
            return Ok(loose);
        }
        let old = map.partition(group).ok_or(Rejection::Slots)?;
        // Both halves must own at least one slot.
        if at <= old.first || at > old.last {
            return Err(Rejection::Slots);
        }
        // A planned split cannot be refused once it has happened, so it needs its room in the map now.
        let coming = self.plans.values().chain(self.loose.values()).filter(|plan| plan.split.is_some());
        if map.partitions.len() + coming.count() >= GROUPS_LIMIT {
            return Err(Rejection::GroupsFull);
        }
        let number = self.last_group.checked_add(1).ok_or(Rejection::GroupsFull)?;
        Ok(Partition { group: GroupId(number), view: ViewId(0), first: at, ..old.clone() })
    }

    pub(super) fn abort(&mut self, id: PlanId, news: &mut Vec<News>) -> Result<(), Rejection> {
        let group = self.plans.values().find(|plan| plan.id == id).map(|plan| plan.group);
        let plan = group.and_then(|group| self.plans.remove(&group)).ok_or(Rejection::PlanUnknown)?;
        // Aborting only stops the requests. The stop-sign may already be in the group's log, so the split is
        // remembered.
        if plan.split.is_some() {
            self.loose.insert(plan.group, plan.clone());
        }
        news.push(News::Aborted(plan));
        Ok(())
    }

    /// Records a group's view and slots, and the `new` groups split off from it, whether planned or not. Outdated
    /// reports are rejected.
    pub(super) fn record(
        &mut self,
        report: &GroupReport,
        new: &[GroupReport],
        news: &mut Vec<News>,
    ) -> Result<(), Rejection> {
        let group = report.group;
        if !is_view(&report.replicas) {
            return Err(Rejection::Replicas);
        }
        let map = self.map.as_ref().ok_or(Rejection::Founding)?;
        let reported = (report.history, report.view);
        let known = map.view_of(group).ok_or(Rejection::GroupUnknown)?;
        let parts = parts(map, report, new)?;
        // Reports can be delayed or repeated, and the map must never return to an earlier view.
        if reported < known || (reported == known && parts.is_empty()) {
            return Err(Rejection::Unchanged);
        }
        let newer = reported > known;
        // The group's own log has decided this view, so it is recorded even if it names nodes that the map lacks.
        let named = report.replicas.iter().chain(parts.iter().flat_map(|part| &part.replicas)).copied();
        let strangers: SortedSet<NodeId> = named.filter(|node| map.record(*node).is_none()).collect();
        if map.nodes.len() + strangers.len() > NODES_LIMIT {
            return Err(Rejection::NodesFull);
        }
        let divided = !parts.is_empty();
        if group == GroupId::DIRECTORY && report.history > map.history {
            self.pass_numbers();
        }
        let rows = strangers.into_iter().map(|node| nameless(node, self.gone.contains(&node)));
        let rows: Vec<NodeRecord> = rows.collect();
        let map = self.founded()?;
        map.nodes.extend(rows);
        map.nodes.sort_unstable_by_key(|record| record.info.node);
        if newer {
            take_view(map, report);
        }
        // Both halves enter the map in one step, so every slot has exactly one owner in every epoch.
        if let Some(first) = parts.first().map(|part| part.first)
            && let Some(at) = map.partitions.iter().position(|partition| partition.group == group)
        {
            map.partitions[at].last = Slot(first.0 - 1);
            let greatest = parts.iter().map(|part| part.group.0).max();
            map.partitions.splice(at + 1..at + 1, parts);
            self.last_group = greatest.max(Some(self.last_group)).unwrap_or_default();
        }
        // Any plan was made for the placement that this report replaces, and so ends, whether or not it was followed.
        self.loose.remove(&group);
        if let Some(plan) = self.plans.remove(&group) {
            let fits = || plan.view < report.view && plan.replicas == report.replicas;
            let done = if plan.split.is_some() { divided } else { fits() };
            news.push(if done { News::Done(plan) } else { News::Aborted(plan) });
        }
        Ok(())
    }

    /// Skips a range of group IDs after a forced recovery, since the lost directory may already have issued them.
    pub(super) const fn pass_numbers(&mut self) {
        self.last_group = self.last_group.saturating_add(GROUPS_LIMIT as u32);
    }
}

/// The new partitions that cover the slots which `old` no longer has. Empty if it has not split.
fn parts(map: &PartitionMap, old: &GroupReport, new: &[GroupReport]) -> Result<Vec<Partition>, Rejection> {
    let Some(known) = map.partition(old.group) else { return Ok(Vec::new()) };
    let slots = old.slots.ok_or(Rejection::Slots)?;
    if slots == known.slots() {
        return Ok(Vec::new());
    }
    if map.partitions.len() + new.len() > GROUPS_LIMIT {
        return Err(Rejection::GroupsFull);
    }
    let mut last = slots.last;
    let mut parts = Vec::with_capacity(new.len());
    for report in new {
        let slots = report.slots.ok_or(Rejection::Slots)?;
        // The new partitions must cover the released slots without a gap or an overlap.
        let follows = u32::from(last.0) + 1 == u32::from(slots.first.0) && slots.first <= slots.last;
        if !follows || map.partition(report.group).is_some() || !is_view(&report.replicas) {
            return Err(Rejection::Slots);
        }
        last = slots.last;
        parts.push(Partition {
            group: report.group,
            history: report.history,
            view: report.view,
            first: slots.first,
            last,
            replicas: report.replicas.clone(),
        });
    }
    let whole = slots.first == known.first && !parts.is_empty() && last == known.last;
    if whole { Ok(parts) } else { Err(Rejection::Slots) }
}

/// Whether a replica list has a valid length and no duplicates.
fn is_view(replicas: &[NodeId]) -> bool {
    let distinct: SortedSet<_> = replicas.iter().copied().collect();
    (1..=REPLICAS_LIMIT).contains(&replicas.len()) && distinct.len() == replicas.len()
}

fn take_view(map: &mut PartitionMap, report: &GroupReport) {
    if report.group == GroupId::DIRECTORY {
        if report.history > map.history {
            map.epoch.0 = map.epoch.0.max(history::first_of(report.history));
        }
        map.history = report.history;
        map.directory.view = report.view;
        map.directory.replicas.clone_from(&report.replicas);
    } else if let Some(partition) = map.partitions.iter_mut().find(|part| part.group == report.group) {
        partition.history = report.history;
        partition.view = report.view;
        partition.replicas.clone_from(&report.replicas);
    }
}

/// A placeholder row for a voter that is missing from the node table. The row is `Gone` only if the node is known to be
/// removed. Otherwise the node was admitted by a directory that has since been lost, and may hold its group's only
/// copy.
fn nameless(node: NodeId, is_gone: bool) -> NodeRecord {
    let state = if is_gone { NodeState::Gone } else { NodeState::Suspect };
    NodeRecord { info: NodeInfo::new(node, &node.short(), NodeInfo::UNLOCATED), state }
}
