//! Deadlines, transaction locks and watch history.

mod collections;
mod feeds;
mod leases;
mod limits;
mod outages;

mod receipts;

use std::assert_matches;

use haystack_kit::scaled;
use haystack_wire::codec::{decode_whole, encode_whole};
use haystack_wire::message::client::VALUE_LIMIT;
use haystack_wire::message::data::{
    Action, Call, Change, Condition, Decision, EventKind, Expiry, Locked, Observed, Op, Pattern, Remote,
    Response, Test, Transaction, TransactionId, Update, WATCHERS_MAX, Wanted, stamp,
};
use haystack_wire::message::snapshot::Part;
use haystack_wire::rng::Rng;

use super::snapshots::{pull, restore};
use super::*;

const SECOND: u64 = 1_000_000;
const EVERYTHING: Pattern = Pattern::Prefix(Bytes::new());
const ALL: Listing<'_> = Listing { prefix: &[], after: None, limit: usize::MAX, values: true };
/// A transaction of another partition.
const FOREIGN: TransactionId = TransactionId {
    session: SessionId { group: GroupId(9), index: LogIndex(1) },
    seq: 1,
    primary: Slot(16_000),
};

impl Log {
    fn call(&mut self, time: u64, call: &Call) -> Outcome {
        self.next += 1;
        self.store.apply(LogIndex(self.next - 1), &stamp(time, &encode_whole(call)))
    }

    fn ask(&mut self, time: u64, call: &Call) -> Response {
        match self.call(time, call) {
            Outcome::Response(response) => *response,
            other => panic!("{other:?}"),
        }
    }

    /// Builds an `Execute` call in session 0, with the next log index as its sequence number.
    fn execute(&self, transaction: Transaction, remote: Vec<Remote>) -> Call {
        Call::Execute { session: id(0), seq: self.next, ack_below: self.next, transaction, remote }
    }

    fn run(&mut self, time: u64, key: &Bytes, action: Action) -> Outcome {
        self.call(time, &self.execute(Transaction::single(key.clone(), action), Vec::new()))
    }

    fn plain(&mut self, change: Write) -> Outcome {
        self.apply(&write(0, self.next, self.next, change))
    }

    fn subscribe(&mut self, time: u64, pattern: Pattern) -> LogIndex {
        match self.ask(time, &Call::Subscribe { slots: self.store.slots(), pattern, from: None }) {
            Response::Changes { next, .. } => next,
            other => panic!("{other:?}"),
        }
    }

    fn prepare(&mut self, time: u64, key: &Bytes) -> Version {
        match self.ask(time, &prepare(key)) {
            Response::Prepared(locked) => locked[0].lock,
            other => panic!("{other:?}"),
        }
    }
}

fn set(value: &str, expiry: Expiry) -> Action {
    Action::Put { value: bytes(value), expiry }
}

fn prepare(key: &Bytes) -> Call {
    let keys = vec![Wanted { key: key.clone(), needs_value: true }];
    Call::Prepare { id: FOREIGN, timeout_ms: 1000, growth: 5000, keys }
}

fn finish(key: &Bytes, lock: Version, value: &str) -> Call {
    let change = Change::Put { value: bytes(value), expiry: Expiry::Keep };
    Call::Finish {
        id: FOREIGN,
        updates: vec![Update { key: key.clone(), lock, change }],
        unchanged: Vec::new(),
    }
}

fn kinds(store: &Store, from: LogIndex) -> Vec<EventKind> {
    store.watches().changes(&EVERYTHING, from).0.into_iter().map(|event| event.kind).collect()
}

#[test]
fn key_expires_once_an_entry_timestamp_reaches_its_deadline_and_a_tick_frees_it() {
    let mut log = Log::new();
    let key = key(true, 0);
    log.run(SECOND, &key, set("v", Expiry::After(1000)));
    log.call(2 * SECOND - 1, &Call::Tick { free: 10 });
    assert_eq!(log.store.keys().item(&key, true, 0).unwrap().ttl_ms, Some(1));
    assert_eq!(log.store.keys().read(&key, true, 2 * SECOND).err(), Some(Obstacle::Clock(2 * SECOND)));
    assert_eq!(log.store.keys().read_page(ALL, 2 * SECOND), Err(Obstacle::Clock(2 * SECOND)));

    log.call(2 * SECOND, &Call::Tick { free: 0 });
    log.call(SECOND, &Call::Tick { free: 0 });
    assert_eq!(
        (log.store.keys().get(&key), log.store.keys().list(ALL).0, log.store.len()),
        (None, Vec::new(), 1)
    );
    log.call(2 * SECOND, &Call::Tick { free: 10 });
    assert_eq!((log.store.keys().record_bytes(), log.store.keys().table_bytes()), (0, 0));
    assert!(!log.store.keys().is_timed());
}

#[test]
fn the_key_to_prefetch_is_that_of_the_first_condition_or_operation() {
    let log = Log::new();
    let mut transaction = Transaction::single(bytes("written"), set("v", Expiry::Never));
    let call = log.execute(transaction.clone(), Vec::new());
    assert_eq!(Call::first_key(&encode_whole(&call)), Some(&b"written"[..]));
    transaction.conditions.push(Condition { key: bytes("tested"), test: Test::Absent });
    let call = log.execute(transaction, Vec::new());
    assert_eq!(Call::first_key(&encode_whole(&call)), Some(&b"tested"[..]));
}

#[test]
fn plain_writes_treat_expired_keys_as_absent_clear_deadlines_and_emit_watch_events() {
    let mut log = Log::new();
    let key = key(true, 0);
    let from = log.subscribe(1, EVERYTHING);
    log.run(1, &key, set("a", Expiry::After(1)));
    log.call(SECOND, &Call::Tick { free: 0 });
    assert_eq!(log.plain(cas(&key, Expect::Absent, "b")), applied(4, Effect::Written));
    log.run(SECOND, &key, Action::Expire(Expiry::After(1)));
    assert_eq!(log.store.keys().get(&key), found("b", 4), "a deadline does not change the version");
    log.plain(cas(&key, Expect::Absent, "mismatch"));
    assert_eq!(log.store.keys().expiring(), 1);
    log.plain(put(&key, "c"));
    assert_eq!(log.store.keys().expiring(), 0);
    log.plain(Write::Delete { key: key.clone() });
    log.plain(Write::Delete { key });
    let put = |value| EventKind::Put(bytes(value));
    assert_eq!(
        kinds(&log.store, from),
        [put("a"), EventKind::Expired, put("b"), put("c"), EventKind::Deleted]
    );
}

#[test]
fn writes_with_a_ttl_free_expired_keys_without_tick_entries() {
    let mut log = Log::new();
    for n in 0..100 {
        log.run((n as u64 + 1) * SECOND, &key(true, n), set("v", Expiry::After(1)));
    }
    assert_eq!(log.store.len(), 1);
}

#[test]
fn key_lock_blocks_reads_writes_and_expiry_and_duplicate_finish_is_not_reapplied() {
    let mut log = Log::new();
    let key = key(true, 0);
    log.run(1, &key, set("old", Expiry::After(1)));
    let lock = log.prepare(1, &key);
    assert_eq!(log.prepare(1, &key), lock);
    assert!((5000..5200).contains(&log.store.keys().table_bytes()), "its growth stays reserved");
    log.call(10 * SECOND, &Call::Tick { free: 10 });
    assert_eq!(log.store.keys().read(&key, true, 0).err(), Some(Obstacle::Lock(key.clone())));
    assert_eq!(log.store.keys().read_page(ALL, 0), Err(Obstacle::Lock(key.clone())));
    assert_eq!(log.plain(put(&key, "x")), Outcome::Refused(Refusal::Overloaded));
    assert_eq!(log.run(1, &key, Action::Delete), Outcome::Refused(Refusal::Overloaded));
    assert_eq!(log.store.keys().get(&key), found("old", 1));
    assert_eq!(log.store.locks().overdue_transactions(2 * SECOND), [(FOREIGN, vec![key.clone()])].into());

    log.call(1, &finish(&key, lock, "new"));
    assert_eq!(log.store.keys().get(&key), None, "it keeps its deadline");
    log.plain(put(&key, "later"));
    let later = log.store.keys().get(&key);
    log.prepare(1, &key);
    log.call(1, &finish(&key, lock, "new"));
    assert_eq!((log.store.keys().get(&key), log.store.locks().count()), (later, 0));
}

#[test]
fn committed_decision_blocks_session_expiry_and_recovery_aborts_undecided_transactions() {
    let mut log = Log::new();
    let own = key(true, 0);
    let other = (0..).map(|n| key(false, n)).find(|key| slot_of(key) < FIRST).unwrap();
    let then = [&own, &other].map(|key| Op { key: key.clone(), action: Action::Increment(1) }).to_vec();
    let transaction = Transaction { then, ..Transaction::default() };
    let remote = vec![Remote { key: other, locked: Locked { lock: version(0), item: None } }];
    let numbered = |seq| Call::Execute {
        session: id(0),
        seq,
        ack_below: 1,
        transaction: transaction.clone(),
        remote: remote.clone(),
    };
    let [first, second] = [1, 2].map(|seq| TransactionId { session: id(0), seq, primary: slot_of(&own) });

    let outcome = log.call(1, &numbered(1));
    assert_eq!(log.call(1, &numbered(1)), outcome);
    let Outcome::Executed { at, decision } = outcome else { panic!("{outcome:?}") };
    let Decision { updates, .. } = decode_whole(&decision, "decision").unwrap();
    assert_eq!(updates.len(), 1);
    assert_eq!(
        log.ask(1, &Call::Recover { id: second }),
        Response::Recovered { id: second, updates: Vec::new() }
    );
    assert_eq!(log.call(1, &numbered(2)), Outcome::NeverApplies);
    assert_eq!(log.store.keys().get(&own), found("1", 1));

    log.apply(&Command::ExpireSessions { sessions: vec![id(0)] });
    log.call(1, &Call::EndSession { session: id(0), below: at.index });
    assert_eq!(log.ask(1, &Call::Recover { id: first }), Response::Recovered { id: first, updates });
    log.call(1, &Call::EndSession { session: id(0), below: at.index + 1 });
    assert_eq!(log.store.sessions(), 0);
}

#[test]
fn full_history_drops_old_changes_and_reports_loss_only_to_affected_watchers() {
    let mut log = Log::new();
    let busy = key(true, 0);
    let quiet = Pattern::Key(key(true, 1));
    let from = log.subscribe(1, quiet.clone());
    let late = log.subscribe(1, EVERYTHING);
    let value = "v".repeat(VALUE_LIMIT);
    for _ in 0..30 {
        log.plain(put(&busy, &value));
        assert!(log.store.watches().history_bytes() <= 32 << 20);
    }
    assert_eq!(log.store.watches().coverage(&EVERYTHING, late, 1), Coverage::Lost);
    assert_eq!(log.store.watches().coverage(&quiet, from, 1), Coverage::Complete);
    let (events, next) = log.store.watches().changes(&EVERYTHING, LogIndex(log.next - 2));
    assert_eq!((events.len(), next), (1, Some(LogIndex(log.next - 1))));

    log.call(300 * SECOND, &Call::Tick { free: 100 });
    assert_eq!(
        log.store.watches().coverage(&EVERYTHING, LogIndex(log.next - 3), 300 * SECOND),
        Coverage::Ending
    );
    log.call(365 * SECOND, &Call::Tick { free: 100 });
    assert_eq!(
        (log.store.keys().table_bytes(), log.store.watches().coverage(&quiet, from, 1)),
        (0, Coverage::Lost)
    );
}

#[test]
fn listing_skips_expired_keys_in_bounded_steps() {
    let mut log = Log::new();
    let mut keys: Vec<Bytes> = (0..10).map(|n| key(true, n)).collect();
    keys.sort();
    keys[..9].iter().for_each(|key| _ = log.run(1, key, set("v", Expiry::After(1))));
    log.run(1, &keys[9], set("v", Expiry::Never));
    log.call(SECOND, &Call::Tick { free: 0 });
    let page =
        |after: &Bytes| log.store.keys().read_page(Listing { after: Some(after), limit: 300, ..ALL }, SECOND);
    assert_eq!(page(&keys[1]), Ok(Page::Skipped(keys[5].clone())));
    assert_matches!(page(&keys[5]), Ok(Page::Entries(entries, false)) if entries[0].key == keys[9]);
}

#[test]
fn oldest_operation_is_exempt_from_the_reply_cache_limit() {
    let mut log = Log::new();
    let key = key(true, 0);
    log.run(1, &key, set(&"v".repeat(1000), Expiry::Never));
    log.store.set_limits(Limits { pinned: 1500, ..Limits::default() });
    let transaction = Transaction::single(key, Action::Get);
    let get = |seq| Call::Execute {
        session: id(0),
        seq,
        ack_below: 2,
        transaction: transaction.clone(),
        remote: Vec::new(),
    };
    log.call(1, &get(3));
    let admits = |seq| log.store.admit(&encode_whole(&get(seq)), &mut Pending::default()).map(drop);
    assert_eq!([admits(2), admits(4)], [Ok(()), Err(Refusal::Overloaded)]);
}

#[test]
fn trimming_history_reports_loss_only_to_watchers_that_need_the_dropped_changes() {
    let mut log = Log::new();
    let key = key(true, 0);
    let from = log.subscribe(1, EVERYTHING);
    (0..10).for_each(|_| _ = log.plain(put(&key, &"v".repeat(50_000))));
    log.call(1, &Call::TrimHistory);
    assert!(!log.store.watches().can_trim_history());
    let coverage = [from, from + 9].map(|from| log.store.watches().coverage(&EVERYTHING, from, 1));
    assert_eq!(coverage, [Coverage::Lost, Coverage::Complete]);
}

#[test]
fn subscription_limit_refuses_new_patterns_but_allows_renewals() {
    let mut log = Log::new();
    (0..WATCHERS_MAX).for_each(|n| _ = log.subscribe(1, Pattern::Prefix(n.to_string().into())));
    let call = Call::Subscribe { slots: log.store.slots(), pattern: EVERYTHING, from: None };
    assert_eq!(log.ask(1, &call), Response::TooManyWatchers);
    log.subscribe(1, Pattern::Prefix("0".into()));
}

#[test]
fn full_partition_still_admits_increments_expiry_changes_and_transaction_finishes() {
    let mut log = Log::new();
    let old = key(true, 0);
    let new = key(true, 1);
    log.run(1, &old, Action::Increment(1));
    log.store.set_limits(Limits { memory: 0, ..Limits::default() });
    let admits = |call: &Call| log.store.admit(&encode_whole(call), &mut Pending::default()).map(drop);
    let single = |key: &Bytes, action| log.execute(Transaction::single(key.clone(), action), Vec::new());
    for action in [Action::Increment(1), Action::Expire(Expiry::After(1)), Action::Delete, Action::Get] {
        assert_eq!(admits(&single(&old, action)), Ok(()));
    }
    assert_eq!(admits(&finish(&new, version(0), "v")), Ok(()));
    assert_eq!(admits(&single(&new, Action::Increment(1))), Err(Refusal::Full));
    assert_eq!(admits(&single(&old, set("longer", Expiry::Never))), Err(Refusal::Full));
    let reads = vec![Op { key: old.clone(), action: Action::Get }; 300];
    let large_reply = log.execute(Transaction { then: reads, ..Transaction::default() }, Vec::new());
    assert_eq!(admits(&large_reply), Err(Refusal::Full));
    assert_eq!(admits(&Call::Tick { free: 1 }), Err(Refusal::Forbidden));
    let stamped = stamp(SECOND, &encode_whole(&single(&old, Action::Delete))).into();
    assert_eq!(log.store.admit(&stamped, &mut Pending::default()), Err(Refusal::Malformed));
}

/// Applies random entries of every kind.
fn churn(log: &mut Log, keys: &[Bytes], rng: &mut Rng) {
    for _ in 0..150 {
        let time = log.next * 1000;
        let key = &keys[rng.below(keys.len() as u64) as usize];
        let unlock = Call::Finish { id: FOREIGN, updates: Vec::new(), unchanged: vec![key.clone()] };
        let pattern =
            if rng.chance(0.5) { Pattern::Key(key.clone()) } else { Pattern::Prefix(key.slice(..5)) };
        match rng.below(8) {
            0 => log.call(time, &prepare(key)),
            1 => log.call(time, &unlock),
            2 => log.call(time, &Call::Tick { free: 2 }),
            3 => log.call(time, &Call::Subscribe { slots: log.store.slots(), pattern, from: None }),
            4 => log.plain(put(key, "1")),
            5 => log.run(time, key, Action::Delete),
            _ => log.run(time, key, set("2", Expiry::After(1 + rng.below(200)))),
        };
    }
}

fn read_checkpoint(log: &mut Log, id: FrozenId, mut between_pieces: impl FnMut(&mut Log)) -> Store {
    let mut pieces = Vec::new();
    let mut next = Some(Part::Contents);
    while let Some(part) = next {
        let (bytes, rest) = log.store.checkpoint_piece(&part, 300).unwrap();
        between_pieces(log);
        pieces.push((part, bytes, rest.is_some()));
        next = rest;
    }
    restore(&log.store, id, &pieces).unwrap()
}

#[test]
fn tables_survive_snapshots_checkpoints_and_splits_while_they_change() {
    let mut keys: Vec<Bytes> = (0..40).map(|n| key(true, n)).collect();
    keys.push(format!("{{{}}}", str::from_utf8(&keys[0]).unwrap()).bytes().cycle().take(KEY_LIMIT).collect());
    for seed in 0..scaled(30) {
        let mut log = Log::new();
        let mut rng = Rng::from_u64(seed);
        churn(&mut log, &keys, &mut rng);
        let at = LogIndex(log.next);
        let before = log.store.keys().list(ALL);
        let id = log.store.freeze(at);
        log.store.begin_checkpoint(at);
        if rng.chance(0.5) {
            log.store.rows_mut().prepare_split(Slot(8000), GroupId(4), 4096);
        }
        churn(&mut log, &keys, &mut rng);
        assert_eq!(
            restore(&log.store, id, &pull(&log.store, id, &mut rng)).unwrap().keys().list(ALL),
            before
        );
        assert_eq!(
            read_checkpoint(&mut log, id, |log| churn(log, &keys[..40], &mut rng)).keys().list(ALL),
            before
        );

        let counts =
            |store: &Store| [store.keys().expiring(), store.locks().count(), store.watches().history_bytes()];
        let whole = counts(&log.store);
        let half = log.store.divide(LogIndex(log.next), Slot(8000), GroupId(4)).unwrap();
        assert_eq!([0, 1, 2].map(|n| counts(&log.store)[n] + counts(&half)[n]), whole);
        for mut store in [log.store, half] {
            let id = store.freeze(LogIndex(log.next + 1));
            assert_eq!(
                restore(&store, id, &pull(&store, id, &mut rng)).unwrap().unpacked_bytes(),
                store.unpacked_bytes()
            );
        }
    }
}

/// Checkpoints in this format exist on users' disks. Never change the expected hashes: a new encoding needs a new
/// format number.
#[test]
fn the_snapshot_format_with_tables_is_stable() {
    let mut log = Log::new();
    let key = key(true, 0);
    log.subscribe(1, EVERYTHING);
    log.subscribe(1, Pattern::Key(key.clone()));
    log.run(SECOND, &key, set("v", Expiry::After(1000)));
    log.prepare(SECOND, &super::key(true, 1));
    let id = log.store.freeze(LogIndex(log.next));
    let pieces = pull(&log.store, id, &mut Rng::from_u64(1));
    let mut parts: Vec<&[u8]> = pieces.iter().map(|(_, bytes, _)| &bytes[..]).collect();
    parts.sort_unstable();
    assert_eq!(
        (parts.len(), xxhash_rust::xxh3::xxh3_64(&parts.concat()), id.digest),
        (7, 0x493342c3de319617, 0x9f11bf17e4e3874019ff88216dbc5c44)
    );
}

#[test]
fn observe_detects_a_key_that_was_set_and_removed_between_reads() {
    let mut log = Log::new();
    let other = key(true, 1);
    let key = key(true, 0);
    let was_set_since = |store: &Store, key: &Bytes, at| match store.keys().observe(key, false, 0) {
        Observed::Absent { unset_from } => unset_from > at,
        Observed::Present(item) => panic!("{item:?}"),
    };
    let removals: [&dyn Fn(&mut Log); 4] = [
        &|log| drop(log.plain(Write::Delete { key: key.clone() })),
        &|log| drop(log.run(log.store.clock(), &key, Action::Delete)),
        &|log| drop(log.call(log.store.clock() + SECOND, &Call::Tick { free: 10 })),
        &|log| drop(log.call(log.store.clock() + SECOND, &Call::Tick { free: 0 })),
    ];
    for remove in removals {
        let before = log.store.applied();
        log.run(log.store.clock() + 1, &key, set("v", Expiry::After(1000)));
        remove(&mut log);
        assert!(was_set_since(&log.store, &key, before));
        assert!(!was_set_since(&log.store, &other, before));
        assert!(!was_set_since(&log.store, &key, log.store.applied()));
        assert_eq!(log.store.keys().count(log.store.clock()), 0);
    }
    let before = log.store.applied();
    log.call(log.store.clock(), &Call::Tick { free: 10 });
    assert!(!was_set_since(&log.store, &key, before), "freeing an expired key is no change");
}

#[test]
fn a_touch_changes_the_version_and_keeps_the_value() {
    let mut log = Log::new();
    let key = key(true, 0);
    log.run(SECOND, &key, Action::Touch(Expiry::After(5)));
    assert_eq!(log.store.keys().get(&key), None);
    log.run(SECOND, &key, set("v", Expiry::Never));
    let before = log.store.keys().item(&key, true, 0).unwrap();
    log.run(SECOND, &key, Action::Touch(Expiry::After(5)));
    let after = log.store.keys().item(&key, true, 0).unwrap();
    assert_eq!((after.value, after.ttl_ms), (before.value, Some(5)));
    assert_ne!(after.version, before.version);
}

#[test]
fn bytes_rewritten_by_touch_are_limited_per_transaction_and_per_session() {
    let mut log = Log::new();
    let value = Bytes::from(vec![0; 1 << 20]);
    let touch = |number| Op { key: key(true, number), action: Action::Touch(Expiry::After(5)) };
    for number in 0..4 {
        log.run(SECOND, &key(true, number), Action::Put { value: value.clone(), expiry: Expiry::Never });
    }
    let all = Transaction { then: (0..4).map(touch).collect(), ..Transaction::default() };
    log.call(SECOND, &log.execute(all, Vec::new()));
    assert_eq!(log.store.keys().expiring(), 0);

    let mut pending = Pending::default();
    let ack_below = log.next;
    let refused = (ack_below..ack_below + 20).position(|seq| {
        let transaction = Transaction { then: vec![touch(0)], ..Transaction::default() };
        let call = Call::Execute { session: id(0), seq, ack_below, transaction, remote: Vec::new() };
        match log.store.admit(&encode_whole(&call), &mut pending) {
            Ok(Admitted::Append(admission)) => pending.push(admission),
            other => return other == Err(Refusal::Overloaded),
        }
        false
    });
    let most = (log.store.limits().pinned >> 20) as usize;
    assert!(refused.is_some_and(|admitted| (most - 1..=most).contains(&admitted)), "{refused:?}");
}

#[test]
fn backup_keeps_deadlines_and_locks_as_of_its_freeze() {
    let mut log = Log::new();
    let [expired, expiring, absent, newer] = [0, 1, 2, 3].map(|number| key(true, number));
    log.run(SECOND, &expired, set("v", Expiry::After(500)));
    log.run(SECOND, &expiring, set("old", Expiry::After(5000)));
    let lock = log.prepare(2 * SECOND, &absent);
    log.store.backups().begin(7, LogIndex(log.next), 3 * SECOND);
    let page = log.store.backups().page(7, None, usize::MAX).unwrap();
    let ([entry], [locked]) = (&page.entries[..], &page.locked[..]) else { panic!("{page:?}") };
    assert_eq!((&entry.key, entry.item.ttl_ms), (&expiring, Some(3000)));
    assert_eq!((&locked.lock.key, locked.lock.version, &locked.item), (&absent, lock, &None));

    log.call(9 * SECOND, &finish(&absent, lock, "new"));
    for key in [&expired, &expiring, &newer] {
        log.run(9 * SECOND, key, set("new", Expiry::Never));
        log.prepare(9 * SECOND, key);
    }
    assert_eq!(log.store.backups().page(7, None, usize::MAX), Some(page));
}

#[test]
fn backup_drops_saved_values_once_the_client_acknowledges_their_page() {
    let mut log = Log::new();
    let mut keys = [0, 1, 2].map(|number| key(true, number));
    keys.sort();
    for key in &keys {
        log.run(SECOND, key, set("old", Expiry::Never));
    }
    log.store.backups().begin(7, LogIndex(log.next), SECOND);
    log.run(SECOND, &keys[0], Action::Delete);
    assert!(log.store.overlays().backup_bytes() > 0);
    assert_eq!(log.store.backups().page(7, Some(&keys[1]), 1).unwrap().next.as_ref(), Some(&keys[2]));
    log.run(SECOND, &keys[1], Action::Delete);
    assert_eq!((log.store.backups().page(7, None, 1), log.store.overlays().backup_bytes()), (None, 0));
    log.store.backups().acknowledge(7);
    log.run(SECOND, &keys[2], Action::Delete);
    assert_eq!(log.store.overlays().backup_bytes(), 0);
}
