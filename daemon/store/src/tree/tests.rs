//! Tests the tree against `BTreeMap`, and checks its memory use.

use std::collections::BTreeMap;

use haystack_wire::ids::LogIndex;
use haystack_wire::rng::Rng;
use proptest::prelude::*;

use super::*;
use crate::defrag::Defrag;

const HOME: GroupId = GroupId(3);
const TINY: Shape = Shape { slots: 6, fanout: 4, packed: 48 };

#[derive(Clone, Debug)]
enum Step {
    Put(Vec<u8>, Vec<u8>, Version),
    Remove(Vec<u8>),
    Keep(Vec<u8>),
}

fn version() -> impl Strategy<Value = Version> {
    (prop_oneof![9 => Just(3), 1 => 0u32..9], prop_oneof![0..1u64 << 32, any::<u64>()])
        .prop_map(|(group, index)| Version { group: GroupId(group), index: LogIndex(index) })
}

/// Generates keys that share long prefixes, are prefixes of each other, are empty, contain zero bytes or are large.
fn key() -> impl Strategy<Value = Vec<u8>> {
    prop_oneof![
        8 => (0u32..400).prop_map(|n| format!("user:{n:06}").into_bytes()),
        4 => proptest::collection::vec(0u8..3, 0..6),
        2 => (0u32..40).prop_map(|n| [vec![b'p'; 90], n.to_be_bytes().to_vec()].concat()),
        2 => any::<u32>().prop_map(|n| n.to_le_bytes().to_vec()),
    ]
}

fn step() -> impl Strategy<Value = Step> {
    let value = prop_oneof![
        6 => proptest::collection::vec(any::<u8>(), 0..30),
        1 => proptest::collection::vec(any::<u8>(), 0..200),
    ];
    prop_oneof![
        5 => (key(), value, version()).prop_map(|(key, value, version)| Step::Put(key, value, version)),
        3 => key().prop_map(Step::Remove),
        1 => key().prop_map(Step::Keep),
    ]
}

type Model = BTreeMap<Vec<u8>, (Vec<u8>, Version)>;

fn shown(record: Record<'_>) -> (Vec<u8>, (Vec<u8>, Version)) {
    assert_eq!(record.share(), record.value);
    (record.key.to_vec(), (record.value.to_vec(), record.version))
}

fn run(tree: &mut Tree, model: &mut Model, step: &Step) {
    let (Step::Put(key, ..) | Step::Remove(key) | Step::Keep(key)) = step;
    // Some steps follow a fresh hint, and the others find an outdated hint or none.
    if model.len().is_multiple_of(3) {
        Lookup::prefetch_all([tree.lookup(key)].into_iter());
    }
    match step {
        Step::Put(key, value, version) => {
            let old = model.insert(key.clone(), (value.clone(), *version));
            let seen = tree.update(key, |old| {
                let seen = old.map(|old| shown(old).1);
                (Change::Put(*version, Contents::Copy(value)), seen)
            });
            assert_eq!(seen, old);
        }
        Step::Remove(key) => {
            let old = model.remove(key);
            let seen = tree.update(key, |old| (Change::Remove, old.map(|old| shown(old).1)));
            assert_eq!(seen, old);
        }
        Step::Keep(key) => {
            let seen = tree.update(key, |old| (Change::Keep, old.map(|old| shown(old).1)));
            assert_eq!(seen.as_ref(), model.get(key));
        }
    }
}

fn check(tree: &Tree, model: &Model) {
    let held: Vec<_> = tree.iter(None).map(shown).collect();
    assert_eq!(held, model.clone().into_iter().collect::<Vec<_>>());
    assert_eq!(tree.len(), model.len() as u64);
    for (rank, key) in (0..).zip(model.keys()) {
        assert_eq!((tree.rank(key), tree.select(rank).unwrap().key), (rank, &key[..]));
    }
    assert_eq!((tree.root.records(), tree.select(tree.len())), (tree.len(), None));
    let bytes: usize = model.iter().map(|(key, (value, _))| key.len() + value.len()).sum();
    assert_eq!(tree.bytes(), bytes as u64);
}

fn nodes(node: &Node) -> usize {
    match node {
        Node::Leaf(_) => 1,
        Node::Inner(inner) => 1 + (0..inner.len()).map(|index| nodes(inner.child(index))).sum::<usize>(),
    }
}

#[test]
fn an_emptied_tree_shrinks_whatever_the_order_of_removal() {
    for seed in 0..2_000 {
        let mut tree = Tree::new(HOME, TINY);
        let mut rng = Rng::from_u64(seed);
        let mut keys: Vec<[u8; 2]> = (0..150_u16).map(u16::to_be_bytes).collect();
        rng.shuffle(&mut keys);
        keys.iter().for_each(|key| {
            tree.put(key, Version { group: HOME, index: LogIndex(1) }, Contents::Copy(&[0; 20]))
        });
        if seed % 2 == 0 {
            keys.sort_unstable()
        } else {
            rng.shuffle(&mut keys)
        }
        keys.iter().for_each(|key| tree.update(key, |_| (Change::Remove, ())));
        assert_eq!(nodes(&tree.root), 1, "seed {seed}");
    }
}

proptest! {
    #![proptest_config(crate::tests::seeded(64))]

    #[test]
    fn tree_matches_btree_map(
        steps in proptest::collection::vec(step(), 0..600),
        probes in proptest::collection::vec(key(), 8),
    ) {
        let mut tree = Tree::new(HOME, TINY); let mut model = Model::new();
        for step in &steps {
            run(&mut tree, &mut model, step);
        }
        check(&tree, &model);
        for probe in &probes {
            let found = tree.get(probe).map(|record| shown(record).1);
            prop_assert_eq!(found.as_ref(), model.get(probe));
            let after: Vec<_> = tree.iter(Some(probe)).map(shown).collect();
            let expected = model.iter().filter(|(key, _)| *key > probe);
            prop_assert_eq!(after, expected.map(|(key, held)| (key.clone(), held.clone())).collect::<Vec<_>>());
        }
        let from: Vec<_> = tree.iter_from(&probes[0]).map(|record| record.key.to_vec()).collect();
        prop_assert_eq!(from, model.range(probes[0].clone()..).map(|(key, _)| key.clone()).collect::<Vec<_>>());
        for key in model.keys().cloned().collect::<Vec<_>>() {
            run(&mut tree, &mut model, &Step::Remove(key));
        }
        check(&tree, &model);
        prop_assert_eq!(nodes(&tree.root), 1);
    }
}

/// Rebuilds a tree by bulk loading the ranges between its dividers.
fn rebuilt(tree: &Tree, most: usize, shape: Shape) -> Tree {
    let dividers = tree.dividers(most, 1000);
    assert!(dividers.is_sorted() && dividers.len() < most.max(1));
    let lows = core::iter::once(None).chain(dividers.iter().copied().map(Some));
    let ends = dividers.iter().copied().map(Some).chain([None]);
    let mut runs: Vec<_> = lows.zip(ends).map(|ends| (ends, Run::new(ends.0))).collect();
    let mut heap = Heap::new(HOME, shape);
    for ((low, end), run) in runs.iter_mut().rev() {
        for record in tree.iter_from(low.unwrap_or_default()) {
            if end.is_some_and(|end| record.key >= end) {
                break;
            }
            run.push(&mut heap, record.key, record.version, Contents::of(&record)).unwrap();
            assert!(
                run.push(&mut heap, record.key, record.version, Contents::Copy(&[])).is_err(),
                "the same key again"
            );
        }
        run.end(&heap, *end);
        assert!(
            run.push(&mut heap, &[255; 9], Version { group: HOME, index: LogIndex(1) }, Contents::Copy(&[]))
                .is_err(),
            "the run has ended"
        );
    }
    Tree::join(heap, runs.into_iter().map(|(_, run)| run))
}

proptest! {
    #![proptest_config(crate::tests::seeded(64))]

    #[test]
    fn bulk_loaded_tree_matches_btree_map_under_further_changes(
        steps in proptest::collection::vec(step(), 0..600),
        more in proptest::collection::vec(step(), 0..300),
        most in 0usize..90,
    ) {
        let mut tree = Tree::new(HOME, TINY); let mut model = Model::new();
        for step in &steps {
            run(&mut tree, &mut model, step);
        }
        let mut built = rebuilt(&tree, most, TINY);
        check(&built, &model);
        for step in &more {
            run(&mut built, &mut model, step);
        }
        check(&built, &model);
        let nodes = nodes(&built.root); let mut remains = Remains::of([built]);
        let steps = core::iter::repeat_with(|| remains.free(10)).take_while(|more| *more).count();
        prop_assert!(steps <= nodes + model.len() + TINY.packed);
    }
}

/// The bytes that a tree's records and leaves take, including the allocator's rounding.
fn footprint(tree: &Tree) -> usize {
    fn of_node(node: &Node) -> usize {
        match node {
            Node::Leaf(leaf) => leaf.footprint(),
            Node::Inner(inner) => inner.children().map(|child| size_of::<Node>() + of_node(child)).sum(),
        }
    }
    of_node(&tree.root) + tree.heap.slabs.iter().map(slab::Slab::footprint).sum::<usize>()
}

/// Asserts that the tree takes at most 4 % more than its keys and values, plus `overhead` bytes per record.
#[track_caller]
fn assert_compact(tree: &Tree, overhead: u64) {
    let held = footprint(tree) as u64;
    let bytes = tree.bytes();
    let len = tree.len();
    assert!(held <= bytes * 104 / 100 + overhead * len, "{held} bytes hold {len} records of {bytes} bytes");
}

fn number(key: u64) -> [u8; 16] {
    *format!("{key:016}").as_bytes().first_chunk().unwrap()
}

#[test]
fn memory_overhead_stays_low_after_inserts_and_removals() {
    let version = Version { group: HOME, index: LogIndex(1) };
    let mut rng = Rng::from_u64(5);
    let orders: [Box<dyn FnMut(u64) -> u64>; 3] =
        [Box::new(|n| n), Box::new(|n| 1_000_000 - n), Box::new(move |_| rng.below(1_000_000))];
    for mut order in orders {
        let mut tree = Tree::new(HOME, Shape::DEFAULT);
        for n in 0..20_000 {
            tree.put(&number(order(n)), version, Contents::Copy(&[7; 100]));
        }
        assert_compact(&tree, 14);
        let keys: Vec<_> = tree.iter(None).map(|record| record.key.to_vec()).collect();
        for key in &keys {
            tree.put(key, version, Contents::Copy(&[7; 40]));
        }
        assert_compact(&tree, 18);
        for key in keys.iter().filter(|key| key[15] != b'0') {
            tree.update(key, |_| (Change::Remove, ()));
        }
        assert_compact(&tree, 28);
    }
}

#[test]
fn overwrites_with_random_value_sizes_do_not_fragment_memory() {
    let mut rng = Rng::from_u64(6);
    let mut tree = Tree::new(HOME, Shape::DEFAULT);
    for n in 0..200_000 {
        let value = vec![1; rng.below(300) as usize];
        let version = Version { group: HOME, index: LogIndex(n) };
        tree.put(&number(rng.below(20_000)), version, Contents::Copy(&value));
    }
    assert_compact(&tree, 36);
}

#[test]
fn emptied_slabs_release_their_cells_and_can_be_filled_again() {
    let version = Version { group: HOME, index: LogIndex(1) };
    let mut tree = Tree::new(HOME, Shape::DEFAULT);
    let mut model = Model::new();
    for count in [1, 4, 20] {
        // The growing values pass through the size classes, and end as large records.
        for len in (0..=packed::CELL_MAX).step_by(16) {
            for key in 0..count {
                run(&mut tree, &mut model, &Step::Put(vec![key], vec![key; len], version));
            }
        }
        check(&tree, &model);
        (0..count).for_each(|key| run(&mut tree, &mut model, &Step::Remove(vec![key])));
        for emptied in &tree.heap.slabs {
            assert_eq!(emptied.footprint(), size_of::<slab::Slab>(), "after {count} records");
        }
    }
}

/// A pass that empties the place of each record's value, as if it were a page.
fn defrag_of_values(tree: &Tree) -> Defrag {
    let values = tree.iter(None).filter(|record| record.packed_size() == 0).map(|record| record.value);
    Defrag::new(values.map(|value| value.as_ptr().addr()..value.as_ptr().addr() + 1).collect())
}

#[test]
fn defragmenting_moves_large_values_in_bounded_steps_unless_they_are_shared() {
    let version = Version { group: HOME, index: LogIndex(1) };
    let mut tree = Tree::new(HOME, Shape::DEFAULT);
    (0..1000).for_each(|key| tree.put(&number(key), version, Contents::Copy(&[key as u8; 5000])));
    let shared = tree.get(&number(7)).unwrap().share();
    let mut defrag = defrag_of_values(&tree);
    let mut is_finished = false;
    while !is_finished {
        let before = defrag.moved();
        defrag.allow(100);
        is_finished = tree.defragment(&mut defrag);
        assert!(defrag.moved() - before <= 50_000);
    }
    assert!(defrag.moved() >= 999 * 5000);
    assert_eq!(tree.get(&number(7)).unwrap().value.as_ptr(), shared.as_ptr());
    assert!((0..1000).all(|key| tree.get(&number(key)).unwrap().value == [key as u8; 5000]));
}

#[test]
fn defragmenting_between_writes_changes_no_record() {
    let mut rng = Rng::from_u64(7);
    let mut tree = Tree::new(HOME, TINY);
    let mut model = Model::new();
    let mut moved = 0;
    for index in 0..20 {
        // Tiny pages around all allocations that the tree is likely to have.
        let starts = tree.iter(None).map(|record| record.key.as_ptr().addr() >> 16 << 16);
        let starts: std::collections::BTreeSet<usize> = starts.collect();
        let pages = starts.into_iter().flat_map(|start| (start..start + (1 << 16)).step_by(16));
        let mut defrag = Defrag::new(pages.map(|start| start..start + 16).collect());
        let mut is_finished = false;
        while !is_finished {
            for _ in 0..3 {
                let key = number(rng.below(500)).to_vec();
                let value = vec![rng.below(256) as u8; rng.below(60) as usize];
                let version = Version { group: HOME, index: LogIndex(index) };
                let step = if rng.chance(0.3) { Step::Remove(key) } else { Step::Put(key, value, version) };
                run(&mut tree, &mut model, &step);
            }
            defrag.allow(1 + rng.below(8) as usize);
            is_finished = tree.defragment(&mut defrag);
        }
        moved += defrag.moved();
        check(&tree, &model);
    }
    assert!(moved > 0);
}

#[test]
fn large_values_are_shared_and_not_copied() {
    let version = Version { group: HOME, index: LogIndex(1) };
    let mut tree = Tree::new(HOME, Shape::DEFAULT);
    tree.put(b"k", version, Contents::Copy(&[9; 5000]));
    let one = tree.get(b"k").unwrap().share();
    let two = tree.get(b"k").unwrap().share();
    assert_eq!(one.as_ptr(), two.as_ptr());
    let mut other = Tree::new(HOME, Shape::DEFAULT);
    other.put(b"k", version, Contents::of(&tree.get(b"k").unwrap()));
    assert_eq!(other.get(b"k").unwrap().share().as_ptr(), one.as_ptr());
    assert_eq!(other.get(b"k"), tree.get(b"k"));
}

/// Covers nodes with more than eight slots, keys that differ at or just past the cached head bytes, sequential and
/// random access, and in-place overwrites.
#[test]
fn wide_nodes_find_keys_with_long_shared_prefixes() {
    for (seed, shape) in
        (0..).zip([Shape { slots: 6, fanout: 40, packed: 48 }, Shape { slots: 50, fanout: 20, packed: 512 }])
    {
        let mut tree = Tree::new(HOME, shape);
        let mut model = Model::new();
        let mut rng = Rng::from_u64(seed);
        let mut number = 0;
        for index in 0..30_000 {
            number = if rng.chance(0.8) { (number + 1) % 3000 } else { rng.below(3000) as u16 };
            let family = usize::from(number / 300);
            let key = [
                vec![family as u8; 10 + family],
                number.to_be_bytes().to_vec(),
                vec![0; rng.below(2) as usize],
            ]
            .concat();
            let version =
                Version { group: if rng.chance(0.9) { HOME } else { GroupId(9) }, index: LogIndex(index) };
            let value = vec![index as u8; if rng.chance(0.9) { 8 } else { 4 }];
            let goes = rng.chance(if index < 20_000 { 0.1 } else { 0.9 });
            run(
                &mut tree,
                &mut model,
                &if goes { Step::Remove(key) } else { Step::Put(key, value, version) },
            );
        }
        check(&tree, &model);
        assert!(model.keys().all(|key| tree.get(key).is_some()));
    }
}

#[test]
fn memory_overhead_is_low_for_small_and_large_values() {
    let version = Version { group: HOME, index: LogIndex(1) };
    let mut rng = Rng::from_u64(7);
    for len in [0, 14, 100, 128, 256, 300, 512, 1000, 1024, 1500, 2000, 4096] {
        let mut tree = Tree::new(HOME, Shape::DEFAULT);
        let value = vec![7; len];
        (0..5000).for_each(|_| tree.put(&rng.bytes::<16>(), version, Contents::Copy(&value)));
        assert_compact(&tree, 18);
    }
}

#[test]
fn records_of_every_size_and_header_layout_read_back_unchanged() {
    let mut tree = Tree::new(HOME, Shape::DEFAULT);
    let mut model = Model::new();
    for len in 0..packed::CELL_MAX + 2 {
        for key_len in [0, 1, 255, 256, 257] {
            for (group, index) in
                [(HOME, u32::MAX.into()), (HOME, 1 << 32), (GroupId(0), 0), (GroupId(9), u64::MAX)]
            {
                let version = Version { group, index: LogIndex(index) };
                run(&mut tree, &mut model, &Step::Put(vec![1; key_len], vec![len as u8; len], version));
            }
        }
    }
    check(&tree, &model);
}

#[test]
fn a_slab_grows_into_huge_pages_and_releases_them() {
    let version = Version { group: HOME, index: LogIndex(1) };
    let mut tree = Tree::new(HOME, Shape::DEFAULT);
    let count = cells::HUGE_FROM as u64 / 1600;
    (0..count).for_each(|n| tree.put(&number(n), version, Contents::Copy(&number(n).repeat(125))));
    (0..count).filter(|n| n % 4 != 0).for_each(|n| tree.update(&number(n), |_| (Change::Remove, ())));
    let intact = tree.iter(None).filter(|record| record.value == record.key.repeat(125));
    assert_eq!(intact.count() as u64, count.div_ceil(4));
    assert_compact(&tree, 28);
}

#[test]
fn a_prefetch_leaves_a_hint_even_if_many_keys_share_a_head() {
    let mut tree = Tree::new(HOME, Shape::DEFAULT);
    let keys: Vec<_> = (0..1000).map(|n| format!("user:{}:field:{}", n / 20, n % 20).into_bytes()).collect();
    keys.iter()
        .for_each(|key| tree.put(key, Version { group: HOME, index: LogIndex(1) }, Contents::Copy(key)));
    for key in &keys {
        Lookup::prefetch_all([tree.lookup(key)].into_iter());
        assert_eq!(tree.hints.find(key, &tree.heap).unwrap().1.value, key);
        tree.update(key, |_| (Change::Remove, ()));
        assert_eq!(tree.get(key), None, "the outdated hint must not revive the record");
    }
}

#[test]
fn a_tree_with_few_leaves_of_long_records_is_divided_by_bytes() {
    let mut tree = Tree::new(HOME, Shape::DEFAULT);
    let version = Version { group: HOME, index: LogIndex(1) };
    (0..2000).for_each(|n| tree.put(&number(n), version, Contents::Copy(&[7; 1000])));
    assert_eq!((tree.dividers(64, 16).len(), tree.dividers(2, 16).len()), (6, 1));
    assert!(rebuilt(&tree, 64, Shape::DEFAULT).iter(None).eq(tree.iter(None)));
}
