//! A daemon's HTTP metrics and probes under client load.

use std::io::Write;
use std::process::{Command, Stdio};
use std::thread::available_parallelism;

use haystack_e2e::metrics::{get, value};
use haystack_e2e::{Cluster, feed, ports, text, word_lines};

#[test]
#[ignore = "tests/run e2e: needs promtool"]
fn metrics_pass_promtool_and_counters_rise_under_load() {
    let mut cluster = Cluster::found(3, &["--partitions", "4"]);
    let addr = ports::address();
    cluster.join_with("n4", &["--metrics", &addr, "--busy-poll", "1000"]);
    // The directory must admit n4 before replicas can move to it.
    cluster.poll_json(&["status"], |status| {
        let rows = status["nodes"].as_array().cloned().unwrap_or_default();
        rows.iter().any(|row| row["name"] == "n4" && row["state"] == "up")
    });
    cluster.order(&["rebalance", "--wait", "--timeout", "60"]);
    let before = get(&addr, "/metrics").1;
    // Withhold half of the input, so that one scrape happens during the load.
    let connect = cluster.addresses().join(",");
    let mut load = haystack_e2e::ctl_command(&connect, &["load", "-"]);
    let mut load = load.stdin(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
    let words = word_lines();
    let (first, second) = words.split_at(words.len() / 2);
    let mut input = load.stdin.take().unwrap();
    first.iter().for_each(|line| input.write_all(&[line, &b"\n"[..]].concat()).unwrap());
    let (status, page) = get(&addr, "/metrics");
    assert_eq!(status, 200, "{page}");
    second.iter().for_each(|line| input.write_all(&[line, &b"\n"[..]].concat()).unwrap());
    drop(input);
    assert!(load.wait().unwrap().success());
    let after = get(&addr, "/metrics").1;

    let grew = |name: &str, label: &str| value(&after, name, label) - value(&before, name, label);
    assert!(grew("haystack_group_decided_entries_total", "") > 0.0, "{after}");
    assert!(grew("haystack_store_writes_total", "") > 0.0);
    // Busy polling has no effect on a single core.
    let spared = grew("haystack_driver_sleeps_spared_total", "");
    assert!(spared > 0.0 || available_parallelism().unwrap().get() == 1, "it never polled");
    for peer in ["n1", "n2", "n3"] {
        let label = format!("peer=\"{peer}\"");
        assert!(value(&after, "haystack_peer_up", &label) > 0.0, "{after}");
        assert!(value(&after, "haystack_peer_rtt_seconds", &label) > 0.0);
        assert!(grew("haystack_peer_received_bytes_total", &label) > 0.0);
    }
    for reason in ["not_authentic", "malformed", "stale_nonce", "gap_full", "not_watched", "no_group"] {
        assert!(after.contains(&format!("reason=\"{reason}\"")), "{reason}");
    }
    assert_eq!(get(&addr, "/healthz"), (200, "ok\n".to_owned()));
    assert_eq!(get(&addr, "/readyz"), (200, "ok\n".to_owned()));
    assert_eq!(get(&addr, "/nothing").0, 404);
    for page in [before, page, after] {
        let checked = feed(Command::new("promtool").args(["check", "metrics"]), page.as_bytes());
        let said = text(&checked.stdout) + &text(&checked.stderr);
        assert!(checked.status.success() && said.is_empty(), "{said}");
    }
}
