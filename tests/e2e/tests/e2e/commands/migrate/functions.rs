//! Function libraries in backups, dumps, imports and exports, and after the removal of their user.

use std::sync::atomic::{AtomicBool, Ordering};

use super::follow::Follower;
use super::*;

/// Loads or replaces a library whose only function has the library's name, and returns a number.
fn load(connection: &mut redis::Connection, name: &str, number: u8) {
    let source = format!(
        "#!lua name={name}\nredis.register_function{{function_name='{name}', description='\u{e9}', flags={{'no-writes'}}, \
         callback=function() return {number} end}}"
    );
    redis::cmd("FUNCTION").arg(("LOAD", "REPLACE", source)).exec(connection).unwrap();
}

/// What the functions `a`, `b` and `c` return, with 0 for one that is missing.
fn results(connection: &mut redis::Connection) -> [u8; 3] {
    ["a", "b", "c"].map(|name| match redis::cmd("FCALL_RO").arg((name, 0)).query(connection) {
        Err(error) if error.detail() == Some("Function not found") => 0,
        result => result.unwrap(),
    })
}

#[test]
fn only_whole_backups_and_dumps_have_the_shared_libraries() {
    let (source, mut redis) = with_redis_port(&[]);
    load(&mut redis, "a", 1);
    call::<()>(&mut redis, "SET {k} v");
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("backup").display().to_string();
    ok(&source, &format!("backup {file}"));
    let dump = |flags: &str| ok(&source, format!("dump {flags}").trim_end());

    let (target, mut redis) = with_redis_port(&[]);
    ok(&target, &format!("restore {file}"));
    assert_eq!(results(&mut redis), [1, 0, 0]);
    call::<()>(&mut redis, "FUNCTION FLUSH");
    for flags in ["--prefix {", "--prefix= --db 0"] {
        ok(&target, &format!("restore {flags} {file}"));
        run(&target, "load -", dump(flags), 0);
    }
    assert_eq!(results(&mut redis), [0, 0, 0]);
    run(&target, "load -", dump(""), 0);
    assert_eq!((results(&mut redis), call(&mut redis, "DBSIZE")), ([1, 0, 0], 1));

    // Like keys, the libraries that a dump lacks stay.
    load(&mut redis, "a", 2);
    load(&mut redis, "b", 2);
    assert_eq!(results(&mut redis), [2, 2, 0]);
    run(&target, "load -", dump(""), 0);
    assert_eq!(results(&mut redis), [1, 2, 0]);
}

#[test]
fn a_load_undoes_the_move_of_a_function_between_its_libraries() {
    let (cluster, mut redis) = with_redis_port(&[]);
    load(&mut redis, "a", 1);
    load(&mut redis, "b", 1);
    let dump = ok(&cluster, "dump");
    call::<()>(&mut redis, "FUNCTION DELETE a");
    let moved = "#!lua name=b\nredis.register_function('a', function() return 2 end)";
    redis::cmd("FUNCTION").arg(("LOAD", "REPLACE", moved)).exec(&mut redis).unwrap();
    run(&cluster, "load -", dump, 0);
    assert_eq!(results(&mut redis), [1, 1, 0]);
}

#[test]
fn a_load_keeps_the_libraries_that_clients_add_meanwhile() {
    let (cluster, mut redis) = with_redis_port(&[]);
    load(&mut redis, "a", 1);
    let dump = ok(&cluster, "dump").repeat(100);
    let is_loaded = AtomicBool::new(false);
    let added = thread::scope(|scope| {
        let adder = scope.spawn(|| {
            let mut added = 0;
            while added < 500 && !is_loaded.load(Ordering::SeqCst) {
                load(&mut redis, &format!("added{added}"), 1);
                added += 1;
            }
            added
        });
        run(&cluster, "load -", dump, 0);
        is_loaded.store(true, Ordering::SeqCst);
        adder.join().unwrap()
    });
    assert_eq!(call::<Vec<redis::Value>>(&mut redis, "FUNCTION LIST").len(), 1 + added);
}

#[test]
#[ignore = "tests/run e2e: needs redis-server"]
fn libraries_are_imported_and_exported_like_keys() {
    let (cluster, mut ours) = with_redis_port(&[]);
    let mut redis = Redis::start(&[]);
    let address = redis.address.clone();
    let theirs = &mut redis.connection;
    let left_behind = |report: Value| report["left_behind"]["function_libraries"].as_u64().unwrap();
    load(theirs, "a", 1);
    load(theirs, "b", 1);
    assert_eq!(left_behind(import(&cluster, &format!("{address} --prefix k"), 0)), 2);
    load(&mut ours, "b", 2);
    assert_eq!(left_behind(import(&cluster, &address, 1)), 1);
    assert_eq!(results(&mut ours), [1, 2, 0]);
    assert_eq!(left_behind(import(&cluster, &format!("{address}/0 --overwrite"), 0)), 0);
    assert_eq!(results(&mut ours), [1, 1, 0]);
    let listed = |connection| call::<redis::Value>(connection, "FUNCTION LIST LIBRARYNAME a WITHCODE");
    assert_eq!(listed(&mut ours), listed(theirs));

    load(&mut ours, "b", 3);
    load(&mut ours, "c", 3);
    assert_eq!(left_behind(export(&cluster, &address, 1)), 1);
    assert_eq!(results(theirs), [1, 1, 3]);
    assert_eq!(left_behind(export(&cluster, &format!("{address} --overwrite"), 0)), 0);
    assert_eq!(results(theirs), [1, 3, 3]);
}

#[test]
#[ignore = "tests/run e2e: needs redis-server"]
fn a_follower_has_the_libraries_when_it_is_ready_and_their_changes_when_it_ends() {
    let (cluster, mut ours) = with_redis_port(&[]);
    let mut redis = Redis::start(&[]);
    load(&mut redis.connection, "a", 1);
    load(&mut redis.connection, "b", 1);
    let follower = Follower::spawn(&cluster, &redis.address);
    follower.until("ready:");
    assert_eq!(results(&mut ours), [1, 1, 0]);
    redis.run("FUNCTION DELETE a");
    load(&mut redis.connection, "b", 2);
    load(&mut redis.connection, "c", 2);
    follower.finish(0);
    assert_eq!(results(&mut ours), [0, 2, 2]);
}

/// A cluster with logins, and the address of its Redis port.
fn with_logins(password: &tempfile::NamedTempFile) -> (Cluster, String) {
    std::fs::write(password, "password-of-default").unwrap();
    let port = ports::address();
    let file = password.path().to_str().unwrap();
    (Cluster::found(1, &["--partitions=4", "--resp", &port, "--resp-password-file", file]), port)
}

/// Adds a user with one database, and connects to that.
fn application((cluster, port): &(Cluster, String), name: &str, database: u8) -> redis::Connection {
    let token = ok(cluster, &format!("user add {name} --db {database} --keep-libraries"));
    let client = redis::Client::open(format!("redis://{name}:{}@{port}/{database}", token.trim())).unwrap();
    poll("the login", || client.get_connection().ok())
}

#[test]
fn libraries_and_scripts_travel_with_their_database() {
    let [first, second] = [(); 2].map(|()| tempfile::NamedTempFile::new().unwrap());
    let [source, target] = [&first, &second].map(with_logins);
    let dir = tempfile::tempdir().unwrap();
    for (from, to) in [(0, 6), (5, 0)] {
        let mut original = application(&source, &format!("app{from}"), from);
        load(&mut original, "a", 1 + from);
        let hash: String = call(&mut original, &format!("SCRIPT LOAD return({from})"));
        let mut copy = application(&target, &format!("app{to}"), to);
        assert_eq!(results(&mut copy), [0, 0, 0]);
        run(&target.0, &format!("load --db {to} -"), ok(&source.0, &format!("dump --db {from}")), 0);
        assert_eq!(results(&mut copy), [1 + from, 0, 0]);
        assert_eq!(call::<u8>(&mut copy, &format!("EVALSHA {hash} 0")), from);
    }
    assert_eq!(ok(&source.0, "list --db 5"), "");

    let file = dir.path().join("backup").display().to_string();
    ok(&source.0, &format!("backup {file}"));
    let mut restored = application(&target, "restored", 5);
    assert_eq!(results(&mut restored), [0, 0, 0]);
    ok(&target.0, &format!("restore --prefix= --db 5 {file}"));
    assert_eq!(results(&mut restored), [6, 0, 0]);
}

#[test]
fn a_users_libraries_move_to_its_database_unless_that_has_others_of_their_names() {
    let password = tempfile::NamedTempFile::new().unwrap();
    let site = with_logins(&password);
    let cluster = &site.0;
    let mut earlier = application(&site, "earlier", 9);
    for (user, number) in [("shop", 1), ("jobs", 2)] {
        load(&mut earlier, "a", number);
        load(&mut earlier, ["b", "c"][usize::from(number) - 1], number);
        let stored = ok(cluster, "dump --json --db 9");
        let value = &serde_json::from_str::<Value>(&stored).unwrap()["value"];
        let record = json!({ "key": format!("{{haystack.db:functions}}{user}"), "value": value });
        run(cluster, "load -", format!("{record}\n"), 0);
        call::<()>(&mut earlier, "FUNCTION FLUSH");
    }
    let mut shop = application(&site, "shop", 5);
    assert_eq!(results(&mut shop), [1, 1, 0]);
    let mut jobs = application(&site, "jobs", 5);
    assert_eq!((results(&mut jobs), results(&mut shop)), ([2, 1, 2], [1, 1, 2]));
    assert_eq!(ok(cluster, "list {haystack.db:f"), "{haystack.db:functions}jobs\n");
    call::<()>(&mut jobs, "FUNCTION DELETE a");
    assert_eq!((results(&mut jobs), ok(cluster, "list {haystack.db:f")), ([1, 1, 2], String::new()));
}

#[test]
#[ignore = "tests/run e2e: needs redis-server"]
fn each_database_imports_and_exports_its_own_libraries() {
    let password = tempfile::NamedTempFile::new().unwrap();
    let site = with_logins(&password);
    let mut redis = Redis::start(&[]);
    let address = redis.address.clone();
    let mut teams = [1, 2].map(|database| application(&site, &format!("team{database}"), database));
    for database in [1, 2] {
        load(&mut redis.connection, "a", database);
        import(&site.0, &format!("{address}/0 --db {database} --overwrite"), 0);
    }
    assert_eq!(teams.each_mut().map(results), [[1, 0, 0], [2, 0, 0]]);

    redis.run("FUNCTION FLUSH");
    load(&mut teams[1], "b", 2);
    let hash: String = call(&mut teams[0], "SCRIPT LOAD return(7)");
    assert_eq!(export(&site.0, &address, 1)["left_behind"]["function_libraries"], 1);
    assert_eq!(results(&mut redis.connection), [0, 2, 0]);
    export(&site.0, &format!("{address}/1"), 0);
    assert_eq!(results(&mut redis.connection), [1, 2, 0]);
    assert_eq!(call::<u8>(&mut redis.connection, &format!("EVALSHA {hash} 0")), 7);
}

#[test]
fn a_removed_user_leaves_no_libraries_to_the_next_of_its_name() {
    let cluster = Cluster::found(1, &[]);
    for name in ["web", "shop"] {
        ok(&cluster, &format!("user add {name} --prefix {name}/"));
        ok(&cluster, &format!("put {{haystack.db:functions}}{name} libraries"));
    }
    ok(&cluster, "user remove web");
    ok(&cluster, "user add web --prefix web/");
    run(&cluster, "user add shop", "", 3);
    assert_eq!(ok(&cluster, "list {haystack.db:f"), "{haystack.db:functions}shop\n");
}

#[test]
fn a_new_user_neither_deletes_nor_silently_inherits_libraries() {
    let cluster = Cluster::found(1, &[]);
    ok(&cluster, "put {haystack.db:functions}mail libraries");
    let (_, refusal) = run(&cluster, "user add mail --prefix mail/", "", 3);
    assert!(refusal.contains("--keep-libraries"), "{refusal}");
    ok(&cluster, "user add mail --prefix mail/ --keep-libraries");
    assert_eq!(ok(&cluster, "list {haystack.db:"), "{haystack.db:functions}mail\n");
}
