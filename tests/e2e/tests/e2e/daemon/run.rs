//! Output, signal handling and exit statuses of `haystackd run` and `check-config`.

use std::net::UdpSocket;
use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::process::Command;

use haystack_e2e::process::{Process, TIMEOUT, haystackd, outcome};
use haystack_e2e::{Cluster, Place, binary, poll, ports};
use rustix::process::Signal;

/// The arguments that start a single-node cluster.
pub(crate) fn alone(port: u16, state: &Path) -> Vec<String> {
    let addr = format!("127.0.0.1:{port}");
    let state = format!("{}", state.display());
    ["run", "--name", "n1", "--listen", &addr, "--founders", &addr, "--state-dir", &state]
        .map(str::to_owned)
        .to_vec()
}

/// The command that runs the initial member at `addrs[index]`, named `n{index}`, in memory mode.
pub(crate) fn member(dir: &Path, addrs: &[String], index: usize) -> Command {
    let name = format!("n{index}");
    let mut command = Place::at(addrs[index].clone()).command(&binary("haystackd"), &name, &dir.join(&name));
    command.args(["--founders", &addrs.join(","), "--durable=false"]);
    command
}

pub(crate) fn args(list: &[String]) -> Vec<&str> {
    list.iter().map(String::as_str).collect()
}

#[test]
fn a_wrong_command_line_exits_with_2() {
    for wrong in [&["run", "--listn", "x"][..], &["go"], &[], &["run", "--memory-limit", "much"]] {
        let (code, _, err) = outcome(wrong);
        assert_eq!(code, 2, "{wrong:?}: {err}");
        assert!(err.starts_with("haystackd: "), "{err}");
    }
    let (code, out, _) = outcome(&["--help"]);
    assert_eq!(code, 0);
    assert!(out.contains("EXIT CODES"), "{out}");
}

#[test]
fn check_config_prints_effective_settings_or_the_error_location() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("h.toml");
    let path = file.display().to_string();
    std::fs::write(&file, "name = \"n1\"\nfounders = [\"127.0.0.1:7411\"]\nlisten = \"127.0.0.1:7411\"\n")
        .unwrap();
    let (code, out, err) = outcome(&["check-config", &path]);
    assert_eq!(code, 0, "{err}");
    assert!(out.contains("advertise = \"127.0.0.1:7411\""), "{out}");
    std::fs::write(&file, "name = \"n1\"\nfoundrs = []\n").unwrap();
    let (code, _, err) = outcome(&["check-config", &path]);
    assert_eq!(code, 78);
    assert!(err.contains(&format!("{path}:2: unknown key `foundrs`: did you mean `founders`?")), "{err}");
}

#[test]
fn port_in_use_error_names_the_port() {
    let dir = tempfile::tempdir().unwrap();
    let taken = UdpSocket::bind("127.0.0.1:0").unwrap();
    let port = taken.local_addr().unwrap().port();
    let (code, _, err) = outcome(&args(&alone(port, dir.path())));
    assert_eq!(code, 69, "{err}");
    assert!(err.contains(&format!("UDP port {port} is in use")) && err.contains("ss -ulpn"), "{err}");
    assert!(!dir.path().join("life").exists(), "a failed start must not write the identity file");
}

#[test]
fn locked_state_directory_error_names_the_owning_process() {
    let dir = tempfile::tempdir().unwrap();
    let first = Process::start(&mut haystackd(&args(&alone(ports::reserve(), dir.path()))));
    first.logs_until("ready: every partition");
    let life = std::fs::read(dir.path().join("life")).unwrap();
    let (code, _, err) = outcome(&args(&alone(ports::reserve(), dir.path())));
    assert_eq!(code, 73, "{err}");
    assert!(err.contains(&format!("(process {})", first.child.id())), "{err}");
    assert_eq!(std::fs::read(dir.path().join("life")).unwrap(), life);
}

#[test]
fn daemon_notifies_systemd_of_ready_and_stopping_and_exits_with_0() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("notify");
    let systemd = UnixDatagram::bind(&path).unwrap();
    systemd.set_read_timeout(Some(TIMEOUT)).unwrap();
    let heard = |mark: &str| {
        let mut buf = [0; 1024];
        while let Ok(len) = systemd.recv(&mut buf) {
            if String::from_utf8_lossy(&buf[..len]).lines().any(|line| line == mark) {
                return;
            }
        }
        panic!("not heard: {mark}");
    };
    let state = dir.path().join("state");
    let daemon =
        Process::start(haystackd(&args(&alone(ports::reserve(), &state))).env("NOTIFY_SOCKET", &path));
    heard("READY=1");
    heard("STATUS=ready");
    daemon.signal(Signal::TERM);
    heard("STOPPING=1");
    let (status, _, err) = daemon.end();
    assert_eq!(status.code(), Some(0), "{err}");
    assert!(err.contains("stopped"), "{err}");
}

#[test]
#[ignore = "tests/run deadlines: needs an idle host"]
fn clean_stop_transfers_leadership_and_the_restarted_daemon_has_no_vote() {
    let dir = tempfile::tempdir().unwrap();
    let addrs = [(); 3].map(|()| ports::address());
    let start = |n| Process::start(member(dir.path(), &addrs, n).arg("--partitions=64"));
    let daemons: Vec<Process> = (0..3).map(start).collect();
    daemons.iter().for_each(|daemon| drop(daemon.logs_until("ready: every partition")));
    let mut daemons = daemons.into_iter();
    let first = daemons.next().unwrap();
    let err = first.stop();
    assert!(
        err.contains("transferring leadership") && err.contains("ONE MORE STOP WOULD LOSE DATA"),
        "{err}"
    );
    let others: Vec<Process> = daemons.collect();
    others.iter().for_each(|daemon| drop(daemon.logs_until("peer left the cluster")));
    start(0).logs_until("standby: this daemon has no vote");
    let second = others.into_iter().next().unwrap();
    second.signal(Signal::TERM);
    let (_, _, err) = second.end();
    assert!(err.contains("DATA MAY BE LOST") && !err.contains("ONE MORE STOP"), "{err}");
}

#[test]
#[ignore = "tests/run deadlines: needs an idle host"]
fn leave_on_stop_drains_unless_too_few_nodes_remain() {
    let dir = tempfile::tempdir().unwrap();
    let addrs = [(); 4].map(|()| ports::address());
    let start =
        |n| Process::start(member(dir.path(), &addrs, n).args(["--partitions=4", "--leave-on-stop=true"]));
    let daemons: Vec<Process> = (0..4).map(start).collect();
    daemons.iter().for_each(|daemon| drop(daemon.logs_until("ready: every partition")));
    let mut daemons = daemons.into_iter();
    let first = daemons.next().unwrap();
    let err = first.stop();
    assert!(err.contains("drain complete") && !err.contains("ONE MORE STOP"), "{err}");
    // The three remaining nodes are all needed, so the next one cannot drain.
    let second = daemons.next().unwrap();
    second.logs_until("state: Gone");
    let err = second.stop();
    assert!(
        err.contains("cannot drain; stopping without moving replicas") && err.contains("ONE MORE STOP"),
        "{err}"
    );
}

#[test]
#[ignore = "tests/run e2e"]
fn a_drain_without_a_majority_ends_at_its_time_limit_or_with_a_second_signal() {
    let leaving = |within| {
        let flags = ["--partitions=1", "--leave-on-stop=true", "--leave-within", within];
        let mut cluster = Cluster::durable(3, &flags);
        cluster.until_logged("n1", "INFO ready:");
        ["n2", "n3"].iter().for_each(|name| cluster.kill(name));
        poll("n1 to lose its leaders", || {
            let log = cluster.log("n1");
            (log.rfind("not ready") > log.rfind("INFO ready:")).then_some(())
        });
        cluster.signal("n1", "TERM");
        cluster.until_logged("n1", "leaving: draining replicas");
        cluster
    };
    let mut cluster = leaving("1s");
    assert_eq!(cluster.until_exit("n1").0, Some(0));
    assert!(cluster.log("n1").contains("drain timed out"));

    let mut cluster = leaving("1h");
    // A signal that follows the first too closely counts as its duplicate.
    poll("the end of the drain", || {
        cluster.signal("n1", "TERM");
        cluster.log("n1").contains("no longer waiting for the drain").then_some(())
    });
    assert_eq!(cluster.until_exit("n1").0, Some(0));
}

#[test]
fn logs_can_be_json_lines() {
    let dir = tempfile::tempdir().unwrap();
    let mut list = alone(ports::reserve(), dir.path());
    list.extend(["--log-format", "json"].map(str::to_owned));
    let daemon = Process::start(&mut haystackd(&args(&list)));
    let lines = daemon.logs_until("listening");
    assert!(lines.iter().all(|line| line.starts_with('{') && line.ends_with('}')), "{lines:?}");
    assert!(lines.iter().any(|line| line.contains("\"name\":\"n1\"")), "{lines:?}");
    // Fatal errors are JSON too. A second daemon fails on the locked state directory.
    let (code, _, err) = outcome(&args(&list));
    assert_eq!(code, 73);
    assert!(err.lines().all(|line| line.starts_with('{')) && err.contains("\"exit_code\":73"), "{err}");
}

#[test]
fn sighup_reloads_the_config() {
    let dir = tempfile::tempdir().unwrap();
    let port = ports::reserve();
    let file = dir.path().join("h.toml");
    let write = |more: &str| {
        let text = format!(
            "name = \"n1\"\nlisten = \"127.0.0.1:{port}\"\nfounders = [\"127.0.0.1:{port}\"]\n\
             state_dir = \"state\"\n{more}\n"
        );
        std::fs::write(&file, text).unwrap();
    };
    write("");
    let daemon = Process::start(&mut haystackd(&["run", "--config", &file.display().to_string()]));
    daemon.logs_until("ready: every partition has a leader");
    write("log_level = \"loud\"");
    daemon.signal(Signal::HUP);
    daemon.logs_until("invalid log level `loud`");
    write("memory_limit = \"1GiB\"\nzone = \"z\"");
    daemon.signal(Signal::HUP);
    let line = daemon.logs_until("some changes require a restart");
    assert!(line.last().unwrap().contains("keys: zone"), "{line:?}");
    write("log_level = \"warning\"");
    daemon.signal(Signal::HUP);
    daemon.signal(Signal::TERM);
    let (status, _, err) = daemon.end();
    assert!(status.success(), "{err}");
}

#[test]
fn idle_daemon_keeps_resetting_the_systemd_watchdog() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("notify");
    let systemd = UnixDatagram::bind(&path).unwrap();
    systemd.set_read_timeout(Some(TIMEOUT)).unwrap();
    let mut command = haystackd(&args(&alone(ports::reserve(), dir.path())));
    let _daemon = Process::start(command.env("NOTIFY_SOCKET", &path).env("WATCHDOG_USEC", "200000"));
    let mut fed = 0;
    let mut buf = [0; 4096];
    while fed < 5 {
        let len = systemd.recv(&mut buf).unwrap();
        fed += usize::from(buf[..len].starts_with(b"WATCHDOG=1"));
    }
}
