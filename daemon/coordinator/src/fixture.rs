//! A three-node directory that the unit tests share.

use std::net::SocketAddr;

use haystack_wire::ids::{ClusterId, NodeId};
use haystack_wire::message::directory::{BootstrapProposal, NodeInfo};

use crate::machine::{DirectoryCommand, DirectoryMachine};
use crate::placement::bootstrap_map;

/// The description of test node `number`.
pub(super) fn info(number: u8) -> NodeInfo {
    let addr = SocketAddr::from(([10, 0, 0, number], 7400));
    NodeInfo::new(NodeId([number; 16]), &format!("n{number}"), addr)
}

/// A newly bootstrapped directory with nodes 1 to 3.
pub(super) fn founded() -> DirectoryMachine {
    let list = BootstrapProposal {
        proposer: NodeId([1; 16]),
        cluster: ClusterId([9; 16]),
        partitions: 4,
        degree: 3,
        founders: (1..=3).map(info).collect(),
    };
    let mut machine = DirectoryMachine::default();
    assert!(machine.apply(&DirectoryCommand::Found(bootstrap_map(&list)).to_bytes()));
    machine
}
