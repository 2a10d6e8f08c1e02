//! The names of scheduled backups, and which old ones are deleted.

use std::path::{Path, PathBuf};
use std::{fs, io};

use haystack_client::ClusterId;

use crate::commands::copy::archive::Summary;
use crate::commands::copy::backup::created;
use crate::commands::copy::backup::folder::DATA;
use crate::context::say;

/// A backup on disk.
pub(super) struct Stored {
    pub(super) path: PathBuf,
    keys: u64,
    bytes: u64,
}

/// A name such as `2027-01-31T030412.345Z_1a2b3c4d_1500-keys`. Names sort by time.
pub(super) fn name(summary: &Summary) -> String {
    let time = created(summary).replace(':', "");
    format!("{time}_{}_{}-keys", summary.header.cluster.short(), summary.totals.records)
}

/// The backups of this cluster in `dir`, newest first. Those of a lost cluster may be all that is left of it.
pub(super) fn list(dir: &Path, cluster: ClusterId) -> io::Result<Vec<Stored>> {
    let infix = format!("Z_{}_", cluster.short());
    let stored = |entry: fs::DirEntry| {
        let name = entry.file_name().into_string().ok()?;
        let (time, size) = name.split_once(&infix)?;
        time.split('-').next()?.parse::<u16>().ok()?;
        let keys = size.strip_suffix("-keys")?.parse().ok()?;
        let path = entry.path();
        Some(Stored { keys, bytes: fs::metadata(path.join(DATA)).map_or(0, |it| it.len()), path })
    };
    let mut all: Vec<Stored> = fs::read_dir(dir)?.flatten().filter_map(stored).collect();
    all.sort_by(|a, b| b.path.cmp(&a.path));
    Ok(all)
}

/// Deletes the backups beside the `good` one that exceed `keep`.
///
/// A backup stays while it is over twice as large as every newer one, so that backups of a store that was emptied by
/// mistake never replace all others. Each one that stays doubles that size, which bounds their number.
pub(super) fn prune(good: &Path, cluster: ClusterId, keep: usize) -> io::Result<()> {
    let mut all = list(good.parent().unwrap_or(good), cluster)?;
    // A wrong clock may have given others a later date.
    all.sort_by_key(|backup| backup.path != good);
    let mut keys_max = 0;
    let mut bytes_max = 0;
    for (index, Stored { path, keys, bytes }) in all.into_iter().enumerate() {
        if index >= keep {
            if keys.div_ceil(2) <= keys_max && bytes.div_ceil(2) <= bytes_max {
                fs::remove_dir_all(path)?;
                continue;
            }
            say(&format!("keeping {}, which is over twice as large as all later backups", path.display()));
        }
        keys_max = keys_max.max(keys);
        bytes_max = bytes_max.max(bytes);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    const CLUSTER: ClusterId = ClusterId([1; 16]);

    /// Takes a backup with these keys and bytes on each of these days, and returns the days whose backups are left.
    fn left_after(backups: &[(u32, u64, usize)]) -> Vec<u32> {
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
            prune(&path(day, keys), CLUSTER, 2).unwrap();
        }
        assert!(others.iter().all(|name| dir.path().join(name).exists()));
        backups.iter().filter(|(day, keys, _)| path(day, keys).exists()).map(|(day, ..)| *day).collect()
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
    fn the_new_backup_is_kept_even_if_others_have_later_dates() {
        assert_eq!(left_after(&[(20, 5, 50), (21, 5, 50), (1, 5, 50)]), [21, 1]);
    }
}
