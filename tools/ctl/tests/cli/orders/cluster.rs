//! A scripted cluster. Admin requests create plans, and each request for the plans advances them.

use std::net::SocketAddr;

use haystack_fake::Script;
use haystack_wire::ids::{GroupId, HistoryId, NodeId, Slot, ViewId};
use haystack_wire::level::Level;
use haystack_wire::message::admin::{
    AdminReply, AdminRequest, GroupStatus, NodeStatus, ReplicaReport, ReplicaStatus, Status,
};
use haystack_wire::message::details::{Details, NodeDetails};
use haystack_wire::message::directory::{NodeState, Partition};
use haystack_wire::message::maintenance::Condition;
use haystack_wire::message::plan::{Order, Plan, PlanId, PlanStatus, Plans, Purpose, Settings};
use haystack_wire::message::shared::Change;
use haystack_wire::message::{ClientMessage, ServerMessage};

use crate::fixtures::{self, node};

/// The size of each partition.
const BYTES: u64 = 400 << 20;

/// A cluster of four nodes. Three of them hold the replicas of the directory and of two partitions.
pub(crate) struct Cluster {
    pub(crate) status: Status,
    /// The highest feature level of each node.
    pub(crate) supported: [Level; 4],
    pub(crate) plans: Plans,
    pub(crate) settings: Settings,
    /// The accepted admin requests.
    pub(crate) orders: Vec<Order>,
    /// The group and history of each recovery request.
    pub(crate) recovered: Vec<(GroupId, HistoryId)>,
    /// If set, every change is refused with this reason.
    pub(crate) refuses: Option<String>,
    /// Single requests that are refused, each as a dry run or as a real one.
    pub(crate) refused: Vec<AdminRequest>,
    /// Whether every change is answered with an unknown outcome.
    pub(crate) is_unsure: bool,
    /// Whether the coordinator is unreachable, so that only status requests are answered.
    pub(crate) is_headless: bool,
    /// Whether the open plans complete just before they are listed, and thus after the preceding status.
    pub(crate) is_hasty: bool,
    next: u64,
}

fn group(number: u32, slots: Option<(u16, u16)>, replicas: &[NodeId]) -> GroupStatus {
    let leader = replicas[0].0[0];
    let report = ReplicaReport {
        live: replicas.len() as u32,
        bytes: BYTES,
        sessions: 0,
        ..fixtures::report(number, leader)
    };
    let one = |node: &NodeId| ReplicaStatus { node: *node, report: Some(report) };
    GroupStatus { replicas: replicas.iter().map(one).collect(), ..fixtures::group(number, leader, slots) }
}

impl Cluster {
    pub(crate) fn new() -> Self {
        let healthy = fixtures::status_of(1);
        let nodes = (1..=4).map(|number| NodeStatus {
            node: Some(node(number)),
            name: format!("n{number}"),
            addr: SocketAddr::from(([127, 0, 0, number], 7400)),
            loss_ppm: 0,
            ..healthy.nodes[0].clone()
        });
        let three = [1, 2, 3].map(node);
        let status = Status {
            founders: Vec::new(),
            nodes: nodes.collect(),
            groups: vec![
                group(0, None, &three),
                group(1, Some((0, 8191)), &three),
                group(2, Some((8192, 16383)), &three),
            ],
            counters: Vec::new(),
            ..healthy
        };
        Self {
            status,
            supported: [Level::LATEST; 4],
            plans: Plans::default(),
            settings: Settings::default(),
            orders: Vec::new(),
            recovered: Vec::new(),
            refuses: None,
            refused: Vec::new(),
            is_unsure: false,
            is_headless: false,
            is_hasty: false,
            next: 0,
        }
    }

    /// Fails all nodes but the first, which listens on `addr`.
    pub(crate) fn lose_majority(&mut self, addr: SocketAddr) {
        self.status.nodes[0].addr = addr;
        for row in &mut self.status.nodes[1..] {
            row.up = false;
            row.reported = false;
        }
        for group in &mut self.status.groups {
            group.leader = None;
            for replica in &mut group.replicas {
                replica.report = replica.report.filter(|_| replica.node == node(1));
                if let Some(report) = &mut replica.report {
                    report.leader = None;
                }
            }
        }
    }

    pub(crate) fn set_state(&mut self, number: u8, state: NodeState) {
        self.status.epoch.0 += 1;
        let row = self.status.nodes.iter_mut().find(|row| row.node == Some(node(number))).unwrap();
        row.state = Some(state);
    }

    /// The plans that an admin request creates.
    fn planned(&self, order: &Order) -> Vec<PlanStatus> {
        let four = [1, 2, 3, 4].map(node).to_vec();
        let swap = |old: NodeId, new: NodeId| {
            move |replicas: &[NodeId]| -> Vec<NodeId> {
                replicas.iter().map(|replica| if *replica == old { new } else { *replica }).collect()
            }
        };
        match order {
            Order::Drain { node: old } => {
                let fit = self.status.nodes[3..].iter().filter(|row| row.state == Some(NodeState::Up));
                let spare = fit.filter_map(|row| row.node).find(|new| new != old);
                spare.map(|new| self.plans_of(Purpose::Drain, swap(*old, new))).unwrap_or_default()
            }
            Order::Remove { node: old, .. } => self.plans_of(Purpose::Repair, swap(*old, node(4))),
            Order::Replace { old, new } => self.plans_of(Purpose::Replace, swap(*old, *new)),
            Order::Degree { degree } => self.plans_of(Purpose::Degree, |_| four[..*degree as usize].to_vec()),
            // Only the first rebalance creates plans. After it, the cluster counts as balanced.
            Order::Rebalance if !self.orders.contains(order) => {
                self.plans_of(Purpose::Balance, |replicas| replicas.iter().rev().copied().collect())
            }
            Order::Split { group } => {
                let mut plans = self.plans_of(Purpose::Split, <[_]>::to_vec);
                plans.retain(|status| status.plan.group == *group);
                plans
            }
            _ => Vec::new(),
        }
    }

    fn plans_of(&self, purpose: Purpose, next: impl Fn(&[NodeId]) -> Vec<NodeId>) -> Vec<PlanStatus> {
        let partitions = self.status.groups.iter().filter(|group| group.slots.is_some());
        let plans = partitions.zip(self.next + 1..).map(|(group, id)| {
            let before: Vec<NodeId> = group.replicas.iter().map(|replica| replica.node).collect();
            let slots = group.slots.unwrap();
            let split = (purpose == Purpose::Split).then(|| Partition {
                group: GroupId(9),
                history: HistoryId(0),
                view: ViewId(0),
                first: Slot(slots.first.0.midpoint(slots.last.0) + 1),
                last: slots.last,
                replicas: before.clone(),
            });
            let replicas = next(&before);
            let is_copied = replicas.iter().any(|node| !before.contains(node));
            let total = if is_copied { BYTES } else { 0 };
            let view = group.view;
            let group = group.group;
            let plan = Plan { id: PlanId(id), group, view, replicas, purpose, split };
            PlanStatus { plan, before, age_ms: 100, copied: 0, total }
        });
        plans.filter(|status| status.plan.split.is_some() || status.plan.replicas != status.before).collect()
    }

    fn take(&mut self, order: &Order) {
        self.plans.plans = self.planned(order);
        self.next += self.plans.plans.len() as u64;
        self.orders.push(order.clone());
        self.status.epoch.0 += 1;
        match order {
            Order::Drain { node } | Order::Replace { old: node, .. } => {
                self.set_state(node.0[0], NodeState::Draining);
            }
            Order::Remove { node, .. } => self.set_state(node.0[0], NodeState::Gone),
            Order::Keep { node } => self.set_state(node.0[0], NodeState::Up),
            Order::Degree { degree } => self.status.degree = *degree,
            Order::Set(settings) => self.settings = *settings,
            _ => {}
        }
    }

    /// Advances the first plan by one step: copies half of its bytes or, if all are copied, applies it to the partition
    /// map.
    fn advance(&mut self) {
        let Some(first) = self.plans.plans.first_mut() else { return };
        if first.copied < first.total {
            first.copied += first.total / 2;
            return;
        }
        let PlanStatus { plan, .. } = self.plans.plans.remove(0);
        self.status.epoch.0 += 1;
        let at = self.status.groups.iter().position(|group| group.group == plan.group).unwrap();
        let slots = self.status.groups[at].slots.unwrap();
        let last = plan.split.as_ref().map_or(slots.last.0, |new| new.first.0 - 1);
        self.status.groups[at] = group(plan.group.0, Some((slots.first.0, last)), &plan.replicas);
        if let Some(new) = plan.split {
            self.status.groups.push(group(new.group.0, Some((new.first.0, new.last.0)), &new.replicas));
        }
    }
}

impl Script for Cluster {
    fn answer(&mut self, node: NodeId, message: ClientMessage) -> Option<ServerMessage> {
        match message {
            ClientMessage::MapRequest { id, .. } => Some(ServerMessage::Map { id, map: None }),
            ClientMessage::Admin { id, request } => {
                Some(ServerMessage::Admin { id, reply: self.reply(node, &request)? })
            }
            ClientMessage::Configure { id, change } => {
                let Change::Settings { new, .. } = *change else { return None };
                let request = AdminRequest::Order { order: Order::Set(new), dry: false };
                Some(ServerMessage::Admin { id, reply: self.reply(node, &request)? })
            }
            _ => None,
        }
    }

    fn details(&self, own: NodeId) -> Details {
        let about =
            |level| NodeDetails { condition: Some(Condition::healthy(level)), ..NodeDetails::default() };
        let nodes = (1..).map(node).zip(self.supported.map(about));
        let mut details = Details { nodes: nodes.collect(), ..Details::default() };
        details.nodes.entry(own).or_default();
        details
    }
}

impl Cluster {
    fn reply(&mut self, node: NodeId, request: &AdminRequest) -> Option<AdminReply> {
        match request {
            AdminRequest::Status => {
                return Some(AdminReply::Status(Box::new(Status { node, ..self.status.clone() })));
            }
            _ if self.is_headless => return None,
            _ => {}
        }
        let reply = match request {
            _ if self.refused.contains(request) => AdminReply::Refused("not this one".to_owned()),
            AdminRequest::Order { .. } if self.refuses.is_some() => {
                AdminReply::Refused(self.refuses.clone().unwrap())
            }
            AdminRequest::Order { dry: false, .. } if self.is_unsure => {
                AdminReply::Unknown("look at the plans".to_owned())
            }
            AdminRequest::Order { order, dry: true } => {
                AdminReply::Plans(Plans { plans: self.planned(order), held_up: String::new() })
            }
            AdminRequest::Order { order, .. } => {
                self.take(order);
                AdminReply::Done("it is taken".to_owned())
            }
            AdminRequest::Plans => {
                while self.is_hasty && !self.plans.plans.is_empty() {
                    self.advance();
                }
                let plans = self.plans.clone();
                self.advance();
                AdminReply::Plans(plans)
            }
            AdminRequest::Settings => AdminReply::Settings(self.settings),
            AdminRequest::Recover { group, .. } if self.refuses.is_some() && *group == GroupId(1) => {
                AdminReply::Refused(self.refuses.clone().unwrap())
            }
            AdminRequest::Recover { group, history } => {
                self.recovered.push((*group, *history));
                AdminReply::Done("goes on alone with what it has".to_owned())
            }
            other => AdminReply::Refused(format!("{other:?}")),
        };
        Some(reply)
    }
}
