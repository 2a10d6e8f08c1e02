//! Measures the time to restore all replicas after a daemon is killed.
//!
//! Run it with `--nocapture` to see the time of each phase.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use haystack_client::{Connection, Operation, Options};
use haystack_e2e::{Cluster, text};
use serde_json::Value;

const VALUES: usize = 1600;
const VALUE_BYTES: usize = 64 << 10;
const DAY_MS: u64 = 24 * 60 * 60 * 1000;

#[expect(clippy::disallowed_methods, reason = "events of other processes are told by the time of day")]
fn time_of_day() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_millis() as u64 % DAY_MS
}

/// The time of day of an event, `2026-01-31T12:34:56.789Z`, in milliseconds.
fn time_of(event: &Value) -> u64 {
    let time = event["time"].as_str().unwrap();
    let field = |from: usize, to: usize| time[from..to].parse::<u64>().unwrap();
    ((field(11, 13) * 60 + field(14, 16)) * 60 + field(17, 19)) * 1000 + field(20, 23)
}

#[test]
#[ignore = "tests/run deadlines: needs an idle host"]
fn replicas_of_100_mib_are_rebuilt_after_a_node_is_killed() {
    let mut cluster = Cluster::found(5, &["--partitions=64", "--durable=false"]);
    let mut connection =
        Connection::connect(Options::new(cluster.addresses()).timeout(Duration::from_secs(60))).unwrap();
    let puts =
        (0..VALUES).map(|number| Operation::put(format!("value{number}"), vec![number as u8; VALUE_BYTES]));
    for outcome in connection.pipeline(puts).unwrap() {
        outcome.unwrap();
    }
    let coordinator = cluster.coordinator();
    let victim = cluster.running().into_iter().find(|name| *name != coordinator).unwrap();
    // A running node in memory mode must not depend on its disk.
    cluster.running().iter().for_each(|name| cluster.lose_disk(name));
    let killed = time_of_day();
    cluster.kill(&victim);
    cluster.until_replaced(&victim);

    let events = cluster.ctl(&["--connect", &cluster.address(&coordinator), "events", "--json"]);
    let events = text(&events.stdout);
    let events: Vec<Value> = events.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    // Event times are rounded, so allow 50 ms for an event that appears to precede the kill.
    let after = |event: &Value| (time_of(event) + DAY_MS - killed + 50) % DAY_MS;
    let of_victim = |kind: &str, state: &str| {
        let found = events.iter().find(|event| {
            event["event"] == kind
                && event["node"]["name"] == *victim
                && (state.is_empty() || event["state"] == state)
        });
        after(found.unwrap_or_else(|| panic!("no {kind} {state}")))
    };
    let plans = |kind: &str| {
        let told = events.iter().filter(|event| event["event"] == kind).map(after);
        told.filter(|time| *time < DAY_MS / 2).collect::<Vec<_>>()
    };
    let planned = plans("planned");
    let done = plans("done");
    println!("seconds after SIGKILL, with {} partitions that had a replica there:", done.len());
    for (what, time) in [
        ("suspected by the coordinator", of_victim("suspect", "")),
        ("given up by the members", of_victim("dead", "")),
        ("hold-down over (repair_after is 10 s)", of_victim("decided", "down")),
        ("first copy ordered", *planned.iter().min().unwrap()),
        ("first copy made", *done.iter().min().unwrap()),
        ("all partitions have all replicas", *done.iter().max().unwrap()),
    ] {
        println!("{:>8.2}  {what}", time as f64 / 1000.0);
    }
    assert!(done.len() >= 64 * 3 / 5, "{} copies", done.len());

    // A join makes the coordinator write the new address to its identity file. With the state directory gone, that
    // write fails, which must cause only a warning.
    cluster.join("n6");
    cluster.poll_json(&["status"], |_| cluster.log(&coordinator).contains("cannot write the identity file"));
    assert_eq!(cluster.json_at(&coordinator, &["status"])["seen_by"], *coordinator);
}
