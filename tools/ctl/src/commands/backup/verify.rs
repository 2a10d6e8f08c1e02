//! Checks that the directory of a scheduled backup can set up hosts and restore.

use std::path::Path;

use haystack_copy::backup::{Source, Summary};

use crate::backup_folder;
use crate::commands::init::check_backup;
use crate::context::say;
use crate::failure::Failure;

/// Reads all that `init --from` and `restore` would read.
pub(super) fn verify_folder(folder: &Path) -> Result<Summary, Failure> {
    let summary = Source::open(folder)?.verify(|_| {})?;
    let incomplete = |problem: &str| {
        let remedy = "Copy the whole directory again, or use another backup";
        Failure::usage(format!(
            "{} has intact data, but is NOT complete: {problem}. {remedy}",
            folder.display()
        ))
    };
    let changed = backup_folder::changed_files(folder);
    if let Some(names) = changed.as_ref().filter(|names| !names.is_empty()) {
        return Err(incomplete(&format!("missing or changed since it was taken: {}", names.join(", "))));
    }
    let shared = backup_folder::shared(folder)?;
    backup_folder::settings(folder, &shared)?;
    match check_backup(folder, &shared) {
        Ok(()) if changed.is_some() => {}
        Ok(()) => say("this backup has no checksums of its config, so a change there can go unnoticed"),
        // The copy is faithful, so these are the files with which the cluster ran, and they can be installed by hand.
        Err(failure) if changed.is_some() => {
            say(&format!(
                "warning: `haystackctl init --from` cannot use this backup as it is: {}",
                failure.message
            ));
        }
        Err(failure) => return Err(incomplete(&failure.message)),
    }
    Ok(summary)
}
