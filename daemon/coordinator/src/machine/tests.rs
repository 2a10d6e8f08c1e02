mod changes;

use std::net::SocketAddr;

use haystack_wire::ids::ClusterId;

use super::*;
use crate::fixture::{founded, info};

fn apply(machine: &mut DirectoryMachine, command: DirectoryCommand) -> bool {
    execute(machine, command).is_ok()
}

fn execute(machine: &mut DirectoryMachine, command: DirectoryCommand) -> Result<Option<PlanId>, Rejection> {
    let before = machine.clone();
    assert_eq!(decode_whole::<DirectoryCommand>(&command.to_bytes(), "command").as_ref(), Ok(&command));
    let effect = machine.execute(&command.to_bytes());
    let epoch = |machine: &DirectoryMachine| machine.map().map_or(0, |map| map.epoch.0);
    assert_eq!(epoch(machine), epoch(&before) + u64::from(effect.map), "the epoch counts changes of the map");
    assert_eq!(effect.verdict.is_ok(), *machine != before, "only accepted commands change state");
    assert!(effect.map || machine.map() == before.map());
    if let Some(map) = machine.map() {
        assert_eq!(map.validate(), Ok(()));
    }
    let restored = DirectoryMachine::restore(&machine.snapshot()).unwrap();
    assert_eq!(restored, *machine);
    assert_eq!(restored.digest(), machine.digest());
    effect.verdict
}

fn decide(machine: &mut DirectoryMachine, number: u8, state: NodeState) -> bool {
    apply(machine, DirectoryCommand::Decide { node: NodeId([number; 16]), state })
}

fn state(machine: &DirectoryMachine, number: u8) -> Option<NodeState> {
    machine.map().unwrap().record(NodeId([number; 16])).map(|record| record.state)
}

#[test]
fn commands_before_first_map_and_a_second_first_map_are_rejected() {
    let mut machine = DirectoryMachine::default();
    assert!(!apply(&mut machine, DirectoryCommand::Admit(info(4))));
    assert!(!decide(&mut machine, 1, NodeState::Down));
    let mut machine = founded();
    let mut other = machine.map().unwrap().clone();
    other.cluster = ClusterId([8; 16]);
    assert!(!apply(&mut machine, DirectoryCommand::Found(other)));
}

#[test]
fn admission_rejects_duplicate_ids_and_names() {
    let mut machine = founded();
    assert!(apply(&mut machine, DirectoryCommand::Admit(info(4))));
    assert_eq!(state(&machine, 4), Some(NodeState::Joining));
    assert!(!apply(&mut machine, DirectoryCommand::Admit(info(4))));
    let namesake = NodeInfo { name: "n1".to_owned(), ..info(5) };
    assert!(!apply(&mut machine, DirectoryCommand::Admit(namesake.clone())));
    assert!(decide(&mut machine, 1, NodeState::Down));
    assert!(apply(&mut machine, DirectoryCommand::Admit(namesake)));
    let renamed = NodeInfo { name: "n2".to_owned(), ..info(4) };
    assert!(!apply(&mut machine, DirectoryCommand::Describe(renamed)));
}

#[test]
fn removed_node_is_never_readmitted() {
    let mut machine = founded();
    assert!(apply(&mut machine, DirectoryCommand::Admit(info(4))));
    assert!(decide(&mut machine, 4, NodeState::Gone));
    assert_eq!(state(&machine, 4), None, "no group names it");
    assert!(machine.is_gone(NodeId([4; 16])));
    assert!(!apply(&mut machine, DirectoryCommand::Admit(info(4))));
    assert!(decide(&mut machine, 2, NodeState::Gone));
    assert_eq!(state(&machine, 2), Some(NodeState::Gone), "groups name it");
    assert!(!decide(&mut machine, 2, NodeState::Up));
    assert!(!apply(&mut machine, DirectoryCommand::Describe(NodeInfo { zone: "z".to_owned(), ..info(2) })));
}

#[test]
fn list_of_removed_nodes_is_bounded() {
    let mut machine = founded();
    for number in 0..GONE_KEPT as u32 + 10 {
        let mut node = [0xee; 16];
        node[..4].copy_from_slice(&number.to_be_bytes());
        let info = NodeInfo { node: NodeId(node), name: format!("x{number}"), ..info(9) };
        assert!(machine.apply(&DirectoryCommand::Admit(info.clone()).to_bytes()));
        let gone = DirectoryCommand::Decide { node: info.node, state: NodeState::Gone };
        assert!(machine.apply(&gone.to_bytes()));
    }
    assert_eq!(machine.gone.len(), GONE_KEPT);
    assert_eq!(DirectoryMachine::restore(&machine.snapshot()).unwrap(), machine);
}

#[test]
fn describe_command_updates_node_address_and_rejects_a_repeat() {
    let mut machine = founded();
    let moved = NodeInfo { addr: SocketAddr::from(([10, 9, 9, 9], 7400)), ..info(2) };
    assert!(apply(&mut machine, DirectoryCommand::Describe(moved.clone())));
    assert!(!apply(&mut machine, DirectoryCommand::Describe(moved.clone())));
    assert_eq!(machine.map().unwrap().record(moved.node).unwrap().info, moved);
}

#[test]
fn malformed_entries_change_nothing() {
    let mut machine = founded();
    let before = machine.clone();
    let mut trailing = DirectoryCommand::Admit(info(4)).to_bytes().to_vec();
    trailing.push(0);
    for body in [&b""[..], b"\x00", b"\x0d", b"\x05\x01\x05\x00", b"\x05\x01\x01", b"\x03\x01", &trailing] {
        assert!(!machine.apply(&Bytes::copy_from_slice(body)));
    }
    assert_eq!(machine, before);
}
