//! Patches of strings, and reads of their parts.

use haystack_wire::message::patch::{PATCHED_BYTES_MAX, Parts, Patch, WHOLE_BYTES_MAX};

use super::*;
use crate::tree::{COPIED_MAX, PATCHED_MIN};

/// Writes `ab` at `offset` of a string of `len` bytes.
fn patch_at(offset: usize, len: usize) -> Patch {
    let growth = (offset + 2).saturating_sub(len);
    Patch { source: None, len: len + growth, growth, expiry: Expiry::Keep, runs: vec![(offset, "ab".into())] }
}

fn action(patch: Patch) -> Action {
    Action::Patch(Box::new(patch))
}

fn with_string(len: usize) -> Log {
    let mut log = Log::new();
    log.call(1, &Call::Tick { free: 0 });
    log.store.keys.change(&A, &Change::Put { value: vec![7; len].into(), expiry: Expiry::After(1000) });
    log
}

fn value(store: &Store) -> &[u8] {
    store.keys().view(&A).unwrap().0
}

#[test]
fn patched_strings_survive_snapshots_checkpoints_backups_and_splits_while_they_change() {
    let mut rng = Rng::from_u64(1);
    for len in [10, PATCHED_MIN - 100, 40_000, COPIED_MAX - 100] {
        let mut log = with_string(len);
        let mut model = vec![7; len];
        let mut change = |log: &mut Log, model: &mut Vec<u8>| {
            let offset =
                if rng.chance(0.5) { rng.below(len as u64) } else { model.len() as u64 + rng.below(900) };
            let patch = patch_at(offset as usize, model.len());
            patch.apply(model);
            let is_participant = len < VALUE_LIMIT && rng.chance(0.5);
            log.transact(1, all([(A, action(patch))]), is_participant);
        };
        (0..8).for_each(|_| change(&mut log, &mut model));
        let frozen = model.clone();
        let id = log.store.freeze(LogIndex(log.next));
        log.store.begin_checkpoint(id.index);
        log.store.backups().begin(7, id.index, 1);
        (0..8).for_each(|_| change(&mut log, &mut model));
        assert!(value(&log.store) == model);
        assert_eq!(log.store.keys().item(&A, false, 1).unwrap().ttl_ms, Some(1000));
        assert!(log.store.backups().page(7, None, 1000).unwrap().entries[0].item.value == frozen);

        // Each restore checks the digest against the bytes.
        let from_checkpoint = read_checkpoint(&mut log, id, |_| {});
        let from_snapshot = restore(&log.store, id, &pull(&log.store, id, &mut Rng::from_u64(2))).unwrap();
        for mut store in [from_checkpoint, from_snapshot] {
            assert!(value(&store) == frozen);
            let mut half = store.divide(id.index, slot_of(&A), GroupId(4)).unwrap();
            let id = half.freeze(half.applied());
            assert!(value(&restore(&half, id, &pull(&half, id, &mut Rng::from_u64(3))).unwrap()) == frozen);
        }
    }
}

#[test]
fn a_restored_replica_keeps_the_digest_of_the_others() {
    let mut log = with_string(40_000);
    log.run(1, &A, action(patch_at(5, 40_000)));
    let id = log.store.freeze(LogIndex(log.next));
    let mut restored = restore(&log.store, id, &pull(&log.store, id, &mut Rng::from_u64(1))).unwrap();
    for action in [Action::Touch(Expiry::Never), action(patch_at(41_000, 40_000)), Action::Delete] {
        let call = log.execute(all([(A, action)]), Vec::new());
        restored.apply(LogIndex(log.next), &stamp(1, &encode_whole(&call)));
        log.call(1, &call);
        assert_eq!(restored.digest(), log.store.digest());
    }
}

#[test]
fn only_sharing_and_occasional_growth_copy_a_string() {
    let mut len = 100_000;
    let mut log = with_string(len);
    let mut moves = 0;
    for round in 0..1000 {
        let address = value(&log.store).as_ptr();
        let patch = patch_at(len + 98, len);
        len = patch.len;
        log.run(1, &A, action(patch));
        log.run(1, &A, Action::Touch(Expiry::After(round + 1)));
        assert!(log.store.rows().records().get(&A).unwrap().block_sum().is_some());
        moves += usize::from(value(&log.store).as_ptr() != address);
    }
    assert!(moves <= 6, "{moves}");
    let read = log.store.keys().get(&A).unwrap();
    log.run(1, &A, action(patch_at(0, len)));
    assert_eq!((read.value[0], value(&log.store)[0]), (7, b'a'));
}

#[test]
fn watchers_get_the_whole_value_of_each_patch() {
    for len in [40_000, COPIED_MAX + 1] {
        let mut log = with_string(len);
        let from = log.subscribe(1, EVERYTHING);
        let mut expected = vec![7; len];
        for offset in [0, 9] {
            log.run(1, &A, action(patch_at(offset, len)));
        }
        patch_at(0, len).apply(&mut expected);
        assert!(kinds(&log.store, from)[0] == EventKind::Put(expected.into()));
        let id = log.store.freeze(LogIndex(log.next));
        restore(&log.store, id, &pull(&log.store, id, &mut Rng::from_u64(1))).unwrap();
    }
}

#[test]
fn a_patch_leaves_absent_keys_and_collections_alone() {
    let mut log = with_list(3);
    log.transact(1, all([A, B].map(|key| (key, action(patch_at(0, 5))))), false);
    assert_eq!((log.list_len(A), value(&log.store), log.store.len()), (Some(3), &[][..], 1));
}

#[test]
fn admission_refuses_malformed_and_oversized_patches_and_growth_of_a_full_store() {
    let mut log = with_string(40_000);
    let overwrite = (A, action(patch_at(5, 40_000)));
    let limit = Limits::default().value;
    let beyond_len = action(Patch { len: 6, ..patch_at(5, 6) });
    for (ops, refusal) in [
        (vec![overwrite.clone(), (A, Action::Get)], Refusal::Malformed),
        (vec![(A, beyond_len)], Refusal::Malformed),
        (vec![(A, action(patch_at(limit - 1, 40_000)))], Refusal::TooLarge { limit: limit as u64 }),
    ] {
        assert_eq!(log.refusal_of(all(ops), Vec::new()), Some(refusal));
    }
    log.store.set_limits(Limits { memory: 0, overdraft: 1 << 20, ..Limits::default() });
    assert_eq!(log.refusal_of(all([overwrite]), Vec::new()), None);
    assert_eq!(log.refusal_of(all([(A, action(patch_at(39_999, 40_000)))]), Vec::new()), Some(Refusal::Full));
}

#[test]
fn a_patch_adds_no_more_than_it_announces() {
    let mut log = with_string(40_000);
    log.run(1, &A, action(Patch { growth: 1, ..patch_at(40_000, 40_000) }));
    assert_eq!(value(&log.store), vec![7; 40_000]);
}

#[test]
fn one_transaction_patches_a_limited_amount_of_strings() {
    let log = with_string(PATCHED_BYTES_MAX);
    let [first, second] = [A, B].map(|key| (key, action(patch_at(0, 5))));
    assert_eq!(log.refusal_of(all([first.clone()]), Vec::new()), None);
    let refusal = Refusal::TooLarge { limit: PATCHED_BYTES_MAX as u64 };
    assert_eq!(log.refusal_of(all([first, second]), Vec::new()), Some(refusal));
}

#[test]
fn a_read_gets_parts_only_of_long_strings_and_only_on_request() {
    let range = |from, skip, count| {
        Selector::Rows(Selection {
            key: 0,
            select: Select::Range { index: Index::Order, from, skip, count },
            ahead: 0,
        })
    };
    let len = WHOLE_BYTES_MAX + 1;
    let selections =
        [Selector::Parts(0), range(End::Front, 3, 2), range(End::Back, 0, 1), range(End::Front, 1 << 40, 9)];
    let read = |len, selections: &[Selector]| {
        let mut observed = [with_string(len).store.keys().observe(&A, true, 1)];
        let strings = LongStrings::take(&mut observed, selections);
        let parts = strings.excerpts(selections, &mut FetchBudget::new(1000)).find_map(|it| Parts::of(&it));
        let [Observed::Present(item)] = observed else { panic!("the key is absent") };
        (item.value.len(), parts)
    };
    let runs = vec![(3, vec![7; 2].into()), (len - 1, vec![7].into())];
    assert_eq!(read(len, &selections), (0, Some(Parts { len, runs })));
    assert_eq!(read(len, &selections[1..]), (len, None));
    assert_eq!(read(len - 1, &selections), (len - 1, None));
}
