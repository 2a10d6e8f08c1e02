//! Transactions at the limits on memory, keys and time to live.

use std::assert_matches;

use haystack_wire::message::data::{KEYS_MAX, TTL_MAX_MS};

use super::*;

fn transaction<'k>(ops: impl IntoIterator<Item = (&'k Bytes, Action)>) -> Transaction {
    let then = ops.into_iter().map(|(key, action)| Op { key: key.clone(), action }).collect();
    Transaction { then, ..Transaction::default() }
}

fn keys_in(slots: impl std::ops::RangeBounds<Slot>, count: usize) -> Vec<Bytes> {
    (0..)
        .map(|n| Bytes::from(format!("k{n}")))
        .filter(|key| slots.contains(&slot_of(key)))
        .take(count)
        .collect()
}

impl Log {
    fn for_all(&self, keys: &[Bytes], action: &Action) -> Call {
        self.execute(transaction(keys.iter().map(|key| (key, action.clone()))), Vec::new())
    }

    fn admits(&self, call: &Call) -> Result<(), Refusal> {
        self.store.admit(&encode_whole(call), &mut Pending::default()).map(drop)
    }

    /// Whether a full store admits the call once its overdraft is spent, and while it has some left.
    fn admits_when_full(&mut self, call: &Call) -> [bool; 2] {
        [0, 1 << 20].map(|overdraft| {
            self.store.set_limits(Limits { memory: 0, overdraft, ..Limits::default() });
            self.admits(call).inspect_err(|refusal| assert_eq!(*refusal, Refusal::Full)).is_ok()
        })
    }
}

const ALWAYS: [bool; 2] = [true, true];
const WITH_OVERDRAFT: [bool; 2] = [false, true];
const NEVER: [bool; 2] = [false, false];

#[test]
fn full_partition_admits_only_transactions_that_leave_its_records_no_larger() {
    let mut log = Log::new();
    let [large, counter, new] = [0, 1, 2].map(|n| key(true, n));
    log.plain(put(&large, &"v".repeat(10_000)));
    log.plain(put(&counter, "0"));
    let text = |len| set(&"v".repeat(len), Expiry::Never);
    for (case, ops, expected) in [
        ("take a value", vec![(&large, Action::Get), (&large, Action::Delete)], ALWAYS),
        ("set a counter", vec![(&counter, set("-1", Expiry::Keep))], ALWAYS),
        (
            "read and renew",
            vec![(&large, Action::Get), (&large, Action::Touch(Expiry::After(9)))],
            WITH_OVERDRAFT,
        ),
        ("trade for less", vec![(&large, Action::Delete), (&new, text(9000))], WITH_OVERDRAFT),
        (
            "delete twice",
            vec![(&large, Action::Delete), (&large, Action::Delete), (&new, text(11_000))],
            NEVER,
        ),
        ("recreate", vec![(&large, Action::Delete), (&large, text(10_000)), (&new, text(1))], NEVER),
    ] {
        assert_eq!(log.admits_when_full(&log.execute(transaction(ops), Vec::new())), expected, "{case}");
    }
    assert_eq!(log.admits_when_full(&prepare(&large)), WITH_OVERDRAFT);
    assert_eq!(log.admits_when_full(&prepare(&counter)), NEVER);
    assert_eq!(log.admits_when_full(&prepare(&new)), NEVER);
}

#[test]
fn full_primary_partition_needs_no_overdraft_to_delete_keys_of_other_partitions() {
    let mut log = Log::new();
    let primary = key(true, 0);
    let others = keys_in(..FIRST, 500);
    log.plain(put(&primary, "value"));
    let locked = Locked { lock: version(0), item: log.store.keys().item(&primary, true, 0) };
    for (action, expected) in [(Action::Delete, ALWAYS), (Action::Touch(Expiry::After(9)), WITH_OVERDRAFT)] {
        let remote = others.iter().map(|key| Remote { key: key.clone(), locked: locked.clone() }).collect();
        let ops = others.iter().chain([&primary]).map(|key| (key, action.clone()));
        assert_eq!(log.admits_when_full(&log.execute(transaction(ops), remote)), expected);
    }
}

#[test]
#[ignore = "tests/run full-size"]
fn watcher_gets_every_change_of_the_largest_transaction_in_one_page() {
    let mut log = Log::new();
    let keys = keys_in(FIRST..=LAST, KEYS_MAX + 2000);
    let write = set("v", Expiry::After(1));
    assert_eq!(log.admits(&log.for_all(&keys[..=KEYS_MAX], &write)), Err(Refusal::Malformed));
    keys.chunks(KEYS_MAX).for_each(|keys| _ = log.call(1, &log.for_all(keys, &write)));
    let from = log.subscribe(1, EVERYTHING);
    let call = log.for_all(&keys[..KEYS_MAX], &write);
    assert_eq!(log.admits(&call), Ok(()));
    log.call(SECOND, &call);
    let events = kinds(&log.store, from);
    let (own, freed) = events.split_at(2 * KEYS_MAX);
    assert!(own.chunks(2).all(|pair| pair == [EventKind::Expired, EventKind::Put(bytes("v"))]));
    assert_eq!(freed.len() + log.store.len() as usize, keys.len());
}

#[test]
fn transaction_that_would_copy_far_too_much_is_refused_before_it_is_appended() {
    let mut log = Log::new();
    let key = key(true, 0);
    log.plain(put(&key, &"v".repeat(2000)));
    let reads = log.for_all(&vec![key; 20_000], &Action::Get);
    assert_matches!(log.admits(&reads), Err(Refusal::TooLarge { .. }));
}

#[test]
fn longest_time_to_live_is_exact_and_gets_a_timer_only_when_it_is_near() {
    let mut log = Log::new();
    let key = key(true, 0);
    log.run(SECOND, &key, set("v", Expiry::After(TTL_MAX_MS)));
    assert_eq!(
        (log.store.keys().item(&key, true, 0).unwrap().ttl_ms, log.store.keys().next_due()),
        (Some(TTL_MAX_MS), None)
    );
    let ten_years_ms = 3653 * 24 * 3600 * 1000;
    log.run(SECOND, &key, Action::Expire(Expiry::After(ten_years_ms)));
    log.call(ten_years_ms * 1000, &Call::Tick { free: 1 });
    assert_eq!(log.store.keys().next_due(), Some(ten_years_ms * 1000 + SECOND));
}

#[test]
fn observe_detects_keys_set_and_deleted_in_one_transaction_and_few_others_even_after_a_split() {
    let mut log = Log::new();
    let keys = keys_in(FIRST..=LAST, 1200);
    let before = log.store.applied();
    let (touched, others) = keys.split_at(200);
    let changed = |store: &Store, keys: &[Bytes]| {
        let is_changed = |key: &&Bytes| matches!(store.keys().observe(key, false, 0), Observed::Absent { unset_from } if unset_from > before);
        keys.iter().filter(|key| store.rows().owned_slot(key).is_ok()).filter(is_changed).count()
    };
    log.call(1, &log.for_all(&keys, &Action::Delete));
    assert_eq!(changed(&log.store, &keys), 0, "deleting an absent key changes nothing");
    let ops = touched.iter().flat_map(|key| [(key, set("v", Expiry::Never)), (key, Action::Delete)]);
    log.call(1, &log.execute(transaction(ops), Vec::new()));
    assert!(changed(&log.store, others) < 50, "200 of 8,192 buckets have changed");
    let half = log.store.divide(LogIndex(log.next), Slot(6000), GroupId(4)).unwrap();
    assert_eq!(changed(&log.store, touched) + changed(&half, touched), touched.len());
}

#[test]
fn pending_long_values_delay_repeated_reads_but_not_reads_of_distinct_keys() {
    let log = Log::new();
    let keys = keys_in(FIRST..=LAST, 20_000);
    let mut pending = Pending::default();
    for slot in FIRST.0..=LAST.0 {
        pending.push(Admission { slot: Some(Slot(slot)), sets: Some(2000), ..Admission::default() });
    }
    let repeated = log.for_all(&vec![keys[0].clone(); keys.len()], &Action::Get);
    assert_eq!(log.admits(&repeated), Ok(()));
    let verdicts = [repeated, log.for_all(&keys, &Action::Get)]
        .map(|call| log.store.admit(&encode_whole(&call), &mut pending).map(drop));
    assert_eq!(verdicts, [Err(Refusal::Overloaded), Ok(())]);
}

#[test]
fn many_results_without_values_count_towards_the_reply_cache_limit() {
    let mut log = Log::new();
    let key = key(true, 0);
    let mut pending = Pending::default();
    log.store.set_limits(Limits { pinned: 60_000, ..Limits::default() });
    let inspect = |seq, count| {
        let transaction = transaction(vec![(&key, Action::Inspect); count]);
        encode_whole(&Call::Execute { session: id(0), seq, ack_below: 1, transaction, remote: Vec::new() })
    };
    let Ok(Admitted::Append(admission)) = log.store.admit(&inspect(2, 2000), &mut pending) else {
        panic!("the first reply fits")
    };
    pending.push(admission);
    let mut admits = |seq, count| log.store.admit(&inspect(seq, count), &mut pending).map(drop);
    assert_eq!([admits(3, 2000), admits(3, 10), admits(1, 2000)], [Err(Refusal::Overloaded), Ok(()), Ok(())]);
}
