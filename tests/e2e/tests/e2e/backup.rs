//! `haystackctl backup` and `restore` against real daemons.

mod consistent;
mod scheduled;
mod splits;

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::process::Output;
use std::sync::mpsc::{Receiver, Sender, TryRecvError, channel};
use std::thread;
use std::time::Duration;

use haystack_client::{AdminReply, AdminTarget, Connection, Error, GroupId, Maintenance, Options, Refusal};
use haystack_e2e::{Cluster, binary, ctl_command, feed, is_whole, json, text};
use haystack_wire::ids::HistoryId;
use haystack_wire::keys::Rights;
use haystack_wire::level::Level;
use tempfile::TempDir;

use crate::advice::{reported, until_cured};

/// The value size that makes each record of [`fill`] count 1 KiB towards the memory limit, given its 8-byte key and 34
/// bytes of overhead.
const VALUE_BYTES: usize = 982;

fn fill(cluster: &Cluster, records: usize) {
    let lines: String = (0..records).map(|n| format!("{n:08}\t{n:0VALUE_BYTES$}\n")).collect();
    let output = feed(&mut cluster.ctl_command(&["load", "-", "--timeout", "60"]), lines.as_bytes());
    assert!(output.status.success(), "{}", text(&output.stderr));
}

fn contents(cluster: &Cluster) -> BTreeMap<String, String> {
    let output = cluster.ctl(&["dump", "--timeout", "60"]);
    assert!(output.status.success(), "{}", text(&output.stderr));
    let pair = |line: &str| line.split_once('\t').map(|(key, value)| (key.to_owned(), value.to_owned()));
    text(&output.stdout).lines().map(|line| pair(line).unwrap()).collect()
}

fn connect(options: Options) -> Connection {
    Connection::connect(options.timeout(Duration::from_secs(60))).unwrap()
}

fn path(dir: &TempDir, name: &str) -> String {
    dir.path().join(name).display().to_string()
}

#[track_caller]
fn assert_fails(output: &Output, code: i32, phrases: &[&str]) {
    let said = text(&output.stderr);
    assert_eq!(output.status.code(), Some(code), "{said}");
    assert!(phrases.iter().all(|phrase| said.contains(phrase)), "{said}");
}

/// Writes `live-0`, `live-1`, ... until `stop` is dropped, and reports each acknowledgement.
fn write_until(options: Options, acknowledged: &Sender<u64>, stop: &Receiver<()>) {
    let mut connection = connect(options);
    for n in (0..).take_while(|_| stop.try_recv() == Err(TryRecvError::Empty)) {
        connection.put(format!("live-{n}"), n.to_string()).unwrap();
        acknowledged.send(n).unwrap();
    }
}

/// Begins a restore and leaves it unfinished, like a `haystackctl restore` that was suspended or killed.
fn begin_restore(cluster: &Cluster, file: &str) -> Connection {
    let backup = cluster.ask(&["backup", "--verify", file]);
    let backup = u64::from_str_radix(backup["id"].as_str().unwrap(), 16).unwrap();
    let mut connection =
        Connection::open_for_restore(cluster.client().timeout(Duration::from_secs(60))).unwrap();
    loop {
        match connection
            .maintain(AdminTarget::Any, Maintenance::BeginRestore { backup, history: HistoryId(0) })
        {
            Ok(AdminReply::Done(_)) => break,
            Ok(AdminReply::Again(_)) => drop(cluster.coordinator()),
            other => panic!("{other:?}"),
        }
    }
    for name in cluster.running() {
        cluster.poll_json(&["status", "--connect", &cluster.address(&name)], |status| {
            status["restoring"] == true
        });
    }
    connection
}

/// Leaves a restore unfinished after some of its keys. The real command gets as far as it can without the right to write.
pub(crate) fn restore_in_part(cluster: &Cluster, file: &str, keys: impl Iterator<Item = String>) {
    let key = tempfile::NamedTempFile::new().unwrap();
    fs::write(&key, cluster.client_key(Rights { write: false, ..Rights::ALL })).unwrap();
    let mut restore =
        ctl_command(&cluster.addresses().join(","), &["restore", file, "--timeout=120", "--key-file"]);
    assert_fails(&restore.arg(key.path()).output().unwrap(), 4, &[file, "NOT complete", "again to resume"]);
    let mut connection = begin_restore(cluster, file);
    for key in keys {
        connection.put(key, "of the first run").unwrap();
    }
}

#[test]
#[ignore = "tests/run e2e"]
fn a_backup_under_load_restores_into_five_nodes_with_every_acknowledged_write() {
    let source = Cluster::found(3, &["--partitions=2"]);
    fill(&source, 3000);
    let filled = contents(&source);
    let (acknowledge, acknowledged) = channel();
    let (stop, stopped) = channel();
    let options = source.client();
    let writer = thread::spawn(move || write_until(options, &acknowledge, &stopped));
    let before = acknowledged.iter().nth(200).into_iter().chain(acknowledged.try_iter()).max().unwrap();

    let backup = source.ctl(&["backup", "-", "--timeout", "60"]);
    assert!(backup.status.success(), "{}", text(&backup.stderr));
    let file = backup.stdout;
    drop(stop);
    writer.join().unwrap();
    let newest = connect(source.client()).put("newest", "1").unwrap();
    drop(source);

    let target = Cluster::found(5, &["--partitions=7"]);
    let output = feed(&mut target.ctl_command(&["restore", "-", "--json", "--timeout", "60"]), &file);
    assert!(output.status.success(), "{}", text(&output.stderr));
    let restored = contents(&target);
    assert_eq!(json(&output)["keys"], restored.len());
    assert!(restored.iter().filter(|(key, _)| !key.starts_with("live-")).eq(&filled));
    for n in 0..=before {
        assert_eq!(restored.get(&format!("live-{n}")), Some(&n.to_string()));
    }
    let version = connect(target.client()).get("live-0").unwrap().unwrap().version;
    assert!(
        version.index.0 > newest.index.0 + (1 << 40),
        "{version} could repeat a version of the old cluster"
    );
}

#[test]
#[ignore = "tests/run e2e"]
fn an_unfinished_restore_blocks_clients_survives_crashes_and_resumes() {
    let dir = tempfile::tempdir().unwrap();
    let file = path(&dir, "full");
    let other = path(&dir, "empty");
    let source = Cluster::found(1, &["--partitions=3"]);
    source.order(&["backup", &other]);
    fill(&source, 2048);
    source.order(&["backup", &file]);
    let expected = contents(&source);
    drop(source);

    let config = path(&dir, "haystackd.toml");
    fs::write(&config, "durable = true").unwrap();
    let mut target =
        Cluster::bootstrap_keyed(binary("haystackd"), 3, &["--partitions=4", "--config", &config]);
    let restore = ["restore", &file, "--timeout", "60"];
    assert_fails(&target.ctl(&["backup", &file]), 2, &[&file, "another cluster", "--force"]);
    assert_fails(&target.ctl(&["backup", &config]), 2, &[&config, "not a readable backup", "--force"]);
    let link = path(&dir, "link");
    std::os::unix::fs::symlink(path(&dir, "unmounted"), &link).unwrap();
    assert_fails(&target.ctl(&["backup", &link]), 2, &[&link, "symbolic link"]);
    restore_in_part(&target, &file, expected.keys().take(100).cloned());
    target.kill_all();
    for name in ["n1", "n2", "n3"] {
        target.start(name);
    }
    let status = target.poll_json(&["status"], is_whole);
    assert_eq!((&status["health"], &status["restoring"]), (&"unavailable".into(), &true.into()), "{status}");
    assert!(status["groups"][1]["keys"].as_u64().unwrap() > 0, "{status}");
    // Poll, because the error omits the cause if the read times out while its last attempt is in flight.
    target.poll_json(&["get", "00000000", "--timeout", "1"], |read| {
        read["error"]["message"].as_str().expect("it is refused").contains("a restore is unfinished")
    });
    assert_fails(&target.ctl(&["restore", &other, "--timeout", "60"]), 3, &["another backup is unfinished"]);

    let mut suspended = begin_restore(&target, &file);
    reported(&target, "resume it with `haystackctl restore` and the same file");
    assert_eq!(target.ask(&restore)["resumed"], true);
    until_cured(&target, "restore");
    assert_eq!(suspended.put("00000000", "late"), Err(Error::Refused(Refusal::RestoreEnded)));
    target.kill_all();
    target.start_all();
    assert!(suspended.put("00000000", "late").is_err());
    assert!(contents(&target) == expected);
    assert_eq!(target.ask(&["status"])["storage"]["mode"], "durable");
    target.order(&["backup", "--force", &other]);
    target.order(&["backup", &other]);
}

#[test]
fn a_restore_resumes_after_a_new_history_was_lost_with_its_only_replica() {
    let dir = tempfile::tempdir().unwrap();
    let file = path(&dir, "backup");
    let source = Cluster::found(1, &["--partitions=1"]);
    fill(&source, 10);
    source.order(&["backup", &file]);

    let mut target = Cluster::found(3, &["--partitions=1"]);
    let mut restore = begin_restore(&target, &file);
    let leader = loop {
        let status = target.poll_json(&["status"], is_whole);
        let leader = status["groups"][1]["leader"]["name"].as_str().unwrap().to_owned();
        let at = AdminTarget::Address(target.address(&leader).parse().unwrap());
        if let Ok(AdminReply::Done(_)) = restore.maintain(at, Maintenance::NewHistory { group: GroupId(1) }) {
            break leader;
        }
    };
    // Kill the new history's only replica. A new history has no leader for its first second, so it has normally been
    // neither replicated nor recorded in the partition map yet.
    target.kill(&leader);
    target.start(&leader);
    target.poll_json(&["status"], |status| {
        target.ctl(&["recover", "1", "--apply", "--accept-data-loss", "--accept-empty"]);
        is_whole(status)
    });
    target.order(&["restore", &file, "--timeout", "60"]);
    assert_eq!(contents(&target), contents(&source));
}

#[test]
fn restore_refuses_unsuitable_files_and_targets_without_blocking_clients() {
    let dir = tempfile::tempdir().unwrap();
    let file = path(&dir, "backup");
    let cut = path(&dir, "cut");
    let dump = path(&dir, "dump");
    let mut cluster = Cluster::found(1, &["--partitions=2"]);
    fill(&cluster, 10);
    cluster.order(&["backup", &file]);
    let bytes = fs::read(&file).unwrap();
    let data = contents(&cluster);
    assert_eq!(fs::metadata(&file).unwrap().permissions().mode() & 0o777, 0o600);
    fs::write(&cut, &bytes[..bytes.len() - 1]).unwrap();
    fs::write(&dump, "key\tvalue\n").unwrap();

    assert_fails(
        &cluster.ctl(&["restore", &file]),
        3,
        &[&file, "has 10 keys", "new, empty cluster", "--prefix"],
    );
    // Imitate a restore that began just after clients wrote this data, and then crashed.
    drop(begin_restore(&cluster, &file));
    assert_fails(&cluster.ctl(&["restore", &file]), 3, &[&file, "is not empty"]);
    assert_eq!(contents(&cluster), data);

    let small = Cluster::found(1, &["--partitions=2", "--value-limit=512"]);
    assert_fails(&small.ctl(&["restore", &file]), 3, &[&file, "982 bytes", "`value_limit`"]);
    assert_fails(&small.ctl(&["restore", &cut]), 2, &[&cut, "truncated"]);
    assert_fails(&small.ctl(&["backup", "--verify", &cut]), 2, &[&cut, "truncated"]);
    assert_fails(&small.ctl(&["restore", &dump]), 2, &[&dump, "`haystackctl load`"]);
    assert_fails(&small.ctl(&["load", &file, "--format", "dump"]), 2, &[&file, "`haystackctl restore`"]);
    assert!(contents(&small).is_empty());
    assert_eq!(small.ask(&["upgrade", "finalize"])["level"], Level::LATEST.number());

    let mut failing = cluster.ctl_command(&["backup", &file, "--timeout", "0.2"]);
    cluster.signal("n1", "STOP");
    assert_fails(&failing.output().unwrap(), 5, &[&file, "was not written"]);
    cluster.kill("n1");
    assert_eq!(fs::read(&file).unwrap(), bytes);
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 3, "a temporary file was left");
}

#[test]
fn a_backup_without_keys_does_not_replace_one_with_keys() {
    let cluster = Cluster::found(1, &[]);
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("nightly");
    let file = path.to_str().unwrap();
    // A flush would leave this key.
    cluster.order(&["put", "{haystack.db:functions}", "libraries"]);
    for _ in 0..2 {
        cluster.order(&["backup", file]);
    }
    cluster.order(&["put", "key", "value"]);
    cluster.order(&["backup", file]);
    let good = fs::read(&path).unwrap();
    cluster.order(&["delete", "key"]);
    assert_fails(&cluster.ctl(&["backup", file]), 3, &[file, "no keys", "--force"]);
    assert_eq!(fs::read(&path).unwrap(), good);
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    cluster.order(&["backup", "--force", file]);
    assert!(cluster.order(&["backup", "--verify", file]).contains("0 keys"));
}
