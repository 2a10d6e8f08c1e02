//! Finds the unacknowledged deliveries of gateways that have died (daemon/commands/src/unacked.rs).
//!
//! A gateway's delivery lease is the version of the key that holds its deliveries. It has expired once several
//! consecutive sweeps have found the same version. A sweep that cannot reach a partition restarts the count, since the
//! owner could not have renewed its lease either.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::time::Duration;

use bytes::Bytes;
use haystack_client_core::data::cursor::{After, Cursor};
use haystack_client_core::data::{Request, Tag};
use haystack_commands::locked::Locked;
use haystack_wire::Instant;
use haystack_wire::database::UNACKED_PREFIX;
use haystack_wire::message::data::Listed;

use super::returns::Returns;
use crate::execution::backend::{Backend, Owner, Reader};
use crate::execution::task::{Call, Io, Outcome, Task};

/// The pause between two sweeps, and the timeout of their requests.
const SWEEP_PERIOD: Duration = Duration::from_secs(2);
/// The number of sweeps that must find the same version. They span at least 10 s.
const EXPIRY_SWEEPS: u32 = 6;
const PAGE_BYTES: u32 = 64 << 10;

/// For the hash of each key and version that a sweep has found, how many consecutive sweeps have found them.
type Counts = BTreeMap<u64, u32>;

#[derive(Debug)]
pub(crate) struct Orphans {
    task: Task<()>,
    expired: Locked<Vec<Bytes>>,
    /// When to resume the task without an answer.
    pub(crate) due: Option<Instant>,
}

async fn sweep_forever(io: Io, expired: Locked<Vec<Bytes>>) {
    let mut counts = Counts::new();
    loop {
        counts = sweep(&io, &counts, &expired).await;
        io.sleep(SWEEP_PERIOD).await;
    }
}

/// Lists the delivery keys of all partitions at once.
async fn sweep(io: &Io, previous: &Counts, expired: &Locked<Vec<Bytes>>) -> Counts {
    let mut counts = Counts::new();
    let Ok(mut map) = io.map().await else { return counts };
    let mut cursor = Cursor::<After>::of(&map);
    while !cursor.is_empty() {
        while let Some(range) = cursor.take_due(&map) {
            let query = range.query(UNACKED_PREFIX.into(), PAGE_BYTES, false);
            io.send(range.tag() as usize, Call::Request(Request::Query(query)));
        }
        let (tag, outcome) = io.receive().await;
        let tag = tag as Tag;
        let page = cursor.get_mut(tag).and_then(|range| range.read(outcome).ok()).unwrap_or_default();
        for Listed { key, item } in page.entries.into_iter().map(|entry| entry.listed) {
            let mut hasher = DefaultHasher::new();
            (&key, item.version.index.0).hash(&mut hasher);
            let sweeps = previous.get(&hasher.finish()).map_or(1, |sweeps| sweeps + 1);
            counts.insert(hasher.finish(), sweeps);
            expired.write().extend((sweeps >= EXPIRY_SWEEPS).then_some(key));
        }
        if page.more {
            cursor.resume(tag)
        } else {
            cursor.remove(tag)
        }
        map = io.read().map.clone().unwrap_or(map);
    }
    counts
}

impl Orphans {
    pub(crate) fn new() -> Self {
        let expired = Locked::default();
        Self { task: Task::new(|io| sweep_forever(io, expired.clone())), expired, due: Some(Instant::ZERO) }
    }

    pub(crate) fn resume(
        &mut self,
        backend: &mut Backend,
        returns: &mut Returns,
        answer: Option<(usize, Outcome)>,
    ) {
        let calls = (|tag| Owner::Part(Reader::Orphans, tag), (backend.now + SWEEP_PERIOD).into());
        self.task.resume(backend, calls, answer);
        self.due = self.task.io.read().wakes_at;
        self.expired.write().drain(..).for_each(|key| returns.recover(backend.now, &key));
    }
}

#[cfg(test)]
mod tests {
    use haystack_client_core::data::Answer;
    use haystack_wire::message::data::{Item, Response, UNCOMMITTED};
    use haystack_wire::unacked::unacked_key;

    use super::*;
    use crate::execution::scan::tests::{drive, split_map};

    #[test]
    fn unacked_deliveries_behind_a_page_of_expired_keys_are_recovered() {
        let item = Item { value: Bytes::new(), version: UNCOMMITTED, ttl_ms: None, date: None };
        let entries = vec![Listed { key: unacked_key(2, b"queue"), item }];
        let expired = Locked::default();
        let mut counts = Counts::new();
        for _ in 0..EXPIRY_SWEEPS {
            assert_eq!(*expired.read(), Vec::<Bytes>::new());
            let page = Response::Page { at: UNCOMMITTED.index, entries: entries.clone(), more: false };
            let mut responses = [Response::Skipped(unacked_key(1, b"queue")), page].into_iter();
            let expired = expired.clone();
            let task = Task::new(async move |io| sweep(&io, &counts, &expired).await);
            counts = drive(task, |_| split_map(1), |_| Ok(Answer::Response(responses.next().unwrap())));
        }
        assert_eq!(*expired.read(), [unacked_key(2, b"queue")]);
    }
}
