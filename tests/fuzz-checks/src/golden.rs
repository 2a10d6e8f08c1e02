//! Checks the contents of the state directories in `daemon/core/tests/golden`. Every later release must open them, so
//! never regenerate one; a new format gets a new directory. The `README.md` there describes those that this file omits.
//!
//! `format-1`, which the storage targets mutate, is the disk of one of three nodes. The cluster had two partitions and
//! wrote `key-0` to `key-39`. The node was killed twice; then the changes in [`expected`] were made, and partition 1 was
//! split. Those changes and the split are only in the log.
//!
//! `format-1-level-5` is that of a single daemon of 0.3.0 with `storage_fork = "install"`. It wrote a stream with consumer
//! groups, a long value and an expiry date under `{a}`, split them off into a checkpoint, and wrote the same under `{b}`,
//! which is only in the log. Checkpoints and segments are compressed, the latter without their trailing blank sectors.
//!
//! 0.4.0 wrote `format-1-level-6`, and 0.5.0 `format-1-level-7`, in the same way. Under each tag, they have a long string
//! that was patched twice, and a hash that eight clients incremented. The user `earlier` is in their shared configuration.
//! At level 7, the log ends with 14 writes to a cache that has room for seven of them.

use std::collections::BTreeMap;
use std::io::Read as _;

use flate2::read::GzDecoder;
use haystack_core::directory::identity_file::IdentityRecord;
use haystack_core::storage::{self, Claim, IDENTITY};
use haystack_wire::ids::{LogIndex, SessionId};
use haystack_wire::message::access::{Ownership, Principal};
use haystack_wire::message::rows::Index;
use haystack_wire::message::shared::SharedConfig;

use crate::disk::MemoryDisk;
use crate::state_dir::{open, repair};

fn expected() -> BTreeMap<String, String> {
    let value = |number| match number {
        0..10 | 15 => Some(format!("new-{number}")),
        10..15 => None,
        _ => Some(format!("old-{number}")),
    };
    (0..40).filter_map(|number| Some((format!("key-{number}"), value(number)?))).collect()
}

#[test]
fn golden_state_directory_opens_with_all_its_data() {
    let mut disk = MemoryDisk::golden();
    let persisted = IdentityRecord::decode(&disk.files[IDENTITY]).unwrap();
    // Open the directory twice, to check that it is still intact after this release has written to it.
    for seed in 0..2 {
        let opened = open(&mut disk, seed).unwrap();
        assert_eq!(opened.notices, []);
        assert_eq!((Some(opened.node), &opened.persisted), (persisted.durable_node(), &persisted));
        let metadata = opened.stored.metadata();
        assert_eq!(metadata.map.as_ref().map(|map| map.cluster), persisted.grant.cluster());
        assert_eq!((metadata.peers.mode.level.number(), metadata.peers.witnesses.len()), (2, 2));

        let (mut replicas, mut records) = (Vec::new(), BTreeMap::new());
        for mut image in opened.stored.replicas {
            image.apply_all();
            let (vote, store) = (image.log.vote(), image.machine.store());
            replicas.push((
                image.view.group.0,
                image.view.view.0,
                vote.len.0,
                vote.promised.n,
                image.machine.digest(),
            ));
            let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).unwrap();
            let pairs = store.into_iter().flat_map(|store| store.keys().scan(None, usize::MAX).0);
            records.extend(pairs.map(|pair| (text(&pair.key), text(&pair.value))));
        }
        assert_eq!(records, expected());
        // Group, view, length of the log, promised ballot, and the digest, which covers versions and sessions too.
        let golden = [
            (0, 0, 2, 1, 0x8d7bbd21d33e7bd7ad4d837de7de6aba),
            (1, 1, 456, 0, 0xbacb4ccb279e2cbb76733fdcda3163be),
            (2, 0, 372, 1, 0x42e1a79c402f46f1528dc3f1b93d6e52),
            (3, 0, 456, 0, 0x04076a72ea72530b1278305da5037513),
        ];
        assert_eq!(replicas, golden);
    }
}

/// Restores the compressed files of a golden directory.
fn unpack(disk: &mut MemoryDisk) {
    const SEGMENT_BYTES: usize = 16 << 20;
    for (path, packed) in std::mem::take(&mut disk.files) {
        let Some(path) = path.strip_suffix(".gz") else {
            disk.files.insert(path, packed);
            continue;
        };
        let mut bytes = Vec::new();
        GzDecoder::new(&packed[..]).read_to_end(&mut bytes).unwrap();
        if path.contains("wal-") {
            let mut blank = vec![0; SEGMENT_BYTES];
            repair(path, &mut blank);
            bytes.extend_from_slice(&blank[bytes.len()..]);
        }
        disk.files.insert(path.to_owned(), bytes);
    }
}

#[test]
fn golden_state_directory_of_level_5_opens_with_groups_long_values_and_dates() {
    let mut disk = MemoryDisk::read_golden("format-1-level-5");
    unpack(&mut disk);
    // The files record the inodes of the disk that they were written on.
    assert!(storage::claim(&mut disk, Claim::Moved).unwrap());
    let opened = open(&mut disk, 0).unwrap();
    assert_eq!(opened.notices, []);
    assert_eq!(opened.stored.metadata().peers.mode.level.number(), 5);

    let mut replicas = Vec::new();
    for mut image in opened.stored.replicas {
        image.apply_all();
        replicas.push((image.view.group.0, image.log.vote().len.0, image.machine.digest()));
        let Some(store) = image.machine.store() else { continue };
        let tag = if image.view.group.0 == 1 { "{b}" } else { "{a}" };
        let key = |name| format!("{tag}{name}").into_bytes();
        assert!(store.keys().get(&key("long")).unwrap().value == "0123456789".repeat(110_000));
        assert_eq!(
            store.keys().remaining(&key("dated"), 0).and_then(|(_, date)| date).map(u64::from),
            Some(4_102_444_800_123)
        );
        let jobs = key("jobs");
        let rows =
            [Index::Order, Index::Names].map(|index| store.collections().rows_of(&jobs, index).count());
        // Four entries, and two groups, two consumers and two pending entries, which have two rows each.
        assert_eq!(rows, [4, 8]);
    }
    // Group, length of the log, and the digest, which covers every row.
    let golden = [
        (0, 3, 0xf46d63866ee55cb1dc6e4e144bca52ed),
        (1, 39, 0xf91f517d85fb121fade1ff9a0442a970),
        (2, 27, 0x367ef699b275135cab9877bc509296b6),
    ];
    assert_eq!(replicas, golden);
}

/// Checks what the directories of levels 6 and 7 have in common. Returns the shared configuration, the number of cached
/// keys, and the digest of each group.
fn open_patched(level: u32) -> (SharedConfig, usize, Vec<u128>) {
    let mut disk = MemoryDisk::read_golden(&format!("format-1-level-{level}"));
    unpack(&mut disk);
    let shared = SharedConfig::from_file(&disk.files["shared"]).unwrap();
    assert!(shared.entry("earlier").is_some() && shared.backups.good_ms > 0);
    assert!(storage::claim(&mut disk, Claim::Moved).unwrap());
    let opened = open(&mut disk, 0).unwrap();
    assert_eq!(opened.notices, []);
    assert_eq!(opened.stored.metadata().peers.mode.level.number(), level);

    let mut patched = "0123456789".repeat(10_000) + "end";
    patched.replace_range(50_000..50_006, "middle");
    let mut cached = 0;
    let mut digests = Vec::new();
    for mut image in opened.stored.replicas {
        image.apply_all();
        digests.push(image.machine.digest());
        let Some(store) = image.machine.store() else { continue };
        let tag = if image.view.group.0 == 1 { "{b}" } else { "{a}" };
        assert!(store.keys().get(format!("{tag}patched").as_bytes()).unwrap().value == patched);
        assert_eq!(store.collections().rows_of(format!("{tag}hot").as_bytes(), Index::Names).count(), 1);
        cached +=
            (1..=14).filter_map(|number| store.keys().get(format!("cache/{tag}{number}").as_bytes())).count();
    }
    (shared, cached, digests)
}

#[test]
fn golden_state_directory_of_level_6_opens_with_patches_and_users() {
    let (_, _, digests) = open_patched(6);
    assert_eq!(
        digests,
        [
            0x7a239a451d6f81a18046cfc52bbaf8b6,
            0x425d0d4cc63e755866cc4f72b0cbbcc2,
            0x71faf53ad5e5496d8da84fc1ce740bcd
        ]
    );
}

#[test]
fn golden_state_directory_of_level_7_opens_with_caches_evictions_and_settings() {
    let (shared, cached, digests) = open_patched(7);
    assert_eq!((shared.caches().len(), cached), (1, 7));
    assert_eq!((shared.extension.settings.len(), shared.extension.ledger.records.len()), (1, 1));
    assert_eq!(
        digests,
        [
            0xb47f00b82e0f17a3d51588b550356e53,
            0xaedd7d1d5b69b98064bd59f7479474ca,
            0xe033a45101d29abd4dcc996f526b0eeb
        ]
    );
}

/// The Redis port shows neither the owners of sessions nor a field that has expired since.
#[test]
fn golden_state_directory_of_level_9_opens_with_owned_sessions_and_deadlines() {
    let mut disk = MemoryDisk::read_golden("format-1-level-9");
    unpack(&mut disk);
    assert!(storage::claim(&mut disk, Claim::Moved).unwrap());
    let opened = open(&mut disk, 0).unwrap();
    assert_eq!(opened.notices, []);
    assert_eq!(opened.stored.metadata().peers.mode.level.number(), 9);

    let mut digests = Vec::new();
    let mut sessions_of_users = 0;
    for mut image in opened.stored.replicas {
        image.apply_all();
        digests.push(image.machine.digest());
        let Some(store) = image.machine.store() else { continue };
        let hash = if image.view.group.0 == 1 { b"{b}fields" } else { b"{a}fields" };
        // Each round wrote two fields with a deadline and two without. The last field is `fleeting`.
        // A deadline takes two rows.
        let rows =
            [Index::Names, Index::Deadlines].map(|index| store.collections().rows_of(hash, index).count());
        assert_eq!(rows, [9, 10]);
        sessions_of_users += (0..image.log.vote().len.0)
            .map(|position| {
                store.session_owner(SessionId { group: image.view.group, index: LogIndex(position) })
            })
            .filter(|owner| matches!(owner, Some(Ownership::Owner(Principal::User(_)))))
            .count();
    }
    // The holders of two locks, and a waiter for each.
    assert_eq!(sessions_of_users, 4);
    assert_eq!(
        digests,
        [
            0x6ba1c2694bfac6273bd92be96f8590ba,
            0x495c4e1ac6c4fc4b791a92425ec15c58,
            0x4080bf8faf05487b907b41a69c57780a
        ]
    );
}
