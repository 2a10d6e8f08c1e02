//! The deadlines of hash fields in every way in and out.

use haystack_e2e::process::outcome;

use super::super::caches::interfere;
use super::*;
use crate::commands::collections::with_redis_client;
use crate::commands::restore;

/// The variables that name the servers which can expire fields.
pub(in super::super) const VALKEY_9: &str = "HAYSTACK_VALKEY_9";
pub(in super::super) const REDIS_8: &str = "HAYSTACK_REDIS_8";
/// In the year 2100, and not a whole second.
pub(in super::super) const DATE: i64 = 4_102_444_800_123;
/// Enough fields for several parts.
pub(in super::super) const LARGE: usize = 5000;
/// In seconds.
const HOUR: i64 = 3600;

impl Redis {
    pub(in super::super) fn start_release(variable: &str) -> Self {
        Self::start_program(std::env::var_os(variable).expect(variable), &[])
    }

    pub(in super::super) fn start_debuggable(variable: &str) -> Self {
        Self::start_program(std::env::var_os(variable).expect(variable), &["--enable-debug-command", "yes"])
    }
}

/// Sets these fields of a hash, with the expiry option of `HSETEX` that `expiry` gives for each number, if any.
pub(in super::super) fn set_fields(
    connection: &mut redis::Connection,
    key: &str,
    count: usize,
    expiry: impl Fn(i64) -> Option<(&'static str, i64)>,
) {
    let mut pipeline = redis::pipe();
    for number in (0..).take(count) {
        pipeline.cmd("HSETEX").arg((key, expiry(number), "FIELDS", 1, number, "v"));
    }
    pipeline.exec(connection).unwrap();
}

/// Creates a small and a large hash, in which every other field has a date of its own.
pub(in super::super) fn fill_dated(connection: &mut redis::Connection) {
    for (key, count) in [("small", 4), ("large", LARGE)] {
        set_fields(connection, key, count, |number| (number % 2 == 0).then_some(("PXAT", DATE + number)));
    }
}

/// The dates of the fields of those hashes.
pub(in super::super) fn dates(connection: &mut redis::Connection) -> [Vec<i64>; 2] {
    [("small", 4), ("large", LARGE)].map(|(key, count)| {
        let fields = Vec::from_iter(0..count);
        redis::cmd("HPEXPIRETIME").arg((key, "FIELDS", count, fields)).query(connection).unwrap()
    })
}

#[test]
#[ignore = "tests/run e2e: needs Valkey 9 and Redis 8"]
fn dates_stay_exact_through_an_import_a_backup_and_an_export() {
    for [from, to] in [[VALKEY_9, REDIS_8], [REDIS_8, VALKEY_9]] {
        let [(source, _), (target, client)] = [(); 2].map(|()| with_redis_client(&[]));
        let [mut from, mut to] = [from, to].map(Redis::start_release);
        fill_dated(&mut from.connection);
        from.run("ACL SETUSER reader on >secret ~* +@read +info +select");
        let original = dates(&mut from.connection);
        let reader = format!("reader:secret@{}/0", from.address);
        assert_eq!(counts(&import(&source, &reader, 0)), [2, 0, 2]);
        let file = from.dir.path().join("backup").display().to_string();
        ok(&source, &format!("backup {file}"));
        for line in [format!("restore {file}"), format!("restore --prefix= {file}")] {
            ok(&target, "delete --prefix= --yes");
            ok(&target, &line);
            assert!(dates(&mut connect(&client)) == original, "{line}");
        }
        assert_eq!(counts(&export(&target, &to.address, 0)), [2, 0, 2]);
        assert!(dates(&mut to.connection) == original);
        assert_eq!(call::<usize>(&mut to.connection, "HLEN large"), LARGE);

        // A deadline alone makes a difference.
        from.run("HPERSIST small FIELDS 1 0; HEXPIRE large 900 FIELDS 1 2");
        assert_eq!(problems(&import(&source, &reader, 1)), json!({ "conflict": 2 }));
        to.run("HEXPIRE small 900 FIELDS 1 1");
        assert_eq!(problems(&export(&target, &to.address, 1)), json!({ "conflict": 1 }));
    }
}

#[test]
fn a_restore_leaves_out_the_fields_that_have_expired_since_the_backup() {
    let (source, mut theirs) = with_redis_port(&[]);
    let (target, client) = with_redis_client(&[]);
    let hashes = [("all", 2, 1), ("all-large", LARGE, 1), ("some", 4, 2), ("some-large", LARGE, 2)];
    for (key, count, step) in hashes {
        let hours = |number| if number % step == 0 { 1 } else { 3 };
        set_fields(&mut theirs, key, count, |number| Some(("EX", hours(number) * HOUR)));
    }
    let file = restore::redated(&restore::backup(&source), -2);
    let lengths =
        |ours: &mut redis::Connection| hashes.map(|(key, ..)| call::<usize>(ours, &format!("HLEN {key}")));
    let restore = |flags| restore::restore(&target, flags, &file, 0).0;

    let report = restore("");
    // A full restore closes the connections if it lasts long enough.
    let mut ours = connect(&client);
    assert_eq!([&report["restored"], &report["dropped"]], [2, 2]);
    assert_eq!(lengths(&mut ours), [0, 0, 2, LARGE / 2]);
    assert!((1..=HOUR).contains(&call::<[i64; 1]>(&mut ours, "HTTL some-large FIELDS 1 1")[0]));

    // An expired hash does not replace a live key, and an aged one is no conflict.
    call::<()>(&mut ours, "HSET all live v");
    let report = restore("--prefix=");
    assert_eq!([&report["kept"], &report["conflicts"], &report["dropped"]], [2, 0, 2]);
    restore("--prefix= --overwrite --yes");
    assert_eq!(lengths(&mut ours), [1, 0, 2, LARGE / 2]);
    call::<()>(&mut ours, "HSET some other v");
    restore("--prefix=some --suffix=:old");
    assert!((1..=HOUR).contains(&call::<[i64; 1]>(&mut ours, "HTTL some:old FIELDS 1 1")[0]));

    call::<()>(&mut ours, "FLUSHALL");
    let report = restore("--keep-expired");
    assert_eq!([&report["restored"], &report["dropped"], &report["expired"]], [4, 0, 2]);
    let mut ours = connect(&client);
    assert_eq!(lengths(&mut ours), [2, LARGE, 4, LARGE]);
    assert!((2 * HOUR..=3 * HOUR).contains(&call::<[i64; 1]>(&mut ours, "HTTL some FIELDS 1 1")[0]));
}

#[test]
fn the_reported_counts_of_keys_leave_out_internal_keys() {
    let [(source, mut theirs), (target, _)] = [(); 2].map(|()| with_redis_port(&[]));
    set_fields(&mut theirs, "hash", 2, |_| Some(("EX", HOUR)));
    call::<()>(&mut theirs, "SCRIPT LOAD return");
    let library = "#!lua name=library\nredis.register_function('f', function() return 1 end)";
    redis::cmd("FUNCTION").arg(("LOAD", library)).exec(&mut theirs).unwrap();
    let dumped = source.order(&["dump"]);
    assert!(dumped.contains("dumped 1 keys"), "{dumped}");

    let file = restore::backup(&source);
    let (report, said) = restore::restore(&target, "", &file, 0);
    assert_eq!([&report["keys"], &report["restored"]], [1, 1]);
    assert!(said.contains("restored 1 key "), "{said}");
    let report = restore::restore(&target, "--prefix=", &file, 0).0;
    assert_eq!([&report["matched"], &report["kept"], &report["remaining"]], [1, 1, 0]);
    let report = restore::restore(&target, "--prefix= --overwrite --yes", &file, 0).0;
    assert_eq!([&report["restored"], &report["overwritten"]], [1, 1]);
}

#[test]
fn a_dump_and_a_salvage_show_the_deadlines_that_were_loaded() {
    let mut cluster = Cluster::durable(1, &["--partitions=4"]);
    let check = |output: &str| {
        let record: Value =
            serde_json::from_str(output.lines().find(|it| it.contains("sessions")).unwrap()).unwrap();
        let quarters = |it: &Value| (it["field"].clone(), it["ttl_ms"].as_u64().unwrap().div_ceil(900_000));
        let deadlines = Vec::from_iter(record["deadlines"].as_array().unwrap().iter().map(quarters));
        assert_eq!(deadlines, [(json!("a"), 1), (json!("c"), 2)], "{output}");
    };
    let sample = include_str!("../../../../../../fuzz/seeds/lines/deadlines");
    for input in [sample.to_owned(), format!("[{}]", sample.trim().replace('\n', ","))] {
        ok(&cluster, "delete --prefix= --yes");
        run(&cluster, "load -", input, 0);
        ["dump", "dump --json --prefix sessions", "get --json sessions"]
            .into_iter()
            .for_each(|it| check(&ok(&cluster, it)));
    }
    cluster.stop("n1");
    check(&outcome(&["storage", "salvage", cluster.state_dir("n1").to_str().unwrap()]).1);
}

#[test]
#[ignore = "tests/run e2e: needs redis-server"]
fn an_export_reports_a_destination_that_cannot_expire_fields() {
    let (cluster, mut ours) = with_redis_port(&[]);
    let mut redis = Redis::start_program("/usr/bin/redis-server".into(), &[]);
    fill_dated(&mut ours);
    set_fields(&mut ours, "plain", LARGE, |_| None);
    // Only the last part of this hash has a deadline.
    set_fields(&mut ours, "late", LARGE, |number| (number == 999).then_some(("EX", 900)));
    let report = export(&cluster, &redis.address, 1);
    assert_eq!((counts(&report), problems(&report)), ([1, 0, 1], json!({ "field_expiry": 3 })));
    assert_eq!(call::<Vec<String>>(&mut redis.connection, "KEYS *"), ["plain"]);
    fails(&cluster, &format!("export {}", redis.address), 1, "Valkey 9, Redis 7.4 or later");
}

/// Creates hashes whose fields expire one after another, for longer than a test takes.
pub(in super::super) fn fill_expiring(connection: &mut redis::Connection) {
    set_fields(connection, "steady", LARGE, |number| Some(("PX", 1 + 20 * number)));
    set_fields(connection, "short", 500, |number| Some(("PX", 1 + 50 * number)));
    for key in 0..300 {
        set_fields(connection, &format!("brief{key}"), 2, |number| Some(("PX", 1 + 40 * key + 20 * number)));
    }
}

#[test]
#[ignore = "tests/run e2e: needs Valkey 9 and Redis 8"]
fn fields_that_expire_during_a_copy_are_no_difference() {
    for variable in [VALKEY_9, REDIS_8] {
        let (cluster, mut ours) = with_redis_port(&[]);
        let mut redis = Redis::start_release(variable);
        fill_expiring(&mut redis.connection);
        import(&cluster, &redis.address, 0);
        redis.run("FLUSHALL");
        fill_expiring(&mut ours);
        export(&cluster, &redis.address, 0);
        assert!(
            call::<[i64; 1]>(&mut redis.connection, &format!("HPTTL steady FIELDS 1 {}", LARGE - 1))[0] != -1
        );
    }
}

#[test]
fn fields_may_expire_between_the_parts_of_a_loaded_or_restored_hash() {
    let [(source, mut theirs), (target, mut ours)] = [(); 2].map(|()| with_redis_port(&[]));
    // Every part has fields that expire as soon as they are written, and some that stay.
    set_fields(&mut theirs, "hash", 4 * LARGE, |number| (number % 100 > 0).then_some(("EX", HOUR)));
    let dump = ok(&source, "dump --prefix hash");
    let shortened = dump.lines().map(|line| {
        let mut record: Value = serde_json::from_str(line).unwrap();
        record["deadlines"].as_array_mut().unwrap().iter_mut().for_each(|it| it["ttl_ms"] = 1.into());
        format!("{record}\n")
    });
    let kept = |ours: &mut redis::Connection| {
        let mut length = || redis::cmd("HLEN").arg("hash").query::<usize>(ours).ok();
        poll("the fields to expire", || (length() == Some(4 * LARGE / 100)).then_some(()));
    };
    run(&target, "load -", String::from_iter(shortened), 0);
    kept(&mut ours);

    call::<()>(&mut ours, "FLUSHALL");
    set_fields(&mut theirs, "hash", 4 * LARGE, |number| {
        (number % 100 > 0).then_some(("PX", 1 + number / 10))
    });
    restore::restore(&target, "--keep-expired", &restore::backup(&source), 0);
    kept(&mut ours);
}

#[test]
#[ignore = "tests/run e2e: needs Valkey 9"]
fn no_field_becomes_permanent_whatever_the_source_tells() {
    let (cluster, mut ours) = with_redis_port(&[]);
    let mut redis = Redis::start_release(VALKEY_9);
    redis.run("HSET plain f v; CONFIG RESETSTAT");
    import(&cluster, &redis.address, 0);
    let calls: String = call(&mut redis.connection, "INFO commandstats");
    assert!(!calls.contains("hpexpiretime"), "a source without deadlines was asked for them");

    redis.run("HSETEX hash EX 900 FIELDS 2 a 1 b 2");
    let refusing = proxy(&redis.address, |words| (words[0] == "HPEXPIRETIME").then_some("-NOPERM no\r\n"));
    assert_eq!(problems(&import(&cluster, &format!("{refusing} --overwrite"), 1))["unreadable"], 2);
    assert!(!call::<bool>(&mut ours, "EXISTS hash"));

    // The field expires between its page and the question about its deadline.
    let address = interfere(&redis, "HPEXPIRETIME", "HPEXPIRE hash 0 FIELDS 1 a".to_owned());
    import(&cluster, &address, 0);
    poll("the field to expire", || (call::<Vec<String>>(&mut ours, "HKEYS hash") == ["b"]).then_some(()));

    let without_clock = proxy(&redis.address, |words| (words == ["INFO", "server"]).then_some("$0\r\n\r\n"));
    call::<()>(&mut ours, "FLUSHALL");
    import(&cluster, &without_clock, 0);
    assert!((700..=905).contains(&call::<[i64; 1]>(&mut ours, "HTTL hash FIELDS 1 b")[0]));
}

#[test]
#[ignore = "tests/run e2e: needs Valkey 9"]
fn a_field_that_expired_before_the_import_excuses_no_incomplete_source() {
    let cluster = cluster();
    let mut redis = Redis::start_release(VALKEY_9);
    redis.run("SET a 1; HSET b f v g v; HSETEX brief PX 1 FIELDS 1 f v");
    redis.until_info("expired_fields:1");
    let truncating = proxy(&redis.address, |words| match &*words[0] {
        "HGETALL" => Some("*2\r\n$1\r\nf\r\n$1\r\nv\r\n"),
        _ => None,
    });
    assert_eq!(problems(&import(&cluster, &format!("{truncating}/0"), 1)), json!({ "changed": 1 }));

    import(&cluster, &format!("{} --overwrite", redis.address), 0);
    let hiding = proxy(&redis.address, |words| match &*words[0] {
        "SCAN" => Some("*2\r\n$1\r\n0\r\n*1\r\n$1\r\na\r\n"),
        "DBSIZE" | "RANDOMKEY" => Some("-ERR unknown command\r\n"),
        _ => (words == ["INFO", "keyspace"]).then_some("$0\r\n\r\n"),
    });
    assert_eq!(problems(&import(&cluster, &format!("{hiding}/0"), 1)), json!({ "unlisted": 1 }));
}
