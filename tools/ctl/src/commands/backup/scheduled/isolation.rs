//! Keeps the run of a restored or forked cluster out of the original's storage (wire/src/message/shared/isolation.rs).

use std::path::Path;
use std::{fs, io};

use haystack_client::ClusterId;
use haystack_status::{END_ISOLATION, ISOLATED_DIR};
use haystack_wire::message::shared::{BACKUP_ISOLATION, SharedConfig, is_isolated};

use super::retention;
use crate::backup_settings::Settings;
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
    // The hosts may have been set up from a backup that the cluster has not restored.
    let inherits = settings.is_inherited && shared.setting(BACKUP_ISOLATION).is_none();
    if inherits {
        editor.change(|reading| Ok(reading.shared.inherit()))?;
    }
    let dir = settings.dir.display().to_string();
    if inherits || is_isolated(&shared.extension.settings) {
        let skipped = if settings.copy.is_empty() { "" } else { ", and `copy` does NOT run" };
        say(&format!(
            "warning: in case this cluster is a rehearsal, its backups go to {dir}/{ISOLATED_DIR}{skipped}. {END_ISOLATION}"
        ));
        settings.copy.clear();
        // The directory may be a volume that the original has mounted too, even if it has stored nothing there yet.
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
