//! Bad input gets a clear error, and causes neither a leader change nor a crash.

use haystack_e2e::{Cluster, has_preferred_leaders, poll};
use rustix::process::{Resource, getrlimit};
use serde_json::Value;

use super::Store;
use super::raw::{Raw, encode};

/// Runs `abuse` against the first daemon. Then checks that other clients are still served, no leader has changed, and
/// peak memory stayed below 512 MiB.
fn survives(prepare: impl FnOnce(&mut Cluster), abuse: impl FnOnce(&Store)) {
    let store = Store::start_with(3, &[], prepare);
    let leaders = |partitions: Value| {
        partitions["groups"]
            .as_array()
            .unwrap()
            .iter()
            .map(|group| group["leader"].to_string())
            .collect::<Vec<_>>()
    };
    let before = leaders(store.cluster.poll_json(&["partitions"], has_preferred_leaders));
    let mut bystander = store.raw(0);
    assert_eq!(bystander.ask(&["INCR", "bystander"]), ":1");
    abuse(&store);
    assert_eq!(bystander.ask(&["INCR", "bystander"]), ":2");
    assert_eq!(leaders(store.cluster.ask(&["partitions"])), before);
    for daemon in 0..3 {
        poll("room for a connection", || {
            (store.raw(daemon).ask(&["GET", "bystander"]) == "$1 2").then_some(())
        });
    }
    let status = std::fs::read_to_string(format!("/proc/{}/status", store.cluster.pid("n1"))).unwrap();
    let peak = status.split("VmHWM:").nth(1).unwrap().split_whitespace().next().unwrap();
    assert!(peak.parse::<u64>().unwrap() < 512 << 10, "the daemon used {peak} KiB");
}

#[track_caller]
fn assert_error(reply: &str, expected: &str) {
    assert!(reply.starts_with('-') && reply.contains(expected), "expected `{expected}`: {reply:.300}");
    assert!(reply.len() < 5000, "an error of {} bytes", reply.len());
}

#[test]
fn malformed_requests_get_one_error_and_end_their_connection() {
    let cases: [(&[u8], &str); 12] = [
        (b"*x\r\n", "invalid multibulk length"),
        (b"*99999999999\r\n", "invalid multibulk length"),
        (&[b'*'; 100_000], "invalid multibulk length"),
        (b"*1\r\n$-1\r\n", "invalid bulk length"),
        (b"*1\r\n$99999999999\r\n", "invalid bulk length"),
        (b"*1\r\n*1\r\n", "expected '$', got '*'"),
        (b"*1\r\n$1\r\nPING\r\n", "longer than announced"),
        (b"GET \"key\r\n", "unbalanced quotes"),
        (&[b'x'; 100_000], "too big inline request"),
        (b"\x16\x03\x01\x02\x00", "does not use TLS"),
        (b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n", "not an HTTP server"),
        (b"POST /x HTTP/1.1\r\nContent-Length: 16\r\n\r\n", "not an HTTP server"),
    ];
    survives(
        |_| {},
        |store| {
            for (request, expected) in cases {
                let mut redis = store.raw(0);
                redis.send(&[request, b"INCR bystander\r\n"].concat());
                assert_error(&redis.next().unwrap().line, expected);
                assert!(redis.next().is_none(), "{expected}");
            }
        },
    );
}

#[test]
#[ignore = "depends on deadlines, within which a leader must send its heartbeats"]
fn oversized_requests_and_line_breaks_get_one_error_and_keep_their_connection() {
    let mib = "x".repeat(1 << 20);
    let huge = "x".repeat(137 << 20);
    let injected = "x\r\n+OK\r\n";
    let many: Vec<String> = (0..2_100_000).map(|number| number.to_string()).collect();
    let many: Vec<&str> = ["DEL"].into_iter().chain(many.iter().map(String::as_str)).collect();
    let cases: [(&[&str], &str); 20] = [
        (&["SET", "k", &huge], "too large"),
        (&["SET", "k", &huge[..17 << 20]], "value_limit"),
        (&["SETRANGE", "k", "536870911", "x"], "value_limit"),
        (&["GET", &mib], "key"),
        (&many, "too large"),
        (&["KEYS", &mib], "pattern is longer"),
        (&["CONFIG", "GET", &mib], "patterns are longer"),
        (&["INCRBYFLOAT", "k", "1e4000"], "not a valid float"),
        (&["SYNC"], "haystackctl backup"),
        (&["REPLICAOF", "no", "one"], "haystackctl import"),
        (&["MONITOR"], "haystackctl watch"),
        (&["BGSAVE"], "haystackctl backup"),
        (&[&mib, &mib], "unknown command"),
        (&[injected, injected], "x  +OK"),
        (&["EXPIRE", "k", "1", injected], "x  +OK"),
        (&["CLIENT", injected], "x  +OK"),
        (&["HELLO", "2", injected], "x  +OK"),
        (&["EVAL", "error(ARGV[1])", "0", injected], "x  +OK"),
        (&["EVAL", "error(ARGV[1])", "0", &mib], "xxx"),
        (&["EVAL", "return {err = ARGV[1]}", "0", injected], "x  +OK"),
    ];
    survives(
        |_| {},
        |store| {
            let mut redis = store.raw(0);
            for (request, expected) in cases {
                assert_error(&redis.ask(request), expected);
                assert_eq!(redis.ask(&["DBSIZE"]), ":1");
            }
        },
    );
}

#[test]
#[ignore = "depends on deadlines, within which a leader must send its heartbeats"]
fn a_client_that_never_reads_is_disconnected() {
    survives(
        |_| {},
        |store| {
            let mut redis = store.raw(0);
            let key = "k".repeat(1000);
            assert_eq!(redis.ask(&["SET", &key, &"x".repeat(100_000)]), "+OK");
            let requests = encode(&["GET", &key]).repeat(8192);
            poll("the connection to end", || (!redis.send(&requests)).then_some(()));
        },
    );
}

/// Opens idle connections until there are `limit`, including the one that [`survives`] holds, and checks that the next
/// is refused.
fn fill(store: &Store, limit: usize) {
    let open = |_| {
        let mut redis = store.raw(0);
        assert_eq!(redis.ask(&["PING"]), "+PONG");
        redis
    };
    let mut idle: Vec<Raw> = (1..limit).map(open).collect();
    let mut extra = store.raw(0);
    assert_error(&extra.next().unwrap().line, "max number of clients reached");
    assert!(extra.next().is_none());
    assert_eq!(idle[0].ask(&["EVAL", "return redis.call('incr', KEYS[1])", "1", "k"]), ":1");
}

#[test]
#[ignore = "depends on deadlines, and needs a hard limit of 11,000 open files"]
fn new_connection_is_refused_while_ten_thousand_are_open() {
    let limit = getrlimit(Resource::Nofile);
    assert!(limit.maximum.is_none_or(|files| files >= 11_000), "this test needs `ulimit -Hn` of 11000");
    survives(|cluster| cluster.ulimit("n1", "-Sn 1024"), |store| fill(store, 10_000));
}

#[test]
fn a_low_limit_on_open_files_lowers_the_limit_on_connections() {
    survives(
        |cluster| cluster.ulimit("n1", "-n 256"),
        |store| {
            store.cluster.until_logged("n1", "ulimit -n");
            fill(store, 32);
        },
    );
}

fn restrict_scripts(cluster: &mut Cluster) {
    // A daemon gives its scripts memory in proportion to its own.
    cluster.add_flags("n1", &["--resp-script-timeout", "200ms", "--memory-limit", "128MiB"]);
}

#[test]
#[ignore = "depends on deadlines, within which a script must use up its processor time"]
fn a_script_that_exceeds_a_limit_has_no_effect() {
    let time = "ran for more than 200 ms";
    let memory = "MiB of memory";
    // Some scripts approach two limits, and the host's speed decides which they hit first.
    let either = "the script had no effect";
    // One allocation of 1.2 GB fails at once.
    let allocate = format!(
        "local s = ('x'):rep(1e4):rep(1e3) local function allocate() return s{} end",
        "..s".repeat(119)
    );
    let cases = [
        ("while true do end", time),
        ("while true do pcall(function() while true do end end) end", time),
        ("xpcall(error, function() while true do end end)", time),
        ("while true do redis.call('get', KEYS[1]) end", either),
        ("string.find(('a'):rep(100), ('a*'):rep(100) .. 'b')", time),
        ("string.find(('a'):rep(1e6), ('a?'):rep(1e6))", either),
        ("local s = 'x' while true do s = s .. s end", either),
        (&format!("{allocate} allocate()"), memory),
        ("local t = {} while true do t = {t, t} end", either),
        (&format!("{allocate} while true do pcall(allocate) end"), memory),
        ("local t = {} for i = 1, 100 do t = {t, t} end return t", either),
        ("local s = ('x'):rep(1e3):rep(1e3) while true do redis.call('set', KEYS[1], s) end", "ERR"),
    ];
    survives(restrict_scripts, |store| {
        let mut redis = store.raw(0);
        for (script, expected) in cases {
            let script = format!("redis.call('set', KEYS[1], 1) {script}");
            assert_error(&redis.ask(&["EVAL", &script, "1", "k"]), expected);
            assert_eq!(
                redis.ask(&["EVAL", "return redis.call('exists', KEYS[1])", "1", "k"]),
                ":0",
                "{script}"
            );
        }
    });
}

#[test]
#[ignore = "depends on deadlines, within which a script must use up its processor time"]
fn looping_script_in_a_pipeline_fails_alone() {
    survives(restrict_scripts, |store| {
        let mut redis = store.raw(0);
        let good = encode(&["EVAL", "return redis.call('incr', KEYS[1])", "1", "k"]).repeat(20);
        let looping = encode(&["EVAL", "redis.call('incr', KEYS[1]) while true do end", "1", "k"]);
        redis.send(&[&good[..], &looping, &good].concat());
        let mut replies: Vec<String> = (0..41).map(|_| redis.next().unwrap().line).collect();
        assert_error(&replies.remove(20), "ran for more than 200 ms");
        assert_eq!(replies, (1..=40).map(|count| format!(":{count}")).collect::<Vec<_>>());
    });
}

#[test]
fn memory_of_earlier_scripts_in_a_pipeline_does_not_count_against_later_ones() {
    survives(
        |_| {},
        |store| {
            let mut redis = store.raw(0);
            // Each script differs, and leaves 4 MB reachable from its compiled function.
            let code =
                "local s = ('x'):rep(1e3):rep(1e3) rawset(_G, 1, s .. s .. s .. s .. ARGV[1]) return 1";
            let request =
                |number: u8| encode(&["EVAL", &format!("{code} -- {number}"), "1", "k", &number.to_string()]);
            redis.send(&(0..20).flat_map(request).collect::<Vec<_>>());
            (0..20).for_each(|_| assert_eq!(redis.next().unwrap().line, ":1"));
        },
    );
}

#[test]
#[ignore = "depends on deadlines: needs release binaries and an idle host"]
fn script_can_decode_and_encode_json_of_the_largest_value_size() {
    let script = "local d = cjson.decode(redis.call('get', KEYS[1])) return #cjson.encode(d)";
    let item =
        r#"{"id":1234,"name":"item 1234","tags":["a","b"],"price":1851.5,"note":"a line\nand another line"}"#;
    let document = format!("[{}]", vec![item; (1 << 20) / (item.len() + 1)].join(","));
    survives(
        |_| {},
        |store| {
            let mut redis = store.raw(0);
            assert_eq!(redis.ask(&["SET", "k", &document]), "+OK");
            assert_eq!(redis.ask(&["EVAL", script, "1", "k"]), format!(":{}", document.len()));
        },
    );
}

#[test]
#[ignore = "depends on deadlines, within which a leader must send its heartbeats"]
fn script_cannot_access_the_host_or_affect_later_scripts() {
    let refused = [
        ("local function f() return 1 + f() end f()", "stack"),
        ("local function f() string.gsub('a', 'a', f) end f()", "stack"),
        ("local t = {} t[1] = t return cjson.encode(t)", "nesting"),
        ("return cjson.decode(('['):rep(1e5))", "too many nested"),
        (r"cmsgpack.unpack(('\145'):rep(1e5))", "too many nested"),
        (r"cmsgpack.unpack('\221\255\255\255\255')", "Missing bytes"),
        (r"cmsgpack.unpack(('\160'):rep(1e5))", "too many return values"),
        ("local t = {('x'):rep(1e5)} t[2], t[3] = t, t cmsgpack.pack(t)", "longer than"),
        ("struct.unpack(('c'):rep(1e4), ('x'):rep(1e4))", "too many results"),
        ("cjson.decode_max_depth(1e9) cjson.decode(('['):rep(1e5))", "too many nested"),
        ("bit.band = nil", "readonly"),
        ("\x1bLuaQ\0\x01\x04\x08\x04\x08\0", "compiling"),
        ("return string.dump(function() end)", "dump"),
        ("return ('').dump(function() end)", "dump"),
        ("string.upper = nil", "readonly"),
        ("redis.call = nil", "readonly"),
        ("leak = 1", "readonly"),
        ("getmetatable('').__index.upper = nil", "index"),
        ("getmetatable(_G).__index.tostring = nil", "index"),
        ("setmetatable(_G, nil)", "protected"),
        ("setmetatable(string, {})", "setmetatable"),
        ("rawset(string, 'upper', 1)", "rawset"),
        ("table.insert(math, 1)", "insert"),
    ];
    let absent = "os io require dofile loadfile load loadstring debug package getfenv setfenv newproxy leak";
    let probe = "return {('a'):upper(), string.upper('b'), tostring(redis.call('echo', 1)), math[1] == nil}";
    survives(
        |_| {},
        |store| {
            let mut redis = store.raw(0);
            let mut eval = |script: &str| redis.ask(&["EVAL", script, "0"]);
            for (script, expected) in refused {
                assert_error(&eval(script), expected);
            }
            assert!(eval("local t = {} t[1] = t return t").ends_with("-ERR reached lua stack limit"));
            eval("rawset(_G, 'leak', 1) rawset(_G, 'tostring', 1) collectgarbage('stop')");
            for name in absent.split(' ') {
                assert_error(&eval(&format!("return {name}")), "nonexistent global variable");
            }
            assert_eq!(eval("cjson.encode_number_precision(2) return cjson.encode(1.234)"), "$3 1.2");
            assert_eq!(eval("return cjson.encode(1.234)"), "$5 1.234");
            eval("KEYS[1] = 1 ARGV = nil");
            assert_eq!(eval("return #KEYS + #ARGV"), ":0");
            let draw = "return {math.random(1e9), math.random(1e9)}";
            let seeded = format!("math.randomseed(7) {draw}");
            let chosen = eval(&seeded);
            assert_eq!(eval(&seeded), chosen);
            eval("math.randomseed(7)");
            assert_ne!(eval(draw), chosen);
            assert_eq!(eval(probe), "*4 $1 A $1 B $1 1 :1");
        },
    );
}
