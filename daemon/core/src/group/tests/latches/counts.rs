//! Counts of keys cover the transactions that have committed but still hold their locks.

use haystack_wire::database::Database;

use super::*;

fn queries(leader: &Leader) -> [Query; 2] {
    [Query::Count { slots: leader.store().slots() }, Query::Census { slot: Slot(0) }]
}

fn count(leader: &Leader, id: u64) -> u64 {
    let Outcome::Response(response) = &leader.outcomes[&id] else { panic!("{:?}", leader.outcomes[&id]) };
    match &**response {
        Response::Count(count) => *count,
        Response::Census(census) => census.of(Database::default()).keys,
        other => panic!("{other:?}"),
    }
}

#[test]
fn counts_wait_for_earlier_locks_but_not_for_later_ones() {
    let mut leader = Leader::new();
    let put = data::Change::Put { value: "v".into(), expiry: Expiry::Never };
    leader.send(&prepare(1, "a"));
    for (seq, change, expected) in [(1, put, 1), (2, data::Change::Delete, 0)] {
        let ids = queries(&leader).map(|query| leader.send(&query));
        leader.pass(300);
        assert!(ids.iter().all(|id| leader.waits(*id)));
        let id = transaction_id(seq);
        let update =
            Update { key: "a".into(), lock: leader.store().locks().lock_of(id, b"a").unwrap(), change };
        // The next transaction locks the key in the same batch of entries.
        leader.inherit(&Call::Finish { id, updates: vec![update], unchanged: Vec::new() });
        leader.inherit(&prepare(seq + 1, "a"));
        leader.settle();
        assert_eq!(ids.map(|id| count(&leader, id)), [expected; 2]);
    }
}

#[test]
fn a_stuck_lock_fails_only_the_counts_that_cover_its_database() {
    let mut leader = Leader::new();
    leader.send(&prepare(1, "a"));
    assert!(leader.serves(&Query::Census { slot: Database::new(3).unwrap().slot().unwrap() }));
    let ids = queries(&leader).map(|query| leader.send(&query));
    leader.pass(2000);
    assert!(ids.iter().all(|id| leader.refusal(*id) == Some(Refusal::Overloaded)));
}

#[test]
fn counts_omit_a_key_only_once_its_expiry_is_decided() {
    for query in queries(&Leader::new()) {
        let mut leader = Leader::new();
        let put = Action::Put { value: "v".into(), expiry: Expiry::After(5) };
        leader.send(&leader.transact(1, Transaction::single("a".into(), put)));
        leader.alone.now += Duration::from_millis(10);
        let id = leader.send(&query);
        leader.settle();
        assert_eq!((count(&leader, id), leader.store().keys().get(b"a")), (0, None));
    }
}
