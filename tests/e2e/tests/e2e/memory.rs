//! Real daemons at their memory limit.

use std::time::Duration;

use haystack_client::{Connection, Error, Refusal};
use haystack_e2e::metrics::{get, value};
use haystack_e2e::{Cluster, feed, ports, text};

const LIMIT: u64 = 16 << 20;

fn await_log(cluster: &Cluster, name: &str, message: &str) {
    cluster.poll_json(&["status"], |_| cluster.log(name).contains(message));
}

/// Writes keys with one hash tag until the memory limit is reached, calls `when_full`, and then deletes about half of
/// the keys. Checks the status and the log at each stage.
fn fill_and_recover(cluster: &Cluster, when_full: impl Fn()) {
    let mut client = Connection::connect(cluster.client()).unwrap();
    client.set_timeout(Duration::from_secs(60));
    let key = |number: u32| format!("{{tag}}{number}");
    let data = "x".repeat(100_000);
    for number in 0..140 {
        client.put(key(number), &data).unwrap();
    }
    cluster.poll_json(&["status"], |status| {
        status["health"] == "ok" && status["warnings"].to_string().contains("approaching its memory limit")
    });
    await_log(cluster, "n1", "approaching the limit");

    let refused = (140..200).find_map(|number| Some((number, client.put(key(number), &data).err()?)));
    assert_eq!(refused, Some((167, Error::Refused(Refusal::Full))));
    let status = cluster.poll_json(&["status"], |status| {
        status["health"] == "degraded"
            && status["nodes"].as_array().unwrap().iter().all(|node| node["memory"]["full"] == true)
    });
    assert_eq!(status["nodes"][0]["memory"]["limit_bytes"], LIMIT);
    let problems = status["problems"].to_string();
    assert!(problems.contains("memory is full") && problems.contains("raise `memory_limit`"), "{problems}");
    let put = cluster.ctl(&["put", &key(167), &data, "--timeout", "60"]);
    assert!(!put.status.success() && text(&put.stderr).contains("raise `memory_limit`"), "{put:?}");
    assert!(!text(&put.stderr).contains("disk"), "{put:?}");
    cluster.poll_json(&["status"], |_| cluster.order(&["partitions"]).contains("MiB"));
    await_log(cluster, "n1", "memory is full");
    when_full();

    cluster.order(&["delete", &key(0), "--timeout", "60"]);
    for number in 1..80 {
        client.delete(key(number)).unwrap();
    }
    cluster.poll_json(&["status"], |status| status["health"] == "ok" && status["warnings"][0].is_null());
    client.put("other", &data).unwrap();
    await_log(cluster, "n1", "no longer full");
}

#[test]
#[ignore = "tests/run e2e"]
fn status_and_logs_report_memory_filled_by_one_hash_tag() {
    let cluster = Cluster::found(3, &["--memory-limit", "16MiB", "--partitions=64", "--durable=false"]);
    fill_and_recover(&cluster, || await_log(&cluster, "n3", "memory is full"));
    assert!(!cluster.log("n1").contains("does not fit"));
}

#[test]
#[ignore = "tests/run e2e"]
fn load_succeeds_within_the_memory_limit_and_beyond_it_fails_naming_the_limit() {
    let cluster = Cluster::found(3, &["--memory-limit", "16MiB", "--partitions=64", "--durable=false"]);
    let load = |keys: std::ops::Range<u32>| {
        let lines: String = keys.map(|key| format!("{key}\t{key:01000}\n")).collect();
        feed(&mut cluster.ctl_command(&["load", "-", "--timeout", "60"]), lines.as_bytes())
    };
    let fits = load(0..15_000);
    assert!(fits.status.success(), "{fits:?}");
    let excess = load(15_000..19_000);
    assert_eq!(excess.status.code(), Some(3), "{excess:?}");
    assert!(text(&excess.stderr).contains("raise `memory_limit`"), "{excess:?}");
}

#[test]
fn metrics_report_when_a_node_reaches_its_memory_limit() {
    let addr = ports::address();
    let cluster = Cluster::found(1, &["--memory-limit", "16MiB", "--replicas", "1", "--metrics", &addr]);
    let metric = |name| value(&get(&addr, "/metrics").1, name, "") as u64;
    fill_and_recover(&cluster, || {
        assert_eq!((metric("haystack_memory_full"), metric("haystack_memory_limit_bytes")), (1, LIMIT));
        assert!((16_700_000..=LIMIT).contains(&metric("haystack_memory_used_bytes")));
        assert!(metric("haystack_node_writes_refused_full_total") >= 2);
        assert_eq!(get(&addr, "/readyz").0, 200, "reads and deletes are still served");
    });
    assert_eq!(metric("haystack_memory_full"), 0);
}

#[test]
fn a_limit_beyond_the_hosts_memory_is_logged() {
    let cluster = Cluster::found(1, &["--memory-limit", "1000TiB", "--partitions", "1"]);
    await_log(&cluster, "n1", "memory_limit does not fit");
}

#[test]
#[ignore = "tests/run e2e"]
fn nodes_of_unequal_memory_fill_evenly() {
    let mut cluster = Cluster::unstarted(5, &["--partitions", "32"]);
    for (number, limit) in (1..).zip(["16MiB", "16MiB", "32MiB", "32MiB", "32MiB"]) {
        cluster.add_flags(&format!("n{number}"), &["--memory-limit", limit]);
    }
    cluster.start_all();
    let lines: String = (0..8_000).map(|key| format!("{key}\t{key:01000}\n")).collect();
    let loaded = feed(&mut cluster.ctl_command(&["load", "-", "--timeout", "60"]), lines.as_bytes());
    assert!(loaded.status.success(), "{loaded:?}");
    cluster.poll_json(&["status"], |status| {
        // The request only saves the wait for the next periodic check.
        cluster.ctl(&["rebalance"]);
        let fill = |node: &serde_json::Value| {
            Some(1_000 * node["memory"]["used_bytes"].as_u64()? / node["memory"]["limit_bytes"].as_u64()?)
        };
        let mut fills: Vec<u64> = status["nodes"].as_array().unwrap().iter().filter_map(fill).collect();
        fills.sort_unstable();
        matches!(fills[..], [least, _, _, _, most] if 10 * most < 12 * least)
    });
    cluster.order(&["rebalance", "--wait"]);
}
