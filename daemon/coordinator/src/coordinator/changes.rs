//! Opens, tracks and withdraws the coordinator's reconfiguration plans.

use std::time::Duration;

use haystack_wire::Instant;
use haystack_wire::ids::{Epoch, GroupId, NodeId, Slot};
use haystack_wire::level::Feature;
use haystack_wire::message::directory::{GROUPS_LIMIT, NodeState, PartitionMap};
use haystack_wire::message::plan::{Plan, PlanId, PlanStatus, Plans};
use haystack_wire::message::view::{GroupReport, ViewMessage};
use haystack_wire::sorted::{SortedMap, SortedSet};

use super::preview::Preview;
use super::rebalancer::Rebalancer;
use super::withdrawals::{needs_move, request_against, request_for};
use super::{Health, PROPOSED_AGAIN};
use crate::machine::{DirectoryCommand, DirectoryMachine};
use crate::planner::{self, Balancing, Calm, Intent, Situation};

/// Rebalancing starts once the node table is unchanged for this long, so that nodes joining together are handled
/// together.
const CALM_AFTER: Duration = Duration::from_secs(5);
/// A node missing for this long is not expected back. Long enough for a reboot.
const SETTLED_AFTER: Duration = Duration::from_secs(60);
/// A plan that copies nothing for this long counts as stuck. Node failures are detected much sooner, within seconds.
const STUCK_AFTER: Duration = Duration::from_secs(30);
/// A snapshot transfer that has restarted this many times causes a warning. Fewer restarts are normal during leader
/// changes.
const ANEW_MAX: u32 = 3;
/// How long a group avoids the target nodes of a stuck or aborted plan, unless an order or a failure needs it to move.
const AVOIDED_FOR: Duration = Duration::from_secs(300);

/// The progress of an open plan.
#[derive(Clone, Copy, Debug)]
struct PlanProgress {
    since: Instant,
    /// When the copy last made progress.
    moved: Instant,
    copied: u64,
    total: u64,
    /// How often the copy has restarted.
    anew: u32,
}

/// The planner's inputs. Planning is skipped while they are unchanged.
#[derive(Debug, PartialEq, Eq)]
struct Basis {
    epoch: Epoch,
    plans: Vec<PlanId>,
    health: SortedMap<NodeId, Health>,
    withdrawn: SortedSet<PlanId>,
    avoided: SortedMap<GroupId, SortedSet<NodeId>>,
    calm: Calm,
    balancing: Balancing,
}

/// The coordinator's unreplicated state about plans.
#[derive(Debug, Default)]
pub(super) struct Changes {
    /// Each group's latest report, until the map reflects it.
    reports: SortedMap<GroupId, GroupReport>,
    followed: SortedMap<PlanId, PlanProgress>,
    /// The open plans whose groups are asked to keep their voters instead.
    withdrawn: SortedSet<PlanId>,
    avoided: SortedMap<GroupId, (SortedSet<NodeId>, Instant)>,
    /// The node states, and when they last changed.
    table: Option<(Vec<(NodeId, NodeState)>, Instant)>,
    hurried: bool,
    judged: Option<(Basis, Intent, Instant)>,
}

impl Changes {
    pub(super) fn on_report(&mut self, now: Instant, report: GroupReport) {
        if let Some(progress) = report.progress
            && let Some(followed) = self.followed.get_mut(&progress.plan)
        {
            // Learners with the whole snapshot are not stuck: their catch-up time depends on the write load.
            let is_copied = progress.total > 0 && progress.copied == progress.total;
            if progress.copied > followed.copied || is_copied {
                followed.moved = now;
            }
            // Count a restart only if progress fell by more than half. A smaller decrease comes from reordered reports.
            followed.anew += u32::from(progress.copied < followed.copied / 2);
            followed.copied = progress.copied;
            followed.total = progress.total;
        }
        let age = |report: &GroupReport| (report.history, report.view);
        let known = self.reports.get(&report.group);
        // Also accept a report of the same view, since it may announce a split.
        let newer = known.is_none_or(|known| age(known) <= age(&report));
        if newer && (known.is_some() || self.reports.len() <= GROUPS_LIMIT) {
            self.reports.insert(report.group, GroupReport { progress: None, ..report });
        }
    }

    /// Skips the delay before rebalancing, and lets all groups use the nodes that they avoid.
    pub(super) fn hurry(&mut self) {
        self.hurried = true;
        self.avoided.clear();
    }

    /// Lets the groups that an applied command needs to move use the nodes that they avoid.
    pub(super) fn reconsider(&mut self, directory: &DirectoryMachine, command: &DirectoryCommand) {
        self.avoided.retain(|group, _| !needs_move(directory, command, *group));
    }

    /// Commands that record the reported views that are not in the map yet.
    pub(super) fn views(&mut self, directory: &DirectoryMachine) -> Vec<DirectoryCommand> {
        let Some(map) = directory.map() else { return Vec::new() };
        self.reports.retain(|group, report| {
            let reported = (report.history, report.view);
            if *group == GroupId::DIRECTORY {
                return reported > (map.history, map.directory.view);
            }
            // Keep the report of an unknown group until its parent reports the split.
            map.partition(*group).is_none_or(|known| {
                let same = report.slots == Some(known.slots());
                reported > (known.history, known.view) || (reported == (known.history, known.view) && !same)
            })
        });
        self.reports.values().filter_map(|report| self.recorded(directory, map, report)).collect()
    }

    /// The command that records a report. A split is recorded only once the new groups have reported too.
    fn recorded(
        &self,
        directory: &DirectoryMachine,
        map: &PartitionMap,
        report: &GroupReport,
    ) -> Option<DirectoryCommand> {
        if report.group == GroupId::DIRECTORY {
            return Some(DirectoryCommand::Record(report.clone()));
        }
        let known = map.partition(report.group)?;
        let slots = report.slots?;
        let mut last = slots.last;
        let mut new = Vec::new();
        while last < known.last {
            let follows = |other: &&GroupReport| {
                let first = other.slots.map(|slots| slots.first);
                first == Some(Slot(last.0 + 1)) && map.partition(other.group).is_none()
            };
            let candidates = self.reports.values().filter(follows);
            // Two groups report the same slots only after a forced recovery. Prefer the planned one, then the newest.
            let planned = directory.plans().get(&report.group).and_then(|plan| plan.split.as_ref());
            let rank = |other: &&GroupReport| {
                (planned.is_some_and(|planned| planned.group == other.group), other.history, other.group)
            };
            // Until the owner of the next slots has reported, recording the split would leave them without a partition.
            let next = candidates.max_by_key(rank)?;
            last = next.slots.map(|slots| slots.last).filter(|next| *next > last)?;
            new.push(next.clone());
        }
        let old = report.clone();
        Some(if new.is_empty() {
            DirectoryCommand::Record(old)
        } else {
            DirectoryCommand::Divide { old, new }
        })
    }

    /// Withdraws obsolete plans, and returns the commands that open new ones.
    pub(super) fn judge(
        &mut self,
        now: Instant,
        directory: &DirectoryMachine,
        health: SortedMap<NodeId, Health>,
        rebalancer: &mut Rebalancer,
    ) -> Vec<DirectoryCommand> {
        let Some(map) = directory.map() else { return Vec::new() };
        self.follow(now, directory);
        self.review_avoided(now, map);
        let mut basis = Basis {
            epoch: map.epoch,
            plans: directory.plans().values().map(|plan| plan.id).collect(),
            health,
            withdrawn: self.withdrawn.clone(),
            avoided: self.avoided_nodes(),
            calm: self.calm(now, map),
            balancing: rebalancer.balancing().clone(),
        };
        if let Some((before, intent, at)) = &self.judged
            && *before == basis
            && (intent.abort.is_empty() && intent.open.is_empty()
                || now.saturating_since(*at) < PROPOSED_AGAIN)
        {
            return Vec::new();
        }
        let mut intent = planner::plan(&Situation {
            directory,
            health: &basis.health,
            stuck: &basis.withdrawn,
            avoided: &basis.avoided,
            calm: basis.calm,
            balancing: &basis.balancing,
        });
        rebalancer.handle_intent(now, &intent, basis.avoided.is_empty() && basis.plans.is_empty());
        // The planner's own result is no reason to plan again.
        basis.balancing.clone_from(rebalancer.balancing());
        // A manually requested rebalance stays active until no plan is open, since completing one plan can lead to
        // further plans.
        if basis.calm >= Calm::Short
            && !basis.balancing.is_paused
            && intent.open.is_empty()
            && basis.plans.is_empty()
        {
            self.hurried = false;
        }
        self.withdraw(&intent.abort);
        let mut commands = Vec::new();
        if directory.mode().level.has(Feature::WithdrawnPlans) {
            // The group of a withdrawn plan is planned again in its next view.
            intent.open.retain(|proposal| !directory.plans().contains_key(&proposal.group));
        } else {
            // A leader of the previous release would never end the view, so the plan can only be forgotten.
            commands.extend(intent.abort.iter().map(|plan| DirectoryCommand::Abort { plan: *plan }));
        }
        commands.extend(intent.open.iter().cloned().map(DirectoryCommand::Open));
        self.judged = Some((basis, intent, now));
        commands
    }

    /// Tracks the progress of the open plans. Withdraws the stuck ones, and makes their groups avoid the target nodes.
    fn follow(&mut self, now: Instant, directory: &DirectoryMachine) {
        let open: SortedMap<PlanId, &Plan> = directory.plans().values().map(|plan| (plan.id, plan)).collect();
        self.followed.retain(|plan, _| open.contains_key(plan));
        self.withdrawn.retain(|plan| open.contains_key(plan));
        for (id, plan) in open {
            let fresh = PlanProgress { since: now, moved: now, copied: 0, total: 0, anew: 0 };
            let followed = self.followed.entry(id).or_insert(fresh);
            // A split copies nothing and has no alternative target, so it is never stuck.
            let is_stuck = plan.split.is_none() && now.saturating_since(followed.moved) >= STUCK_AFTER;
            if is_stuck && self.withdrawn.insert(id) {
                self.avoid(now, directory, plan);
            }
        }
    }

    /// Makes the plan's group avoid its target nodes for [`AVOIDED_FOR`].
    pub(super) fn avoid(&mut self, now: Instant, directory: &DirectoryMachine, plan: &Plan) {
        let present = directory.map().and_then(|map| map.replicas_of(plan.group)).unwrap_or_default();
        let learners = plan.replicas.iter().copied().filter(|node| !present.contains(node));
        let avoided = self.avoided.entry(plan.group).or_insert_with(|| (SortedSet::new(), now));
        avoided.0.extend(learners);
        avoided.1 = now;
    }

    /// Ends an avoidance after [`AVOIDED_FOR`], or once its group has lost a further replica and needs any target.
    fn review_avoided(&mut self, now: Instant, map: &PartitionMap) {
        let is_lost = |state| matches!(state, NodeState::Down | NodeState::Gone);
        // The table still has the states of the previous review.
        let before = self.table.as_ref().map_or(&[][..], |(states, _)| states);
        let has_failed = |node: &NodeId| {
            map.record(*node).is_none_or(|record| is_lost(record.state))
                && before.iter().any(|(known, state)| known == node && !is_lost(*state))
        };
        self.avoided.retain(|group, (_, since)| {
            now.saturating_since(*since) < AVOIDED_FOR
                && !map.replicas_of(*group).unwrap_or_default().iter().any(has_failed)
        });
    }

    /// Withdraws open plans.
    pub(super) fn withdraw(&mut self, plans: &[PlanId]) {
        self.withdrawn.extend(plans.iter().copied());
    }

    /// The change request for each open plan, addressed to all current voters since any of them may lead.
    pub(super) fn messages(&self, directory: &DirectoryMachine) -> Vec<(Vec<NodeId>, ViewMessage)> {
        let ask = |plan: &Plan| {
            let voters = directory.map()?.replicas_of(plan.group)?;
            let change = if self.withdrawn.contains(&plan.id) {
                request_against(plan, voters)
            } else {
                request_for(plan)
            };
            Some((voters.to_vec(), ViewMessage::Change { change, relayed: false }))
        };
        directory.plans().values().filter_map(ask).collect()
    }

    pub(super) fn preview<'a>(
        &self,
        health: &'a SortedMap<NodeId, Health>,
        balancing: Balancing,
    ) -> Preview<'a> {
        Preview { health, avoided: self.avoided_nodes(), withdrawn: self.withdrawn.clone(), balancing }
    }

    fn avoided_nodes(&self) -> SortedMap<GroupId, SortedSet<NodeId>> {
        self.avoided.iter().map(|(group, (nodes, _))| (*group, nodes.clone())).collect()
    }

    fn calm(&mut self, now: Instant, map: &PartitionMap) -> Calm {
        let states: Vec<_> = map.nodes.iter().map(|record| (record.info.node, record.state)).collect();
        let moving = |state| matches!(state, NodeState::Joining | NodeState::Suspect);
        let restless = states.iter().any(|(_, state)| moving(*state));
        if self.table.as_ref().is_none_or(|(known, _)| *known != states) {
            self.table = Some((states, now));
        }
        let lasted = self.table.as_ref().map_or(Duration::ZERO, |(_, since)| now.saturating_since(*since));
        if restless {
            Calm::None
        } else if lasted >= SETTLED_AFTER {
            Calm::Long
        } else if lasted >= CALM_AFTER || self.hurried {
            Calm::Short
        } else {
            Calm::None
        }
    }

    pub(super) fn plans(&self, now: Instant, directory: &DirectoryMachine) -> Plans {
        let open = directory.plans().values();
        let mut plans: Vec<PlanStatus> = open.map(|plan| self.status(now, directory, plan)).collect();
        plans.sort_by_key(|status| status.plan.id);
        let held_up = self.judged.as_ref().map(|(_, intent, _)| intent.held_up.clone());
        let held_up = held_up.filter(|why| !why.is_empty()).into_iter().chain(self.copied_anew(directory));
        let held_up = held_up.chain(self.unconfirmed_withdrawals(directory));
        Plans { plans, held_up: held_up.collect::<Vec<_>>().join("; ") }
    }

    /// Names the groups that have yet to end the view of a withdrawn plan.
    fn unconfirmed_withdrawals(&self, directory: &DirectoryMachine) -> Option<String> {
        let withdrawn = directory.plans().values().filter(|plan| self.withdrawn.contains(&plan.id));
        let groups = Vec::from_iter(withdrawn.map(|plan| plan.group));
        (!groups.is_empty()).then(|| {
            format!(
                "aborting the plan for {}, which needs a majority of the present replicas",
                planner::groups(&groups)
            )
        })
    }

    /// A warning, with the remedy, about copies that keep restarting.
    fn copied_anew(&self, directory: &DirectoryMachine) -> Option<String> {
        let is_anew = |plan: &&Plan| self.followed.get(&plan.id).is_some_and(|known| known.anew >= ANEW_MAX);
        let groups: Vec<GroupId> =
            directory.plans().values().filter(is_anew).map(|plan| plan.group).collect();
        (!groups.is_empty()).then(|| {
            format!(
                "snapshot transfers for {} restarted several times, probably because of heavy writes: raise \
                 snapshot_rate if it is limited, or reduce the write load until they finish",
                planner::groups(&groups)
            )
        })
    }

    fn status(&self, now: Instant, directory: &DirectoryMachine, plan: &Plan) -> PlanStatus {
        let followed = self.followed.get(&plan.id);
        let present = directory.map().and_then(|map| map.replicas_of(plan.group));
        PlanStatus {
            plan: plan.clone(),
            before: present.unwrap_or_default().to_vec(),
            age_ms: followed.map_or(0, |known| now.saturating_since(known.since).as_millis() as u64),
            copied: followed.map_or(0, |known| known.copied),
            total: followed.map_or(0, |known| known.total),
        }
    }
}
