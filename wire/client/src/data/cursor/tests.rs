//! Cursors over partitions that split and are recovered at random, between a query and its answer.

use haystack_fake::cluster::Cluster;
use haystack_wire::ids::{GroupId, NodeId, Version};
use haystack_wire::message::data::{EventKind, Item, Listed, UNCOMMITTED};
use haystack_wire::message::query::List;
use haystack_wire::message::query::Watch;
use haystack_wire::rng::Rng;

use super::*;

const SEEDS: u64 = 200;
const KEYS: u64 = 100;

fn key(number: u64) -> Bytes {
    format!("{number:03}").into()
}

fn map(partitions: u32, history: u64) -> PartitionMap {
    let nodes = [(NodeId([1; 16]), ([192, 0, 2, 1], 7400).into())];
    let mut map = Cluster::new(1, partitions, &nodes).map.unwrap();
    map.partitions.iter_mut().for_each(|partition| partition.history = HistoryId(history));
    map
}

/// Sometimes splits all partitions, or recovers them into fewer.
fn disturb(current: &mut PartitionMap, rng: &mut Rng) {
    let count = current.partitions.len() as u32;
    let history = current.partitions[0].history.0;
    match rng.below(60) {
        0..3 if count < 8 => *current = map(2 * count, history),
        3 => *current = map(count.div_ceil(2), history + 1),
        _ => {}
    }
}

/// Answers with up to three keys. Key `n` has expired unless it is a multiple of 3, and log entry `n` deletes it.
fn answer(map: &PartitionMap, query: Query, rng: &mut Rng) -> Result<Answer, Error> {
    let (Query::List(List { slots, .. }) | Query::Watch(Watch { slots, .. })) = query else {
        panic!("{query:?}")
    };
    let partition = map.partitions.iter().find(|partition| partition.slots() == slots);
    let partition = partition.ok_or(Usage::NoPartition { first: slots.first, last: slots.last })?;
    let own = (0..KEYS).filter(|n| contains(slots, slot_of(&key(*n))));
    let count = 1 + rng.below(3);
    Ok(Answer::Response(match query {
        Query::List(List { after, .. }) => {
            let rest = Vec::from_iter(own.filter(|n| Some(key(*n)) > after));
            let (met, beyond) = rest.split_at(rest.len().min(count as usize));
            let item = Item { value: Bytes::new(), version: UNCOMMITTED, ttl_ms: None, date: None };
            let live = met.iter().filter(|n| n.is_multiple_of(3));
            let entries = Vec::from_iter(live.map(|n| Listed { key: key(*n), item: item.clone() }));
            match met.last() {
                Some(last) if entries.is_empty() => Response::Skipped(key(*last)),
                _ => Response::Page { at: LogIndex::ZERO, entries, more: !beyond.is_empty() },
            }
        }
        Query::Watch(Watch { history, .. }) if history != partition.history => Response::HistoryLost,
        Query::Watch(Watch { from: Some(LogIndex(from)), .. }) => {
            let next = from + 10 * count;
            let version = |n| Version { group: GroupId(1), index: LogIndex(n) };
            let event = |n| Event { key: key(n), version: version(n), kind: EventKind::Deleted };
            let events = own.filter(|n| (from..next).contains(n)).map(event).collect();
            Response::Changes { next: LogIndex(next), events }
        }
        _ => Response::Changes { next: LogIndex::ZERO, events: Vec::new() },
    }))
}

#[test]
fn a_listing_yields_each_live_key_once_across_splits_and_recoveries() {
    for seed in 0..SEEDS {
        let mut rng = Rng::from_u64(seed);
        let mut map = map(2, 0);
        let mut cursor = Cursor::<After>::new(ALL_SLOTS);
        let mut listed = Vec::new();
        while let Some(range) = cursor.take_due(&map) {
            let tag = range.tag();
            disturb(&mut map, &mut rng);
            let page = range.read(answer(&map, range.query(Bytes::new(), 1, false), &mut rng)).unwrap();
            listed.extend(page.entries.into_iter().map(|entry| entry.listed.key));
            if page.more { cursor.resume(tag) } else { cursor.remove(tag) }
        }
        listed.sort();
        assert_eq!(listed, Vec::from_iter((0..KEYS).step_by(3).map(key)), "seed {seed}");
    }
}

#[test]
fn a_watch_yields_each_change_once_and_a_gap_exactly_where_its_history_has_ended() {
    for seed in 0..SEEDS {
        let mut rng = Rng::from_u64(seed);
        let mut map = map(2, 0);
        let mut cursor = Cursor::<Since>::new(ALL_SLOTS);
        let mut seen = Vec::new();
        while let Some(range) = cursor.take_due(&map) {
            let tag = range.tag();
            let before = range.position;
            disturb(&mut map, &mut rng);
            let has_ended = before.is_some_and(|(history, _)| history != map.partitions[0].history);
            let query = range.query(Pattern::Prefix(Bytes::new()), 0);
            match range.read(answer(&map, query, &mut rng)).unwrap() {
                Step::Changes { events, .. } if !has_ended => {
                    seen.extend(events.into_iter().map(|it| it.key))
                }
                // The new history has the same log, which the range reads again.
                Step::Gap if has_ended => seen.retain(|key| !contains(range.slots(), slot_of(key))),
                Step::NotBegun if before.is_none() => {}
                Step::Split => {}
                step => panic!("seed {seed}: {step:?} at {before:?}"),
            }
            if range.position.is_none_or(|(_, index)| index.0 < KEYS) {
                cursor.resume(tag);
            }
        }
        seen.sort();
        assert_eq!(seen, Vec::from_iter((0..KEYS).map(key)), "seed {seed}");
    }
}

#[test]
fn an_empty_page_that_claims_more_keys_is_invalid() {
    assert!(Page::of(Response::Page { at: LogIndex::ZERO, entries: Vec::new(), more: true }).is_none());
}
