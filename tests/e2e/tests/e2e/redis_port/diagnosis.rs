//! `SLOWLOG`, `CLIENT LIST`, `haystackctl top` and the status cover all daemons.

use haystack_client::BlockingClient;
use haystack_e2e::{Cluster, binary, json, poll, text};
use haystack_wire::keys::Rights;
use serde_json::{Value, json};

use super::raw::{self, Raw};
use super::{Store, reserve_address};

/// Takes several milliseconds on any processor.
const SLOW_SCRIPT: &str = "for n = 1, 3e6 do end return redis.call('incr', KEYS[1])";

fn count_clients(redis: &mut Raw, filter: &str) -> usize {
    redis.pipeline(&format!("CLIENT LIST {filter}")).matches("laddr=").count()
}

/// A connection to each daemon, once each daemon knows of the others.
fn connect_all(store: &Store) -> [Raw; 3] {
    let mut clients = [0, 1, 2].map(|daemon| store.raw(daemon));
    poll("all connections", || clients.iter_mut().all(|redis| count_clients(redis, "") == 3).then_some(()));
    clients
}

#[test]
fn slow_log_of_any_daemon_has_the_script_of_a_pipeline() {
    let store = Store::start(&[]);
    store.lead("counter", "n3");
    let [mut worker, mut observer, _] = connect_all(&store);
    assert_eq!(observer.pipeline("CONFIG SET slowlog-log-slower-than 1000"), "+OK");
    assert!(worker.pipeline("CONFIG GET slowlog-log-slower-than").ends_with(" 1000"));
    worker.pipeline(&format!(
        "CLIENT SETNAME app; SET counter 1; EVAL \"{SLOW_SCRIPT}\" 1 counter; GET counter"
    ));
    let entries = observer.call(&["SLOWLOG", "GET"]).items;
    let entry =
        entries.iter().find(|it| it.items[3].items[0].body == "EVAL").expect("the script is not logged");
    let [_, _, micros, words, addr, name] = &entry.items[..] else { panic!("{entry}") };
    assert!(micros.line[1..].parse::<u64>().unwrap() >= 1000, "{entry}");
    let local = worker.0.get_ref().local_addr().unwrap().to_string();
    assert_eq!([&*words.items[1].body, &addr.body, &name.body], [SLOW_SCRIPT, &local, "app"]);

    let off = "CONFIG SET slowlog-log-slower-than -1 slowlog-max-len 2; SLOWLOG RESET; SLOWLOG LEN";
    assert_eq!(observer.pipeline(off), "+OK; +OK; :0");
    observer.pipeline("CONFIG SET slowlog-log-slower-than 0");
    worker.pipeline("PING; PING; PING");
    assert_eq!(observer.pipeline("SLOWLOG LEN"), ":2");
}

#[test]
fn clients_of_other_daemons_are_killed_by_their_age() {
    let store = Store::start(&[]);
    let [mut admin, others @ ..] = connect_all(&store);
    poll("old connections", || (count_clients(&mut admin, "MAXAGE 1") == 3).then_some(()));
    assert_eq!(admin.pipeline("CLIENT KILL MAXAGE 100000; CLIENT KILL TYPE normal MAXAGE 1"), ":0; :2");
    assert!(others.into_iter().all(|mut redis| redis.next().is_none()));
}

#[test]
fn client_commands_reach_other_daemons_and_skip_a_frozen_one() {
    let store = Store::start(&[]);
    let [mut admin, mut worker, mut other] = connect_all(&store);
    let ids = [&mut admin, &mut worker, &mut other].map(|redis| redis.pipeline("CLIENT ID").replace(':', ""));
    assert!(ids[0] != ids[1] && ids[1] != ids[2] && ids[0] != ids[2], "{ids:?}");
    worker.send(b"BLPOP queue 0\r\n");
    let list = format!("CLIENT LIST ID {}", ids[1]);
    poll("a blocked client", || admin.pipeline(&list).contains(" flags=b ").then_some(()));
    assert_eq!(admin.pipeline(&format!("CLIENT UNBLOCK {}", ids[1])), ":1");
    assert_eq!(worker.next().unwrap().line, "*-1");
    assert_eq!(admin.pipeline(&format!("CLIENT KILL ID {}", ids[1])), ":1");
    assert!(worker.next().is_none());

    let mut remote = store.raw(1);
    let address = remote.0.get_ref().local_addr().unwrap();
    assert_eq!(remote.pipeline("PING"), "+PONG");
    assert_eq!(admin.pipeline(&format!("CLIENT KILL ADDR {address}")), ":1");
    assert!(remote.next().is_none());

    // These lines fill several pages.
    let name = format!("CLIENT SETNAME {}", "n".repeat(1000));
    let mut crowd: Vec<Raw> = (0..500).map(|_| store.raw(1)).collect();
    crowd.iter_mut().for_each(|redis| assert_eq!(redis.pipeline(&name), "+OK"));
    assert_eq!([count_clients(&mut admin, ""), count_clients(&mut admin, "TYPE pubsub")], [502, 0]);
    store.cluster.signal("n3", "STOP");
    assert_eq!(count_clients(&mut admin, ""), 501);
    store.cluster.signal("n3", "CONT");
}

#[test]
fn script_flush_and_notification_settings_reach_all_daemons_before_their_reply() {
    let store = Store::start(&[]);
    let [mut admin, mut others @ ..] = connect_all(&store);
    for (redis, classes) in others.iter_mut().zip(["xE", "gK"]) {
        assert_eq!(redis.ask(&["EVAL", "return 1", "0"]), ":1");
        assert_eq!(admin.pipeline("SCRIPT FLUSH"), "+OK");
        assert_eq!(redis.pipeline("SCRIPT EXISTS e0e1f9fabfc9d4800c877a703b823ac0578ff8db"), "*1 :0");
        assert_eq!(admin.ask(&["CONFIG", "SET", "notify-keyspace-events", classes]), "+OK");
        assert!(redis.pipeline("CONFIG GET notify-keyspace-events").ends_with(classes));
    }
}

#[test]
#[ignore = "tests/run redis"]
fn top_and_status_name_the_prefix_of_transactions_across_partitions() {
    let address = reserve_address();
    // The warning needs ten transactions per second, which one client does not reach on a disk with slow syncs.
    let flags = ["--partitions", "4", "--durable=false", "--resp", &address.to_string()];
    let cluster = Cluster::bootstrap_keyed(binary("haystackd"), 1, &flags);
    let mut worker = raw::open(address);
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, cluster.client_key(Rights { read: false, ..Rights::ALL })).unwrap();
    let increments = |prefix: &str| String::from_iter((0..16).map(|at| format!("INCR {prefix}{at}; ")));
    let transaction = |prefix| format!("MULTI; {}EXEC", increments(prefix));
    poll("the warnings", || {
        for _ in 0..50 {
            worker.pipeline(&format!("{}SELECT 1", increments("pipelined:")));
            worker.pipeline(&transaction("numbered:"));
            worker.pipeline("SELECT 0");
            worker.pipeline(&transaction("{tagged}:"));
            worker.pipeline(&transaction("shop:"));
        }
        let unreading = cluster.ctl_command(&["status"]).arg("--key-file").arg(file.path()).output().unwrap();
        let [top, status, unreading] =
            [cluster.ctl(&["top"]), cluster.ctl(&["status"]), unreading].map(|output| text(&output.stdout));
        let has_one_warning = |shown: &&String| shown.matches("span partitions").count() == 1;
        [&top, &status, &unreading].iter().all(has_one_warning).then(|| {
            assert!(top.contains("`shop:`") && status.contains("`shop:`"), "{top}\n{status}");
            assert!(!unreading.contains("shop"), "{unreading}");
        })
    });
}

#[test]
#[ignore = "tests/run redis"]
fn top_and_status_show_the_load_of_redis_and_native_clients() {
    let mut store = Store::start(&[]);
    let [_, mut worker, _] = connect_all(&store);
    let native = BlockingClient::connect(store.cluster.client()).unwrap();
    let script = "return redis.call('incr', 'undeclared')";
    worker.pipeline("CLIENT SETNAME worker; SELECT 3; CONFIG SET slowlog-log-slower-than 1000");
    worker.ask(&["EVAL", SLOW_SCRIPT, "1", "slow"]);
    assert_eq!(worker.pipeline("CONFIG SET slowlog-log-slower-than -1"), "+OK");
    let has = |list: &Value, wanted: Value| {
        let matches =
            |row: &Value| wanted.as_object().unwrap().iter().all(|(name, value)| row[name] == *value);
        list.as_array().unwrap().iter().any(matches)
    };
    let top = poll("the load in `top`", || {
        for _ in 0..50 {
            worker.pipeline(&format!("RPUSH \"hot\\x1b\" x; EVAL \"{script}\" 0; GET"));
            native.get("native").unwrap();
        }
        let top = store.cluster.ask(&["top"]);
        let keys = [("hot\x1b", 3), ("undeclared", 3), ("native", 0)];
        let has_keys = keys.iter().all(|(key, db)| has(&top["hottest_keys"], json!({"key": key, "db": db})));
        (has_keys && has(&top["busiest_clients"], json!({"protocol": "native"}))).then_some(top)
    });
    assert!(has(&top["busiest_clients"], json!({"name": "worker", "nodes": ["n2"]})), "{top}");
    let command = json!(["EVAL", SLOW_SCRIPT, "1", "slow"]);
    assert!(has(&top["slowest_commands"], json!({"command": command, "node": "n2"})), "{top}");
    let shown = store.cluster.order(&["top"]);
    assert!(shown.contains(r"hot\u{1b}") && !shown.contains('\x1b'), "{shown}");

    poll("the load in `status`", || {
        worker.pipeline("GET a; GET");
        let redis = store.cluster.json_at("n1", &["status"])["nodes"][1]["redis"].clone();
        let is_positive = |name: &&str| redis[name].as_f64().is_some_and(|figure| figure > 0.0);
        let is_busy = ["commands_per_s", "errors_per_s", "p50_us", "p99_us"].iter().all(is_positive);
        (is_busy && redis["connections"] == 1).then_some(())
    });

    store.cluster.kill("n3");
    let output = store.cluster.ctl(&["top", "--json"]);
    assert_eq!(json(&output)["missing_nodes"], json!([{"name": "n3", "reason": "did not answer"}]));
    assert_eq!(output.status.code(), Some(1));
}

#[test]
#[ignore = "tests/run redis"]
fn top_finds_the_largest_keys_among_those_loaded_from_disk() {
    let mut store = Store::start(&["--durable=true"]);
    let mut redis = store.raw(0);
    // One partition gets more keys than a node examines at once, and the largest ones come last.
    for batch in 0..20 {
        let pairs: String = (0..1000).map(|n| format!(" {{a}}{batch}-{n} v")).collect();
        assert_eq!(redis.pipeline(&format!("MSET{pairs}")), "+OK");
    }
    redis.pipeline(&format!("SETRANGE {{a}}string 99999 x; SELECT 2; RPUSH list{}", " element".repeat(1000)));
    let usage: u64 = redis.pipeline("MEMORY USAGE list")[1..].parse().unwrap();
    store.cluster.kill_all();
    store.cluster.start_all();
    let largest = store.cluster.ask(&["top", "--limit", "2"])["largest_keys"].clone();
    let [string, list] = &largest.as_array().unwrap()[..] else { panic!("{largest}") };
    let fields = |row: &Value| json!([row["key"], row["db"], row["type"], row["elements"]]);
    assert_eq!(
        [string, list].map(fields),
        [json!(["{a}string", 0, "string", null]), json!(["list", 2, "list", 1000])]
    );
    assert!(list["bytes"].as_u64().unwrap().abs_diff(usage) < usage / 20, "{list} and {usage}");
}

#[test]
fn top_shows_keys_to_readers_and_clients_to_administrators() {
    // With further nodes, the exit status would also depend on how fast they answer.
    let cluster = Cluster::bootstrap_keyed(binary("haystackd"), 1, &[]);
    cluster.order(&["put", "secret", "1"]);
    let file = tempfile::NamedTempFile::new().unwrap();
    for (letters, code, shows_clients) in [("ra", 0, true), ("r", 0, false), ("wa", 3, false)] {
        std::fs::write(&file, cluster.client_key(Rights::from_letters(letters).unwrap())).unwrap();
        let output =
            cluster.ctl_command(&["top", "--json"]).arg("--key-file").arg(file.path()).output().unwrap();
        let shown = text(&output.stdout);
        assert_eq!(output.status.code(), Some(code), "{letters}: {shown}");
        assert_eq!(shown.contains("secret"), code == 0, "{letters}: {shown}");
        assert_eq!(json(&output)["busiest_clients"].is_array(), shows_clients, "{letters}: {shown}");
    }
}
