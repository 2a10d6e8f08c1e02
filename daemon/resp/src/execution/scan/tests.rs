//! Walks of partitions that split, or that are far larger than a command can search.

use std::collections::BTreeSet;

use haystack_wire::database::Database;
use haystack_wire::ids::{ClusterId, Epoch, GroupId, HistoryId, ViewId};
use haystack_wire::message::census::Census;
use haystack_wire::message::data::{Item, UNCOMMITTED};
use haystack_wire::message::directory::GroupView;

use super::*;
use crate::commands::context::Context;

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

impl Store {
    fn new() -> Self {
        Self { keys: (0..10 * DENSE_KEYS).map(|n| format!("{n:08}").into()).collect(), requests: 0 }
    }

    /// Runs one `SCAN` that is out of time after its first request. Returns the next cursor and the keys.
    fn scan(&mut self, daemon: &mut Cursors, cursor: u64) -> (u64, Vec<Bytes>) {
        let mut walk = Walk::scan(&["SCAN".into(), cursor.to_string().into()], all_keys(), daemon).unwrap();
        while let Some(Request::Query(Query::List { after, limit, .. })) = walk.next_request(&map(), |_| true)
        {
            self.requests += 1;
            let rest = &self.keys[self.keys.partition_point(|key| Some(key) <= after.as_ref())..];
            let count = (limit as usize / 16).max(1);
            let item = Item { value: Bytes::new(), version: UNCOMMITTED, ttl_ms: None, date: None };
            let page = rest.iter().take(count).map(|key| Listed { key: key.clone(), item: item.clone() });
            walk.on_page(page.map(Into::into).collect(), rest.len() > count);
            walk.cut_short();
        }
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
fn split_map(count: u16) -> PartitionMap {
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
    let mut walk = Walk::new(goal, all_keys(), None).unwrap();
    let keys_in =
        |slots: SlotRange| keys.iter().filter(move |key| (slots.first..=slots.last).contains(&slot_of(key)));
    for requests in 0.. {
        match walk.next_request(&split_map(if requests < split_after { 2 } else { 4 }), |_| true) {
            Some(Request::Query(Query::Count { slots })) => {
                let count = Response::Count(keys_in(slots).count() as u64);
                walk.handle_answer(Ok(Answer::Response(count))).unwrap();
            }
            Some(Request::Query(Query::List { slots, prefix, after, .. })) => {
                let mut rest =
                    keys_in(slots).filter(|key| key.starts_with(&prefix) && Some(*key) > after.as_ref());
                let item = Item { value: Bytes::new(), version: UNCOMMITTED, ttl_ms: None, date: None };
                let page = Vec::from_iter(rest.next().map(|key| Listed { key: key.clone(), item }.into()));
                walk.on_page(page, rest.next().is_some());
            }
            _ => break,
        }
    }
    walk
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

/// Runs a walk of one partition at this feature level, with two keys per page. Returns the number of requests.
fn walk_at_level(walk: &mut Walk, is_level_4: bool, keys: &mut BTreeSet<Bytes>) -> usize {
    let mut requests = 0;
    while let Some(request) = walk.next_request(&map(), |_| true) {
        requests += 1;
        let response = match request {
            Request::Query(Query::List { prefix, after, .. }) => {
                let item = Item { value: Bytes::new(), version: UNCOMMITTED, ttl_ms: None, date: None };
                let mut rest =
                    keys.iter().filter(|key| key.starts_with(&prefix) && Some(*key) > after.as_ref());
                let entries = rest
                    .by_ref()
                    .take(2)
                    .map(|key| Listed { key: key.clone(), item: item.clone() })
                    .collect();
                Ok(Response::Page { at: UNCOMMITTED.index, entries, more: rest.next().is_some() })
            }
            Request::Transaction(deletes) => {
                keys.retain(|key| deletes.then.iter().all(|op| op.key != key));
                continue;
            }
            _ if is_level_4 => Ok(Response::Census(Census { slots: walk.slots, databases: Vec::new() })),
            _ => Err(Failure::Refused(Failure::level_error())),
        };
        walk.handle_answer(response.map(Answer::Response)).unwrap();
        walk.cut_short();
    }
    requests
}

/// A thousand keys in databases 1 to 15, and a key of database 0 on either side of them.
fn keys_of_all_databases() -> BTreeSet<Bytes> {
    let others = (0..1000).map(|n| Database::new(1 + n % 15).unwrap().key(&n.to_string().into()));
    others.chain(["a".into(), "~".into()]).collect()
}

#[test]
fn scan_of_database_0_passes_the_other_databases_in_one_request_even_when_it_is_late() {
    let keyspace = Keyspace { is_level_4: true, ..all_keys() };
    let mut walk = Walk::new(Goal::Scan(10), keyspace, None).unwrap();
    assert_eq!(walk_at_level(&mut walk, true, &mut keys_of_all_databases()), 2);
    assert_eq!((walk.next_cursor(), walk.keys), (0, vec!["a".into(), "~".into()]));
}

#[test]
fn flush_by_a_gateway_that_assumes_level_3_spares_other_databases_only_if_they_exist() {
    for (is_level_4, remaining) in [(true, 1000), (false, 0)] {
        let mut keys = keys_of_all_databases();
        walk_at_level(&mut Walk::new(Goal::Delete, all_keys(), None).unwrap(), is_level_4, &mut keys);
        assert_eq!(keys.len(), remaining);
    }
}
