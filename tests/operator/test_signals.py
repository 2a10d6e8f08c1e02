"""Long-running commands under signals to the process, to its group, to all processes of a service, and to PID 1."""

import json
import os
import socket
import subprocess
import sys
import threading
from contextlib import contextmanager, suppress
from pathlib import Path
from signal import SIGCONT, SIGHUP, SIGINT, SIGKILL, SIGQUIT, SIGSTOP, SIGTERM, SIGUSR1, SIGUSR2

import pytest
import redis

from daemons import HAYSTACKCTL, HAYSTACKD, HOST, TIMEOUT, Cluster, reserve_ports, run, until

TERMINATING = [SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGUSR1, SIGUSR2]
INIT = ["unshare", "--pid", "--fork", "--mount-proc"]
RUNNERS = pytest.mark.parametrize("runner", ["lock {}", "register {} value"])
PRINT_SIGNALS = f"""
import signal
wanted = {list(map(int, TERMINATING))}
signal.pthread_sigmask(signal.SIG_BLOCK, wanted)
print("ready")
while True:
    print(signal.sigwaitinfo(wanted).si_signo)
"""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("signals"), nodes=1) as cluster:
        yield cluster


def children(pid):
    return list(map(int, subprocess.run(["pgrep", "-P", str(pid)], capture_output=True).stdout.split()))


def tree(pid):
    return [pid, *(descendant for child in children(pid) for descendant in tree(child))]


class Job(subprocess.Popen):
    def expect(self, text):
        """Skips output up to the line with this text."""
        seen = [""]
        while text not in seen[-1]:
            seen.append(self.stdout.readline())
            assert seen[-1], seen
        return seen[-1]

    def type(self, text):
        self.stdin.write(text)
        self.stdin.flush()

    def program(self):
        return children(self.pid)[0] if "unshare" in self.args else self.pid

    def signal(self, number):
        os.kill(self.program(), number)

    def destroy(self):
        for pid in tree(self.pid) if self.poll() is None else []:
            with suppress(ProcessLookupError):
                os.kill(pid, SIGKILL)


@contextmanager
def start(*command):
    """Runs a command in its own session, with default dispositions whatever this process has inherited."""
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    with Job(["env", "--default-signal", *map(str, command)], text=True, start_new_session=True, **pipes) as job:
        watchdog = threading.Timer(TIMEOUT, job.destroy)
        watchdog.start()
        try:
            yield job
        finally:
            watchdog.cancel()
            job.destroy()


@pytest.mark.parametrize("number", TERMINATING)
def test_a_signal_ends_a_waiting_lock_as_pid_1(cluster, number):
    run(*cluster.ctl, "put", "held", "holder", "--ttl", "1h")
    with start(*INIT, *cluster.ctl, "lock", "held", "--", "true") as job:
        job.expect("waiting for the lock")
        job.signal(number)
        assert job.wait() == 128 + number


@pytest.mark.parametrize(
    "command",
    ["watch k", "events --follow", "wait --ready", "rolling-check --wait", "load -", "dump", "drain n0 --wait"],
)
def test_sigterm_ends_a_command_that_waits_for_the_cluster_as_pid_1(command):
    with socket.socket(type=socket.SOCK_DGRAM) as silent:
        silent.bind((HOST, 0))
        silent.settimeout(TIMEOUT)
        address = f"{HOST}:{silent.getsockname()[1]}"
        with start(*INIT, HAYSTACKCTL, "--connect", address, "--timeout", "1h", *command.split()) as job:
            silent.recv(1)
            job.signal(SIGTERM)
            assert job.wait() == 128 + SIGTERM


def to_process(job, number):
    job.signal(number)


def to_group(job, number):
    os.killpg(job.pid, number)


def to_service(job, number):
    for pid in reversed(tree(job.pid)):
        os.kill(pid, number)


def by_program(job, number):
    for pid in tree(job.pid):
        if b"haystackctl" in Path(f"/proc/{pid}/cmdline").read_bytes():
            os.kill(pid, number)


@pytest.mark.parametrize(
    ("outer", "inner", "send"),
    [([], [], send) for send in (to_process, to_group, to_service, by_program)]
    + [(INIT, [], to_process), ([], ["setsid"], to_group)],
)
@RUNNERS
def test_a_command_receives_each_signal_once(cluster, tmp_path, runner, outer, inner, send):
    printer = [*inner, sys.executable, "-uc", PRINT_SIGNALS]
    with start(*outer, *cluster.ctl, *runner.format(tmp_path).split(), "--ttl", "1h", "--", *printer) as job:
        job.expect("ready")
        for number in [SIGHUP, SIGINT, SIGQUIT, SIGUSR1, SIGUSR2]:
            send(job, number)
            assert int(job.stdout.readline()) == number
            # Signals are forwarded in order, so a duplicate would arrive before this one.
            job.signal(SIGTERM)
            assert int(job.stdout.readline()) == SIGTERM
        send(job, SIGTERM)
        assert int(job.stdout.readline()) == SIGTERM


@RUNNERS
def test_a_command_inherits_ignored_signals_and_survives_a_suspension(cluster, runner):
    script = "echo ready; read line; kill -s INT 0; kill -s HUP 0; exit 7"
    command = [*cluster.ctl, *runner.format("ignoring").split(), "--ttl", "1h", "--", "sh", "-c", script]
    with start("env", "--ignore-signal=INT,HUP", *command) as job:
        job.expect("ready")
        to_group(job, SIGSTOP)
        to_group(job, SIGCONT)
        job.type("\n")
        assert job.wait() == 7


@RUNNERS
def test_ctrl_c_ends_a_command_as_pid_1(cluster, runner):
    line = " ".join(map(str, [*INIT, *cluster.ctl, runner.format("typed"), "-- sh -c 'echo ready; exec sleep 600'"]))
    with start("script", "-qec", f"exec {line}", "/dev/null") as job:
        job.expect("ready")
        job.type("\x03")
        assert job.wait() == 128 + SIGINT
    run(*cluster.ctl, "get", "typed", status=1)


@pytest.mark.parametrize("number", [SIGHUP, SIGINT, SIGTERM])
def test_a_watch_prints_its_token_as_pid_1(cluster, number):
    with start(*INIT, *cluster.ctl, "watch", "k") as job:
        job.expect("watching")
        job.signal(number)
        job.expect("stopped watching; resume token")
        assert job.wait() == 0


def test_sigterm_ends_a_watch_whose_reader_is_stuck(cluster):
    with start(*cluster.ctl, "watch", "large") as job:
        job.expect("watching")
        run(*cluster.ctl, "put", "large", "-", input="x" * 500_000)
        assert job.stdout.read(3) == "put"
        job.signal(SIGTERM)
        assert job.wait() == -SIGTERM


@pytest.mark.parametrize("number", [SIGHUP, SIGINT, SIGTERM])
def test_an_interrupted_load_reports_its_position_and_skips_a_torn_line(cluster, number):
    client = redis.Redis(HOST, cluster.ports[0])
    with start(*cluster.ctl, "--json", "load", "-") as job:
        job.type(f"first\t1\nsecond{number}\t2\ntorn\tval")
        until(lambda: client.get(f"second{number}"))
        job.signal(number)
        job.stdin.close()
        report = json.loads(job.expect('"first_missing"'))
        assert (report["lines"], report["first_missing"], report["stopped"]["message"]) == (2, 2, "interrupted")
        assert job.wait() == -number
    assert client.get("torn") is None


def test_the_daemon_and_its_interpreters_survive_signals_that_are_not_for_them(cluster):
    client, daemon = redis.Redis(HOST, cluster.ports[0]), cluster.processes[0]
    assert client.eval("return 1", 0) == 1
    [worker] = children(daemon.pid)
    for number in TERMINATING:
        os.kill(worker, number)
    daemon.send_signal(SIGUSR1)
    daemon.send_signal(SIGUSR2)
    assert client.eval("return 2", 0) == 2
    assert children(daemon.pid) == [worker]


@pytest.mark.parametrize(("number", "status"), [(SIGTERM, 0), (SIGINT, 0), (SIGQUIT, 128 + SIGQUIT)])
def test_the_daemon_reloads_and_stops_as_pid_1(tmp_path, number, status):
    address = f"{HOST}:{reserve_ports()[0]}"
    with start(*INIT, HAYSTACKD, "run", "--listen", address, "--founders", address, "--state-dir", tmp_path) as job:
        job.expect("listening")
        job.signal(SIGUSR1)
        job.signal(SIGHUP)
        job.expect("config reloaded")
        job.signal(number)
        assert job.wait() == status


def test_simultaneous_stop_signals_do_not_cut_the_shutdown_short(tmp_path):
    address = f"{HOST}:{reserve_ports()[0]}"
    with start(HAYSTACKD, "run", "--listen", address, "--founders", address, "--state-dir", tmp_path) as job:
        job.expect("listening")
        for number in [SIGSTOP, SIGINT, SIGTERM, SIGCONT]:
            job.signal(number)
        assert "second stop signal" not in job.stdout.read()
        assert job.wait() == 0


@pytest.mark.parametrize("outer", [[], INIT])
def test_dev_survives_a_hangup_under_nohup(outer):
    port = reserve_ports()[0]
    with start(*outer, "nohup", HAYSTACKD, "dev", "--nodes", 1, "--partitions", 1, "--port", port) as job:
        job.expect("ready after")
        job.signal(SIGHUP)
        job.signal(SIGUSR1)
        run(HAYSTACKCTL, "--connect", f"{HOST}:{port}", "put", "k", "v")
        job.signal(SIGTERM)
        job.expect("stopping")
        assert job.wait() == 0
