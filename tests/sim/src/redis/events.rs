//! Checks that a native watcher sees each acknowledged Redis write as a separate event.
//!
//! Comparing the events with the reference log cannot show this, because merged writes are one change in the log too.

use std::collections::BTreeMap;

use haystack_wire::message::data::{Event, EventKind, Pattern};

use super::Ledger;
use crate::check::{Check, ensure};
use crate::operations::io::Io;
use crate::operations::watches::{self, Habits, Watch};
use crate::scenario::{MILLIS, SECONDS};

/// The prefix of the watched keys.
pub(crate) const WATCHED: &str = "w/";

/// Watches the keys under [`WATCHED`]. It starts after a delay, so that its subscription races with merged writes.
pub(crate) async fn watch(mut io: Io, host: usize) -> Check {
    let delay = io.dice.magnitude(100 * MILLIS, 8 * SECONDS);
    io.sleep(delay).await;
    watches::follow(io, host, Pattern::Prefix(WATCHED.into()), Habits { stalls: 2_000, stall_max: SECONDS })
        .await
}

/// The number in an event's value, or the value's length if it is text. Every write of the workloads increases it.
fn size(event: &Event) -> Option<i64> {
    let EventKind::Put(value) = &event.kind else { return None };
    Some(String::from_utf8_lossy(value).parse().unwrap_or(value.len() as i64))
}

/// Checks a watch that has caught up. A write needs an event if it was sent after the watch was established, or if an
/// earlier write to its key has one.
pub(crate) fn check(ledger: &mut Ledger, watch: &Watch) -> Check {
    let is_checked = !watch.is_lost && watch.pattern == Pattern::Prefix(WATCHED.into());
    let Some(established) = watch.established.filter(|_| is_checked) else { return Ok(()) };
    let mut by_key: BTreeMap<&[u8], Vec<&Event>> = BTreeMap::new();
    for event in &watch.events {
        let events = by_key.entry(&event.key).or_default();
        let last = events.last();
        let ascends =
            last.is_none_or(|last| size(last) < size(event) && last.version.index < event.version.index);
        ensure!(ascends, Watch, "the watcher saw {event:?} after {last:?}");
        events.push(event);
        ledger.count("watch_events");
    }
    for write in ledger.acknowledged.iter().filter(|write| write.key.starts_with(WATCHED)) {
        let events = by_key.get(write.key.as_bytes()).map_or(&[][..], Vec::as_slice);
        let found = events.binary_search_by_key(&Some(write.size), |event| size(event));
        let precedes_watch = found == Err(0) && write.sent <= established;
        ensure!(found.is_ok() || precedes_watch, Watch, "the watcher saw no event for {write:?}");
    }
    Ok(())
}
