//! The leases of locks and registrations.

use haystack_wire::message::data::{Condition, Test};

use super::*;

const LOCK: Test = Test::Lock { place: None };

impl Log {
    /// Returns whether the conditions held.
    fn hold(&mut self, time: u64, key: &Bytes, tests: [Test; 2], action: Action) -> bool {
        let conditions = tests.map(|test| Condition { key: key.clone(), test }).into();
        let call =
            self.execute(Transaction { conditions, ..Transaction::single(key.clone(), action) }, Vec::new());
        let Outcome::Executed { decision, .. } = self.call(time, &call) else {
            panic!("{call:?} is refused")
        };
        Decision::is_then(&decision)
    }

    fn acquire(&mut self, time: u64, key: &Bytes) -> bool {
        self.hold(time, key, [LOCK, Test::Absent], set("owner", Expiry::After(10_000)))
    }
}

#[test]
fn only_its_holder_or_its_deadline_frees_a_lock() {
    let name = key(true, 0);
    let writes: [fn(&mut Log, &Bytes); 5] = [
        |log, key| _ = log.plain(Write::Delete { key: key.clone() }),
        |log, key| _ = log.run(SECOND, key, Action::Delete),
        |log, key| _ = log.run(SECOND, key, Action::Expire(Expiry::After(1))),
        |log, key| _ = log.run(SECOND, key, set("other", Expiry::After(1))),
        |log, key| _ = log.hold(SECOND, key, [Test::Lease, Test::Present], Action::Delete),
    ];
    for write in writes {
        let mut log = Log::new();
        assert!(log.acquire(SECOND, &name));
        write(&mut log, &name);
        assert!(!log.acquire(11 * SECOND - 1, &name));
        assert_eq!(log.store.keys().get(&name), None);
        assert!(log.acquire(11 * SECOND, &name));
        assert!(log.hold(12 * SECOND, &name, [LOCK, Test::Value("owner".into())], Action::Delete));
        assert!(!log.store.leases().exist());
    }
}

#[test]
fn a_new_leader_spares_only_the_keys_that_still_have_their_leases() {
    let mut log = Log::new();
    let [held, replaced, ordinary] = [0, 1, 2].map(|n| key(true, n));
    assert!(log.acquire(SECOND, &held) && log.acquire(SECOND, &replaced));
    for key in [&replaced, &ordinary] {
        log.run(2 * SECOND, key, set("v", Expiry::After(10_000)));
    }
    let ttl_ms = |log: &Log, key| log.store.keys().item(key, false, 0).and_then(|item| item.ttl_ms);
    log.call(3 * SECOND, &Call::Resume { origin: 7, outage: 0 });
    assert_eq!(ttl_ms(&log, &held), Some(8_000));
    log.call(100 * SECOND, &Call::Resume { origin: 7, outage: 90 * SECOND });
    assert_eq!([&held, &replaced, &ordinary].map(|key| ttl_ms(&log, key)), [Some(10_000), None, None]);
    log.call(110 * SECOND, &Call::Tick { free: 100 });
    assert!(!log.store.keys().is_timed());
}

#[test]
fn leases_survive_checkpoints_and_splits() {
    let mut log = Log::new();
    let mut keys = [0, 1].map(|n| key(true, n));
    keys.sort_by_key(|key| slot_of(key));
    let [low, high] = keys;
    assert!(log.acquire(SECOND, &low) && log.acquire(SECOND, &high));
    let id = log.store.freeze(LogIndex(log.next));
    log.store.begin_checkpoint(LogIndex(log.next));
    let restored = read_checkpoint(&mut log, id, |_| {});
    log.store.end_checkpoint();
    let half = log.store.divide(LogIndex(log.next), slot_of(&high), GroupId(GROUP.0 + 1)).unwrap();
    let locked = |store: &Store| [&low, &high].map(|key| store.leases().is_locked(key));
    assert_eq!([&restored, &log.store, &half].map(locked), [[true, true], [true, false], [false, true]]);
}
