//! The bulk lane: large requests and replies, their memory, and the clients that wait for them.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::thread;

use haystack_e2e::{Cluster, metrics, poll, ports};

use super::ordinary::{check, each, run};
use super::raw::{Raw, encode};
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
        Raw::connect(self.port)
    }

    fn until_metric(&self, name: &str, is_wanted: impl Fn(f64) -> bool) {
        let value = || {
            metrics::value(&metrics::get(&self.metrics, "/metrics").1, &format!("haystack_resp_{name}"), "")
        };
        poll(name, || is_wanted(value()).then_some(()));
    }
}

#[test]
#[ignore = "depends on deadlines: needs release binaries and an idle host"]
fn large_requests_and_replies_keep_their_place_in_a_pipeline() {
    for partitions in [1, 64] {
        let daemon = Daemon::start(partitions, &[]);
        let redis = &mut daemon.connect();
        let long = "x".repeat(2 << 20);
        check(
            redis,
            &format!("SET k0 old; MSET {} k1 last; MGET k0 k1", each(5000, "k# #")),
            "*2 $1 0 $4 last",
        );
        let values = run(redis, &format!("MGET {}", each(9000, "k#"))).items;
        assert_eq!((values.len(), &*values[4999].body, &*values[5000].line), (9000, "4999", "$-1"));

        let commands =
            [&["SET", "long", &long][..], &["INCR", "n"], &["GET", "long"], &["INCR", "n"], &["ECHO", &long]];
        redis.send(&commands.map(encode).concat());
        let replies = commands.map(|_| redis.next().unwrap());
        assert_eq!(replies.each_ref().map(|it| &*it.line), ["+OK", ":1", "$2097152", ":2", "$2097152"]);
        assert!(replies[2].body == long && replies[4].body == long);

        // The connection parses `SELECT` and `PUBLISH`, and the bulk lane the other commands.
        let transaction = format!(
            "MULTI; SET a {long}; SELECT 1; SET a 1 EX x; INCR a; PUBLISH c m; SELECT 0; GET a; SELECT 1; EXEC"
        );
        let replies = run(redis, &transaction).items;
        let codes: Vec<_> = replies.iter().filter_map(|reply| reply.line.split(' ').next()).collect();
        assert_eq!(codes, ["+OK", "+OK", "-ERR", ":1", ":0", "+OK", "$2097152", "+OK"]);
        check(redis, "GET a", "$1 1");
        daemon.until_metric("bulk_bytes", |bytes| bytes == 0.0);
    }
}

#[test]
#[ignore = "depends on deadlines: needs release binaries and an idle host"]
fn blocked_clients_and_subscribers_get_long_values() {
    let daemon = Daemon::start(4, &[]);
    let [mut writer, mut worker, mut subscriber] = [(); 3].map(|()| daemon.connect());
    let long = "x".repeat(3 << 20);
    subscriber.ask(&["SUBSCRIBE", "news"]);
    worker.send(&encode(&["BLPOP", "jobs", "0"]));
    daemon.until_metric("blocked_clients", |count| count == 1.0);
    check(&mut writer, &format!("RPUSH jobs {long}; PUBLISH news {long}; PUBLISH news short"), ":1");
    assert!(worker.next().unwrap().items[1].body == long);
    assert!(subscriber.next().unwrap().items[2].body == long);
    assert_eq!(subscriber.next().unwrap().items[2].body, "short");
}

#[test]
#[ignore = "depends on deadlines: needs release binaries and an idle host"]
fn only_commands_on_data_may_have_more_than_65536_words() {
    let daemon = Daemon::start(1, &[]);
    let redis = &mut daemon.connect();
    let names = " get".repeat(65_536);
    let refusal = run(redis, &format!("COMMAND INFO{names}")).line;
    assert!(refusal.contains("the maximum for 'command' is 65536"), "{refusal}");
    check(redis, &format!("RPUSH get job; BLPOP{names} 0"), "*2 $3 get $3 job");
    daemon.until_metric("bulk_bytes", |bytes| bytes == 0.0);
}

#[test]
#[ignore = "depends on deadlines: needs release binaries and an idle host"]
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
#[ignore = "depends on deadlines: needs release binaries and an idle host"]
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
#[ignore = "depends on deadlines: needs release binaries and an idle host"]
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

#[test]
#[ignore = "depends on deadlines: needs release binaries and an idle host"]
fn a_request_that_announces_its_excess_is_refused_without_reserving_memory() {
    let daemon = Daemon::start(1, &[]);
    let redis = &mut daemon.connect();
    let len = 17 << 20;
    redis.send(format!("*4\r\n$5\r\nRPUSH\r\n$1\r\nk\r\n${len}\r\n").as_bytes());
    assert!(redis.next().unwrap().line.contains("value_limit"));
    redis.send(("x".repeat(len) + "\r\n$4\r\nlast\r\n").as_bytes());
    check(redis, "EXISTS k", ":0");

    let refusal = run(redis, "SADD set a; SRANDMEMBER set -2000001").line;
    assert!(refusal.contains("the maximum is 2000000"), "{refusal}");
    daemon.until_metric("bulk_units_total", |count| count == 0.0);
}

#[test]
#[ignore = "depends on deadlines: needs release binaries and an idle host"]
fn a_command_runs_to_its_end_after_its_client_closes_the_sending_side() {
    let daemon = Daemon::start(64, &[]);
    let mut redis = daemon.connect();
    let line = format!("DEL {}", each(32_000, "k#"));
    check(&mut redis, "SET k1 1", "+OK");
    redis.send(&encode(&line.split_whitespace().collect::<Vec<_>>()));
    redis.0.get_ref().shutdown(std::net::Shutdown::Write).unwrap();
    assert_eq!(redis.next().unwrap().line, ":1");
}
