use super::*;

/// A disk with the durable file `a`: two sectors of ones.
fn disk(seed: u64) -> Disk {
    let mut disk = Disk::new(Dice::new(seed, "disk"));
    disk.create("a").unwrap();
    disk.write("a", 0, &[1; 2 * SECTOR]).unwrap();
    disk.sync("a").unwrap();
    disk.sync_dir("").unwrap();
    disk
}

fn outcomes<T: Ord>(run: impl Fn(&mut Disk) -> T) -> Vec<T> {
    Vec::from_iter((0..200).map(|seed| run(&mut disk(seed))).collect::<BTreeSet<_>>())
}

#[test]
fn a_power_cut_keeps_any_subset_of_the_unsynced_sectors() {
    let seen = outcomes(|disk| {
        disk.write("a", 0, &[2; 2 * SECTOR]).unwrap();
        disk.cut_power();
        let bytes = disk.contents("a").unwrap();
        assert!(bytes.chunks(SECTOR).all(|sector| sector.iter().all(|byte| *byte == sector[0])));
        (bytes[0], bytes[SECTOR])
    });
    assert_eq!(seen, [(1, 1), (1, 2), (2, 1), (2, 2)]);
}

#[test]
fn a_rename_is_atomic_and_needs_a_sync_of_its_directory() {
    let rename = |disk: &mut Disk, syncs: bool| {
        disk.rename("a", "b").unwrap();
        if syncs {
            disk.sync_dir("").unwrap();
        }
        disk.cut_power();
        disk.list("").unwrap().join(" ")
    };
    assert_eq!(outcomes(|disk| rename(disk, false)), ["a", "b"]);
    assert_eq!(outcomes(|disk| rename(disk, true)), ["b"]);
}

#[test]
fn sync_retried_after_failure_succeeds_without_persisting_the_data() {
    let seen = outcomes(|disk| {
        disk.write("a", 0, &[2; SECTOR]).unwrap();
        disk.fails_sync = true;
        assert!(disk.sync("a").is_err() && disk.sync("a").is_ok());
        assert_eq!(disk.contents("a").unwrap()[0], 2);
        disk.synced().contents("a").unwrap()[0]
    });
    assert_eq!(seen, [1, 2]);
}

#[test]
fn full_disk_allows_overwrites_but_refuses_to_grow_a_file() {
    let mut disk = disk(1);
    disk.capacity = disk.used_bytes();
    assert!(disk.write("a", 0, &[2; SECTOR]).is_ok());
    assert_eq!(disk.write("a", 1, &[2; 2 * SECTOR]).unwrap_err().kind(), ErrorKind::StorageFull);
}

#[test]
fn overwrite_on_a_full_copy_on_write_disk_fails_and_may_persist_partially() {
    let overwrite = |disk: &mut Disk, when| {
        disk.capacity = disk.used_bytes() + SECTOR as u64;
        disk.copy_on_write = Some(when);
        let results = (disk.write("a", 0, &[2; 2 * SECTOR]).is_ok(), disk.sync("a").is_ok());
        assert_eq!(results, (when == CopyOnWrite::AtSync, when == CopyOnWrite::AtWrite));
        [0, SECTOR].map(|at| disk.synced().contents("a").unwrap()[at])
    };
    assert_eq!(outcomes(|disk| overwrite(disk, CopyOnWrite::AtWrite)), [[2, 1]]);
    assert_eq!(outcomes(|disk| overwrite(disk, CopyOnWrite::AtSync)).len(), 4);
}

#[test]
fn disk_copy_has_the_same_contents_and_new_inodes() {
    let copy = disk(1).copy();
    let disk = disk(1);
    assert_eq!(disk.contents("a").unwrap(), copy.contents("a").unwrap());
    assert_ne!(disk.inode("a").unwrap(), copy.inode("a").unwrap());
}
