//! The basic operations on a local cluster of three daemons.

use std::process::Command;

use haystack_e2e::process::haystackd;
use haystack_e2e::smoke::{check_binary_value, check_exit_statuses};
use haystack_e2e::{Dev, ports, text};
use redis::TypedCommands as _;

#[test]
fn get_put_cas_and_delete_exit_with_documented_statuses() {
    let dev = Dev::start(&[]);
    check_exit_statuses(&|args| dev.ctl_command(args));
    assert_eq!(dev.stop(), Some(0));
}

#[test]
fn binary_value_is_readable_through_every_daemon() {
    let dev = Dev::start(&["--nodes", "3"]);
    let addresses = Vec::from_iter(dev.daemons.values().map(|(addr, _)| addr.clone()));
    check_binary_value(&|args| dev.ctl_command(args), &addresses);
    assert_eq!(dev.stop(), Some(0));
}

#[test]
fn redis_and_native_clients_share_keys_that_outlast_a_restart_with_a_data_directory() {
    let dir = tempfile::tempdir().unwrap();
    let [native_port, port] = [(); 2].map(|()| ports::reserve().to_string());
    let args =
        ["dev", "--data-dir", dir.path().to_str().unwrap(), "--port", &native_port, "--resp-port", &port];
    let client = redis::Client::open(format!("redis://127.0.0.1:{port}")).unwrap();
    let dev = Dev::spawn(&mut haystackd(&args));
    client.get_connection().unwrap().set("greeting", "hello").unwrap();
    assert_eq!(dev.ctl(&["get", "greeting"]).stdout, b"hello");
    assert_eq!(dev.stop(), Some(0));

    let dev = Dev::spawn(&mut haystackd(&args));
    assert_eq!(client.get_connection().unwrap().get("greeting").unwrap().as_deref(), Some("hello"));
    assert_eq!(dev.stop(), Some(0));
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
