//! Translates admin requests into directory commands, or into an error with a remedy.
//!
//! Only node health is checked here. The directory checks the rest when it applies the command, so
//! concurrent requests are safe.

use haystack_wire::ids::{GroupId, NodeId, Slot};
use haystack_wire::level::Feature;
use haystack_wire::message::directory::{NodeRecord, NodeState, PartitionMap};
use haystack_wire::message::plan::{Order, PlanId, Purpose};
use haystack_wire::sorted::SortedMap;
use haystack_wire::unlisted_variant;

use crate::health::Health;
use crate::machine::{DirectoryCommand, DirectoryMachine, Proposal, Rejection, named};
use crate::placement::balanced_leaders;
use crate::zones::Eligibility;

/// How the coordinator carries out an admin request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Propose a command.
    Decide {
        /// The command.
        command: DirectoryCommand,
        /// The reply once the command is applied.
        done: String,
    },
    /// Transfer the leadership of the listed groups. If several groups are listed, also rebalance replicas.
    Lead {
        /// Which replica is to lead which group.
        leaders: Vec<(GroupId, NodeId)>,
        /// The reply.
        done: String,
    },
    /// Withdraw this plan, and reply once it has ended.
    Withdraw(PlanId),
    /// Ask the client to retry shortly, for this reason.
    Wait(String),
}

/// The action for an admin request.
///
/// # Errors
/// The reason for refusing the request, with the remedy.
pub fn action_for(
    order: &Order,
    directory: &DirectoryMachine,
    health: &SortedMap<NodeId, Health>,
    eligibility: &Eligibility,
) -> Result<Action, String> {
    let map = directory.map().ok_or_else(|| Rejection::Founding.to_string())?;
    let desk = Desk { map, directory, health };
    let decide = |command, done: String| Ok(Action::Decide { command, done });
    let is_lasting =
        directory.mode().level.has(Feature::LastingDrains) && !matches!(order, Order::Leave { .. });
    let drain = |node, heir| {
        if is_lasting {
            DirectoryCommand::DrainUntilKept { node, heir }
        } else {
            DirectoryCommand::Drain { node, heir }
        }
    };
    match order {
        Order::Drain { node } | Order::Leave { node } => {
            let name = desk.known(*node)?;
            desk.may_leave(*node)?;
            let done = format!(
                "{name} is being drained. Stop it once `haystackctl plans` shows that the drain is complete"
            );
            decide(drain(*node, None), done)
        }
        Order::Keep { node } => {
            let name = desk.known(*node)?;
            decide(
                DirectoryCommand::Keep { node: *node },
                format!("the drain of {name} is cancelled; it keeps its remaining replicas"),
            )
        }
        Order::Remove { node, accept_data_loss } => desk.remove(*node, *accept_data_loss),
        Order::Replace { old, new } => {
            let name = desk.known(*old)?;
            let to = desk.known(*new)?;
            if old == new {
                return Err(format!("{name} cannot replace itself: specify another node"));
            }
            if !desk.fit(*new) {
                return Err(format!(
                    "{to} is not up and cannot take over: start it, and wait until `haystackctl status` shows it \
                     as up"
                ));
            }
            let done =
                format!("{to} is taking over the replicas of {name}; see `haystackctl plans` for progress");
            decide(drain(*old, Some(*new)), done)
        }
        Order::Rebalance => Ok(desk.rebalance(eligibility)),
        Order::Degree { degree } => {
            let nodes = map.nodes.iter().filter(|record| desk.fit(record.info.node)).count();
            if *degree as usize > nodes && *degree > map.degree {
                return Err(Rejection::TooFewNodes { nodes }.to_string());
            }
            let done =
                format!("the replication factor is now {degree}; see `haystackctl plans` for progress");
            decide(DirectoryCommand::Degree { degree: *degree }, done)
        }
        Order::Split { group } => desk.split(*group),
        Order::Lead { group, node } => desk.lead(*group, *node),
        Order::Abort { plan } if directory.plans().values().any(|open| open.id == *plan) => {
            Ok(Action::Withdraw(*plan))
        }
        Order::Abort { .. } => Err(Rejection::PlanUnknown.to_string()),
        Order::Set(settings) => {
            decide(DirectoryCommand::Set(*settings), "the settings are in effect".to_owned())
        }
        _ => unlisted_variant(),
    }
}

struct Desk<'a> {
    map: &'a PartitionMap,
    directory: &'a DirectoryMachine,
    health: &'a SortedMap<NodeId, Health>,
}

impl Desk<'_> {
    fn health(&self, node: NodeId) -> Health {
        self.health.get(&node).copied().unwrap_or(Health::Silent)
    }

    /// The name of a node that is not gone.
    fn known(&self, node: NodeId) -> Result<String, String> {
        match self.map.record(node) {
            Some(record) if record.state != NodeState::Gone => Ok(record.info.name.clone()),
            Some(_) => Err(Rejection::NodeGone.to_string()),
            None if self.directory.is_gone(node) => Err(Rejection::NodeGone.to_string()),
            None => Err(Rejection::NodeUnknown.to_string()),
        }
    }

    /// Whether a node can take replicas.
    fn fit(&self, node: NodeId) -> bool {
        let up = self.map.record(node).is_some_and(|record| record.state == NodeState::Up);
        up && self.health(node) == Health::Alive
    }

    /// Checks that the other nodes can take over `node`'s replicas.
    fn may_leave(&self, node: NodeId) -> Result<(), String> {
        // A repeated order goes to the log too, since an unapplied entry may have cancelled the drain.
        if self.map.record(node).is_some_and(|record| record.state == NodeState::Draining) {
            return Ok(());
        }
        let others = self.map.nodes.iter().map(|record| record.info.node);
        let others = others.filter(|other| *other != node && self.fit(*other)).count();
        if others < self.map.degree as usize && named(self.map).any(|named| named == node) {
            return Err(Rejection::NoSpare { others, degree: self.map.degree }.to_string());
        }
        Ok(())
    }

    fn remove(&self, node: NodeId, accept_data_loss: bool) -> Result<Action, String> {
        let name = self.known(node)?;
        match self.health(node) {
            Health::Alive => {
                return Err(format!("{name} is reachable: drain it, and stop it when the drain is complete"));
            }
            Health::Doubtful => {
                return Ok(Action::Wait(format!("{name} responded recently and may still be running")));
            }
            Health::Silent | Health::Ended => {}
        }
        let lost = self.map.partitions.iter().filter(|partition| {
            let answering = partition.replicas.iter().filter(|other| self.health(**other) == Health::Alive);
            partition.replicas.contains(&node) && 2 * answering.count() <= partition.replicas.len()
        });
        let lost = lost.count();
        if lost > 0 && !accept_data_loss {
            return Err(format!(
                "{lost} partitions with a replica on {name} have no reachable majority: removing {name} may \
                 permanently lose their data. Bring it back or, if that is impossible, remove it with \
                 --accept-data-loss"
            ));
        }
        let command = DirectoryCommand::Decide { node, state: NodeState::Gone };
        let repair = if named(self.map).any(|named| named == node) {
            "its replicas will be replaced"
        } else {
            "it had no replicas"
        };
        let has_successor = |old: &NodeRecord| {
            let mut up = self.map.nodes.iter().filter(|new| new.state == NodeState::Up);
            up.any(|new| new.info.node != node && new.info.name == old.info.name)
        };
        let done = if self.map.record(node).is_some_and(has_successor) {
            format!("{name} (before its restart) is removed: {repair}, and the running {name} stays")
        } else {
            format!("{name} is removed: {repair}, and a daemon started there joins as a new node")
        };
        Ok(Action::Decide { command, done })
    }

    fn split(&self, group: GroupId) -> Result<Action, String> {
        if group == GroupId::DIRECTORY {
            return Err(Rejection::Slots.to_string());
        }
        let partition = self.map.partition(group).ok_or_else(|| Rejection::GroupUnknown.to_string())?;
        let slots = partition.last.0 - partition.first.0 + 1;
        if slots == 1 {
            return Err(Rejection::Slots.to_string());
        }
        let at = Slot(partition.first.0 + slots.div_ceil(2));
        let proposal = Proposal {
            group,
            view: partition.view,
            replicas: partition.replicas.clone(),
            purpose: Purpose::Split,
            split: Some(at),
        };
        let done =
            format!("partition {group} is being split at slot {at}; see `haystackctl plans` for progress");
        Ok(Action::Decide { command: DirectoryCommand::Open(proposal), done })
    }

    fn lead(&self, group: GroupId, node: NodeId) -> Result<Action, String> {
        let name = self.known(node)?;
        let replicas = self.map.replicas_of(group).ok_or_else(|| Rejection::GroupUnknown.to_string())?;
        if !replicas.contains(&node) {
            let names: Vec<&str> = replicas
                .iter()
                .filter_map(|node| self.map.record(*node))
                .map(|record| &*record.info.name)
                .collect();
            return Err(format!(
                "{name} has no replica of that partition: choose one of {}",
                names.join(", ")
            ));
        }
        if self.health(node) != Health::Alive {
            return Err(format!("{name} does not answer: choose another replica, or start it first"));
        }
        Ok(Action::Lead {
            leaders: vec![(group, node)],
            done: format!("leadership transfer to {name} requested"),
        })
    }

    /// Spreads leaders evenly over the healthy nodes, following the map's leader preferences where possible.
    fn rebalance(&self, eligibility: &Eligibility) -> Action {
        let fit: Vec<NodeId> =
            self.map.nodes.iter().map(|record| record.info.node).filter(|node| self.fit(*node)).collect();
        let leaders = balanced_leaders(self.map, &fit, eligibility);
        let done =
            "rebalancing leaders, then replicas if needed; see `haystackctl plans` for progress".to_owned();
        Action::Lead { leaders, done }
    }
}

#[cfg(test)]
mod tests;
