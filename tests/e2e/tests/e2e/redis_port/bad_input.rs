//! Bad input gets a clear error, and causes neither a leader change nor a crash.

use haystack_e2e::{Cluster, Timing, has_preferred_leaders, poll};
use rustix::process::{Resource, getrlimit};
use serde_json::Value;

use super::Store;
use super::raw::{Raw, encode};

/// What a client does to the first daemon, and how the cluster is set up for that.
struct Abuse {
    prepare: fn(&mut Cluster),
    run: fn(&Store),
}

impl Abuse {
    const fn plain(run: fn(&Store)) -> Self {
        Self { prepare: |_| {}, run }
    }

    /// Runs the abuse. Then checks that other clients are still served, and that peak memory stayed below 512 MiB.
    ///
    /// With the default deadlines, it also checks that no leader has changed, and so that no event loop was held up.
    fn is_survived(&self, timing: Timing) {
        let store = Store::start_with(3, &[], |cluster| {
            cluster.set_timing(timing);
            (self.prepare)(cluster);
        });
        let before = (timing == Timing::Default)
            .then(|| leaders(&store.cluster.poll_json(&["partitions"], has_preferred_leaders)));
        let mut bystander = store.raw(0);
        assert_eq!(bystander.ask(&["INCR", "bystander"]), ":1");
        (self.run)(&store);
        assert_eq!(bystander.ask(&["INCR", "bystander"]), ":2");
        if let Some(before) = before {
            assert_eq!(leaders(&store.cluster.ask(&["partitions"])), before);
        }
        for daemon in 0..3 {
            poll("room for a connection", || {
                (store.raw(daemon).ask(&["GET", "bystander"]) == "$1 2").then_some(())
            });
        }
        let status = std::fs::read_to_string(format!("/proc/{}/status", store.cluster.pid("n1"))).unwrap();
        let peak = status.split("VmHWM:").nth(1).unwrap().split_whitespace().next().unwrap();
        assert!(peak.parse::<u64>().unwrap() < 512 << 10, "the daemon used {peak} KiB");
    }
}

fn leaders(partitions: &Value) -> Vec<String> {
    partitions["groups"].as_array().unwrap().iter().map(|group| group["leader"].to_string()).collect()
}

#[track_caller]
fn assert_error(reply: &str, expected: &str) {
    assert!(reply.starts_with('-') && reply.contains(expected), "expected `{expected}`: {reply:.300}");
    assert!(reply.len() < 5000, "an error of {} bytes", reply.len());
}

fn send_oversized_requests(store: &Store) {
    let mib = "x".repeat(1 << 20);
    let huge = "x".repeat(137 << 20);
    let injected = "x\r\n+OK\r\n";
    let many: Vec<String> = (0..2_100_000).map(|number| number.to_string()).collect();
    let many: Vec<&str> = ["DEL"].into_iter().chain(many.iter().map(String::as_str)).collect();
    let cases: [(&[&str], &str); 19] = [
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
    let mut redis = store.raw(0);
    for (request, expected) in cases {
        assert_error(&redis.ask(request), expected);
        assert_eq!(redis.ask(&["DBSIZE"]), ":1");
    }
}

#[test]
#[ignore = "tests/run e2e"]
fn oversized_requests_and_line_breaks_get_one_error_and_keep_their_connection() {
    Abuse::plain(send_oversized_requests).is_survived(Timing::Tolerant);
}

fn never_read(store: &Store) {
    let mut redis = store.raw(0);
    let key = "k".repeat(1000);
    assert_eq!(redis.ask(&["SET", &key, &"x".repeat(100_000)]), "+OK");
    let requests = encode(&["GET", &key]).repeat(8192);
    poll("the connection to end", || (!redis.send(&requests)).then_some(()));
}

#[test]
#[ignore = "tests/run redis"]
fn a_client_that_never_reads_is_disconnected() {
    Abuse::plain(never_read).is_survived(Timing::Tolerant);
}

/// Opens idle connections until there are `limit`, including the bystander's, and checks that the next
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
#[ignore = "tests/run deadlines: tests the default deadlines; needs a hard limit of 11,000 open files"]
fn new_connection_is_refused_while_ten_thousand_are_open() {
    let limit = getrlimit(Resource::Nofile);
    assert!(limit.maximum.is_none_or(|files| files >= 11_000), "this test needs `ulimit -Hn` of 11000");
    let prepare = |cluster: &mut Cluster| {
        cluster.ulimit("n1", "-Sn 1024");
        cluster.add_flags("n1", &["--resp-max-connections", "10000"]);
    };
    Abuse { prepare, run: |store| fill(store, 10_000) }.is_survived(Timing::Default);
}

#[test]
fn a_low_limit_on_open_files_lowers_the_limit_on_connections() {
    let run = |store: &Store| {
        store.cluster.until_logged("n1", "ulimit -n");
        fill(store, 32);
    };
    Abuse { prepare: |cluster| cluster.ulimit("n1", "-n 256"), run }.is_survived(Timing::Tolerant);
}

fn restrict_scripts(cluster: &mut Cluster) {
    // A daemon gives its scripts memory in proportion to its own.
    cluster.add_flags("n1", &["--resp-script-timeout", "200ms", "--memory-limit", "128MiB"]);
}

fn exceed_the_limits_of_scripts(store: &Store) {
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
        ("local s = 'x' while true do s = s .. s end", either),
        (&format!("{allocate} allocate()"), memory),
        ("local t = {} while true do t = {t, t} end", either),
        (&format!("{allocate} while true do pcall(allocate) end"), memory),
        ("local t = {} for i = 1, 100 do t = {t, t} end return t", either),
        ("local s = ('x'):rep(1e3):rep(1e3) while true do redis.call('set', KEYS[1], s) end", "ERR"),
    ];
    let mut redis = store.raw(0);
    for (script, expected) in cases {
        let script = format!("redis.call('set', KEYS[1], 1) {script}");
        assert_error(&redis.ask(&["EVAL", &script, "1", "k"]), expected);
        assert_eq!(redis.ask(&["EVAL", "return redis.call('exists', KEYS[1])", "1", "k"]), ":0", "{script}");
    }
}

#[test]
#[ignore = "tests/run redis"]
fn a_script_that_exceeds_a_limit_has_no_effect() {
    Abuse { prepare: restrict_scripts, run: exceed_the_limits_of_scripts }.is_survived(Timing::Tolerant);
}

fn loop_in_a_pipeline(store: &Store) {
    let mut redis = store.raw(0);
    let good = encode(&["EVAL", "return redis.call('incr', KEYS[1])", "1", "k"]).repeat(20);
    let looping = encode(&["EVAL", "redis.call('incr', KEYS[1]) while true do end", "1", "k"]);
    redis.send(&[&good[..], &looping, &good].concat());
    let mut replies: Vec<String> = (0..41).map(|_| redis.next().unwrap().line).collect();
    assert_error(&replies.remove(20), "ran for more than 200 ms");
    assert_eq!(replies, (1..=40).map(|count| format!(":{count}")).collect::<Vec<_>>());
}

#[test]
#[ignore = "tests/run redis"]
fn looping_script_in_a_pipeline_fails_alone() {
    Abuse { prepare: restrict_scripts, run: loop_in_a_pipeline }.is_survived(Timing::Tolerant);
}

fn leave_memory_behind(store: &Store) {
    let mut redis = store.raw(0);
    // Each script differs, and leaves 4 MB reachable from its compiled function.
    let code = "local s = ('x'):rep(1e3):rep(1e3) rawset(_G, 1, s .. s .. s .. s .. ARGV[1]) return 1";
    let request =
        |number: u8| encode(&["EVAL", &format!("{code} -- {number}"), "1", "k", &number.to_string()]);
    redis.send(&(0..20).flat_map(request).collect::<Vec<_>>());
    (0..20).for_each(|_| assert_eq!(redis.next().unwrap().line, ":1"));
}

#[test]
fn memory_of_earlier_scripts_in_a_pipeline_does_not_count_against_later_ones() {
    Abuse::plain(leave_memory_behind).is_survived(Timing::Tolerant);
}

fn convert_long_json(store: &Store) {
    let script = "local d = cjson.decode(redis.call('get', KEYS[1])) return #cjson.encode(d)";
    let item =
        r#"{"id":1234,"name":"item 1234","tags":["a","b"],"price":1851.5,"note":"a line\nand another line"}"#;
    let document = format!("[{}]", vec![item; (1 << 20) / (item.len() + 1)].join(","));
    let mut redis = store.raw(0);
    assert_eq!(redis.ask(&["SET", "k", &document]), "+OK");
    assert_eq!(redis.ask(&["EVAL", script, "1", "k"]), format!(":{}", document.len()));
}

#[test]
#[ignore = "tests/run e2e"]
fn script_can_decode_and_encode_json_of_the_largest_value_size() {
    Abuse::plain(convert_long_json).is_survived(Timing::Tolerant);
}

fn reach_beyond_the_sandbox(store: &Store) {
    let refused = [
        ("local function f() return 1 + f() end f()", "stack"),
        ("local function f() string.gsub('a', 'a', f) end f()", "stack"),
        ("string.find(('a'):rep(1e6), ('a?'):rep(1e6))", "pattern too complex"),
        ("local t = {} t[1] = t return cjson.encode(t)", "nesting"),
        ("return cjson.decode(('['):rep(1e5))", "too many nested"),
        (r"cmsgpack.unpack(('\145'):rep(1e5))", "too many nested"),
        (r"cmsgpack.unpack('\221\255\255\255\255')", "Missing bytes"),
        (r"cmsgpack.unpack(('\160'):rep(1e5))", "too many return values"),
        ("local t = {('x'):rep(1e5)} t[2], t[3] = t, t cmsgpack.pack(t)", "longer than"),
        ("struct.unpack(('c'):rep(1e4), ('x'):rep(1e4))", "too many results"),
        ("cjson.decode_max_depth(1e9) cjson.decode(('['):rep(1e5))", "too many nested"),
        ("os.execute('true')", "a nil value"),
        ("bit.band = nil", "readonly"),
        ("\x1bLuaQ\0\x01\x04\x08\x04\x08\0", "compiling"),
        ("return string.dump(function() end)", "dump"),
        ("return ('').dump(function() end)", "dump"),
        ("string.upper = nil", "readonly"),
        ("redis.call = nil", "readonly"),
        ("leak = 1", "readonly"),
        ("getmetatable('').__index.upper = nil", "readonly"),
        ("getmetatable(_G).__index.tostring = nil", "index"),
        ("setmetatable(_G, nil)", "protected"),
        ("setmetatable(string, {})", "protected"),
        ("rawset(string, 'upper', 1)", "readonly"),
        ("table.insert(math, 1)", "readonly"),
    ];
    let absent = "io require dofile loadfile load loadstring debug package getfenv setfenv newproxy leak";
    let probe = "return {('a'):upper(), string.upper('b'), tostring(redis.call('echo', 1)), math[1] == nil}";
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
}

#[test]
#[ignore = "tests/run deadlines: tests the default deadlines"]
fn no_bad_input_causes_a_leader_change() {
    // Each abuse begins with an empty store, apart from the bystander's key.
    fn in_turn(store: &Store, abuses: &[fn(&Store)]) {
        for abuse in abuses {
            abuse(store);
            assert_eq!(store.raw(0).pipeline("FLUSHALL; INCR bystander"), "+OK; :1");
        }
    }
    let of_clients = |store: &Store| in_turn(store, &[send_oversized_requests, never_read]);
    let of_scripts =
        |store: &Store| in_turn(store, &[leave_memory_behind, convert_long_json, reach_beyond_the_sandbox]);
    let of_limits = |store: &Store| in_turn(store, &[exceed_the_limits_of_scripts, loop_in_a_pipeline]);
    Abuse::plain(of_clients).is_survived(Timing::Default);
    Abuse::plain(of_scripts).is_survived(Timing::Default);
    Abuse { prepare: restrict_scripts, run: of_limits }.is_survived(Timing::Default);
}
