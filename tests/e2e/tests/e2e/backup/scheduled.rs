//! The directories of scheduled backups: what `--verify` passes sets up hosts and restores.

mod hosts;
mod isolation;

use std::assert_matches;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use haystack_e2e::{Cluster, binary, feed, ports, text};
use haystack_kit::Dice;
use tempfile::TempDir;

use super::assert_fails;

/// One small key of every type, in three databases.
const SAMPLE: &str = include_str!("../../../../fuzz/seeds/lines/collections");
/// Values other than those of `init`.
const SETTINGS: [(&str, &str); 10] = [
    ("repair_after", "90s"),
    ("max_concurrent_repairs", "3"),
    ("snapshot_rate", "10MiB"),
    ("pause_repairs", "yes"),
    ("auto_split", "no"),
    ("partition_size", "3GiB"),
    ("read_lease", "300ms"),
    ("memory_limit", "99MiB"),
    ("backup_every", "weekly"),
    ("backup_at", "4:30"),
];

/// Runs a command that needs no cluster.
fn offline(line: &str, path: &Path) -> Output {
    Command::new(binary("haystackctl")).args(line.split(' ')).arg(path).output().unwrap()
}

fn init_from(backup: &Path, dir: &Path) -> Output {
    offline(&format!("init --redis 127.0.0.1 --from {} --dir", backup.display()), dir)
}

/// Starts a daemon with the config directory `dir`. Only its addresses are replaced.
fn start(dir: &Path) -> Cluster {
    let key = fs::read_to_string(dir.join("cluster.key")).unwrap();
    let config = dir.join("haystackd.toml").display().to_string();
    let mut cluster = Cluster::on_loopback(binary("haystackd"), 1, &["--config", &config], Some(key));
    if fs::exists(dir.join("users")).unwrap() {
        cluster.add_flags("n1", &["--resp", &ports::address(), "--resp-sentinel", &ports::address()]);
    }
    cluster.add_flags("n1", &["--metrics", &ports::address()]);
    cluster.start_all();
    cluster
}

/// All that a restore must bring back. Times to live and versions differ, so they are left out.
fn state(cluster: &Cluster) -> [String; 2] {
    let dump = text(&cluster.ctl(&["dump", "--json", "--timeout", "60"]).stdout);
    let comparable = |line: &str| {
        let mut record: serde_json::Value = serde_json::from_str(line).unwrap();
        record["ttl_ms"] = record["ttl_ms"].is_null().into();
        record["version"].take();
        record.to_string()
    };
    let mut records = Vec::from_iter(dump.lines().map(comparable));
    records.sort();
    [records.join("\n"), cluster.order(&["config", "get"])]
}

/// A cluster that `init` has set up, with keys and settings.
struct Source {
    dir: TempDir,
    cluster: Cluster,
}

impl Source {
    fn new(init: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let output = offline(&format!("{init} 127.0.0.1 --dir"), &dir.path().join("etc"));
        assert!(output.status.success(), "{}", text(&output.stderr));
        let cluster = start(&dir.path().join("etc"));
        assert!(
            feed(&mut cluster.ctl_command(&["load", "-", "--timeout", "60"]), SAMPLE.as_bytes())
                .status
                .success()
        );
        for (name, value) in SETTINGS {
            cluster.order(&["config", "set", name, value]);
        }
        Self { dir, cluster }
    }

    /// Takes a backup with these further lines in `backup.conf`. Returns the command's output and the newest backup.
    fn back_up(&self, settings: &str) -> (Output, PathBuf) {
        let backups = self.dir.path().join("backups");
        let file = self.dir.path().join("etc/backup.conf");
        fs::write(&file, format!("dir = {backups:?}\n{settings}")).unwrap();
        let output = self.cluster.ctl(&[
            "backup",
            "--scheduled",
            "--force",
            file.to_str().unwrap(),
            "--timeout",
            "60",
        ]);
        let newest = fs::read_dir(backups).unwrap().map(|entry| entry.unwrap().path()).max();
        (output, newest.unwrap_or_else(|| panic!("no backup")))
    }
}

fn files_in(dir: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    let mut files =
        Vec::from_iter(paths.flat_map(|path| if path.is_dir() { files_in(&path) } else { vec![path] }));
    files.sort();
    files
}

/// Whether `--verify` passes while `file` has other contents, or with `None` is missing.
fn passes_with(backup: &Path, file: &Path, contents: Option<&[u8]>) -> bool {
    let original = fs::read(file).unwrap();
    contents.map_or_else(|| fs::remove_file(file), |bytes| fs::write(file, bytes)).unwrap();
    let output = offline("backup --verify", backup);
    fs::write(file, original).unwrap();
    assert_matches!(output.status.code(), Some(0 | 2), "{file:?}: {output:?}");
    output.status.success()
}

/// Sets up a new cluster from a backup, and restores it.
fn succeed(backup: &Path) -> Cluster {
    let dir = tempfile::tempdir().unwrap();
    let output = init_from(backup, dir.path());
    assert!(output.status.success(), "{}", text(&output.stderr));
    let cluster = start(dir.path());
    cluster.poll_json(&["status"], |status| status["problems"].to_string().contains("awaits"));
    cluster.order(&["restore", backup.to_str().unwrap()]);
    cluster
}

#[test]
#[ignore = "tests/run e2e"]
fn verify_notices_any_file_that_is_removed_emptied_cut_or_damaged() {
    let inits = ["init --redis", "init --redis --in-memory", "init"];
    for (seed, init) in (0..).zip(inits) {
        let mut dice = Dice::new(seed, "damage");
        let source = Source::new(init);
        let (output, backup) = source.back_up("");
        assert!(output.status.success() && !text(&output.stderr).contains("warning"), "{output:?}");
        assert!(offline("backup --verify", &backup).status.success());
        for file in files_in(&backup) {
            let bytes = fs::read(&file).unwrap();
            let mut flipped = bytes.clone();
            flipped[dice.index(bytes.len())] ^= 1 << dice.below(8);
            for damaged in [&[][..], &bytes[..dice.index(bytes.len())], &flipped] {
                assert!(!passes_with(&backup, &file, Some(damaged)), "{init}: {file:?}");
            }
            assert!(!passes_with(&backup, &file, None), "{init}: {file:?}");
        }
    }
}

#[test]
#[ignore = "tests/run e2e"]
fn a_backup_sets_up_hosts_and_restores_the_keys_users_and_settings() {
    let source = Source::new("init --redis");
    source.cluster.order(&["user", "add", "worker"]);
    let (_, backup) = source.back_up("");
    let expected = state(&source.cluster);
    let successor = succeed(&backup);
    assert_eq!(state(&successor), expected);
    assert!(successor.order(&["user", "list"]).contains("worker"));

    // A cluster that is in use gets no settings either.
    successor.order(&["config", "set", "repair_after", "default"]);
    assert_fails(
        &successor.ctl(&["restore", backup.to_str().unwrap(), "--timeout", "60"]),
        3,
        &["empty cluster"],
    );
    assert_eq!(successor.order(&["config", "get", "repair_after"]).trim(), "default");

    // Nor does one that refuses the backup.
    let small = Cluster::found(1, &["--value-limit=1"]);
    let before = state(&small);
    assert_fails(
        &small.ctl(&["restore", backup.to_str().unwrap(), "--timeout", "60"]),
        3,
        &["`value_limit`"],
    );
    assert_eq!(state(&small), before);

    let adapted = Cluster::found(1, &[]);
    adapted.order(&["config", "set", "memory_limit", "200MiB"]);
    let said = adapted.order(&["restore", backup.to_str().unwrap()]);
    assert!(said.contains("keeping this cluster's memory_limit") && !said.contains("not restored"), "{said}");
    assert_eq!(state(&adapted)[1], expected[1].replace("99MiB", "200MiB"));
}

#[test]
#[ignore = "tests/run e2e"]
fn a_backup_without_checksums_and_settings_passes_only_with_all_that_new_hosts_need() {
    let source = Source::new("init --redis");
    let (_, backup) = source.back_up("");
    ["checksums", "settings"].into_iter().for_each(|name| fs::remove_file(backup.join(name)).unwrap());
    let needless = ["admin.key", "backup.conf"];
    for file in files_in(&backup) {
        let is_needless = needless.iter().any(|name| file.ends_with(name));
        assert_eq!(passes_with(&backup, &file, None), is_needless, "{file:?}");
        assert_eq!(passes_with(&backup, &file, Some(&[])), is_needless, "empty {file:?}");
    }
    needless.into_iter().for_each(|name| fs::remove_file(backup.join("config").join(name)).unwrap());
    let [keys, settings] = state(&succeed(&backup));
    assert_eq!(keys, state(&source.cluster)[0]);
    assert!(settings.contains("memory_limit = 99MiB"), "{settings}");

    let restore = |path: &Path| Cluster::found(1, &[]).order(&["restore", path.to_str().unwrap()]);
    let said = restore(&backup);
    assert!(said.contains("not restored: min_replicas_for_writes, repair_after,"), "{said}");
    assert!(said.contains("read_lease, auto_finalize, backup_every"), "{said}");
    let file = source.dir.path().join("file");
    source.cluster.order(&["backup", file.to_str().unwrap()]);
    assert!(restore(&file).contains("no users, cache rules or cluster settings were restored"));
}

#[test]
fn any_copy_without_the_name_is_warned_of_and_counts() {
    let source = Source::new("init");
    for (name, program) in [("archive", "'tar', '-c', '{path}', '-f'"), ("folder", "'cp', '-rT', '{path}'")] {
        let target = source.dir.path().join(name);
        let (output, backup) = source.back_up(&format!("copy = [{program}, {target:?}]"));
        assert!(output.status.success() && target.exists(), "{output:?}");
        assert!(text(&output.stderr).contains("has no {name}"), "{output:?}");
        source.cluster.poll_json(&["status"], |status| {
            is_last_good(status, &backup) && status["backup"]["copied"] == true
        });
    }
}

fn is_last_good(status: &serde_json::Value, backup: &Path) -> bool {
    status["backup"]["place"].as_str().is_some_and(|place| place.ends_with(backup.to_str().unwrap()))
}

#[test]
#[ignore = "tests/run e2e"]
fn a_backup_omits_caches_only_if_asked_and_then_says_so() {
    let source = Source::new("init --cache 0:page: --redis");
    source.cluster.poll_json(&["cache", "list"], |caches| caches["rules"][0]["prefix"] == "page:");
    source.cluster.order(&["cache", "add", "--db", "9", "--policy", "volatile-lru"]);
    let without = state(&source.cluster);
    source.cluster.order(&["put", "page:1", "cached"]);
    let all = state(&source.cluster);
    assert_ne!(all, without);
    let file = source.dir.path().join("file");
    assert_eq!(source.cluster.ask(&["backup", file.to_str().unwrap()])["keys"], all[0].lines().count());

    for (settings, expected, omitted) in [("caches = false", without, vec![0, 9]), ("", all, vec![])] {
        let (output, backup) = source.back_up(settings);
        let status = source.cluster.poll_json(&["status"], |status| is_last_good(status, &backup));
        assert_eq!(status["backup"]["omitted_caches"], serde_json::json!(omitted));
        let verified = source.cluster.ctl(&["backup", "--verify", backup.to_str().unwrap()]);
        for said in [
            text(&output.stderr),
            text(&verified.stderr),
            text(&source.cluster.ctl(&["status", "--timeout", "60"]).stdout),
        ] {
            let says_so = said.contains("omits the evictable keys of database 0, database 9");
            assert_eq!(says_so, !omitted.is_empty(), "{said}");
        }
        let restored = succeed(&backup);
        assert_eq!(state(&restored), expected);
        restored.poll_json(&["cache", "list"], |caches| caches["rules"][1]["policy"] == "volatile-lru");
    }
}
