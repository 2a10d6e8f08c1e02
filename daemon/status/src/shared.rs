//! The shared configuration in `status` (docs/reference/settings.md#precedence).

use haystack_wire::message::shared::Summary;
use schemars::JsonSchema;
use serde::Serialize;

use crate::text::count;
use crate::units::about;
use crate::view::View;

/// What the cluster sets in place of the hosts' files, if anything.
pub(crate) fn line(view: &View) -> Option<String> {
    let summary = Summary::from_status(&view.base)?;
    let parts = [
        (summary.users > 0).then(|| count(summary.users, "user")),
        summary.has_keys.then(|| "the cluster key".to_owned()),
        summary.memory_limit.map(|bytes| format!("memory_limit = {}", about(bytes))),
    ];
    let parts: Vec<String> = parts.into_iter().flatten().collect();
    (!parts.is_empty()).then(|| format!("set for all nodes, in place of their files: {}", parts.join(", ")))
}

/// The changes that were begun and not completed. Each leaves an old secret valid.
pub(crate) fn warnings(view: &View) -> impl Iterator<Item = String> {
    let Summary { changing_users, rotation_steps, .. } = Summary::from_status(&view.base).unwrap_or_default();
    let passwords = (changing_users > 0).then(|| {
        format!(
            "the old password of {} still works. Once the applications have the new one, run `haystackctl user revoke \
             NAME`; `haystackctl user list` has the names",
            count(changing_users, "user")
        )
    });
    let keys = (rotation_steps > 0).then(|| {
        format!(
            "a key rotation has taken {rotation_steps} of 3 steps, and the old key still works. Complete it with \
             `haystackctl key rotate`"
        )
    });
    passwords.into_iter().chain(keys)
}

#[derive(Serialize, JsonSchema)]
pub(crate) struct SharedJson {
    /// The number of users that the cluster sets or removes.
    users: u64,
    /// The number of those that have two passwords.
    users_with_two_passwords: u64,
    /// Whether the cluster sets the cluster keys, as after `key rotate`.
    has_keys: bool,
    /// The steps that an unfinished key rotation has taken, of three.
    rotation_steps: u64,
    /// The cluster-wide memory limit in bytes.
    memory_limit: Option<u64>,
}

pub(crate) fn json(view: &View) -> Option<SharedJson> {
    Summary::from_status(&view.base).map(|summary| SharedJson {
        users: summary.users,
        users_with_two_passwords: summary.changing_users,
        has_keys: summary.has_keys,
        rotation_steps: summary.rotation_steps,
        memory_limit: summary.memory_limit,
    })
}
