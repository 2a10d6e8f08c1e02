//! Counting, choosing and evicting cached keys.

use std::sync::Arc;

use haystack_kit::scaled;
use haystack_wire::message::caches::{CacheRules, Victim};

use super::*;

const OWNER: &str = "job 10c4ed5a000000000000000000000001";

fn rules(texts: &[&str]) -> CacheRules {
    CacheRules::new(texts.iter().map(|text| text.parse().unwrap()).collect()).unwrap()
}

fn follow(log: &mut Log, texts: &[&str]) {
    log.store.rows_mut().set_rules(Some(&Arc::new(Rulebook::new(rules(texts)))));
}

/// Tells the store that it leads, and that each entry has taken a second.
fn lead(log: &mut Log) {
    let now = haystack_wire::Instant::from_nanos(log.next * 1_000_000_000);
    log.store.rows_mut().advance_recency(now, true);
}

/// All victims that a leader would choose now, or the `count` oldest.
fn victims(log: &mut Log, count: usize) -> Vec<Victim> {
    log.store.rows_mut().count_keys(usize::MAX);
    lead(log);
    log.store.keys().choose_victims(u64::MAX, count, 0, &mut Rng::from_u64(1), |_| false).0
}

fn names(victims: &[Victim]) -> Vec<Bytes> {
    victims.iter().map(|victim| victim.key.clone()).collect()
}

#[test]
fn totals_stay_exact_through_edits_evictions_and_splits_that_interleave_with_the_count() {
    for seed in 0..scaled(40) {
        let rng = &mut Rng::from_u64(seed);
        let mut log = Log::new();
        for _ in 0..120 {
            let key = key(true, rng.below(12) as usize);
            let time = log.next * SECOND;
            let value = ["value", OWNER][rng.below(2) as usize];
            match rng.below(12) {
                0 => follow(
                    &mut log,
                    [&["0"][..], &["0=volatile-lru", "0:{"], &["0:key"]][rng.below(3) as usize],
                ),
                1 | 2 => _ = log.store.rows_mut().count_keys(rng.below(8) as usize),
                3 => _ = log.run(time, &key, set(value, Expiry::After(rng.below(20_000) + 1))),
                4 => _ = log.plain(put(&key, value)),
                5 => {
                    _ = log.run(
                        time,
                        &key,
                        Action::Expire([Expiry::Never, Expiry::After(9000)][rng.below(2) as usize]),
                    )
                }
                6 => {
                    let (victims, _) = log.store.keys().choose_victims(1, 2, 0, rng, |_| false);
                    log.call(time, &Call::Evict(victims));
                }
                _ => random::step(&mut log, &mut random::Model::new(), rng),
            }
            assert!(log.store.rows().has_exact_totals(), "seed {seed}, entry {}", log.next);
        }
        let half = log.store.divide(LogIndex(log.next), Slot(8000), GroupId(4)).unwrap();
        for mut store in [log.store, half] {
            store.rows_mut().count_keys(usize::MAX);
            assert!(store.rows().has_exact_totals(), "seed {seed}");
        }
    }
}

#[test]
fn a_cache_of_long_values_counts_in_full_beside_short_keys_that_pack_well() {
    let mut log = Log::new();
    (0..5000).for_each(|number| _ = log.plain(put(&format!("{{bar}}short{number}").into(), "1")));
    let before = log.store.keys().record_bytes();
    follow(&mut log, &["0:{bar}cached"]);
    (0..10)
        .for_each(|number| _ = log.plain(put(&format!("{{bar}}cached{number}").into(), &"v".repeat(5000))));
    log.store.rows_mut().count_keys(usize::MAX);
    let cached = log.store.keys().record_bytes() - before;
    assert!(log.store.rows().evictable_bytes().abs_diff(cached) < cached / 50);
}

#[test]
fn the_longest_prefix_decides_which_keys_are_chosen() {
    let mut log = Log::new();
    log.transact(
        1,
        all([(A, push(0..9)), (B, set("b", Expiry::Never)), (C, set("c", Expiry::After(900)))]),
        false,
    );
    for (texts, expected) in [
        (&["0"][..], &[A, B, C][..]),
        (&["0=volatile-lru"], &[C]),
        (&["0", "0:{bar}b=volatile-lru"], &[A, C]),
        (&["0:{bar}a", "1"], &[A]),
    ] {
        follow(&mut log, texts);
        assert_eq!(names(&victims(&mut log, 9)), expected, "{texts:?}");
    }
}

#[test]
fn a_named_lock_is_neither_chosen_nor_counted_as_evictable() {
    for rule in ["0", "0=volatile-lru", "0:{bar}"] {
        let mut log = Log::new();
        log.run(1, &A, set(OWNER, Expiry::After(900)));
        follow(&mut log, &[rule]);
        assert_eq!(victims(&mut log, 9), []);
        log.run(1, &B, set(OWNER, Expiry::After(900)));
        assert_eq!(log.store.rows().evictable_bytes(), 0, "{rule}");
        log.run(1, &B, set("page", Expiry::Keep));
        assert_eq!(names(&victims(&mut log, 9)), [B], "{rule}");
        assert_eq!(log.store.rows().evictable_keys(), 1, "{rule}");
    }
}

#[test]
fn the_least_recently_used_key_goes_first() {
    let mut log = Log::new();
    follow(&mut log, &["0"]);
    [A, B, C].iter().for_each(|key| _ = log.plain(put(key, "v")));
    assert_eq!(names(&victims(&mut log, 1)), [A]);
    lead(&mut log);
    log.store.rows_mut().note_read(&A);
    assert_eq!(names(&victims(&mut log, 1)), [B]);
    log.run(1, &B, Action::Get);
    assert_eq!(names(&victims(&mut log, 1)), [C]);
}

#[test]
fn a_victim_stays_if_it_was_written_locked_or_persisted_since_it_was_chosen() {
    type Event = fn(&mut Log);
    let changes: [(Event, bool); 5] = [
        (|_| {}, false),
        (|log| _ = log.run(1, &A, set("new", Expiry::Keep)), true),
        (|log| _ = log.prepare(1, &A), true),
        (|log| _ = log.run(1, &A, Action::Expire(Expiry::Never)), true),
        (|log| log.store.rows_mut().set_rules(None), false),
    ];
    for (change, stays) in changes {
        let mut log = Log::new();
        follow(&mut log, &["0=volatile-lru"]);
        log.run(1, &A, set("old", Expiry::After(900)));
        let eviction = Call::Evict(victims(&mut log, 1));
        change(&mut log);
        let from = log.subscribe(1, EVERYTHING);
        log.call(1, &eviction);
        assert_eq!(log.store.keys().get(&A).is_some(), stays);
        assert_eq!(kinds(&log.store, from), Vec::from_iter((!stays).then_some(EventKind::Deleted)));
    }
}

#[test]
fn a_backup_without_caches_keeps_what_was_protected_at_its_freeze() {
    let mut log = Log::new();
    let timed = Expiry::After(900);
    log.transact(1, all([(A, set("a", timed)), (B, set("b", Expiry::Never)), (C, set("c", timed))]), false);
    log.store.backups().begin(7, LogIndex(log.next), 1);
    log.store.backups().omit(7, &rules(&["0=volatile-lru"]));
    log.transact(1, all([(A, Action::Expire(Expiry::Never)), (B, Action::Expire(timed))]), false);
    log.transact(1, all([A, B, C].map(|key| (key, Action::Delete))), false);
    let page = log.store.backups().page(7, None, usize::MAX).unwrap();
    assert_eq!(Vec::from_iter(page.entries.into_iter().map(|it| (it.key, it.item.ttl_ms))), [(B, None)]);
}

#[test]
fn reads_are_remembered_while_their_table_grows() {
    let mut log = Log::new();
    follow(&mut log, &["0"]);
    [A, B].iter().for_each(|key| _ = log.plain(put(key, "v")));
    log.store.rows_mut().count_keys(usize::MAX);
    lead(&mut log);
    (0..63).for_each(|n| _ = log.plain(put(&format!("{{bar}}new{n}").into(), "v")));
    log.store.rows_mut().note_read(&A);
    lead(&mut log);
    let oldest = names(&victims(&mut log, 14));
    assert!(oldest.contains(&B) && !oldest.contains(&A), "{oldest:?}");
}

#[test]
fn large_collections_are_spared_while_a_backup_keeps_their_rows() {
    let mut log = Log::new();
    follow(&mut log, &["0"]);
    log.transact(1, all([(A, push(0..1000)), (B, push(0..1000)), (C, push(0..10))]), false);
    log.store.backups().begin(7, LogIndex(log.next), 1);
    assert_eq!(names(&victims(&mut log, 9)), [A, B, C]);
    log.run(1, &A, Action::Delete);
    assert_eq!(names(&victims(&mut log, 9)), [C]);
}
