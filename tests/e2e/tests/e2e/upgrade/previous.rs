//! A rolling upgrade from the previous release and its rollback, with every kind of data, and the files that either
//! release writes for the other.

use std::collections::BTreeSet;
use std::fs;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::thread;

use haystack_e2e::load::PERIOD;
use haystack_e2e::{Cluster, binary, is_whole, poll, ports};

use super::{Ctl, DURABLE, HOUR_MS, NODES, PREVIOUS, groups, under_load};
use crate::redis_port::raw::{self, Raw};

const DATABASES: [u8; 2] = [0, 15];
/// For each type: its name, the command that adds element `#` to key `@`, and the command that reads the key.
const TYPES: [(&str, &str, &str); 6] = [
    ("string", "APPEND @ #", "GET @"),
    ("hash", "HSET @ f# #", "HGETALL @"),
    ("list", "RPUSH @ #", "LRANGE @ 0 -1"),
    ("set", "SADD @ #", "SORT_RO @"),
    ("zset", "ZADD @ #.5 m#", "ZRANGE @ 0 -1 WITHSCORES"),
    ("stream", "XADD @ #-1 f #", "XRANGE @ - +"),
];
/// The elements of a list that takes several parts in a dump or backup.
const LARGE_LEN: usize = 1_500;
/// How many of those one command writes or reads.
const PAGE_LEN: usize = 50;

/// Gives a daemon a Redis port with redelivery from its next start.
fn add_port(cluster: &mut Cluster, name: &str) -> SocketAddr {
    let port = ports::address();
    cluster.add_flags(name, &["--resp", &port, "--resp-redeliver=true"]);
    port.parse().unwrap()
}

/// Waits until the daemon serves. Before that, it closes the connection.
fn connect(port: SocketAddr) -> Raw {
    poll("the Redis port to serve", || {
        let mut redis = raw::open(port);
        redis.send(b"DBSIZE\r\n");
        redis.next()?.line.starts_with(':').then_some(redis)
    })
}

fn single_node(haystackd: PathBuf) -> (Cluster, SocketAddr) {
    single_node_with(haystackd, "--durable=true")
}

fn single_node_with(haystackd: PathBuf, storage: &str) -> (Cluster, SocketAddr) {
    let mut cluster = Cluster::unstarted(1, &["--partitions=1", storage]);
    cluster.use_haystackd(haystackd);
    let port = add_port(&mut cluster, "n1");
    cluster.start("n1");
    (cluster, port)
}

pub(super) fn run(redis: &mut Raw, command: &str) -> String {
    let reply = redis.pipeline(command);
    assert!(!reply.starts_with('-'), "{command:.80}: {reply}");
    reply
}

/// Adds an element to a permanent and an expiring key of each type, in each database. Also extends the data of
/// [`groups`].
fn extend(redis: &mut Raw, element: usize) {
    groups::extend(redis, element);
    groups::patch(redis, element);
    for db in DATABASES {
        run(redis, &format!("SELECT {db}"));
        for (name, add, _) in TYPES {
            for key in [name.to_owned(), format!("{name}-expiring")] {
                run(redis, &add.replace('@', &key).replace('#', &format!("{element}{db}")));
            }
            run(redis, &format!("PEXPIRE {name}-expiring {HOUR_MS} NX"));
        }
    }
}

/// Reads the keys of [`extend`] without `haystackctl`, and checks their types and times to live.
fn contents(redis: &mut Raw) -> Vec<String> {
    let mut values = groups::contents(redis);
    for db in DATABASES {
        run(redis, &format!("SELECT {db}"));
        for (name, _, read) in TYPES {
            let hour = HOUR_MS as i64;
            for (key, ttl) in [(name.to_owned(), -1..=-1), (format!("{name}-expiring"), hour / 2..=hour)] {
                assert_eq!(run(redis, &format!("TYPE {key}")), format!("+{name}"));
                let left: i64 = run(redis, &format!("PTTL {key}"))[1..].parse().unwrap();
                assert!(ttl.contains(&left), "{key}: {left}");
                values.push(run(redis, &read.replace('@', &key)));
            }
        }
        let len: usize = run(redis, "LLEN large")[1..].parse().unwrap();
        for start in (0..len).step_by(PAGE_LEN) {
            values.push(run(redis, &format!("LRANGE large {start} {}", start + PAGE_LEN - 1)));
        }
    }
    values
}

/// Pops a job from a list and one from a sorted set. Their unacknowledged deliveries last while the returned
/// connections stay idle.
fn pop_unacked(port: SocketAddr, queue: &str) -> [Raw; 2] {
    [(0, "RPUSH @ job", "BLPOP @ 0"), (15, "ZADD @ 1.5 job", "BZPOPMIN @ 0")].map(|(db, push, pop)| {
        let mut worker = connect(port);
        run(&mut worker, &format!("SELECT {db}"));
        run(&mut worker, &push.replace('@', queue));
        assert!(run(&mut worker, &pop.replace('@', queue)).contains("job"));
        worker
    })
}

/// Waits until the jobs of [`pop_unacked`] are back, once each.
fn await_redelivery(port: SocketAddr, queue: &str) {
    let mut redis = connect(port);
    let read = format!("SELECT 0; LRANGE {queue} 0 -1; SELECT 15; ZSCORE {queue} job");
    poll(&format!("the jobs of {queue}"), || {
        (redis.pipeline(&read) == "+OK; *1 $3 job; +OK; $3 1.5").then_some(())
    });
}

/// Writes new keys until the sender of `stop` is dropped, and returns the acknowledged records.
fn write_until(ctl: &Ctl, stop: &Receiver<()>) -> BTreeSet<String> {
    let mut records = BTreeSet::new();
    loop {
        records.extend(ctl.load(&records.len().to_string(), 20));
        if stop.recv_timeout(PERIOD) == Err(RecvTimeoutError::Disconnected) {
            return records;
        }
    }
}

/// Bootstraps the previous release, and calls `upgrade` with the old and the new `haystackctl` while clients write. Then checks
/// that no key was lost.
fn upgrade_under_load(upgrade: impl FnOnce(&mut Cluster, &Ctl, &Ctl)) -> Cluster {
    let mut cluster = Cluster::bootstrap_keyed(PREVIOUS.binary("haystackd"), 3, DURABLE);
    let old = &Ctl::new(PREVIOUS.binary("haystackctl"), &cluster);
    let new = &Ctl::new(binary("haystackctl"), &cluster);
    let mut records = old.load("initial", 10_000);
    let versioned = old.json("get data-initial-0");

    cluster.use_haystackd(binary("haystackd"));
    under_load(&cluster.client(), || {
        thread::scope(|scope| {
            let (stop, stopped) = mpsc::channel();
            let writer = scope.spawn(move || write_until(old, &stopped));
            upgrade(&mut cluster, old, new);
            drop(stop);
            records.extend(writer.join().unwrap());
        });
    });

    cluster.poll_json(&["status"], is_whole);
    old.assert_data(&records);
    new.assert_data(&records);
    assert_eq!(old.json("get data-initial-0"), versioned);
    cluster
}

#[test]
#[ignore = "tests/run upgrade"]
fn a_rolling_upgrade_and_rollback_under_load_keep_all_data() {
    let cluster = upgrade_under_load(|cluster, old, new| {
        // A node that is never restarted gets the same writes, and gives the expected contents. It is not under
        // test, and runs in memory because a disk stall would fail the writes of a single node.
        let (_reference, port) = single_node_with(PREVIOUS.binary("haystackd"), "--durable=false");
        let mut reference = connect(port);
        let ports = NODES.map(|name| add_port(cluster, name));
        let before = &PREVIOUS.binary("haystackd");
        let after = &binary("haystackd");
        // The first step only opens a Redis port on the old release.
        let steps = [(2, before), (0, after), (1, after), (2, after), (0, before), (1, before), (2, before)];
        let mut workers = Vec::new();
        old.ok("rolling-check --wait");
        for (step, (node, haystackd)) in (1..).zip(steps) {
            cluster.use_haystackd(haystackd.clone());
            if node == 2 && step > 1 {
                // Killing the last daemon of a release leaves its deliveries to the other release.
                workers.push(pop_unacked(ports[node], &format!("queue-{step}")));
                cluster.kill(NODES[node]);
            } else {
                cluster.stop(NODES[node]);
            }
            cluster.start(NODES[node]);
            let mut redis = connect(ports[node]);
            [old, new][step % 2].ok("rolling-check --wait");
            extend(&mut redis, step);
            extend(&mut reference, step);
            assert_eq!(contents(&mut connect(ports[2])), contents(&mut reference), "step {step}");
            groups::check_dates(&mut connect(ports[2]), 0);
        }
        ["queue-4", "queue-7"].iter().for_each(|queue| await_redelivery(ports[0], queue));
        assert_eq!(cluster.ask(&["status"])["feature_level"]["current"], PREVIOUS.level.number());
    });
    // Peers would rebuild a replica that is unreadable or has diverged, with no visible data loss.
    for log in NODES.map(|name| cluster.log(name)) {
        assert!(!log.contains("quarantine") && !log.contains("differs from"), "{log}");
    }
}

/// Writes data with the daemon of one release. The daemon of the other must read it whole from the state directory, and
/// from the backups and dumps of either `haystackctl`.
fn check_stored_data(writer: fn(&str) -> PathBuf, reader: fn(&str) -> PathBuf) {
    // A single node has no peer that could repair what it fails to read.
    let (mut source, port) = single_node(PREVIOUS.binary("haystackd"));
    // The old release bootstraps the cluster, so that both releases support its feature level.
    connect(port);
    source.stop("n1");
    source.use_haystackd(writer("haystackd"));
    source.start_all();
    let ctl = Ctl::new(writer("haystackctl"), &source);
    let mut redis = connect(port);
    let mut records = ctl.load("early", 500);
    extend(&mut redis, 1);
    for start in (0..LARGE_LEN).step_by(PAGE_LEN) {
        let elements: Vec<_> = (start..start + PAGE_LEN).map(|number| format!("{number:01000}")).collect();
        run(&mut redis, &format!("RPUSH large {}", elements.join(" ")));
    }
    let _early = pop_unacked(port, "early");
    let checkpoint = checkpoint(&source, &ctl);
    records.extend(ctl.load("late", 500));
    extend(&mut redis, 2);
    let _late = pop_unacked(port, "late");
    let expected = contents(&mut redis);
    let last_token = ctl.token();
    let versioned = ctl.json("get data-early-0");

    let mut copies = Vec::new();
    for (saves, loads) in [(writer, reader), (reader, writer)] {
        let saver = Ctl::new(saves("haystackctl"), &source);
        let dump = saver.ok("dump");
        assert!(dump.contains(r#""more":true"#), "no collection takes several parts");
        for (line, file) in [("restore -", saver.backup()), ("load -", dump.into_bytes())] {
            copies.push((single_node(reader("haystackd")), loads("haystackctl"), line, file));
        }
    }
    source.kill("n1");
    source.use_haystackd(reader("haystackd"));
    source.start_all();
    assert!(ctl.token() > last_token && ctl.json("get data-early-0") == versioned);
    // A start deletes every checkpoint that it does not use.
    assert!(checkpoint.exists() && !source.log("n1").contains("quarantine"));

    groups::check_dates(&mut connect(port), 0);

    let mut opened = vec![(source, port, "the state directory")];
    for ((cluster, port), haystackctl, line, file) in copies {
        let ctl = Ctl::new(haystackctl, &cluster);
        ctl.ok("wait --ready");
        ctl.read(line, &file);
        opened.push((cluster, port, line));
    }
    // All clusters run at once, so that their deliveries time out together.
    for (cluster, port, origin) in &opened {
        assert!(contents(&mut connect(*port)) == expected, "{origin}");
        // Backups and dumps hold the remaining time instead of the date.
        groups::check_dates(&mut connect(*port), HOUR_MS / 2);
        Ctl::new(reader("haystackctl"), cluster).assert_data(&records);
        ["early", "late"].iter().for_each(|queue| await_redelivery(*port, queue));
    }
}

/// Splits the only partition, which makes the daemon checkpoint the new half. Waits until that file holds every type and a
/// delivery, and returns its path.
fn checkpoint(cluster: &Cluster, ctl: &Ctl) -> PathBuf {
    ctl.ok("split 1 --wait");
    let mut names = TYPES.map(|(name, ..)| name).to_vec();
    names.extend(groups::KEYS);
    let is_complete = |path: &PathBuf| {
        let file = String::from_utf8_lossy(&fs::read(path).unwrap_or_default()).into_owned();
        names.iter().chain(&["large", "{haystack.claims."]).all(|name| file.contains(name))
    };
    poll("a checkpoint", || {
        let files = fs::read_dir(cluster.state_dir("n1").join("data")).unwrap().flatten();
        let checkpoints = files.filter(|file| file.file_name().to_string_lossy().starts_with("checkpoint-"));
        checkpoints.map(|file| file.path()).find(is_complete)
    })
}

#[test]
#[ignore = "tests/run upgrade"]
fn state_directories_backups_and_dumps_of_the_previous_release_open_whole() {
    check_stored_data(|name| PREVIOUS.binary(name), binary);
}

#[test]
#[ignore = "tests/run upgrade"]
fn state_directories_backups_and_dumps_open_whole_after_a_rollback() {
    check_stored_data(binary, |name| PREVIOUS.binary(name));
}

#[test]
#[ignore = "tests/run upgrade"]
fn a_wiped_initial_member_gives_up_its_second_cluster_for_one_of_the_previous_release() {
    let mut cluster = Cluster::bootstrap_keyed(PREVIOUS.binary("haystackd"), 1, DURABLE);
    NODES[1..].iter().for_each(|name| cluster.join(name));
    NODES[1..].iter().for_each(|name| {
        cluster.poll_json(&["where", "k"], |answer| answer.to_string().contains(name));
    });
    cluster.order(&["rolling-check", "--wait", "--timeout", "60"]);
    cluster.order(&["put", "k", "v"]);
    cluster.kill("n1");
    cluster.lose_disk("n1");
    NODES[1..].iter().for_each(|name| cluster.signal(name, "STOP"));
    cluster.use_haystackd(binary("haystackd"));
    cluster.start("n1");
    let founder = cluster.address("n1");
    cluster.order(&["wait", "--ready", "--connect", &founder, "--timeout", "60"]);
    NODES[1..].iter().for_each(|name| cluster.signal(name, "CONT"));
    cluster.poll_json(&["get", "k", "--connect", &founder], |answer| answer["value"] == "v");
}
