//! Proptest strategies for profiles, audits and maintenance requests.

use super::*;
use crate::level::Level;
use crate::message::maintenance::{ClusterMode, DiskState, Maintenance, Profile, Restore, SyncMark};
use crate::message::splitting::SplitSettings;

pub(super) fn request() -> impl Strategy<Value = Maintenance> {
    prop_oneof![
        amount32().prop_map(|level| Maintenance::RaiseLevel { level }),
        (any::<u64>(), history()).prop_map(|(backup, history)| Maintenance::BeginRestore { backup, history }),
        group().prop_map(|group| Maintenance::NewHistory { group }),
        Just(Maintenance::EndRestore),
    ]
}

pub(super) fn mode() -> impl Strategy<Value = ClusterMode> {
    let restore = (any::<u64>(), history(), node()).prop_map(|(backup, history, client)| Restore {
        backup,
        history,
        client,
    });
    let splitting = (any::<bool>(), option::of(amount()))
        .prop_map(|(auto_split, partition_size)| SplitSettings { auto_split, partition_size });
    (amount32(), option::of(restore), splitting, option::of(0..=LEASE_MAX)).prop_map(
        |(level, restore, splitting, read_lease_ms)| ClusterMode {
            level: Level::new(level),
            restore,
            splitting,
            read_lease_ms,
            awaits_restore: level % 2 == 1,
        },
    )
}

pub(super) fn sync_mark() -> impl Strategy<Value = SyncMark> {
    (counter(), counter()).prop_map(|(boot, batches)| SyncMark { boot: Boot(boot), batches })
}

fn profile() -> impl Strategy<Value = Profile> {
    let disk = select(vec![DiskState::Healthy, DiskState::Low, DiskState::Full, DiskState::Stalled]);
    let marks = (option::of(sync_mark()), option::of(sync_mark()));
    (
        amount32().prop_map(Level::new),
        option::of(cluster()),
        epoch(),
        mode(),
        (disk, any::<bool>()),
        [amount32(), amount32(), amount32()],
        marks,
    )
        .prop_map(
            |(
                supported,
                cluster,
                epoch,
                mode,
                (disk, volatile),
                [halted, vacant, quarantined],
                (synced, witnessed),
            )| {
                Profile {
                    supported,
                    cluster,
                    epoch,
                    mode,
                    disk,
                    volatile,
                    halted,
                    vacant,
                    quarantined,
                    synced,
                    witnessed,
                }
            },
        )
}

pub(super) fn peer_message() -> BoxedStrategy<PeerMessage> {
    prop_oneof![
        profile().prop_map(|profile| PeerMessage::Profile(Box::new(profile))),
        (group(), view(), index(), option::of(any::<u128>()))
            .prop_map(|(group, view, index, digest)| PeerMessage::Audit { group, view, index, digest }),
        (group(), view()).prop_map(|(group, view)| PeerMessage::Vacant { group, view }),
        (amount(), node(), request()).prop_map(|(mark, client, request)| PeerMessage::Maintain {
            mark,
            client,
            request
        }),
    ]
    .boxed()
}
