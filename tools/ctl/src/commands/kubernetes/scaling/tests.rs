use std::sync::LazyLock;

use haystack_client::Status;

use super::*;
use crate::fixtures::{node, status_of, view_of, without};

static POD: LazyLock<Pod> = LazyLock::new(|| Pod { set: "kv".to_owned(), ordinal: 0 });

fn target(count: u32) -> Target<'static> {
    Target { pod: &POD, count, replicas: 3 }
}

/// Nodes 1 to 3, in the pods 0 to 2.
fn pods() -> Status {
    let mut status = status_of(1);
    status.nodes.iter_mut().zip(0..).for_each(|(row, ordinal)| row.name = format!("kv-{ordinal}"));
    status
}

fn drained(mut status: Status, number: u8) -> Status {
    status.nodes[usize::from(number) - 1].state = Some(NodeState::Draining);
    status.groups.iter_mut().for_each(|group| group.replicas.retain(|replica| replica.node != node(number)));
    status
}

fn orders(status: Status, count: u32) -> Vec<Step> {
    target(count).orders(&view_of([status]))
}

/// A scaler that has just raised the count from 1 to 3.
fn recalling() -> Scaler {
    let mut scaler = Scaler::default();
    let view = view_of([without(without(pods(), 2), 3)]);
    for _ in 1..STRANDED_ROUNDS {
        assert!(scaler.steps(&view, target(1)).iter().all(|step| matches!(step, Step::Order(_))));
    }
    assert_eq!(scaler.steps(&view, target(1)), [Step::Scale { from: 1, to: 3 }]);
    scaler
}

#[test]
fn restarts_growth_and_a_full_stop_drain_nothing() {
    for count in [0, 3, 5] {
        assert_eq!(orders(pods(), count), []);
        assert_eq!(orders(without(pods(), 3), count), []);
    }
}

#[test]
fn shrinking_lowers_the_factor_before_it_drains() {
    let expected =
        [Order::Degree { degree: 1 }, Order::Drain { node: node(2) }, Order::Drain { node: node(3) }];
    assert_eq!(orders(pods(), 1), expected.map(Step::Order));
}

#[test]
fn the_factor_changes_only_while_enough_staying_pods_run() {
    let single = Status { degree: 1, ..pods() };
    assert_eq!(orders(single.clone(), 3), [Step::Order(Order::Degree { degree: 3 })]);
    assert_eq!(orders(without(single, 3), 3), []);
    assert_eq!(orders(without(pods(), 2), 2), [Step::Order(Order::Drain { node: node(3) })]);
}

#[test]
fn a_draining_pod_that_is_wanted_again_is_kept() {
    assert_eq!(orders(drained(pods(), 3), 3), [Step::Order(Order::Keep { node: node(3) })]);
}

#[test]
fn a_stopped_surplus_pod_is_removed_only_without_replicas() {
    let stopped = without(Status { degree: 2, ..pods() }, 3);
    assert_eq!(orders(stopped.clone(), 2), [Step::Order(Order::Drain { node: node(3) })]);
    let remove = Order::Remove { node: node(3), accept_data_loss: false };
    assert_eq!(orders(drained(stopped, 3), 2), [Step::Order(remove)]);
}

#[test]
fn a_down_node_is_removed_only_once_its_pod_runs_under_another_id() {
    let mut status = without(Status { degree: 2, ..pods() }, 3);
    status.nodes[2].state = Some(NodeState::Down);
    assert_eq!(orders(status.clone(), 3), []);
    status.nodes[2].name = "kv-1".to_owned();
    assert_eq!(orders(status, 2), [Step::Order(Order::Remove { node: node(3), accept_data_loss: false })]);
}

#[test]
fn nodes_outside_the_stateful_set_are_left_alone() {
    let mut status = Status { degree: 1, ..pods() };
    status.nodes[1].name = "kv-old-1".to_owned();
    status.nodes[2].name = "vm".to_owned();
    assert_eq!(orders(status, 1), []);
}

#[test]
fn a_stopped_pod_is_not_recalled_while_its_groups_have_a_majority() {
    assert_eq!(target(2).needed(&view_of([without(pods(), 3)])), None);
}

#[test]
fn recalled_pods_are_drained_and_then_stopped() {
    let mut scaler = recalling();
    assert_eq!(scaler.steps(&view_of([pods()]), target(3)), orders(pods(), 1));
    let without_map = Status { nodes: Vec::new(), groups: Vec::new(), ..pods() };
    assert_eq!(scaler.steps(&view_of([without_map]), target(3)), []);
    let done = view_of([drained(drained(pods(), 2), 3)]);
    assert_eq!(scaler.steps(&done, target(3)), [Step::Scale { from: 3, to: 1 }]);
}

#[test]
fn a_new_count_from_the_user_ends_a_recall() {
    let mut scaler = recalling();
    assert_eq!(scaler.steps(&view_of([pods()]), target(5)), []);
    assert_eq!(scaler.steps(&view_of([pods()]), target(3)), []);
}
