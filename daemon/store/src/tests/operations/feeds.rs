//! Posts, and the feeds that hold them.

use haystack_wire::message::data::Feed;

use super::*;

const MESSAGES: Pattern = Pattern::Feed(Feed::Messages);

fn post(bytes: usize) -> Action {
    Action::Post { feed: Feed::Messages, payload: vec![1; bytes].into() }
}

#[test]
fn a_post_is_recorded_only_if_its_feed_is_watched_and_its_conditions_hold() {
    let mut log = Log::new();
    let mailbox = key(true, 0);
    let from = log.subscribe(1, EVERYTHING);
    log.run(1, &mailbox, post(1));
    log.subscribe(1, MESSAGES);
    for (test, bytes) in [(Test::Present, 2), (Test::Absent, 3)] {
        let mut transaction = Transaction::single(mailbox.clone(), post(bytes));
        transaction.conditions.push(Condition { key: key(true, 1), test });
        let call = log.execute(transaction, Vec::new());
        assert_eq!(log.call(1, &call), log.call(1, &call));
    }
    let posted: Vec<_> =
        log.store.watches().changes(&MESSAGES, from).0.into_iter().map(|event| event.kind).collect();
    assert_eq!(posted, [EventKind::Put(vec![1; 3].into())]);
    assert_eq!((log.store.len(), log.store.watches().history_bytes()), (0, 0));
}

#[test]
fn a_full_feed_delays_long_posts_and_takes_nothing_from_watchers_or_the_memory_limit() {
    let mut log = Log::new();
    let key = key(true, 0);
    let [changes, messages] = [EVERYTHING, MESSAGES].map(|pattern| log.subscribe(1, pattern));
    log.run(1, &key, set("v", Expiry::Never));
    (0..32).for_each(|_| drop(log.run(1, &key, post(1 << 20))));
    let is_admitted = |log: &Log, bytes| {
        log.store.watches().admit_post(&Transaction::single(key.clone(), post(bytes)), 0).is_ok()
    };
    log.call(SECOND / 2, &Call::Tick { free: 100 });
    assert!(!is_admitted(&log, 1 << 20) && is_admitted(&log, 100) && log.store.bytes() < 1 << 20);
    assert_eq!(log.store.watches().coverage(&MESSAGES, messages, 0), Coverage::Complete);

    log.call(3 * SECOND, &Call::Tick { free: 100 });
    assert!(is_admitted(&log, 1 << 20) && log.store.watches().feed_bytes() > 0);
    assert_eq!(log.store.watches().coverage(&MESSAGES, messages, 0), Coverage::Lost);
    log.call(log.store.keys().next_due().unwrap(), &Call::Tick { free: 100 });
    assert_eq!(
        (log.store.watches().feed_bytes(), log.store.watches().coverage(&EVERYTHING, changes, 0)),
        (0, Coverage::Complete)
    );
}

#[test]
fn feeds_survive_snapshots_checkpoints_and_splits() {
    let mut log = Log::new();
    let mut rng = Rng::from_u64(1);
    let patterns = [MESSAGES, Pattern::Feed(Feed::Expiries)];
    let [_, from] = patterns.clone().map(|pattern| log.subscribe(1, pattern));
    for key in (0..20).map(|n| key(true, n)) {
        log.run(1, &key, post(100));
        log.run(1, &key, set("v", Expiry::After(1)));
    }
    log.call(SECOND, &Call::Tick { free: 100 });
    let lens =
        |store: &Store| patterns.each_ref().map(|pattern| store.watches().changes(pattern, from).0.len());
    let id = log.store.freeze(LogIndex(log.next));
    log.store.begin_checkpoint(LogIndex(log.next));
    log.run(SECOND, &key(true, 0), post(100));
    assert_eq!(lens(&restore(&log.store, id, &pull(&log.store, id, &mut rng)).unwrap()), [20, 20]);
    assert_eq!(lens(&read_checkpoint(&mut log, id, |_| {})), [20, 20]);

    let half = log.store.divide(LogIndex(log.next), Slot(8000), GroupId(4)).unwrap();
    assert_eq!([0, 1].map(|feed| lens(&log.store)[feed] + lens(&half)[feed]), [21, 20]);
    assert_eq!(half.watches().coverage(&MESSAGES, from, 0), Coverage::Complete);
}

#[test]
fn a_node_with_crowded_feeds_delays_posts_sooner_but_only_for_seconds() {
    let mut log = Log::new();
    let key = key(true, 0);
    log.subscribe(1, MESSAGES);
    (0..6).for_each(|_| drop(log.run(1, &key, post(1 << 20))));
    let admitted = |log: &Log| {
        [1 << 20, 100].map(|bytes| {
            log.store.watches().admit_post(&Transaction::single(key.clone(), post(bytes)), 0).is_ok()
        })
    };
    assert_eq!(admitted(&log), [true, true]);
    log.store.set_limits(Limits { are_feeds_crowded: true, ..Limits::default() });
    assert_eq!(admitted(&log), [false, true]);
    log.call(SECOND * 9 / 4, &Call::Tick { free: 100 });
    assert_eq!(admitted(&log), [true, true]);
}
