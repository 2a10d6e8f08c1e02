//! Compatibility with the third release, which has collections, databases and redelivery, and with the later ones,
//! which add the data of [`groups`].

use std::fs;
use std::net::SocketAddr;

use haystack_e2e::ports;
use haystack_wire::level::{Feature, Level};

use super::durable::{HOUR_MS, NODES, backup, check_operations, read_backup, token};
use super::*;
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

/// Waits until the daemon serves. Before that, 0.2.0 answers `TRYAGAIN`, and later releases close the connection.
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

/// Adds an element to a permanent and an expiring key of each type, in each database. Also extends the other data
/// that the release supports.
fn extend(from: &Release, redis: &mut Raw, element: usize) {
    if from.level.has(Feature::ConsumerGroups) {
        groups::extend(redis, element);
    }
    if from.level.has(Feature::Patches) {
        groups::patch(redis, element);
    }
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
fn contents(from: &Release, redis: &mut Raw) -> Vec<String> {
    let mut values =
        if from.level.has(Feature::ConsumerGroups) { groups::contents(redis) } else { Vec::new() };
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

/// Pops a job from a list and one from a sorted set. Their claims last while the returned connections stay idle.
fn claim(port: SocketAddr, queue: &str) -> [Raw; 2] {
    [(0, "RPUSH @ job", "BLPOP @ 0"), (15, "ZADD @ 1.5 job", "BZPOPMIN @ 0")].map(|(db, push, pop)| {
        let mut worker = connect(port);
        run(&mut worker, &format!("SELECT {db}"));
        run(&mut worker, &push.replace('@', queue));
        assert!(run(&mut worker, &pop.replace('@', queue)).contains("job"));
        worker
    })
}

/// Waits until the jobs of [`claim`] are back, once each.
fn await_redelivery(port: SocketAddr, queue: &str) {
    let mut redis = connect(port);
    let read = format!("SELECT 0; LRANGE {queue} 0 -1; SELECT 15; ZSCORE {queue} job");
    poll(&format!("the jobs of {queue}"), || {
        (redis.pipeline(&read) == "+OK; *1 $3 job; +OK; $3 1.5").then_some(())
    });
}

fn check_each_haystackctl(from: &Release) {
    for (haystackd, haystackctl) in
        [(binary("haystackd"), from.binary("haystackctl")), (from.binary("haystackd"), binary("haystackctl"))]
    {
        let (_cluster, ctl) = check_commands(haystackd, haystackctl, from.flags);
        check_operations(&ctl);
    }
}

#[test]
#[ignore = "tests/run old-upgrades"]
fn each_haystackctl_works_with_the_daemons_of_the_other_release() {
    check_each_haystackctl(&THIRD);
}

#[test]
#[ignore = "tests/run old-upgrades"]
fn each_haystackctl_works_across_this_and_the_fourth_release() {
    check_each_haystackctl(&FOURTH);
}

#[test]
#[ignore = "tests/run old-upgrades"]
fn each_haystackctl_works_across_this_and_the_fifth_release() {
    check_each_haystackctl(&FIFTH);
}

#[test]
#[ignore = "tests/run upgrade"]
fn each_haystackctl_works_across_this_and_the_sixth_release() {
    check_each_haystackctl(&SIXTH);
}

fn check_rolling_upgrade_and_rollback(from: &Release) {
    let cluster = upgrade_under_load(from, |cluster, old, new| {
        // A node that is never restarted gets the same writes, and gives the expected contents. It is not under
        // test, and runs in memory because a disk stall would fail the writes of a single node.
        let (_reference, port) = single_node_with(from.binary("haystackd"), "--durable=false");
        let mut reference = connect(port);
        let ports = NODES.map(|name| add_port(cluster, name));
        let before = &from.binary("haystackd");
        let after = &binary("haystackd");
        // The first step only opens a Redis port on the old release.
        let steps = [(2, before), (0, after), (1, after), (2, after), (0, before), (1, before), (2, before)];
        let mut workers = Vec::new();
        old.ok("rolling-check --wait");
        for (step, (node, haystackd)) in (1..).zip(steps) {
            cluster.use_haystackd(haystackd.clone());
            if node == 2 && step > 1 {
                // Killing the last daemon of a release leaves its claims to the other release.
                workers.push(claim(ports[node], &format!("queue-{step}")));
                cluster.kill(NODES[node]);
            } else {
                cluster.stop(NODES[node]);
            }
            cluster.start(NODES[node]);
            let mut redis = connect(ports[node]);
            [old, new][step % 2].ok("rolling-check --wait");
            extend(from, &mut redis, step);
            extend(from, &mut reference, step);
            assert_eq!(contents(from, &mut connect(ports[2])), contents(from, &mut reference), "step {step}");
            if from.level.has(Feature::ConsumerGroups) {
                groups::check_dates(&mut connect(ports[2]), 0);
            }
        }
        ["queue-4", "queue-7"].iter().for_each(|queue| await_redelivery(ports[0], queue));
        assert_eq!(cluster.ask(&["status"])["feature_level"]["current"], from.level.number());
    });
    // Peers would rebuild a replica that is unreadable or has diverged, with no visible data loss.
    for log in NODES.map(|name| cluster.log(name)) {
        assert!(!log.contains("quarantine") && !log.contains("differs from"), "{log}");
    }
}

#[test]
#[ignore = "tests/run old-upgrades"]
fn a_rolling_upgrade_and_rollback_under_load_keep_collections_and_claims() {
    check_rolling_upgrade_and_rollback(&THIRD);
}

#[test]
#[ignore = "tests/run old-upgrades"]
fn a_rolling_upgrade_and_rollback_under_load_keep_all_data_of_the_fourth_release() {
    check_rolling_upgrade_and_rollback(&FOURTH);
}

#[test]
#[ignore = "tests/run old-upgrades"]
fn a_rolling_upgrade_and_rollback_under_load_keep_all_data_of_the_fifth_release() {
    check_rolling_upgrade_and_rollback(&FIFTH);
}

#[test]
#[ignore = "tests/run upgrade"]
fn a_rolling_upgrade_and_rollback_under_load_keep_all_data_of_the_sixth_release() {
    check_rolling_upgrade_and_rollback(&SIXTH);
}

/// Writes data with the daemon of one release. The daemon of the other must read it whole from the state directory, and
/// from the backups and dumps of either `haystackctl`.
fn check_stored_data(from: &Release, writer: fn(&str) -> PathBuf, reader: fn(&str) -> PathBuf) {
    // A single node has no peer that could repair what it fails to read.
    let (mut source, port) = single_node(from.binary("haystackd"));
    // The old release bootstraps the cluster, so that both releases support its feature level.
    connect(port);
    source.stop("n1");
    source.use_haystackd(writer("haystackd"));
    source.start_all();
    let ctl = Ctl::new(writer("haystackctl"), &source);
    let mut redis = connect(port);
    let mut records = ctl.load("early", 500);
    extend(from, &mut redis, 1);
    for start in (0..LARGE_LEN).step_by(PAGE_LEN) {
        let elements: Vec<_> = (start..start + PAGE_LEN).map(|number| format!("{number:01000}")).collect();
        run(&mut redis, &format!("RPUSH large {}", elements.join(" ")));
    }
    let _early = claim(port, "early");
    let checkpoint = checkpoint(from, &source, &ctl);
    records.extend(ctl.load("late", 500));
    extend(from, &mut redis, 2);
    let _late = claim(port, "late");
    let expected = contents(from, &mut redis);
    let last_token = token(&ctl);
    let versioned = ctl.json("get data-early-0");

    let mut copies = Vec::new();
    for (saves, loads) in [(writer, reader), (reader, writer)] {
        let saver = Ctl::new(saves("haystackctl"), &source);
        let dump = saver.ok("dump");
        assert!(dump.contains(r#""more":true"#), "no collection takes several parts");
        for (line, file) in [("restore -", backup(&saver)), ("load -", dump.into_bytes())] {
            copies.push((single_node(reader("haystackd")), loads("haystackctl"), line, file));
        }
    }
    source.kill("n1");
    source.use_haystackd(reader("haystackd"));
    source.start_all();
    assert!(token(&ctl) > last_token && ctl.json("get data-early-0") == versioned);
    // A start deletes every checkpoint that it does not use.
    assert!(checkpoint.exists() && !source.log("n1").contains("quarantine"));

    if from.level.has(Feature::ConsumerGroups) {
        groups::check_dates(&mut connect(port), 0);
    }

    let mut opened = vec![(source, port, "the state directory")];
    for ((cluster, port), haystackctl, line, file) in copies {
        // A whole restore starts new histories, and the `haystackctl` of 0.3.0 fails if it begins a large commit before
        // it has the map with them. A restore of a prefix keeps the histories.
        let lines =
            if line == "restore -" && from.line == FOURTH.line && haystackctl == from.binary("haystackctl") {
                DATABASES.map(|db| format!("restore --prefix= --db={db} -")).to_vec()
            } else {
                vec![line.to_owned()]
            };
        let ctl = Ctl::new(haystackctl, &cluster);
        ctl.ok("wait --ready");
        for line in lines {
            read_backup(&ctl, &line, &file);
        }
        opened.push((cluster, port, line));
    }
    // All clusters run at once, so that their claims time out together.
    for (cluster, port, origin) in &opened {
        assert!(contents(from, &mut connect(*port)) == expected, "{origin}");
        if from.level.has(Feature::ConsumerGroups) {
            // Backups and dumps hold the remaining time instead of the date.
            groups::check_dates(&mut connect(*port), HOUR_MS / 2);
        }
        Ctl::new(reader("haystackctl"), cluster).assert_data(&records);
        ["early", "late"].iter().for_each(|queue| await_redelivery(*port, queue));
    }
}

#[test]
#[ignore = "tests/run old-upgrades"]
fn raising_the_level_keeps_the_data_and_ends_rollbacks() {
    let (mut cluster, port) = single_node(THIRD.binary("haystackd"));
    extend(&THIRD, &mut connect(port), 1);
    let expected = contents(&THIRD, &mut connect(port));
    cluster.use_haystackd(binary("haystackd"));
    for previous in [THIRD.level, Level::LATEST] {
        cluster.stop("n1");
        cluster.start_all();
        if previous == THIRD.level {
            let refusal = connect(port).pipeline("XGROUP CREATE jobs g 0 MKSTREAM; EXISTS jobs");
            assert!(refusal.contains("need feature level 5") && refusal.ends_with(":0"), "{refusal}");
        }
        let raised = Ctl::new(binary("haystackctl"), &cluster).json("upgrade finalize");
        assert!(
            raised["previous_level"] == previous.number() && raised["level"] == Level::LATEST.number(),
            "{raised}"
        );
        assert_eq!(contents(&THIRD, &mut connect(port)), expected);
    }
    cluster.stop("n1");
    cluster.use_haystackd(THIRD.binary("haystackd"));
    cluster.start("n1");
    let (status, said) = cluster.until_exit("n1");
    assert!(status != Some(0) && said.contains("newer release"), "{status:?}: {said}");
}

/// Splits the only partition, which makes the daemon checkpoint the new half. Waits until that file holds every type and a
/// claim, and returns its path.
fn checkpoint(from: &Release, cluster: &Cluster, ctl: &Ctl) -> PathBuf {
    ctl.ok("split 1 --wait");
    let mut names = TYPES.map(|(name, ..)| name).to_vec();
    if from.level.has(Feature::ConsumerGroups) {
        names.extend(groups::KEYS);
    }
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
#[ignore = "tests/run old-upgrades"]
fn old_state_directories_backups_and_dumps_open_whole() {
    check_stored_data(&THIRD, |name| THIRD.binary(name), binary);
}

#[test]
#[ignore = "tests/run old-upgrades"]
fn new_state_directories_backups_and_dumps_open_whole_after_a_rollback() {
    check_stored_data(&THIRD, binary, |name| THIRD.binary(name));
}

#[test]
#[ignore = "tests/run old-upgrades"]
fn state_directories_backups_and_dumps_of_the_fourth_release_open_whole() {
    check_stored_data(&FOURTH, |name| FOURTH.binary(name), binary);
}

#[test]
#[ignore = "tests/run old-upgrades"]
fn state_directories_backups_and_dumps_of_the_fifth_release_open_whole() {
    check_stored_data(&FIFTH, |name| FIFTH.binary(name), binary);
}

#[test]
#[ignore = "tests/run upgrade"]
fn state_directories_backups_and_dumps_of_the_sixth_release_open_whole() {
    check_stored_data(&SIXTH, |name| SIXTH.binary(name), binary);
}

#[test]
#[ignore = "tests/run old-upgrades"]
fn state_directories_backups_and_dumps_open_whole_after_a_rollback_to_the_fourth_release() {
    check_stored_data(&FOURTH, binary, |name| FOURTH.binary(name));
}

#[test]
#[ignore = "tests/run old-upgrades"]
fn state_directories_backups_and_dumps_open_whole_after_a_rollback_to_the_fifth_release() {
    check_stored_data(&FIFTH, binary, |name| FIFTH.binary(name));
}

#[test]
#[ignore = "tests/run upgrade"]
fn state_directories_backups_and_dumps_open_whole_after_a_rollback_to_the_sixth_release() {
    check_stored_data(&SIXTH, binary, |name| SIXTH.binary(name));
}

#[test]
#[ignore = "tests/run old-upgrades"]
fn a_wiped_initial_member_gives_up_its_second_cluster_for_one_of_the_old_release() {
    let mut cluster = Cluster::bootstrap_keyed(THIRD.binary("haystackd"), 1, THIRD.flags);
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

#[test]
#[ignore = "tests/run old-upgrades"]
fn the_third_haystackctl_fails_at_consumer_groups_instead_of_omitting_them() {
    let (cluster, port) = single_node(binary("haystackd"));
    let dir = tempfile::tempdir().unwrap();
    let mut redis = connect(port);
    let file = dir.path().join("backup");
    run(&mut redis, "XADD jobs 1-1 f v");
    assert!(Ctl::new(THIRD.binary("haystackctl"), &cluster).ok("dump").contains("jobs"));
    run(&mut redis, "XGROUP CREATE jobs g 0");
    // It drops the replies that it cannot decode, and so waits until its timeout.
    let old =
        Ctl { program: THIRD.binary("haystackctl"), template: cluster.ctl_command(&["--timeout", "1"]) };
    old.run("dump", "", 5);
    old.run(&format!("backup {}", file.display()), "", 5);
    assert!(!file.exists());
}
