//! Replicas of different releases apply the same log, so the outcome of a released entry, and the state after it, never change.

use xxhash_rust::xxh3::Xxh3;

use super::*;

const KEYS: u64 = 40;

fn name(number: u64) -> Bytes {
    format!("{{bar}}{number}").into()
}

fn random_transaction(rng: &mut Rng, has_deadlines: bool) -> Transaction {
    let kinds = [1, 8, 10][rng.below(3) as usize];
    let ops = |rng: &mut Rng| {
        let count = if rng.chance(0.3) { 1 } else { rng.below(20) };
        let op = |_| {
            let expiries = [Expiry::Keep, Expiry::Never, Expiry::After(1 + rng.below(20_000))];
            let expiry = expiries[rng.below(2 + u64::from(has_deadlines)) as usize];
            let action = match rng.below(kinds) {
                0..=2 => set(&"7".repeat([0, 1, 1, 100, 3000][rng.below(5) as usize]), expiry),
                3 => Action::Delete,
                4 => Action::Expire(expiry),
                5 => Action::Touch(expiry),
                6 => Action::Get,
                7 => Action::Inspect,
                8 => Action::GetNonEmpty,
                _ => Action::Increment(1),
            };
            Op { key: name(rng.below(KEYS)), action }
        };
        (0..count).map(op).collect()
    };
    let test = [Test::Absent, Test::Present, Test::Value(Bytes::new())][rng.below(3) as usize].clone();
    let condition = rng.chance(0.3).then(|| Condition { key: name(rng.below(KEYS)), test });
    Transaction { conditions: condition.into_iter().collect(), then: ops(rng), otherwise: ops(rng) }
}

#[test]
fn transactions_have_the_outcomes_and_leave_the_states_of_earlier_releases() {
    let mut trace = Xxh3::new();
    for seed in 0..4 {
        let has_deadlines = seed & 1 == 1;
        let is_watched = seed & 2 == 2;
        let rng = &mut Rng::from_u64(seed);
        let mut log = Log::new();
        for step in 1..=300 {
            let time = step * SECOND;
            if is_watched {
                log.subscribe(time, EVERYTHING);
                log.subscribe(time, Pattern::Feed(Feed::Expiries));
            }
            let key = name(rng.below(KEYS));
            let outcome = match rng.below(10) {
                // These lists have more rows than one entry frees, so the order of the keys decides which become garbage.
                _ if step == 150 => {
                    (0..20).for_each(|number| drop(log.run(time, &name(number), push(0..240))));
                    let puts = (0..20).rev().map(|number| (name(number), set("", Expiry::Never)));
                    log.call(time, &log.execute(all(puts), Vec::new()))
                }
                0 => log.run(time, &key, push(0..3)),
                1 => log.plain(put(&key, "1")),
                2 => {
                    let other = name(rng.below(KEYS));
                    let rename = all([(other.clone(), Action::Delete), (key, take_from(other))]);
                    log.call(time, &log.execute(rename, Vec::new()))
                }
                _ => log.call(time, &log.execute(random_transaction(rng, has_deadlines), Vec::new())),
            };
            trace.update(&encode_whole(&outcome));
            trace.update(&log.store.digest().to_be_bytes());
        }
        assert_eq!(log.store.collections().check(), Ok(()));
    }
    assert_eq!(trace.digest(), 7_769_939_652_467_052_023);
}
