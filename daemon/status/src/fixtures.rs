//! Statuses and plans for tests, here and in `haystackctl`.

use std::net::SocketAddr;

use haystack_status::{Survey, View};
use haystack_wire::ids::{Ballot, ClusterId, Epoch, GroupId, HistoryId, LogIndex, NodeId, Slot, ViewId};
use haystack_wire::message::admin::{
    GroupStatus, NodeStatus, ReplicaReport, ReplicaStatus, SlotRange, Status,
};
use haystack_wire::message::details::NodeDetails;
use haystack_wire::message::directory::{NodeState, Partition, Standing};
use haystack_wire::message::membership::MemberState;
use haystack_wire::message::plan::{Plan, PlanId, PlanStatus, Plans, Purpose};

pub(crate) fn node(number: u8) -> NodeId {
    NodeId([number; 16])
}

pub(crate) fn ballot(n: u64, leader: u8) -> Ballot {
    Ballot { n, priority: 0, node: node(leader) }
}

pub(crate) fn report(group: u32, leader: u8) -> ReplicaReport {
    ReplicaReport {
        group: GroupId(group),
        history: HistoryId(0),
        view: ViewId(0),
        accepted: ballot(1, leader),
        leader: Some(ballot(1, leader)),
        live: 3,
        len: LogIndex(10),
        decided: LogIndex(10),
        applied: LogIndex(10),
        keys: 5,
        bytes: 50,
        sessions: 1,
        stuck: false,
    }
}

/// A group of the nodes 1, 2 and 3.
pub(crate) fn group(number: u32, leader: u8, slots: Option<(u16, u16)>) -> GroupStatus {
    let replica = |replica| ReplicaStatus { node: node(replica), report: Some(report(number, leader)) };
    GroupStatus {
        group: GroupId(number),
        slots: slots.map(|(first, last)| SlotRange { first: Slot(first), last: Slot(last) }),
        history: HistoryId(0),
        view: ViewId(0),
        leader: Some(ballot(1, leader)),
        replicas: (1..=3).map(replica).collect(),
    }
}

/// The status from one node of a healthy three-node cluster.
pub(crate) fn status_of(number: u8) -> Status {
    let nodes = (1..=3).map(|other| NodeStatus {
        node: Some(node(other)),
        name: format!("n{other}"),
        addr: SocketAddr::from(([127, 0, 0, other], 7400)),
        up: true,
        standing: Some(Standing::Member),
        state: Some(NodeState::Up),
        member: Some(MemberState::Alive),
        reported: true,
        zone: String::new(),
        host: String::new(),
        rtt_us: 250,
        loss_ppm: 1_000,
    });
    Status {
        node: node(number),
        name: format!("n{number}"),
        version: "0.7.0".to_owned(),
        standing: Standing::Member,
        waits_for: String::new(),
        cluster: Some(ClusterId([9; 16])),
        history: HistoryId(0),
        epoch: Epoch(1),
        degree: 3,
        coordinator: Some(ballot(1, 1)),
        founders: (1..=3).map(|other| format!("127.0.0.{other}:7400")).collect(),
        nodes: nodes.collect(),
        groups: vec![group(0, 1, None), group(1, 1, Some((0, 8191))), group(2, 2, Some((8192, 16383)))],
        counters: vec![("node.requests".to_owned(), 7)],
    }
}

/// The status after node `dead` has failed. The groups that it led have no leader.
pub(crate) fn without(mut status: Status, dead: u8) -> Status {
    for row in status.nodes.iter_mut().filter(|row| row.node == Some(node(dead))) {
        row.up = false;
        row.reported = false;
        row.member = Some(MemberState::Dead);
        row.state = Some(NodeState::Suspect);
    }
    for group in &mut status.groups {
        silence(group, dead);
    }
    status
}

/// Simulates the failure of one replica: it stops reporting and no longer answers the leader.
pub(crate) fn silence(group: &mut GroupStatus, dead: u8) {
    for replica in &mut group.replicas {
        if replica.node == node(dead) {
            replica.report = None;
        } else if let Some(report) = &mut replica.report {
            report.live -= 1;
        }
    }
    if group.leader.is_some_and(|leader| leader.node == node(dead)) {
        leave_headless(group);
    }
}

/// Removes the group's leader.
pub(crate) fn leave_headless(group: &mut GroupStatus) {
    group.leader = None;
    group.replicas.iter_mut().filter_map(|replica| replica.report.as_mut()).for_each(|report| {
        report.leader = None;
    });
}

/// The status from a standby node, which waits to be admitted.
pub(crate) fn standby(number: u8) -> Status {
    let mut status = status_of(number);
    status.standing = Standing::Standby;
    status.waits_for = "standby: no vote".to_owned();
    status.groups.clear();
    status.epoch = Epoch(0);
    for other in &mut status.nodes {
        // A standby node has no regular contact with the other nodes.
        other.up = other.node == Some(node(number));
    }
    status
}

/// The status from a node that waits for the third initial member.
pub(crate) fn founding() -> Status {
    let mut status = status_of(1);
    status.standing = Standing::Founding;
    status.groups.clear();
    status.cluster = None;
    status.coordinator = None;
    status.epoch = Epoch(0);
    status.degree = 0;
    status.waits_for = "founding: waiting for 127.0.0.3:7400".to_owned();
    for row in &mut status.nodes {
        row.standing = Some(Standing::Founding);
        row.state = None;
        row.member = None;
        row.reported = false;
    }
    let stranger = &mut status.nodes[2];
    stranger.node = None;
    stranger.up = false;
    stranger.standing = None;
    stranger.name.clear();
    status
}

pub(crate) fn view_of(answers: impl IntoIterator<Item = Status>) -> View {
    let answers = answers.into_iter().map(|status| (format!("{}:7400", status.name), status)).collect();
    View::of(Survey { answers, ..Survey::default() }).unwrap()
}

/// What the daemon that sent the base of `view` knows about a node.
pub(crate) fn about(view: &mut View, number: u8) -> &mut NodeDetails {
    view.details.entry(view.base.node).or_default().nodes.entry(node(number)).or_default()
}

pub(crate) fn words(text: &str) -> Vec<Vec<&str>> {
    text.lines().map(|line| line.split_whitespace().collect()).collect()
}

/// A plan for a partition of the nodes 1, 2 and 3.
pub(crate) fn plan(id: u64, group: u32, next: &[u8], purpose: Purpose) -> PlanStatus {
    PlanStatus {
        plan: Plan {
            id: PlanId(id),
            group: GroupId(group),
            view: ViewId(0),
            replicas: next.iter().copied().map(node).collect(),
            purpose,
            split: None,
        },
        before: [1, 2, 3].map(node).to_vec(),
        age_ms: 90_000,
        copied: 0,
        total: 0,
    }
}

pub(crate) fn plans(plans: impl IntoIterator<Item = PlanStatus>) -> Plans {
    Plans { plans: plans.into_iter().collect(), held_up: String::new() }
}

/// A plan that splits partition 2.
pub(crate) fn split() -> PlanStatus {
    let mut split = plan(3, 2, &[1, 2, 3], Purpose::Split);
    split.plan.split = Some(Partition {
        group: GroupId(9),
        history: HistoryId(0),
        view: ViewId(0),
        first: Slot(12_288),
        last: Slot(16_383),
        replicas: Vec::new(),
    });
    split
}

/// Returns `status` with the IDs of the nodes in `numbers` marked as durable.
pub(crate) fn durable(mut status: Status, numbers: &[u8]) -> Status {
    let convert = |id: &mut NodeId| *id = NodeId::new(id.0, numbers.contains(&id.0[0]));
    convert(&mut status.node);
    status.coordinator.iter_mut().for_each(|ballot| convert(&mut ballot.node));
    status.nodes.iter_mut().flat_map(|row| &mut row.node).for_each(convert);
    for group in &mut status.groups {
        group.leader.iter_mut().for_each(|ballot| convert(&mut ballot.node));
        for replica in &mut group.replicas {
            convert(&mut replica.node);
            replica
                .report
                .iter_mut()
                .flat_map(|report| &mut report.leader)
                .for_each(|ballot| convert(&mut ballot.node));
        }
    }
    status
}
