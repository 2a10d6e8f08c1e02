//! Rolling restarts under write load, in memory mode, where one too early loses data. Each restart waits for one of the
//! readiness checks that operators and orchestrators use.

use std::net::TcpStream;
use std::time::Duration;

use haystack_client::{Connection, Operation};
use haystack_e2e::load::Load;
use haystack_e2e::metrics::get;
use haystack_e2e::{Cluster, is_whole, linear, ports};

const NAMES: [&str; 3] = ["n1", "n2", "n3"];

fn record(number: usize) -> (String, Vec<u8>) {
    (format!("record{number}"), format!("{number:01000}").into_bytes())
}

/// Fills a cluster with 1 kB records, runs `restarts` under load, and checks that nothing was lost.
fn survives(records: usize, restarts: impl FnOnce(&mut Cluster)) {
    let mut cluster = Cluster::found(3, &["--partitions=64", "--durable=false"]);
    let mut connection = Connection::connect(cluster.client().timeout(Duration::from_secs(60))).unwrap();
    let puts = (0..records).map(record).map(|(key, value)| Operation::put(key, value));
    assert!(connection.pipeline(puts).unwrap().iter().all(Result::is_ok));
    let keys: Vec<String> = (0..16).map(|number| format!("live{number}")).collect();
    let load = Load::start(3, &cluster.client(), &keys);

    restarts(&mut cluster);

    let seen = load.stop();
    assert_eq!(seen.failures, [""; 0]);
    seen.keys.values().for_each(|history| linear::check(history).unwrap());
    let dump = cluster.order(&["dump", "--timeout", "60"]);
    let stored = dump.lines().filter_map(|line| line.strip_prefix("record")?.split_once('\t'));
    let intact = stored.filter(|(number, value)| record(number.parse().unwrap()).1 == value.as_bytes());
    assert_eq!(intact.count(), records);
}

#[test]
#[ignore = "tests/run e2e"]
fn ten_restarts_gated_only_by_readyz_lose_nothing() {
    survives(100_000, |cluster| {
        let probes = NAMES.map(|_| ports::address());
        NAMES.iter().zip(&probes).for_each(|(name, probe)| cluster.add_flags(name, &["--metrics", probe]));
        for (round, (name, probe)) in NAMES.iter().zip(&probes).cycle().take(10).enumerate() {
            // Use SIGKILL in every other round. A clean stop waits for the repair, which would hide a probe that
            // succeeds too early.
            if round % 2 == 0 {
                cluster.stop(name)
            } else {
                cluster.kill(name)
            }
            cluster.start(name);
            cluster.poll_json(&["status"], |status| {
                let rows = status["nodes"].as_array().unwrap();
                assert!(rows.iter().filter(|row| row["name"] == *name).count() <= 1, "{status}");
                TcpStream::connect(probe).is_ok() && get(probe, "/readyz").0 == 200
            });
        }
        cluster.poll_json(&["status"], |status| {
            status["nodes"].as_array().unwrap().iter().all(|row| row["leads"] == 21 || row["leads"] == 22)
        });
    });
}

#[test]
#[ignore = "tests/run e2e"]
fn kills_gated_by_wait_ready_lose_nothing() {
    survives(10_000, |cluster| {
        for name in NAMES {
            cluster.kill(name);
            cluster.start(name);
            cluster.order(&["wait", "--ready", "--timeout", "60"]);
        }
    });
}

#[test]
#[ignore = "tests/run e2e"]
fn sigterm_during_a_pending_repair_delays_the_stop_until_the_repair_ends() {
    survives(10_000, |cluster| {
        // The long `repair_after` keeps the repair pending until n1 restarts, which proves that its old process has
        // ended.
        cluster.order(&["config", "set", "repair_after", "10min"]);
        cluster.kill("n1");
        cluster.join("n4");
        cluster.poll_json(&["status"], |_| cluster.log("n4").contains("member of the cluster"));
        cluster.signal("n2", "TERM");
        cluster.poll_json(&["status"], |_| cluster.log("n2").contains("waiting for the repair"));
        cluster.start("n1");
        cluster.poll_json(&["status"], |_| cluster.log("n2").contains(" stopped"));
        cluster.kill("n2");
        cluster.start("n2");
        cluster.poll_json(&["status"], is_whole);
    });
}
