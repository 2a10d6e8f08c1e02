//! The limit on connections follows the setting, the open files and the memory, and `status` reports its refusals.

use std::fs;

use haystack_e2e::metrics::{get, value};
use haystack_e2e::{poll, ports};
use serde_json::Value;

use super::raw::{self, Raw, check, read};
use super::{Store, reserve_address};

/// Client libraries compare the whole text to decide whether to connect again.
const REFUSAL: &str = "-ERR max number of clients reached";

/// Opens as many connections to the first daemon as it allows, and checks that it refuses the next.
fn fill(store: &Store) -> Vec<Raw> {
    let mut clients = vec![store.raw(0)];
    let limit: usize = clients[0].call(&["CONFIG", "GET", "maxclients"]).items[1].body.parse().unwrap();
    assert!(clients[0].ask(&["INFO", "clients"]).contains(&format!("maxclients:{limit}")));
    clients.resize_with(limit, || {
        let mut redis = store.raw(0);
        check(&mut redis, "PING", "+PONG");
        redis
    });
    assert_eq!(read(&mut store.raw(0)), REFUSAL);
    clients
}

/// The problem in a status that is about refused connections.
fn problem(status: &Value) -> Option<&str> {
    let mut problems = status["problems"].as_array()?.iter().filter_map(Value::as_str);
    problems.find(|it| it.contains("refuses Redis connections"))
}

#[test]
fn refusals_on_any_port_are_reported_until_a_reload_raises_the_limit() {
    let config = tempfile::NamedTempFile::new().unwrap();
    fs::write(&config, "resp_max_connections = 5").unwrap();
    let sentinel = reserve_address();
    let own = ports::address();
    let peers = ports::address();
    let store = Store::launch(2, &["--partitions=1", "--config", config.path().to_str().unwrap()], |it| {
        it.add_flags(
            "n1",
            &["--resp-threads=2", "--resp-sentinel", &sentinel.to_string(), "--metrics", &own],
        );
        it.add_flags("n2", &["--metrics", &peers]);
    });
    let metric = |name, label| value(&get(&own, "/metrics").1, name, label) as u64;
    let mut clients = fill(&store);
    assert_eq!((clients.len(), metric("haystack_resp_max_connections", "")), (5, 5));
    assert_eq!(read(&mut raw::open(sentinel)), REFUSAL);
    let advice = clients[0].ask(&["CONFIG", "SET", "maxclients", "8"]);
    assert!(advice.starts_with("-ERR") && advice.contains("`resp_max_connections`"), "{advice}");

    // The report ends by itself, so clients must keep coming however slow the host is.
    let is_reported = |is_shown: &dyn Fn() -> bool| {
        poll("the report", || (read(&mut store.raw(0)) == REFUSAL && is_shown()).then_some(()));
    };
    is_reported(&|| {
        let status = store.cluster.ask(&["status"]);
        let remedy = "beyond 5, because of `resp_max_connections`. Raise that setting";
        status["health"] == "degraded"
            && problem(&status).is_some_and(|it| it.starts_with("n1 ") && it.contains(remedy))
    });
    is_reported(&|| get(&peers, "/page.json").1.contains("refuses Redis connections beyond 5"));
    is_reported(&|| metric("haystack_attention", "connection_limit") == 1);
    store.cluster.until_logged("n1", "raise that setting, and reload the daemon");

    fs::write(&config, "resp_max_connections = 8").unwrap();
    store.cluster.signal("n1", "HUP");
    assert!(!store.cluster.until_logged("n1", "config reloaded").contains("restart"));
    store.cluster.poll_json(&["status"], |status| status["problems"].is_array() && problem(status).is_none());
    assert_eq!(metric("haystack_resp_max_connections", ""), 8);
    clients.resize_with(8, || store.raw(0));
    clients.iter_mut().for_each(|redis| check(redis, "PING", "+PONG"));
    assert_eq!(read(&mut store.raw(0)), REFUSAL);
}

#[test]
fn a_single_daemon_that_lacks_files_names_their_limit() {
    let store = Store::launch(1, &["--partitions=1"], |cluster| cluster.ulimit("n1", "-n 256"));
    let clients = fill(&store);
    assert_eq!(clients.len(), 32);
    let problem = poll("the report", || {
        assert_eq!(read(&mut store.raw(0)), REFUSAL);
        problem(&store.cluster.ask(&["status"])).map(str::to_owned)
    });
    assert!(problem.contains("beyond 32, because of its limit on open files"), "{problem}");
    let log = store.cluster.log("n1");
    let explains = |line: &str| line.contains("refusing Redis connections") && line.contains("LimitNOFILE=");
    assert!(log.lines().any(explains), "{log}");
}
