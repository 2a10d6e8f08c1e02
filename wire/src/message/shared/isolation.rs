//! Decides whether a cluster's scheduled backups must stay out of another cluster's storage.
//!
//! A restored or forked cluster usually has the original's `backup.conf`. Only the operator knows whether it replaces the
//! original or is a rehearsal, whose old data would become the original's newest backup. It is *isolated* until told.
//!
//! The state consists of named settings, because all releases of feature level 7 replicate those unchanged.

use xxhash_rust::xxh3::xxh3_64;

use super::{Backups, Change, SharedConfig};

/// The operator's setting for whether the backups are isolated, 0 or 1. It overrides what the cluster has inherited.
pub const BACKUP_ISOLATION: &str = "backup_isolation";
/// Holds an [`InheritedCopy`]. Only restored and forked clusters have it, and `config get` does not list it.
const BACKUP_INHERITED: &str = "backup_inherited";

/// The `copy` command of the original cluster, which an isolated one does not run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct InheritedCopy(u64);

impl InheritedCopy {
    /// The original had no command.
    pub const NONE: Self = Self(0);
    /// The command is unknown, so it may be any.
    pub const ANY: Self = Self(1);

    /// Identifies a command by a digest. That is short, since every client can read it and the command may hold a password.
    pub fn of(command: &[String]) -> Self {
        if command.is_empty() {
            return Self::NONE;
        }
        Self(2 + (xxh3_64(command.join("\0").as_bytes()) >> 48))
    }

    /// What a cluster with these named settings must not run. `None` unless it is isolated.
    pub fn in_effect(settings: &[(String, u64)]) -> Option<Self> {
        let get = |name| settings.iter().find(|(other, _)| other == name).map(|(_, value)| *value);
        match get(BACKUP_ISOLATION) {
            Some(choice) => (choice > 0).then_some(Self::ANY),
            None => get(BACKUP_INHERITED).map(Self),
        }
    }

    /// Whether a host's command may be the original's.
    pub fn covers(self, command: &[String]) -> bool {
        !command.is_empty() && (self == Self::ANY || self == Self::of(command))
    }

    /// The stored form.
    pub const fn digest(self) -> u64 {
        self.0
    }
}

impl SharedConfig {
    /// The change, if one is needed, that adds `copy` to what the cluster has inherited.
    pub fn inherit(&self, copy: InheritedCopy) -> Option<Change> {
        let earlier = self.setting(BACKUP_INHERITED).map(InheritedCopy);
        let both = match earlier {
            None | Some(InheritedCopy::NONE) => copy,
            Some(earlier) if copy == earlier || copy == InheritedCopy::NONE => earlier,
            Some(_) => InheritedCopy::ANY,
        };
        (earlier != Some(both))
            .then(|| Change::Setting { name: BACKUP_INHERITED.to_owned(), value: Some(both.0) })
    }

    /// Isolates the backups in a configuration that a fork takes over from the original cluster.
    pub fn isolate_backups(&mut self) {
        let ledger = &self.extension.ledger;
        if ledger.hosts.is_empty() && self.backups == Backups::default() {
            return;
        }
        // Below feature level 7, hosts do not report whether they have a command.
        let may_copy = ledger.has_had_copy || ledger.hosts.is_empty();
        let copy = if may_copy { InheritedCopy::ANY } else { InheritedCopy::NONE };
        let settings = &mut self.extension.settings;
        // The operator's choice was about the original.
        settings.retain(|(name, _)| name != BACKUP_ISOLATION && name != BACKUP_INHERITED);
        settings.push((BACKUP_INHERITED.to_owned(), copy.0));
        settings.sort();
    }
}
