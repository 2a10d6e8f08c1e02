//! Golden samples of load reports and split settings.

use super::*;
use crate::level::Level;
use crate::message::maintenance::ClusterMode;
use crate::message::splitting::{
    Distribution, LoadReport, PartitionReport, SplitReason, SplitSetting, SplitSettings,
};

/// Encodes as `01 01 404d`.
pub(super) const SETTINGS: SplitSettings = SplitSettings { auto_split: true, partition_size: Some(77) };

pub(super) fn clients() -> [(ClientMessage, String); 2] {
    [(SplitSetting::AutoSplit(true), "01 01"), (SplitSetting::PartitionSize(Some(9)), "02 01 09")]
        .map(|(setting, bytes)| (ClientMessage::SetMode { id: 77, setting }, format!("06 404d {bytes}")))
}

pub(super) fn peers() -> [(PeerMessage, String); 3] {
    let slots = SlotRange { first: Slot(1), last: Slot(4) };
    let distribution = Some(Distribution {
        record_bytes: 7,
        records: vec![Slot(2)],
        requests: vec![slots],
        watches: vec![Slot(3)],
    });
    let partitions = vec![PartitionReport { group: GROUP, slots, bytes: 9, operations: 8, distribution }];
    let report = LoadReport { memory_limit: 77, processor_percent: 10, has_backup: true, partitions };
    [
        (
            PeerMessage::Load(Box::new(report)),
            "1a 404d 0a 01 01 05 0001 0004 09 08 01 07 01 0002 01 0001 0004 01 0003",
        ),
        (
            PeerMessage::SetMode { mark: 77, setting: SplitSetting::ReadLease(Some(400)) },
            "1b 404d 03 01 4190",
        ),
        (PeerMessage::SetMode { mark: 77, setting: SplitSetting::PartitionSize(None) }, "1b 404d 02 00"),
    ]
    .map(|(message, bytes)| (message, bytes.to_owned()))
}

#[test]
fn split_settings_and_reasons_match_golden_bytes() {
    use SplitReason::{Balance, Load, Manual, Nodes, Size, Watchers};
    let mode = ClusterMode { level: Level::new(4), splitting: SETTINGS, ..maintenance::RESTORING };
    check(&[
        (mode, "04 03 0102030405060708 03 bb*16 01 01 404d"),
        (ClusterMode { restore: None, ..mode }, "04 02 01 01 404d"),
    ]);
    check(&[(Manual, "01"), (Size, "02"), (Nodes, "03"), (Load, "04"), (Watchers, "05"), (Balance, "06")]);
}
