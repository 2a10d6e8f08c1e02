//! A leader's pacing of large reads, and its admission of requests that meet collections.

use haystack_wire::message::fetch::Selector;
use haystack_wire::message::query::List;
use haystack_wire::message::rows::{Base, Edit, End, Index, RowState, Select, Selection, Type};

use super::*;

/// Sets rows of 4 KiB in the list `a`.
fn push(leader: &Leader, seq: u64, numbers: std::ops::Range<u16>) -> Call {
    push_values(leader, seq, numbers, 4096)
}

fn push_values(leader: &Leader, seq: u64, numbers: std::ops::Range<u16>, len: usize) -> Call {
    let row = |number: u16| RowState {
        index: Index::Order,
        subkey: number.to_be_bytes().to_vec().into(),
        value: Some(vec![0; len].into()),
    };
    let rows = numbers.map(row).collect();
    let edit = Edit { kind: Type::List, base: Base::Own, metadata: Bytes::new(), expiry: Expiry::Keep, rows };
    leader.transact(seq, Transaction::single("a".into(), Action::Edit(edit.into())))
}

fn with_large_list() -> Leader {
    let mut leader = Leader::new();
    assert!(leader.serves(&push(&leader, 1, 0..300)));
    leader
}

fn peek(name: &str, count: u64) -> Bytes {
    let select = Select::Range { index: Index::Order, from: End::Front, skip: 0, count };
    encode_whole(&Query::Fetch(Fetch {
        selections: vec![Selector::Rows(Selection { key: 0, select, ahead: 0 })],
        ..Fetch::peek(wanted(name))
    }))
}

#[test]
fn large_reads_are_spread_over_time_and_do_not_delay_small_ones() {
    let mut leader = with_large_list();
    let large: Vec<u64> = (0..200).map(|_| leader.submit(peek("a", 300))).collect();
    let [small, string] = [peek("a", 1), peek("b", 1)].map(|request| leader.submit(request));
    leader.settle();
    let served = |leader: &Leader| large.iter().filter(|id| leader.is_served(**id)).count();
    assert!(served(&leader) <= 4 && leader.is_served(small));
    assert_eq!(leader.value(string), None);
    leader.pass(50);
    assert!(served(&leader) >= 50);
    assert!(large[served(&leader)..].iter().all(|id| leader.refusal(*id) == Some(Refusal::Overloaded)));
}

#[test]
fn a_thousand_large_reads_may_wait_for_the_budget() {
    let mut leader = with_large_list();
    let large: Vec<u64> = (0..1000).map(|_| leader.submit(peek("a", 300))).collect();
    leader.settle();
    assert!(large.iter().all(|id| leader.waits(*id) || leader.is_served(*id)));
}

#[test]
fn listings_with_values_are_refused_at_a_collection() {
    let mut leader = with_large_list();
    let slots = leader.store().slots();
    for (prefix, values, refusal) in
        [("", true, Some(Refusal::Collection)), ("", false, None), ("b", true, None)]
    {
        let id = leader.send(&Query::List(List { values, ..List::of(slots, prefix.into(), None, 100) }));
        assert_eq!(leader.refusal(id), refusal);
    }
    assert_eq!(
        leader.alone.ask(RequestBody::Scan { slots, after: None, limit: 100 }),
        Outcome::Refused(Refusal::Collection)
    );
}

#[test]
fn a_draining_commit_may_use_half_of_the_overdraft() {
    let draining = CommitOptions { is_draining: true, ..PLAIN };
    for (options, free, refusal) in [
        (PLAIN, 0, Some(Refusal::Full)),
        (draining.clone(), -30_000, None),
        (draining, -50_000, Some(Refusal::Full)),
    ] {
        let mut leader = Leader::new();
        leader.alone.group.set_headroom(Some(Headroom {
            attainable: free,
            trimmable: 0,
            total: free,
            available: free,
            overdraft: 100_000,
            is_disk_short: false,
            is_ceiling_close: false,
        }));
        let prepare =
            Call::Prepare { id: transaction_id(1), timeout_ms: 1000, growth: 4096, keys: wanted("b") };
        for call in [push(&leader, 1, 0..1), prepare] {
            assert_eq!(leader.commit(options.clone(), &call), refusal);
        }
    }
}

#[test]
fn a_full_partition_frees_its_garbage_and_lets_writers_retry_meanwhile() {
    let mut leader = with_large_list();
    leader.alone.group.set_headroom(Some(Headroom::EXHAUSTED));
    assert!(leader.serves(&leader.transact(2, Transaction::single("a".into(), Action::Delete))));
    assert_eq!(leader.commit(PLAIN, &push(&leader, 3, 0..1)), Some(Refusal::Overloaded));
    while leader.alone.group.reclaim_deadline().is_some() {
        leader.alone.group.reclaim(leader.alone.now, 32);
        leader.settle();
    }
    assert_eq!(leader.store().keys().record_bytes(), 0);
}

#[test]
fn a_large_edit_is_refused_while_many_rows_are_pending_but_a_small_one_is_not() {
    let mut leader = Leader::new();
    let calls = [(1, 33_000), (2, 1000), (3, 10)].map(|(seq, rows)| push_values(&leader, seq, 0..rows, 0));
    let ids = calls.each_ref().map(|call| leader.submit(encode_whole(call)));
    leader.settle();
    assert_eq!(ids.map(|id| leader.refusal(id)), [None, Some(Refusal::Overloaded), None]);
    assert!(leader.serves(&calls[1]));
}

#[test]
fn a_follower_pauses_in_a_backlog_of_few_entries_that_edit_or_free_many_rows() {
    let mut leader = Leader::new();
    let delete = leader.transact(2, Transaction::single("a".into(), Action::Delete));
    let calls = [push_values(&leader, 1, 0..30_000, 0), delete];
    let Alone { group, now, sink, .. } = &mut leader.alone;
    let log = &mut group.replica.broadcast;
    for call in calls.into_iter().chain(vec![Call::Tick { free: 250 }; 15]) {
        log.propose(Entry { kind: EntryKind::Command, body: stamp(1, &encode_whole(&call)) }).unwrap();
    }
    log.step_down(*now);
    log.decide_all(*now);
    group.pump(*now, sink);
    assert_eq!(leader.store().collections().row_count(), 26_000);
    leader.pass(50);
    assert!(!leader.store().keys().has_collections());
}
