//! Following a source whose hashes have fields that expire.

use super::super::round_trip::deadlines::{DATE, REDIS_8, VALKEY_9, dates, fill_dated, fill_expiring};
use super::*;

#[test]
#[ignore = "tests/run e2e: needs Valkey 9 and Redis 8"]
fn changes_of_deadlines_are_followed_and_expiry_is_no_write() {
    for variable in [VALKEY_9, REDIS_8] {
        let (cluster, mut ours) = with_redis_port(&[]);
        let mut redis = Redis::start_release(variable);
        fill_dated(&mut redis.connection);
        let follower = Follower::start(&cluster, &redis.address);
        for change in [
            format!("HPEXPIREAT small {DATE} FIELDS 2 1 2"),
            "HPERSIST large FIELDS 1 4000".to_owned(),
            "HSET small 0 v".to_owned(),
            "HPEXPIRE small 300 FIELDS 1 3".to_owned(),
        ] {
            redis.run(&change);
            poll(&change, || (dates(&mut ours) == dates(&mut redis.connection)).then_some(()));
        }
        // Only the comparison of a new pass finds this change.
        follower.unnoticed(|| redis.run("CLIENT KILL TYPE pubsub; HPERSIST small FIELDS 1 1"));
        follower.until("comparing all keys again");
        follower.until("ready:");
        assert_eq!(call::<[i64; 1]>(&mut ours, "HTTL small FIELDS 1 1"), [-1]);

        // Both sides keep losing fields and whole hashes, also after the cue.
        fill_expiring(&mut redis.connection);
        redis.run("SET filled v");
        until_reply(&mut ours, "GET filled", Some("v"));
        until_reply(&mut ours, "HGET brief50 1", None);
        follower.0.signal(Signal::USR1);
        let (_, said) = follower.0.expect_exit(0);
        assert!(!said.contains("comparing all keys again"), "{said}");
        assert!(dates(&mut ours) == dates(&mut redis.connection));
    }
}

#[test]
#[ignore = "tests/run e2e: needs Valkey 9"]
fn an_expired_field_neither_hides_a_write_nor_changes_whose_hash_it_is() {
    let (cluster, mut ours) = with_redis_port(&[]);
    let mut redis = Redis::start_release(VALKEY_9);
    call::<()>(&mut ours, "HSET own kept v");
    redis.run("HSET copied kept v");
    call::<()>(&mut ours, "HSETEX own PX 2000 FIELDS 1 brief v");
    let follower = Follower::start(&cluster, &redis.address);
    until_reply(&mut ours, "HGET own brief", None);
    // The feed names `own`, which the source lacks in database 0.
    redis.run("SELECT 1; SET own v; SELECT 0; SET seen v");
    until_reply(&mut ours, "GET seen", Some("v"));

    // The copy loses its field before the follower learns of the original's loss.
    redis.run("HSETEX copied PX 2000 FIELDS 1 brief v; HSET copied kept w");
    until_reply(&mut ours, "HGET copied kept", Some("w"));
    follower.unnoticed(|| until_reply(&mut ours, "HGET copied brief", None));
    redis.run("HSETEX copied EX 900 FIELDS 1 kept x");
    until_reply(&mut ours, "HGET copied kept", Some("x"));
    assert_eq!(call::<String>(&mut ours, "HGET own kept"), "v");

    call::<()>(&mut ours, "HPERSIST copied FIELDS 1 kept");
    assert!(message(&follower.end(1)).contains("another client has changed `copied`"));
}
