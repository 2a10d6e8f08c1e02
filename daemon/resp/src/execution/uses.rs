//! Tells leaders which keys were used, where the read that fetched them only looked.
//!
//! A leader counts a read of a value as a use of its key, unless the read only looks. An optimistic transaction
//! only looks if it serves a script, or any command that does not count as a use. The gateway then reports the used keys
//! in a second read, for which no reply waits.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use haystack_client_core::data::Request;
use haystack_wire::message::data::Wanted;
use haystack_wire::message::fetch::Fetch;

use super::backend::Backend;

/// The most keys in one report, and the most bytes of them.
const REPORT_KEYS_MAX: usize = 1024;
const REPORT_BYTES_MAX: usize = 1 << 20;
/// How long a report is retried. Losing one only makes its keys seem older.
const REPORT_TIME: Duration = Duration::from_millis(250);

/// Peeks at those of the keys that a cache rule covers. No command waits for the answer.
pub(super) fn report_uses<'a>(backend: &mut Backend, keys: impl IntoIterator<Item = &'a Bytes>) {
    let rules = backend.cache_rules.read().clone();
    let mut partitions = BTreeMap::<_, Vec<_>>::new();
    let mut longest = 1;
    for key in keys.into_iter().filter(|key| rules.position(key).is_some()) {
        partitions.entry(backend.partition(key)).or_default().push(key);
        longest = key.len().max(longest);
    }
    let count = (REPORT_BYTES_MAX / longest).clamp(1, REPORT_KEYS_MAX);
    for keys in partitions.values().flat_map(|keys| keys.chunks(count)) {
        let keys = keys.iter().map(|key| Wanted { key: Bytes::clone(key), needs_value: false }).collect();
        backend.notify(Request::from(Fetch::peek(keys)), REPORT_TIME);
    }
}
