//! Collections and databases in `get`, `dump`, `load`, `backup`, `restore` and the other data commands.

use std::assert_matches;
use std::io::Write as _;
use std::sync::mpsc::{TryRecvError, channel};
use std::{fs, thread};

use haystack_client::{BlockingClient, ClientError, CollectionType, Condition, ListOptions, Txn};
use haystack_e2e::process::outcome;
use haystack_e2e::{binary, poll, ports};
use rustix::process::Signal;
use serde_json::{Value, json};

use super::*;

/// One small key of every type, in three databases.
pub(super) const SAMPLE: &str = include_str!("../../../../fuzz/seeds/lines/collections");
/// Enough elements for several parts.
const LARGE: u64 = 9000;

/// A node with four partitions, and a connection to its Redis port.
pub(super) fn with_redis_port(flags: &[&str]) -> (Cluster, redis::Connection) {
    let (cluster, client) = with_redis_client(flags);
    (cluster, poll("the Redis port", || client.get_connection().ok()))
}

/// Like [`with_redis_port`], for a test that must connect again, as after a full restore.
pub(super) fn with_redis_client(flags: &[&str]) -> (Cluster, redis::Client) {
    let port = ports::address();
    let cluster = Cluster::found(1, &[&["--partitions=4", "--resp", &port], flags].concat());
    (cluster, redis::Client::open(format!("redis://{port}")).unwrap())
}

/// Runs a Redis command line, split at spaces.
#[track_caller]
pub(super) fn call<T: redis::FromRedisValue>(connection: &mut redis::Connection, line: &str) -> T {
    redis::Cmd::new().arg(Vec::from_iter(line.split(' '))).query(connection).unwrap()
}

/// The line of a collection named `large-KIND`, with [`LARGE`] elements.
pub(super) fn large(kind: &str) -> String {
    let element = |n: u64| match kind {
        "hash" => json!([format!("f{n}"), "v"]),
        "zset" => json!([format!("m{n}"), n as f64 / 7.0]),
        "stream" => json!([format!("{n}-1"), ["f", "v"]]),
        _ => json!(n.to_string()),
    };
    let elements = Vec::from_iter((0..LARGE).map(element));
    format!("{}\n", json!({ "key": format!("large-{kind}"), "type": kind, "elements": elements }))
}

/// One sorted entry per string or element of a dump. It does not depend on how collections are divided into records.
pub(super) fn flatten(dump: &str) -> Vec<String> {
    let mut all = Vec::new();
    for record in dump.lines().map(|line| serde_json::from_str::<Value>(line).unwrap()) {
        let fields = ["db", "key", "type", "last_id", "max_deleted_id", "entries_added"];
        let about = format!("{} {}", json!(fields.map(|field| &record[field])), record["ttl_ms"].is_null());
        let elements =
            record["elements"].as_array().cloned().unwrap_or_else(|| vec![record["value"].clone()]);
        for (element, position) in elements.iter().zip(record["offset"].as_u64().unwrap_or(0)..) {
            all.push(format!("{about} {element} {}", if record["type"] == "list" { position } else { 0 }));
        }
    }
    all.sort();
    all
}

fn contents(cluster: &Cluster) -> Vec<String> {
    flatten(&ok(cluster, "dump --json"))
}

pub(super) fn drafts(cluster: &Cluster) -> usize {
    ok(cluster, "list {haystack.draft.").lines().count()
}

#[test]
#[ignore = "tests/run e2e"]
fn every_type_survives_a_dump_a_backup_and_a_salvage() {
    let mut source = Cluster::bootstrap_keyed(binary("haystackd"), 1, &["--partitions=4", "--durable=true"]);
    let unacked =
        json!({ "key": "{haystack.claims.abcde}0123456789abcdefqueue", "type": "list", "elements": ["job"] });
    let input =
        format!("{SAMPLE}{unacked}\n{}", ["hash", "list", "set", "zset", "stream"].map(large).concat());
    run(&source, "load -", input, 0);
    let expected = contents(&source);
    let dump = ok(&source, "dump");
    assert_eq!(expected.len() as u64, 11 + 5 * LARGE);

    let dir = tempfile::tempdir().unwrap();
    let frozen = dir.path().join("frozen").display().to_string();
    ok(&source, &format!("backup {frozen}"));
    assert_eq!(source.ask(&["backup", "--verify", &frozen])["keys"], 11);
    source.stop("n1");
    let (status, salvaged, _) = outcome(&["storage", "salvage", source.state_dir("n1").to_str().unwrap()]);
    assert!(status == 0 && flatten(&salvaged) == expected);

    let small = Cluster::found(1, &["--memory-limit=1MiB"]);
    fails(&small, &format!("restore {frozen}"), 3, "`memory_limit`");
    // Redelivery would move the restored delivery to its queue.
    let (target, mut redis) = with_redis_port(&["--resp-redeliver=false"]);
    for (line, input) in [
        (format!("restore {frozen}"), ""),
        (format!("restore --prefix= {frozen}"), ""),
        ("load -".to_owned(), &dump),
    ] {
        ok(&target, "delete --prefix= --yes");
        ok(&target, "delete --prefix {haystack.");
        run(&target, &line, input, 0);
        assert!(contents(&target) == expected, "{line}");
        assert_eq!(call::<f64>(&mut redis, "ZSCORE large-zset m1"), 1.0 / 7.0);
        assert_eq!(call::<u64>(&mut redis, "RPUSH large-list new"), LARGE + 1);
        assert_eq!(call::<String>(&mut redis, "LINDEX large-list -1"), "new");
    }

    let restore = |flags: &str| {
        let report: Value =
            serde_json::from_str(&ok(&target, &format!("restore --json {flags} {frozen}"))).unwrap();
        ["matched", "kept", "overwritten"].map(|field| report[field].as_u64().unwrap())
    };
    assert_eq!(restore("--prefix large-"), [5, 5, 0]);
    assert_eq!(call::<u64>(&mut redis, "LLEN large-list"), LARGE + 1);
    assert_eq!(restore("--prefix large-l --overwrite"), [1, 0, 1]);
    assert_eq!(call::<u64>(&mut redis, "LLEN large-list"), LARGE);
    assert_eq!((restore("--prefix= --db 1"), restore("--prefix queue")), ([1, 1, 0], [1, 1, 0]));
    assert_eq!(drafts(&target), 0);
}

#[test]
#[ignore = "tests/run e2e"]
fn a_busy_queue_is_read_whole_and_a_moving_job_is_backed_up_once() {
    let (source, mut redis) = with_redis_port(&[]);
    let target = cluster();
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("backup").display().to_string();
    let lists = ["{a}", "{b}", "{d}"].map(|key| large("list").replace("large-list", key));
    run(&source, "load -", lists.concat(), 0);
    let jobs = |cluster, key| {
        Vec::from_iter(ok(cluster, &format!("get {key}")).lines().map(|job| job.parse::<u64>().unwrap()))
    };
    thread::scope(|scope| {
        let (_running, stop) = channel::<()>();
        scope.spawn(move || {
            while stop.try_recv() == Err(TryRecvError::Empty) {
                for keys in ["{a} {b}", "{b} {a}", "{d} {d}"] {
                    call::<u64>(&mut redis, &format!("LMOVE {keys} LEFT RIGHT"));
                }
            }
        });
        for _ in 0..5 {
            let rotated = jobs(&source, "{d}");
            assert!(rotated.iter().copied().eq((0..LARGE).map(|n| (rotated[0] + n) % LARGE)));
            ok(&source, &format!("backup --consistent {file}"));
            ok(&target, &format!("restore --prefix {{ --overwrite {file}"));
            let mut all = [jobs(&target, "{a}"), jobs(&target, "{b}")].concat();
            all.sort_unstable();
            assert!(all.into_iter().eq((0..2 * LARGE).map(|n| n / 2)));
        }
    });
}

#[test]
fn an_incomplete_collection_changes_nothing_and_leaves_no_draft() {
    let cluster = Cluster::found(1, &["--memory-limit=1MiB"]);
    ok(&cluster, "put k old");
    let part = |kind: &str, offset: u64, more: bool, element: Value| {
        format!(
            "{}\n",
            json!({ "key": "k", "type": kind, "offset": offset, "more": more, "elements": [element] })
        )
    };
    let member = |offset, more| part("zset", offset, more, json!(["m", offset]));
    let entry = |offset, more| part("stream", offset, more, json!(["1-1", ["f", "v"]]));
    let too_much = (0..40).map(|offset| part("list", offset, offset < 39, "x".repeat(100_000).into()));
    for (input, status, phrase) in [
        (member(0, true), 2, "truncated"),
        (member(0, true) + &member(1, false)[..30], 2, "truncated"),
        (member(1, false), 2, "first record"),
        (member(0, true) + &member(2, false), 2, "offset 1"),
        (member(0, true) + &member(1, false), 2, "two scores"),
        (entry(0, true) + &entry(1, false), 2, "must be above"),
        (member(0, true) + &member(1, false).replace(r#""offset":1,"#, ""), 2, "`offset` must be"),
        (
            json!({ "key": "k", "type": "hash", "elements": { "f": "v" } }).to_string(),
            2,
            r#"[["field","value"]]"#,
        ),
        (too_much.collect(), 3, "memory limit"),
    ] {
        let (_, said) = run(&cluster, "load -", input, status);
        assert!(said.contains(phrase) && said.contains("loaded 0 lines"), "{said}");
        assert_eq!((&*ok(&cluster, "dump"), drafts(&cluster)), ("k\told\n", 0));
    }

    let (input, mut pipe) = std::io::pipe().unwrap();
    let load = Process::start(command(&cluster, "load -").stdin(input).stderr(Stdio::piped()));
    pipe.write_all(format!("\n{}{}", member(0, true), member(1, true)).as_bytes()).unwrap();
    poll("the draft", || (drafts(&cluster) == 1).then_some(()));
    assert!(ttl(&cluster, ok(&cluster, "list {haystack.draft.").trim()) <= 600.0);
    assert_eq!([ok(&cluster, "dump"), ok(&cluster, "list")], ["k\told\n", "k\n"]);
    load.signal(Signal::TERM);
    let (.., said) = load.end();
    assert!(said.contains("lines before 2 are loaded") && drafts(&cluster) == 0, "{said}");
}

#[test]
fn data_commands_name_collections_and_keep_databases_apart() {
    let cluster = cluster();
    run(&cluster, "load -", format!("{SAMPLE}empty\n"), 0);
    for (line, printed) in [
        ("get queue", "a\nb\n{\"b64\":\"/w==\"}\n"),
        ("get ranks --stale", "low\t-inf\nbob\t1.5\n"),
        ("get log", "5-1\tf\tv\n"),
        ("get empty", ""),
        ("persist user --db 1", ""),
        ("ttl user --db 1", "none\n"),
        ("get user --db 1", "name\tZoë\nage\t7\n"),
        ("list", "empty\nlog\nqueue\nranks\ntags\n"),
        ("list --db 1", "user\n"),
        ("incr queue --db 3", "1\n"),
        ("dump --db 2", "{\"key\":\"name\",\"db\":2,\"value\":\"alice\"}\n"),
        ("dump --prefix t", "{\"key\":\"tags\",\"type\":\"set\",\"elements\":[\"red\"]}\n"),
    ] {
        assert_eq!(ok(&cluster, line), printed, "{line}");
    }
    assert_eq!(cluster.ask(&["get", "tags"])["elements"], json!(["red"]));
    assert_eq!(cluster.ask(&["list", "ranks"])["type"], "zset");
    fails(&cluster, "incr queue", 3, "holds a list");
    fails(&cluster, "cas tags --expect= new", 1, "holds a set");
    fails(&cluster, "get user", 1, "no key");
    fails(&cluster, "get user --db 16", 2, "0 to 15");
    let (read, _) = run(&cluster, "txn --db 1", r#"{"then":[{"op":"get","key":"user"}]}"#, 0);
    assert!(read.contains(r#""type":"hash""#), "{read}");

    let client = BlockingClient::connect(cluster.client().timeout(TIMEOUT)).unwrap();
    let listed: Vec<_> = client.list("").collect();
    assert_matches!(&listed[..], [Ok(_), Err(ClientError::Collection { key, .. })] if key == "log");
    let typed = client.list_with(ListOptions::prefix("q").with_collections()).next();
    assert_eq!(typed.unwrap().unwrap().collection, Some(CollectionType::List));
    let is_empty_string =
        |key: &str| client.txn(Txn::new().when(Condition::value(key, ""))).unwrap().succeeded;
    assert_eq!(["empty", "queue", "absent"].map(is_empty_string), [true, false, false]);

    let watch = spawn(&mut command(&cluster, "watch --prefix= --db 2"));
    watch.logs_until("watching");
    assert_eq!(ok(&cluster, "delete --prefix= --yes"), "5\n");
    run(&cluster, "load - --db 2", large("set"), 0);
    assert_eq!(watch.until("put").concat().trim(), "put\t{\"key\":\"large-set\",\"type\":\"set\"}");
    assert_eq!(ok(&cluster, "delete --prefix= --yes --db 2"), "2\n");
}

#[test]
fn stray_text_around_typed_records_is_named() {
    let cluster = cluster();
    let dir = tempfile::tempdir().unwrap();
    let indented = format!("{:#}", json!([{ "key": "k", "type": "zset", "elements": [["m", 1.5]] }]));
    let file = dir.path().join("records.json");
    for (text, status, phrase) in [
        (format!("// comment\n{SAMPLE}"), 0, "loaded as keys"),
        (indented.replace('}', "},"), 2, "trailing comma"),
    ] {
        fs::write(&file, text).unwrap();
        fails(&cluster, &format!("load {}", file.display()), status, phrase);
    }
}

#[test]
fn a_load_into_one_database_changes_no_other() {
    let cluster = cluster();
    let file = tempfile::NamedTempFile::new().unwrap();
    ok(&cluster, "put k old --db 1");
    fails(&cluster, "list", 0, "pass --db 1");
    let dump = ok(&cluster, "dump --db 1");
    ok(&cluster, "put k new --db 1");
    for target in [0, 9] {
        run(&cluster, &format!("load - --db {target}"), &dump, 0);
    }
    assert_eq!([0, 1, 9].map(|db| ok(&cluster, &format!("get k --db {db}"))), ["old", "new", "old"]);

    let before = contents(&cluster);
    let mixed = "a\tv\n".repeat(300) + &dump;
    fs::write(&file, &mixed).unwrap();
    fails(&cluster, &format!("load {} --db 2", file.path().display()), 2, "line 301 is of database 1");
    let unacked =
        json!({ "key": "{haystack.claims.abcde}0123456789abcdefq", "type": "list", "elements": ["job"] });
    assert!(run(&cluster, "load - --db 2", unacked.to_string(), 2).1.contains("redelivered"));
    assert_eq!(contents(&cluster), before);
    assert!(run(&cluster, "load - --db 2", mixed, 2).1.contains("one database"));
    fails(&cluster, "get k --db 2", 1, "no key");
}

#[test]
fn the_suggested_command_resumes_a_load_in_the_same_cluster_and_database() {
    let cluster =
        Cluster::bootstrap_keyed(binary("haystackd"), 1, &["--partitions=1", "--memory-limit=1MiB"]);
    let file = tempfile::NamedTempFile::with_prefix("Bob's dump").unwrap();
    let record = format!("k\t{}\n", "x".repeat(600_000));
    fs::write(&file, &record).unwrap();
    run(&cluster, "load -", record, 0);
    let (_, said) = checked(&command(&cluster, "load --db 8").arg(file.path()).output().unwrap(), 3);
    ok(&cluster, "delete k");
    let resume = said.split_once("To resume: ").unwrap().1.replace("haystackctl", "\"$0\" --timeout=120");
    assert!(resume.contains(&cluster.address("n1")), "{resume}");
    poll("the resumed load", || {
        let output = Command::new("sh").args(["-c", &resume]).arg(binary("haystackctl")).output().unwrap();
        // The store refuses the record until the deleted value is freed.
        (output.status.code() != Some(3)).then(|| checked(&output, 0))
    });
    assert_eq!([ok(&cluster, "list"), ok(&cluster, "list --db 8")], ["", "k\n"]);
}

#[test]
fn the_files_of_a_redis_server_are_not_loaded_as_keys() {
    let cluster = cluster();
    for input in ["*2\r\n$6\r\nSELECT\r\n$1\r\n0\r\n", "#TS:1\r\n*1\r\n$5\r\nMULTI\r\n", "VALKEY080\0"] {
        assert!(run(&cluster, "load -", input, 2).1.contains("haystackctl import"), "{input}");
    }
    assert_eq!(ok(&cluster, "dump"), "");
}
