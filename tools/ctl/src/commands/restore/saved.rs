//! Restores the users and the settings that a scheduled backup holds beside its data.

use std::path::Path;

use haystack_wire::message::shared::{BACKUP_ISOLATION, Change, Reading, SharedConfig, UserEntry};

use crate::backup_folder;
use crate::commands::config;
use crate::commands::shared::{CATCHES_UP, Editor};
use crate::context::{Context, say};
use crate::failure::Failure;
use crate::settings::{ALL, AUTO_SPLIT, Home, Records, Setting, Value};

pub(super) struct Saved {
    shared: SharedConfig,
    settings: Vec<(&'static Setting, Value)>,
    omission: Option<String>,
}

impl Saved {
    pub(super) fn read(folder: &Path) -> Result<Self, Failure> {
        let shared = backup_folder::shared(folder)?;
        let mut settings = backup_folder::settings(folder, &shared)?;
        let omission = backup_folder::omission(folder);
        settings.retain(|(setting, _)| is_restored(setting));
        backup_folder::warn_of_changes(folder);
        Ok(Self { shared, settings, omission })
    }

    /// Applies what the new cluster's files do not have already. A user that was changed there is newer, and stays.
    pub(super) fn restore_users(&self, context: &Context) -> Result<(), Failure> {
        let mut editor = Editor::open(context)?;
        let first = editor.read()?;
        for entry in self.shared.users.iter().filter(|entry| change_for(entry, &first).is_some()) {
            if !editor.change(|reading| Ok(change_for(entry, reading)))? {
                continue;
            }
            let name = &entry.user.name;
            let has_own =
                first.local.users.iter().flatten().any(|own| own.name == *name && own.has_host_password());
            let detail = match entry.user.hashes.iter().any(|hash| entry.is_from_host(hash)) {
                _ if !has_own => "",
                true => ", but with the password of this cluster's hosts",
                false => {
                    ". That overrides the password of this cluster's hosts, until you run `haystackctl user reset default`"
                }
            };
            say(&format!("user {name} is as it was in the backup{detail}"));
        }
        Ok(())
    }

    /// Runs `check` under the backup's memory limit, which decides whether the backup fits. If the check fails, the cluster
    /// gets its own limit back.
    pub(super) fn with_memory_limit<T>(
        &self,
        context: &Context,
        check: impl FnOnce() -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        let records = config::read(context)?;
        let limits = self.settings.iter().filter(|(setting, _)| matches!(setting.home, Home::MemoryLimit));
        let changed =
            Vec::from_iter(limits.filter(|(setting, saved)| apply(setting, saved, &records, context)));
        check().inspect_err(|_| {
            for (setting, _) in changed {
                set(setting, &setting.initial(), context);
            }
        })
    }

    /// Applies the other settings. The data matters more than they do, so a failure is only a warning.
    pub(super) fn restore_settings(&self, context: &Context) {
        let others = self.settings.iter().filter(|(setting, _)| !matches!(setting.home, Home::MemoryLimit));
        match config::read(context) {
            Ok(records) => {
                for (setting, saved) in others {
                    apply(setting, saved, &records, context);
                }
            }
            Err(failure) => {
                say(&format!("warning: the backup's settings are not restored: {}", failure.message))
            }
        }
    }

    /// Gives the cluster exactly the backup's cache rules. Its own may come from an outdated config, and cover keys that
    /// the backup has as protected ones. So it is an error if one of them stays.
    pub(super) fn restore_caches(&self, context: &Context) -> Result<(), Failure> {
        let Some(saved) = &self.shared.extension.caches else { return Ok(()) };
        let mut editor = Editor::open(context)?;
        let own = editor.read()?.shared.caches();
        let surplus =
            own.iter().filter(|rule| saved.policy_of(&rule.scope).is_none()).map(|rule| (rule, None));
        let missing = saved.iter().filter(|rule| !own.contains(rule)).map(|rule| (rule, Some(rule.policy)));
        for (rule, policy) in surplus.chain(missing) {
            let scope = &rule.scope;
            let state = policy.map_or_else(|| "no cache".to_owned(), |it| format!("a cache ({})", it.name()));
            match editor.change_with(|_, _, _| Ok(Some(Change::Cache { scope: scope.clone(), policy }))) {
                Ok(_) => say(&format!("{scope} is {state}, as in the backup")),
                Err(failure) if !own.is_empty() => return Err(failure),
                Err(failure) => say(&format!("warning: {scope} is not {state}: {}", failure.message)),
            }
        }
        editor.confirm(CATCHES_UP);
        Ok(())
    }
}

/// That the original was no rehearsal says nothing about the new cluster.
fn is_restored(setting: &Setting) -> bool {
    setting.name != BACKUP_ISOLATION
}

/// Names what the backup did not hold. Only a scheduled backup has a `saved` part.
pub(super) fn say_unrestored(saved: Option<&Saved>) {
    let Some(saved) = saved else {
        return say(
            "a backup file holds only data, so no users, cache rules or cluster settings were restored. Check them with \
             `haystackctl user list`, `cache list` and `config get`",
        );
    };
    if let Some(omission) = &saved.omission {
        say(&format!("the backup {omission}"));
    }
    let is_missing = |name: &&str| saved.settings.iter().all(|(setting, _)| setting.name != *name);
    let missing = Vec::from_iter(
        ALL.iter().filter(|it| is_restored(it)).map(|setting| setting.name).filter(is_missing),
    );
    if !missing.is_empty() {
        say(&format!(
            "the backup lacks these settings, so they were not restored: {}. Check them with `haystackctl config get`",
            missing.join(", ")
        ));
    }
}

/// Gives a setting its `saved` value, unless the new cluster has one of its own. Returns whether it has changed.
fn apply(setting: &Setting, saved: &Value, records: &Records, context: &Context) -> bool {
    let current = setting.get(records);
    // A bootstrap may turn this one on, so its value shows no choice of the operator.
    if current != *saved && current != setting.initial() && setting.name != AUTO_SPLIT {
        let [own, old] = [&current, saved].map(|value| setting.format(value));
        let name = setting.name;
        say(&format!(
            "keeping this cluster's {name} of {own}. For the backup's, run `haystackctl config set {name} {old}`"
        ));
        return false;
    }
    current != *saved && set(setting, saved, context)
}

fn set(setting: &Setting, value: &Value, context: &Context) -> bool {
    let warn = |failure: &Failure| {
        say(&format!(
            "warning: cannot set {} to {}: {}",
            setting.name,
            setting.format(value),
            failure.message
        ));
    };
    config::set(setting, value, context).inspect_err(warn).is_ok()
}

fn change_for(saved: &UserEntry, reading: &Reading) -> Option<Change> {
    let name = &saved.user.name;
    let local = reading.local.users.iter().flatten().find(|user| user.name == *name);
    let is_in_effect = local.map_or(saved.user.hashes.is_empty(), |user| *user == saved.user);
    // A file has either the user that the entry had replaced, or the entry's newer password from `init --from`.
    // The hash of a host's password does not show an edit, and in doubt a revoked password must not return.
    let is_edited = local.filter(|user| !user.has_host_password()).is_some_and(|user| {
        saved.replaces != Some(user.fingerprint()) && user.hashes.last() != saved.user.hashes.last()
    });
    let mut user = saved.user.clone();
    // What was the old hosts' password becomes that of the new ones, which the operator may have changed after a leak.
    if let Some(own) = local.filter(|own| own.has_host_password()).and_then(|own| own.hashes.last()) {
        user.hashes.iter_mut().filter(|hash| saved.is_from_host(hash)).for_each(|hash| hash.clone_from(own));
    }
    let new = UserEntry { user, replaces: local.map(|user| user.fingerprint()) };
    (!is_in_effect && !is_edited && reading.shared.entry(name).is_none()).then(|| Change::User {
        name: name.clone(),
        expected: None,
        new: Some(new),
    })
}
