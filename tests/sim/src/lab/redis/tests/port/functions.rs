//! Function libraries: their changes, their owners, their limits and their costs.

use super::*;
use crate::scenario::{MILLIS, SECONDS};

const REGISTRY: &str = "{haystack.db:functions}";
const NOT_FOUND: &str = "-ERR Function not found";

fn source(library: &str, function: &str, body: &str) -> String {
    format!("#!lua name={library}\nredis.register_function('{function}', function(keys, args) {body} end)")
}

#[track_caller]
fn replace(redis: &mut Raw, library: &str, function: &str, body: &str) {
    assert_eq!(redis.call(&["FUNCTION", "LOAD", "REPLACE", &source(library, function, body)]).body, library);
}

#[test]
fn every_daemon_and_thread_sees_each_change_at_once() {
    let store = Settings { threads: 2, ..Settings::default() }.start();
    let mut callers = [store.on_thread(0), store.on_thread(1), store.raw(1), store.raw(2)];
    let mut expect = |reply: &str| {
        for redis in &mut callers {
            let replies = redis.pipeline("FCALL f 0; MULTI; FCALL F 0; EXEC; FCALL f 0");
            assert_eq!(replies, format!("{reply}; +OK; +QUEUED; *1 {reply}; {reply}"));
            let count = u8::from(reply != NOT_FOUND);
            assert!(redis.ask(&["INFO", "memory"]).contains(&format!("number_of_functions:{count}")));
        }
    };
    let admin = &mut store.raw(1);
    for removal in ["FUNCTION DELETE l", "FUNCTION FLUSH ASYNC"] {
        expect(NOT_FOUND);
        for version in 1..3 {
            replace(admin, "l", "f", &format!("return {version}"));
            expect(&format!(":{version}"));
        }
        check(admin, removal, "+OK");
    }
    expect(NOT_FOUND);
    store.until("the empty registry to be deleted", || store.stored_keys().iter().all(|it| it.0 != REGISTRY));
}

#[test]
fn a_call_that_waits_during_a_replacement_runs_the_new_code() {
    let store = Store::start();
    let body = |version| format!("redis.call('SET', keys[1], {version}) return {version}");
    let mut version = 0;
    for (database, call, reply) in [
        (0, "FCALL f 1 k", ":@"),
        (0, "FCALL f 1 k; FCALL f 1 other", ":@; :@"),
        (0, "MULTI; FCALL f 1 k; FCALL f 1 other; EXEC", "+OK; +QUEUED; +QUEUED; *2 :@ :@"),
        (0, "WATCH w; MULTI; FCALL f 1 k; EXEC", "+OK; +OK; +QUEUED; *1 :@"),
        (5, "FCALL f 1 k", ":@"),
    ] {
        let [admin, caller] = &mut [0, 1].map(|daemon| store.raw(daemon));
        replace(admin, "l", "f", &body(version));
        check(caller, &format!("SELECT {database}"), "+OK");
        assert_eq!(caller.pipeline(call), reply.replace('@', &version.to_string()));
        // The pop holds the calls back until the library has been replaced.
        send(caller, &format!("BRPOP gate 0; {call}"));
        version += 1;
        replace(admin, "l", "f", &body(version));
        check(admin, &format!("SELECT {database}; RPUSH gate open"), ":1");
        assert_eq!(read(caller), "*2 $4 gate $4 open");
        let replies = Vec::from_iter(call.split(';').map(|_| read(caller))).join("; ");
        assert_eq!(replies, reply.replace('@', &version.to_string()));
        check(admin, "GET k", &format!("$1 {version}"));
    }
}

#[test]
fn a_large_call_runs_the_new_code_too() {
    let store = Store::start();
    let [admin, caller] = &mut [0, 1].map(|daemon| store.raw(daemon));
    let argument = "x".repeat(1 << 20);
    for version in 1..3 {
        replace(admin, "l", "f", &format!("return redis.call('INCRBY', keys[1], {version})"));
        let words = [&["FCALL", "f", "1", "n"][..], &[argument.as_str(); 10]].concat();
        assert_eq!(caller.ask(&words), format!(":{}", 2 * version - 1));
    }
}

#[test]
fn calls_on_different_keys_neither_latch_nor_span_partitions() {
    let store = Store::start();
    replace(&mut store.raw(0), "l", "f", "return redis.call('INCR', keys[1])");
    let call_all = |words: &[&str]| {
        store.work(|| {
            let replies = store.concurrently(12, async |client| {
                let key = format!("k{client}");
                call(&mut store.raw(client % 3), &[words, &["1", &key]].concat()).await.line
            });
            assert!(replies.iter().all(|reply| reply.starts_with(':')), "{replies:?}");
        })
    };
    call_all(&["FCALL", "f"]);
    let work = call_all(&["FCALL", "f"]);
    assert!(work.latches == 0 && work.entries <= 12, "{work:?}");
}

#[test]
fn a_load_that_repeats_an_unfinished_one_is_in_effect_when_it_replies() {
    let store = Store::start();
    let [mut first, mut second, mut caller] = [0, 1, 2].map(|daemon| store.raw(daemon));
    replace(&mut first, "l", "f", "return 1");
    check(&mut caller, "FCALL f 0", ":1");
    first.send(&encode(&["FUNCTION", "LOAD", "REPLACE", &source("l", "f", "return 2")]));
    store.until("the new code", || ask(&mut second, "FUNCTION LIST WITHCODE").contains("return 2"));
    replace(&mut second, "l", "f", "return 2");
    check(&mut caller, "FCALL f 0", ":2");
}

#[test]
fn one_of_several_libraries_with_the_same_function_is_loaded() {
    let store = Store::start();
    for function in ["f", "g", "h"] {
        let connections = [0, 1, 2].map(|daemon| std::cell::RefCell::new(Some(store.raw(daemon))));
        let replies = store.concurrently(3, async |daemon| {
            let mut redis = connections[daemon].take().unwrap();
            let source = source(&format!("{function}{daemon}"), function, &format!("return {daemon}"));
            call(&mut redis, &["FUNCTION", "LOAD", &source]).await.to_string()
        });
        let refusal = format!("-ERR Function {function} already exists");
        let winners = Vec::from_iter((0..3).filter(|daemon| replies[*daemon] != refusal));
        assert_eq!(winners.len(), 1, "{replies:?}");
        check(&mut store.raw(0), &format!("FCALL {function} 0"), &format!(":{}", winners[0]));
    }
    assert_eq!(run(&mut store.raw(1), "FUNCTION LIST").items.len(), 3);
}

#[test]
fn libraries_are_no_keys_and_outlast_flushes_splits_and_restarts() {
    let store = Settings { is_durable: true, partitions: 1, ..Settings::default() }.start();
    let redis = &mut store.raw(0);
    replace(redis, "l", "f", "return redis.call('INCR', keys[1])");
    assert_eq!(redis.pipeline("DBSIZE; KEYS *; RANDOMKEY; FLUSHALL; FCALL f 1 n"), ":0; *0; $-1; +OK; :1");
    assert_eq!(scan(|cursor| redis.call(&["SCAN", cursor])), ["n"]);
    assert!(redis.ask(&["GET", REGISTRY]).starts_with("-NOPERM"));
    store.split(1);
    store.restart_all();
    check(&mut store.raw(2), "FCALL f 1 n", ":2");
}

#[test]
fn a_cache_never_evicts_libraries_and_a_full_store_lets_them_go() {
    let store = Settings { memory_limit: Some(4 << 20), ..Settings::single(1) }.start();
    let redis = &mut store.raw(0);
    replace(redis, "a", "f", "return 1");
    replace(redis, "b", "g", "return 2");
    check(redis, "CONFIG SET maxmemory-policy allkeys-lru", "+OK");
    let value = "x".repeat(100_000);
    (0..60).for_each(|key| drop(redis.call(&["SET", &key.to_string(), &value])));
    check(redis, "EXISTS 0", ":0");
    store.pass(SECONDS);
    check(redis, "FCALL f 0", ":1");
    check(redis, "CONFIG SET maxmemory-policy noeviction", "+OK");
    fill(redis, 0);
    assert_eq!(
        redis.pipeline("FUNCTION DELETE a; FCALL g 0; FUNCTION FLUSH; FUNCTION LIST"),
        "+OK; :2; +OK; *0"
    );
}

#[test]
fn users_with_prefixes_have_their_own_libraries_and_call_shared_ones_with_their_own_grant() {
    let store = Settings::single(2).start();
    let users = [
        ("root", "read,write,admin"),
        ("reader", "read"),
        ("web", "read,write,admin own:"),
        ("twin", "read,write,admin other:"),
    ];
    store.set_users(&users.map(|(name, grants)| user(name, grants)));
    let [mut root, mut reader, mut web, mut twin] = users.map(|(name, _)| store.login(name));
    replace(&mut root, "shared", "run", "return redis.call(unpack(args)) --[[ SECRET ]]");
    check(&mut web, "FCALL run 0 SET own:k 1", "+OK");
    for (redis, call) in [(&mut web, "FCALL run 0 GET k"), (&mut reader, "FCALL run 0 SET k 1")] {
        assert!(ask(redis, call).starts_with("-NOPERM"), "{call}");
    }
    for change in ["FUNCTION FLUSH", "FUNCTION DELETE shared", "FUNCTION LOAD x"] {
        assert!(ask(&mut reader, change).starts_with("-NOPERM"), "{change}");
    }
    assert_eq!(web.pipeline("FUNCTION LIST WITHCODE; FUNCTION DELETE shared"), "*0; -ERR Library not found");

    replace(&mut web, "shared", "run", "return 'planted'");
    check(&mut web, "FCALL run 0 PING", "$7 planted");
    replace(&mut web, "private", "only", "return 1");
    for redis in [&mut root, &mut reader, &mut twin] {
        assert_eq!(redis.pipeline("FCALL run 0 PING; FCALL only 0"), format!("+PONG; {NOT_FOUND}"));
    }
    let sees =
        [&mut root, &mut reader, &mut twin].map(|it| ask(it, "FUNCTION LIST WITHCODE").contains("planted"));
    assert_eq!(sees, [true, false, false]);
    check(&mut twin, "FUNCTION FLUSH", "+OK");
    check(&mut web, "FCALL only 0", ":1");
    assert_eq!(
        web.pipeline("FUNCTION FLUSH; FCALL run 0 PING; FCALL only 0"),
        format!("+OK; +PONG; {NOT_FOUND}")
    );
}

/// An administrator, two users of database 1, and one of database 2. Each has selected its database.
fn applications(store: &Store) -> [Raw; 4] {
    let users = [
        ("root", "read,write,admin", 0),
        ("shop", "read,write,db=1", 1),
        ("jobs", "read,write,db=1", 1),
        ("staging", "read,write,db=2", 2),
    ];
    store.set_users(&users.map(|(name, grants, _)| user(name, grants)));
    users.map(|(name, _, database)| {
        let mut redis = store.login(name);
        check(&mut redis, &format!("SELECT {database}"), "+OK");
        redis
    })
}

#[test]
fn libraries_belong_to_their_database_where_an_administrator_manages_them() {
    let store = Settings::single(4).start();
    let [root, shop, jobs, staging] = &mut applications(&store);
    replace(shop, "l", "f", "return 1");
    check(staging, "FCALL f 0", NOT_FOUND);
    replace(staging, "l", "f", "return 2");
    assert_eq!(
        [&mut *shop, jobs, staging, root].map(|it| ask(it, "FCALL f 0")),
        [":1", ":1", ":2", NOT_FOUND]
    );

    let deployment = ["FUNCTION", "LOAD", "REPLACE", &source("l", "f", "return 3")];
    assert!(root.ask(&deployment).starts_with("-ERR database 1 has its own library 'l'; send SELECT 1"));
    check(root, "SELECT 1; DBSIZE", ":0");
    assert_eq!(root.ask(&deployment), "$1 l");
    check(root, "FLUSHDB; FCALL f 0", ":3");
    assert_eq!([&mut *shop, staging].map(|it| ask(it, "FCALL f 0")), [":3", ":2"]);
    assert_eq!(run(root, "FUNCTION LIST").items.len(), 1);
    check(root, "FUNCTION DELETE l", "+OK");
    assert_eq!([&mut *shop, staging].map(|it| ask(it, "FCALL f 0")), [NOT_FOUND, ":2"]);
    check(root, "SELECT 2; FUNCTION FLUSH", "+OK");
    check(staging, "FCALL f 0", NOT_FOUND);
}

#[test]
fn unconfined_users_share_libraries_across_databases_but_a_databases_function_stays_in_it() {
    let store = Settings::single(4).start();
    let [root, shop, ..] = &mut applications(&store);
    let stray = "redis.call('SELECT', 2) return redis.call('INCR', 'n')";
    check(root, "SELECT 7", "+OK");
    replace(root, "shared", "trusted", stray);
    replace(shop, "own", "planted", stray);
    check(root, "SELECT 1; FCALL trusted 0", ":1");
    assert!(ask(root, "FCALL planted 0").starts_with("-NOPERM"));
    check(root, "SELECT 2; GET n", "$1 1");
}

#[test]
fn a_databases_function_gives_its_caller_and_its_author_no_further_right() {
    let store = Settings::single(1).start();
    let users = [("shop", "read,write,db=1"), ("feed", "write,db=1"), ("plain", "read,write")];
    store.set_users(&users.map(|(name, grants)| user(name, grants)));
    let [shop, feed, plain] = &mut users.map(|(name, _)| store.login(name));
    [&mut *shop, feed, plain].into_iter().for_each(|redis| check(redis, "SELECT 1", "+OK"));
    replace(shop, "l", "f", "return redis.call('FLUSHDB')");
    assert!(ask(plain, "FCALL f 0").starts_with("-NOPERM"));
    check(shop, "FCALL f 0", "+OK");
    assert!(feed.ask(&["FUNCTION", "LOAD", "REPLACE", &source("l", "f", "return 1")]).starts_with("-NOPERM"));
}

#[test]
fn a_deployment_that_a_prefixs_library_would_hide_is_refused() {
    let store = Settings::single(1).start();
    let users = [("root", "read,write,admin"), ("web", "read,write own:")];
    store.set_users(&users.map(|(name, grants)| user(name, grants)));
    let [root, web] = &mut users.map(|(name, _)| store.login(name));
    replace(web, "l", "f", "return 1");
    let reply = root.ask(&["FUNCTION", "LOAD", "REPLACE", &source("l", "f", "return 2")]);
    assert!(reply.starts_with("-ERR a confined user has its own library 'l'"), "{reply}");
}

#[test]
fn loaded_scripts_belong_to_their_database_and_its_oldest_are_forgotten() {
    let store = Settings { is_durable: true, ..Settings::single(4) }.start();
    let [root, shop, jobs, staging] = &mut applications(&store);
    let load = |redis: &mut Raw, number: usize, len| {
        let hash = redis.call(&["SCRIPT", "LOAD", &format!("return {number} --{}", "x".repeat(len))]).body;
        format!("EVALSHA {hash} 0")
    };
    let shared = load(root, 100, 0);
    let own = load(shop, 101, 0);
    let flood = Vec::from_iter((0..12).map(|number| load(staging, number, 500_000)));
    check(jobs, &own, ":101");
    assert!(ask(staging, &own).starts_with("-NOSCRIPT"));

    store.restart_all();
    let [root, shop, _, staging] = &mut applications(&store);
    assert_eq!(shop.pipeline(&format!("{shared}; {own}")), ":100; :101");
    // Eight of the large scripts fit.
    assert!(ask(staging, &flood[3]).starts_with("-NOSCRIPT"));
    check(staging, &flood[4], ":4");
    check(root, "SCRIPT FLUSH", "+OK");
    assert!(ask(shop, &own).starts_with("-NOSCRIPT"));
    store.until("all scripts to be deleted", || store.stored_keys().is_empty());
}

#[test]
fn a_pattern_that_would_take_long_to_match_is_refused() {
    let store = Settings::single(1).start();
    let redis = &mut store.raw(0);
    replace(redis, &"a".repeat(900_000), "f", "return 1");
    let pattern = format!("*{}b", "a".repeat(510));
    assert!(
        redis.ask(&["FUNCTION", "LIST", "LIBRARYNAME", &pattern]).starts_with("-ERR the pattern is too long")
    );
    let short = "FUNCTION LIST LIBRARYNAME *b";
    check(redis, short, "*0");
    let replies = redis.pipeline(&format!("MULTI; {}; EXEC", [short; 20].join("; ")));
    assert!(replies.ends_with("split it"), "{replies}");
}

#[test]
fn libraries_are_limited_in_size_and_change_only_outside_transactions() {
    let store = Settings::single(1).start();
    let redis = &mut store.raw(0);
    let padded = |len| format!("return #'{}'", "x".repeat(len));
    replace(redis, "a", "f", &padded(600_000));
    for (library, len) in [("b", 600_000), ("a", 1 << 20)] {
        let reply = redis.ask(&["FUNCTION", "LOAD", "REPLACE", &source(library, "g", &padded(len))]);
        assert!(reply.starts_with("-ERR the function libraries would exceed 1048576 bytes"), "{reply:.200}");
    }
    let replies = redis.pipeline("MULTI; FUNCTION FLUSH; EXEC; FUNCTION DUMP; FUNCTION RESTORE x; FCALL f 0");
    assert!(replies.contains("not allowed inside a transaction; -EXECABORT"), "{replies}");
    assert!(replies.matches("not supported").count() == 2 && replies.ends_with(":600000"), "{replies}");
    assert_eq!(run(redis, "MULTI; FUNCTION LIST; EXEC").items[0].items.len(), 1);
}

#[test]
#[ignore = "tests/run long"]
fn steady_calls_do_not_read_the_registry() {
    let store = Settings { partitions: 1, ..Settings::default() }.start();
    let redis = &mut store.raw((store.leader(REGISTRY).unwrap() + 1) % 3);
    let body = "return redis.call('INCR', 'n')";
    replace(redis, "l", "f", &format!("{body} --[[{}]]", "x".repeat(50_000)));
    let hash = redis.call(&["SCRIPT", "LOAD", &format!("{body} --[[{}]]", "x".repeat(1000))]).body;
    let [script, function] = [format!("EVALSHA {hash} 1 n"), "FCALL f 1 n".to_owned()].map(|call| {
        run(redis, &call);
        store.work(|| {
            for _ in 0..200 {
                assert!(ask(redis, &call).starts_with(':'));
                store.pass(5 * MILLIS);
            }
        })
    });
    assert!(function.entries <= script.entries + 2, "{function:?} {script:?}");
    assert!(function.bytes < script.bytes * 11 / 10, "{function:?} {script:?}");
}

#[test]
fn the_calls_after_a_change_share_one_transfer_of_the_libraries() {
    const BYTES: usize = 50_000;
    let store = Store::start();
    let caller = (store.leader(REGISTRY).unwrap() + 1) % 3;
    for version in 1..3 {
        replace(&mut store.raw(0), "l", "f", &format!("--[[{}]] return {version}", "-".repeat(BYTES)));
        let work = store.work(|| {
            let replies = store
                .concurrently(40, async |_| call(&mut store.raw(caller), &["FCALL", "f", "0"]).await.line);
            assert!(replies.iter().all(|reply| *reply == format!(":{version}")), "{replies:?}");
        });
        assert!(work.bytes < 4 * BYTES as u64, "{work:?}");
    }
}
