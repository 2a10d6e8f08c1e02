use std::collections::{BTreeMap, BTreeSet};

use super::*;
use crate::rng::Rng;

const IDS: [GroupId; 6] = [GroupId(0), GroupId(1), GroupId(2), GroupId(3), GroupId(4), GroupId(u32::MAX)];

#[test]
fn map_matches_btree_map_with_dense_and_sparse_keys() {
    let mut map = SortedMap::new();
    let mut model = BTreeMap::new();
    let mut rng = Rng::from_u64(1);
    let mut dense = 0;
    for step in 0..5_000_u32 {
        let id = IDS[rng.below(6) as usize];
        match rng.below(70) {
            0..20 => assert_eq!(map.insert(id, step), model.insert(id, step)),
            20..25 => assert_eq!(map.entry(id).or_default(), model.entry(id).or_default()),
            25..30 => assert_eq!(
                map.entry(id).and_modify(|value| *value += 1).or_insert(step),
                model.entry(id).and_modify(|value| *value += 1).or_insert(step)
            ),
            30..40 => {
                map.retain(|other, value| *other == id || *value % 2 == 0);
                model.retain(|other, value| *other == id || *value % 2 == 0);
            }
            40 => {
                map.clear();
                model.clear();
            }
            _ => assert_eq!(map.remove(&id), model.remove(&id)),
        }
        assert_eq!(format!("{map:?}"), format!("{model:?}"));
        assert!(IDS.iter().all(|id| map.get(id) == model.get(id)));
        assert_eq!(map, model.clone().into_iter().rev().collect());
        dense += u32::from(map.len() > 1 && map.is_dense());
    }
    assert!((100..4_000).contains(&dense), "both kinds of lookup are covered: {dense}");
}

#[test]
fn collecting_a_map_keeps_the_last_value_of_each_key() {
    let entries = [(PlanId(7), 'a'), (PlanId(2), 'b'), (PlanId(7), 'c')];
    assert!(SortedMap::from(entries).into_iter().eq(BTreeMap::from(entries)));
}

#[test]
fn set_matches_btree_set() {
    let mut set = SortedSet::new();
    let mut model = BTreeSet::new();
    let mut rng = Rng::from_u64(1);
    let others = [IDS[4], IDS[1], IDS[4]];
    for _ in 0..2_000 {
        let id = IDS[rng.below(6) as usize];
        match rng.below(7) {
            0..4 => assert_eq!(set.insert(id), model.insert(id)),
            4 => {
                set.retain(|other| *other <= id);
                model.retain(|other| *other <= id);
            }
            5 => assert_eq!(set.pop_last(), model.pop_last()),
            _ => assert_eq!(set.remove(&id), model.remove(&id)),
        }
        assert_eq!(format!("{set:?}"), format!("{model:?}"));
        assert!(IDS.iter().all(|id| set.contains(id) == model.contains(id)));
        assert_eq!(set.is_subset(&others.into()), model.is_subset(&others.into()));
        assert!(set.difference(&others.into()).eq(model.difference(&others.into())));
    }
}
