//! `restore --prefix` and expired keys.

use std::fs;
use std::io::Write as _;

use haystack_client::{BlockingClient, LockOptions, Op, Txn};
use haystack_e2e::{binary, ctl_command, poll};
use haystack_wire::keys::Rights;
use serde_json::{Value, json};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::*;
use crate::backup::restore_in_part;

pub(super) fn backup(cluster: &Cluster) -> Vec<u8> {
    let output = command(cluster, "backup -").output().unwrap();
    checked(&output, 0);
    output.stdout
}

/// Returns a copy of `backup` with its creation time shifted by `hours`. See `docs/reference/files.md#backup-format` for the
/// layout.
pub(super) fn redated(backup: &[u8], hours: i64) -> Vec<u8> {
    const FIRST_BLOCK: usize = 28;
    const CREATED: usize = FIRST_BLOCK + 5 + 24;
    let word = |file: &[u8], at: usize| u64::from_le_bytes(file[at..at + 8].try_into().unwrap());
    let mut file = backup.to_vec();
    let created = word(&file, CREATED).checked_add_signed(hours * 3_600_000).unwrap();
    file[CREATED..CREATED + 8].copy_from_slice(&created.to_le_bytes());
    let mut block = FIRST_BLOCK;
    while block < file.len() {
        let end = block + 5 + word(&file, block + 1) as u32 as usize;
        let checksum = xxh3_64_with_seed(&file[block..end], word(&file, block - 8));
        file[end..end + 8].copy_from_slice(&checksum.to_le_bytes());
        block = end + 8;
    }
    file
}

/// Returns the JSON object and the standard error of a restore.
#[track_caller]
pub(super) fn restore(cluster: &Cluster, flags: &str, backup: &[u8], status: i32) -> (Value, String) {
    let (out, said) = run(cluster, format!("restore - --json {flags}").trim(), backup, status);
    (serde_json::from_str(&out).unwrap(), said)
}

pub(super) fn counts<const N: usize>(report: &Value, fields: [&str; N]) -> [u64; N] {
    fields.map(|field| report[field].as_u64().unwrap())
}

fn fill(cluster: &Cluster, keys: u64, value: &str) {
    run(cluster, "load -", (0..keys).map(|n| format!("app/{n:05}\t{value}\n")).collect::<String>(), 0);
}

fn keys(cluster: &Cluster) -> u64 {
    ok(cluster, "list app/").lines().count() as u64
}

#[test]
fn prefix_restore_keeps_expiry_and_overwrites_only_on_request() {
    let cluster = &Cluster::durable(1, &["--partitions=4"]);
    for line in ["put app/lost old --ttl 1h", "put app/changed old", "put apple old"] {
        ok(cluster, line);
    }
    let file = &backup(cluster);
    for line in ["delete --prefix app", "put app/changed new --ttl 1h", "put app/added new"] {
        ok(cluster, line);
    }
    let watch = spawn(&mut command(cluster, "watch --prefix app"));
    watch.err.next();
    assert!(restore(cluster, "--prefix app/", &file[..file.len() - 1], 2).1.contains("truncated"));
    assert!(restore(cluster, "--prefix app/*", file, 1).1.contains("not a glob"));
    fails(cluster, "restore - --overwrite", 2, "--prefix");
    let everything = feed(command(cluster, "restore - --overwrite --prefix").arg(""), file);
    assert!(checked(&everything, 2).1.contains("--yes"));

    let fields = ["matched", "restored", "kept", "overwritten", "expiring"];
    let (report, said) = restore(cluster, "--prefix app/", file, 0);
    assert_eq!(counts(&report, fields), [2, 1, 1, 0, 1]);
    assert!(said.contains("restored 1 of 2 keys") && said.contains("kept 1 existing key"), "{said}");
    assert_eq!(watch.out.next(), "put\tapp/lost\told");
    assert!((3000.0..=3600.0).contains(&ttl(cluster, "app/lost")));
    assert_eq!(counts(&restore(cluster, "--prefix app/", file, 0).0, fields), [2, 0, 2, 0, 0]);
    assert_eq!(ok(cluster, "get app/changed"), "new");

    assert_eq!(counts(&restore(cluster, "--prefix app/c --overwrite", file, 0).0, fields), [1, 1, 0, 1, 0]);
    assert_eq!(watch.out.next(), "put\tapp/changed\told");
    assert_eq!(ok(cluster, "dump --prefix app/c"), "app/changed\told\n");
    assert_eq!(ok(cluster, "list"), "app/added\napp/changed\napp/lost\n");
}

#[test]
#[ignore = "tests/run e2e"]
fn a_prefix_restore_loses_no_concurrent_write_and_survives_the_death_of_a_node() {
    const KEYS: u64 = 10_000;
    let mut cluster = Cluster::found(3, &["--partitions=3"]);
    fill(&cluster, KEYS, "old");
    let file = backup(&cluster);
    ok(&cluster, "delete --prefix app/");
    let client = BlockingClient::connect(cluster.client().timeout(TIMEOUT)).unwrap();

    let mut restore = spawn(&mut command(&cluster, "restore - --prefix app/ --json"));
    restore.child.stdin.take().unwrap().write_all(&file).unwrap();
    poll("the first key", || client.get("app/00000").unwrap());
    cluster.kill("n1");
    // Write in reverse key order, so that some writes land before the restore reaches their key and some after.
    let newer: String = (0..KEYS / 2).rev().map(|n| format!("app/{:05}\tnew\n", 2 * n)).collect();
    run(&cluster, "load -", newer, 0);

    let [restored, kept] =
        counts(&serde_json::from_str(&restore.expect_exit(0).0).unwrap(), ["restored", "kept"]);
    assert!(restored + kept == KEYS && kept <= KEYS / 2, "{restored}, {kept}");
    let expected = (0..KEYS).map(|n| format!("app/{n:05}\t{}", if n % 2 == 0 { "new" } else { "old" }));
    assert!(ok(&cluster, "dump --prefix app/").lines().eq(expected));
}

#[test]
#[ignore = "tests/run e2e"]
fn a_prefix_restore_that_meets_a_limit_reports_exact_counts_and_can_be_repeated() {
    let source = &cluster();
    fill(source, 3000, &"v".repeat(1000));
    ok(source, &format!("put app/0-large {}", "v".repeat(3000)));
    let file = &backup(source);
    let mut cluster = Cluster::unstarted(1, &["--partitions=2", "--durable=true"]);
    for (limit, status, phrase, expected) in [
        ("--memory-limit=2MiB", 4, "memory limit", 1..=2999),
        ("--value-limit=2000", 4, "`app/0-large`", 3000..=3000),
        ("--value-limit=3000", 0, "restored 1 of 3001", 3001..=3001),
    ] {
        cluster.set_flags("n1", &[limit]);
        cluster.start_all();
        run(&cluster, "delete --prefix app/0-large", "", 0);
        let before = keys(&cluster);
        let (report, said) = restore(&cluster, "--prefix app/", file, status);
        let after = keys(&cluster);
        assert!(said.contains(phrase) && expected.contains(&after), "{after} keys: {said}");
        assert_eq!(
            counts(&report, ["restored", "kept", "remaining"]),
            [after - before, before, 3001 - after]
        );
        assert_eq!(report["error"].is_object(), status != 0);
        cluster.stop("n1");
    }
}

#[test]
fn a_restored_lock_does_not_revive_the_fence_of_its_former_holder() {
    let cluster = &cluster();
    let client = BlockingClient::connect(cluster.client().timeout(TIMEOUT)).unwrap();
    let lock = client.lock("app/lock", LockOptions::new().ttl(10 * TIMEOUT)).unwrap();
    let write = Txn::new().when(lock.fence()).then(Op::put("report", "stale"));
    let file = &backup(cluster);
    assert!(client.txn(write.clone()).unwrap().succeeded);
    lock.release().unwrap();

    assert_eq!(counts(&restore(cluster, "--prefix app/", file, 0).0, ["restored"]), [1]);
    assert!(!client.txn(write).unwrap().succeeded, "the fence of a released lock holds");
}

#[test]
fn a_prefix_restore_needs_only_the_right_to_write() {
    let cluster = &Cluster::bootstrap_keyed(binary("haystackd"), 1, &["--partitions=2"]);
    fill(cluster, 10, "v");
    let file = &backup(cluster);
    ok(cluster, "delete --prefix app/");
    let key = tempfile::NamedTempFile::new().unwrap();
    for (rights, status, phrase, expected) in [
        (Rights { write: false, ..Rights::ALL }, 3, "permission denied", 0),
        (Rights { write: true, ..Rights::NONE }, 0, "restored 10", 10),
        (Rights { write: true, ..Rights::NONE }, 0, "10 kept keys may differ", 10),
    ] {
        fs::write(&key, cluster.client_key(rights)).unwrap();
        let args = ["restore", "-", "--prefix=app/", "--timeout=120", "--key-file"];
        let (_, said) =
            checked(&feed(ctl_command(&cluster.address("n1"), &args).arg(key.path()), file), status);
        assert!(said.contains(phrase) && keys(cluster) == expected, "{said}");
    }
}

#[test]
fn restore_deducts_the_backups_age_unless_told_to_keep_expired_keys() {
    let source = &cluster();
    for line in ["put app/expired v --ttl 1h", "put app/live v --ttl 3h", "put app/plain v"] {
        ok(source, line);
    }
    let file = &redated(&backup(source), -2);
    let fields = ["restored", "expiring", "expired", "dropped"];
    for (flag, expected, phrase, hours) in [
        ("--keep-expired", [3, 2, 1, 0], "1 key would have expired", 3.0),
        ("", [2, 1, 1, 1], "dropped 1 key", 1.0),
    ] {
        let target = &cluster();
        for flags in [flag, &format!("--prefix app/ {flag}")] {
            let (report, said) = restore(target, flags, file, 0);
            assert!(counts(&report, fields) == expected && said.contains(phrase), "{report} {said}");
            assert!((hours - 0.2..=hours).contains(&(ttl(target, "app/live") / 3600.0)));
            assert_eq!(ok(target, "delete --prefix app/"), format!("{}\n", expected[0]));
        }
    }

    // Dropping an expired record from the backup must not delete a live key of the same name.
    restore(source, "--prefix app/ --overwrite", file, 0);
    assert_eq!(keys(source), 3);

    // A doubtful age needs the operator's choice, but only for keys with a time to live.
    let future = &redated(file, 4);
    let target = &cluster();
    for flags in ["--tokens-above 1", "--prefix app/"] {
        let said = restore(target, flags, future, 3).1;
        assert!(said.contains("age is unknown") && said.contains("--keep-expired"), "{said}");
    }
    restore(target, "--prefix app/plain", future, 0);
    restore(target, "--prefix app/ --keep-expired", future, 0);
    assert_eq!(keys(target), 3);
}

#[test]
fn resuming_removes_the_keys_that_the_first_run_revived() {
    let source = &cluster();
    let login = |n| format!("{{\"key\":\"app/{n:04}\",\"value\":\"{n:0982}\",\"ttl_ms\":3600000}}\n");
    run(source, "load -", (0..2048).map(login).collect::<String>(), 0);
    let file = &redated(&backup(source), -2);
    let target = &Cluster::bootstrap_keyed(binary("haystackd"), 1, &["--partitions=2"]);
    let copy = tempfile::NamedTempFile::new().unwrap();
    fs::write(&copy, file).unwrap();
    restore_in_part(target, copy.path().to_str().unwrap(), (0..100).map(|n| format!("app/{n:04}")));
    assert!(restore(target, "--tokens-above 90000000000000000", file, 2).1.contains("lower --tokens-above"));
    assert_eq!(counts(&restore(target, "", file, 0).0, ["restored", "dropped"]), [0, 2048]);
    assert_eq!(keys(target), 0);
}

#[test]
#[ignore = "tests/run e2e"]
fn a_restore_is_refused_before_it_writes_unless_the_keys_of_every_shape_fit() {
    let elements = |count| Vec::from_iter((0..count).map(|n: u32| n.to_string()));
    let scored = |count| Vec::from_iter((0..count).map(|n: u32| json!([n.to_string(), n])));
    let used_by =
        |cluster: &Cluster| cluster.ask(&["status"])["nodes"][0]["memory"]["used_bytes"].as_u64().unwrap();
    let expiring = |count| {
        let fields = Vec::from_iter((0..count).map(|n: u32| json!([n.to_string(), "v"])));
        let deadline = |n: u32| json!({ "field": n.to_string(), "ttl_ms": 86_400_000 + n * 7919 % 100_000 });
        json!({ "type": "hash", "elements": fields, "deadlines": Vec::from_iter((0..count).map(deadline)) })
    };
    let shapes = [
        (21_000, json!({ "value": "v".repeat(60), "ttl_ms": 86_400_000 })),
        (13_000, json!({ "type": "set", "elements": elements(10), "ttl_ms": 86_400_000 })),
        (6000, json!({ "type": "zset", "elements": scored(10) })),
        (45, json!({ "type": "list", "elements": elements(5000) })),
        (4000, expiring(10)),
        (10, expiring(5000)),
    ];
    for (count, mut line) in shapes {
        let source = &Cluster::found(1, &["--partitions=1"]);
        let keyed = |n| {
            line["key"] = format!("app/{n:032}").into();
            format!("{line}\n")
        };
        run(source, "load -", (0..count).map(keyed).collect::<String>(), 0);
        let file = &backup(source);
        let used = used_by(source);
        let target = &Cluster::found(1, &["--partitions=1"]);
        // The lowest limit that the check accepts must suffice, and exceed the restored data only by the replies in flight
        // and the error of its estimate.
        let mut limits = (56..=164).step_by(4).map(|percent| (used * percent / 100).max(1 << 20));
        let accepted = limits.find_map(|limit| {
            ok(target, &format!("config set memory_limit {limit}"));
            let output = feed(&mut command(target, "restore -"), file);
            let is_refused =
                output.status.code() == Some(3) && text(&output.stderr).contains("`memory_limit`");
            (!is_refused).then_some((limit, output))
        });
        let (limit, output) = accepted.unwrap_or_else(|| panic!("always refused: {line}"));
        checked(&output, 0);
        assert_eq!(keys(target), count);
        let restored = used_by(target);
        assert!(limit <= restored * 13 / 10 + (320 << 10), "{restored} bytes need a limit of {limit}");
    }
}
