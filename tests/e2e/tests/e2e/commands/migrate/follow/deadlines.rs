//! Following a source whose hashes have fields that expire.

use super::super::round_trip::deadlines::{
    DATE, LARGE, REDIS_8, VALKEY_9, dates, fill_dated, fill_expiring, set_fields,
};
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

#[test]
#[ignore = "tests/run e2e: needs Valkey 9"]
fn a_hash_that_keeps_losing_fields_is_replaced() {
    let (cluster, mut ours) = with_redis_port(&[]);
    let mut redis = Redis::start_release(VALKEY_9);
    set_fields(&mut redis.connection, "large", 2 * LARGE, |number| Some(("PX", 1 + 2 * number)));
    let follower = Follower::start(&cluster, &redis.address);
    redis.run("HSET large kept v");
    follower.finish(0);
    assert_eq!(call::<String>(&mut ours, "HGET large kept"), "v");
}

#[test]
#[ignore = "tests/run e2e: needs Valkey 9 and Redis 8"]
fn a_hash_that_the_source_keeps_without_fields_counts_as_absent() {
    for variable in [VALKEY_9, REDIS_8] {
        let (cluster, mut ours) = with_redis_port(&[]);
        let mut redis = Redis::start_debuggable(variable);
        redis.run("DEBUG SET-ACTIVE-EXPIRE 0; SET kept v; HSET small f v; HSET copied f v");
        import(&cluster, &redis.address, 0);
        set_fields(&mut redis.connection, "large", LARGE, |_| Some(("PX", 1)));
        redis.run("HPEXPIRE small 1 FIELDS 1 f");
        poll("the expiry", || {
            call::<Vec<String>>(&mut redis.connection, "HKEYS small").is_empty().then_some(())
        });
        assert_eq!(import(&cluster, &format!("{} --mirror --yes", redis.address), 0)["deleted"], 1);

        call::<()>(&mut ours, "FLUSHALL");
        let follower = Follower::start(&cluster, &redis.address);
        follower.unnoticed(|| redis.run("HPEXPIRE copied 1 FIELDS 1 f"));
        follower.0.signal(Signal::USR1);
        let (_, said) = follower.0.expect_exit(0);
        assert!(!said.contains("comparing all keys again"), "{said}");
        assert_eq!(call::<Vec<String>>(&mut ours, "KEYS *"), ["kept"]);
    }
}

#[test]
#[ignore = "tests/run e2e: needs Valkey 9"]
fn a_distant_deadline_excuses_no_missing_key() {
    let (cluster, mut ours) = with_redis_port(&[]);
    let mut redis = Redis::start_debuggable(VALKEY_9);
    redis.run("SET hidden v; SAVE; DEL hidden; HSETEX hash EX 900 FIELDS 1 f v");
    let follower = Follower::start(&cluster, &redis.address);
    // The feed does not name the keys that are loaded from a file.
    redis.run("DEBUG RELOAD NOSAVE NOFLUSH MERGE");
    follower.finish(0);
    assert!(call::<bool>(&mut ours, "EXISTS hidden"));
}

#[test]
#[ignore = "tests/run e2e: needs Valkey 9"]
fn fields_that_expire_elsewhere_hide_no_writer() {
    let cluster = cluster();
    let mut redis = Redis::start_release(VALKEY_9);
    let follower = Follower::start(&cluster, &format!("{} --prefix q:", redis.address));
    let script = "redis.call('lpush', 'q:jobs', 1) redis.call('rpop', 'q:jobs')
        for i = 1, 20 do redis.call('hsetex', KEYS[1], 'px', 1, 'fields', 1, i, 1) end";
    let mut count = 0;
    let write = || {
        count += 1;
        redis::cmd("EVAL").arg((script, 1, count)).exec(&mut redis.connection).unwrap();
        poll("the fields to expire", || {
            (!call::<bool>(&mut redis.connection, &format!("HEXISTS {count} 20"))).then_some(())
        });
    };
    assert_eq!(problems(&while_writing(write, || follower.finish(1))), json!({ "changed": 1 }));
}
