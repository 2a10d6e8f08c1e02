//! `init --join` asks the cluster for its storage mode.

use std::fs;
use std::net::UdpSocket;
use std::os::unix::fs::PermissionsExt as _;
use std::process::Command;
use std::sync::{Arc, Mutex};

use haystack_fake::Daemon;
use haystack_wire::keys::{KeyRing, new_cluster_key};
use haystack_wire::link::EndpointConfig;

use super::cluster::Cluster;
use crate::fixtures::durable;

const KEY: [u8; 32] = [5; 32];

/// A cluster in which these nodes are durable. Node 1 answers.
fn cluster(durable_nodes: &[u8]) -> Daemon<Cluster> {
    let mut cluster = Cluster::new();
    cluster.status = durable(cluster.status, durable_nodes);
    let keys = KeyRing::from_file_text(&new_cluster_key(KEY)).unwrap();
    let config = EndpointConfig { keys, ..haystack_fake::config(cluster.status.node) };
    Daemon::start(UdpSocket::bind("127.0.0.1:0").unwrap(), config, Arc::new(Mutex::new(cluster)))
}

/// The value of `durable` in the written config, and the standard error.
fn join(daemon: &Daemon<Cluster>, key: [u8; 32], flags: &[&str]) -> (Option<bool>, String) {
    let dir = tempfile::tempdir().unwrap();
    let key_file = dir.path().join("cluster.key");
    fs::write(&key_file, new_cluster_key(key)).unwrap();
    fs::set_permissions(&key_file, fs::Permissions::from_mode(0o600)).unwrap();
    let mut command = Command::new(env!("CARGO_BIN_EXE_haystackctl"));
    command.args(["init", "--join", &format!("localhost:{}", daemon.addr.port()), "--dir"]).arg(dir.path());
    let output = command.args(flags).output().unwrap();
    let said = String::from_utf8(output.stderr).unwrap();
    assert!(output.status.success(), "{said}");
    let config: toml::Table = fs::read_to_string(dir.path().join("haystackd.toml")).unwrap().parse().unwrap();
    (config.get("durable").and_then(toml::Value::as_bool), said)
}

#[test]
fn a_joining_node_is_in_memory_mode_only_if_all_members_are() {
    for (durable_nodes, expected) in [(&[][..], Some(false)), (&[1, 2, 3, 4], None), (&[3], None)] {
        let (setting, said) = join(&cluster(durable_nodes), KEY, &["--timeout", "10min"]);
        assert_eq!(setting, expected, "{durable_nodes:?}");
        assert_eq!(said.contains("in memory only"), expected.is_some(), "{said}");
        assert!(!said.contains("mode is unknown"), "{said}");
    }
    assert_eq!(join(&cluster(&[1, 2, 3, 4]), KEY, &["--in-memory"]).0, Some(false));
}

#[test]
fn a_joining_node_whose_cluster_is_silent_is_durable_and_warns() {
    let (setting, said) = join(&cluster(&[]), [6; 32], &["--timeout", "200ms"]);
    assert_eq!(setting, None);
    assert!(said.contains("mode is unknown") && said.contains("add `durable = false`"), "{said}");
}
