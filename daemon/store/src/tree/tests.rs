//! Tests the tree against `BTreeMap`.

mod memory;

use std::collections::BTreeMap;

use haystack_kit::scaled;
use haystack_wire::ids::LogIndex;
use haystack_wire::layout::size::{BLOCK_OVERHEAD, RECORD_OVERHEAD};
use haystack_wire::rng::Rng;
use proptest::prelude::*;

use super::block::Block;
use super::*;

const HOME: GroupId = GroupId(3);

const fn at(index: u64) -> Version {
    Version { group: HOME, index: LogIndex(index) }
}

fn number(key: u64) -> [u8; 16] {
    *format!("{key:016}").as_bytes().first_chunk().unwrap()
}

#[derive(Clone, Debug)]
enum Step {
    Put(Column, Vec<u8>, Vec<u8>, Version),
    /// Puts this many ascending keys that begin with the given one.
    PutRun(Vec<u8>, u8, Version),
    Remove(Column, Vec<u8>),
    /// Removes this many records of all columns, from the key on.
    RemoveRun(Vec<u8>, usize),
    Keep(Column, Vec<u8>),
}

fn version() -> impl Strategy<Value = Version> {
    let group = prop_oneof![9 => Just(3), 1 => 0u32..9, 1 => any::<u32>()];
    let timed = (1u64 << 52)..(1 << 52) + (1 << 33);
    let index =
        prop_oneof![6 => 0..3u64, 1 => 0..1u64 << 32, 1 => 0..1u64 << 41, 2 => timed, 1 => any::<u64>()];
    (group, index).prop_map(|(group, index)| Version { group: GroupId(group), index: LogIndex(index) })
}

/// Generates keys that share long prefixes, are prefixes of each other, are empty, contain zero bytes or are large.
fn key() -> impl Strategy<Value = Vec<u8>> {
    prop_oneof![
        8 => (0u32..150).prop_map(|n| format!("user:{n:06}").into_bytes()),
        4 => proptest::collection::vec(0u8..3, 0..6),
        2 => (0u32..40, 62..100usize).prop_map(|(n, len)| [vec![b'p'; len], n.to_be_bytes().to_vec()].concat()),
        2 => any::<u32>().prop_map(|n| n.to_le_bytes().to_vec()),
    ]
}

fn column() -> impl Strategy<Value = Column> {
    prop_oneof![3 => Just(Column::Main), 1 => Just(Column::Deadline), 1 => Just(Column::Head)]
}

fn step() -> impl Strategy<Value = Step> {
    let value = prop_oneof![
        3 => Just(vec![7; 4]),
        3 => proptest::collection::vec(any::<u8>(), 0..30),
        1 => (0..300usize).prop_map(|len| vec![len as u8; len]),
    ];
    prop_oneof![
        20 => (column(), key(), value, version()).prop_map(|(at, key, value, version)| Step::Put(at, key, value, version)),
        2 => (key(), 0..40u8, version()).prop_map(|(key, count, version)| Step::PutRun(key, count, version)),
        10 => (column(), key()).prop_map(|(column, key)| Step::Remove(column, key)),
        1 => (key(), 0..60usize).prop_map(|(key, count)| Step::RemoveRun(key, count)),
        3 => (column(), key()).prop_map(|(column, key)| Step::Keep(column, key)),
    ]
}

fn shape() -> impl Strategy<Value = Shape> {
    let medium = Shape { slots: 4, fanout: 4, block: 127, records: 9, packed: 287 };
    prop_oneof![Just(Shape::TINY), Just(medium), Just(Shape { slots: 5, fanout: 4, ..Shape::DEFAULT })]
}

type Held = (Vec<u8>, Version);
type Model = BTreeMap<(Vec<u8>, Column), Held>;

fn held(stored: Stored<'_>) -> Held {
    assert_eq!(stored.share(), stored.value);
    (stored.value.to_vec(), stored.version)
}

fn shown(records: Iter<'_>) -> Vec<(Vec<u8>, Held)> {
    records.map(|record| (record.key.to_vec(), held(record.stored))).collect()
}

fn column_of(model: &Model, column: Column) -> Vec<(Vec<u8>, Held)> {
    let records = model.iter().filter(|((_, of), _)| *of == column);
    records.map(|((key, _), held)| (key.clone(), held.clone())).collect()
}

fn run(tree: &mut Tree, model: &mut Model, step: &Step) {
    // Some steps follow a fresh hint, and the others find an outdated hint or none.
    if let Step::Put(_, key, ..) | Step::Remove(_, key) | Step::Keep(_, key) = step
        && model.len().is_multiple_of(3)
    {
        Lookup::prefetch_all([tree.lookup(key)].into_iter());
    }
    match step {
        Step::Put(column, key, value, version) => {
            // A read leaves a finger for the write, and the write leaves one for the reads after it.
            let check_key = |tree: &Tree, model: &Model| {
                for column in Column::ALL.into_iter().cycle().skip(model.len() % 3).take(model.len() % 4) {
                    assert_eq!(
                        tree.view(column).get(key).map(held).as_ref(),
                        model.get(&(key.clone(), column))
                    );
                }
            };
            check_key(tree, model);
            let change = Change::Put(*version, Contents::Copy(value));
            let seen = tree.update(*column, key, |old| (change, old.map(held)));
            assert_eq!(seen, model.insert((key.clone(), *column), (value.clone(), *version)));
            check_key(tree, model);
        }
        Step::PutRun(start, count, version) => {
            for last in 0..*count {
                let key = [start, &[last][..]].concat();
                run(tree, model, &Step::Put(Column::Main, key, vec![last; 2], *version));
            }
        }
        Step::Remove(column, key) => {
            let seen = tree.update(*column, key, |old| (Change::Remove, old.map(held)));
            assert_eq!(seen, model.remove(&(key.clone(), *column)));
        }
        Step::RemoveRun(from, count) => {
            let mut seen = Vec::new();
            tree.remove_while(from, |key, stored| {
                seen.push((key.to_vec(), held(stored)));
                seen.len() <= *count
            });
            let later = model.range((from.clone(), Column::Main)..).take(count + 1);
            let (names, expected): (Vec<_>, Vec<_>) =
                later.map(|(name, held)| (name.clone(), (name.0.clone(), held.clone()))).unzip();
            assert_eq!(seen, expected);
            names.iter().take(*count).for_each(|name| drop(model.remove(name)));
        }
        Step::Keep(column, key) => {
            let seen = tree.update(*column, key, |old| (Change::Keep, old.map(held)));
            assert_eq!(seen.as_ref(), model.get(&(key.clone(), *column)));
            assert_eq!(tree.view(*column).get(key).map(held), seen);
        }
    }
}

fn leaves(node: &Node) -> Vec<&Leaf> {
    match node {
        Node::Leaf(leaf) => vec![leaf],
        Node::Inner(inner) => inner.children().flat_map(leaves).collect(),
    }
}

/// Checks the blocks against their limits, their slots and the counted memory.
fn check_blocks(tree: &Tree) {
    let mut memory = 0;
    let mut has_detached_columns = false;
    for leaf in leaves(&tree.root) {
        for slot in 0..leaf.len() {
            has_detached_columns |= leaf.first(slot, &tree.heap).column != Column::Main;
            memory += match tree.heap.block(leaf.address(slot)) {
                Block::Packed(packed) => {
                    let len = packed.bytes.len();
                    assert_eq!(packed.counts_before(len), leaf.counts(slot));
                    let records = leaf.counts(slot).into_iter().map(usize::from).sum();
                    assert!(tree.shape().allows(len, records, || packed.has_one_key()));
                    len as u64 + BLOCK_OVERHEAD
                }
                Block::Large(large) => (large.key.len() + large.value.len()) as u64 + RECORD_OVERHEAD,
            };
        }
    }
    assert_eq!(tree.heap.memory(), memory);
    assert_eq!(tree.heap.has_detached_columns(), has_detached_columns);
}

fn check(tree: &Tree, model: &Model) {
    check_blocks(tree);
    let all: Vec<_> = model.iter().map(|((key, _), held)| (key.clone(), held.clone())).collect();
    assert_eq!(shown(tree.iter_all(None)), all);
    for column in Column::ALL {
        let view = tree.view(column);
        let expected = column_of(model, column);
        assert_eq!(shown(view.iter(None)), expected);
        for (rank, (key, value)) in (0..).zip(&expected) {
            assert_eq!((view.rank(key), &view.select(rank).unwrap().key[..]), (rank, &key[..]));
            assert_eq!(view.get(key).map(held).as_ref(), Some(value));
        }
        let bytes = expected.iter().map(|(key, (value, _))| (key.len() + value.len()) as u64).sum();
        assert_eq!(view.size(), Size { records: expected.len() as u64, bytes });
        assert_eq!((tree.root.records()[column as usize], view.select(view.len())), (view.len(), None));
    }
}

/// Checks the reads that begin at a key, which need not exist.
fn probe(tree: &Tree, model: &Model, key: &[u8]) {
    let later = model.keys().filter(|(other, _)| &other[..] > key).count();
    assert_eq!(tree.iter_all(Some(key)).count(), later);
    for column in Column::ALL {
        let view = tree.view(column);
        let expected = column_of(model, column);
        let rank = expected.partition_point(|(other, _)| &other[..] < key);
        let found = model.get(&(key.to_vec(), column));
        let both = tree.main().get(key).map(|record| (record, view.get(key)));
        assert_eq!(tree.main().get_with(key, column), both);
        assert_eq!((view.rank(key), view.get(key).map(held).as_ref()), (rank as u64, found));
        assert_eq!(shown(view.iter_from(key)), expected[rank..]);
        assert_eq!(shown(view.iter_at(rank as u64)), expected[rank..]);
        assert_eq!(shown(view.iter(Some(key))), expected[rank + usize::from(found.is_some())..]);
    }
}

fn nodes(node: &Node) -> usize {
    match node {
        Node::Leaf(_) => 1,
        Node::Inner(inner) => 1 + inner.children().map(nodes).sum::<usize>(),
    }
}

#[test]
fn an_emptied_tree_shrinks_whatever_the_order_of_removal() {
    for seed in 0..scaled(1_500) {
        let mut tree = Tree::new(HOME, Shape::TINY);
        let mut rng = Rng::from_u64(seed);
        let mut keys: Vec<[u8; 2]> = (0..200_u16).map(u16::to_be_bytes).collect();
        rng.shuffle(&mut keys);
        keys.iter().for_each(|key| tree.put(Column::Main, key, at(1), Contents::Copy(&[0; 20])));
        match seed % 3 {
            0 => keys.sort_unstable(),
            1 => rng.shuffle(&mut keys),
            _ => tree.remove_while(&[], |_, _| true),
        }
        keys.iter().for_each(|key| tree.update(Column::Main, key, |_| (Change::Remove, ())));
        assert_eq!((nodes(&tree.root), tree.heap.memory()), (1, 0), "seed {seed}");
    }
}

/// Rebuilds the main column of a tree by bulk loading the ranges between its dividers.
fn rebuilt(tree: &Tree, most: usize) -> Tree {
    let dividers = tree.main().dividers(most, 1000);
    assert!(dividers.is_sorted_by(|a, b| a < b) && dividers.len() < most.max(1));
    let lows = core::iter::once(None).chain(dividers.iter().copied().map(Some));
    let ends = dividers.iter().copied().map(Some).chain([None]);
    let mut runs: Vec<_> = lows.zip(ends).map(|ends| (ends, Run::new(ends.0))).collect();
    let mut heap = Heap::new(HOME, tree.shape());
    for ((low, end), run) in runs.iter_mut().rev() {
        let records = tree.main().iter_from(low.unwrap_or_default());
        for record in records.take_while(|record| end.is_none_or(|end| *record.key < *end)) {
            run.push(&mut heap, &record.key, record.version, record.contents()).unwrap();
            assert!(
                run.push(&mut heap, &record.key, at(1), Contents::Copy(&[])).is_err(),
                "the same key again"
            );
        }
        run.end(&mut heap, *end);
        assert!(run.push(&mut heap, &[255; 9], at(1), Contents::Copy(&[])).is_err(), "the run has ended");
    }
    Tree::join(heap, runs.iter_mut().map(|(_, run)| run))
}

proptest! {
    #![proptest_config(crate::tests::seeded(96))]

    #[test]
    fn tree_matches_btree_map(
        shape in shape(),
        steps in proptest::collection::vec(step(), 0..600),
        probes in proptest::collection::vec(key(), 8),
    ) {
        let mut tree = Tree::new(HOME, shape);
        let mut model = Model::new();
        for step in &steps {
            run(&mut tree, &mut model, step);
        }
        check(&tree, &model);
        probes.iter().for_each(|key| probe(&tree, &model, key));
        for (key, column) in model.keys().cloned().collect::<Vec<_>>() {
            run(&mut tree, &mut model, &Step::Remove(column, key));
        }
        check(&tree, &model);
        prop_assert_eq!(nodes(&tree.root), 1);
    }

    #[test]
    fn bulk_loaded_tree_matches_btree_map_under_further_changes(
        shape in shape(),
        steps in proptest::collection::vec(step(), 0..600),
        more in proptest::collection::vec(step(), 0..300),
        most in 0usize..90,
    ) {
        let mut tree = Tree::new(HOME, shape);
        let mut model = Model::new();
        for step in &steps {
            run(&mut tree, &mut model, step);
        }
        let mut built = rebuilt(&tree, most);
        for column in [Column::Deadline, Column::Head] {
            tree.view(column).iter(None).for_each(|row| built.put(column, &row.key, row.version, row.contents()));
        }
        check(&built, &model);
        for step in &more {
            run(&mut built, &mut model, step);
        }
        check(&built, &model);
        let nodes = nodes(&built.root);
        let mut remains = Remains::of([built]);
        let steps = core::iter::repeat_with(|| remains.free(10)).take_while(|more| *more).count();
        prop_assert!(steps <= nodes + model.len());
    }
}

#[test]
fn defragmenting_between_writes_changes_no_record() {
    let mut rng = Rng::from_u64(7);
    let mut tree = Tree::new(HOME, Shape::TINY);
    let mut model = Model::new();
    let mut moved = 0;
    for index in 0..20 {
        // Tiny pages around all allocations that the tree is likely to have.
        let starts = tree.iter_all(None).map(|record| record.value.as_ptr().addr() >> 16 << 16);
        let starts: std::collections::BTreeSet<usize> = starts.collect();
        let pages = starts.into_iter().flat_map(|start| (start..start + (1 << 16)).step_by(16));
        let mut defrag = Defrag::new(pages.map(|start| start..start + 16).collect());
        let mut is_finished = false;
        while !is_finished {
            for _ in 0..3 {
                let key = number(rng.below(500)).to_vec();
                let value = vec![rng.below(256) as u8; rng.below(90) as usize];
                let step = if rng.chance(0.3) {
                    Step::Remove(Column::Main, key)
                } else {
                    Step::Put(Column::Main, key, value, at(index))
                };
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
    let mut tree = Tree::new(HOME, Shape::DEFAULT);
    tree.put(Column::Main, b"k", at(1), Contents::Copy(&[9; 5000]));
    let stored = tree.main().get(b"k").unwrap();
    assert_eq!(stored.share().as_ptr(), stored.share().as_ptr());
    let mut other = Tree::new(HOME, Shape::DEFAULT);
    other.put(Column::Main, b"k", at(1), stored.contents());
    assert_eq!(other.main().get(b"k").unwrap().share().as_ptr(), stored.value.as_ptr());
    assert_eq!(other.main().get(b"k"), Some(stored));
}

/// Covers nodes with more than eight slots, keys that differ at or just past the cached head bytes, sequential and
/// random access, hints, and in-place overwrites.
#[test]
#[ignore = "tests/run full-size"]
fn wide_nodes_find_keys_with_long_shared_prefixes() {
    let shapes =
        [Shape { fanout: 40, ..Shape::TINY }, Shape { slots: 50, fanout: 20, ..Shape::TINY }, Shape::DEFAULT];
    for (seed, shape) in (0..).zip(shapes) {
        let mut tree = Tree::new(HOME, shape);
        let mut model = Model::new();
        let mut rng = Rng::from_u64(seed);
        let mut number = 0;
        for index in 0..40_000 {
            number = if rng.chance(0.8) { (number + 1) % 3000 } else { rng.below(3000) as u16 };
            let family = usize::from(number / 300);
            let tail = vec![0; rng.below(2) as usize];
            let key = [vec![family as u8; 10 + family], number.to_be_bytes().to_vec(), tail].concat();
            let group = if rng.chance(0.9) { HOME } else { GroupId(9) };
            let value = vec![index as u8; if rng.chance(0.9) { 8 } else { 4 }];
            let column = Column::ALL[rng.below(6).saturating_sub(3) as usize];
            let step = if rng.chance(if index < 30_000 { 0.1 } else { 0.9 }) {
                Step::Remove(column, key)
            } else {
                Step::Put(column, key, value, Version { group, index: LogIndex(index / 4) })
            };
            run(&mut tree, &mut model, &step);
            if index % 10_000 == 9999 {
                check(&tree, &model);
            }
        }
    }
}

#[test]
#[ignore = "tests/run full-size"]
fn records_of_every_size_and_header_layout_read_back_unchanged() {
    let mut tree = Tree::new(HOME, Shape::DEFAULT);
    let mut model = Model::new();
    let versions = [
        (3, u32::MAX.into()),
        (3, 1 << 32),
        (0, 0),
        (3, 1 << 63),
        ((1 << 23) - 1, (1 << 40) - 1),
        (1 << 23, 1),
        (9, 1 << 40),
    ];
    for len in 0..PACKED_BYTES_MAX + 2 {
        for key_len in [0, 1, 63, 64, 128, 2030] {
            for (group, index) in versions {
                let version = Version { group: GroupId(group), index: LogIndex(index) };
                run(
                    &mut tree,
                    &mut model,
                    &Step::Put(Column::Main, vec![1; key_len], vec![len as u8; len], version),
                );
            }
        }
        check_blocks(&tree);
    }
    check(&tree, &model);
}

#[test]
fn a_prefetch_leaves_a_hint_even_if_many_keys_share_a_head() {
    let mut tree = Tree::new(HOME, Shape::DEFAULT);
    let keys: Vec<_> =
        (0..5000).map(|n| format!("user:{}:field:{}", n / 200, n % 200).into_bytes()).collect();
    keys.iter().for_each(|key| tree.put(Column::Main, key, at(1), Contents::Copy(key)));
    for key in &keys {
        Lookup::prefetch_all([tree.lookup(key)].into_iter());
        let (spot, block) = tree.hints.of(key).seek(Name::first(key), &tree.heap).unwrap();
        assert_eq!(block.stored(spot.position).unwrap().value, key);
        tree.update(Column::Main, key, |_| (Change::Remove, ()));
        assert_eq!(tree.main().get(key), None, "the outdated hint must not revive the record");
    }
}

#[test]
fn a_tree_with_few_leaves_of_long_records_is_divided_by_bytes() {
    let mut tree = Tree::new(HOME, Shape::DEFAULT);
    (0..2000).for_each(|n| tree.put(Column::Main, &number(n), at(1), Contents::Copy(&[7; 1000])));
    assert_eq!((tree.main().dividers(64, 16).len(), tree.main().dividers(2, 16).len()), (6, 1));
    assert!(rebuilt(&tree, 64).iter_all(None).eq(tree.iter_all(None)));
}
