//! Deliberately wrong ways to patch, split and evict rows, for mutation tests.

use super::{Change, Contents, Digest, GroupId, KeyHash, Large, Rows, Shape, Table, Trees, Version};
use crate::caches::Stretch;

pub(super) fn set_version(rows: &mut Rows, key: &[u8], version: Version) {
    let patched =
        rows.records().get(key).and_then(|it| Some(Large::patched(key, &it.share(), it.block_sum()?)));
    let Some(value) = patched else { return };
    let change = Change::Put(version, Contents::Shared(&value));
    rows.trees.update(None, key, &mut rows.digest, |_, _| (change, ()));
}

pub(super) fn drop_history(parent: &Rows, child: GroupId, trees: &mut Trees, digest: &mut Digest) {
    for row in trees.table(Table::History).iter(None) {
        digest.remove_record(KeyHash::new(&row.key), row.fingerprint(), row.version);
    }
    *trees.tree_mut(Some(Table::History)) = Table::History.empty(child, Shape::DEFAULT, &parent.limits);
}

pub(crate) fn all_keys(rows: &Rows) -> Vec<Stretch<'_>> {
    let whole = |tree| Stretch { tree, ranks: 0..rows.records().len(), is_volatile: false };
    rows.records().views().map(whole).collect()
}

pub(crate) fn miscount(rows: &mut Rows, key: &[u8]) {
    rows.trees.tree_mut(Some(Table::Rows)).miscount(key);
}
