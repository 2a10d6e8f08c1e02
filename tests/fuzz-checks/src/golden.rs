//! Checks the contents of the state directories in `daemon/core/tests/golden`. Every later release must open them, so
//! never regenerate one; a new format gets a new directory.
//!
//! `format-1`, which the storage targets mutate, is the disk of one of three nodes. The cluster had two partitions and
//! wrote `key-0` to `key-39`. The node was killed twice; then the changes in [`expected`] were made, and partition 1 was
//! split. Those changes and the split are only in the log.
//!
//! `format-1-level-5` is that of a single daemon of 0.3.0 with `storage_fork = "install"`. It wrote a stream with consumer
//! groups, a long value and an expiry date under `{a}`, split them off into a checkpoint, and wrote the same under `{b}`,
//! which is only in the log. Checkpoints and segments are compressed, the latter without their trailing blank sectors.

use std::collections::BTreeMap;
use std::io::Read as _;

use flate2::read::GzDecoder;
use haystack_core::directory::identity_file::IdentityRecord;
use haystack_core::storage::{self, Claim, IDENTITY};
use haystack_wire::message::rows::Index;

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
        assert_eq!((metadata.peers.mode.level, metadata.peers.witnesses.len()), (2, 2));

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
    assert_eq!(opened.stored.metadata().peers.mode.level, 5);

    let mut replicas = Vec::new();
    for mut image in opened.stored.replicas {
        image.apply_all();
        replicas.push((image.view.group.0, image.log.vote().len.0, image.machine.digest()));
        let Some(store) = image.machine.store() else { continue };
        let tag = if image.view.group.0 == 1 { "{b}" } else { "{a}" };
        let key = |name| format!("{tag}{name}").into_bytes();
        assert!(store.keys().get(&key("long")).unwrap().value == "0123456789".repeat(110_000));
        assert_eq!(store.keys().date(&key("dated")).map(u64::from), Some(4_102_444_800_123));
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
