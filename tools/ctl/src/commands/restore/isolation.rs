//! Isolates the scheduled backups of a restored cluster (wire/src/message/shared/isolation.rs).

use haystack_client::ClusterId;
use haystack_status::END_ISOLATION;
use haystack_wire::message::shared::BACKUP_ISOLATION;

use crate::commands::shared::{CATCHES_UP, Editor};
use crate::context::Context;
use crate::failure::Failure;

/// Records that the cluster has the data of `original`, and returns any note for the operator. This must precede the end
/// of the restore, since a timer may take a backup right then.
pub(super) fn isolate(original: ClusterId, context: &Context) -> Result<Option<String>, Failure> {
    let (mut editor, view) = Editor::open_with_view(context)?;
    if view.base.cluster == Some(original) {
        return Ok(None);
    }
    editor.change(|reading| Ok(reading.shared.inherit()))?;
    editor.confirm(CATCHES_UP);
    let is_undecided = editor.read()?.shared.setting(BACKUP_ISOLATION).is_none();
    let effect = "in case this is a rehearsal, scheduled backups are isolated, and do NOT run `copy`";
    Ok(is_undecided.then(|| format!("{effect}. {END_ISOLATION}")))
}
