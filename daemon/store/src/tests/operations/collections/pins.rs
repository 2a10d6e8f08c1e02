//! A pinned collection reads as it did, whatever happens to it.

use haystack_kit::scaled;
use haystack_wire::message::fetch::Pinning;
use haystack_wire::message::rows::Excerpt;
use haystack_wire::rng::Rng;

use super::*;

const WANTED: [Wanted; 1] = [Wanted { key: A, needs_value: false }];

fn selections(rng: &mut Rng) -> Vec<Selector> {
    let mut selects = Vec::new();
    for from in [End::Front, End::Back].repeat(20) {
        let index = Index::Order;
        let subkey = Bytes::from((rng.below(700) as u32).to_be_bytes().to_vec());
        selects.push(Select::Range { index, from, skip: rng.below(500), count: rng.below(200) });
        selects.push(Select::Rank { index, subkey: subkey.clone() });
        selects.push(Select::Row { index, subkey });
    }
    selects.into_iter().map(|select| Selector::Rows(Selection { key: 0, select, ahead: 2 })).collect()
}

fn read(store: &Store, selections: &[Selector]) -> (Observed, Vec<Excerpt>) {
    let mut observed = [store.keys().observe(&A, false, 0)];
    let mut budget = FetchBudget::new(TRANSACTION_BYTES_MAX);
    let excerpts =
        store.collections().excerpts(&WANTED, &mut observed, selections, store.clock(), &mut budget);
    (observed[0].clone(), excerpts)
}

/// Pins the list, and returns the selection that reads the pin.
fn pin(log: &mut Log) -> Selector {
    let Observed::Present(item) = log.store.keys().observe(&A, false, 0) else { panic!("no list") };
    log.store.pin(&WANTED, &[Selector::Pin(0, Pinning::Keep)], 0);
    Selector::Pin(0, Pinning::AsOf(item.version.index))
}

fn change(log: &mut Log, rng: &mut Rng) {
    let first = rng.below(650) as u32;
    let len = rng.chance(0.5).then(|| rng.below(30) as usize);
    let key = if rng.chance(0.8) { A } else { B };
    log.run(1, &key, edit(Base::Own, first..first + 1 + rng.below(40) as u32, len));
}

#[test]
fn a_pinned_collection_reads_the_same_through_edits_and_its_deletion() {
    for seed in 0..scaled(20) {
        let rng = &mut Rng::from_u64(seed);
        let mut log = Log::new();
        log.run(1, &if seed % 2 == 0 { B } else { C }, push(0..50));
        log.run(1, &A, push(100..600));
        (0..10).for_each(|_| change(&mut log, rng));
        let mut selections = selections(rng);
        let expected = read(&log.store, &selections);
        selections.push(pin(&mut log));
        for step in 0..30 {
            if step == 20 {
                log.run(1, &A, Action::Delete);
            }
            change(&mut log, rng);
            assert_eq!(read(&log.store, &selections), expected, "seed {seed}, step {step}");
        }
    }
}

#[test]
fn pins_that_share_old_rows_read_the_same_while_others_end() {
    for seed in 0..scaled(10) {
        let rng = &mut Rng::from_u64(seed);
        let mut log = Log::new();
        log.run(1, &A, push(100..600));
        let mut readers = Vec::new();
        for step in 0..60 {
            let mut selections = selections(rng);
            selections.truncate(6);
            let expected = read(&log.store, &selections);
            selections.push(pin(&mut log));
            readers.push((selections, expected));
            (0..rng.below(3)).for_each(|_| change(&mut log, rng));
            // The pins of the readers that have left end between those of the others.
            readers.retain(|_| rng.chance(0.92));
            log.store.expire_pins();
            for (selections, expected) in &readers {
                assert_eq!(read(&log.store, selections), *expected, "seed {seed}, step {step}");
                log.store.pin(&WANTED, selections, 0);
            }
        }
        (0..20).for_each(|_| log.store.expire_pins());
        assert_eq!(log.store.overlays().pinned_bytes(), 0);
    }
}

#[test]
fn a_write_is_copied_once_however_many_pins_precede_it() {
    let added = [1, 100].map(|pins| {
        let mut log = with_list(300);
        for at in 0..pins {
            log.run(1, &A, pop(at..at + 1));
            pin(&mut log);
        }
        let before = log.store.overlays().pinned_bytes();
        log.run(1, &A, pop(200..300));
        log.store.overlays().pinned_bytes() - before
    });
    assert!(added[0] > 0 && added[0] == added[1], "{added:?}");
}

#[test]
fn a_pin_ends_when_it_is_not_read_or_keeps_too_much() {
    let ends: [fn(&mut Log); 2] = [
        |log| (0..20).for_each(|_| log.store.expire_pins()),
        |log| {
            log.store.set_limits(Limits { overlay: 8 << 10, ..*log.store.limits() });
            log.run(1, &A, pop(1..100));
        },
    ];
    for end in ends {
        let mut log = with_list(200);
        let pinned = [pin(&mut log)];
        log.run(1, &A, pop(0..1));
        assert!(log.store.overlays().pinned_bytes() > 0);
        assert_ne!(read(&log.store, &pinned), read(&log.store, &[]));
        end(&mut log);
        assert_eq!(read(&log.store, &pinned), read(&log.store, &[]));
        assert_eq!(log.store.overlays().pinned_bytes(), 0);
    }
}
