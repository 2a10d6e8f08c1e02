//! Smoke tests of the basic operations on a local cluster of three daemons.

use std::process::Command;

use haystack_e2e::{Dev, feed, poll, text};

/// Builds a `haystackctl` command with these arguments for the cluster under test.
pub(crate) type Ctl<'a> = &'a dyn Fn(&[&str]) -> Command;

#[test]
fn get_put_cas_and_delete_exit_with_documented_statuses() {
    let dev = Dev::start(&[]);
    check_exit_statuses(&|args| dev.ctl_command(args));
    assert_eq!(dev.stop(), Some(0));
}

pub(crate) fn check_exit_statuses(ctl: Ctl) {
    let cases: &[(&[&str], i32, Option<&str>)] = &[
        (&["get", "greeting"], 1, None),
        (&["put", "greeting", "hello"], 0, None),
        (&["get", "greeting"], 0, Some("hello")),
        (&["cas", "greeting", "--expect", "hello", "salut"], 0, None),
        (&["cas", "greeting", "--expect", "hello", "hallo"], 1, None),
        (&["cas", "greeting", "--absent", "hallo"], 1, None),
        (&["get", "greeting"], 0, Some("salut")),
        (&["delete", "greeting"], 0, None),
        (&["get", "greeting"], 1, None),
        (&["cas", "greeting", "--absent", "again"], 0, None),
        (&["get", "greeting"], 0, Some("again")),
        (&["wait", "--ready"], 0, None),
        (&["no-such-command"], 2, None),
        (&["get"], 2, None),
    ];
    for (args, code, expected) in cases {
        let output = ctl(args).output().unwrap();
        let said = format!("{args:?}: {}{}", text(&output.stdout), text(&output.stderr));
        assert_eq!(output.status.code(), Some(*code), "{said}");
        if let Some(expected) = expected {
            assert_eq!(text(&output.stdout).trim_end(), *expected, "{said}");
        }
    }
    poll("a healthy status", || ctl(&["status"]).output().unwrap().status.success().then_some(()));
}

#[test]
fn binary_value_is_readable_through_every_daemon() {
    let dev = Dev::start(&["--nodes", "3"]);
    let addresses = Vec::from_iter(dev.daemons.values().map(|(addr, _)| addr.clone()));
    check_binary_value(&|args| dev.ctl_command(args), &addresses);
    assert_eq!(dev.stop(), Some(0));
}

pub(crate) fn check_binary_value(ctl: Ctl, addresses: &[String]) {
    let value: Vec<u8> = (0..=255).collect();
    let output = feed(&mut ctl(&["put", "bytes", "-"]), &value);
    assert_eq!(output.status.code(), Some(0), "{}", text(&output.stderr));
    for addr in addresses {
        // A daemon that is not the leader forwards the request.
        let output = ctl(&["get", "bytes", "--connect", addr]).output().unwrap();
        assert_eq!(output.status.code(), Some(0), "{}", text(&output.stderr));
        assert_eq!(output.stdout, value, "through {addr}");
    }
}

#[test]
fn unreachable_cluster_error_names_the_address() {
    let mut command = Command::new(haystack_e2e::binary("haystackctl"));
    let output = command.args(["--connect", "127.0.0.1:9", "--timeout", "1", "get", "k"]).output().unwrap();
    assert_eq!(output.status.code(), Some(5));
    assert!(text(&output.stderr).contains("127.0.0.1:9"), "{}", text(&output.stderr));
}

#[test]
fn encrypted_cluster_serves_only_clients_with_a_key() {
    let dir = tempfile::tempdir().unwrap();
    let key = dir.path().join("cluster.key");
    let output = Command::new(haystack_e2e::binary("haystackctl")).args(["key", "new"]).output().unwrap();
    assert_eq!(output.status.code(), Some(0), "{}", text(&output.stderr));
    std::fs::write(&key, &output.stdout).unwrap();
    let mode = std::os::unix::fs::PermissionsExt::from_mode(0o600);
    std::fs::set_permissions(&key, mode).unwrap();
    let file = key.to_str().unwrap();
    let dev = Dev::start(&["--key-file", file]);
    assert_eq!(dev.ctl(&["--timeout", "1", "put", "k", "v"]).status.code(), Some(5), "without a key");
    let output = dev.ctl(&["--key-file", file, "put", "k", "v"]);
    assert_eq!(output.status.code(), Some(0), "{}", text(&output.stderr));
    let output = dev.ctl(&["--key-file", file, "get", "k"]);
    assert_eq!(output.stdout, b"v", "{}", text(&output.stderr));
    assert_eq!(dev.stop(), Some(0));
}
