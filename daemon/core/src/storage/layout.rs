//! The names of the files and subdirectories in a state directory.
//!
//! docs/reference/files.md lists the main files. These are the others:
//!
//! | Path | Contents |
//! |---|---|
//! | `discard-GROUP` | An empty file from `haystackd storage discard`, deleted at the next start |
//! | `fork-CLUSTER` | An empty file from `haystackd storage fork`, deleted when the fork is complete |
//! | `forked` | An empty file that records an earlier fork |
//! | `label-fork-HASH` | An empty file for each applied `storage_fork` label. `HASH` is the label's XXH3-64, in 16 hexadecimal digits |
//! | `life.next`, `shared.next`, `data/manifest.next`, `data/stamp.next`, `data.next` | Replacements in progress, completed by a rename |
//! | `quarantine-LINEAGE-RANDOM-NAME` | A damaged checkpoint or an outdated `data` directory, in quarantine |
//! | `quarantine-LINEAGE-life` | An identity file that could not be rebuilt. This file prevents the node from bootstrapping a cluster automatically |
//! | `quarantine-overruled-partition-GROUP-DIGEST` | A checkpoint of a replica whose data a forced recovery has replaced |

use std::collections::BTreeSet;
use std::io;

use haystack_wire::ids::{ClusterId, HistoryId};
use haystack_wire::message::directory::PartitionMap;
use xxhash_rust::xxh3::{Xxh3, xxh3_64};

use super::disk::{Disk, Error};

/// The identity file.
pub const IDENTITY: &str = "life";
/// The directory of the manifest, the log and the checkpoints.
pub const DATA: &str = "data";
/// A data directory that is being created.
pub(super) const DATA_NEXT: &str = "data.next";
/// The file that is used to detect a copied data directory.
pub(super) const STAMP: &str = "data/stamp";
/// The prefix of the marker file of `storage fork`. The original cluster's id follows.
pub(super) const FORK: &str = "fork-";
/// The marker file of a directory that has been forked before.
pub(super) const FORKED: &str = "forked";
/// The prefix of the marker files of `storage discard`. A group's number follows.
pub(super) const DISCARD: &str = "discard-";
/// What the names of quarantined files and directories begin with.
pub(super) const QUARANTINE: &str = "quarantine-";

/// Whether the state directory holds a durable node's files.
///
/// # Errors
/// If that cannot be determined.
pub fn has_data(disk: &mut dyn Disk) -> Result<bool, Error> {
    match disk.list(DATA) {
        Ok(names) => Ok(names.iter().any(|name| is_data(name))),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(error) => Err(Error::io("list", DATA)(error)),
    }
}

pub(super) fn manifest(dir: &str) -> String {
    format!("{dir}/manifest")
}

pub(super) fn fork_marker(origin: ClusterId) -> String {
    format!("{FORK}{origin}")
}

/// The marker file which records that a `storage_fork` label has been applied.
pub(super) fn label_marker(label: &str) -> String {
    format!("label-fork-{:016x}", xxh3_64(label.as_bytes()))
}

pub(super) fn segment(dir: &str, file: u64) -> String {
    format!("{dir}/wal-{file:010}")
}

pub(super) fn segment_number(name: &str) -> Option<u64> {
    name.strip_prefix("wal-")?.parse().ok()
}

pub(super) fn checkpoint(dir: &str, file: u64) -> String {
    format!("{dir}/checkpoint-{file:010}")
}

/// Whether a name in the data directory is that of a segment or a checkpoint.
pub(super) fn is_numbered(name: &str) -> bool {
    name.split_once('-')
        .is_some_and(|(kind, number)| ["wal", "checkpoint"].contains(&kind) && number.parse::<u64>().is_ok())
}

/// Whether a name in the data directory is that of the manifest, a segment or a checkpoint.
pub(super) fn is_data(name: &str) -> bool {
    name == "manifest" || is_numbered(name)
}

/// The name prefix of quarantined data from the given [`lineage`].
pub(super) fn quarantine(lineage: u64) -> String {
    format!("{QUARANTINE}{lineage:016x}-")
}

/// An identifier that changes whenever the cluster may have lost data. Quarantined data of the current lineage is
/// redundant once the cluster is repaired.
pub(super) fn lineage(cluster: Option<ClusterId>, map: Option<&PartitionMap>) -> u64 {
    let histories: BTreeSet<HistoryId> = map
        .iter()
        .flat_map(|map| map.partitions.iter().map(|part| part.history).chain([map.history]))
        .collect();
    let mut hash = Xxh3::new();
    hash.update(&cluster.unwrap_or_default().0);
    histories.range(HistoryId(1)..).for_each(|history| hash.update(&history.0.to_be_bytes()));
    hash.digest()
}
