//! A Redis password closes a native port without a key to the other accounts of the host.

use std::fs::{self, File};
use std::os::unix::process::CommandExt as _;
use std::process::{Command, Stdio};

use haystack_e2e::{Cluster, binary, ports, text};

const NOBODY: u32 = 65534;

/// `haystackctl get session` as another account, which may be unable to reach the program by its path.
fn get_as_nobody(cluster: &Cluster, name: &str) -> Command {
    let mut command = Command::new("/proc/self/fd/0");
    command.stdin(File::open(binary("haystackctl")).unwrap()).uid(NOBODY).gid(NOBODY).current_dir("/");
    command.args(["--connect", &cluster.address(name), "--timeout", "120", "get", "session"]);
    command
}

fn assert_open(cluster: &Cluster, name: &str) {
    assert_eq!(text(&get_as_nobody(cluster, name).output().unwrap().stdout), "alice");
}

fn assert_closed(cluster: &Cluster, name: &str) {
    let mut client = get_as_nobody(cluster, name).stdout(Stdio::piped()).spawn().unwrap();
    let log = cluster.until_logged(name, "refusing another account");
    assert!(log.contains("set `key_file`"), "{log}");
    client.kill().unwrap();
    assert_eq!(text(&client.wait_with_output().unwrap().stdout), "");
    assert_eq!(cluster.order(&["get", "session", "--connect", &cluster.address(name)]), "alice");
}

/// Three nodes without a key. Only the first has a Redis port, which has these flags.
fn start(all: &[&str], first: &[&str]) -> Cluster {
    let mut cluster = Cluster::unstarted(3, all);
    cluster.add_flags("n1", &[&["--resp", &ports::address()], first].concat());
    cluster.start_all();
    cluster.order(&["put", "session", "alice"]);
    cluster
}

#[test]
#[ignore = "tests/run e2e: needs root"]
fn password_of_one_node_closes_all_native_ports_unless_they_are_declared_open() {
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&file, "hunter2").unwrap();
    let password = ["--resp-password-file", file.path().to_str().unwrap()];
    let cluster = start(&[], &password);
    assert_closed(&cluster, "n1");
    assert_closed(&cluster, "n3");
    assert_open(&start(&["--insecure-listen-without-key=yes-i-know"], &password), "n1");
}

#[test]
#[ignore = "tests/run e2e: needs root"]
fn user_that_is_added_at_run_time_closes_all_native_ports() {
    let cluster = start(&[], &[]);
    assert_open(&cluster, "n2");
    cluster.order(&["user", "add", "web"]);
    assert_closed(&cluster, "n1");
    assert_closed(&cluster, "n2");
}
