//! Every kind of reconfiguration, requested with `haystackctl` under constant load.
//!
//! Clients must see no error and a linearizable history, and every partition must end with all its replicas. Run it
//! with `--nocapture` to see the effect of each phase on throughput.

use std::collections::BTreeSet;
use std::time::Duration;

use haystack_e2e::linear;
use haystack_e2e::load::{Load, PERIOD, Seen};
use haystack_e2e::{Cluster, is_whole};
use haystack_wire::slot::slot_of;

const CLIENTS: u64 = 8;
const PARTITIONS: u16 = 8;
/// The zero-based index of the partition that is split. It has a key in each half.
const SPLIT: u16 = 7;

/// One key per partition, and one for the partition that the split creates.
fn keys() -> Vec<String> {
    let slots = 16_384 / PARTITIONS;
    let mut wanted: BTreeSet<u16> = (0..2 * PARTITIONS).filter(|half| half % 2 == 0).collect();
    wanted.insert(2 * SPLIT + 1);
    let half = |key: &String| slot_of(key.as_bytes()).0 / (slots / 2);
    (0..).map(|number| format!("key{number}")).filter(|key| wanted.remove(&half(key))).take(9).collect()
}

/// One step of the test. Times are relative to the start of the load.
struct Phase {
    name: &'static str,
    from: Duration,
    to: Duration,
    /// The longest time that any daemon waited for a CPU during the phase.
    starved: Duration,
}

struct Course {
    cluster: Cluster,
    load: Load,
    phases: Vec<Phase>,
}

impl Course {
    fn phase(&mut self, name: &'static str, change: impl FnOnce(&mut Cluster)) {
        let from = self.load.now();
        let before = self.cluster.starved();
        change(&mut self.cluster);
        let to = self.load.now();
        let after = self.cluster.starved();
        let waited = after.iter().filter_map(|(daemon, after)| after.checked_sub(*before.get(daemon)?));
        let starved = waited.max().unwrap_or_default();
        println!("{name}: {:.1} s", (to - from).as_secs_f64());
        self.phases.push(Phase { name, from, to, starved });
    }
}

/// Starts new daemons, and waits until the directory lists them as up.
fn join(cluster: &mut Cluster, names: &[&str]) {
    names.iter().for_each(|name| cluster.join(name));
    cluster.poll_json(&["members"], |answer| {
        let members = answer["members"].as_array().cloned().unwrap_or_default();
        let up =
            |name: &&&str| members.iter().any(|member| member["name"] == **name && member["state"] == "up");
        names.iter().filter(up).count() == names.len()
    });
}

/// Drains a daemon and stops it.
fn retire(cluster: &mut Cluster, name: &str) {
    cluster.order(&["drain", name, "--wait"]);
    cluster.stop(name);
}

/// Kills a daemon, and waits for the automatic repair.
fn lose(cluster: &mut Cluster, name: &str) {
    cluster.kill(name);
    cluster.until_replaced(name);
}

#[test]
#[ignore = "tests/run e2e"]
fn reconfigurations_under_load_are_linearizable_and_cause_no_client_error() {
    let cluster = Cluster::found(3, &["--partitions=8", "--repair-after=1", "--durable=false"]);
    let load = Load::start(CLIENTS, &cluster.client(), &keys());
    let mut course = Course { cluster, load, phases: Vec::new() };

    course.phase("3 to 5 daemons", |cluster| {
        join(cluster, &["n4", "n5"]);
        cluster.order(&["rebalance", "--wait"]);
    });
    course.phase("5 to 9 daemons", |cluster| {
        join(cluster, &["n6", "n7", "n8", "n9"]);
        cluster.order(&["rebalance", "--wait"]);
    });
    course.phase("two drains", |cluster| ["n1", "n4"].iter().for_each(|name| retire(cluster, name)));
    course.phase("a replacement", |cluster| {
        join(cluster, &["n10"]);
        cluster.order(&["replace", "n5", "n10", "--wait"]);
        cluster.stop("n5");
    });
    let mut dead = Vec::new();
    course.phase("SIGKILL of the coordinator", |cluster| {
        dead.push(cluster.coordinator());
        lose(cluster, &dead[0]);
    });
    course.phase("SIGKILL of another", |cluster| {
        let coordinator = cluster.coordinator();
        dead.push(cluster.running().into_iter().find(|name| *name != coordinator).unwrap());
        lose(cluster, &dead[1]);
    });
    course.phase("a rolling restart", |cluster| {
        for name in &dead {
            cluster.order(&["remove", name, "--wait"]);
        }
        for name in cluster.running() {
            cluster.order(&["rolling-check", "--wait"]);
            cluster.stop(&name);
            cluster.start(&name);
        }
        cluster.order(&["rolling-check", "--wait"]);
    });
    course.phase("a split", |cluster| {
        // Partitions are numbered from 1.
        cluster.order(&["split", &(SPLIT + 1).to_string(), "--wait"]);
    });
    course.phase("5 to 3 daemons", |cluster| {
        let coordinator = cluster.coordinator();
        let others: Vec<String> =
            cluster.running().into_iter().filter(|name| *name != coordinator).take(1).collect();
        others.iter().chain([&coordinator]).for_each(|name| retire(cluster, name));
    });

    let Course { cluster, load, phases } = course;
    let status = cluster.poll_json(&["status"], is_whole);
    let seen = load.stop();
    println!("{}", report(&phases, &seen));
    assert_eq!((status["health"].as_str(), cluster.running().len()), (Some("ok"), 3), "{status:#}");
    for group in status["groups"].as_array().unwrap() {
        assert_eq!(group["replicas"].as_array().unwrap().len(), 3, "{group:#}");
    }
    assert_eq!(status["groups"].as_array().unwrap().len(), usize::from(PARTITIONS) + 2);
    assert!(seen.failures.is_empty(), "clients were told of failures: {:#?}", seen.failures);
    for (key, history) in &seen.keys {
        linear::check(history).unwrap_or_else(|why| panic!("{key}: {why}"));
    }
}

/// Formats each phase's lowest throughput, longest outage and CPU starvation as a table.
fn report(phases: &[Phase], seen: &Seen) -> String {
    const SECOND: Duration = Duration::from_secs(1);
    let keys = seen.answered();
    let mut all: Vec<Duration> = keys.values().flatten().copied().collect();
    all.sort_unstable();
    let full = CLIENTS as f64 * keys.len() as f64 / PERIOD.as_secs_f64();
    let mut text = format!(
        "{:<28}{:>8}{:>14}{:>24}{:>28}\n",
        "phase", "time", "worst second", "longest without success", "a daemon waited for a CPU"
    );
    for Phase { name, from, to, starved } in phases {
        let within = |from: Duration, to: Duration| {
            all.partition_point(|end| *end < to) - all.partition_point(|end| *end < from)
        };
        // Consider each one-second window that starts at a successful operation.
        let begins = all.iter().filter(|end| **end >= *from && **end + SECOND <= *to);
        let worst = begins.map(|begin| within(*begin, *begin + SECOND)).min();
        let worst =
            worst.map_or_else(|| "-".to_owned(), |worst| format!("{:.0} %", 100.0 * worst as f64 / full));
        let time = (*to - *from).as_secs_f64();
        text += &format!(
            "{name:<28}{time:>6.1} s{worst:>14}{:>21} ms{:>26.0} %\n",
            seen.longest_outage(*from, *to).as_millis(),
            100.0 * starved.as_secs_f64() / time,
        );
    }
    text
}
