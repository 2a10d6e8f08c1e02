//! The watch workload. Watchers stall, crash and resume from tokens, and each must still see every change exactly once,
//! in order for each key.

use std::collections::BTreeMap;

use bytes::Bytes;
use haystack_client::core::data::{TaskError, Watcher};
use haystack_wire::message::data::{Event, EventKind, Pattern};

use super::Workload::Mixed;
use super::calls::{self, op};
use super::io::{Driver, Io};
use crate::check::excuses::HISTORY_AGE;
use crate::check::model::Changed;
use crate::check::references::ReferenceLogs;
use crate::check::{Check, Property, Violation, ensure};
use crate::scenario::{MILLIS, SECONDS};

/// The key whose large values overflow the history.
pub(crate) const BULK_KEY: &str = "z";
const BULK_BYTES: usize = 96 << 10;

/// The recorded state of a watch, which survives client crashes.
#[derive(Debug)]
pub(crate) struct Watch {
    /// Identifies the watcher across restarts. No two watchers use the same host.
    host: usize,
    pub(crate) pattern: Pattern,
    start: u64,
    /// The time after which the watch must report every change.
    pub(crate) established: Option<u64>,
    pub(crate) events: Vec<Event>,
    /// The saved resume token, and how many events it covers.
    token: Option<(String, usize)>,
    /// Whether the watch has ended with `HistoryLost`.
    pub(crate) is_lost: bool,
}

/// How often and for how long a watcher stalls.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Habits {
    /// The probability per step that the watcher stalls, after which it may restart from its saved token.
    pub(crate) stalls: u32,
    pub(crate) stall_max: u64,
}

/// Watches a random pattern.
pub(crate) async fn work(mut io: Io, host: usize) -> Check {
    let patterns = [("", false), ("m/", false), ("m/", false), ("b/", false), ("e/", false), ("m/n0", true)];
    let (name, is_key) =
        if io.mix.has_bulk { (BULK_KEY, io.dice.coin()) } else { patterns[io.dice.index(6)] };
    let pattern = if is_key { Pattern::Key(name.into()) } else { Pattern::Prefix(name.into()) };
    let stall_max = if io.mix.has_bulk { 20 * SECONDS } else { 4 * SECONDS };
    let habits = Habits { stalls: io.dice.magnitude(5_000, 100_000) as u32, stall_max };
    follow(io, host, pattern, habits).await
}

/// Resumes the host's watch or starts a new one. Starts over after `HistoryLost`.
pub(crate) async fn follow(mut io: Io, host: usize, pattern: Pattern, habits: Habits) -> Check {
    loop {
        let (number, watcher) = open(&io, host, &pattern)?;
        let mut driver = Driver::new(watcher);
        loop {
            let event = driver.machine.poll_event();
            let is_drained = event == Ok(None);
            let saves = io.dice.chance(200_000);
            {
                let watch = &mut io.observed().watches[number];
                if driver.machine.is_established() {
                    watch.established.get_or_insert(io.now());
                }
                match event {
                    Ok(event) => watch.events.extend(event),
                    Err(TaskError::HistoryLost)
                        if io.mix.has_bulk
                            || io.mix.is_short_of_memory
                            || io.now() - watch.start > HISTORY_AGE =>
                    {
                        watch.is_lost = true;
                        break;
                    }
                    Err(error) => ensure!(false, Watch, "the watch of {:?} failed: {error}", watch.pattern),
                }
                if saves || watch.token.is_none() {
                    watch.token =
                        driver.machine.resume_token().map(|token| (token.to_string(), watch.events.len()));
                }
            }
            if io.is_active() && io.dice.chance(habits.stalls) {
                let nanos = io.dice.magnitude(10 * MILLIS, habits.stall_max);
                io.sleep(nanos).await;
                if io.dice.coin() {
                    break;
                }
            }
            if is_drained {
                driver.step(&mut io, u64::MAX).await;
            }
        }
    }
}

fn open(io: &Io, host: usize, pattern: &Pattern) -> Result<(usize, Watcher), Violation> {
    let mut observed = io.observed();
    let own = observed.watches.iter().position(|watch| watch.host == host && !watch.is_lost);
    let number = own.unwrap_or_else(|| {
        let pattern = pattern.clone();
        let start = io.now();
        let events = Vec::new();
        observed.watches.push(Watch {
            host,
            pattern,
            start,
            established: None,
            events,
            token: None,
            is_lost: false,
        });
        observed.watches.len() - 1
    });
    let watch = &mut observed.watches[number];
    let Some((text, covered)) = watch.token.clone() else {
        return Ok((number, Watcher::new(watch.pattern.clone())));
    };
    watch.events.truncate(covered);
    let resumed = text.parse().ok().and_then(|token| Watcher::resume(watch.pattern.clone(), &token).ok());
    observed.count("watches_resumed", 1);
    let watcher = resumed.ok_or_else(|| Violation::new(Property::Watch, format!("{text} is refused")))?;
    Ok((number, watcher))
}

/// Overwrites one key with a large value.
pub(crate) async fn write_bulk(io: &mut Io) -> Check {
    let value = crate::value::encode(io.unique(), BULK_BYTES);
    io.run(Mixed, calls::all([op(&BULK_KEY.into(), calls::put(value))])).await.map(drop)
}

pub(crate) async fn flood(mut io: Io) -> Check {
    while io.is_active() {
        write_bulk(&mut io).await?;
        io.sleep(80 * MILLIS).await;
    }
    Ok(())
}

/// Whether `event` matches `changes[0]`. A watch reports an expiry only when the key is freed, so an expiry event's
/// version may lie anywhere between the expiry in the reference log and the key's next change.
fn reports(event: &Event, changes: &[Changed]) -> bool {
    match changes {
        [] => false,
        [change, later @ ..] if change.kind == EventKind::Expired => {
            let next = later.first().map_or(u64::MAX, |next| next.version.index.0);
            // As in Redis, a flush deletes the expired keys that are still stored.
            let is_flushed = event.kind == EventKind::Deleted
                && change.flushed_at.is_some_and(|at| at <= event.version.index.0);
            (event.kind == change.kind || is_flushed)
                && (change.version.index.0..=next).contains(&event.version.index.0)
        }
        [change, ..] => event.kind == change.kind && event.version == change.version,
    }
}

/// Whether `event` reports that the key which a flush deleted in `changes[0]` was freed. Only a watch that began after the
/// flush learns of the deletion so late.
fn reports_freeing(event: &Event, changes: &[Changed]) -> bool {
    let [change, later @ ..] = changes else { return false };
    let next = later.first().map_or(u64::MAX, |next| next.version.index.0);
    event.kind == EventKind::Deleted
        && change.flushed_at.is_some_and(|at| (at..=next).contains(&event.version.index.0))
}

/// Checks that each watch reported every key's changes in order and without gaps since it was established. With
/// `is_settled`, it must also have reported the latest change.
pub(crate) fn check(watches: &[Watch], references: &ReferenceLogs, is_settled: bool) -> Check {
    let histories = references.histories();
    for watch in watches {
        let what = format!("the watch of {:?} on host {}", watch.pattern, watch.host);
        let Some(established) = watch.established else {
            // A watch can fail with `HistoryLost` before it is established. The watch that replaces it is checked
            // instead.
            ensure!(!is_settled || watch.is_lost, Live, "{what} is never established");
            continue;
        };
        let matching = histories.keys().filter(|key| watch.pattern.matches(key));
        let mut seen: BTreeMap<&Bytes, Vec<&Event>> = matching.map(|key| (*key, Vec::new())).collect();
        for event in &watch.events {
            ensure!(seen.contains_key(&event.key), Watch, "{what} reports {:?}", event.key);
            seen.entry(&event.key).or_default().push(event);
        }
        for (key, events) in seen {
            let (_, past) = histories[key];
            let required = past.partition_point(|change| change.time <= established);
            let may_begin = |at: &usize| {
                let change = &past[*at];
                // A flushed key is freed by its next change at the latest.
                let is_unfreed = change.flushed_at.is_some()
                    && past.get(at + 1).is_none_or(|next| next.time >= watch.start);
                change.time >= watch.start || change.kind == EventKind::Expired || is_unfreed
            };
            let matches = |event: &Event, at: usize| {
                reports(event, &past[at..]) || at < required && reports_freeing(event, &past[at..])
            };
            let first = events
                .first()
                .and_then(|event| (0..required).filter(may_begin).find(|at| matches(event, *at)));
            let first = first.unwrap_or(required);
            for (at, event) in (first..).zip(&events) {
                ensure!(
                    matches(event, at),
                    Watch,
                    "{what} reports {key:?} as {:?} at {}, but its next change is {:?}",
                    event.kind,
                    event.version,
                    past.get(at).map(|change| (&change.kind, change.version))
                );
            }
            let missed = past.get(first + events.len()).filter(|_| is_settled && !watch.is_lost);
            ensure!(
                missed.is_none(),
                Watch,
                "{what} misses {key:?} at {:?}",
                missed.map(|change| change.version)
            );
        }
    }
    Ok(())
}
