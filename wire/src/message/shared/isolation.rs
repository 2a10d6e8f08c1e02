//! Decides whether a cluster's scheduled backups must stay out of another cluster's storage.
//!
//! Only the operator knows whether a restored or forked cluster replaces the original or is a rehearsal, whose old data
//! would become the original's newest backup. It is *isolated* until told. Nothing in its `backup.conf` is trusted
//! meanwhile, since the original may have begun to use any directory or `copy` command after the data left it.

use super::{Backups, Change, SharedConfig};

/// The operator's setting for whether the backups are isolated, 0 or 1. It overrides what the cluster has inherited.
pub const BACKUP_ISOLATION: &str = "backup_isolation";
/// Present, with any value, in a cluster that derives from another. `config get` does not list it.
const BACKUP_INHERITED: &str = "backup_inherited";

/// Whether a cluster with these named settings is isolated.
pub fn is_isolated(settings: &[(String, u64)]) -> bool {
    let get = |name| settings.iter().find(|(other, _)| other == name).map(|(_, value)| *value);
    get(BACKUP_ISOLATION).map_or_else(|| get(BACKUP_INHERITED).is_some(), |choice| choice > 0)
}

impl SharedConfig {
    /// The change, if one is needed, that marks the cluster as derived from another.
    pub fn inherit(&self) -> Option<Change> {
        (self.setting(BACKUP_INHERITED) != Some(1))
            .then(|| Change::Setting { name: BACKUP_INHERITED.to_owned(), value: Some(1) })
    }

    /// Whether any host has run the scheduled backup.
    pub fn has_run_backups(&self) -> bool {
        !self.extension.ledger.hosts.is_empty() || self.backups != Backups::default()
    }

    /// Isolates the backups in a configuration that a new cluster takes over from the original.
    pub fn isolate_backups(&mut self) {
        let settings = &mut self.extension.settings;
        // The operator's choice was about the original.
        settings.retain(|(name, _)| name != BACKUP_ISOLATION && name != BACKUP_INHERITED);
        settings.push((BACKUP_INHERITED.to_owned(), 1));
        settings.sort();
    }
}
