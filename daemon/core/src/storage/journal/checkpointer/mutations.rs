//! Deliberately wrong positions of checkpoints, for mutation tests.

use super::SnapshotId;
use crate::group::Group;

pub(super) fn one_later(group: &Group, snapshot: SnapshotId) -> SnapshotId {
    let index = snapshot.index + 1;
    group.broadcast().chain(index).map_or(snapshot, |chain| SnapshotId { index, chain, ..snapshot })
}
