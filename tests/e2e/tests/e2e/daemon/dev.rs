//! `haystackd dev`: startup, restarts of killed daemons, shutdown and cleanup.

use std::net::UdpSocket;
use std::os::unix::fs::PermissionsExt as _;
use std::process::Command;

use haystack_e2e::process::{Process, haystackd, kill, outcome};
use haystack_e2e::{Dev, poll, ports};
use rustix::process::Signal;

fn dev_command(flags: &[&str]) -> Command {
    haystackd(&[&["dev", "--port", &ports::reserve().to_string()], flags].concat())
}

/// A cluster on reserved ports, with a directory of its own for temporary files.
fn cluster(nodes: u16) -> (Process, tempfile::TempDir) {
    let temp = tempfile::tempdir().unwrap();
    let nodes = nodes.to_string();
    let mut command = dev_command(&["--nodes", &nodes, "--partitions", "2"]);
    (Process::start(command.env("TMPDIR", temp.path())), temp)
}

/// Parses the daemons' process IDs from the output of `haystackd dev`.
fn pids(lines: &[String]) -> Vec<u32> {
    lines.iter().filter_map(|line| line.split_once("process ")?.1.parse().ok()).collect()
}

fn is_empty(dir: &tempfile::TempDir) -> bool {
    std::fs::read_dir(dir.path()).unwrap().next().is_none()
}

#[test]
fn dev_prints_usage_when_ready_and_removes_its_files_on_stop() {
    for signal in [Signal::INT, Signal::TERM] {
        let (dev, temp) = cluster(3);
        let lines = dev.until("ready after");
        assert_eq!(pids(&lines).len(), 3, "{lines:?}");
        let how = dev.until("status").join("\n");
        assert!(
            how.contains("haystackctl --connect 127.0.0.1:") && how.contains(" put greeting hello"),
            "{how}"
        );
        dev.signal(signal);
        let (status, _, err) = dev.end();
        assert_eq!(status.code(), Some(0), "{err}");
        assert!(is_empty(&temp));
    }
}

#[test]
fn encrypted_dev_cluster_prints_the_key_file_flag() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("key").display().to_string();
    std::fs::write(&file, haystack_wire::keys::new_cluster_key([3; 32])).unwrap();
    std::fs::set_permissions(&file, std::fs::Permissions::from_mode(0o600)).unwrap();
    let dev = Process::start(&mut dev_command(&["--partitions", "2", "--key-file", &file]));
    dev.until("ready after");
    assert!(dev.until("status").join("\n").contains(&format!("--key-file {file} status")));
}

#[test]
fn sigkill_of_dev_leaves_no_processes_or_files() {
    let (dev, temp) = cluster(3);
    dev.until("ready after");
    dev.signal(Signal::KILL);
    dev.end();
    assert!(is_empty(&temp));
}

#[test]
fn stopping_dev_before_it_is_ready_leaves_no_files() {
    let (dev, temp) = cluster(3);
    dev.until("process");
    dev.signal(Signal::TERM);
    assert_eq!(dev.end().0.code(), Some(0));
    assert!(is_empty(&temp));
}

#[test]
fn dev_restarts_a_killed_daemon_and_reports_the_repair() {
    let (dev, _temp) = cluster(3);
    let old = pids(&dev.until("ready after"));
    for (place, name) in ["n1", "n2"].into_iter().enumerate() {
        kill(old[place], Signal::KILL);
        let line = dev.until(name).pop().unwrap();
        assert!(line.contains("was killed by SIGKILL") && line.contains("Restarting it"), "{line}");
        assert!(!line.contains("DATA MAY BE LOST"), "{line}");
        let new = pids(&dev.until("process"));
        assert!(new.len() == 1 && new != [old[place]], "{new:?}");
        dev.until(&format!("every partition has all its replicas again, with {name}"));
    }
}

#[test]
fn dev_reports_each_stopped_daemon_and_exits_after_the_last() {
    let (dev, temp) = cluster(3);
    let pids = pids(&dev.until("ready after"));
    kill(pids[1], Signal::TERM);
    let line = dev.until("n2").pop().unwrap();
    assert!(line.contains("was stopped by SIGTERM") && line.contains("stays stopped"), "{line}");
    let outlook = "2 of 3 daemons are left: no data is lost and the cluster is available, but 2 of 2 partitions have a bare majority";
    assert!(line.contains(outlook), "{line}");
    kill(pids[0], Signal::TERM);
    let line = dev.until("n1").pop().unwrap();
    assert!(line.contains("DATA MAY BE LOST: 2 of 2 partitions have no majority"), "{line}");
    kill(pids[2], Signal::TERM);
    let (status, _, err) = dev.end();
    assert_eq!(status.code(), Some(69));
    assert!(err.contains("n3") && err.contains("the cluster and its data are gone"), "{err}");
    assert!(is_empty(&temp));
}

#[test]
fn dev_warns_of_data_loss_when_two_of_five_daemons_are_killed() {
    let temp = tempfile::tempdir().unwrap();
    let mut command = dev_command(&["--nodes", "5", "--partitions", "10"]);
    let dev = Process::start(command.env("TMPDIR", temp.path()));
    let pids = pids(&dev.until("ready after"));
    kill(pids[1], Signal::KILL);
    let line = dev.until("n2").pop().unwrap();
    // Each daemon holds replicas of six partitions.
    assert!(
        line.contains(
            "no data is lost and the cluster is available, but 6 of 10 partitions have a bare majority"
        ),
        "{line}"
    );
    kill(pids[0], Signal::KILL);
    let line = dev.until("n1").pop().unwrap();
    assert!(
        line.contains("DATA MAY BE LOST") && line.contains("of 10 partitions have no majority"),
        "{line}"
    );
}

#[test]
fn dev_names_sigterm_as_the_cause_of_a_stop() {
    let (dev, _temp) = cluster(3);
    let pids = pids(&dev.until("ready after"));
    kill(pids[1], Signal::TERM);
    let line = dev.until("daemons are left").pop().unwrap();
    assert!(line.contains("n2 (127.0.0.1:") && line.contains("was stopped by SIGTERM"), "{line}");
}

#[test]
fn dev_exits_with_69_if_its_port_is_in_use() {
    let taken = UdpSocket::bind("127.0.0.1:0").unwrap();
    let port = taken.local_addr().unwrap().port().to_string();
    let (code, out, err) = outcome(&["dev", "--nodes", "1", "--port", &port]);
    assert_eq!(code, 69, "{err}");
    assert!(err.contains(&format!("UDP port {port} is in use")) && err.contains("--port"), "{err}");
    assert_eq!(out, "");
}

#[test]
fn dev_reports_each_invalid_option_once() {
    assert_eq!(outcome(&["dev", "--nodes", "0"]).0, 2);
    assert_eq!(outcome(&["dev", "--nodes", "3", "--port", "65534"]).0, 2);
    let (code, _, err) = outcome(&["dev", "--nodes", "2", "--replicas", "3"]);
    assert_eq!(code, 2, "{err}");
    assert!(err.contains("--replicas 3") && err.contains("--nodes 3"), "{err}");
    for port in ["70000", "-1", "http"] {
        let (code, _, err) = outcome(&["dev", &format!("--port={port}")]);
        assert_eq!(code, 2, "{err}");
        assert!(err.contains("--port") && err.contains(port) && err.contains("1 to 65535"), "{err}");
    }
    let (code, _, err) = outcome(&["dev", "--port", "0", "--partitions", "0", "--log-level", "x"]);
    assert_eq!(code, 78, "{err}");
    assert_eq!((err.matches("--partitions").count(), err.matches("--log-level").count()), (1, 1), "{err}");
}

#[test]
fn users_and_the_value_limit_reach_the_daemons() {
    let dir = tempfile::tempdir().unwrap();
    let port = ports::reserve().to_string();
    let users = dir.path().join("users").display().to_string();
    let (_, token, _) = outcome(&["user", "add", "app", "--file", &users, "--prefix", "app:"]);
    let _dev = Dev::start(&["--nodes=1", "--resp-port", &port, "--resp-users", &users, "--value-limit=100"]);
    let client = redis::Client::open(format!("redis://127.0.0.1:{port}")).unwrap();
    let mut connection = client.get_connection().unwrap();
    redis::cmd("AUTH").arg(("app", token.trim())).exec(&mut connection).unwrap();
    let mut set = |key, bytes| redis::cmd("SET").arg((key, "x".repeat(bytes))).exec(&mut connection);
    poll("a write", || set("app:k", 100).ok());
    assert!(set("app:k", 101).unwrap_err().to_string().contains("100"));
    assert_eq!(set("other", 1).unwrap_err().code(), Some("NOPERM"));
}
