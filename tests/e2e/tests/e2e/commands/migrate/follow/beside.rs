//! Imports into a cluster that has keys and locks of its own.

use super::*;

const LOCK: &str = "job 10c4ed5a000000000000000000000001";

fn take_lock(ours: &mut redis::Connection, name: &str) {
    redis::cmd("SET").arg((name, LOCK, "EX", 9000)).exec(ours).unwrap();
}

#[test]
#[ignore = "tests/run e2e: needs redis-server"]
fn other_keys_stay_and_may_change_while_the_copies_follow_the_source() {
    let (cluster, mut ours) = with_redis_port(&[]);
    let mut redis = Redis::start(&[]);
    call::<()>(&mut ours, "MSET config 1 idle 1 equal v");
    redis.run("MSET equal v session v; SELECT 1; SET other v; SELECT 0");
    let follower = Follower::spawn(&cluster, &format!("{} --overwrite --keep-leftovers", redis.address));
    assert!(follower.until("ready:").contains("keeping 2 keys"));
    ["SET config 2", "SET new 1", "SET brief 1", "DEL brief"].iter().for_each(|it| call(&mut ours, it));
    // The feed does not tell in which database these names have changed.
    redis.run("SELECT 1; MSET config x idle x new x; SELECT 0; DEL equal; SET session w");
    until_reply(&mut ours, "GET session", Some("w"));
    follower.unnoticed(|| redis.run("CLIENT KILL TYPE pubsub; DEL session"));
    follower.until("comparing all keys again");
    assert_eq!(follower.finish(0)["extra"]["keys"], 3);
    assert_eq!([ok(&cluster, "list"), ok(&cluster, "get config")], ["config\nidle\nnew\n", "2"]);
}

#[test]
#[ignore = "tests/run e2e: needs redis-server"]
fn a_name_on_both_sides_is_replaced_only_on_request_and_never_after_another_client_wrote_it() {
    let (cluster, mut ours) = with_redis_port(&[]);
    let mut redis = Redis::start(&[]);
    call::<()>(&mut ours, "MSET both ours later ours");
    redis.run("SET both theirs");
    let follower = Follower::spawn(&cluster, &redis.address);
    assert!(!follower.until("would end with status 1").contains("ready:"));
    redis.run("DEL both");
    follower.until("ready:");
    redis.run("SET later theirs");
    assert_eq!(problems(&follower.finish(1)), json!({ "conflict": 1 }));
    assert_eq!(call::<[String; 2]>(&mut ours, "MGET both later"), ["ours", "ours"]);

    for lines in [["SET later live", "PING"], ["SET new live", "SET new theirs"]] {
        let follower = Follower::start(&cluster, &format!("{} --overwrite --keep-leftovers", redis.address));
        assert_eq!(call::<[String; 2]>(&mut ours, "MGET both later"), ["ours", "theirs"]);
        call::<()>(&mut ours, lines[0]);
        redis.run(lines[1]);
        assert!(message(&follower.end(1)).contains("another client"));
    }
    assert_eq!(ok(&cluster, "get new"), "live");
}

#[test]
#[ignore = "tests/run e2e: needs redis-server"]
fn a_followed_mirror_announces_its_deletions_defers_them_and_spares_locks() {
    let (cluster, mut ours) = with_redis_port(&[]);
    let mut redis = Redis::start(&[]);
    call::<()>(&mut ours, "MSET stale 1 old 1");
    ["held", "released"].iter().for_each(|name| take_lock(&mut ours, name));
    redis.run("SET session v");
    let follower = Follower::spawn(&cluster, &format!("{} --mirror", redis.address));
    assert!(follower.until("ready:").contains("will delete 2 keys"));
    // The feed does not tell in which database a name has changed.
    redis.run("SELECT 3; SET stale 1; DEL stale; SELECT 0; SET session w");
    until_reply(&mut ours, "GET session", Some("w"));
    redis.run("SET session x");
    until_reply(&mut ours, "GET session", Some("x"));
    assert_eq!(call::<u64>(&mut ours, "DBSIZE"), 5);
    take_lock(&mut ours, "taken");
    call::<()>(&mut ours, "DEL released");
    assert_eq!(follower.finish(0)["deleted"], 2);
    assert_eq!(ok(&cluster, "list"), "held\nsession\ntaken\n");
}

#[test]
#[ignore = "tests/run e2e: needs redis-server"]
fn no_import_deletes_or_replaces_a_lock() {
    let (cluster, mut ours) = with_redis_port(&[]);
    let mut redis = Redis::start(&[]);
    call::<()>(&mut ours, "SET stale 1");
    take_lock(&mut ours, "held");
    redis.run(&format!("SET long {}", "y".repeat(5 << 20)));
    let mirror = format!("{} --mirror", redis.address);
    let (_, said) = run(&cluster, &format!("import redis://{mirror}"), "", 0);
    assert!(said.contains("will delete 1 key "), "{said}");
    redis.run("SET held data");
    assert_eq!(problems(&import(&cluster, &mirror, 1)), json!({ "conflict": 1 }));
    assert_eq!(problems(&Follower::spawn(&cluster, &mirror).give_up()), json!({ "conflict": 1 }));
    assert_eq!([ok(&cluster, "list"), ok(&cluster, "get held")], ["held\nlong\n", LOCK]);
}

#[test]
#[ignore = "tests/run e2e: needs redis-server"]
fn a_rerun_keeps_no_copy_of_a_deleted_key_unasked() {
    let (cluster, _) = with_redis_port(&[]);
    let mut redis = Redis::start(&[]);
    redis.run("MSET revoked v session v later v");
    drop(Follower::start(&cluster, &redis.address));
    redis.run("DEL revoked");
    for flag in ["", " --overwrite --yes"] {
        let report = Follower::spawn(&cluster, &format!("{}{flag}", redis.address)).give_up();
        assert_eq!(problems(&report), json!({ "leftover": 1 }));
    }
    let follower = Follower::start(&cluster, &format!("{} --mirror", redis.address));
    redis.run("DEL later; SET mark v");
    poll("the round", || ok(&cluster, "list").contains("mark").then_some(()));
    follower.finish(0);
    assert_eq!(ok(&cluster, "list"), "mark\nsession\n");
}

#[test]
#[ignore = "tests/run e2e: needs redis-server"]
fn a_rerun_keeps_no_queue_that_the_source_drains_meanwhile() {
    let (cluster, _) = with_redis_port(&[]);
    let mut redis = Redis::start(&[]);
    redis.run("SET config v; RPUSH queue a b");
    drop(Follower::start(&cluster, &redis.address));
    redis.run("LPOP queue");
    let follower = Follower::spawn(&cluster, &redis.address);
    follower.until("would end with status 1");
    redis.run("LPOP queue");
    assert_eq!(problems(&follower.finish(1)), json!({ "leftover": 1 }));
}

#[test]
#[ignore = "tests/run e2e: needs redis-server"]
fn an_equal_key_remains_the_clusters_own() {
    let (cluster, mut ours) = with_redis_port(&[]);
    let mut redis = Redis::start(&[]);
    let line = "MSET changed v deleted v same v";
    call::<()>(&mut ours, line);
    redis.run(line);
    let follower = Follower::spawn(&cluster, &redis.address);
    assert!(follower.until("ready:").contains("start again with --overwrite"));
    redis.run("SET changed w; DEL deleted");
    let report = follower.finish(1);
    assert_eq!((problems(&report), &report["copied"]), (json!({ "conflict": 2 }), &json!(0)));
    assert_eq!(call::<[String; 2]>(&mut ours, "MGET changed deleted"), ["v", "v"]);
}

#[test]
#[ignore = "tests/run e2e: needs redis-server"]
fn traffic_that_displaces_the_clusters_changes_costs_only_a_pass() {
    let (cluster, mut ours) = with_redis_port(&["--memory-limit", "8MiB"]);
    let mut redis = Redis::start(&[]);
    redis.run("MSET a 1 b 1");
    ok(&cluster, "cache add --db 1");
    let follower = Follower::start(&cluster, &format!("{}/0", redis.address));
    follower.unnoticed(|| {
        // Evictions in another database excuse no missing copy.
        call::<()>(&mut ours, "SELECT 1");
        caches::write_pages(&mut ours, "page", 150);
        call::<()>(&mut ours, "SELECT 0");
        call::<()>(&mut ours, "DEL a");
        // Both names have the same slot, and so the same history.
        let line = format!("SET {{a}}other {}", "x".repeat(200_000));
        (0..60).for_each(|_| call(&mut ours, &line));
    });
    assert!(follower.until("comparing all keys again").contains("dropped its recent changes"));
    follower.finish(0);
    assert_eq!(ok(&cluster, "list"), "a\nb\n{a}other\n");
}

impl Follower {
    /// Finishes an import that has announced its failure.
    fn give_up(self) -> Value {
        self.until("would end with status 1");
        self.finish(1)
    }
}
