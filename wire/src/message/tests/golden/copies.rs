//! Golden samples of messages about copies of state directories.

use super::*;
use crate::codec::Encode as _;
use crate::ids::{Boot, HistoryId, Slot};
use crate::message::admin::SlotRange;
use crate::message::copies::{Inquiry, Inventory, Reference, ReplicaPosition};
use crate::message::maintenance::SyncMark;
use crate::storage::{BOOTS_MAX, Stamp};

fn reference(addr: &str, number: u64, boots: usize) -> PeerMessage {
    let addr = addr.parse().unwrap();
    PeerMessage::Reference(Box::new(Reference {
        token: 0x0102_0304_0506_0708,
        cluster: Some(CLUSTER),
        addr,
        boots: vec![Boot(number); boots],
        is_held: true,
        known_at: Some(addr),
        witnessed: Some(SyncMark { boot: Boot(number), batches: number }),
        duplicate: Some(addr),
    }))
}

pub(super) fn peers() -> Vec<(PeerMessage, String)> {
    let replica = ReplicaPosition {
        group: GROUP,
        slots: SlotRange { first: Slot(1), last: Slot(2) },
        history: HistoryId(3),
        view: VIEW,
        accepted: Ballot { n: 7, priority: 0, node: B },
        len: LogIndex(9),
        voters: 3,
    };
    let inventory = Inventory {
        origin: CLUSTER,
        floor: HistoryId(4),
        replicas: vec![replica],
        splitting: splitting::SETTINGS,
        epoch: Epoch(7),
    };
    let addr = "04 7f000001 1ce8";
    vec![
        (
            reference("127.0.0.1:7400", 9, 2),
            format!("17 0102030405060708 01 cc*16 {addr} 02 09 09 01 01 {addr} 01 09 09 01 {addr}"),
        ),
        (
            PeerMessage::Inventory(Box::new(inventory)),
            "18 cc*16 04 01 05 0001 0002 03 02 07 00 bb*16 09 03 01 01 404d 07".to_owned(),
        ),
    ]
}

#[test]
fn stamp_file_matches_golden_bytes() {
    let stamp = Stamp { inode: 1, born: Some(2), directory_born: None, is_restored: true };
    check(&[(stamp, "0000000000000001 01 0000000000000002 00 01")]);
}

#[test]
fn longest_reply_to_an_inquiry_is_shorter_than_the_inquiry() {
    let inquiry = Inquiry { node: B, token: 1 };
    assert_eq!(Inquiry::from_gossip(&inquiry.to_gossip()), Some(inquiry));
    assert!(
        reference("[fe80::1%9]:7400", 1 << 50, BOOTS_MAX).encoded_len() < inquiry.to_gossip().encoded_len()
    );
}
