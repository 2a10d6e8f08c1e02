//! The origin of the clock, and what ages during an outage.

use haystack_wire::message::data::Feed;

use super::*;

const DAY: u64 = 86_400 * SECOND;
const EXPIRIES: Pattern = Pattern::Feed(Feed::Expiries);

#[test]
fn an_outage_expires_keys_but_ages_no_subscription_change_or_feed_entry() {
    let mut log = Log::new();
    let [early, late] = [0, 1].map(|n| key(true, n));
    let [changes, expiries] = [EVERYTHING, EXPIRIES].map(|pattern| log.subscribe(1, pattern));
    log.run(1, &early, set("v", Expiry::After(1)));
    log.run(1, &late, set("v", Expiry::After(3_600_000)));
    log.call(SECOND, &Call::Tick { free: 100 });
    let coverage = |log: &Log, time| {
        [(EVERYTHING, changes), (EXPIRIES, expiries)]
            .map(|(pattern, from)| log.store.watches().coverage(&pattern, from, time))
    };

    log.call(DAY + SECOND, &Call::SetOrigin { origin: 7, outage: DAY });
    assert_eq!(log.store.keys().get(&late), None);
    log.call(DAY + 2 * SECOND, &Call::Tick { free: 100 });
    assert_eq!(coverage(&log, DAY + 2 * SECOND), [Coverage::Complete; 2]);
    assert_eq!(log.store.watches().changes(&EXPIRIES, expiries).0.len(), 2);
    assert!(
        log.store.keys().next_due().is_some_and(|due| (DAY + 30 * SECOND..DAY + 40 * SECOND).contains(&due))
    );

    // Afterwards they age as before.
    assert_eq!(coverage(&log, DAY + 70 * SECOND), [Coverage::Ending; 2]);
    log.call(DAY + 400 * SECOND, &Call::Tick { free: 100 });
    assert_eq!(
        (coverage(&log, DAY + 400 * SECOND), log.store.keys().is_timed()),
        ([Coverage::Lost; 2], false)
    );
}

#[test]
fn the_origin_is_part_of_the_digest_and_survives_checkpoints_and_splits() {
    let [mut log, mut other] = [Log::new(), Log::new()];
    // An outage cannot be longer than the step of the clock.
    log.call(DAY, &Call::SetOrigin { origin: 7, outage: 2 * DAY });
    other.call(DAY, &Call::SetOrigin { origin: 8, outage: DAY });
    assert_ne!(log.store.digest(), other.store.digest());

    let id = log.store.freeze(LogIndex(log.next));
    log.store.begin_checkpoint(LogIndex(log.next));
    let restored = read_checkpoint(&mut log, id, |_| {});
    log.store.end_checkpoint();
    let half = log.store.divide(LogIndex(log.next), Slot(8192), GroupId(GROUP.0 + 1)).unwrap();
    for store in [&restored, &half, &log.store] {
        assert_eq!((store.origin(), store.clock(), store.rows().watch_clock()), (7, DAY, 0));
    }
}
