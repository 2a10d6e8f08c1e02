//! Checks the contents of the golden state directory, which the storage targets mutate.
//!
//! Every later release must open `daemon/core/tests/golden/format-1`, so never regenerate it; a new format gets a new
//! directory. It is the disk of one of three nodes. The cluster had two partitions and wrote `key-0` to `key-39`. The
//! node was killed twice; then the changes in [`expected`] were made, and partition 1 was split. Those changes and the
//! split are only in the log.

use std::collections::BTreeMap;

use haystack_core::directory::identity_file::IdentityRecord;
use haystack_core::storage::IDENTITY;

use crate::disk::MemoryDisk;
use crate::state_dir::open;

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
