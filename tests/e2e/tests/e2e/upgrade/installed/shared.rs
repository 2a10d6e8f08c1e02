//! The shared configuration, on a cluster whose files an earlier release has written.

use std::os::unix::fs::PermissionsExt as _;
use std::process::Output;
use std::thread;

use super::*;

/// 0.4.0 and 0.5.0 wrote these directories, so never regenerate them. Their keys protect nothing.
#[test]
fn the_golden_backup_directories_set_up_new_clusters() {
    for level in [6, 7] {
        let dir = tempfile::tempdir().unwrap();
        let backup = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("golden/backup-level-{level}"));
        let (successor, _) = check_successor(dir.path(), &backup, &backup.join("config/ca.crt"));
        if level == 7 {
            assert!(successor.order(&["cache", "list"]).contains("cache/"));
            assert!(successor.order(&["config", "get"]).contains("repair_after = 7min"));
        }
    }
}

/// The released 0.5.0 wrote this directory and this dump, so never regenerate them. Its host had a `bootstrap.conf`.
#[test]
fn the_golden_backup_of_0_5_0_restores_every_type_and_founds_no_empty_cluster() {
    let dir = tempfile::tempdir().unwrap();
    let backup = Path::new(env!("CARGO_MANIFEST_DIR")).join("golden/backup-0.5.0");
    let (successor, _) = check_successor(dir.path(), &backup, &backup.join("config/ca.crt"));
    let dump = successor.order(&["dump"]);
    for record in include_str!("../../../../golden/backup-0.5.0.dump").lines() {
        assert!(dump.lines().any(|line| line == record), "{record} is not in:\n{dump}");
    }
    assert!(successor.order(&["cache", "list"]).contains("cache/"));

    // A host that is set up from the config by hand. Git does not keep the modes of the key files.
    for entry in fs::read_dir(backup.join("config")).unwrap().map(Result::unwrap) {
        let copy = dir.path().join(entry.file_name());
        fs::copy(entry.path(), &copy).unwrap();
        fs::set_permissions(copy, fs::Permissions::from_mode(0o600)).unwrap();
    }
    let config = write_files(&binary("haystackd"), dir.path(), "check-config haystackd.toml");
    assert!(config.contains("bootstrap = \"restore\""), "{config}");
}

/// 0.7.0 wrote this directory, so never regenerate it. Its password file holds a salted hash, and `earlier` has a key.
#[test]
fn the_golden_backup_of_level_9_restores_a_confined_user_and_the_libraries() {
    let dir = tempfile::tempdir().unwrap();
    let backup = Path::new(env!("CARGO_MANIFEST_DIR")).join("golden/backup-level-9");
    let (successor, host) = check_successor(dir.path(), &backup, &backup.join("config/ca.crt"));
    let users = successor.order(&["user", "list"]);
    assert!(users.contains("in db 5") && users.contains("and a key"), "{users}");
    assert_eq!(query(&mut host.login(), "FCALL shared 1 kept"), Ok("shared value".to_owned()));

    let mut earlier = host.connect(&host.resp, "earlier:golden-password-of-earlier").unwrap();
    assert_eq!(query(&mut earlier, "SELECT 5"), Ok(()));
    assert_eq!(query(&mut earlier, "FCALL own 1 stock"), Ok("own 2".to_owned()));
}

/// Sets up a new cluster in `dir` from a scheduled backup, and restores that. Applications trust `ca`.
fn check_successor(dir: &Path, backup: &Path, ca: &Path) -> (Cluster, Host) {
    // The arguments of `write_files` cannot have spaces, but the checkout's path can.
    std::os::unix::fs::symlink(backup, dir.join("backup")).unwrap();
    let backup = backup.to_str().unwrap();
    write_files(&binary("haystackctl"), dir, "init --redis --from backup --dir new 127.0.0.1");
    // A password file is the operator's own addition to the config, which `init` does not copy.
    let password = Path::new(backup).join("config/password");
    if password.exists() {
        let copy = dir.join("new/password");
        fs::copy(password, &copy).unwrap();
        fs::set_permissions(copy, fs::Permissions::from_mode(0o600)).unwrap();
    }
    let mut successor = cluster(binary("haystackd"), 1, &dir.join("new"), &[]);
    let host = Host::new(&mut successor, "n1", &dir.join("new"), ca);
    successor.start_all();
    successor.order(&["restore", backup]);
    assert_eq!(query(&mut host.login(), "GET kept"), Ok("value".to_owned()));
    assert!(successor.order(&["user", "list"]).contains("earlier"));
    (successor, host)
}

#[test]
#[ignore = "tests/run upgrade"]
fn a_cluster_of_the_previous_release_keeps_its_files_and_is_then_run_from_one_place() {
    let temporary = tempfile::tempdir().unwrap();
    let dir = temporary.path();
    let old_ctl = &PREVIOUS.binary("haystackctl");
    let old = &PREVIOUS.binary("haystackd");
    write_files(old_ctl, dir, "init --redis --dir n1 --password-file - 127.0.0.1");
    let token = write_files(old, dir, "user add reader --file n1/users --rights read --prefix public/");
    write_files(old_ctl, dir, "bundle --dir n1");
    write_files(old_ctl, dir, "install n1/cluster.bundle --dir n2");
    write_files(old_ctl, dir, "install n1/cluster.bundle --dir n3");
    let mut cluster = cluster(old.clone(), 3, &dir.join("n1"), &[]);
    let hosts = NODES.map(|name| Host::new(&mut cluster, name, &dir.join(name), &dir.join("n1/ca.crt")));
    cluster.start_all();
    let addresses = cluster.addresses().join(",");
    let run_with = |key: &str, line: &str| -> Output {
        let mut command = Command::new(binary("haystackctl"));
        command.args(["--connect", &addresses, "--key-file", key]).args(line.split(' ')).current_dir(dir);
        feed(&mut command, b"battery-staple")
    };
    let ctl = |line: &str| {
        let output = run_with("n1/cluster.key", line);
        assert!(output.status.success(), "{line}: {}", text(&output.stderr));
        text(&output.stdout).trim().to_owned()
    };
    let refuses = |key, line: &str, reason: &str| {
        let output = run_with(key, line);
        assert!(!output.status.success() && text(&output.stderr).contains(reason), "{line}: {output:?}");
    };
    let until_status = |wanted: &str| {
        poll(wanted, || text(&run_with("n1/cluster.key", "status").stdout).contains(wanted).then_some(()))
    };
    assert_eq!(query(&mut hosts[0].login(), "SET kept value"), Ok(()));

    let run_old = |line| {
        write_files(
            old_ctl,
            dir,
            &format!("{line} --connect {addresses} --key-file n1/cluster.key --timeout 60"),
        )
    };
    fs::write(dir.join("n1/backup.conf"), format!("every = \"30d\"\ndir = {:?}", dir.join("backups")))
        .unwrap();
    run_old("user add earlier");
    run_old("backup --scheduled n1/backup.conf");

    cluster.use_haystackd(binary("haystackd"));
    for (name, host) in NODES.iter().zip(&hosts) {
        ctl("rolling-check --wait --timeout 120");
        cluster.stop(name);
        cluster.start(name);
        host.check_access(token.trim());
    }
    ctl("rolling-check --wait --timeout 120");
    ctl("upgrade finalize");

    let backups = || cluster.poll_json(&["status"], |status| status["backup"].is_object())["backup"].clone();
    assert!(backups()["age_s"].is_u64() && backups()["scheduled"] == true && backups()["overdue"] == false);
    ctl("backup --scheduled n1/backup.conf --timeout 60");
    poll("the schedule", || (backups()["every_s"] == 30 * 86_400).then_some(()));
    assert_eq!(backups()["overdue"], false);
    ctl("user remove earlier");
    ctl("user reset earlier --yes");
    let earliest = fs::read_dir(dir.join("backups")).unwrap().map(|entry| entry.unwrap().path()).min();
    check_successor(dir, &earliest.unwrap(), &dir.join("n1/ca.crt"));

    // Concurrent changes all take effect.
    let changes = [
        "config set pause_repairs yes",
        "config set max_concurrent_repairs 3",
        "config set repair_after 7min",
    ];
    let users = ["user add a", "user add b", "user add c", "config set memory_limit 100MiB"];
    thread::scope(|scope| {
        for line in changes.into_iter().chain(users) {
            scope.spawn(move || ctl(line));
        }
    });
    let settings = ctl("config get");
    for line in ["pause_repairs = yes", "repairs = 3", "repair_after = 7min", "memory_limit = 100MiB"] {
        assert!(settings.contains(line), "{settings}");
    }
    assert_eq!(ctl("user list").lines().count(), 6);
    let info: String = query(&mut hosts[2].login(), "INFO memory").unwrap();
    assert!(info.contains("maxmemory:104857600"), "{info}");
    fs::write(dir.join("limited.key"), ctl("key client --from n1/cluster.key --rights ra")).unwrap();
    refuses("limited.key", "user list", "`rwa`");

    // Two chosen passwords work side by side, and a node that was away learns of the revocation before it serves.
    ctl("user passwd default --password-file -");
    hosts
        .iter()
        .for_each(|host| drop((host.login(), host.connect(&host.resp, "default:battery-staple").unwrap())));
    cluster.stop("n3");
    ctl("user revoke default");
    ctl("user remove reader");
    refuses("n1/cluster.key", "key rotate --yes", "no answer from n3");
    cluster.start("n3");
    let check_logins = |host: &Host| {
        for revoked in [format!("default:{PASSWORD}"), format!("reader:{}", token.trim())] {
            poll("a refusal", || {
                let error = host.connect(&host.resp, &revoked).err().expect("a revoked password works");
                (error.kind() == redis::ErrorKind::AuthenticationFailed).then_some(())
            });
        }
        poll("the old data", || {
            let mut redis = host.connect(&host.resp, "default:battery-staple").ok()?;
            (query::<String>(&mut redis, "GET kept").ok()? == "value").then_some(())
        });
    };
    hosts.iter().rev().for_each(check_logins);

    // A rotation is resumed on a host that has only the old key. The daemons' own key files stay as they were.
    ctl("rolling-check --wait --timeout 120");
    assert!(run_with("n2/cluster.key", "key rotate --keep-old").status.success());
    until_status("2 of 3 steps");
    ctl("key rotate --yes");
    refuses("n1/admin.key", "get kept --timeout 1s", "");
    cluster.kill_all();
    NODES.iter().for_each(|name| cluster.start(name));
    hosts.iter().for_each(check_logins);

    // An edit of a file has no effect on a user that the cluster sets, and status says so.
    write_files(&binary("haystackd"), dir, "user passwd default --file n2/users");
    let config = fs::read_to_string(dir.join("n2/haystackd.toml")).unwrap();
    // The default, "auto", never means five.
    fs::write(dir.join("n2/haystackd.toml"), config + "resp_threads = 5\n").unwrap();
    cluster.signal("n2", "HUP");
    until_status("ignores what its files say about 1 user");
    until_status("1 change in its config that only a restart applies");
    check_logins(&hosts[1]);
    ctl("user reset default --yes");
    hosts.iter().for_each(|host| drop(host.login()));
}
