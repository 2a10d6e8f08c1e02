//! Gives keys the strings and collections of other keys, without copying them.

use std::collections::BTreeSet;

use bytes::Bytes;
use haystack_wire::message::data::Change;

use super::Keyspace;

impl Keyspace {
    /// Gives each key the contents of its [source](Change::moved_from). This precedes all changes of a transaction, since
    /// they delete or replace the sources.
    pub(super) fn move_contents<'c>(
        &mut self,
        changes: impl Iterator<Item = (&'c Bytes, &'c Change)> + Clone,
    ) {
        // A source that is not replaced would lose its rows and keep its version.
        let replaced: BTreeSet<&Bytes> =
            changes.clone().filter(|(_, change)| change.replaces_rows()).map(|(key, _)| key).collect();
        // All strings are read first, since a target may be the source of another move.
        let mut strings = Vec::new();
        for (key, change) in changes.clone() {
            if let Change::Patch(patch) = change
                && let Some(source) = &patch.source
            {
                strings.push((key, self.rows.patchable(source, patch).filter(|_| replaced.contains(source))));
            }
        }
        self.editor.move_collections(&mut self.rows, changes, &replaced);
        for (key, string) in strings {
            if let Some((value, sum)) = string {
                self.editor.retire(&mut self.rows, key);
                self.rows.set_patched(key, &value, sum);
            } else {
                self.change(key, &Change::Delete);
            }
        }
    }
}
