//! Scripts that use keys which they have not declared, and listings in scripts and transactions.

use super::contention::contend;
use super::*;

/// Runs a test on one partition, and on many.
fn on_both_layouts(test: impl Fn(&Store)) {
    for partitions in [1, 16] {
        test(&Settings { partitions, ..Settings::default() }.start());
    }
}

/// Runs a script that declares no keys. `call` is short for `redis.call`.
fn eval(redis: &mut Raw, script: &str) -> String {
    redis.ask(&["EVAL", &format!("local call = redis.call {script}"), "0"])
}

/// Runs a statement for each `i` from 1 to `hundreds` times 100.
fn repeat(redis: &mut Raw, hundreds: usize, statement: &str) {
    for last in (1..=hundreds).map(|part| 100 * part) {
        assert_eq!(eval(redis, &format!("for i = {last} - 99, {last} do {statement} end")), "$-1");
    }
}

#[test]
fn rights_apply_to_every_discovered_and_listed_key() {
    let users = [("root", "read,write"), ("web", "read,write web/"), ("reader", "read"), ("writer", "write")];
    on_both_layouts(|store| {
        store.set_users(&users.map(|(name, grants)| user(name, grants)));
        let [mut root, mut web, mut reader, mut writer] = users.map(|(name, _)| store.login(name));
        for database in [0, 1] {
            let run = |redis: &mut Raw, script: &str| {
                eval(redis, &format!("call('select', {database}) return {script}"))
            };
            let refuse = |redis: &mut Raw, script: &str| {
                assert!(run(redis, script).starts_with("-NOPERM"), "{script}")
            };
            assert_eq!(run(&mut root, "call('msetnx', 'secret', 7, 'web/link', 'secret')"), ":1");
            refuse(&mut web, "call('get', call('get', 'web/link'))");
            refuse(&mut web, "call('del', call('get', 'web/link'))");
            refuse(&mut web, "call('bitop', 'or', 'web/copy', 'secret')");
            refuse(&mut web, "call('xread', 'count', 1, 'streams', 'web/x', 'secret', 0, 0)");
            refuse(&mut web, "call('xinfo', 'stream', 'secret')");
            refuse(&mut root, "call('get', '{haystack.db01.fa}secret')");
            refuse(&mut root, "call('set', '{haystack}.script.0', 1)");
            refuse(&mut reader, "call('incr', 'secret')");
            refuse(&mut writer, "call('get', 'secret')");
            refuse(&mut writer, "call('keys', '*')");
            let listed = run(&mut web, "{call('keys', '*'), call('scan', 0)[2], call('dbsize')}");
            assert_eq!(listed, "*3 *1 $8 web/link *1 $8 web/link :1");
            assert_eq!(run(&mut reader, "call('get', call('get', 'web/link'))"), "$1 7");
        }
        assert_eq!(
            eval(
                &mut root,
                "call('select', 2) call('set', 'k', 1) call('select', 0) return #call('keys', '*')"
            ),
            ":2"
        );
        assert!(root.ask(&["EVAL_RO", "redis.call('incr', 'secret')", "0"]).contains("read-only"));
        assert_eq!(
            root.ask(&["EVAL_RO", "return redis.call('get', redis.call('keys', 's*')[1])", "0"]),
            "$1 7"
        );
        assert_eq!(writer.ask(&["MULTI"]), "+OK");
        assert!(writer.ask(&["DBSIZE"]).starts_with("-NOPERM"));
    });
}

#[test]
#[ignore = "tests/run simulations"]
fn time_and_random_numbers_stay_the_same_while_a_script_follows_a_chain() {
    on_both_layouts(|store| {
        let mut redis = store.raw(0);
        repeat(&mut redis, 1, "call('set', i, i + 1)");
        // If the pattern differed between passes, the script would never get its listing.
        let script = "call('keys', math.random() .. table.concat(call('time')))
            local at = 1 while call('get', at) do at = call('getdel', at) end return at";
        assert_eq!(eval(&mut redis, script), "$3 101");
        assert_eq!(redis.ask(&["DBSIZE"]), ":0");
    });
}

/// Each loop has more iterations than a script may have passes.
#[test]
#[ignore = "tests/run simulations"]
fn loops_that_fail_on_nil_discover_many_keys_per_pass() {
    on_both_layouts(|store| {
        let mut redis = store.raw(0);
        let statement = "call('set', 'n:' .. i, i) call('sadd', 'names', 'n:' .. i) call('rpush', 'ids', i)
            call('hset', 'job:' .. i, 'data', cjson.encode({n = i})) call('hset', 'all', i, i)";
        repeat(&mut redis, 12, statement);
        for script in [
            "for _, name in ipairs(call('smembers', 'names')) do sum = sum + call('get', name) end",
            "for _, name in ipairs(call('keys', 'n:*')) do if call('exists', name) == 1 then sum = sum + call('get', name) end end",
            "for i = 1, 1200 do sum = sum + call('hget', 'all', i) end",
            "for i = 1, 1200 do sum = sum + call('hget', 'all', cjson.decode(call('hget', 'job:' .. i, 'data')).n) end",
            "local i = 1 while call('exists', 'n:' .. i) == 1 do sum, i = sum + i, i + 1 end",
            "while call('llen', 'ids') > 0 do sum = sum + cjson.decode(call('hget', 'job:' .. call('lpop', 'ids'), 'data')).n end",
        ] {
            let sum = format!("local sum = 0 {script} return sum");
            let work = store.work(|| assert_eq!(eval(&mut redis, &sum), ":720600", "{script}"));
            // Reading all keys again for each new one would take over 10 MB.
            assert!(work.bytes < 4 << 20, "{script}: {work:?}");
        }
    });
}

#[test]
#[ignore = "tests/run simulations"]
fn scripts_delete_thousands_of_listed_keys() {
    on_both_layouts(|store| {
        let mut redis = store.raw(0);
        assert_eq!(eval(&mut redis, "return call('dbsize')"), ":0");
        assert_eq!(redis.ask(&["SET", "kept", "1"]), "+OK");
        for script in [
            "n = call('del', unpack(call('keys', 'cache:*')))",
            "local at = '0' repeat local page = call('scan', at, 'match', '*:*') at = page[1]
             for _, key in ipairs(page[2]) do n = n + call('del', key) end until at == '0'",
        ] {
            repeat(&mut redis, 30, "call('set', 'cache:' .. i, i)");
            assert_eq!(
                eval(&mut redis, &format!("local n = 0 {script} return {{n, call('dbsize')}}")),
                "*2 :3000 :1"
            );
            assert_eq!(redis.ask(&["KEYS", "*"]), "*1 $4 kept");
        }
        repeat(&mut redis, 6, "call('set', i, i)");
        assert_eq!(
            scan(|at| redis.call(&["EVAL", "return redis.call('scan', ARGV[1])", "0", at])).len(),
            601
        );
    });
}

#[test]
fn listings_in_a_transaction_reflect_its_earlier_writes() {
    on_both_layouts(|store| {
        let mut redis = store.raw(0);
        redis.send(b"MSET a 1 b 1\nMULTI\nDBSIZE\nDEL a b\nSADD c 1\nKEYS *\nSCAN 0\nSCAN x\nDBSIZE\n");
        redis.send(&[encode(&["EVAL", "return redis.call('keys', '?')", "0"]), encode(&["EXEC"])].concat());
        let reply = std::iter::from_fn(|| redis.next()).nth(10).unwrap().to_string();
        assert_eq!(reply, "*8 :2 :2 :1 *1 $1 c *2 $1 0 *1 $1 c -ERR invalid cursor :1 *1 $1 c");
    });
}

#[test]
#[ignore = "tests/run simulations"]
fn concurrent_scripts_on_an_undeclared_key_all_succeed_and_lose_no_update() {
    on_both_layouts(|store| {
        let write = "local call = redis.call local id = (call('get', 'last') or 0) + 1 \
                     call('set', 'last', id) call('del', id - 1) return call('incr', id)";
        let read = "return redis.call('exists', redis.call('get', 'last'))";
        let replies = contend(store, 10, async |redis, _| {
            call(redis, &["EVAL", write, "0"]).await.line + &call(redis, &["EVAL_RO", read, "0"]).await.line
        });
        assert_eq!(replies, [":1:1"; 120]);
        assert_eq!(store.raw(0).ask(&["GET", "last"]), "$3 120");
    });
}

#[test]
#[ignore = "tests/run simulations"]
fn listing_is_exact_if_all_writers_change_a_declared_key() {
    on_both_layouts(|store| {
        let script = "local n = redis.call('incr', KEYS[1]) redis.call('set', 'seat:' .. n, 1) \
                      return #redis.call('keys', 'seat:*') - n";
        let replies =
            contend(store, 10, async |redis, _| call(redis, &["EVAL", script, "1", "guard"]).await.line);
        assert_eq!(replies, [":0"; 120]);
    });
}
