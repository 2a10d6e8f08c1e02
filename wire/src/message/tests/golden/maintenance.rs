//! Golden samples of profiles, audits and maintenance requests.

use super::*;
use crate::level::Level;
use crate::message::maintenance::{ClusterMode, DiskState, Maintenance, Profile, Restore, SyncMark};
use crate::message::splitting::SplitSettings;

/// Encodes as `43e8 09`.
pub(super) const MARK: SyncMark = SyncMark { boot: Boot(1000), batches: 9 };
/// Encodes as `02 01 0102030405060708 03 bb*16`.
pub(super) const RESTORING: ClusterMode = ClusterMode {
    level: Level::new(2),
    restore: Some(Restore { backup: NONCE, history: HistoryId(3), client: B }),
    splitting: SplitSettings { auto_split: false, partition_size: None },
    read_lease_ms: None,
    awaits_restore: false,
};

fn requests() -> Vec<(Maintenance, &'static str)> {
    vec![
        (Maintenance::RaiseLevel { level: 2 }, "01 02"),
        (Maintenance::BeginRestore { backup: NONCE, history: HistoryId(3) }, "02 0102030405060708 03"),
        (Maintenance::NewHistory { group: GROUP }, "03 05"),
        (Maintenance::EndRestore, "04"),
    ]
}

fn disks() -> Vec<(DiskState, &'static str)> {
    vec![
        (DiskState::Healthy, "01"),
        (DiskState::Low, "02"),
        (DiskState::Full, "03"),
        (DiskState::Stalled, "04"),
    ]
}

pub(super) fn clients() -> Vec<(ClientMessage, String)> {
    let wrap = |(request, bytes)| (ClientMessage::Maintain { id: 77, request }, format!("04 404d {bytes}"));
    requests()
        .into_iter()
        .map(wrap)
        .chain([(ClientMessage::ReadQuarantine { id: 77 }, "05 404d".to_owned())])
        .chain(splitting::clients())
        .collect()
}

pub(super) fn peers() -> Vec<(PeerMessage, String)> {
    let first = Profile {
        supported: Level::new(2),
        cluster: None,
        epoch: Epoch(0),
        mode: ClusterMode::default(),
        disk: DiskState::Healthy,
        volatile: false,
        halted: 0,
        vacant: 0,
        quarantined: 0,
        synced: None,
        witnessed: None,
    };
    let later = Profile {
        supported: Level::new(3),
        cluster: Some(CLUSTER),
        epoch: Epoch(7),
        mode: RESTORING,
        disk: DiskState::Low,
        volatile: true,
        halted: 5,
        vacant: 6,
        quarantined: 8,
        synced: Some(MARK),
        witnessed: Some(SyncMark { boot: Boot(4), batches: 300 }),
    };
    let audit = |digest| PeerMessage::Audit { group: GROUP, view: VIEW, index: LogIndex(100), digest };
    let fixed = [
        (PeerMessage::Profile(Box::new(first)), "13 02 00 00 01 00 01 00 00 00 00 00 00"),
        (
            PeerMessage::Profile(Box::new(later)),
            "13 03 01 cc*16 07 02 01 0102030405060708 03 bb*16 02 01 05 06 08 01 43e8 09 01 04 412c",
        ),
        (audit(None), "14 05 02 4064 00"),
        (audit(Some(SNAPSHOT.digest)), "14 05 02 4064 01 d1*16"),
        (PeerMessage::Vacant { group: GROUP, view: VIEW }, "15 05 02"),
    ];
    let forwarded = requests().into_iter().map(|(request, bytes)| {
        (PeerMessage::Maintain { mark: 77, client: B, request }, format!("16 404d bb*16 {bytes}"))
    });
    fixed
        .into_iter()
        .map(|(message, bytes)| (message, bytes.to_owned()))
        .chain(forwarded)
        .chain(splitting::peers())
        .collect()
}

#[test]
fn maintenance_matches_golden_bytes() {
    check(&requests());
    has_all_kinds(&requests(), 0, 4);
    check(&disks());
    has_all_kinds(&disks(), 0, 4);
    check(&borrowed(clients()));
}
