//! Renames between slots, which copy nothing.

use haystack_wire::message::patch::Patch;

use super::*;

const NEW_GROUP: GroupId = GroupId(4);

fn adopt(source: &Bytes) -> Action {
    edit(Base::Adopted(source.clone()), 0..0, None)
}

fn take_string(source: &Bytes, len: usize, runs: &[(usize, &'static str)]) -> Action {
    let runs = runs.iter().map(|(offset, bytes)| (*offset, Bytes::from(*bytes))).collect();
    Action::Patch(Box::new(Patch {
        source: Some(source.clone()),
        len,
        growth: 0,
        expiry: Expiry::Never,
        runs,
    }))
}

fn rename(log: &mut Log, from: &Bytes, to: &Bytes, action: Action) {
    let transaction = all([(from.clone(), Action::Delete), (to.clone(), action)]);
    assert_eq!(log.refusal_of(transaction.clone(), Vec::new()), None);
    log.transact(1, transaction, false);
}

/// Two keys of the test group, in the order of their slots.
fn low_and_high() -> [Bytes; 2] {
    let mut keys = [0, 1].map(|n| key(true, n));
    keys.sort_by_key(|key| slot_of(key));
    keys
}

fn assert_restores(store: &mut Store) {
    let id = store.freeze(store.applied());
    let copy = restore(store, id, &pull(store, id, &mut Rng::from_u64(1))).unwrap();
    assert_eq!([store.collections().check(), copy.collections().check()], [Ok(()), Ok(())]);
}

#[test]
fn a_collection_that_crosses_a_prepared_split_is_moved_in_steps() {
    let [low, high] = low_and_high();
    let at = slot_of(&high);
    for (from, to) in [(&low, &high), (&high, &low)] {
        let [mut prepared, mut unprepared] = [(); 2].map(|()| Log::new());
        for log in [&mut prepared, &mut unprepared] {
            log.run(1, from, push(0..1000));
        }
        while !prepared.store.rows_mut().prepare_split(at, NEW_GROUP, 100) {}
        let work = prepared.store.apply_work();
        for log in [&mut prepared, &mut unprepared] {
            rename(log, from, to, adopt(from));
        }
        assert!(prepared.store.apply_work() - work < 30);
        assert!(!prepared.store.rows().is_split_prepared(at, NEW_GROUP));
        let mut steps = 0;
        while !prepared.store.rows_mut().prepare_split(at, NEW_GROUP, 100) {
            for log in [&mut prepared, &mut unprepared] {
                log.run(1, to, pop(steps..steps + 1));
                log.run(1, to, push(1000 + steps..1001 + steps));
            }
            assert_eq!(prepared.store.collections().check(), Ok(()));
            steps += 1;
        }
        assert!((5..20).contains(&steps), "{steps}");
        let [first, second] = [prepared, unprepared].map(|mut log| {
            let half = log.store.divide(LogIndex(log.next), at, NEW_GROUP).unwrap();
            [log.store, half].map(|mut store| {
                let rows = if store.rows().owned_slot(to).is_ok() { 1000 } else { 0 };
                assert_eq!(store.collections().row_count(), rows);
                assert_restores(&mut store);
                store.digest()
            })
        });
        assert_eq!(first, second);
    }
}

#[test]
fn the_garbage_of_a_displaced_collection_is_freed_outside_its_slot() {
    let [low, high] = low_and_high();
    let mut log = Log::new();
    log.run(1, &high, push(0..1000));
    rename(&mut log, &high, &low, adopt(&high));
    log.store.divide(LogIndex(log.next), slot_of(&high), NEW_GROUP).unwrap();
    log.run(1, &low, Action::Delete);
    assert_restores(&mut log.store);
    log.store.thaw();
    log.call(1, &Call::Tick { free: 1000 });
    assert!(!log.store.keys().has_collections());
}

#[test]
fn a_string_keeps_its_buffer_and_can_swap_with_a_collection() {
    let [low, high] = low_and_high();
    let mut log = with_list(3);
    log.run(1, &low, set(&"x".repeat(40_000), Expiry::After(9)));
    let buffer = log.store.keys().view(&low).unwrap().0.as_ptr();
    rename(&mut log, &low, &high, take_string(&low, 40_000, &[]));
    assert_eq!(log.store.keys().view(&high).unwrap().0.as_ptr(), buffer);
    assert_eq!(log.store.keys().item(&high, false, 1).unwrap().ttl_ms, None);
    assert!(log.store.keys().view(&low).is_none());

    log.transact(1, all([(A, take_string(&high, 40_000, &[(1, "y")])), (high.clone(), adopt(&A))]), false);
    assert_eq!(&log.store.keys().view(&A).unwrap().0[..3], b"xyx");
    assert_eq!([A, high].map(|key| log.list_len(key)), [None, Some(3)]);
    assert_restores(&mut log.store);
}

#[test]
fn invalid_moves_are_refused_and_would_leave_a_sound_state() {
    let [low, _] = low_and_high();
    let taken = || (low.clone(), take_string(&A, 1, &[]));
    for transaction in [
        all([taken()]),
        all([taken(), (A, pop(0..1))]),
        all([(low.clone(), adopt(&A)), (A, pop(0..1))]),
        all([taken(), (B, adopt(&A)), (A, Action::Delete)]),
    ] {
        let mut log = with_list(3);
        assert_eq!(log.refusal_of(transaction.clone(), Vec::new()), Some(Refusal::Malformed));
        log.transact(1, transaction, false);
        assert!(log.store.keys().view(&low).is_none_or(|(value, _)| value.is_empty()));
        assert_restores(&mut log.store);
    }
    // A split could separate the keys of another partition before it applies its updates.
    let locked = Locked { lock: version(1), item: None };
    let transaction = all([(low, adopt(&A)), (A, Action::Delete)]);
    assert_eq!(
        with_list(3).refusal_of(transaction, vec![Remote { key: A, locked }]),
        Some(Refusal::Malformed)
    );
}
