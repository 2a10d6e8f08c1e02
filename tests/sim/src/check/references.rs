//! The reference logs and views of all groups, and the directory state that follows from them.

use std::collections::BTreeMap;

use bytes::Bytes;
use haystack_core::directory::machine::{DirectoryCommand, DirectoryMachine, News as PlanNews};
use haystack_core::group::first_view;
use haystack_wire::codec::decode_whole;
use haystack_wire::ids::{Epoch, GroupId, NodeId};
use haystack_wire::level::Feature;
use haystack_wire::message::admin::SlotRange;
use haystack_wire::message::broadcast::EntryKind;
use haystack_wire::message::directory::{NodeState, PartitionMap};
use haystack_wire::message::plan::{PlanId, Purpose};
use haystack_wire::message::view::{StopSign, ViewStart};
use haystack_wire::slot::slot_of;

use super::model::{Changed, Commit, Eviction, large};
use super::orders::Orders;
use super::reference::{Applied, ReferenceLog};
use super::views::Tally;
use super::{Check, ensure, hosts};

/// The reference logs of all groups.
#[derive(Debug, Default)]
pub(crate) struct ReferenceLogs {
    groups: BTreeMap<GroupId, ReferenceLog>,
    /// The views of each group.
    views: BTreeMap<GroupId, Tally>,
    /// The state that results from the directory's log.
    directory: DirectoryMachine,
    /// The directory commands that were fulfilled, in log order.
    commands: Vec<DirectoryCommand>,
    /// The replication factor at the time when each plan was created.
    degrees: BTreeMap<PlanId, u32>,
    pub(crate) orders: Orders,
    /// Every partition map that the directory produced.
    maps: BTreeMap<Epoch, PartitionMap>,
    news: News,
    /// The changes to keys in all groups, in the order in which they were first applied.
    pub(crate) commits: Vec<Commit>,
    /// The evictions in all groups, in the same order.
    pub(crate) evictions: Vec<Eviction>,
    /// The positions of the large commits in `commits`.
    pub(crate) large_commits: Vec<usize>,
    /// When a replica first had a change that reaches watchers in steps, or a snapshot that may conceal one.
    pub(crate) torn_at: Option<u64>,
}

/// The directory's decisions since the simulator last collected them.
#[derive(Debug, Default)]
pub(crate) struct News {
    /// Nodes that were removed without a completed drain.
    pub(crate) gone: Vec<NodeId>,
    /// Nodes that were removed after a completed drain.
    pub(crate) released: Vec<NodeId>,
    /// Newly admitted nodes, each paired with a node of the same name that was still considered up.
    pub(crate) duplicate_names: Vec<(NodeId, NodeId)>,
    /// Changes to the status of plans.
    pub(crate) plans: Vec<PlanNews>,
}

impl ReferenceLogs {
    /// Records an entry that a replica applied, or compares it with the recorded one.
    pub(crate) fn applied(&mut self, who: &str, group: GroupId, entry: &Applied) -> Check {
        let reference = self.groups.entry(group).or_insert_with(|| ReferenceLog::new(group));
        let first = entry.index.0 == reference.len();
        reference.applied(who, entry)?;
        if !first {
            return Ok(());
        }
        self.commits.extend(reference.model.take_commit());
        self.evictions.append(&mut reference.model.evictions);
        if let Some(id) = reference.model.large.decided.take() {
            let mut models: Vec<_> = self.groups.values_mut().map(|reference| &mut reference.model).collect();
            self.large_commits.push(self.commits.len());
            self.commits.push(large::decide(&mut models, id)?);
        } else if entry.kind == EntryKind::StopSign {
            let Ok(sign) = decode_whole::<StopSign>(&entry.body, "stop-sign") else {
                ensure!(false, Log, "{who} applied an undecodable stop-sign");
                return Ok(());
            };
            reference.ended(who, entry.index, &sign)?;
            self.orders.note_stop_sign(&sign);
            if let Some(division) = sign.division {
                let half = reference.split(entry.index, division);
                let twice = self.groups.insert(division.new, half).is_some();
                ensure!(!twice, Configuration, "group {} begins a second time", division.new);
            }
        } else if group == GroupId::DIRECTORY {
            self.apply_to_directory(who, &entry.body)?;
        }
        Ok(())
    }

    /// Applies a new entry of the directory's log.
    fn apply_to_directory(&mut self, who: &str, body: &Bytes) -> Check {
        let before = self.directory.clone();
        let effect = self.directory.execute(body);
        if let Ok(command) = decode_whole::<DirectoryCommand>(body, "directory command")
            && effect.fulfils(&command)
        {
            self.commands.push(command);
        }
        let degree = self.directory.map().map_or(0, |map| map.degree);
        let opened = effect.news.iter().filter_map(|news| match news {
            PlanNews::Opened(plan) => Some((plan.id, degree)),
            _ => None,
        });
        self.degrees.extend(opened);
        for news in &effect.news {
            if let (PlanNews::Opened(plan), Some(map)) = (news, self.directory.map()) {
                hosts::check_plan(map, plan)?;
                // Below this level, the directory merely forgets a plan that it aborts.
                if self.directory.mode().level.has(Feature::WithdrawnPlans) {
                    self.orders.note_plan(map, plan);
                }
            }
        }
        let Some(map) = self.directory.map().filter(|_| effect.map) else {
            self.news.plans.extend(effect.news);
            return Ok(());
        };
        ensure!(map.validate().is_ok(), Configuration, "the map of epoch {} is invalid", map.epoch);
        self.maps.insert(map.epoch, map.clone());
        self.orders.note_map(map);
        let Some(old) = before.map() else {
            // The initial views are defined by the first map, not by a stop-sign.
            for start in initial_views(map) {
                self.views.entry(start.group).or_default().began(who, &start)?;
            }
            return Ok(());
        };
        let gone = old
            .nodes
            .iter()
            .filter(|record| !before.is_gone(record.info.node) && self.directory.is_gone(record.info.node));
        for record in gone {
            let holds = names(old, record.info.node);
            let released = record.state == NodeState::Draining && !holds;
            let list = if released { &mut self.news.released } else { &mut self.news.gone };
            list.push(record.info.node);
        }
        for new in map.nodes.iter().filter(|record| old.record(record.info.node).is_none()) {
            let others = old.nodes.iter().filter(|other| other.info.name == new.info.name);
            // A draining node's name may be reused as soon as that node stops responding.
            let stays = |state| !matches!(state, NodeState::Down | NodeState::Draining | NodeState::Gone);
            let others = others.filter(|other| stays(other.state));
            self.news.duplicate_names.extend(others.map(|other| (new.info.node, other.info.node)));
        }
        self.follows(old, map, &effect.news)?;
        self.news.plans.extend(effect.news);
        Ok(())
    }

    /// Checks that a new map lists only views that have started, and never reverts a view or drops a partition.
    fn follows(&self, old: &PartitionMap, map: &PartitionMap, news: &[PlanNews]) -> Check {
        let directory = (GroupId::DIRECTORY, map.directory.view, None, &map.directory.replicas);
        let partitions = map.partitions.iter().map(|part| {
            (part.group, part.view, Some(SlotRange { first: part.first, last: part.last }), &part.replicas)
        });
        for (group, view, slots, replicas) in std::iter::once(directory).chain(partitions) {
            let began = self.views.get(&group).and_then(|tally| tally.view(view));
            let reference = self.groups.get(&group);
            let had = |all| reference.map_or(all, |reference| reference.slots_in(view, all));
            let same =
                began.is_some_and(|start| start.replicas == *replicas && start.slots.map(had) == slots);
            ensure!(
                same,
                Configuration,
                "the map of epoch {} has view {view} of group {group} with {replicas:?} and {slots:?}, which began as {began:?}",
                map.epoch
            );
            let before = if group == GroupId::DIRECTORY {
                Some(old.directory.view)
            } else {
                old.partition(group).map(|part| part.view)
            };
            ensure!(
                before.is_none_or(|before| before <= view),
                Configuration,
                "the map of epoch {} goes back to view {view} of group {group}",
                map.epoch
            );
        }
        let lost = old.partitions.iter().find(|part| map.partition(part.group).is_none());
        ensure!(lost.is_none(), Configuration, "the map of epoch {} has lost {lost:?}", map.epoch);
        for news in news {
            let PlanNews::Done(plan) = news else { continue };
            let (Some(was), Some(is)) = (old.replicas_of(plan.group), map.replicas_of(plan.group)) else {
                continue;
            };
            let drains = matches!(plan.purpose, Purpose::Drain | Purpose::Replace);
            let degree = self.degrees.get(&plan.id).copied().unwrap_or(map.degree);
            let least = was.len().min(degree as usize);
            ensure!(
                !drains || plan.group == GroupId::DIRECTORY || is.len() >= least,
                Configuration,
                "plan {} left group {} with {is:?} only",
                plan.id,
                plan.group
            );
        }
        Ok(())
    }

    /// Records a replica's report of a view's start.
    pub(crate) fn began(&mut self, who: &str, start: &ViewStart) -> Check {
        self.views.entry(start.group).or_default().began(who, start)?;
        // The reported position must match the reference log.
        self.groups.get(&start.group).map_or(Ok(()), |reference| reference.begins(who, start))
    }

    /// The views of a group.
    pub(crate) fn views(&self, group: GroupId) -> Option<&Tally> {
        self.views.get(&group)
    }

    pub(crate) fn views_mut(&mut self, group: GroupId) -> &mut Tally {
        self.views.entry(group).or_default()
    }

    /// The views of all groups.
    pub(crate) fn all_views(&self) -> impl Iterator<Item = (GroupId, &Tally)> {
        self.views.iter().map(|(group, tally)| (*group, tally))
    }

    /// The directory's decided state.
    pub(crate) const fn directory(&self) -> &DirectoryMachine {
        &self.directory
    }

    /// The commands of the directory that were fulfilled, in order.
    pub(crate) fn commands(&self) -> &[DirectoryCommand] {
        &self.commands
    }

    /// The newest decided partition map.
    pub(crate) const fn map(&self) -> Option<&PartitionMap> {
        self.directory.map()
    }

    /// The partition map of an epoch.
    pub(crate) fn map_of(&self, epoch: Epoch) -> Option<&PartitionMap> {
        self.maps.get(&epoch)
    }

    /// Takes the directory's decisions since the last call.
    pub(crate) fn news(&mut self) -> News {
        std::mem::take(&mut self.news)
    }

    /// The group that serves a key, or `None` before the first map is decided.
    pub(crate) fn group_of(&self, key: &[u8]) -> Option<GroupId> {
        self.map()?.group_of(slot_of(key))
    }

    /// A group's reference log, which is created empty if necessary.
    pub(crate) fn group(&mut self, group: GroupId) -> &ReferenceLog {
        self.groups.entry(group).or_insert_with(|| ReferenceLog::new(group))
    }

    /// A group's reference log, if it has one yet.
    pub(crate) fn get(&self, group: GroupId) -> Option<&ReferenceLog> {
        self.groups.get(&group)
    }

    /// All changes of each key, and the partition that has the key in the end.
    pub(crate) fn histories(&self) -> BTreeMap<&Bytes, (GroupId, &[Changed])> {
        let mut histories: BTreeMap<_, (_, &[Changed])> = BTreeMap::new();
        for (group, reference) in self.iter() {
            for (key, past) in reference.model.histories() {
                // After a split both partitions have a key's history, so use the longer one, or else the later.
                if histories.get(key).is_none_or(|(_, known)| known.len() <= past.len()) {
                    histories.insert(key, (group, past));
                }
            }
        }
        histories
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (GroupId, &ReferenceLog)> {
        self.groups.iter().map(|(group, reference)| (*group, reference))
    }
}

/// The initial views of the groups that the bootstrap creates.
fn initial_views(map: &PartitionMap) -> impl Iterator<Item = ViewStart> + '_ {
    let directory = first_view(GroupId::DIRECTORY, map.directory.replicas.clone(), None);
    let partitions = map.partitions.iter().map(|part| {
        let slots = SlotRange { first: part.first, last: part.last };
        first_view(part.group, part.replicas.clone(), Some(slots))
    });
    std::iter::once(directory).chain(partitions)
}

/// Whether the map assigns any replica to `node`.
pub(crate) fn names(map: &PartitionMap, node: NodeId) -> bool {
    let partitions = map.partitions.iter().any(|part| part.replicas.contains(&node));
    partitions || map.directory.replicas.contains(&node)
}
