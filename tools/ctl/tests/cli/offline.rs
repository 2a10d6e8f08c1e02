//! Runs `haystackctl` without a cluster, and checks its output and exit status.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Command, Output, Stdio};

/// A loopback address without a listener: the port of the discard service.
const NOBODY: &str = "127.0.0.1:9";

fn ctl(args: &[&str]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_haystackctl")).args(args).stdin(Stdio::null()).output().unwrap()
}

fn said(output: &Output) -> String {
    String::from_utf8(output.stderr.clone()).unwrap()
}

fn write(path: &Path, text: &str) -> String {
    fs::write(path, text).unwrap();
    fs::set_permissions(path, PermissionsExt::from_mode(0o600)).unwrap();
    path.to_str().unwrap().to_owned()
}

#[test]
fn help_and_version_print_to_standard_output_and_exit_with_0() {
    for args in [&["--help"][..], &["-V"], &["load", "--help"], &["key", "client", "-h"]] {
        let output = ctl(args);
        assert_eq!(output.status.code(), Some(0), "{args:?}");
        assert!(!output.stdout.is_empty() && output.stderr.is_empty(), "{args:?}");
    }
}

#[test]
fn a_wrong_command_line_exits_with_2_and_says_so_on_standard_error() {
    for args in [&[][..], &["go"], &["get"], &["status", "--timeout", "x"], &["cas", "k", "v"]] {
        let output = ctl(args);
        assert_eq!(output.status.code(), Some(2), "{args:?}");
        assert!(output.stdout.is_empty() && said(&output).starts_with("haystackctl: "), "{args:?}");
    }
}

#[test]
fn without_a_daemon_every_command_exits_with_5_in_time_and_names_the_address() {
    let dir = tempfile::tempdir().unwrap();
    let file = write(&dir.path().join("lines"), "a\tb\n");
    let commands: &[&[&str]] = &[
        &["get", "k"],
        &["get", "k", "--stale"],
        &["put", "k", "v"],
        &["delete", "k"],
        &["cas", "k", "--absent", "v"],
        &["status"],
        &["members"],
        &["partitions", "--of", "n1"],
        &["coordinator"],
        &["where", "k"],
        &["events"],
        &["events", "--follow"],
        &["wait", "--ready"],
        &["load", &file],
        &["dump"],
        &["drain", "n1"],
        &["keep", "n1"],
        &["remove", "n1", "--wait"],
        &["replace", "n1", "n2", "--plan"],
        &["rebalance"],
        &["set", "replicas", "5"],
        &["split", "1"],
        &["transfer-leader", "1", "n1"],
        &["plans"],
        &["plans", "--wait"],
        &["abort", "1"],
        &["config", "get"],
        &["config", "set", "pause_repairs", "yes"],
        &["rolling-check", "--wait"],
        &["found", "--abandon-old-data", "--yes"],
    ];
    for args in commands {
        let output = ctl(&[&["--connect", NOBODY, "--timeout", "0.1"], *args].concat());
        assert_eq!(output.status.code(), Some(5), "{args:?}: {}", said(&output));
        assert!(output.stdout.is_empty() && said(&output).contains(NOBODY), "{args:?}: {}", said(&output));
        let output = ctl(&[&["--connect", NOBODY, "--timeout", "0.1", "--json"], *args].concat());
        assert_eq!(output.status.code(), Some(5), "{args:?}");
        let json: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
        assert_eq!(json["error"]["kind"], "unreachable", "{args:?}");
    }
}

#[test]
fn an_unresolvable_host_name_is_reported_as_unreachable() {
    let output = ctl(&["--connect", "no..host", "get", "k"]);
    assert_eq!(output.status.code(), Some(5));
    assert!(said(&output).contains("looking up"), "{}", said(&output));
}

#[test]
fn a_cluster_key_is_generated_and_a_client_key_is_derived_from_it() {
    let dir = tempfile::tempdir().unwrap();
    let output = ctl(&["key", "new"]);
    let text = String::from_utf8(output.stdout).unwrap();
    assert!(text.starts_with("haystack-cluster-key-1 ") && text.ends_with('\n'), "{text}");
    let cluster = write(&dir.path().join("cluster.key"), &text);
    let output = ctl(&["key", "client", "--from", &cluster, "--rights", "wr", "--json"]);
    let json: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
    let client = json["key"].as_str().unwrap();
    assert!(client.starts_with("haystack-client-key-1 rw "), "{client}");
    // No key can be derived from a client key.
    let client = write(&dir.path().join("client.key"), client);
    let output = ctl(&["key", "client", "--from", &client, "--rights", "r"]);
    assert_eq!(output.status.code(), Some(2));
    assert!(said(&output).contains(&client), "{}", said(&output));
}

#[test]
fn errors_name_the_unusable_file() {
    let dir = tempfile::tempdir().unwrap();
    let bad = write(&dir.path().join("bad.key"), "no key\n");
    for args in [
        &["--key-file", &bad, "get", "k"][..],
        &["get", "k", "--key-file", "/nowhere/key"],
        &["load", "/nowhere/lines"],
        &["load", dir.path().to_str().unwrap()],
    ] {
        let output = ctl(args);
        assert_eq!(output.status.code(), Some(2), "{args:?}: {}", said(&output));
        let file = args.iter().find(|arg| arg.starts_with('/')).unwrap();
        assert!(said(&output).contains(*file), "{args:?}: {}", said(&output));
    }
    let good = write(&dir.path().join("good.key"), &String::from_utf8(ctl(&["key", "new"]).stdout).unwrap());
    fs::set_permissions(&good, PermissionsExt::from_mode(0o644)).unwrap();
    let output = ctl(&["key", "client", "--from", &good, "--rights", "r"]);
    assert_eq!(output.status.code(), Some(0));
    assert!(said(&output).contains("chmod o="), "{}", said(&output));
}

#[test]
fn found_fails_without_a_reachable_daemon_or_the_abandon_flag() {
    // The confirmation prompt names the daemons, so it comes after contacting them. Here none answers, and the command
    // fails before prompting.
    let output = ctl(&["--connect", NOBODY, "--timeout", "0.2", "found", "--abandon-old-data"]);
    assert_eq!(output.status.code(), Some(5));
    let output = ctl(&["found"]);
    assert_eq!(output.status.code(), Some(2));
}

#[test]
fn a_closed_output_pipe_ends_the_command_quietly() {
    let mut child = Command::new(env!("CARGO_BIN_EXE_haystackctl"))
        .arg("--help")
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    drop(child.stdout.take());
    let output = child.wait_with_output().unwrap();
    assert_eq!((output.status.code(), said(&output)), (Some(0), String::new()));
}

#[test]
fn init_writes_config_and_keys_and_never_overwrites_them() {
    let dir = tempfile::tempdir().unwrap();
    let at = dir.path().to_str().unwrap();
    let mode = |name: &str| fs::metadata(dir.path().join(name)).unwrap().permissions().mode() & 0o777;
    let refused = |args: &[&str], why: &str| {
        let output = ctl(&[&["init", "--dir", at], args].concat());
        assert_eq!(output.status.code(), Some(2), "{args:?}");
        assert!(said(&output).contains(why), "{args:?}: {}", said(&output));
    };
    refused(&["10.0.0.1", "10.0.0.2", "10.0.0.1:7400"], "listed twice");
    refused(&["10.0.0.1", "127.0.0.1"], "no other host can reach");
    refused(&["10.0.0.256"], "invalid address");
    refused(&["0.0.0.0"], "not a unicast address");
    refused(&["--join", "10.0.0.1"], "copy it from 10.0.0.1 first");
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0, "a refusal wrote something");

    let output = ctl(&["init", "--dir", at, "n1.example", "n2.example", "n3.example"]);
    assert_eq!(output.status.code(), Some(0), "{}", said(&output));
    assert!(String::from_utf8(output.stdout).unwrap().contains("scp -p"));
    assert_eq!((mode("haystackd.toml"), mode("cluster.key"), mode("admin.key")), (0o644, 0o640, 0o600));
    let config = fs::read_to_string(dir.path().join("haystackd.toml")).unwrap();
    assert!(config.contains("founders = [\"n1.example\", \"n2.example\", \"n3.example\"]"), "{config}");
    assert!(config.lines().any(|line| line == "# resp = \"127.0.0.1:6379\""), "{config}");
    refused(&["10.0.0.1"], "haystackd.toml already exists");
    refused(&["--join", "10.0.0.1"], "haystackd.toml already exists");
    assert_eq!(fs::read_to_string(dir.path().join("haystackd.toml")).unwrap(), config);

    fs::remove_file(dir.path().join("haystackd.toml")).unwrap();
    refused(&["10.0.0.1"], "cluster.key already exists");

    let other = dir.path().join("other");
    assert!(ctl(&["init", "--dir", other.to_str().unwrap(), "--in-memory", "127.0.0.1"]).status.success());
    let config = fs::read_to_string(other.join("haystackd.toml")).unwrap();
    assert!(config.lines().any(|line| line == "durable = false"), "{config}");
}

#[test]
fn environment_variables_supply_the_default_addresses_and_key_file() {
    let run = |args: &[&str]| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_haystackctl"));
        command.args(args).env("HAYSTACK_CONNECT", NOBODY).env("HAYSTACK_KEY_FILE", "/nowhere/key");
        command.stdin(Stdio::null()).output().unwrap()
    };
    assert!(said(&run(&["status"])).contains("/nowhere/key"));
    assert_eq!(run(&["key", "new"]).status.code(), Some(0), "it needs no key");
    let dir = tempfile::tempdir().unwrap();
    let key = write(&dir.path().join("key"), &String::from_utf8(ctl(&["key", "new"]).stdout).unwrap());
    assert!(said(&run(&["get", "k", "--timeout", "0.1", "--key-file", &key])).contains(NOBODY));
}

#[test]
fn key_rotation_accepts_its_three_steps_only_in_order() {
    let dir = tempfile::tempdir().unwrap();
    let made = |name: &str, args: &[&str]| {
        let line = String::from_utf8(ctl(args).stdout).unwrap();
        (write(&dir.path().join(name), &line), line)
    };
    let [(old, a), (new, b), (third, _)] = ["old", "new", "third"].map(|name| made(name, &["key", "new"]));
    let (client, _) = made("client", &["key", "client", "--from", &old, "--rights", "r"]);
    let ring = write(&dir.path().join("ring"), &format!("# ours\n{a}"));
    fs::set_permissions(&ring, PermissionsExt::from_mode(0o640)).unwrap();
    let link = dir.path().join("link");
    std::os::unix::fs::symlink(&ring, &link).unwrap();
    let ab = format!("{a}{b}");
    let ba = format!("{b}{a}");
    for (step, key, status, holds) in [
        ("use", &new, 3, &a),
        ("add", &client, 2, &a),
        ("add", &new, 0, &ab),
        ("add", &new, 0, &ab),
        ("add", &third, 3, &ab),
        ("use", &ring, 2, &ab),
        ("remove", &old, 3, &ab),
        ("use", &new, 0, &ba),
        ("use", &new, 0, &ba),
        ("remove", &third, 3, &ba),
        ("remove", &old, 0, &b),
        ("remove", &old, 0, &b),
        ("remove", &new, 3, &b),
    ] {
        let output = ctl(&["key", step, key, "--ring", link.to_str().unwrap()]);
        assert_eq!(output.status.code(), Some(status), "{step} {key}: {}", said(&output));
        assert_eq!(fs::read_to_string(&ring).unwrap(), format!("# ours\n{holds}"), "{step} {key}");
    }
    assert_eq!(fs::metadata(&ring).unwrap().permissions().mode() & 0o777, 0o640);
    assert_eq!(ctl(&["key", "add", &new, "--ring", &client]).status.code(), Some(2));
}
