//! The daemon keeps serving, and can be stopped, while a log reader, systemd, the disk or an HTTP client stalls.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::os::fd::OwnedFd;
use std::os::unix::net::{UnixDatagram, UnixStream};
use std::path::Path;
use std::process::Command;

use haystack_e2e::ports;
use rustix::fs::{CWD, Mode, mkfifoat};

use super::run::{alone, args, member};
use haystack_e2e::process::{Process, TIMEOUT, haystackd};

/// Returns a stream with a full buffer, and its reading end. Writes block while the reading end stays open and unread.
fn full_stream() -> (OwnedFd, UnixStream) {
    let (mut writer, reader) = UnixStream::pair().unwrap();
    writer.set_nonblocking(true).unwrap();
    while writer.write(&[0; 4096]).is_ok() {}
    writer.set_nonblocking(false).unwrap();
    (writer.into(), reader)
}

/// Blocks the next write of the identity file: opening a FIFO waits for a reader.
fn stall_disk(state: &Path) {
    mkfifoat(CWD, state.join("life.next"), Mode::RWXU).unwrap();
}

fn notify_socket(command: &mut Command, dir: &Path) -> UnixDatagram {
    let systemd = UnixDatagram::bind(dir.join("notify")).unwrap();
    systemd.set_read_timeout(Some(TIMEOUT)).unwrap();
    command.env("NOTIFY_SOCKET", dir.join("notify"));
    systemd
}

fn wait_for_start(systemd: &UnixDatagram) {
    let mut message = [0; 7];
    while &message != b"READY=1" {
        systemd.recv(&mut message).unwrap();
    }
}

fn metrics_addr(command: &mut Command) -> String {
    let addr = ports::address();
    command.args(["--metrics", &addr]);
    addr
}

fn assert_healthy(addr: &str) {
    let mut stream = TcpStream::connect(addr).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    stream.write_all(b"GET /healthz HTTP/1.1\r\n\r\n").unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    assert!(response.starts_with("HTTP/1.1 200"), "{response}");
}

#[test]
fn blocked_stderr_does_not_prevent_a_stop() {
    let dir = tempfile::tempdir().unwrap();
    let (stderr, _unread) = full_stream();
    let mut command = haystackd(&args(&alone(ports::reserve(), dir.path())));
    let systemd = notify_socket(&mut command, dir.path());
    let daemon = Process::start(command.stderr(stderr));
    wait_for_start(&systemd);
    daemon.stop();
}

#[test]
fn blocked_stderr_does_not_prevent_an_error_exit() {
    let (stderr, _unread) = full_stream();
    assert_eq!(Process::start(haystackd(&["go"]).stderr(stderr)).end().0.code(), Some(2));
}

#[test]
fn full_notify_socket_does_not_block_startup_and_ready_is_sent_later() {
    let dir = tempfile::tempdir().unwrap();
    let mut command = haystackd(&args(&alone(ports::reserve(), dir.path())));
    let systemd = notify_socket(&mut command, dir.path());
    // Use a new socket for each datagram, so that the receiver's queue fills up before any sender's buffer does.
    let sender = || UnixDatagram::unbound().inspect(|socket| socket.set_nonblocking(true).unwrap()).unwrap();
    while sender().send_to(b"x", dir.path().join("notify")).is_ok() {}
    let daemon = Process::start(&mut command);
    daemon.logs_until("member of the cluster");
    wait_for_start(&systemd);
}

#[test]
fn a_stalled_disk_at_start_up_is_logged_and_does_not_prevent_a_stop() {
    let dir = tempfile::tempdir().unwrap();
    stall_disk(dir.path());
    let daemon = Process::start(&mut haystackd(&args(&alone(ports::reserve(), dir.path()))));
    daemon.logs_until("waiting for the state directory");
    daemon.stop();
}

#[test]
fn a_slow_replay_extends_the_start_timeout_and_can_be_stopped() {
    let dir = tempfile::tempdir().unwrap();
    let state = dir.path().join("state");
    let mut flags = alone(ports::reserve(), &state);
    flags.push("--durable=true".to_owned());
    let first = Process::start(&mut haystackd(&args(&flags)));
    first.logs_until("ready: ");
    first.stop();

    // This stalls the startup after the log replay, when the daemon rewrites its identity file.
    stall_disk(&state);
    let mut command = haystackd(&args(&flags));
    let systemd = notify_socket(&mut command, dir.path());
    let daemon = Process::start(&mut command);
    let mut message = [0; 64];
    while !message.starts_with(b"EXTEND_TIMEOUT_USEC=") {
        systemd.recv(&mut message).unwrap();
        assert!(!message.starts_with(b"READY=1"));
    }
    daemon.logs_until("replaying the state directory");
    daemon.stop();
}

#[test]
fn a_stalled_disk_does_not_stall_the_event_loop() {
    let dir = tempfile::tempdir().unwrap();
    let addrs = [(); 2].map(|()| ports::address());
    let mut command = member(dir.path(), &addrs, 0);
    let metrics = metrics_addr(&mut command);
    let first = Process::start(&mut command);
    first.logs_until("listening");
    stall_disk(&dir.path().join("n0"));
    let _second = Process::start(&mut member(dir.path(), &addrs, 1));
    let log = first.logs_until("identity file write is slow").concat();
    assert!(!log.contains("member of the cluster"), "the bootstrap vote is not durable yet: {log}");
    assert_healthy(&metrics);
    first.stop();
}

#[test]
fn idle_and_slow_http_connections_do_not_block_health_checks() {
    let dir = tempfile::tempdir().unwrap();
    let mut command = haystackd(&args(&alone(ports::reserve(), dir.path())));
    let metrics = metrics_addr(&mut command);
    let daemon = Process::start(&mut command);
    daemon.logs_until("member of the cluster");
    let mut held = Vec::new();
    for sent in ["", "GET /hea", "GET /metrics HTTP/1.1\r\n\r\n", "", ""] {
        for _ in 0..100 {
            let mut stream = TcpStream::connect(&metrics).unwrap();
            stream.write_all(sent.as_bytes()).unwrap();
            held.push(stream);
        }
        assert_healthy(&metrics);
    }
    held[0].set_nonblocking(true).unwrap();
    assert_eq!(held[0].read(&mut [0]).unwrap(), 0, "the oldest connection was closed");
}

#[test]
#[ignore = "tests/run e2e: needs strace"]
fn the_parents_of_a_new_state_directory_are_synced() {
    let dir = tempfile::tempdir().unwrap();
    let top = dir.path().canonicalize().unwrap();
    // The daemon exits once it has prepared the directory, because its port is taken.
    let taken = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    let mut strace = Command::new("strace");
    strace.args(["-f", "-y", "-e", "trace=fsync"]).arg(haystack_e2e::binary("haystackd"));
    let output = strace.args(alone(taken.local_addr().unwrap().port(), &top.join("a/b"))).output().unwrap();
    let trace = String::from_utf8(output.stderr).unwrap();
    for parent in [top.join("a"), top] {
        assert!(trace.contains(&format!("<{}>", parent.display())), "{trace}");
    }
}
