//! What must come true once everything has healed: groups are as they were ordered to be, and on nodes that are to have
//! them.

use std::collections::BTreeSet;

use haystack_wire::ids::{GroupId, NodeId};
use haystack_wire::message::directory::{NodeRecord, NodeState, PartitionMap};

use crate::admin::names;
use crate::check::{Check, ensure};
use crate::cluster::Cluster;
use crate::phases::SETTLED_WITHIN;
use crate::promise::Living;
use crate::scenario::{MILLIS, SECONDS};

/// After all healed everything that was ordered is done within this time. Who died is known after 60 s at most (see the
/// roster); a group that got nowhere with a node tries others for 300 s before that one again, and a plan counts as
/// getting nowhere after 30 s; smaller groups are made of groups without spares after 60 s of calm.
const ORDERLY_WITHIN: u64 = 460 * SECONDS;
/// Between two looks.
const STEP: u64 = 100 * MILLIS;
/// Replicas of the directory where there are as many nodes.
const DIRECTORY_LEAST: usize = 3;

impl Cluster {
    /// After all healed: everything that was ordered comes true, and stays so.
    pub(crate) fn order_returns(&mut self) -> Check {
        let healed_at = self.queue.now();
        if self.lively().len() < self.parts().len() || self.parts().is_empty() {
            return Ok(());
        }
        while let Some(wrong) = self.disorder() {
            if self.queue.now() >= healed_at + ORDERLY_WITHIN && self.looks_cut_off() {
                return Ok(());
            }
            ensure!(
                self.queue.now() < healed_at + ORDERLY_WITHIN,
                Live,
                "{} s after all healed {wrong}: {}",
                ORDERLY_WITHIN / SECONDS,
                self.scene()
            );
            self.restart_released();
            self.run(self.queue.now() + STEP)?;
        }
        self.coverage.add("live", "order_after_ms", (self.queue.now() - healed_at) / MILLIS);
        self.write_everywhere()
    }

    /// Who was let go of while it was silent, or since another says that it lives in its state directory, is restarted by
    /// its administrator, as it asks for. A durable node does that by itself.
    pub(crate) fn restart_released(&mut self) {
        let now = self.queue.now();
        let gone = |node| self.released.contains(&node) || self.record.canons.directory().is_gone(node);
        let released = |at: &usize| {
            self.hosts[*at]
                .daemon()
                .is_some_and(|daemon| gone(daemon.node.id()) && !daemon.node.id().is_durable())
        };
        for at in self.daemons().filter(released).collect::<Vec<_>>() {
            self.coverage.add("churn", "let_go_of_alive", 1);
            self.kill(at);
            self.start_at(at, now);
        }
    }

    /// Half of those that are to have replicas died without a proof, as their state directories are lost too. That may as well be
    /// the network, so nothing is moved until an administrator removes them.
    fn looks_cut_off(&self) -> bool {
        let Some(map) = self.record.canons.map() else { return false };
        let alive = self.running();
        let named: BTreeSet<&NodeId> =
            map.partitions.iter().flat_map(|part| &part.replicas).chain(&map.directory.replicas).collect();
        let is_missed = |row: &&NodeRecord| {
            let given_up = matches!(row.state, NodeState::Gone | NodeState::Draining);
            !alive.contains_key(&row.info.node) && named.contains(&row.info.node) && !given_up
        };
        let missed = map.nodes.iter().filter(is_missed).count();
        missed >= map.nodes.iter().filter(|row| alive.contains_key(&row.info.node)).count()
    }

    /// What is not as it was ordered.
    fn disorder(&self) -> Option<String> {
        let directory = self.record.canons.directory();
        let map = directory.map()?;
        if let Some(plan) = directory.plans().values().next() {
            return Some(format!("there is still a plan: {plan:?}"));
        }
        let alive = self.running();
        // Whom administrators want left alone keeps what it has. Nor is anybody drained beside it: too few would know each
        // other in the next view.
        let spared = |state| state == NodeState::Down && map.settings.pause_repairs;
        let is_spared = |node: &NodeId| map.record(*node).is_some_and(|row| spared(row.state));
        let up = |row: &NodeRecord| row.state == NodeState::Up && alive.contains_key(&row.info.node);
        let fit: BTreeSet<NodeId> =
            map.nodes.iter().filter(|row| up(row) || spared(row.state)).map(|row| row.info.node).collect();
        let ordered = |group: GroupId, degree: usize, replicas: &[NodeId]| {
            let fits = replicas.iter().filter(|node| fit.contains(node)).count();
            let whole = fits >= degree.min(fit.len());
            let spare = fit.len() >= degree && replicas.len() > degree.max(fits);
            ((!whole || spare) && !replicas.iter().any(is_spared))
                .then(|| format!("group {group} has {replicas:?}, where {fit:?} are to have {degree}"))
        };
        let least = DIRECTORY_LEAST.min(map.nodes.len());
        let partitions = map.partitions.iter();
        partitions
            .map(|part| ordered(part.group, map.degree as usize, &part.replicas))
            .chain([ordered(GroupId::DIRECTORY, least, &map.directory.replicas)])
            .find_map(|wrong| wrong)
            .or_else(|| self.needless(map))
            .or_else(|| self.unlike(map))
    }

    /// Who holds a replica that the map does not name.
    fn needless(&self, map: &PartitionMap) -> Option<String> {
        self.nodes().find_map(|(at, node)| {
            let named = |group| map.replicas_of(group).is_some_and(|replicas| replicas.contains(&node.id()));
            let extra = node.groups().find(|group| !named(group.id()))?;
            Some(format!("{} still has group {}", self.hosts[at].name, extra.id()))
        })
    }

    /// Which replica does not take part as the map says, or is behind.
    fn unlike(&self, map: &PartitionMap) -> Option<String> {
        let directory = (GroupId::DIRECTORY, map.directory.view, &map.directory.replicas);
        let partitions = map.partitions.iter().map(|part| (part.group, part.view, &part.replicas));
        let alive = self.running();
        std::iter::once(directory).chain(partitions).find_map(|(group, view, replicas)| {
            let len = self.record.canons.get(group).map_or(0, |canon| canon.len());
            let wrong = replicas.iter().filter_map(|node| alive.get(node)).find(|at| {
                self.replica(**at, group).is_none_or(|replica| {
                    replica.view() != view || !replica.votes() || replica.broadcast().applied().0 != len
                })
            })?;
            Some(format!("{} is not up to date in group {group}", self.hosts[*wrong].name))
        })
    }

    /// A key of every partition is written once more, and all of it is answered.
    fn write_everywhere(&mut self) -> Check {
        let mut served: BTreeSet<GroupId> = BTreeSet::new();
        let canons = &self.record.canons;
        let of_key = |key: &u32| canons.group_of(self.record.keys[*key as usize].as_bytes());
        let keys: Vec<u32> = (0..self.record.keys.len() as u32)
            .filter(|key| of_key(key).is_some_and(|group| served.insert(group)))
            .collect();
        let auditor = self.auditor();
        let until = self.queue.now() + SETTLED_WITHIN;
        let before = self.record.history.ops.len();
        if let Some(actor) = self.hosts[auditor].actor_mut() {
            actor.deadline = Some(until);
            actor.write_all(keys.into_iter());
        }
        self.schedule_turn(auditor);
        let answered = self.reach(SETTLED_WITHIN, Cluster::is_answered)?;
        ensure!(answered, Live, "writes to an orderly cluster have no answer: {}", self.scene());
        let failed = self.record.history.ops[before..].iter().find(|op| op.is_refused());
        ensure!(failed.is_none(), Live, "an orderly cluster does not do {failed:?}: {}", self.scene());
        Ok(())
    }

    /// Who runs and has a part in the cluster, those included on whom nobody could count.
    fn running(&self) -> Living {
        let runs = |node: &NodeId| !self.dead.contains(node) && !self.released.contains(node);
        self.nodes().map(|(at, node)| (node.id(), at)).filter(|(node, _)| runs(node)).collect()
    }

    /// Whether a node has nothing left, by all that is decided.
    pub(crate) fn is_free(&self, node: NodeId) -> bool {
        self.record.canons.map().is_some_and(|map| !names(map, node))
    }
}
