use haystack_wire::message::plan::{PlanId, Settings};
use haystack_wire::sorted::SortedMap;

use super::*;
use crate::fixture::{founded, info};

fn node(number: u8) -> NodeId {
    NodeId([number; 16])
}

/// A directory with three initial members and the joined nodes n4 to n6. n6 is silent.
fn cluster() -> (DirectoryMachine, SortedMap<NodeId, Health>) {
    let mut directory = founded();
    for number in 4..=6 {
        directory.apply(&DirectoryCommand::Admit(info(number)).to_bytes());
        let up = DirectoryCommand::Decide { node: node(number), state: NodeState::Up };
        directory.apply(&up.to_bytes());
    }
    let health =
        (1..=6).map(|number| (node(number), if number == 6 { Health::Silent } else { Health::Alive }));
    (directory, health.collect())
}

fn refusal(order: &Order) -> String {
    let (directory, health) = cluster();
    match action_for(order, &directory, &health, &Eligibility::default()) {
        Err(why) => why,
        Ok(Action::Decide { command, .. }) => {
            let verdict = directory.clone().execute(&command.to_bytes()).verdict;
            verdict.expect_err("refused when it is applied").to_string()
        }
        Ok(lead) => panic!("{lead:?}"),
    }
}

#[test]
fn refusals_state_the_reason_and_the_remedy() {
    let settings = Settings { max_concurrent_repairs: 0, ..Settings::default() };
    for (order, words) in [
        (Order::Drain { node: node(9) }, ["no such node", "status"]),
        (Order::Remove { node: node(1), accept_data_loss: true }, ["n1 is reachable", "drain it"]),
        (Order::Replace { old: node(1), new: node(6) }, ["n6 is not up", "start it"]),
        (Order::Replace { old: node(1), new: node(9) }, ["no such node", "status"]),
        (Order::Replace { old: node(1), new: node(1) }, ["cannot replace itself", "another node"]),
        (Order::Keep { node: node(1) }, ["already in effect", ""]),
        (Order::Degree { degree: 6 }, ["only 5 nodes", "add nodes"]),
        (Order::Degree { degree: 10 }, ["only 5 nodes", "add nodes"]),
        (Order::Degree { degree: 0 }, ["invalid replication factor", "use 1 to 9"]),
        (Order::Abort { plan: PlanId(7) }, ["no such plan", "haystackctl plans"]),
        (Order::Split { group: GroupId::DIRECTORY }, ["cannot be split", "choose"]),
        (Order::Split { group: GroupId(99) }, ["no such partition", "haystackctl partitions"]),
        (Order::Lead { group: GroupId(1), node: node(4) }, ["n4 has no replica", "choose one of n"]),
        (Order::Set(settings), ["cannot be 0", "use 1 or more"]),
    ] {
        let told = refusal(&order);
        assert!(words.iter().all(|word| told.contains(word)), "{order:?}: {told}");
    }
}

#[test]
fn drain_is_refused_if_too_few_nodes_remain_to_take_over_the_replicas() {
    let (directory, mut health) = cluster();
    let drain = Order::Drain { node: node(1) };
    assert!(action_for(&drain, &directory, &health, &Eligibility::default()).is_ok());
    health.extend([(node(4), Health::Silent), (node(5), Health::Silent)]);
    let told = action_for(&drain, &directory, &health, &Eligibility::default()).unwrap_err();
    assert!(told.contains("too few nodes (2)") && told.contains("add a node"), "{told}");
    assert!(
        action_for(&Order::Drain { node: node(5) }, &directory, &health, &Eligibility::default()).is_ok(),
        "n5 is empty"
    );
}

#[test]
fn removing_node_from_partitions_without_majority_requires_accepting_data_loss() {
    let (directory, mut health) = cluster();
    let remove = |accept_data_loss| Order::Remove { node: node(1), accept_data_loss };
    health.insert(node(1), Health::Doubtful);
    let Ok(Action::Wait(why)) = action_for(&remove(true), &directory, &health, &Eligibility::default())
    else {
        panic!("removal must wait while the node may be alive")
    };
    assert!(why.contains("n1 responded recently"), "{why}");
    health.insert(node(1), Health::Silent);
    assert!(action_for(&remove(false), &directory, &health, &Eligibility::default()).is_ok());
    health.insert(node(2), Health::Silent);
    let told = action_for(&remove(false), &directory, &health, &Eligibility::default()).unwrap_err();
    assert!(told.contains("4 partitions") && told.contains("Bring it back"), "{told}");
    assert!(action_for(&remove(true), &directory, &health, &Eligibility::default()).is_ok());
}

#[test]
fn rebalance_spreads_leaders_over_reachable_nodes() {
    let (directory, mut health) = cluster();
    health.insert(node(3), Health::Silent);
    let Ok(Action::Lead { leaders, .. }) =
        action_for(&Order::Rebalance, &directory, &health, &Eligibility::default())
    else {
        panic!()
    };
    let count = |number| leaders.iter().filter(|(_, leader)| *leader == node(number)).count();
    assert_eq!((count(1), count(2), count(3)), (2, 2, 0));
}

#[test]
fn split_halves_the_slot_range() {
    let (mut directory, health) = cluster();
    let Ok(Action::Decide { command, .. }) =
        action_for(&Order::Split { group: GroupId(1) }, &directory, &health, &Eligibility::default())
    else {
        panic!()
    };
    assert!(directory.execute(&command.to_bytes()).verdict.is_ok());
    let new = directory.plans()[&GroupId(1)].split.clone().unwrap();
    assert_eq!((new.first, new.last, new.group), (Slot(2048), Slot(4095), GroupId(5)));
}
