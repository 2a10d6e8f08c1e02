//! Hosts with several daemons: the files of `init --instances`, and stops of a whole host.

use std::fs;
use std::path::Path;

use haystack_e2e::process::outcome;
use haystack_e2e::{Cluster, ctl_command, text};

/// Runs `init`, and returns its error message if it fails.
fn init(dir: &Path, args: &str) -> Result<(), String> {
    let output =
        ctl_command("127.0.0.1", &["init", "--dir"]).arg(dir).args(args.split(' ')).output().unwrap();
    if output.status.success() { Ok(()) } else { Err(text(&output.stderr)) }
}

/// The value that a daemon with this config file uses for a key.
fn effective(file: &Path, key: &str) -> String {
    let (code, settings, error) = outcome(&["check-config", file.to_str().unwrap()]);
    assert_eq!(code, 0, "{error}");
    let value = settings.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix(" = "));
    value.unwrap().trim_matches('"').to_owned()
}

#[test]
fn instances_share_a_host_and_its_memory_but_no_name_port_or_directory() {
    let dir = tempfile::tempdir().unwrap();
    init(dir.path(), "--instances 2 127.0.0.1:7500").unwrap();
    let [first, second] = ["instance-1.toml", "instance-2.toml"].map(|name| dir.path().join(name));
    for key in ["name", "listen", "advertise", "metrics", "state_dir"] {
        assert_ne!(effective(&first, key), effective(&second, key));
    }
    for key in ["host", "founders", "memory_limit"] {
        assert_eq!(effective(&first, key), effective(&second, key));
    }
    assert_eq!(effective(&second, "advertise"), "127.0.0.1:7501");

    let config = fs::read_to_string(&second).unwrap();
    fs::write(&second, config.replace("2/2", "2/1000000")).unwrap();
    assert_eq!(effective(&second, "memory_limit"), "1MiB");
    for invalid in ["0/0", "3/2", "2"] {
        fs::write(&second, config.replace("2/2", invalid)).unwrap();
        assert!(outcome(&["check-config", second.to_str().unwrap()]).2.contains("second of four"));
    }
}

#[test]
fn the_daemon_takes_the_replication_factor_and_the_number_of_partitions_from_init() {
    let dir = tempfile::tempdir().unwrap();
    init(dir.path(), "--replicas 1 --partitions 12 127.0.0.1:7500").unwrap();
    let file = dir.path().join("haystackd.toml");
    assert_eq!(["replicas", "partitions"].map(|key| effective(&file, key)), ["1", "12"]);
}

#[test]
fn failed_or_repeated_init_changes_no_file() {
    let dir = tempfile::tempdir().unwrap();
    let files = || {
        let paths = fs::read_dir(&dir).unwrap().map(|entry| entry.unwrap().path());
        paths.map(|path| (fs::read(&path).unwrap(), path)).collect::<std::collections::BTreeSet<_>>()
    };
    let refuses = |args, expected| {
        let before = files();
        let error = init(dir.path(), args).unwrap_err();
        assert!(error.contains(expected), "{args}: {error}");
        assert_eq!(files(), before);
    };
    refuses("--instances 0 a", "from 1 to 32");
    refuses("--instances 22 a b c", "at most 64");
    refuses("--instances 2 a:65535", "lower port");
    refuses("--instances 2 a:7400 a:7401", "each host once");
    fs::write(dir.path().join("instance-3.next"), "").unwrap();
    refuses("--instances 3 a b c", "cannot write");

    init(dir.path(), "--instances 2 a b c").unwrap();
    for args in ["--instances 4 a b c", "a b c", "--join localhost", "--join --instances 1 localhost"] {
        refuses(args, "already exists");
    }
}

const HOSTS: [(&str, [&str; 2]); 3] = [("a", ["n1", "n2"]), ("b", ["n3", "n4"]), ("c", ["n5", "n6"])];

fn three_hosts_in_memory_mode() -> Cluster {
    let mut cluster = Cluster::unstarted(6, &["--partitions", "6", "--durable=false"]);
    for (host, names) in HOSTS {
        names.into_iter().for_each(|name| cluster.add_flags(name, &["--host", host]));
    }
    cluster.start_all();
    cluster
}

fn stop_together(cluster: &mut Cluster, names: [&str; 2]) {
    names.into_iter().for_each(|name| cluster.signal(name, "TERM"));
    names.into_iter().for_each(|name| assert_eq!(cluster.until_exit(name).0, Some(0)));
}

#[test]
#[ignore = "tests/run e2e"]
fn hosts_in_memory_mode_restart_one_after_another_without_losing_a_key() {
    let mut cluster = three_hosts_in_memory_mode();
    (0..20).for_each(|key| drop(cluster.order(&["put", &format!("k{key}"), "v"])));
    for (host, names) in HOSTS {
        cluster.order(&["rolling-check", "--wait", "--timeout", "60", "--host", host]);
        stop_together(&mut cluster, names);
        names.into_iter().for_each(|name| cluster.start(name));
    }
    assert_eq!(text(&cluster.ctl(&["list", "k"]).stdout).lines().count(), 20);
}

#[test]
fn stopping_host_does_not_wait_for_a_repair_that_host_separation_forbids() {
    let mut cluster = three_hosts_in_memory_mode();
    HOSTS[2].1.into_iter().for_each(|name| cluster.kill(name));
    stop_together(&mut cluster, HOSTS[0].1);
    for name in HOSTS[0].1 {
        assert!(!cluster.log(name).contains("repair did not finish in time"));
    }
}

#[test]
fn init_prints_the_memory_limit_that_the_daemon_derives() {
    for (args, file) in [(&[][..], "haystackd.toml"), (&["--instances", "2"], "instance-2.toml")] {
        let dir = tempfile::tempdir().unwrap();
        let mut command = ctl_command("127.0.0.1", &["init", "127.0.0.1:7500", "--dir"]);
        let said = String::from_utf8(command.arg(dir.path()).args(args).output().unwrap().stdout).unwrap();
        let limit = effective(&dir.path().join(file), "memory_limit");
        assert!(said.contains(&format!("stores up to {limit} of data")), "{limit}: {said}");
    }
}
