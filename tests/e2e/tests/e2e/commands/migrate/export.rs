//! The way back to Redis.

use super::*;

#[test]
#[ignore = "tests/run e2e: needs redis-server"]
fn every_type_returns_to_redis_unchanged() {
    let cluster = cluster();
    let [mut from, mut to] = [(); 2].map(|()| Redis::start(&[]));
    from.run("SET text v EX 900; PFADD seen a b; SELECT 3");
    [3, 4096].into_iter().for_each(|elements| from.fill(elements));
    from.run(
        "ZADD zset3 -inf low; EXPIRE list4096 900; EXPIRE set3 900; XADD drained 7-7 f v; XDEL drained 7-7",
    );
    to.run("ACL SETUSER writer on >secret ~* +@read +@write +@transaction +info +select +time");
    import(&cluster, &from.address, 0);
    assert_eq!(counts(&export(&cluster, &format!("writer:secret@{}", to.address), 0)), [13, 0, 13]);
    assert_eq!(to.digest(), from.digest());
    for (database, key) in [(0, "text"), (3, "list4096"), (3, "set3")] {
        let [before, after] = [&mut from, &mut to].map(|redis| {
            redis.run(&format!("SELECT {database}"));
            call::<u64>(&mut redis.connection, &format!("PEXPIRETIME {key}"))
        });
        assert_eq!(before, after, "{key}");
    }
    assert_eq!(call::<String>(&mut to.connection, "XADD drained 7-* f v"), "7-8");
}

#[test]
#[ignore = "tests/run e2e: needs redis-server"]
fn existing_keys_are_replaced_or_deleted_only_on_request() {
    let (cluster, mut ours) = with_redis_port(&[]);
    let mut redis = Redis::start(&[]);
    for line in ["RPUSH app:list a", "MSET app:same v other v", "EXPIRE other 900"] {
        call::<()>(&mut ours, line);
    }
    redis.run("MSET app:list mine app:same v app:extra v keep v; SELECT 4; SET foreign v; SELECT 0");
    let address = redis.address.clone();
    let mut keys = |pattern| {
        let mut keys: Vec<String> = call(&mut redis.connection, &format!("KEYS {pattern}"));
        keys.sort();
        (keys.join(" "), call::<String>(&mut redis.connection, "TYPE app:list"))
    };
    let report = export(&cluster, &format!("{address} --prefix app:"), 1);
    assert_eq!((counts(&report), problems(&report)), ([0, 2, 1], json!({ "conflict": 1 })));
    assert_eq!(report["extra"]["keys"], 1);
    // Database 4 may be another application's.
    fails(&cluster, &format!("export {address} --mirror"), 2, "database 4");
    assert_eq!(keys("*"), ("app:extra app:list app:same keep".into(), "string".into()));
    let report = export(&cluster, &format!("{address} --prefix app: --mirror"), 0);
    assert_eq!([&report["overwritten"], &report["deleted"]], [2, 1]);
    assert_eq!(keys("*"), ("app:list app:same keep".into(), "list".into()));

    assert_eq!(counts(&export(&cluster, &format!("{address}/7 --db 0"), 0)), [3, 0, 3]);
    assert_eq!(export(&cluster, &format!("{address}/4 --db 9"), 0)["extra"]["examples"][0]["db"], 4);
    redis.run("SELECT 7");
    assert!((700..=905).contains(&call::<u64>(&mut redis.connection, "TTL other")));
    let report = import(&cluster, &format!("{address}/0 --db 2 --prefix app:s --mirror"), 0);
    assert_eq!((counts(&report), &*ok(&cluster, "list --db 2")), ([1, 0, 1], "app:same\n"));
}

#[test]
#[ignore = "tests/run e2e: needs redis-server"]
fn a_key_that_does_not_fit_or_is_refused_leaves_nothing_and_evicts_nothing() {
    let cluster = cluster();
    let mut redis = Redis::start(&["--maxmemory", "4mb"]);
    let list = json!({ "key": "list", "type": "list", "elements": vec!["x".repeat(10_000); 600] });
    run(&cluster, "load -", list.to_string(), 0);
    redis.run("SET list old; ACL SETUSER narrow on nopass ~list +@all");
    let before = redis.digest();
    let line = format!("export {} --overwrite", redis.address);
    fails(&cluster, &line, 3, "memory is full");
    redis.run("CONFIG SET maxmemory-policy allkeys-lru");
    fails(&cluster, &line, 3, "would evict");
    redis.run("CONFIG SET maxmemory 0");
    fails(&cluster, &format!("{line} --user narrow --pass any"), 1, "NOPERM");
    assert_eq!(redis.digest(), before);

    redis.run(&format!("REPLICAOF {}", ports::address().replace(':', " ")));
    fails(&cluster, &line, 3, "Name the primary");
}

#[test]
#[ignore = "tests/run e2e: needs redis-server"]
fn jobs_that_await_redelivery_are_reported() {
    let cluster = cluster();
    let redis = Redis::start(&[]);
    let unacked =
        json!({ "key": "{haystack.claims.abcde}0123456789abcdefq", "type": "list", "elements": ["job"] });
    run(&cluster, "load -", unacked.to_string(), 0);
    assert_eq!(problems(&export(&cluster, &redis.address, 1)), json!({ "claimed": 1 }));
}
