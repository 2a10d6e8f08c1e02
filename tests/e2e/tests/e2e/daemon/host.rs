//! How the daemon handles its host environment: addresses that are not assigned yet, kernel settings, a hung resolver
//! and terminals.

use std::fs::{self, File};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::mpsc;

use rustix::fs::{CWD, Mode, mkfifoat};
use rustix::process::Signal;
use tempfile::TempDir;

use haystack_e2e::process::{self, Process, TIMEOUT, kill};

const RUN: &str = "exec \"$HAYSTACKD\" run --config h.toml";
const SINGLE_NODE: &str = "founders = [\"127.0.0.1\"]";

fn write_config(dir: &Path, settings: &str) {
    let text = format!("state_dir = \"state\"\ninsecure_listen_without_key = \"yes-i-know\"\n{settings}\n");
    fs::write(dir.join("h.toml"), text).unwrap();
}

fn configured(settings: &str) -> TempDir {
    let dir = tempfile::tempdir().unwrap();
    write_config(dir.path(), settings);
    dir
}

/// Runs a shell script in `dir`, in a new network namespace.
fn isolated(dir: &TempDir, script: &str) -> Process {
    let script = format!("PATH=$PATH:/usr/sbin:/sbin; ip link set lo up; {script}");
    let mut command = process::command("unshare");
    command.args(["--map-root-user", "--net", "sh", "-ec", &script]).current_dir(dir);
    command.env("HAYSTACKD", haystack_e2e::binary("haystackd")).env("SHELL", "/bin/sh");
    Process::start(command.stdout(Stdio::piped()).stderr(Stdio::piped()))
}

#[test]
#[ignore = "tests/run e2e: needs user namespaces and iproute2"]
fn unassigned_address_exits_with_a_status_that_makes_systemd_restart_the_daemon() {
    for (settings, code) in [
        ("founders = [\"192.0.2.1\"]\nlisten = \"192.0.2.1\"", 69),
        ("founders = [\"127.0.0.1\"]\nmetrics = \"192.0.2.1\"", 69),
    ] {
        let dir = configured(settings);
        let (status, _, err) = isolated(&dir, RUN).end();
        assert_eq!(status.code(), Some(code), "{err}");
        assert!(err.contains("`ip addr`"), "{err}");
        assert!(!dir.path().join("state/life").exists(), "a failed start was recorded: {settings}");
        isolated(&dir, &format!("ip addr add 192.0.2.1/32 dev lo; {RUN}")).logs_until("listening");
    }
}

#[test]
#[ignore = "tests/run e2e: needs user namespaces and iproute2"]
fn daemon_without_a_route_waits_with_a_reason_and_then_starts() {
    let dir = configured("founders = [\"192.0.2.1\"]\nlisten = \"0.0.0.0\"\nmetrics = \"127.0.0.1\"");
    let daemon = isolated(&dir, RUN);
    daemon.logs_until("waiting for DNS or the network");
    let beside = |script: &str| {
        let mut command = Command::new("nsenter");
        command.args([
            "--preserve-credentials",
            "--user",
            "--net",
            "--target",
            &daemon.child.id().to_string(),
        ]);
        let output =
            command.args(["bash", "-ec", &format!("PATH=$PATH:/usr/sbin:/sbin; {script}")]).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        haystack_e2e::text(&output.stdout)
    };
    let get = |path| {
        beside(&format!(
            r"exec 3<>/dev/tcp/127.0.0.1/9742; printf 'GET {path} HTTP/1.1\r\n\r\n' >&3; cat <&3"
        ))
    };
    let reason = get("/readyz");
    assert!(reason.starts_with("HTTP/1.1 503") && reason.contains("no route to 192.0.2.1"), "{reason}");
    assert!(get("/healthz").starts_with("HTTP/1.1 200"));
    assert!(!dir.path().join("state/life").exists(), "the wait was recorded as a start");
    beside("ip addr add 192.0.2.1/32 dev lo");
    daemon.logs_until("listening");
    haystack_e2e::poll("readiness", || get("/readyz").starts_with("HTTP/1.1 200").then_some(()));
    daemon.stop();
}

#[test]
#[ignore = "tests/run e2e: needs user namespaces and iproute2"]
fn advertised_address_is_detected_with_and_without_ip_nonlocal_bind() {
    for (family, prefix, suffix) in [("ipv4", "192.0.2.", "/24"), ("ipv6", "2001:db8::", "/64 nodad")] {
        let dir = configured(&format!("founders = [\"{prefix}1\", \"{prefix}2\"]\nlisten = \"[::]\""));
        for nonlocal in [0, 1] {
            // Add other addresses before and after the founder's, so that it is not the interface's preferred source
            // address.
            let script = format!(
                "echo {nonlocal} > /proc/sys/net/{family}/ip_nonlocal_bind
                 ip link add v0 type veth peer name v1; ip link set v0 up; ip link set v1 up
                 for host in 8 2 9; do ip addr add {prefix}$host{suffix} dev v0; done
                 exec \"$HAYSTACKD\" check-config h.toml"
            );
            let (_, out, err) = isolated(&dir, &script).end();
            let advertise = out.lines().find(|line| line.starts_with("advertise"));
            assert!(advertise.is_some_and(|line| line.contains(&format!("{prefix}2"))), "{out}{err}");
        }
    }
}

/// Starts a daemon whose resolver blocks on reading its alias file (hostname(7)), which is a FIFO.
fn with_hung_resolver(dir: &TempDir) -> Process {
    mkfifoat(CWD, dir.path().join("aliases"), Mode::RWXU).unwrap();
    isolated(dir, &format!("export HOSTALIASES=aliases; {RUN}"))
}

/// Waits until a lookup has started. It hangs until the returned file is dropped.
fn hung_lookup(dir: &TempDir) -> File {
    let (sender, receiver) = mpsc::channel();
    let path = dir.path().join("aliases");
    std::thread::spawn(move || {
        let fifo = File::create(&path).unwrap();
        fs::remove_file(path).unwrap();
        sender.send(fifo)
    });
    receiver.recv_timeout(TIMEOUT).unwrap()
}

#[test]
#[ignore = "tests/run e2e: needs user namespaces and iproute2"]
fn sigterm_interrupts_a_lookup_at_startup() {
    let dir = configured("founders = [\"slow\"]");
    let daemon = with_hung_resolver(&dir);
    let _lookup = hung_lookup(&dir);
    daemon.stop();
}

#[test]
#[ignore = "tests/run e2e: needs user namespaces and iproute2"]
fn sighup_during_a_lookup_at_startup_reloads_afterwards() {
    let dir = configured("seeds = [\"slow\"]");
    let daemon = with_hung_resolver(&dir);
    let lookup = hung_lookup(&dir);
    daemon.signal(Signal::HUP);
    drop(lookup);
    daemon.logs_until("config reloaded");
}

#[test]
#[ignore = "tests/run e2e: needs user namespaces and iproute2"]
fn shutdown_does_not_wait_for_a_lookup() {
    let dir = configured(SINGLE_NODE);
    let daemon = with_hung_resolver(&dir);
    daemon.logs_until("listening");
    write_config(dir.path(), &format!("{SINGLE_NODE}\nseeds = [\"slow\"]"));
    daemon.signal(Signal::HUP);
    let _lookup = hung_lookup(&dir);
    daemon.stop();
}

/// Runs a shell command on a pseudo-terminal, which closes when the returned process is killed. Descendants inherit
/// descriptor 9, so [`Process::end`] waits for all of them.
fn on_terminal(dir: &TempDir, command: &str) -> Process {
    isolated(dir, &format!("exec script --quiet --return --command '{command}' /dev/null 9>&2"))
}

#[test]
#[ignore = "tests/run e2e: needs user namespaces, iproute2 and script(1)"]
fn sighup_reloads_the_config_when_the_daemon_runs_on_a_terminal() {
    let dir = configured(SINGLE_NODE);
    let terminal =
        on_terminal(&dir, "echo $$; exec setpriv --pdeathsig KILL \"$HAYSTACKD\" run --config h.toml");
    let pid = terminal.until("listening")[0].trim().parse().unwrap();
    kill(pid, Signal::HUP);
    terminal.until("config reloaded");
    kill(pid, Signal::TERM);
    assert!(terminal.end().0.success());
}

#[test]
#[ignore = "tests/run e2e: needs user namespaces, iproute2 and script(1)"]
fn dev_leaves_nothing_behind_when_its_terminal_closes() {
    let dir = tempfile::tempdir().unwrap();
    let terminal = on_terminal(&dir, "export TMPDIR=\"$PWD\"; exec \"$HAYSTACKD\" dev --partitions 2");
    terminal.until("ready after");
    assert_eq!(fs::read_dir(&dir).unwrap().count(), 1);
    terminal.signal(Signal::KILL);
    terminal.end();
    assert_eq!(fs::read_dir(&dir).unwrap().count(), 0);
}
