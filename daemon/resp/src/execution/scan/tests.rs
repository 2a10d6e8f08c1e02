//! Walks of partitions that split, or that are far larger than a command can search.

use std::cell::Cell;
use std::collections::BTreeSet;

use haystack_commands::context::Context;
use haystack_wire::database::Database;
use haystack_wire::ids::{ClusterId, Epoch, GroupId, HistoryId, ViewId};
use haystack_wire::message::census::{Census, KeyCounts};
use haystack_wire::message::data::{Item, UNCOMMITTED, Verdict};
use haystack_wire::message::directory::{GroupView, Partition};
use haystack_wire::message::query::List;
use haystack_wire::slot::slot_of;

use super::*;
use crate::execution::task::Task;

struct Store {
    keys: Vec<Bytes>,
    requests: usize,
}

fn all_keys() -> Keyspace {
    Keyspace::selected(Context::default(), &[Bytes::new()])
}

fn map() -> PartitionMap {
    let history = HistoryId(0);
    let view = ViewId(0);
    let first = Slot(0);
    let last = Slot(SLOTS - 1);
    PartitionMap {
        cluster: ClusterId([1; 16]),
        history,
        epoch: Epoch(1),
        degree: 1,
        settings: Default::default(),
        directory: GroupView { view, replicas: Vec::new() },
        nodes: Vec::new(),
        partitions: vec![Partition { group: GroupId(1), history, view, first, last, replicas: Vec::new() }],
    }
}

/// Runs a task to its end. `map` gets the number of requests so far.
pub(crate) fn drive<T>(
    mut task: Task<T>,
    map: impl Fn(usize) -> PartitionMap,
    mut answer: impl FnMut(Request) -> Outcome,
) -> T {
    task.io.write().now = Instant::from_nanos(1);
    let mut requests = 0;
    loop {
        task.io.write().map = Some(map(requests).into());
        if let Some(result) = task.poll() {
            return result;
        }
        let (tag, Call::Request(request)) = task.io.write().calls.remove(0) else { panic!("no request") };
        task.io.write().answer = Some((tag, answer(request)));
        requests += 1;
    }
}

/// Runs a walk that is out of time from its start.
fn run(mut walk: Walk, map: impl Fn(usize) -> PartitionMap, answer: impl FnMut(Request) -> Outcome) -> Walk {
    walk.status.write().late_from = Some(Instant::ZERO);
    drive(Task::new(async move |io| walk.run(&io).await.map(|()| walk)), map, answer).unwrap()
}

fn page<'a>(mut keys: impl Iterator<Item = &'a Bytes>, count: usize) -> Outcome {
    let item = Item { value: Bytes::new(), version: UNCOMMITTED, ttl_ms: None, date: None };
    let entries =
        keys.by_ref().take(count).map(|key| Listed { key: key.clone(), item: item.clone() }).collect();
    Ok(Answer::Response(Response::Page { at: UNCOMMITTED.index, entries, more: keys.next().is_some() }))
}

fn census(slots: SlotRange, keys: usize) -> Outcome {
    let databases = vec![KeyCounts { keys: keys as u64, ..KeyCounts::default() }];
    Ok(Answer::Response(Response::Census(Census { slots, databases })))
}

impl Store {
    fn new() -> Self {
        Self { keys: (0..10 * DENSE_KEYS).map(|n| format!("{n:08}").into()).collect(), requests: 0 }
    }

    /// Runs one `SCAN` that is out of time after its first request. Returns the next cursor and the keys.
    fn scan(&mut self, daemon: &mut Cursors, cursor: u64) -> (u64, Vec<Bytes>) {
        let walk = Walk::scan(&["SCAN".into(), cursor.to_string().into()], all_keys(), daemon).unwrap();
        let walk = run(
            walk,
            |_| map(),
            |request| {
                let Request::Query(Query::List(List { after, limit, .. })) = request else {
                    panic!("no listing")
                };
                self.requests += 1;
                let rest = &self.keys[self.keys.partition_point(|key| Some(key) <= after.as_ref())..];
                page(rest.iter(), (limit as usize / 16).max(1))
            },
        );
        let result = (walk.next_cursor(), walk.keys.clone());
        walk.finish(daemon);
        result
    }

    /// The first key that a daemon without cached cursors returns.
    fn first_key_after(&mut self, mut cursor: u64) -> Bytes {
        let mut daemon = Cursors::default();
        let next = |_| {
            let keys;
            (cursor, keys) = self.scan(&mut daemon, cursor);
            assert_ne!(cursor, 0);
            keys.first().cloned()
        };
        (0..20).find_map(next).expect("the search ends")
    }

    /// The index of a key near the end, and the cursor after that key.
    fn late_key(&self, wants_landmark: bool) -> (usize, u64) {
        let mut late = 9 * DENSE_KEYS as usize..self.keys.len();
        let at = late.find(|at| is_landmark(&self.keys[*at]) == wants_landmark).unwrap();
        (at, cursor(0, Some(&self.keys[at])))
    }
}

#[test]
fn search_for_an_uncached_cursor_continues_across_commands() {
    let mut store = Store::new();
    let (at, cursor) = store.late_key(true);
    assert_eq!(store.first_key_after(cursor), store.keys[at + 1]);
}

#[test]
fn uncached_cursor_of_a_deleted_key_restarts_the_partition() {
    let mut store = Store::new();
    let (at, cursor) = store.late_key(true);
    store.keys.remove(at);
    assert_eq!(store.first_key_after(cursor), store.keys[0]);
}

#[test]
fn collision_with_a_late_key_that_is_no_landmark_skips_nothing() {
    let mut store = Store::new();
    let (_, cursor) = store.late_key(false);
    assert_eq!(store.first_key_after(cursor), store.keys[0]);
}

#[test]
fn scan_that_alternates_between_daemons_returns_each_key_once_without_long_searches() {
    let mut store = Store::new();
    let mut daemons = <[Cursors; 3]>::default();
    let mut cursor = 0;
    let mut found = BTreeSet::new();
    for page in 1.. {
        let keys;
        (cursor, keys) = store.scan(&mut daemons[page % 3], cursor);
        assert!(store.requests == page && (cursor == 0 || !keys.is_empty()));
        assert!(keys.into_iter().all(|key| found.insert(key)));
        if cursor == 0 {
            break;
        }
    }
    assert_eq!(found.len(), store.keys.len());
}

/// A map with this many partitions of equal size.
pub(crate) fn split_map(count: u16) -> PartitionMap {
    let part = |at: u16| Partition {
        group: GroupId((at + 1).into()),
        first: Slot(SLOTS / count * at),
        last: Slot(SLOTS / count * (at + 1) - 1),
        ..map().partitions.remove(0)
    };
    PartitionMap { partitions: (0..count).map(part).collect(), ..map() }
}

/// Runs a walk with one key per page. Both partitions split after `split_after` requests.
fn walk_across_splits(goal: Goal, keys: &[Bytes], split_after: usize) -> Walk {
    let keys_in =
        |slots: SlotRange| keys.iter().filter(move |key| (slots.first..=slots.last).contains(&slot_of(key)));
    let map = |requests| split_map(if requests < split_after { 2 } else { 4 });
    let requests = Cell::new(0);
    let current_map = |count| {
        requests.set(count);
        map(count)
    };
    run(Walk::new(goal, all_keys(), None).unwrap(), current_map, |request| match request {
        Request::Query(Query::Census { slot }) => {
            let slots = map(requests.get()).partition_of(slot).unwrap().slots();
            census(slots, keys_in(slots).count())
        }
        Request::Query(Query::List(List { slots, prefix, after, .. })) => {
            page(keys_in(slots).filter(|key| key.starts_with(&prefix) && Some(*key) > after.as_ref()), 1)
        }
        other => panic!("{other:?}"),
    })
}

#[test]
fn keys_and_dbsize_cover_each_key_once_whenever_a_partition_splits() {
    let keys: Vec<Bytes> = (10..40).map(|n| n.to_string().into()).collect();
    for split_after in 0..=keys.len() {
        assert_eq!(walk_across_splits(Goal::Count, &keys, split_after).count, 30);
        let mut listed = walk_across_splits(Goal::List, &keys, split_after).keys;
        listed.sort();
        assert_eq!(listed, keys);
    }
}

/// Runs a walk of one partition, with two keys per page. Also returns the number of requests. The leader has yet to learn
/// the feature level, so it refuses a flush in one entry.
fn walk_in_pages(walk: Walk, keys: &mut BTreeSet<Bytes>) -> (Walk, usize) {
    let mut requests = 0;
    let answer = |request| {
        requests += 1;
        match request {
            Request::Query(Query::List(List { prefix, after, .. })) => {
                page(keys.iter().filter(|key| key.starts_with(&prefix) && Some(*key) > after.as_ref()), 2)
            }
            Request::Commit(deletes) => {
                keys.retain(|key| deletes.transaction.then.iter().all(|op| op.key != key));
                Ok(Answer::Executed { at: UNCOMMITTED, verdict: Verdict::Then(Vec::new()) })
            }
            _ => Err(Failure::LevelTooLow),
        }
    };
    (run(walk, |_| map(), answer), requests)
}

/// A thousand keys in databases 1 to 15, and a key of database 0 on either side of them.
fn keys_of_all_databases() -> BTreeSet<Bytes> {
    let others = (0..1000).map(|n| Database::new(1 + n % 15).unwrap().key(&n.to_string().into()));
    others.chain(["a".into(), "~".into()]).collect()
}

#[test]
fn scan_of_database_0_passes_the_other_databases_in_one_request_even_when_it_is_late() {
    let walk = Walk::new(Goal::Scan(10), all_keys(), None).unwrap();
    let (walk, requests) = walk_in_pages(walk, &mut keys_of_all_databases());
    assert_eq!(requests, 2);
    assert_eq!((walk.next_cursor(), walk.keys), (0, vec!["a".into(), "~".into()]));
}

#[test]
fn a_refused_flush_deletes_pages_and_spares_the_other_databases() {
    let mut keys = keys_of_all_databases();
    walk_in_pages(Walk::new(Goal::Delete, all_keys(), None).unwrap(), &mut keys);
    assert_eq!(keys.len(), 1000);
}

#[test]
fn a_walk_repeats_a_query_for_a_limited_time_until_the_leader_knows_the_feature_level() {
    for (refusals, expected) in [(2, Some(7)), (3, None)] {
        let mut walk = Walk::new(Goal::Count, all_keys(), None).unwrap();
        let task = Task::new(async move |io| walk.run(&io).await.map(|()| walk.count));
        let io = task.io.clone();
        let mut requests = 0;
        let answer = |_| {
            requests += 1;
            io.write().now += TIMEOUT / 3;
            if requests > refusals {
                census(map().partitions[0].slots(), 7)
            } else {
                Err(Failure::LevelTooLow)
            }
        };
        assert_eq!(drive(task, |_| map(), answer).ok(), expected);
    }
}
