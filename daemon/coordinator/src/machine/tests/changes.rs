use std::assert_matches;

use haystack_wire::ids::{HistoryId, Slot, ViewId};
use haystack_wire::message::admin::SlotRange;
use haystack_wire::message::plan::{Purpose, Settings};
use haystack_wire::message::view::GroupReport;

use haystack_wire::message::directory::Partition;

use super::*;

const GROUP: GroupId = GroupId(2);

fn nodes(numbers: &[u8]) -> Vec<NodeId> {
    numbers.iter().map(|number| NodeId([*number; 16])).collect()
}

/// Three founders, and n4 and n5 that joined.
fn five() -> DirectoryMachine {
    let mut machine = founded();
    for number in [4, 5] {
        assert!(apply(&mut machine, DirectoryCommand::Admit(info(number))));
        assert!(decide(&mut machine, number, NodeState::Up));
    }
    machine
}

fn proposal(group: GroupId, view: u32, replicas: &[u8]) -> Proposal {
    Proposal { group, view: ViewId(view), replicas: nodes(replicas), purpose: Purpose::Repair, split: None }
}

fn open(machine: &mut DirectoryMachine, view: u32, replicas: &[u8]) -> Result<Option<PlanId>, Rejection> {
    execute(machine, DirectoryCommand::Open(proposal(GROUP, view, replicas)))
}

fn report(machine: &DirectoryMachine, group: GroupId, view: u32, replicas: &[u8]) -> GroupReport {
    let partition = machine.map().unwrap().partition(group);
    GroupReport {
        group,
        history: HistoryId(0),
        view: ViewId(view),
        replicas: nodes(replicas),
        slots: partition.map(|partition| SlotRange { first: partition.first, last: partition.last }),
        progress: None,
    }
}

fn record(machine: &mut DirectoryMachine, view: u32, replicas: &[u8]) -> Result<Option<PlanId>, Rejection> {
    let report = report(machine, GROUP, view, replicas);
    execute(machine, DirectoryCommand::Record(report))
}

fn replicas(machine: &DirectoryMachine, group: GroupId) -> Vec<u8> {
    machine.map().unwrap().replicas_of(group).unwrap().iter().map(|node| node.0[0]).collect()
}

#[test]
fn group_has_at_most_one_plan_and_plan_ids_are_not_reused() {
    let mut machine = five();
    let before = machine.map().cloned();
    assert_eq!(open(&mut machine, 0, &[1, 2, 4]), Ok(Some(PlanId(1))));
    assert_eq!(open(&mut machine, 0, &[1, 2, 5]), Err(Rejection::PlanOpen(PlanId(1))));
    assert!(apply(&mut machine, DirectoryCommand::Abort { plan: PlanId(1) }));
    assert_eq!(
        execute(&mut machine, DirectoryCommand::Abort { plan: PlanId(1) }),
        Err(Rejection::PlanUnknown)
    );
    assert_eq!(open(&mut machine, 0, &[1, 2, 5]), Ok(Some(PlanId(2))));
    assert_eq!(machine.map().cloned(), before, "plans do not change the map");
}

#[test]
fn invalid_plans_are_rejected() {
    let mut machine = five();
    let now = replicas(&machine, GROUP);
    assert_eq!(open(&mut machine, 1, &[1, 2, 4]), Err(Rejection::ViewPassed));
    assert_eq!(open(&mut machine, 0, &now), Err(Rejection::Unchanged));
    for bad in [&[1, 1, 2][..], &[1, 2, 9], &[]] {
        assert_eq!(open(&mut machine, 0, bad), Err(Rejection::Replicas), "{bad:?}");
    }
    let unknown = DirectoryCommand::Open(proposal(GroupId(77), 0, &[1]));
    assert_eq!(execute(&mut machine, unknown), Err(Rejection::GroupUnknown));
    assert!(decide(&mut machine, 1, NodeState::Gone));
    assert_eq!(open(&mut machine, 0, &[1, 2, 4]), Err(Rejection::Replicas), "n1 is gone");
}

#[test]
fn drain_planned_for_a_lower_replication_factor_is_rejected() {
    let mut machine = five();
    assert_eq!((replicas(&machine, GROUP).len(), machine.map().unwrap().degree), (3, 3));
    let drop_one = |purpose| DirectoryCommand::Open(Proposal { purpose, ..proposal(GROUP, 0, &[1, 2]) });
    for purpose in [Purpose::Drain, Purpose::Replace] {
        assert_eq!(execute(&mut machine, drop_one(purpose)), Err(Rejection::DegreePassed));
    }
    assert!(apply(&mut machine, DirectoryCommand::Degree { degree: 2 }));
    assert!(execute(&mut machine, drop_one(Purpose::Drain)).is_ok());
}

#[test]
fn reported_view_is_recorded_unless_outdated() {
    let mut machine = five();
    assert!(open(&mut machine, 0, &[1, 2, 4]).is_ok());
    assert!(record(&mut machine, 1, &[1, 2, 4]).is_ok());
    assert!(machine.plans().is_empty());
    assert_eq!(replicas(&machine, GROUP), [1, 2, 4]);
    for view in [0, 1] {
        assert_eq!(record(&mut machine, view, &[1, 2, 3]), Err(Rejection::Unchanged));
    }
    assert!(open(&mut machine, 1, &[1, 4, 5]).is_ok());
    let late = report(&machine, GROUP, 3, &[2, 3]);
    let effect = machine.execute(&DirectoryCommand::Record(late).to_bytes());
    assert_matches!(effect.news[..], [News::Aborted(_)], "{effect:?}");
    assert_eq!(replicas(&machine, GROUP), [2, 3]);
    let own = report(&machine, GroupId::DIRECTORY, 1, &[3, 4, 5]);
    assert!(apply(&mut machine, DirectoryCommand::Record(own.clone())));
    assert!(!apply(&mut machine, DirectoryCommand::Record(own)));
    assert_eq!(replicas(&machine, GroupId::DIRECTORY), [3, 4, 5]);
}

#[test]
fn removed_node_stays_in_the_table_while_a_view_lists_it() {
    let mut machine = five();
    assert!(decide(&mut machine, 1, NodeState::Gone));
    let groups: Vec<GroupId> = machine.map().unwrap().partitions.iter().map(|part| part.group).collect();
    for group in groups.into_iter().chain([GroupId::DIRECTORY]) {
        assert_eq!(state(&machine, 1), Some(NodeState::Gone));
        let report = report(&machine, group, 1, &[2, 3, 4]);
        assert!(apply(&mut machine, DirectoryCommand::Record(report)));
    }
    assert_eq!(state(&machine, 1), None);
    assert!(machine.is_gone(NodeId([1; 16])));
    // A view lists the removed node again, as when a group completes a plan that was aborted because its learner died.
    assert!(record(&mut machine, 2, &[1, 2, 3]).is_ok());
    assert_eq!(state(&machine, 1), Some(NodeState::Gone));
}

#[test]
fn unknown_voter_is_recorded_as_suspect() {
    let mut machine = five();
    // The view lists unknown node 9, as if a directory that was since lost had admitted it.
    assert!(record(&mut machine, 1, &[1, 2, 9]).is_ok());
    assert_eq!(state(&machine, 9), Some(NodeState::Suspect));
    assert!(decide(&mut machine, 9, NodeState::Up));
    assert!(apply(&mut machine, DirectoryCommand::Describe(info(9))));
    assert_eq!(machine.map().unwrap().record(NodeId([9; 16])).unwrap().info, info(9));
}

fn split(machine: &mut DirectoryMachine, at: u16) -> Result<Option<PlanId>, Rejection> {
    let partition = machine.map().unwrap().partition(GROUP).unwrap().clone();
    execute(
        machine,
        DirectoryCommand::Open(Proposal {
            group: GROUP,
            view: partition.view,
            replicas: partition.replicas,
            purpose: Purpose::Split,
            split: Some(Slot(at)),
        }),
    )
}

#[test]
fn split_is_recorded_atomically_even_if_its_plan_was_aborted() {
    for abort in [false, true] {
        let mut machine = five();
        let old = machine.map().unwrap().partition(GROUP).unwrap().clone();
        assert_eq!(split(&mut machine, old.first.0), Err(Rejection::Slots));
        assert_eq!(split(&mut machine, old.last.0 + 1), Err(Rejection::Slots));
        let at = old.first.0 + 100;
        let plan = split(&mut machine, at).unwrap().unwrap();
        let new = machine.plans()[&GROUP].split.clone().unwrap();
        assert_eq!((new.group, new.first, new.last), (GroupId(5), Slot(at), old.last));
        if abort {
            assert!(apply(&mut machine, DirectoryCommand::Abort { plan }));
            // The group may have received the aborted split, so a new plan in this view reuses its slot and group ID.
            assert!(split(&mut machine, at + 50).is_ok());
            assert_eq!(machine.plans()[&GROUP].split.as_ref(), Some(&new));
        }
        let mut told = report(&machine, GROUP, 1, &[1, 2, 4]);
        told.slots = Some(SlotRange { first: old.first, last: Slot(at - 1) });
        // The new group has not yet confirmed that it has its data.
        assert_eq!(execute(&mut machine, DirectoryCommand::Record(told.clone())), Err(Rejection::Slots));
        let own = GroupReport {
            group: new.group,
            history: HistoryId(0),
            view: ViewId(0),
            replicas: nodes(&[1, 2, 4]),
            slots: Some(new.slots()),
            progress: None,
        };
        let divide = |slots| {
            let new = vec![GroupReport { slots: Some(slots), ..own.clone() }];
            DirectoryCommand::Divide { old: told.clone(), new }
        };
        for wrong in [
            SlotRange { first: Slot(at + 1), last: old.last },
            SlotRange { first: Slot(at), last: Slot(old.last.0 - 1) },
        ] {
            assert_eq!(execute(&mut machine, divide(wrong)), Err(Rejection::Slots));
        }
        assert!(apply(&mut machine, divide(new.slots())));
        assert!(!apply(&mut machine, divide(new.slots())));
        let map = machine.map().unwrap();
        let replicas = nodes(&[1, 2, 4]);
        assert_eq!(map.partition(GroupId(5)), Some(&Partition { view: ViewId(0), replicas, ..new }));
        assert_eq!(map.partition(GROUP).unwrap().replicas, nodes(&[1, 2, 4]));
        assert!(machine.plans().is_empty());
    }
}

#[test]
fn drain_needs_a_spare_node_and_ends_on_cancel_or_removal() {
    let node = NodeId([1; 16]);
    let drain =
        |heir: Option<u8>| DirectoryCommand::Drain { node, heir: heir.map(|heir| NodeId([heir; 16])) };
    let mut machine = founded();
    assert_eq!(execute(&mut machine, drain(None)), Err(Rejection::NoSpare { others: 2, degree: 3 }));
    let mut machine = five();
    assert_eq!(execute(&mut machine, drain(Some(9))), Err(Rejection::ReplacementNotUp));
    assert!(apply(&mut machine, drain(None)));
    assert_eq!(execute(&mut machine, drain(None)), Err(Rejection::Drained));
    assert!(!decide(&mut machine, 1, NodeState::Up), "only an admin cancels a drain");
    assert!(apply(&mut machine, drain(Some(4))));
    assert_eq!(machine.heirs().get(&node), Some(&NodeId([4; 16])));
    assert!(apply(&mut machine, DirectoryCommand::Keep { node }));
    assert!(machine.heirs().is_empty());
    assert!(apply(&mut machine, drain(Some(4))));
    assert!(decide(&mut machine, 4, NodeState::Gone));
    assert!(machine.heirs().is_empty(), "a removed node is no replacement");
    assert!(decide(&mut machine, 1, NodeState::Gone));
}

#[test]
fn unsatisfiable_settings_and_replication_factors_are_rejected() {
    let mut machine = five();
    let degree = |degree| DirectoryCommand::Degree { degree };
    assert_eq!(execute(&mut machine, degree(0)), Err(Rejection::Degree));
    assert_eq!(execute(&mut machine, degree(6)), Err(Rejection::TooFewNodes { nodes: 5 }));
    assert!(apply(&mut machine, degree(5)));
    let settings = |least, most| {
        DirectoryCommand::Set(Settings {
            min_replicas_for_writes: least,
            max_concurrent_repairs: most,
            ..Settings::default()
        })
    };
    assert_eq!(execute(&mut machine, settings(0, 8)), Err(Rejection::Settings));
    assert_eq!(execute(&mut machine, settings(1, 0)), Err(Rejection::Settings));
    assert_eq!(execute(&mut machine, settings(6, 8)), Err(Rejection::LeastReplicas { degree: 5, least: 6 }));
    assert!(apply(&mut machine, settings(3, 4)));
    assert!(!apply(&mut machine, settings(3, 4)));
    assert_eq!(execute(&mut machine, degree(2)), Err(Rejection::LeastReplicas { degree: 2, least: 3 }));
}

#[test]
fn batch_of_commands_advances_the_epoch_once() {
    let mut machine = founded();
    let commands: Vec<_> = (10..100).map(|number| DirectoryCommand::Admit(info(number))).collect();
    let entries = DirectoryCommand::together(commands);
    assert_eq!(entries.len(), 2);
    entries.into_iter().for_each(|entry| assert!(apply(&mut machine, entry)));
    let map = machine.map().unwrap();
    assert_eq!((map.epoch.0, map.nodes.len()), (3, 93));
}
