//! Counts and walks the rows of a database, or of a prefix in one. Other databases and the internal keys lie amid those
//! of database 0, and cost no time here.

use core::ops::Range;

use haystack_wire::database::{LEVEL_4_PREFIXES, SCRIPT_PREFIX, reserved_prefix};
use haystack_wire::message::caches::Scope;

use crate::records::Records;
use crate::tree::{Record, View};

/// The lowest key after all that begin with `prefix`, if there is one.
fn end_of(prefix: &[u8]) -> Option<Vec<u8>> {
    let last = prefix.iter().rposition(|byte| *byte < u8::MAX)?;
    Some([&prefix[..last], &[prefix[last] + 1]].concat())
}

/// The ranks of the records whose keys begin with `prefix`.
pub(super) fn ranks(tree: View<'_>, prefix: &[u8]) -> Range<u64> {
    tree.rank(prefix)..end_of(prefix).map_or(tree.len(), |end| tree.rank(&end))
}

/// The number of records whose keys begin with `prefix`, in logarithmic time.
pub(super) fn count_prefix(records: Records<'_>, prefix: &[u8]) -> u64 {
    records.views().map(|tree| ranks(tree, prefix)).map(|ranks| ranks.end - ranks.start).sum()
}

/// The number of a scope's records, in logarithmic time.
pub(super) fn count(records: Records<'_>, scope: &Scope) -> u64 {
    let with_prefix = |name: &[u8]| count_prefix(records, &[scope.database.prefix(), name].concat());
    let all = with_prefix(&scope.prefix);
    if all == 0 || reserved_prefix(&scope.prefix).is_some() {
        return 0;
    }
    let reserved = LEVEL_4_PREFIXES.iter().copied().chain([SCRIPT_PREFIX]).map(str::as_bytes);
    all - reserved.filter(|name| name.starts_with(&scope.prefix)).map(with_prefix).sum::<u64>()
}

/// A scope's records from the stored key `from` on, in key order.
pub(super) fn walk<'a>(
    records: Records<'a>,
    scope: &Scope,
    from: &[u8],
) -> impl Iterator<Item = Record<'a>> + use<'a> {
    let prefix = scope.stored_prefix();
    let name_start = scope.database.prefix().len();
    let mut walk = records.iter_from(from.max(&prefix));
    core::iter::from_fn(move || {
        loop {
            let record = walk.next().filter(|record| record.key.starts_with(&prefix))?;
            let Some(reserved) = reserved_prefix(&record.key[name_start..]) else {
                return Some(record);
            };
            walk = records.iter_from(&end_of(&record.key[..name_start + reserved.len()])?);
        }
    })
}
