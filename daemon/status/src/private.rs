//! Keeps the users' text out of the status page and of bug reports, whose readers have no key.

use haystack_wire::message::details::Details;
use haystack_wire::message::ledger::{FailedRun, HostReport, Ledger};

use crate::view::View;

/// Stands for text that may be private.
pub const OMITTED: &str = "(omitted)";

impl View {
    /// This view without any text that may quote keys or secrets.
    #[must_use]
    pub fn without_private(mut self) -> Self {
        self.details.values_mut().for_each(omit_private);
        self
    }
}

/// Removes the prefixes of keys, and the errors of backups, which may quote `backup.conf` or the program that copies them.
///
/// The patterns name every field that is kept, so a new field does not compile until it is listed here.
fn omit_private(details: &mut Details) {
    let Details {
        nodes: _,
        sentinel_primary: _,
        other_keys: _,
        settings: _,
        backups: _,
        ledger,
        caches,
        preferred_zones: _,
        awaits_site: _,
        cross_partition: _,
    } = details;
    let Ledger { hosts, records: _, failure, has_had_copy: _ } = ledger;
    let problems = hosts.iter_mut().map(|HostReport { host: _, schedule: _, has_copy: _, problem }| problem);
    let messages = failure.iter_mut().map(|FailedRun { at_ms: _, host: _, message }| message);
    problems.chain(messages).filter(|text| !text.is_empty()).for_each(|text| OMITTED.clone_into(text));
    let prefixes =
        caches.iter_mut().flat_map(|usage| &mut usage.rules).map(|usage| &mut usage.rule.scope.prefix);
    prefixes.filter(|prefix| !prefix.is_empty()).for_each(|prefix| *prefix = OMITTED.into());
    details.omit_key_names();
}
