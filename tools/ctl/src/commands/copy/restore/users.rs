//! Restores the users and the memory limit that a scheduled backup holds beside its data.

use haystack_wire::message::shared::{Change, Reading, SharedConfig, UserEntry};

use crate::commands::shared::Editor;
use crate::context::{Context, say};
use crate::failure::Failure;

/// Applies what the new cluster's files do not have already. A user that was changed there is newer, and stays.
pub(super) fn restore(saved: &SharedConfig, context: &Context) -> Result<(), Failure> {
    let mut editor = Editor::open(context)?;
    let first = editor.read()?;
    for entry in saved.users.iter().filter(|entry| change_for(entry, &first).is_some()) {
        if editor.change(|reading| Ok(change_for(entry, reading)))? {
            say(&format!("user {} is as it was in the backup", entry.user.name));
        }
    }
    if saved.memory_limit.is_some() && first.shared.memory_limit.is_none() {
        editor.change(|_| Ok(Some(Change::MemoryLimit(saved.memory_limit))))?;
    }
    Ok(())
}

fn change_for(saved: &UserEntry, reading: &Reading) -> Option<Change> {
    let name = &saved.user.name;
    let local = reading.local.users.iter().flatten().find(|user| user.name == *name);
    let is_in_effect = local.map_or(saved.user.hashes.is_empty(), |user| *user == saved.user);
    // A file has either the user that the entry had replaced, or the entry's newer password from `init --from`.
    let is_edited = local.is_some_and(|user| {
        saved.replaces != Some(user.fingerprint()) && user.hashes.last() != saved.user.hashes.last()
    });
    let new = UserEntry { user: saved.user.clone(), replaces: local.map(|user| user.fingerprint()) };
    (!is_in_effect && !is_edited && reading.shared.entry(name).is_none()).then(|| Change::User {
        name: name.clone(),
        expected: None,
        new: Some(new),
    })
}
