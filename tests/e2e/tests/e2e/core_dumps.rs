//! Programs that hold keys and data write no core dump, whatever the resource limit allows.

use std::net::UdpSocket;
use std::os::unix::process::ExitStatusExt as _;
use std::time::Duration;

use haystack_e2e::{binary, ports, process, signal};

/// Runs a program with an address as its last argument, and aborts it once it has sent a datagram there.
fn assert_no_core_dump(program: &str, args: &[&str]) {
    let dir = tempfile::tempdir().unwrap();
    let peer = UdpSocket::bind("127.0.0.1:0").unwrap();
    peer.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
    let mut child = process::command("/bin/sh")
        .args(["-ec", "ulimit -c \"$(ulimit -Hc)\"; exec \"$@\"", "sh"])
        .arg(binary(program))
        .args(args)
        .arg(peer.local_addr().unwrap().to_string())
        .env_remove("HAYSTACK_DUMPABLE")
        .current_dir(&dir)
        .spawn()
        .unwrap();
    let received = peer.recv(&mut [0; 2048]);
    signal(child.id(), "ABRT");
    let status = child.wait().unwrap();
    received.unwrap();
    assert!(status.signal().is_some() && !status.core_dumped(), "{program}: {status}");
}

#[test]
fn the_daemon_dumps_no_core() {
    let listen = ports::address();
    assert_no_core_dump("haystackd", &["run", "--state-dir", "state", "--listen", &listen, "--seeds"]);
}

#[test]
fn haystackctl_dumps_no_core() {
    assert_no_core_dump("haystackctl", &["get", "key", "--timeout", "60", "--connect"]);
}
