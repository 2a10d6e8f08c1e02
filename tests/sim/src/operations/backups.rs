//! A workload that takes point-in-time backups while the other workloads run, and its checker.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use haystack_client::Error;
use haystack_client::core::data::{Answer, Backup, BackupError, BackupOutput, Request, Tag};
use haystack_kit::Ppm;
use haystack_wire::Instant;
use haystack_wire::layout::part::Part;
use haystack_wire::message::backup::BackupRequest;
use haystack_wire::message::data::{Action, Change, Expiry, Item, Listed, Transaction, UNCOMMITTED};
use haystack_wire::message::directory::PartitionMap;
use haystack_wire::message::rows::{Base, Edit};

use super::bank;
use super::calls::{all, op};
use super::counters::number_in;
use super::io::{Driver, Io, Machine};
use crate::check::model::Commit;
use crate::check::model::collections::{Collection, take_edited};
use crate::check::{Check, Violation, ensure};
use crate::scenario::{MILLIS, SECONDS};

/// The time to live of restored keys that have one. None expires before it is compared.
const RESTORED_TTL_MS: u64 = 3_600_000;

/// The share of backups whose client is far away, in parts per million.
const DISTANT: Ppm = 250_000;

/// A collection in which every field that expires has the time to live of restored keys.
fn as_restored(collection: &Part) -> Part {
    let mut restored = collection.clone();
    restored.deadlines.values_mut().for_each(|it| *it = Expiry::of(Some(RESTORED_TTL_MS), it.date()));
    restored
}

/// A complete backup.
#[derive(Debug, Default)]
pub(crate) struct File {
    start: u64,
    /// When the client began to read pages. The backup must show the state at some instant between `start` and this
    /// time.
    fixed: u64,
    /// The number of attempts that reached the page-reading phase.
    pub(crate) attempts: u32,
    items: BTreeMap<Bytes, Item>,
    /// The parts of each collection, joined into one.
    collections: BTreeMap<Bytes, Part>,
}

impl File {
    /// The number of keys.
    pub(crate) fn len(&self) -> usize {
        self.items.len()
    }

    /// For each key, the transactions that restore it. Each may be repeated.
    pub(crate) fn writes(&self) -> Vec<Vec<Transaction>> {
        let of_key = |(key, item): (&Bytes, &Item)| {
            let expiry = item.ttl_ms.map_or(Expiry::Never, |_| Expiry::After(RESTORED_TTL_MS));
            let Some(collection) = self.collections.get(key) else {
                return vec![all([op(key, Action::Put { value: item.value.clone(), expiry })])];
            };
            let of_part = |part: Part| {
                let rows = part.stored_rows().collect();
                let edit = Edit { kind: part.kind, base: Base::Own, metadata: part.metadata, expiry, rows };
                all([op(key, Action::Edit(Box::new(edit)))])
            };
            as_restored(collection).split().into_iter().map(of_part).collect()
        };
        self.items.iter().map(of_key).collect()
    }

    /// Checks that a backup of the restored cluster has the same contents, and that no version or fencing token can repeat.
    pub(crate) fn check_restored(&self, restored: &Self) -> Check {
        let versions = self.items.values().map(|item| item.version).filter(|version| *version != UNCOMMITTED);
        let newest = versions.map(|version| version.index).max();
        for key in self.items.keys().chain(restored.items.keys()) {
            let [old, new] = [self, restored].map(|file| {
                file.items.get(key).map(|item| {
                    (&item.value, item.ttl_ms.is_some(), file.collections.get(key).map(as_restored))
                })
            });
            ensure!(old == new, Cut, "{key:?} was saved as {old:?}, and restored as {new:?}");
            let version = restored.items[key].version;
            ensure!(
                Some(version.index) > newest,
                Cut,
                "{key:?} was restored at {version}, not above {newest:?}"
            );
        }
        Ok(())
    }

    fn add_item(&mut self, Listed { key, item }: Listed) -> Check {
        ensure!(self.items.insert(key.clone(), item).is_none(), Cut, "a backup has {key:?} twice");
        Ok(())
    }

    fn add_part(&mut self, listed: Listed, part: Part) -> Check {
        let key = &listed.key;
        let is_last = part.is_last;
        let earlier = self.collections.remove(key).map(|earlier| (earlier.rows, earlier.deadlines));
        let (mut rows, mut deadlines) = earlier.unwrap_or_default();
        ensure!(part.offset == rows.len() as u64, Cut, "a backup has the parts of {key:?} out of order");
        rows.extend(part.rows);
        deadlines.extend(part.deadlines);
        self.collections.insert(key.clone(), Part { offset: 0, rows, deadlines, ..part });
        if is_last { self.add_item(listed) } else { Ok(()) }
    }
}

type Filter = Box<dyn Fn(&BackupRequest) -> bool>;

/// Lets a schedule stop a backup at a chosen step.
#[derive(Default)]
pub(crate) struct Gate {
    /// Selects the requests to block. Setting the filter to `None` releases them.
    pub(crate) filter: Option<Filter>,
    /// Whether matching requests are first sent and their replies discarded before they are blocked, to simulate lost
    /// replies.
    pub(crate) loses_answers: bool,
    pub(crate) waiting: Vec<(Tag, Request)>,
    /// Nanoseconds by which each reply is delayed, as if the client were far away.
    pub(crate) lag: u64,
}

struct Gated {
    backup: Backup,
    gate: Rc<RefCell<Gate>>,
    /// Requests whose answers will be lost.
    doomed: BTreeMap<Tag, Request>,
    /// Outcomes that the gate's lag delays, with the times at which they are due.
    delayed: VecDeque<(Instant, Tag, Result<Answer, Error>)>,
    polled: Instant,
}

impl Gated {
    fn poll_output(&mut self, now: Instant) -> Option<BackupOutput> {
        while let Some((_, tag, outcome)) = self.delayed.pop_front_if(|(due, ..)| *due <= now) {
            self.backup.handle_outcome(tag, outcome, now);
        }
        self.backup.poll_output()
    }
}

impl Machine for Gated {
    fn poll_request(&mut self, map: &PartitionMap, now: Instant) -> Option<(Tag, Request)> {
        self.polled = now;
        let Gate { filter, loses_answers, waiting, .. } = &mut *self.gate.borrow_mut();
        let Some(filter) = filter else {
            return waiting.pop().or_else(|| self.backup.poll_request(map, now));
        };
        loop {
            let (tag, request) = self.backup.poll_request(map, now)?;
            let is_stopped = matches!(&request, Request::Backup(request) if filter(request));
            if !is_stopped || *loses_answers {
                self.doomed.extend(is_stopped.then(|| (tag, request.clone())));
                return Some((tag, request));
            }
            waiting.push((tag, request));
        }
    }

    fn handle_outcome(&mut self, tag: Tag, outcome: Result<Answer, Error>, now: Instant) {
        match self.doomed.remove(&tag) {
            Some(request) => self.gate.borrow_mut().waiting.push((tag, request)),
            None => {
                self.delayed.push_back((now + Duration::from_nanos(self.gate.borrow().lag), tag, outcome))
            }
        }
    }

    fn poll_timeout(&self) -> Option<Instant> {
        let is_open = self.gate.borrow().waiting.is_empty();
        let own =
            if is_open { self.backup.poll_timeout() } else { Some(self.polled + Duration::from_millis(2)) };
        own.into_iter().chain(self.delayed.front().map(|(due, ..)| *due)).min()
    }
}

pub(crate) async fn work(mut io: Io) -> Check {
    while io.think().await {
        let page_bytes = io.dice.magnitude(256, 16 << 10);
        let pause = io.dice.magnitude(MILLIS / 10, 50 * MILLIS);
        // A distant client pauses all writes for up to 2 s, and so is a fault.
        let is_distant = io.dice.chance(DISTANT) && !io.observed().is_steady;
        let lag = if is_distant { io.dice.range(150 * MILLIS, 800 * MILLIS) } else { 0 };
        let gate = Rc::new(RefCell::new(Gate { lag, ..Gate::default() }));
        // Faults may make a backup fail, but whatever it completes is checked. A healed cluster must complete one.
        match take(&mut io, page_bytes as u32, pause, gate).await? {
            Ok(()) => {}
            Err(BackupError::Request(..)) => io.count("backups_unavailable"),
            Err(_) => io.count("backups_failed"),
        }
        io.sleep(SECONDS).await;
    }
    Ok(())
}

/// Takes a backup with a pause after each page, and records it.
pub(crate) async fn take(
    io: &mut Io,
    page_bytes: u32,
    pause: u64,
    gate: Rc<RefCell<Gate>>,
) -> Result<Result<(), BackupError>, Violation> {
    let backup = Backup::new(io.unique() << 32, page_bytes);
    let (doomed, delayed) = Default::default();
    let mut driver = Driver::new(Gated { backup, gate, doomed, delayed, polled: io.local() });
    let is_workload = io.is_active();
    let mut file = File { start: io.now(), ..File::default() };
    let result = loop {
        // With tiny pages, a distant client would outlast the run.
        if is_workload && !io.is_active() {
            driver.machine.gate.borrow_mut().lag = 0;
        }
        match driver.machine.poll_output(io.local()) {
            None => driver.step(io, u64::MAX).await,
            Some(BackupOutput::Begin) => {
                file = File {
                    start: file.start,
                    fixed: io.now(),
                    attempts: file.attempts + 1,
                    ..File::default()
                };
            }
            Some(BackupOutput::Entries(entries)) => {
                for listed in entries {
                    io.observed()
                        .count("backup_updates_resolved", (listed.item.version == UNCOMMITTED).into());
                    file.add_item(listed)?;
                }
                io.sleep(if io.is_active() { pause } else { 0 }).await;
            }
            Some(BackupOutput::Parts(parts)) => {
                for (listed, part) in parts {
                    io.observed().count("backup_later_parts", (part.offset > 0).into());
                    file.add_part(listed, part)?;
                }
                io.sleep(if io.is_active() { pause / 4 } else { 0 }).await;
            }
            Some(BackupOutput::Complete(_)) => {
                io.count("backups");
                io.observed().count("backups_restarted", (file.attempts > 1).into());
                io.observed().backups.push(file);
                break Ok(());
            }
            Some(BackupOutput::Failed(error)) => {
                let is_wrong =
                    matches!(error, BackupError::Forbidden | BackupError::Request(_, Error::Protocol(_)));
                ensure!(!is_wrong, Integrity, "a backup ended in {error:?}");
                break Err(error);
            }
        }
    };
    while !driver.machine.backup.is_idle() {
        driver.step(io, u64::MAX).await;
        let output = driver.machine.poll_output(io.local());
        ensure!(output.is_none(), Integrity, "a backup that has ended yields {output:?}");
    }
    Ok(result)
}

/// Checks that each backup matches the reference logs at some instant while it ran, and that its balances sum to 0.
pub(super) fn check(files: &[File], commits: &[Commit]) -> Check {
    for file @ File { start, fixed, items, .. } in files {
        let keys = fewest_differences(file, commits);
        ensure!(
            keys.is_empty(),
            Cut,
            "a backup equals the logs at no instant from {start} to {fixed} ns; at best it differs in {keys:?}"
        );
        let balances: Vec<i64> =
            (0..bank::ACCOUNTS).map(|number| number_in(items.get(&bank::account(number)))).collect();
        ensure!(
            balances.iter().sum::<i64>() == 0,
            Bank,
            "a backup from {start} ns has balances that do not add up to 0: {balances:?}"
        );
    }
    Ok(())
}

/// The keys in which a backup differs from the closest state in the history.
fn fewest_differences<'a>(file: &'a File, commits: &'a [Commit]) -> BTreeSet<&'a Bytes> {
    // Each item carries the TTL of its last write, an upper bound on the remaining TTL in the backup.
    let mut state: BTreeMap<&Bytes, Option<Item>> = BTreeMap::new();
    let mut different: BTreeSet<&Bytes> = file.items.keys().collect();
    let mut candidates = Vec::new();
    let mut collections = BTreeMap::new();
    for Commit { time, changes } in commits.iter().take_while(|commit| commit.time <= file.fixed) {
        if *time >= file.start
            && candidates.last().is_none_or(|best: &BTreeSet<_>| different.len() < best.len())
        {
            candidates.push(different.clone());
        }
        update_collections(&mut collections, changes);
        for (key, change) in changes {
            let has_same_rows = match (file.collections.get(key), collections.get(key)) {
                (Some(saved), Some(collection)) => collection.is_saved_as(saved),
                (saved, collection) => saved.is_none() && collection.is_none(),
            };
            let item = state.entry(key).or_default();
            *item = change.applied_to(item.take());
            // A time to live may start up to a second after its entry.
            if let Some(Item { ttl_ms: Some(ms), .. }) = item
                && change.expiry().is_some_and(|expiry| expiry.start().is_some())
            {
                *ms += 1_000;
            }
            let is_same = match (file.items.get(key), item) {
                (Some(saved), Some(item)) => {
                    saved.value == item.value
                        && saved.ttl_ms.is_some() == item.ttl_ms.is_some()
                        && saved.ttl_ms <= item.ttl_ms.map(|ms| ms.max(1))
                }
                (saved, item) => saved.is_none() && item.is_none(),
            };
            _ = if is_same && has_same_rows { different.remove(key) } else { different.insert(key) };
        }
    }
    candidates.pop().filter(|best| best.len() < different.len()).unwrap_or(different)
}

/// Applies the changes of one log entry to the collections.
fn update_collections(collections: &mut BTreeMap<Bytes, Collection>, changes: &[(Bytes, Change)]) {
    let mut last = BTreeMap::new();
    for (key, change) in changes {
        // A deletion that precedes another change of its key is an expiry, and edits start from the state after it.
        if last.insert(key, change) == Some(&Change::Delete) {
            collections.remove(key);
        }
    }
    let edited = take_edited(collections, changes);
    collections.extend(edited);
    for (key, change) in last {
        if matches!(change, Change::Put { .. } | Change::Delete) {
            collections.remove(key);
        }
    }
}
