//! Clients of all three daemons update the same keys concurrently, and no update may be lost or repeated.

use std::thread;

use redis::{Commands, Connection, RedisResult, Script};

use super::{Store, TAGS};

const CLIENTS: usize = 12;
const ROUNDS: usize = 25;

/// Runs `step` [`ROUNDS`] times for each client, and returns all results. Contention must cause no error.
fn contend<T: Send>(store: &Store, step: impl Fn(&mut Connection, usize) -> RedisResult<T> + Sync) -> Vec<T> {
    let client = |client: usize| {
        let mut redis = store.connect(client % 3);
        (0..ROUNDS).map(|_| step(&mut redis, client).unwrap()).collect::<Vec<T>>()
    };
    thread::scope(|scope| {
        let clients: Vec<_> = (0..CLIENTS).map(|number| scope.spawn(move || client(number))).collect();
        clients.into_iter().flat_map(|client| client.join().unwrap()).collect()
    })
}

#[test]
#[ignore = "slow with unoptimized daemons"]
fn concurrent_appends_land_at_the_offsets_in_their_replies() {
    let store = Store::start(&[]);
    let ends =
        contend(&store, |redis, client| Ok((redis.append::<_, _, usize>("log", client % 10)?, client % 10)));
    let mut expected = vec![0; ends.len()];
    ends.into_iter().for_each(|(end, client)| expected[end - 1] = b'0' + client as u8);
    assert_eq!(store.connect(0).get("log"), Ok(expected));
}

#[test]
#[ignore = "slow with unoptimized daemons"]
fn watch_loops_lose_no_update() {
    let store = Store::start(&[]);
    contend(&store, |redis, _| {
        redis::transaction(redis, &["a", "b"], |redis, pipeline| {
            let (a, b): (Option<i64>, Option<i64>) = redis.mget(&["a", "b"])?;
            pipeline.set("a", a.unwrap_or(0) + 1).set("b", b.unwrap_or(0) - 1).query::<Option<()>>(redis)
        })
    });
    let total = (CLIENTS * ROUNDS) as i64;
    assert_eq!(store.connect(0).mget(&["a", "b"]), Ok((total, -total)));
}

#[test]
#[ignore = "slow with unoptimized daemons"]
fn a_rate_limiter_admits_exactly_its_limit() {
    let store = Store::start(&[]);
    let limiter = Script::new(
        "local used = tonumber(redis.call('get', KEYS[1]) or 0)
         if used >= tonumber(ARGV[1]) then return 0 end
         redis.call('set', KEYS[1], used + 1, 'ex', 1000)
         return used + 1",
    );
    let mut admitted = contend(&store, |redis, _| limiter.key("window").arg(200).invoke::<u32>(redis));
    admitted.retain(|number| *number > 0);
    admitted.sort_unstable();
    assert_eq!(admitted, (1..=200).collect::<Vec<_>>());
}

#[test]
#[ignore = "slow with unoptimized daemons"]
fn mget_never_sees_a_part_of_an_mset() {
    let store = Store::start(&[]);
    let seen = contend(&store, |redis, client| {
        let () = redis.mset(&TAGS.map(|key| (key, client)))?;
        redis.mget::<_, [usize; 4]>(&TAGS)
    });
    assert!(seen.iter().all(|values| *values == [values[0]; 4]), "{seen:?}");
}

#[test]
fn transfers_by_script_and_by_multi_all_succeed() {
    let store = Store::start(&[]);
    let transfer = Script::new("redis.call('decr', KEYS[1]) redis.call('incr', KEYS[2])");
    contend(&store, |redis, client| {
        let from = TAGS[client % 4];
        let to = TAGS[(client + 1) % 4];
        if client < CLIENTS / 2 {
            transfer.key(from).key(to).invoke(redis)
        } else {
            redis::pipe().atomic().decr(from, 1).incr(to, 1).exec(redis)
        }
    });
    assert_eq!(store.connect(0).mget(&TAGS), Ok([0; 4]));
}

#[test]
#[ignore = "slow with unoptimized daemons"]
fn a_script_never_fails_on_a_state_that_did_not_exist() {
    let store = Store::start(&[]);
    let loops_if_torn = Script::new("while redis.call('get', KEYS[1]) ~= redis.call('get', KEYS[2]) do end");
    contend::<()>(&store, |redis, client| match client % 3 {
        0 => loops_if_torn.key(&TAGS[..2]).invoke(redis),
        _ => redis.mset(&[(TAGS[0], client), (TAGS[1], client)]),
    });
}

#[test]
#[ignore = "slow with unoptimized daemons"]
fn mget_of_many_absent_keys_finishes_while_other_keys_are_set_and_deleted() {
    let store = Store::start(&[]);
    let mut reader = store.connect(0);
    let mut writer = store.connect(1);
    let absent: Vec<String> = (0..2000).map(|number| format!("absent{number}")).collect();
    let reads = thread::spawn(move || {
        (0..3).for_each(|_| assert_eq!(reader.mget(&absent), Ok(vec![None::<u8>; absent.len()])));
    });
    let mut churn = redis::pipe();
    for key in (0..50).map(|number| format!("{}{number}", TAGS[1])) {
        churn.set(&key, 1).del(&key);
    }
    while !reads.is_finished() {
        churn.exec(&mut writer).unwrap();
    }
    reads.join().unwrap();
}
