//! Isolates the scheduled backups of a restored cluster (wire/src/message/shared/isolation.rs).

use haystack_client::ClusterId;
use haystack_status::{END_ISOLATION, awaits_restore};
use haystack_wire::level::Feature;
use haystack_wire::message::shared::{BACKUP_ISOLATION, InheritedCopy};

use super::saved::Saved;
use crate::commands::shared::{CATCHES_UP, Editor};
use crate::commands::status::{self, Levels};
use crate::context::Context;
use crate::failure::Failure;

/// Records that the cluster has the data of `original`, and returns any warning for the operator. This must precede the end
/// of the restore, since a timer may take a backup right then.
pub(super) fn isolate(
    saved: Option<&Saved>,
    original: ClusterId,
    context: &Context,
) -> Result<Option<String>, Failure> {
    let view = status::ask(context)?;
    // A backup file brings no settings, but a cluster that was set up for a restore probably has the original's.
    let copy = saved.map(Saved::copy).or_else(|| awaits_restore(&view.base).then_some(InheritedCopy::ANY));
    let Some(copy) = copy.filter(|_| view.base.cluster != Some(original)) else { return Ok(None) };
    let may_copy = copy != InheritedCopy::NONE;
    if !Levels::current(&view.base).has(Feature::ExtendedConfig) {
        return Ok(may_copy.then(|| {
            "warning: if this is a rehearsal, remove `copy` from each host's backup.conf now. Otherwise old data becomes \
             the newest backup in the original cluster's storage"
                .to_owned()
        }));
    }
    let mut editor = Editor::open(context)?;
    editor.change(|reading| Ok(reading.shared.inherit(copy)))?;
    editor.confirm(CATCHES_UP);
    let effect = if may_copy {
        "warning: in case this is a rehearsal, scheduled backups do NOT run the original cluster's `copy`"
    } else {
        "in case this is a rehearsal, scheduled backups are kept apart from those of the original cluster"
    };
    let is_undecided = editor.read()?.shared.setting(BACKUP_ISOLATION).is_none();
    Ok(is_undecided.then(|| format!("{effect}. {END_ISOLATION}")))
}
