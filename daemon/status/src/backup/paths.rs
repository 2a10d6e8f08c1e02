//! What the path of a scheduled backup says about it. The path is in the ledger, and the name stays with each copy.

use std::collections::BTreeSet;
use std::path::Path;

use haystack_wire::message::caches::CacheRules;

/// The subdirectory for an isolated cluster's backups. It is hidden from scripts that pick the last entry of a listing.
pub const ISOLATED_DIR: &str = ".isolated";
const LABEL: &str = "without-caches";

/// The databases whose evictable keys a backup lacks.
#[derive(Debug, PartialEq, Eq)]
pub struct Omission(pub(super) BTreeSet<u8>);

impl Omission {
    /// That of a backup which leaves out the keys that `rules` cover.
    pub fn of(rules: &CacheRules) -> Self {
        Self(rules.iter().map(|rule| rule.scope.database.number()).collect())
    }

    /// Reads the [label](Self::label) in a backup's name.
    pub fn from_path(path: &Path) -> Self {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        let list = name.split('_').find_map(|part| part.strip_prefix(LABEL)).unwrap_or_default();
        Self(list.split(".db").filter_map(|number| number.parse().ok()).collect())
    }

    /// The part of a backup's name, such as `without-caches.db0.db9_`. It is empty for a complete backup.
    pub fn label(&self) -> String {
        let list = Vec::from_iter(self.0.iter().map(|number| format!(".db{number}"))).concat();
        if list.is_empty() { list } else { format!("{LABEL}{list}_") }
    }

    /// A predicate for a sentence about the backup, unless that is complete.
    pub fn describe(&self) -> Option<String> {
        let databases = Vec::from_iter(self.0.iter().map(|number| format!("database {number}"))).join(", ");
        (!databases.is_empty())
            .then(|| format!("omits the evictable keys of {databases}, because of `caches = false`"))
    }
}
