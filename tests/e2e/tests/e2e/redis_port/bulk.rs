//! The bulk lane: long scripts, its memory, and the clients that wait for it.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::thread;

use haystack_e2e::{Cluster, metrics, poll, ports};

use super::raw::{self, Raw, check, encode, run};
use super::reserve_address;

struct Daemon {
    cluster: Cluster,
    port: std::net::SocketAddr,
    metrics: String,
}

impl Daemon {
    fn start(partitions: usize, flags: &[&str]) -> Self {
        let port = reserve_address();
        let metrics = ports::address();
        let own = ["--partitions", &partitions.to_string(), "--replicas=1", "--resp", &port.to_string()];
        let mut cluster = Cluster::for_redis(1, &[&own, &["--metrics", &metrics][..], flags].concat());
        cluster.start_all();
        Self { cluster, port, metrics }
    }

    fn connect(&self) -> Raw {
        raw::open(self.port)
    }

    fn until_metric(&self, name: &str, is_wanted: impl Fn(f64) -> bool) {
        let value = || {
            metrics::value(&metrics::get(&self.metrics, "/metrics").1, &format!("haystack_resp_{name}"), "")
        };
        poll(name, || is_wanted(value()).then_some(()));
    }
}

#[test]
fn a_long_script_delays_no_other_and_is_cancelled_when_its_client_leaves() {
    let daemon = Daemon::start(1, &["--resp-script-timeout=60s"]);
    let mut leaver = daemon.connect();
    let redis = &mut daemon.connect();
    leaver.send(&encode(&["EVAL", "redis.call('set', KEYS[1], 1) for _ = 1, 5e9 do end", "1", "k"]));
    daemon.until_metric("bulk_bytes", |bytes| bytes > 0.0);
    check(redis, "EVAL return(redis.call('incr',KEYS[1])) 1 other", ":1");
    drop(leaver);
    daemon.until_metric("bulk_bytes", |bytes| bytes == 0.0);
    check(redis, "EXISTS k", ":0");
    daemon.until_metric("scripts_aborted_total", |count| count == 0.0);
}

#[test]
#[ignore = "tests/run deadlines: tests the default deadlines"]
fn a_long_script_succeeds_on_a_busy_key_whose_other_writers_outwait_their_timeout() {
    let daemon = Daemon::start(4, &["--resp-timeout=1s"]);
    let script = "local n = redis.call('incr', KEYS[1]) for _ = 1, 1e8 do end return n";
    let is_done = AtomicBool::new(false);
    let mut slow = daemon.connect();
    let mut fast = daemon.connect();
    let (own, others) = thread::scope(|scope| {
        let others = scope.spawn(|| {
            let commands = ["INCR n", "EVAL return(redis.call('incr',KEYS[1])) 1 n"].into_iter().cycle();
            commands
                .take_while(|_| !is_done.load(Relaxed))
                .map(|it| run(&mut fast, it).line)
                .collect::<Vec<_>>()
        });
        let transaction =
            [&["MULTI"][..], &["EVAL", script, "1", "n"], &["EVAL", script, "1", "n"], &["EXEC"]];
        let own = transaction.map(|command| slow.call(command));
        is_done.store(true, Relaxed);
        (own[3].clone(), others.join().unwrap())
    });
    let mut counts: Vec<_> = own
        .items
        .iter()
        .map(|it| &it.line)
        .chain(&others)
        .map(|line| line[1..].parse::<usize>().expect(line))
        .collect();
    counts.sort_unstable();
    assert!(own.items.len() == 2 && counts.iter().copied().eq(1..=counts.len()), "{own}");
}

#[test]
#[ignore = "tests/run deadlines: needs an idle host"]
fn fifty_large_writers_and_fifty_oversized_ones_wait_their_turn_for_memory() {
    let daemon = Daemon::start(4, &["--memory-ceiling=256MiB", "--value-limit=4MiB"]);
    let oversized = encode(&["SET", "k", &"x".repeat(24 << 20)]);
    // Equal requests would look like resends of one that has waited.
    let fitting: Vec<_> =
        (0..50).map(|at| encode(&["SET", "k", &format!("{at:02}").repeat(2 << 20)])).collect();
    thread::scope(|scope| {
        for (request, expected) in fitting.iter().flat_map(|it| [(it, "+OK"), (&oversized, "value_limit")]) {
            let mut redis = daemon.connect();
            scope.spawn(move || {
                redis.send(request);
                let reply = redis.next().unwrap().line;
                assert!(reply.contains(expected), "{reply}");
            });
        }
    });
    let status = std::fs::read_to_string(format!("/proc/{}/status", daemon.cluster.pid("n1"))).unwrap();
    let peak = status.split("VmHWM:").nth(1).unwrap().split_whitespace().next().unwrap();
    assert!(peak.parse::<u64>().unwrap() < 256 << 10, "the daemon used {peak} KiB");
    daemon.until_metric("bulk_bytes", |bytes| bytes == 0.0);
}
