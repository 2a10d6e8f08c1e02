//! Compatibility with the earlier releases. The suite `upgrade` builds the last one and runs its tests, and `old-upgrades`
//! does so for the others.

mod collections;
mod durable;
mod groups;
mod installed;
mod redis_port;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::thread;

use haystack_client::{AdminReply, AdminTarget, Connection, Maintenance};
use haystack_e2e::load::{Load, PERIOD};
use haystack_e2e::{Cluster, binary, feed, is_whole, json, linear, poll, text};
use haystack_wire::level::{Feature, Level};
use serde_json::Value;

const FLAGS: &[&str] = &["--partitions", "4"];

/// An earlier release.
struct Release {
    /// Its line in `tests/releases`.
    line: usize,
    /// The highest feature level that it supports.
    level: Level,
    /// The flags of the clusters that it is tested with.
    flags: &'static [&'static str],
}

const FIRST: Release = Release { line: 1, level: Level::FIRST, flags: FLAGS };
const SECOND: Release =
    Release { line: 2, level: Feature::Transactions.level(), flags: &["--partitions=4", "--durable=true"] };
const THIRD: Release = Release { line: 3, level: Feature::Collections.level(), flags: SECOND.flags };
const FOURTH: Release = Release { line: 4, level: Feature::ConsumerGroups.level(), flags: SECOND.flags };
const FIFTH: Release = Release { line: 5, level: Feature::Patches.level(), flags: SECOND.flags };
const SIXTH: Release = Release { line: 6, level: Feature::Caches.level(), flags: SECOND.flags };

impl Release {
    fn binary(&self, name: &str) -> PathBuf {
        let dir = std::env::var_os("HAYSTACK_OLD_BINARIES")
            .expect("HAYSTACK_OLD_BINARIES is not set: run `tests/run upgrade`");
        let commit = &include_str!("../../../releases").lines().nth(self.line - 1).unwrap()[..7];
        let path = Path::new(&dir).join(commit).join(name);
        assert!(path.exists(), "{} is missing: run `tests/run upgrade old-upgrades`", path.display());
        path
    }
}

/// One release's `haystackctl`, with the addresses and the key of a cluster.
struct Ctl {
    program: PathBuf,
    template: Command,
}

impl Ctl {
    fn new(program: PathBuf, cluster: &Cluster) -> Self {
        Self { program, template: cluster.ctl_command(&["--timeout", "120"]) }
    }

    fn command(&self, line: &str) -> Command {
        let mut command = Command::new(&self.program);
        command.args(self.template.get_args()).args(line.split(' '));
        command
    }

    /// Runs a command line, checks its exit status and returns its output.
    fn run(&self, line: &str, input: &str, status: i32) -> String {
        let mut command = self.command(line);
        let output = feed(&mut command, input.as_bytes());
        let out = text(&output.stdout);
        let err = text(&output.stderr);
        assert_eq!(output.status.code(), Some(status), "{command:?}\n{out}{err}");
        out
    }

    fn ok(&self, line: &str) -> String {
        self.run(line, "", 0)
    }

    fn json(&self, line: &str) -> Value {
        serde_json::from_str(&self.ok(&format!("--json {line}"))).unwrap()
    }

    /// Loads `count` records with keys that start with `data-`, and returns them as lines of a dump.
    fn load(&self, batch: &str, count: usize) -> BTreeSet<String> {
        let record = |n: usize| format!("data-{batch}-{n}\t{}\n", n.to_string().repeat(1 + n % 100));
        let input: String = (0..count).map(record).collect();
        self.run("load -", &input, 0);
        input.lines().map(str::to_owned).collect()
    }

    fn assert_data(&self, expected: &BTreeSet<String>) {
        let dump = self.ok("dump");
        let found = dump.lines().filter(|line| line.starts_with("data-")).map(str::to_owned).collect();
        let wrong: Vec<&String> = expected.symmetric_difference(&found).collect();
        assert!(wrong.is_empty(), "{} records differ, the first: {}", wrong.len(), wrong[0]);
    }
}

fn check_data_commands(ctl: &Ctl) {
    let version = ctl.json("put key one")["version"].as_str().unwrap().to_owned();
    assert_eq!(ctl.json("get key")["value"], "one");
    ctl.ok(&format!("cas key --version {version} two"));
    ctl.ok("cas key --expect two three");
    assert!(ctl.run("--json cas key --absent four", "", 1).contains("three"));
    assert_eq!(ctl.json("delete key")["deleted"], true);
    ctl.run("get key", "", 1);
}

fn check_commands(haystackd: PathBuf, haystackctl: PathBuf, flags: &[&str]) -> (Cluster, Ctl) {
    let mut cluster = Cluster::bootstrap_keyed(haystackd, 3, flags);
    let ctl = Ctl::new(haystackctl, &cluster);
    ctl.ok("wait --ready");
    check_data_commands(&ctl);
    let records = ctl.load("initial", 500);

    for line in ["members", "partitions", "where key"] {
        let out = ctl.ok(line);
        assert!(["n1", "n2", "n3"].iter().all(|name| out.contains(name)), "{line}: {out}");
    }
    assert!(ctl.json("coordinator")["coordinator"]["name"].is_string());
    assert_ne!(ctl.ok("events"), "");
    ctl.ok("config set max_concurrent_repairs 7");
    cluster
        .poll_json(&["config", "get", "max_concurrent_repairs"], |answer| answer.to_string().contains('7'));
    assert!(ctl.ok("config get").contains("max_concurrent_repairs"));
    ctl.ok("transfer-leader 1 n2");
    ctl.ok("plans --wait");
    ctl.ok("split 1 --wait");
    cluster.join("n4");
    cluster.poll_json(&["members"], |answer| {
        let mut members = answer["members"].as_array().into_iter().flatten();
        members.any(|member| member["name"] == "n4" && member["state"] == "up")
    });
    for line in ["drain n3 --wait", "keep n3", "rebalance --wait", "rolling-check --wait"] {
        ctl.ok(line);
    }
    // Expect six groups: the directory and five partitions. The exit status is not checked, since the cluster may look
    // degraded for a moment on a busy host.
    let status = json(&ctl.command("--json status").output().unwrap());
    assert_eq!(status["groups"].as_array().map(Vec::len), Some(6), "{status}");
    assert_eq!(status["nodes"].as_array().map(Vec::len), Some(4), "{status}");
    ctl.assert_data(&records);
    (cluster, ctl)
}

#[test]
#[ignore = "tests/run old-upgrades"]
fn the_old_haystackctl_works_with_new_daemons() {
    check_commands(binary("haystackd"), FIRST.binary("haystackctl"), FLAGS);
}

#[test]
#[ignore = "tests/run old-upgrades"]
fn old_programs_refuse_collections_instead_of_omitting_them() {
    const LIST: &str = r#"{"key":"list","type":"list","elements":["a"]}"#;
    let cluster = Cluster::found(1, FLAGS);
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("backup").display().to_string();
    let [first, second, new] =
        [FIRST.binary("haystackctl"), SECOND.binary("haystackctl"), binary("haystackctl")]
            .map(|program| Ctl::new(program, &cluster));
    new.run("load -", &format!("a\tstring\n{LIST}"), 0);
    for old in [&first, &second] {
        old.run("dump", "", 3);
        old.run("load -", LIST, 2);
        old.run("load -", r#"{"key":"k","db":1,"value":"v"}"#, 2);
    }
    second.run("dump --prefix l", "", 3);
    second.run(&format!("backup {file}"), "", 3);
    assert!(!Path::new(&file).exists());
    new.ok(&format!("backup {file}"));
    second.run(&format!("backup --verify {file}"), "", 2);

    let older = Cluster::bootstrap_keyed(SECOND.binary("haystackd"), 1, FLAGS);
    Ctl::new(SECOND.binary("haystackctl"), &older).run(&format!("restore {file}"), "", 2);
    let new = Ctl::new(binary("haystackctl"), &older);
    for line in [format!("restore {file}"), format!("restore --prefix l {file}"), "load -".to_owned()] {
        assert!(new.run(&format!("{line} --json"), LIST, 3).contains("feature level 4"), "{line}");
    }
    new.run("put k v --db 1", "", 3);
    new.run("load -", "empty", 0);
    assert_eq!([new.ok("get empty"), new.ok("dump")], ["", "empty\n"]);
}

#[test]
#[ignore = "tests/run old-upgrades"]
fn old_programs_refuse_long_values_instead_of_truncating_them() {
    let cluster = Cluster::found(1, FLAGS);
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("backup").display().to_string();
    let long = "v".repeat(5 << 20);
    let new = Ctl::new(binary("haystackctl"), &cluster);
    new.ok("put short 1");
    // One message could hold the shorter value, but the old programs cannot decode it.
    for value in [&long[..2 << 20], &long] {
        new.run("put long -", value, 0);
        for old in [FIRST, SECOND, THIRD].map(|release| Ctl::new(release.binary("haystackctl"), &cluster)) {
            for line in ["get long", "cas long --absent v", "dump"] {
                assert!(!old.run(line, "", 3).contains("vv"), "{line}");
            }
            assert_eq!(old.ok("get short").trim(), "1");
        }
        let old = Ctl::new(THIRD.binary("haystackctl"), &cluster);
        old.run("txn", r#"{"then": [{"op": "delete", "key": "short"}, {"op": "get", "key": "long"}]}"#, 3);
        old.run(&format!("backup {file}"), "", 3);
    }
    new.ok(&format!("backup {file}"));
    Ctl::new(THIRD.binary("haystackctl"), &cluster).run(&format!("backup --verify {file}"), "", 2);

    let mut older = Cluster::bootstrap_keyed(THIRD.binary("haystackd"), 1, THIRD.flags);
    let new = Ctl::new(binary("haystackctl"), &older);
    let check_refusals = || {
        for (line, input) in
            [("put k -", &long[..(1 << 20) + 1]), ("put k -", &long), (&format!("restore {file}"), "")]
        {
            assert!(new.run(&format!("--json {line}"), input, 3).contains("upgrade finalize"), "{line}");
        }
    };
    check_refusals();
    older.use_haystackd(binary("haystackd"));
    older.stop("n1");
    older.start("n1");
    check_refusals();
    poll("the upgrade", || new.command("upgrade finalize").output().unwrap().status.success().then_some(()));
    poll("the level to reach the leader", || {
        feed(&mut new.command("put k -"), long.as_bytes()).status.success().then_some(())
    });
    assert!(new.ok("get k") == long);
}

#[test]
#[ignore = "tests/run old-upgrades"]
fn the_client_works_with_old_daemons_and_reports_features_that_need_an_upgrade() {
    use haystack_client::{BlockingClient, CasOutcome, ClientError, Expect, LockOptions, Op, Resolution};
    use std::time::Duration;

    let cluster = Cluster::bootstrap_keyed(FIRST.binary("haystackd"), 1, &["--partitions=4", "--replicas=1"]);
    let minute = Duration::from_secs(60);
    let client = BlockingClient::connect(cluster.client().timeout(minute)).unwrap();
    let version = client.put("k", "1").unwrap();
    assert!(matches!(client.cas("k", Expect::Version(version), "2"), Ok(CasOutcome::Written(_))));
    let errors = [
        client.put_with_ttl("k", "3", minute).err(),
        client.ttl("k").err(),
        client.incr("k", 1).err(),
        client.txn((0..16).map(|key| Op::delete([key])).collect()).err(),
        client.list("").next().unwrap().err(),
        client.watch("k").err(),
        client.lock("l", LockOptions::new()).err(),
    ];
    assert_eq!(errors.to_vec(), vec![Some(ClientError::FeatureLevel); 7]);
    assert_eq!(client.get("k").unwrap().unwrap().value, "2");

    cluster.signal("n1", "STOP");
    let unknown = client.with_timeout(Duration::from_millis(500)).delete("k").unwrap_err();
    cluster.signal("n1", "CONT");
    let is_deleted = matches!(client.resolve(unknown.ticket().unwrap()).unwrap(), Resolution::Applied(_));
    assert_eq!(client.get("k").unwrap().is_none(), is_deleted);
}

#[test]
#[ignore = "tests/run old-upgrades"]
fn the_new_haystackctl_works_with_old_daemons() {
    check_commands(FIRST.binary("haystackd"), binary("haystackctl"), FLAGS);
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

/// Bootstraps the old release, and calls `upgrade` with the old and the new `haystackctl` while clients write. Then checks
/// that no key was lost.
fn upgrade_under_load(from: &Release, upgrade: impl FnOnce(&mut Cluster, &Ctl, &Ctl)) -> Cluster {
    let mut cluster = Cluster::bootstrap_keyed(from.binary("haystackd"), 3, from.flags);
    let old = &Ctl::new(from.binary("haystackctl"), &cluster);
    let new = &Ctl::new(binary("haystackctl"), &cluster);
    let mut records = old.load("initial", 10_000);
    let versioned = old.json("get data-initial-0");
    let keys: Vec<String> = (0..8).map(|number| format!("register-{number}")).collect();
    let load = Load::start(3, &cluster.client(), &keys);

    cluster.use_haystackd(binary("haystackd"));
    thread::scope(|scope| {
        let (stop, stopped) = mpsc::channel();
        let writer = scope.spawn(move || write_until(old, &stopped));
        upgrade(&mut cluster, old, new);
        drop(stop);
        records.extend(writer.join().unwrap());
    });

    let seen = load.stop();
    assert!(seen.failures.is_empty(), "{:#?}", seen.failures);
    for key in &keys {
        linear::check(&seen.keys[key]).unwrap_or_else(|why| panic!("{key}: {why}"));
    }
    cluster.poll_json(&["status"], is_whole);
    old.assert_data(&records);
    new.assert_data(&records);
    assert_eq!(old.json("get data-initial-0"), versioned);
    cluster
}

#[test]
#[ignore = "tests/run old-upgrades"]
fn a_rolling_upgrade_under_load_keeps_every_key() {
    upgrade_under_load(&FIRST, |cluster, old, new| {
        old.ok("rolling-check --wait");
        for (name, ctl) in [("n1", old), ("n2", new), ("n3", old)] {
            cluster.stop(name);
            cluster.start(name);
            ctl.ok("rolling-check --wait");
            check_data_commands(old);
            check_data_commands(new);
        }
    });
}

/// Checks that each command that needs a higher feature level fails, suggests `upgrade finalize` and changes nothing,
/// while `backup` still works.
fn check_level_is_too_low(ctl: &Ctl) {
    for (line, input) in [
        ("put k v --ttl 1s", ""),
        ("cas k --absent v --ttl 1s", ""),
        ("ttl k", ""),
        ("expire k 1s", ""),
        ("persist k", ""),
        ("incr k", ""),
        (
            "txn",
            r#"{"then": [{"op": "incr", "key": "a"}, {"op": "incr", "key": "b"}, {"op": "incr", "key": "c"}]}"#,
        ),
        ("list k", ""),
        ("dump --prefix k", ""),
        ("delete --prefix k", ""),
        ("watch k", ""),
        ("lock k -- true", ""),
        ("load -", r#"{"key": "k", "value": "v", "ttl_ms": 1000}"#),
    ] {
        let output = feed(&mut ctl.command(line), input.as_bytes());
        let said = text(&output.stderr);
        assert!(
            output.status.code() == Some(3) && said.contains("`haystackctl upgrade finalize`"),
            "{line}: {said}"
        );
    }
    let backup = include_bytes!("../../../fuzz/seeds/backup/format-1-expiry");
    let output = feed(&mut ctl.command("restore --prefix k -"), backup);
    assert!(
        output.status.code() == Some(3) && text(&output.stderr).contains("upgrade finalize"),
        "{output:?}"
    );
    assert_eq!(ctl.ok("dump"), "");
    ctl.ok("backup -");
}

#[test]
#[ignore = "tests/run old-upgrades"]
fn new_commands_are_refused_until_the_level_is_raised() {
    let mut cluster = Cluster::bootstrap_keyed(FIRST.binary("haystackd"), 3, FLAGS);
    let ctl = &Ctl::new(binary("haystackctl"), &cluster);
    check_level_is_too_low(ctl);

    cluster.use_haystackd(binary("haystackd"));
    for name in ["n1", "n2", "n3"] {
        ctl.ok("rolling-check --wait");
        cluster.stop(name);
        cluster.start(name);
    }
    ctl.ok("rolling-check --wait");
    let mut connection = Connection::connect(cluster.client()).unwrap();
    poll("feature level 2", || {
        let reply = connection.maintain(AdminTarget::Any, Maintenance::RaiseLevel { level: 2 });
        matches!(reply, Ok(AdminReply::Done(_))).then_some(())
    });
    check_level_is_too_low(ctl);
    assert!(text(&ctl.command("status").output().unwrap().stdout).contains("watches and locks need 3"));
    let backup = include_bytes!("../../../fuzz/seeds/backup/format-1-expiry");
    let said = text(&feed(&mut ctl.command("restore -"), backup).stderr);
    assert!(said.contains("1 key with a time to live") && said.contains("upgrade finalize"), "{said}");
    assert_eq!(ctl.ok("dump"), "");

    assert_eq!(ctl.json("upgrade finalize")["level"], Level::LATEST.number());
    // Each node learns of the level a moment after the coordinator.
    poll("the level to reach the leader", || {
        ctl.command("incr k").output().unwrap().status.success().then_some(())
    });
    assert_eq!(ctl.ok("get k"), "1");
}

#[test]
#[ignore = "tests/run old-upgrades"]
fn cluster_converted_to_durable_mode_under_load_survives_killing_all_nodes() {
    let mut cluster = upgrade_under_load(&FIRST, |cluster, old, new| {
        new.ok("rolling-check --wait");
        for name in ["n1", "n2", "n3"] {
            cluster.stop(name);
            cluster.add_flags(name, &["--durable=true"]);
            cluster.start(name);
            new.ok("rolling-check --wait");
        }
        new.ok("upgrade finalize");
        cluster.kill_all();
        cluster.start_all();
        check_data_commands(old);
    });

    // The first release must refuse to start here, since it would ignore the durable data.
    cluster.stop("n1");
    let mut downgraded = Command::new(FIRST.binary("haystackd"));
    let addr = cluster.address("n1");
    downgraded
        .args(["run", "--listen", &addr, "--founders", &addr, "--state-dir"])
        .arg(cluster.state_dir("n1"));
    assert_eq!(downgraded.output().unwrap().status.code(), Some(65));
}

#[test]
#[ignore = "tests/run old-upgrades"]
fn status_and_logs_name_nodes_refused_because_their_release_is_too_old() {
    let mut cluster = Cluster::found(3, FLAGS);
    cluster.stop("n1");
    cluster.use_haystackd(FIRST.binary("haystackd"));
    cluster.start("n1");
    cluster.use_haystackd(SECOND.binary("haystackd"));
    cluster.join("n4");
    cluster.join_with("n5", &["--durable=true"]);

    for (name, Release { level, .. }) in [("n1", FIRST), ("n4", SECOND), ("n5", SECOND)] {
        let address = cluster.address(name);
        let expected = format!(
            "{name} ({address}) is refused and stays standby: its release supports feature level {level}, and the cluster is \
             at {}. Upgrade",
            Level::LATEST
        );
        for args in [&["status"][..], &["status", "--connect", &cluster.address("n2")], &["rolling-check"]] {
            cluster.poll_json(args, |answer| answer.to_string().contains(&expected));
        }
        let is_warning = |line: &str| line.contains("release is too old") && line.contains(&address);
        poll("the warning", || cluster.log("n2").lines().any(is_warning).then_some(()));
    }

    cluster.use_haystackd(binary("haystackd"));
    for name in ["n1", "n4", "n5"] {
        cluster.kill(name);
        cluster.start(name);
    }
    cluster.poll_json(&["status"], |status| status["health"] == "ok");
}
