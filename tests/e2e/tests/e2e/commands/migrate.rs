//! `haystackctl import` and `export` with a real `redis-server`.

mod access;
mod caches;
mod costs;
mod export;
mod follow;
mod functions;
mod groups;
mod interrupted;
mod round_trip;
mod topology;
mod unreliable;

use std::ffi::OsString;
use std::io::Write as _;
use std::net::TcpListener;
use std::sync::{Arc, Mutex};
use std::thread;

use haystack_e2e::{poll, ports, redis_program, redis_server_of};
use serde_json::{Value, json};

use super::collections::{call, drafts, with_redis_port};
use super::*;

/// Creates a collection of every type with `ARGV[1]` elements, and names it after its type and that size.
const FILL: &str = "for i = 1, ARGV[1] do
    redis.call('HSET', 'hash' .. ARGV[1], 'f' .. i, i)
    redis.call('LPUSH', 'list' .. ARGV[1], '\\255' .. i)
    redis.call('SADD', 'set' .. ARGV[1], 'm' .. i)
    redis.call('ZADD', 'zset' .. ARGV[1], i / 7, 'm' .. i)
    redis.call('XADD', 'stream' .. ARGV[1], i .. '-18446744073709551615', 'f', i)
end";

struct Redis {
    address: String,
    connection: redis::Connection,
    process: Process,
    command: Command,
    dir: tempfile::TempDir,
}

impl Redis {
    fn start(flags: &[&str]) -> Self {
        Self::start_program(redis_program(), &[&["--enable-debug-command", "yes"], flags].concat())
    }

    fn start_program(program: OsString, flags: &[&str]) -> Self {
        let address = ports::address();
        let dir = tempfile::tempdir().unwrap();
        let mut command = redis_server_of(program, &address);
        let process = spawn(command.args(flags).current_dir(&dir));
        Self { connection: Self::await_start(&address), address, process, command, dir }
    }

    fn await_start(address: &str) -> redis::Connection {
        let client = redis::Client::open(format!("redis://{address}")).unwrap();
        let is_loaded = |it: &mut redis::Connection| {
            !redis::cmd("DBSIZE").exec(it).is_err_and(|error| error.code() == Some("LOADING"))
        };
        poll("Redis", || client.get_connection().ok().take_if(is_loaded))
    }

    /// Kills the server, and starts it again on what it has saved.
    fn restart(&mut self) {
        self.process.child.kill().unwrap();
        self.process.child.wait().unwrap();
        self.process = spawn(&mut self.command);
        self.connection = Self::await_start(&self.address);
    }

    /// Runs command lines that are separated by `; `.
    fn run(&mut self, lines: &str) {
        lines.split("; ").for_each(|line| call(&mut self.connection, line));
    }

    /// A hash of all keys and values, and of which keys expire.
    fn digest(&mut self) -> String {
        call(&mut self.connection, "DEBUG DIGEST")
    }

    fn fill(&mut self, elements: u32) {
        redis::cmd("EVAL").arg((FILL, 0, elements)).exec(&mut self.connection).unwrap();
    }
}

/// Makes a [`proxy`] pass the command on, but close the connection instead of replying.
const LOSE_REPLY: &str = "";

/// Starts a proxy for `upstream`, and returns its address. `intercept` sees each command, and may answer it in RESP.
fn proxy(
    upstream: &str,
    intercept: impl FnMut(&[String]) -> Option<&'static str> + Send + 'static,
) -> String {
    let upstream = redis::Client::open(format!("redis://{upstream}")).unwrap();
    let address = ports::address();
    let intercept = Arc::new(Mutex::new(intercept));
    let listener = TcpListener::bind(&address).unwrap();
    thread::spawn(move || {
        for mut client in listener.incoming().map(Result::unwrap) {
            let mut server = upstream.get_connection().unwrap();
            let intercept = Arc::clone(&intercept);
            thread::spawn(move || {
                client.set_nodelay(true).unwrap();
                let mut parser = redis::Parser::new();
                while let Ok(request) = parser.parse_value(&client) {
                    let words: Vec<Vec<u8>> = redis::from_redis_value_ref(&request).unwrap();
                    let words = Vec::from_iter(words.iter().map(|word| text(word)));
                    let fixed = intercept.lock().unwrap()(&words);
                    let reply = fixed.filter(|it| *it != LOSE_REPLY).map(Vec::from).unwrap_or_else(|| {
                        server.send_packed_command(&encode(&request)).unwrap();
                        encode(&server.recv_response().unwrap())
                    });
                    if fixed == Some(LOSE_REPLY) || client.write_all(&reply).is_err() {
                        break;
                    }
                }
            });
        }
    });
    address
}

fn encode(value: &redis::Value) -> Vec<u8> {
    use redis::Value::{Array, BulkString, Int, Nil, Okay, ServerError, SimpleString};
    let (line, rest) = match value {
        Nil => ("$-1".to_owned(), Vec::new()),
        Okay => ("+OK".to_owned(), Vec::new()),
        Int(number) => (format!(":{number}"), Vec::new()),
        SimpleString(text) => (format!("+{text}"), Vec::new()),
        ServerError(error) => (format!("-{} {}", error.code(), error.details().unwrap()), Vec::new()),
        BulkString(bytes) => (format!("${}", bytes.len()), [&bytes[..], b"\r\n"].concat()),
        Array(items) => (format!("*{}", items.len()), items.iter().flat_map(encode).collect()),
        other => panic!("{other:?} is not RESP2"),
    };
    [line.as_bytes(), b"\r\n", &rest].concat()
}

#[track_caller]
fn import(cluster: &Cluster, rest: &str, status: i32) -> Value {
    serde_json::from_str(&run(cluster, &format!("import --json redis://{rest}"), "", status).0).unwrap()
}

#[track_caller]
fn export(cluster: &Cluster, rest: &str, status: i32) -> Value {
    serde_json::from_str(&run(cluster, &format!("export --json redis://{rest}"), "", status).0).unwrap()
}

fn counts(report: &Value) -> [u64; 3] {
    ["copied", "kept", "verified"].map(|field| report[field].as_u64().unwrap())
}

/// The number of keys for each kind of problem.
fn problems(report: &Value) -> Value {
    report["problems"]
        .as_array()
        .unwrap()
        .iter()
        .map(|it| (it["kind"].as_str().unwrap(), it["keys"].clone()))
        .collect()
}

#[test]
#[ignore = "tests/run e2e: needs redis-server"]
fn a_read_only_user_imports_every_type_and_a_second_run_overwrites_only_on_request() {
    let (cluster, mut ours) = with_redis_port(&[]);
    let mut redis = Redis::start(&[]);
    redis.run("ACL SETUSER reader on >secret ~* +@read +info +select; SET text v EX 900; SELECT 3");
    [3, 4096].into_iter().for_each(|elements| redis.fill(elements));
    redis.run("ZADD zset3 -inf low; EXPIRE list4096 900; XADD drained 7-7 f v; XDEL drained 7-7");
    let source = format!("reader:secret@{}", redis.address);
    assert_eq!(counts(&import(&cluster, &source, 0)), [12, 0, 12]);
    assert!(["text", "list4096 --db 3"].iter().all(|key| (700.0..=905.0).contains(&ttl(&cluster, key))));
    call::<()>(&mut ours, "SELECT 3");
    for line in [
        "HGETALL hash3",
        "HMGET hash4096 f1 f4096",
        "LRANGE list4096 0 -1",
        "SCARD set4096",
        "ZRANGE zset4096 (1 50 BYSCORE",
        "ZSCORE zset3 low",
        "XRANGE stream4096 - +",
        "XADD drained 7-* f v",
    ] {
        assert!(call::<redis::Value>(&mut ours, line) == call(&mut redis.connection, line), "{line}");
    }
    assert_eq!(counts(&import(&cluster, &source, 0)), [0, 12, 12]);

    redis.run("LSET list4096 3000 other; EXPIRE set3 900; DEL hash3");
    let report = import(&cluster, &source, 1);
    assert_eq!((problems(&report), &report["extra"]["keys"]), (json!({ "conflict": 2 }), &json!(1)));
    assert_eq!(call::<i64>(&mut ours, "TTL set3"), -1);
    assert_eq!(counts(&import(&cluster, &format!("{source} --overwrite"), 0)), [11, 0, 11]);
    assert_eq!(call::<String>(&mut ours, "LINDEX list4096 3000"), "other");
}

#[test]
#[ignore = "tests/run e2e: needs redis-server"]
fn mirror_deletes_what_the_source_no_longer_has_but_only_in_the_imported_databases() {
    let (cluster, mut ours) = with_redis_port(&[]);
    let mut redis = Redis::start(&[]);
    redis.fill(3);
    redis.run(&format!("MSET{}", String::from_iter((0..2500).map(|n| format!(" k{n} v")))));
    redis.run("SELECT 1; RPUSH queue a b; SELECT 2; SET two v");
    let script: String = call(&mut ours, "SCRIPT LOAD return(7)");
    import(&cluster, &redis.address, 0);
    redis.run("FLUSHALL; SELECT 0; SET list3 text");

    let script_line = format!("{{haystack}}.script.{script}\n{{haystack}}.script.index\n");
    let deleted = |rest| import(&cluster, &format!("{}{rest} --mirror", redis.address), 0)["deleted"].clone();
    let keys = || [0, 1, 2].map(|db| ok(&cluster, &format!("list --db {db}")).replace(&script_line, ""));
    assert_eq!(deleted("/0"), 2504);
    for empty in ["/1", "/5 --db 0"] {
        fails(&cluster, &format!("import redis://{}{empty} --mirror", redis.address), 2, "--yes");
    }
    assert_eq!(keys(), ["list3\n", "queue\n", "two\n"]);
    assert_eq!(deleted("/0 --db 2"), 1);
    assert_eq!(keys(), ["list3\n", "queue\n", "list3\n"]);
    fails(&cluster, &format!("import redis://{} --mirror", redis.address), 2, "databases 1, 2");
    let (_, said) = run(&cluster, &format!("import redis://{}", redis.address), "", 0);
    assert!(said.contains("such as /0"), "{said}");
    assert_eq!(keys(), ["list3\n", "queue\n", "list3\n"]);
    assert_eq!([deleted(" --yes"), deleted("")], [2, 0]);
    assert_eq!(keys(), ["list3\n", "", ""]);
    assert_eq!(ok(&cluster, "get list3"), "text");
    assert_eq!(call::<i64>(&mut ours, &format!("EVALSHA {script} 0")), 7);
}

#[test]
#[ignore = "tests/run e2e: needs redis-server"]
fn mirror_and_a_partial_dump_report_elements_that_await_redelivery() {
    // Without a Redis port, nothing requeues the unacknowledged delivery.
    let cluster = cluster();
    let redis = Redis::start(&[]);
    let unacked =
        json!({ "key": "{haystack.claims.abcde}0123456789abcdefq", "type": "list", "elements": ["job"] });
    run(&cluster, "load -", unacked.to_string(), 0);
    assert_eq!(
        problems(&import(&cluster, &format!("{} --mirror --yes", redis.address), 1)),
        json!({ "claimed": 1 })
    );
    import(&cluster, &format!("{}/1 --mirror --yes", redis.address), 0);
    let has_unacked = |line| run(&cluster, line, "", 0).0.contains("{haystack.claims.");
    assert_eq!(["dump --db 0", "dump --prefix q", "dump --db 1"].map(has_unacked), [true, true, false]);
}

#[test]
#[ignore = "tests/run e2e: needs redis-server"]
fn long_values_and_elements_are_copied_and_verified() {
    let cluster = cluster();
    let mut redis = Redis::start(&[]);
    let long = "y".repeat(5 << 20);
    redis.run(&format!("SET string {long} EX 900; RPUSH list a {long} b; HSET hash f {long}"));
    import(&cluster, &redis.address, 0);
    assert!(ok(&cluster, "get string") == long);
    assert_eq!(ok(&cluster, "dump").matches(&long).count(), 3);
}

#[test]
#[ignore = "tests/run e2e: needs redis-server"]
fn whatever_the_cluster_cannot_hold_is_reported() {
    let cluster = Cluster::found(1, &["--partitions=4", "--value-limit=1MiB"]);
    let mut redis = Redis::start(&["--databases", "20"]);
    redis.run(
        "SETRANGE long 2000000 x; SET {haystack.db01.fa}k v; XGROUP CREATE jobs g 0 MKSTREAM; PFADD seen a",
    );
    redis.run(&format!("RPUSH list {}{}", "x ".repeat(5000), "y".repeat(1_100_000)));
    redis.run(&format!("HSET hash f v; XGROUP CREATECONSUMER jobs g {}", "c".repeat(1001)));
    let expected = json!({ "too_large": 2, "invalid_name": 1, "database": 1, "consumer_groups": 1 });
    redis.run("SELECT 17; SET high v");
    let library =
        format!("#!lua name=lib\nredis.register_function('f', function() end){}", " ".repeat(1 << 20));
    redis::cmd("FUNCTION").arg(("LOAD", library)).exec(&mut redis.connection).unwrap();
    let report = import(&cluster, &redis.address, 1);
    assert_eq!((problems(&report), &report["left_behind"]["function_libraries"]), (expected, &json!(1)));
    assert_eq!([ok(&cluster, "list"), ok(&cluster, "list {haystack.")], ["hash\njobs\nseen\n", ""]);
    redis.run("FUNCTION FLUSH");
    import(&cluster, &format!("{}/17 --db 5", redis.address), 0);
    assert_eq!(ok(&cluster, "get high --db 5"), "v");
}

#[test]
#[ignore = "tests/run e2e: needs redis-server"]
fn keys_that_change_between_the_copy_and_the_verification_are_reported() {
    let cluster = cluster();
    let mut redis = Redis::start(&[]);
    redis.fill(3);
    let upstream = redis.address.clone();
    let mut seen = 0;
    let address = proxy(&upstream, move |words| {
        // The verification begins with the second `INFO keyspace`.
        if words == ["INFO", "keyspace"] {
            seen += 1;
            redis.run(if seen == 2 { "HSET hash3 f1 x; DEL list3; SELECT 9; SET new v" } else { "PING" });
        }
        None
    });
    let report = import(&cluster, &address, 1);
    assert_eq!((counts(&report), problems(&report)), ([5, 0, 3], json!({ "changed": 3 })));
}

#[test]
#[ignore = "tests/run e2e: needs redis-server"]
fn every_primary_of_a_redis_cluster_is_imported_and_exported() {
    let cluster = cluster();
    let buses = [(); 2].map(|()| ports::reserve().to_string());
    let [mut low, mut high] =
        buses.each_ref().map(|bus| Redis::start(&["--cluster-enabled", "yes", "--cluster-port", bus]));
    low.run("CLUSTER ADDSLOTSRANGE 0 8191");
    fails(&cluster, &format!("import redis://{}", low.address), 3, "8192 of 16384 slots");
    high.run(&format!(
        "CLUSTER ADDSLOTSRANGE 8192 16383; CLUSTER MEET {} {}",
        low.address.replace(':', " "),
        buses[0]
    ));
    for (redis, key) in [(&mut low, "bar"), (&mut high, "foo")] {
        poll("the Redis cluster", || redis::cmd("SADD").arg((key, "m")).exec(&mut redis.connection).ok());
    }
    assert_eq!(counts(&import(&cluster, &low.address, 0)), [2, 0, 2]);
    assert_eq!(import(&cluster, &high.address, 0)["extra"]["keys"], 0);

    // Each primary answers for its own slots, and none for a database that a Redis Cluster cannot have.
    low.run("DEL bar");
    ok(&cluster, "put other v --db 1");
    let disguised = unreliable::lying(&low, &[("INFO", "$17\r\ncluster_enabled:0\r\n")]);
    let report = import(&cluster, &format!("{disguised} --mirror"), 0);
    assert_eq!([&report["verified"], &report["deleted"], &report["extra"]["keys"]], [1, 1, 1]);
    assert_eq!([ok(&cluster, "list"), ok(&cluster, "list --db 1")], ["foo\n", "other\n"]);

    let lists = ["bar", "a{}b", "{foo}x"].map(|key| json!({ "key": key, "type": "list", "elements": ["e"] }));
    run(&cluster, "load - --format json", json!(lists).to_string(), 0);
    let report = export(&cluster, &low.address, 1);
    assert_eq!((counts(&report), problems(&report)), ([3, 1, 4], json!({ "database": 1 })));
    assert_eq!(call::<u64>(&mut low.connection, "DBSIZE") + call::<u64>(&mut high.connection, "DBSIZE"), 4);
}

#[test]
#[ignore = "tests/run e2e: needs redis-server"]
fn errors_name_their_remedy_and_never_the_password() {
    let cluster = Cluster::found(1, &["--memory-limit=1MiB"]);
    let mut redis = Redis::start(&[]);
    redis.run("SET k v; CONFIG SET requirepass hunter2; ACL SETUSER blind on >hunter2 +ping");
    let address = redis.address.clone();
    let file = redis.dir.path().join("password");
    for (url, status, phrase) in [
        (format!("http://:hunter2@{address}"), 2, "expected redis://"),
        (format!("redis://:hunter2/@{address}"), 2, "percent-encode"),
        (format!("redis://:hunter2@{address}/16"), 2, "--db N"),
        (format!("redis://:hunter2@{address}/16 --db 1"), 3, "out of range"),
        (format!("redis://{address}"), 3, "needs a password"),
        (format!("redis://:hunter22@{address}"), 3, "rejected the user or password"),
        (format!("redis://blind:hunter2@{address}"), 3, "+@read"),
        (format!("redis://:hunter2@{}", ports::address()), 5, "Check that Redis runs"),
    ] {
        let (out, said) = run(&cluster, &format!("import --json {url}"), "", status);
        assert!(said.contains(phrase) && !(out + &said).contains("hunter"), "{url}: {said}");
    }
    checked(
        &command(&cluster, &format!("import redis://{address}"))
            .env("REDISCLI_AUTH", "hunter2")
            .output()
            .unwrap(),
        0,
    );

    std::fs::write(&file, "hunter2\r\n").unwrap();
    redis.run(&format!("RPUSH list{}", format!(" {}", "x".repeat(1000)).repeat(3000)));
    fails(
        &cluster,
        &format!("import redis://{address} --password-file {}", file.display()),
        3,
        "memory limit",
    );
    assert_eq!((&*ok(&cluster, "list"), drafts(&cluster)), ("k\n", 0));
}

#[test]
fn a_file_and_the_clusters_own_port_are_refused_as_sources() {
    let (own, mut redis) = with_redis_port(&[]);
    call::<()>(&mut redis, "SET k v");
    let port: u16 = call::<redis::InfoDict>(&mut redis, "INFO").get("tcp_port").unwrap();
    fails(&own, &format!("import redis://127.0.0.1:{port}"), 2, "own Redis port");
    fails(&own, &format!("export 127.0.0.1:{port}"), 2, "own Redis port");
    let other = cluster();
    assert_eq!(counts(&import(&other, &format!("127.0.0.1:{port}"), 0)), [1, 0, 1]);
    // Neither a loaded script nor a count that INFO has cached passes for a hidden key.
    call::<()>(&mut redis, "SCRIPT LOAD return(7)");
    call::<()>(&mut redis, "DEL k");
    fails(&other, &format!("import redis://127.0.0.1:{port} --mirror"), 2, "--yes");
    assert_eq!(import(&other, &format!("127.0.0.1:{port} --mirror --yes"), 0)["deleted"], 1);
    let file = tempfile::NamedTempFile::new().unwrap();
    fails(&own, &format!("import {}", file.path().display()), 2, "start a `redis-server`");
    std::fs::write(&file, b"REDIS0012\xfa\x09redis-ver").unwrap();
    for verb in ["import", "load"] {
        fails(
            &own,
            &format!("{verb} {}", file.path().display()),
            2,
            "Redis 7.4 or later, and Valkey refuses it",
        );
    }
}
