//! The names of scheduled backups, and which old ones are deleted.

use std::path::{Path, PathBuf};
use std::{fs, io};

use haystack_client::ClusterId;
use haystack_copy::backup::Summary;
use haystack_copy::backup::created;
use haystack_status::Omission;

use crate::backup_folder::DATA;
use crate::context::say;

/// A backup on disk.
pub(super) struct Stored {
    pub(super) path: PathBuf,
    keys: u64,
    pub(super) bytes: u64,
}

/// A name such as `2027-01-31T030412.345Z_1a2b3c4d_1500-keys`. Names sort by time.
pub(super) fn name(summary: &Summary, omission: &Omission) -> String {
    let time = created(summary).replace(':', "");
    format!("{time}_{}_{}{}-keys", summary.header.cluster.short(), omission.label(), summary.totals.keys)
}

/// The short ID of the cluster and the number of keys, if this is the name of a backup.
fn parse_name(name: &str) -> Option<(&str, u64)> {
    let (time, rest) = name.strip_suffix("-keys")?.split_once("Z_")?;
    time.split('-').next()?.parse::<u16>().ok()?;
    let (cluster, rest) = rest.split_once('_')?;
    // A backup that an operator has renamed is not ours to delete.
    let keys = rest.strip_prefix(&Omission::from_path(Path::new(name)).label())?;
    Some((cluster, keys.parse().ok()?))
}

/// The backups of this cluster in `dir`, newest first. Those of a lost cluster may be all that is left of it.
pub(super) fn list(dir: &Path, cluster: ClusterId) -> io::Result<Vec<Stored>> {
    let own = cluster.short().to_string();
    let stored = |entry: fs::DirEntry| {
        let name = entry.file_name().into_string().ok()?;
        let (_, keys) = parse_name(&name).filter(|(id, _)| *id == own)?;
        let path = entry.path();
        Some(Stored { keys, bytes: fs::metadata(path.join(DATA)).map_or(0, |it| it.len()), path })
    };
    let mut all: Vec<Stored> = fs::read_dir(dir)?.flatten().filter_map(stored).collect();
    all.sort_by(|a, b| b.path.cmp(&a.path));
    Ok(all)
}

/// Deletes the backups beside the `good` one that exceed `keep`.
pub(super) fn prune(good: &Path, cluster: ClusterId, keep: usize) -> io::Result<()> {
    surplus(good, cluster, keep)?.into_iter().try_for_each(|backup| fs::remove_dir_all(backup.path))
}

/// Frees `bytes` by deleting the oldest backups beside the `good` one. Deletes none if all of them would not suffice.
pub(super) fn free(good: &Path, cluster: ClusterId, mut bytes: u64) -> io::Result<()> {
    let mut surplus = surplus(good, cluster, 1)?;
    if surplus.iter().map(|backup| backup.bytes).sum::<u64>() < bytes {
        return Ok(());
    }
    while bytes > 0
        && let Some(oldest) = surplus.pop()
    {
        let path = oldest.path.display();
        say(&format!(
            "warning: deleting {path}, since the disk has no room for as many backups as `keep` asks"
        ));
        fs::remove_dir_all(&oldest.path)?;
        bytes = bytes.saturating_sub(oldest.bytes);
    }
    Ok(())
}

/// The backups beside the `good` one that exceed `keep`, newest first.
///
/// A backup stays while it is over twice as large as every newer one, so that backups of a store that was emptied by
/// mistake never replace all others. Each one that stays doubles that size, which bounds their number.
fn surplus(good: &Path, cluster: ClusterId, keep: usize) -> io::Result<Vec<Stored>> {
    let mut all = list(good.parent().unwrap_or(good), cluster)?;
    // A wrong clock may have given others a later date.
    all.sort_by_key(|backup| backup.path != good);
    let mut surplus = Vec::new();
    let mut keys_max = 0;
    let mut bytes_max = 0;
    for (index, backup) in all.into_iter().enumerate() {
        if index >= keep {
            if backup.keys.div_ceil(2) <= keys_max && backup.bytes.div_ceil(2) <= bytes_max {
                surplus.push(backup);
                continue;
            }
            say(&format!(
                "keeping {}, which is over twice as large as all later backups",
                backup.path.display()
            ));
        }
        keys_max = keys_max.max(backup.keys);
        bytes_max = bytes_max.max(backup.bytes);
    }
    Ok(surplus)
}

#[cfg(test)]
mod tests {
    use super::*;

    const CLUSTER: ClusterId = ClusterId([1; 16]);

    /// Takes a backup with these keys and bytes on each of these days, and returns the days whose backups are left.
    fn left_after(backups: &[(u32, u64, usize)]) -> Vec<u32> {
        left_with(backups, |good| prune(good, CLUSTER, 2).unwrap())
    }

    /// The same with any step after each backup.
    fn left_with(backups: &[(u32, u64, usize)], step: impl Fn(&Path)) -> Vec<u32> {
        let dir = tempfile::tempdir().unwrap();
        let others =
            ["notes".to_owned(), format!("2001-01-01T000000.000Z_{}_0-keys", ClusterId([2; 16]).short())];
        others.iter().for_each(|name| fs::create_dir(dir.path().join(name)).unwrap());
        let path = |day, keys| {
            dir.path().join(format!("2027-01-{day:02}T030000.000Z_{}_{keys}-keys", CLUSTER.short()))
        };
        for (day, keys, bytes) in backups {
            fs::create_dir(path(day, keys)).unwrap();
            fs::write(path(day, keys).join(DATA), vec![0; *bytes]).unwrap();
            step(&path(day, keys));
        }
        assert!(others.iter().all(|name| dir.path().join(name).exists()));
        backups.iter().filter(|(day, keys, _)| path(day, keys).exists()).map(|(day, ..)| *day).collect()
    }

    #[test]
    fn a_name_may_have_only_the_label_of_omitted_caches() {
        assert_eq!(parse_name("2027-01-01Z_1a_without-caches.db0.db9_5-keys"), Some(("1a", 5)));
        assert_eq!(parse_name("2027-01-01Z_1a_keep_5-keys"), None);
    }

    #[test]
    fn the_newest_backups_are_kept() {
        assert_eq!(left_after(&[(1, 10, 90), (2, 11, 99), (3, 9, 80), (4, 8, 70)]), [3, 4]);
    }

    #[test]
    fn backups_of_an_emptied_store_do_not_push_out_the_last_full_one() {
        let emptied = [(1, 10, 90), (2, 10, 90), (3, 0, 50), (4, 1, 51), (5, 2, 52), (6, 2, 52)];
        assert_eq!(left_after(&emptied), [2, 5, 6]);
        assert_eq!(left_after(&[&emptied[..], &[(7, 10, 90)]].concat()), [6, 7]);
        assert_eq!(left_after(&[(1, 1, 900), (2, 1, 50), (3, 1, 50), (4, 1, 50)]), [1, 3, 4]);
    }

    #[test]
    fn a_full_disk_costs_only_the_oldest_backups_and_only_if_that_helps() {
        let left = |bytes| {
            left_with(&[(1, 90, 900), (2, 5, 50), (3, 5, 50), (4, 5, 50), (5, 6, 50)], |good| {
                if good.to_string_lossy().ends_with("6-keys") {
                    free(good, CLUSTER, bytes).unwrap();
                }
            })
        };
        assert_eq!(left(51), [1, 4, 5]);
        assert_eq!(left(150), [1, 5]);
        assert_eq!(left(151), [1, 2, 3, 4, 5]);
    }

    #[test]
    fn the_new_backup_is_kept_even_if_others_have_later_dates() {
        assert_eq!(left_after(&[(20, 5, 50), (21, 5, 50), (1, 5, 50)]), [21, 1]);
    }
}
