//! Flushes: tombstones, and the freeing of the keys that they hide.

use haystack_wire::database::Database;
use haystack_wire::message::flush::Flush;
use haystack_wire::named_lock::{is_owner, owner};
use haystack_wire::slot::SLOTS;
use haystack_wire::unacked::unacked_key;

use super::*;

const BACKUP: u64 = 7;

fn stored(database: u64, name: &str) -> Bytes {
    Database::new(database).unwrap().key(&bytes(name))
}

impl Log {
    fn with_all_slots(shape: Shape) -> Self {
        let mut log = Self {
            store: Store::with_shape(GROUP, Slot(0), Slot(SLOTS - 1), Limits::default(), shape),
            next: 0,
        };
        log.apply(&Command::OpenSession);
        log
    }

    fn with_keys(count: usize) -> Self {
        let mut log = Self::with_all_slots(Shape::DEFAULT);
        let value = set(&"v".repeat(100), Expiry::After(1000));
        log.transact(
            1,
            all((0..count).map(|number| (stored(0, &format!("k{number}")), value.clone()))),
            false,
        );
        log
    }

    /// Returns whether the flush was applied.
    fn flush(&mut self, time: u64, database: u64, prefix: &str) -> bool {
        self.flush_sparing(time, database, prefix, true)
    }

    fn flush_sparing(&mut self, time: u64, database: u64, prefix: &str, spares_locks: bool) -> bool {
        let mut flush = Flush::new(Slot(0), [(Database::new(database).unwrap(), bytes(prefix))]).unwrap();
        flush.spares_locks = spares_locks;
        let call = Call::Flush { session: id(0), seq: self.next, ack_below: self.next, flush };
        matches!(self.call(time, &call), Outcome::Executed { decision, .. } if Decision::is_then(&decision))
    }

    fn free_all(&mut self, time: u64) {
        while self.store.keys().frees_memory_soon() {
            self.call(time, &Call::Tick { free: 16 });
        }
    }
}

#[test]
fn a_backlog_of_expired_keys_is_not_counted() {
    let mut log = Log::with_keys(6000);
    log.run(2, &stored(0, "later"), set("v", Expiry::After(9000)));
    log.run(2, &stored(1, "permanent"), set("v", Expiry::Never));
    let counts = |log: &Log, time| {
        let census = log.store.keys().census(Slot(0), time).unwrap().databases;
        (log.store.keys().count(time), Vec::from_iter(census.iter().map(|it| (it.keys, it.expiring))))
    };
    assert_eq!(counts(&log, SECOND), (6002, vec![(6001, 6001), (1, 0)]));
    assert_eq!(counts(&log, SECOND + 1), (2, vec![(1, 1), (1, 0)]));
    assert!(log.flush(3, 0, "k1"));
    assert_eq!(counts(&log, SECOND + 1), (2, vec![(1, 1), (1, 0)]));
}

/// Everything that a reader can see.
fn contents(store: &Store) -> impl PartialEq + std::fmt::Debug + use<> {
    assert_eq!(store.collections().check(), Ok(()));
    let keys = store.keys();
    let listed = keys.list(ALL).0;
    let rows: Vec<Vec<_>> =
        listed.iter().map(|it| store.collections().rows_of(&it.key, Index::Order).collect()).collect();
    let census = keys.census(store.slots().first, store.clock()).unwrap().databases;
    (listed, rows, keys.count(store.clock()), Vec::from_iter(census.iter().map(|it| (it.keys, it.expiring))))
}

/// Applies a random step to both logs. The second deletes the keys of a flush by name.
fn step([log, model]: &mut [Log; 2], rng: &mut Rng) {
    let time = log.next * 1000;
    let database = rng.below(3);
    let name = format!("{}{}", ["a", "ab", "~", "{haystack}.script."][rng.below(4) as usize], rng.below(6));
    let key = stored(database, &name);
    let action = match rng.below(29) {
        0 | 1 => {
            let prefix = ["", "", "a", "ab", "{", "{haystack.db01.fa}"][rng.below(6) as usize];
            let spares_locks = rng.chance(0.8);
            let is_applied = log.flush_sparing(time, database, prefix, spares_locks);
            assert!(is_applied || !prefix.is_empty());
            let (listed, _) = model.store.keys().list(ALL);
            let data = listed.into_iter().filter(|it| !spares_locks || !is_owner(&it.item.value));
            let keys = data.map(|it| it.key).filter(|key| {
                is_applied
                    && Database::showing(key) == Database::new(database)
                    && key.starts_with(&stored(database, prefix))
            });
            return drop(model.transact(time, all(keys.map(|key| (key, Action::Delete))), false));
        }
        2 => return [log, model].into_iter().for_each(|it| _ = it.call(time, &Call::Tick { free: 1 })),
        3 => {
            log.store.rows_mut().prepare_split(Slot(8000), GroupId(4), rng.below(30) as usize);
            return;
        }
        4 => {
            return assert_eq!(
                log.plain(cas(&key, Expect::Absent, "1")),
                model.plain(cas(&key, Expect::Absent, "1"))
            );
        }
        5 => Action::Delete,
        6 | 7 => Action::Expire(Expiry::After(1 + rng.below(90))),
        8..12 => Action::Increment(1),
        12..17 => push(rng.below(9) as u32..9),
        24 => {
            return [log, model]
                .into_iter()
                .for_each(|it| _ = it.plain(Write::Put { key: key.clone(), value: owner("job", 1) }));
        }
        25.. => Action::Put { value: owner("job", 2), expiry: Expiry::After(1 + rng.below(90)) },
        _ => set("1", [Expiry::Keep, Expiry::After(1 + rng.below(90))][rng.below(2) as usize]),
    };
    // The primary partition of a participant's transaction owns only some slots.
    let is_participant = rng.chance(0.3) && (FIRST..=LAST).contains(&slot_of(&key));
    let [found, expected] =
        [log, model].map(|it| it.transact(time, all([(key.clone(), action.clone())]), is_participant));
    assert_eq!(found, expected);
}

#[test]
fn a_flush_equals_deleting_its_keys_through_snapshots_checkpoints_backups_and_splits() {
    for seed in 0..scaled(12) {
        let rng = &mut Rng::from_u64(seed);
        let mut logs = [Shape::TINY; 2].map(Log::with_all_slots);
        for _ in 0..5 {
            let index = LogIndex(logs[0].next);
            let id = logs[0].store.freeze(index);
            let frozen = contents(&logs[1].store);
            logs[0].store.begin_checkpoint(index);
            logs.iter_mut().for_each(|log| log.store.backups().begin(index.0, index, 0));
            for _ in 0..50 {
                step(&mut logs, rng);
                assert_eq!(contents(&logs[0].store), contents(&logs[1].store), "seed {seed}");
            }
            let [found, expected] =
                logs.each_mut().map(|log| log.store.backups().page(index.0, None, usize::MAX));
            assert_eq!(found, expected);
            let log = &mut logs[0];
            assert_eq!(contents(&restore(&log.store, id, &pull(&log.store, id, rng)).unwrap()), frozen);
            assert_eq!(contents(&read_checkpoint(log, id, |_| {})), frozen);
            log.store.thaw();
        }
        let [found, expected] = logs.map(|Log { mut store, next }| {
            let half = store.divide(LogIndex(next), Slot(8000), GroupId(4)).unwrap();
            [store, half].map(|store| {
                let before = contents(&store);
                let mut log = Log { store, next: next + 1 };
                log.free_all(1);
                assert!(!log.store.keys().is_flushing() && contents(&log.store) == before);
                before
            })
        });
        assert_eq!(found, expected);
    }
}

#[test]
fn a_flush_touches_no_record_and_ticks_free_them_in_bounded_steps() {
    let mut log = Log::with_keys(1000);
    assert!(log.flush(1, 0, ""));
    assert_eq!((log.store.len(), log.store.rows().records().len()), (0, 1000));
    log.call(1, &Call::Tick { free: 16 });
    assert_eq!(log.store.rows().records().len(), 936);
    log.free_all(2 * SECOND);
    let keys = log.store.keys();
    assert_eq!((keys.record_bytes(), keys.table_bytes(), log.store.stats().keys_expired), (0, 0, 0));
    assert!(!keys.is_timed());
}

#[test]
fn watchers_get_one_deletion_for_each_flushed_key_and_the_first_ones_at_once() {
    let mut log = Log::with_keys(1100);
    let from = log.subscribe(1, EVERYTHING);
    log.subscribe(1, Pattern::Key(bytes("k999")));
    assert!(log.flush(1, 0, ""));
    assert_eq!(kinds(&log.store, from).len(), 1024);
    assert!(!log.store.rows().is_flushed(b"k999"));
    log.plain(put(&bytes("k998"), "new"));
    assert_eq!(kinds(&log.store, from)[1024..], [EventKind::Deleted, EventKind::Put(bytes("new"))]);
    log.free_all(2 * SECOND);
    assert_eq!(kinds(&log.store, from)[1026..], vec![EventKind::Deleted; 75]);
}

#[test]
fn a_flush_deletes_the_deliveries_and_waits_for_the_locks_of_its_own_keys_only() {
    let mut log = Log::with_keys(0);
    let unacked = [0, 1, 2].map(|database| unacked_key(7, &stored(database, "queue")));
    log.transact(1, all(unacked.clone().map(|key| (key, push(0..1)))), false);
    log.prepare(1, &unacked[1]);
    log.prepare(1, &stored(2, "absent"));
    assert_eq!([0, 1, 2].map(|database| log.flush(1, database, "")), [true, false, false]);
    assert_eq!(unacked.map(|key| log.store.keys().get(&key).is_some()), [false, true, true]);
}

#[test]
fn freeing_waits_for_an_earlier_backup_and_costs_a_later_one_nothing() {
    let mut log = Log::with_keys(2000);
    log.store.backups().begin(BACKUP, LogIndex(log.next), 1);
    assert!(log.flush(1, 0, ""));
    log.free_all(1);
    assert!(log.store.keys().is_flushing());
    assert_eq!(log.store.backups().page(BACKUP, Some(b"k1999"), usize::MAX).unwrap().entries.len(), 888);
    log.store.backups().end(BACKUP);
    log.store.backups().begin(BACKUP, LogIndex(log.next), 1);
    log.free_all(1);
    assert_eq!((log.store.keys().record_bytes(), log.store.overlays().backup_bytes()), (0, 0));
}

#[test]
fn a_snapshot_with_a_tombstone_matches_golden_bytes() {
    let mut log = Log::with_keys(6);
    assert!(log.flush(1, 0, "k"));
    log.call(1, &Call::Tick { free: 1 });
    log.store.begin_checkpoint(LogIndex(log.next));
    let (header, _) = log.store.checkpoint_piece(&Part::Contents, usize::MAX).unwrap();
    let parts: [&[u8]; 4] =
        [&[6, 3, 0, 0, 0x3f, 0xff, 1, 2], &[1, 2, 2, 0, 0, 0], &[0; 8], b"\x01\x00\x01k\x02\x02k4\x02\x02"];
    assert_eq!(header, parts.concat());
}

#[test]
fn a_snapshot_with_a_spared_lock_matches_golden_bytes() {
    let mut log = Log::with_keys(1);
    log.plain(Write::Put { key: bytes("kl"), value: owner("job", 1) });
    assert!(log.flush(1, 0, "k"));
    log.store.begin_checkpoint(LogIndex(log.next));
    let (header, _) = log.store.checkpoint_piece(&Part::Contents, usize::MAX).unwrap();
    assert!(header.ends_with(b"\x42\x01\x00\x01k\x03\x00\x01\x01\x01\x02kl"), "{header:?}");
}

#[test]
fn a_partition_with_too_many_locks_declines_a_flush() {
    let mut log = Log::with_keys(1);
    let lock = |number| {
        (stored(0, &format!("{number:1000}")), Action::Put { value: owner("job", 1), expiry: Expiry::Never })
    };
    log.transact(1, all((0..900).map(lock)), false);
    assert!(log.flush(1, 0, ""));
    log.transact(1, all((900..1000).map(lock)), false);
    assert!(!log.flush(1, 0, ""));
    assert_eq!(log.store.len(), 1000);
}

#[test]
fn flushed_keys_are_freed_despite_a_backup_once_a_write_waits() {
    let mut log = Log::with_keys(2000);
    log.store.backups().begin(BACKUP, LogIndex(log.next), 1);
    assert!(log.flush(1, 0, ""));
    log.store.set_limits(Limits { is_memory_wanted: true, ..Limits::default() });
    log.free_all(1);
    assert_eq!(log.store.keys().record_bytes(), 0);
    assert_eq!(log.store.backups().page(BACKUP, None, usize::MAX).unwrap().entries[0].key, "k0");
}

#[test]
fn a_flush_ends_a_snapshot_only_if_it_deletes_most_of_it() {
    for (prefix, is_ended) in [("k", true), ("k2", false)] {
        let mut log = Log::with_keys(2000);
        log.store.set_limits(Limits { overlay: 64 << 10, ..Limits::default() });
        log.store.freeze(LogIndex(log.next));
        assert!(log.flush(1, 0, prefix));
        log.free_all(1);
        assert_eq!((log.store.frozen().is_none(), log.store.stats().overrun), (is_ended, 0), "{prefix}");
    }
}

#[test]
fn flushed_keys_that_were_written_after_the_freeze_do_not_end_a_snapshot() {
    let mut log = Log::with_keys(2000);
    log.store.set_limits(Limits { overlay: 256 << 10, ..Limits::default() });
    log.store.freeze(LogIndex(log.next));
    let put = |number| {
        (
            stored(0, &format!("k2/{number}")),
            Action::Put { value: vec![0; 1000].into(), expiry: Expiry::Never },
        )
    };
    (0..4).for_each(|batch| drop(log.transact(1, all((batch * 250..batch * 250 + 250).map(put)), false)));
    assert!(log.flush(1, 0, "k2"));
    log.free_all(1);
    assert!(log.store.frozen().is_some());
}

#[test]
fn flushed_keys_are_freed_despite_a_checkpoint_once_a_write_waits() {
    let mut log = Log::with_keys(2000);
    let limits = Limits { overlay: 64 << 10, ..Limits::default() };
    log.store.set_limits(limits);
    log.store.begin_checkpoint(LogIndex(log.next));
    assert!(log.flush(1, 0, ""));
    log.free_all(1);
    assert!(log.store.keys().is_flushing());
    log.store.set_limits(Limits { is_memory_wanted: true, ..limits });
    log.free_all(1);
    assert_eq!(log.store.keys().record_bytes(), 0);
    let records = Part::Records { from: Bytes::new(), until: None };
    assert!(log.store.checkpoint_piece(&records, usize::MAX).unwrap().0.len() > 2000 * 100);
}

#[test]
fn a_large_collection_ends_a_snapshot_if_it_is_flushed_but_not_if_it_is_deleted() {
    for is_flushed in [true, false] {
        let mut log = Log::with_all_slots(Shape::DEFAULT);
        for start in (0..20_000).step_by(1000) {
            log.transact(1, all([(bytes("list"), push(start..start + 1000))]), false);
        }
        log.store.set_limits(Limits { overlay: 64 << 10, ..Limits::default() });
        log.store.freeze(LogIndex(log.next));
        if is_flushed {
            assert!(log.flush(1, 0, ""));
        } else {
            log.transact(1, all([(bytes("list"), Action::Delete)]), false);
        }
        log.free_all(1);
        assert_eq!(log.store.frozen().is_none(), is_flushed);
    }
}

#[test]
fn a_large_flush_tears_only_earlier_watches_and_a_restored_replica_finds_its_trace() {
    let restored = |log: &mut Log| {
        let id = log.store.freeze(LogIndex(log.next));
        let store = restore(&log.store, id, &pull(&log.store, id, &mut Rng::from_u64(1))).unwrap();
        log.store.thaw();
        store
    };
    let mut log = Log::with_keys(1500);
    let pattern = Pattern::Prefix(bytes("k"));
    let before = log.subscribe(1, pattern.clone());
    log.run(1, &bytes("other"), set("v", Expiry::Never));
    assert!(!restored(&mut log).watches().may_be_torn(&pattern, before));

    assert!(log.flush(1, 0, ""));
    let after = LogIndex(log.next);
    assert!(log.store.keys().is_flushing());
    for _ in 0..2 {
        for store in [&restored(&mut log), &log.store] {
            assert!(store.watches().may_be_torn(&pattern, before));
            assert!(!store.watches().may_be_torn(&pattern, LogIndex(log.next)));
        }
        assert!(!log.store.watches().may_be_torn(&pattern, after));
        log.free_all(1);
    }
}
