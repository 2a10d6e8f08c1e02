//! Checks the memory that trees take, and that they count it.

use super::*;

/// The bytes that a tree's blocks and leaves take, including the allocator's rounding.
fn footprint(tree: &Tree) -> u64 {
    let leaves = leaves(&tree.root).into_iter().map(|leaf| size_of::<Node>() + leaf.footprint());
    leaves.chain(tree.heap.slabs.iter().map(slab::Slab::footprint)).sum::<usize>() as u64
}

/// Asserts that the tree takes at most this many bytes per record, and counts about what it takes.
#[track_caller]
fn assert_compact(tree: &Tree, bytes: u64) {
    let held = footprint(tree);
    let records = tree.main().len();
    assert!(held <= bytes * records, "{held} bytes hold {records} records");
    assert!(held.abs_diff(tree.memory()) <= held / 8 + 32_768, "{held} bytes count as {}", tree.memory());
}

fn put(tree: &mut Tree, key: &[u8], index: u64, value: usize) {
    tree.put(Column::Main, key, at(index), Contents::Copy(&vec![7; value]));
}

#[test]
#[ignore = "tests/run full-size"]
fn memory_overhead_stays_low_after_inserts_and_removals() {
    let mut rng = Rng::from_u64(5);
    let orders: [Box<dyn FnMut(u64) -> u64>; 3] =
        [Box::new(|n| n), Box::new(|n| 1_000_000 - n), Box::new(move |_| rng.below(1_000_000))];
    for mut order in orders {
        let mut tree = Tree::new(HOME, Shape::DEFAULT);
        (0..40_000).for_each(|n| put(&mut tree, &number(order(n)), n, 100));
        assert_compact(&tree, 128);
        let keys: Vec<_> = tree.iter_all(None).map(|record| record.key).collect();
        (0..).zip(&keys).for_each(|(n, key)| put(&mut tree, key, n, 40));
        assert_compact(&tree, 76);
        for key in keys.iter().filter(|key| key[15] != b'0') {
            tree.update(Column::Main, key, |_| (Change::Remove, ()));
        }
        assert_compact(&tree, 80);
    }
}

#[test]
fn the_high_indexes_of_a_restored_cluster_take_no_more_memory() {
    let memory = |first: u64| {
        let mut tree = Tree::new(HOME, Shape::DEFAULT);
        // The tree has been used before.
        put(&mut tree, b"old", 1, 1);
        tree.update(Column::Main, b"old", |_| (Change::Remove, ()));
        let mut heap = Heap::new(HOME, Shape::DEFAULT);
        let mut run = Run::new(None);
        for n in 0..5000 {
            let index = first + (n + 2500) % 5000;
            put(&mut tree, &number(n), index, 1);
            run.push(&mut heap, &number(n), at(index), Contents::Copy(b"v")).unwrap();
        }
        [tree.memory(), Tree::join(heap, [&mut run]).memory()]
    };
    assert_eq!(memory((1 << 52) + (7 << 31) - 100), memory(0));
}

#[test]
#[ignore = "tests/run full-size"]
fn lists_fill_their_blocks_at_both_ends_beside_other_lists() {
    for is_descending in [false, true] {
        let mut tree = Tree::new(HOME, Shape::DEFAULT);
        for count in 0..3000_u64 {
            let position = if is_descending { (1 << 63) - count } else { (1 << 63) + count };
            (0..20).for_each(|list| {
                put(&mut tree, &[&[0, 0, list][..], &position.to_be_bytes()].concat(), 1, 12)
            });
        }
        assert_compact(&tree, 19);
    }
}

#[test]
#[ignore = "tests/run full-size"]
fn blocks_of_long_keys_are_merged_after_removals() {
    let mut tree = Tree::new(HOME, Shape::DEFAULT);
    let key = |n| [&[b'p'; 230][..], &number(n)].concat();
    (0..40_000).for_each(|n| put(&mut tree, &key(n), n, 1));
    (0..40_000)
        .filter(|n| n % 20 != 0)
        .for_each(|n| tree.update(Column::Main, &key(n), |_| (Change::Remove, ())));
    assert_compact(&tree, 100);
}

#[test]
#[ignore = "tests/run full-size"]
fn the_columns_of_a_key_store_it_once() {
    for value in [0, 100, 1000] {
        let mut trees = [(); 2].map(|()| Tree::new(HOME, Shape::DEFAULT));
        let mut rng = Rng::from_u64(8);
        for index in 0..10_000 {
            let key = [rng.bytes::<32>(), rng.bytes::<32>()].concat();
            trees[1].put(Column::Head, &key, at(index), Contents::Copy(&[1; 8]));
            trees.iter_mut().for_each(|tree| put(tree, &key, index, value));
            trees[1].put(Column::Deadline, &key, at(index), Contents::Copy(&[1; 8]));
        }
        let added = (footprint(&trees[1]) - footprint(&trees[0])) / 10_000;
        assert!(added < 64, "two columns of 8 bytes add {added} bytes to a value of {value}");
    }
}

#[test]
#[ignore = "tests/run full-size"]
fn overwrites_with_random_value_sizes_do_not_fragment_memory() {
    let mut rng = Rng::from_u64(6);
    let mut tree = Tree::new(HOME, Shape::DEFAULT);
    (0..200_000).for_each(|n| put(&mut tree, &number(rng.below(20_000)), n, rng.below(300) as usize));
    assert_compact(&tree, 16 + 150 + 36);
}

#[test]
#[ignore = "tests/run full-size"]
fn memory_overhead_is_low_for_small_and_large_values() {
    let mut rng = Rng::from_u64(7);
    for len in [0, 14, 100, 128, 256, 300, 512, 1000, 1024, 1500, 2000, 4096] {
        let mut tree = Tree::new(HOME, Shape::DEFAULT);
        (0..10_000).for_each(|n| put(&mut tree, &rng.bytes::<16>(), n, len));
        assert_compact(&tree, (16 + len as u64) * 104 / 100 + 32);
    }
}

#[test]
fn emptied_slabs_release_their_cells_and_can_be_filled_again() {
    let mut tree = Tree::new(HOME, Shape::DEFAULT);
    let mut model = Model::new();
    for count in [1, 4, 20] {
        // The growing values pass through the size classes, and end as large records.
        for len in (0..PACKED_BYTES_MAX + 16).step_by(16) {
            for key in 0..count {
                run(&mut tree, &mut model, &Step::Put(Column::Main, vec![key], vec![key; len], at(1)));
            }
        }
        check(&tree, &model);
        (0..count).for_each(|key| run(&mut tree, &mut model, &Step::Remove(Column::Main, vec![key])));
        for emptied in &tree.heap.slabs {
            assert!(emptied.footprint() <= size_of::<slab::Slab>() + 32, "after {count} records");
        }
    }
}

#[test]
fn a_slab_grows_into_huge_pages_and_releases_them() {
    let mut tree = Tree::new(HOME, Shape::DEFAULT);
    let count = cells::HUGE_FROM as u64 / 1600;
    (0..count)
        .for_each(|n| tree.put(Column::Main, &number(n), at(1), Contents::Copy(&number(n).repeat(125))));
    for n in (0..count).filter(|n| n % 4 != 0) {
        tree.update(Column::Main, &number(n), |_| (Change::Remove, ()));
    }
    let intact = tree.iter_all(None).filter(|record| record.value == record.key.repeat(125));
    assert_eq!(intact.count() as u64, count.div_ceil(4));
    assert_compact(&tree, 2125);
}

#[test]
fn defragmenting_moves_large_values_in_bounded_steps_unless_they_are_shared() {
    let mut tree = Tree::new(HOME, Shape::DEFAULT);
    (0..1000).for_each(|key| tree.put(Column::Main, &number(key), at(1), Contents::Copy(&[key as u8; 5000])));
    let shared = tree.main().get(&number(7)).unwrap().share();
    // The pass empties the place of each value, as if it were a page.
    let places = tree.iter_all(None).map(|record| record.value.as_ptr().addr());
    let mut defrag = Defrag::new(places.map(|start| start..start + 1).collect());
    let mut is_finished = false;
    while !is_finished {
        let before = defrag.moved();
        defrag.allow(100);
        is_finished = tree.defragment(&mut defrag);
        assert!(defrag.moved() - before <= 50_000);
    }
    assert!(defrag.moved() >= 999 * 5000);
    assert_eq!(tree.main().get(&number(7)).unwrap().value.as_ptr(), shared.as_ptr());
    assert!((0..1000).all(|key| tree.main().get(&number(key)).unwrap().value == [key as u8; 5000]));
}
