//! Keeps the run of a restored or forked cluster out of the original's storage (wire/src/message/shared/isolation.rs).

use std::path::Path;
use std::{fs, io};

use haystack_client::ClusterId;
use haystack_status::{END_ISOLATION, ISOLATED_DIR};
use haystack_wire::message::shared::{BACKUP_ISOLATION, InheritedCopy, SharedConfig};

use super::retention;
use crate::backup_settings::{Settings, destination};
use crate::commands::shared::Editor;
use crate::context::say;
use crate::failure::Failure;

/// Removes from `settings` whatever may reach the original's storage, and says so.
pub(super) fn apply(
    settings: &mut Settings,
    shared: &SharedConfig,
    cluster: ClusterId,
    editor: &mut Editor,
) -> Result<(), Failure> {
    let mut inherited = InheritedCopy::in_effect(&shared.extension.settings);
    // The cluster may have restored another backup than the one that set up its hosts, or none.
    if settings.is_copy_inherited && shared.setting(BACKUP_ISOLATION).is_none() {
        let copy = InheritedCopy::of(&destination(&settings.copy));
        editor.change(|reading| Ok(reading.shared.inherit(copy)))?;
        inherited = Some(copy);
    }
    if inherited.is_some_and(|it| it.covers(&destination(&settings.copy))) {
        settings.copy.clear();
        say(&format!(
            "warning: not running `copy`, which may write to the storage of the original cluster. {END_ISOLATION}"
        ));
    }
    let dir = settings.dir.display().to_string();
    // The directory may be a volume that both clusters have mounted.
    if inherited.is_some() && retention::has_others(&settings.dir, cluster) {
        say(&format!(
            "warning: {dir} has backups of the original cluster, so this one uses {dir}/{ISOLATED_DIR}. {END_ISOLATION}"
        ));
        settings.dir.push(ISOLATED_DIR);
    } else if let Err(error) = bring_back(&settings.dir, cluster) {
        say(&format!("warning: cannot move the backups in {dir}/{ISOLATED_DIR} to {dir}: {error}"));
    }
    Ok(())
}

/// Moves the backups from the time of isolation to where operators look for them, and where `keep` applies.
fn bring_back(dir: &Path, cluster: ClusterId) -> io::Result<()> {
    let isolated = dir.join(ISOLATED_DIR);
    for backup in retention::list(&isolated, cluster).unwrap_or_default() {
        fs::rename(&backup.path, dir.join(backup.path.file_name().unwrap_or_default()))?;
        // This succeeds only once no cluster has a backup there.
        drop(fs::remove_dir(&isolated));
    }
    Ok(())
}
