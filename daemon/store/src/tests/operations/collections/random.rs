//! Compares collections with plain maps under random edits, renames, expiry, copies and splits.

use std::collections::BTreeMap;

use haystack_kit::scaled;
use haystack_wire::message::rows::Row;

use super::*;

const SPLIT_AT: Slot = Slot(8000);
const NEW_GROUP: GroupId = GroupId(4);

pub(super) type Model = BTreeMap<Bytes, BTreeMap<(Index, Bytes), Bytes>>;

fn subkey(rng: &mut Rng) -> Bytes {
    (0..rng.below(6)).map(|_| [0, 1, 2, 255][rng.below(4) as usize]).collect()
}

fn random_rows(rng: &mut Rng) -> Vec<RowState> {
    let count = rng.below(120);
    let sets = [0.2, 0.9][rng.below(2) as usize];
    let row = |_| RowState {
        index: Index::ALL[rng.below(2) as usize],
        subkey: subkey(rng),
        // A long value makes its collection too large to be freed at once.
        value: rng.chance(sets).then(|| {
            vec![rng.below(256) as u8; if rng.chance(0.002) { 140_000 } else { rng.below(60) as usize }]
                .into()
        }),
    };
    (0..count).map(row).collect()
}

pub(super) fn step(log: &mut Log, model: &mut Model, rng: &mut Rng) {
    let named = |tag: u64, name| format!("{{{}}}{name}", str::from_utf8(&key(true, tag as usize)).unwrap());
    let elsewhere = Bytes::from(named(rng.below(4), "a"));
    let tag = rng.below(4);
    let mut pair = ["a", "b"].map(|name| Bytes::from(named(tag, name)));
    rng.shuffle(&mut pair);
    let [key, other] = pair;
    let time = log.next * SECOND;
    match rng.below(17) {
        0 => _ = (log.plain(put(&key, "")), model.remove(&key)),
        1 => {
            log.run(time, &key, Action::Touch(Expiry::After(1)));
            log.call(time + SECOND, &Call::Tick { free: rng.below(3) as u32 });
            model.remove(&key);
        }
        2..=4 => _ = log.store.rows_mut().prepare_split(SPLIT_AT, NEW_GROUP, rng.below(90) as usize),
        5 => _ = log.store.rows_mut().abandon_split(rng.below(60) as usize),
        choice => {
            let (base, kept) = match choice {
                6 => (Base::Empty, None),
                7 => (Base::Moved(other.clone()), model.remove(&other)),
                8..=10 if elsewhere != key => (Base::Adopted(elsewhere.clone()), model.remove(&elsewhere)),
                _ => (Base::Own, model.remove(&key)),
            };
            let mut expected = kept.unwrap_or_default();
            let rows = random_rows(rng);
            for RowState { index, subkey, value } in rows.clone() {
                match value {
                    Some(value) => expected.insert((index, subkey), value),
                    None => expected.remove(&(index, subkey)),
                };
            }
            model.insert(key.clone(), expected);
            let source = base.source().map(|source| (source.clone(), Action::Delete));
            let is_participant = !matches!(base, Base::Adopted(_)) && rng.chance(0.3);
            let edit =
                Edit { kind: Type::SortedSet, base, metadata: Bytes::new(), expiry: Expiry::Keep, rows };
            log.transact(
                time,
                all(source.into_iter().chain([(key, Action::Edit(edit.into()))])),
                is_participant,
            );
        }
    }
}

fn compare(store: &Store, model: &Model, rng: &mut Rng) {
    assert_eq!(store.collections().check(), Ok(()));
    let own = model.iter().filter(|(key, _)| store.rows().owned_slot(key).is_ok());
    let listed = store
        .keys()
        .list(ALL)
        .0
        .into_iter()
        .map(|entry| entry.key)
        .filter(|key| store.collections().head(key).is_some());
    assert!(listed.eq(own.clone().map(|(key, _)| key.clone())));
    for (key, expected) in own {
        let index = Index::ALL[rng.below(2) as usize];
        let subkey = subkey(rng);
        let rows = expected.iter().filter(|((of, _), _)| *of == index);
        let rows: Vec<_> =
            rows.map(|((_, subkey), value)| Row { subkey: subkey.clone(), value: value.clone() }).collect();
        assert!(store.collections().rows_of(key, index).eq(rows.iter().cloned()));

        let state = RowState {
            index,
            subkey: subkey.clone(),
            value: expected.get(&(index, subkey.clone())).cloned(),
        };
        assert_eq!(fetch(store, key, Select::Row { index, subkey: subkey.clone() }, 0), [Found::Row(state)]);
        let rank = rows.partition_point(|row| row.subkey < subkey) as u64;
        assert_eq!(
            fetch(store, key, Select::Rank { index, subkey: subkey.clone() }, 0),
            [Found::Rank { index, subkey, rank }]
        );

        let len = rows.len() as u64;
        let skip = rng.below(len + 1);
        let count = rng.below(len + 2);
        let end = len.min(skip + count);
        for (from, first, end) in [(End::Front, skip, end), (End::Back, len - end, len - skip)] {
            let found = (first < end).then(|| Found::Rows {
                index,
                first,
                rows: rows[first as usize..end as usize].to_vec(),
            });
            assert_eq!(fetch(store, key, Select::Range { index, from, skip, count }, 0), found.as_slice());
            if index == Index::Order && len > 0 {
                let value = rows[count as usize % rows.len()].value.clone();
                let ranks = (skip..len).map(|at| if from == End::Front { at } else { len - 1 - at });
                let passed = ranks.clone().take_while(|rank| rows[*rank as usize].value != value);
                let count = passed.clone().count() as u64;
                let mismatches =
                    passed.min().map(|first| Found::Mismatches { value: value.clone(), first, count });
                let matched = ranks.clone().nth(count as usize).map(|first| Found::Rows {
                    index,
                    first,
                    rows: vec![rows[first as usize].clone()],
                });
                let expected: Vec<_> = mismatches.into_iter().chain(matched).collect();
                assert_eq!(fetch(store, key, Select::Search { from, skip, value }, 0), expected);
            }
        }
    }
}

#[test]
fn collections_match_plain_maps_through_snapshots_checkpoints_and_splits() {
    for seed in 0..scaled(12) {
        let store = Store::with_shape(GROUP, FIRST, LAST, Limits::default(), Shape::TINY);
        let mut log = Log { store, next: 0 };
        let mut model = Model::new();
        let rng = &mut Rng::from_u64(seed);
        log.apply(&Command::OpenSession);
        for _ in 0..3 {
            let id = log.store.freeze(LogIndex(log.next));
            let frozen = model.clone();
            log.store.begin_checkpoint(id.index);
            for _ in 0..25 {
                step(&mut log, &mut model, rng);
                compare(&log.store, &model, rng);
            }
            compare(&restore(&log.store, id, &pull(&log.store, id, rng)).unwrap(), &frozen, rng);
            let copy = read_checkpoint(&mut log, id, |log| {
                if rng.chance(0.2) {
                    step(log, &mut model, rng)
                }
            });
            compare(&copy, &frozen, rng);
            log.store.thaw();
        }
        let half = log.store.divide(LogIndex(log.next), SPLIT_AT, NEW_GROUP).unwrap();
        for mut store in [log.store, half] {
            compare(&store, &model, rng);
            let id = store.freeze(LogIndex(log.next + 1));
            assert_eq!(
                restore(&store, id, &pull(&store, id, rng)).unwrap().unpacked_bytes(),
                store.unpacked_bytes()
            );
        }
    }
}
