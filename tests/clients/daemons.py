"""Real daemons on reserved loopback ports."""

import errno
import http.client
import json
import os
import signal
import socket
import subprocess
import sys
import tempfile
import time
import tomllib
import urllib.request
from contextlib import closing, contextmanager
from pathlib import Path

import redis

BINARIES = Path(os.environ.get("HAYSTACK_BINARIES") or Path(os.environ["HAYSTACK_TARGET"], "release"))
HAYSTACKD, HAYSTACKCTL = BINARIES / "haystackd", BINARIES / "haystackctl"
HOST = "127.0.0.1"
TIMEOUT = 60
BLOCK = 16
# The interval for polling a condition that starts a process.
SLOW_POLL = 0.1


def run(*command, status=0, **options):
    """The standard output of a command, or its standard error if it is expected to fail."""
    done = subprocess.run(list(map(str, command)), capture_output=True, text=True, timeout=TIMEOUT, **options)
    assert done.returncode == status, done.stdout + done.stderr
    return (done.stderr if status else done.stdout).strip()


@contextmanager
def background(*command, **options):
    """Runs a command in this directory until the block ends, then kills its process group and prints its output."""
    with tempfile.TemporaryFile("w+") as log:
        options = {"cwd": Path(__file__).parent, "stdout": log, "stderr": log, "start_new_session": True, **options}
        with subprocess.Popen(list(map(str, command)), **options) as process:
            try:
                yield process
            finally:
                if process.returncode is None:
                    os.killpg(process.pid, signal.SIGKILL)
                log.seek(0)
                print(log.read(), end="")


def in_own_network(function, directory):
    """Calls a test module's function with a path, in namespaces that confine its firewall rules and end its daemons."""
    unshare = ["unshare", "--map-root-user", "--net", "--pid", "--mount-proc", "--kill-child"]
    code = f"import {function.__module__} as module; module.{function.__name__}({str(directory)!r})"
    options = {"cwd": Path(__file__).parent, "env": {**os.environ, "PATH": os.environ["PATH"] + ":/usr/sbin"}}
    subprocess.run([*unshare, sys.executable, "-c", code], check=True, timeout=4 * TIMEOUT, **options)


def until(condition, interval=0.01):
    deadline = time.monotonic() + TIMEOUT
    while not (result := condition()):
        assert time.monotonic() < deadline, "timed out"
        time.sleep(interval)
    return result


def reserve_ports():
    """Consecutive ports that are locked until this process exits, as in tools/launcher/src/ports.rs."""
    tables = (table.read_text().splitlines()[1:] for table in Path("/proc/net").glob("[tu][cd]p*"))
    used = {int(line.split()[1].rpartition(":")[2], 16) for table in tables for line in table}
    lock = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
    for first in range(20_000, 32_768, BLOCK):
        if used.isdisjoint(range(first, first + BLOCK)):
            try:
                lock.bind(f"\0haystack-test-ports-{first}")
            except OSError as error:
                if error.errno != errno.EADDRINUSE:
                    raise
            else:
                lock.detach()
                return list(range(first, first + BLOCK))
    raise AssertionError("all test ports are in use")


def await_primaries(ports):
    """Waits until the daemons with these cluster ports announce each other and no others."""
    clients = [redis.Redis(HOST, port, retry=None) for port in ports]
    until(lambda: all(int(client.cluster("info")["cluster_known_nodes"]) == len(ports) for client in clients))
    for client in clients:
        client.close()


def write_config(path, **settings):
    path.write_text("".join(f"{key} = {json.dumps(value)}\n" for key, value in settings.items() if value is not None))
    return path


def certificate(directory, name="redis", algorithm="ed25519", days=30):
    """Writes a self-signed NAME.crt and NAME.key, and returns the settings that use them."""
    command = f"openssl req -x509 -newkey {algorithm} -nodes -subj /CN={name} -keyout {name}.key -out {name}.crt"
    run(*command.split(), "-days", days, "-addext", f"subjectAltName=IP:{HOST}", cwd=directory)
    return {"resp_tls_cert": f"{name}.crt", "resp_tls_key": f"{name}.key"}


class Cluster:
    """A context manager for daemons with the config and keys that `haystackctl init` writes, on ports of their own.

    `settings` change that config. A setting may be a function of the node's number, or None to remove it, and paths are
    relative to `directory`. The last `spares` nodes join when the test starts them, and the first `cluster_ports`
    nodes serve Redis Cluster clients.
    """

    def __init__(self, directory, nodes=3, spares=0, cluster_ports=0, **settings):
        run(HAYSTACKCTL, "init", "--dir", directory, "n0", "n1", "n2")
        written = tomllib.loads((directory / "haystackd.toml").read_text())
        kept = {key: value for key, value in written.items() if key not in ("founders", "listen", "metrics")}
        self.settings = kept | settings
        self.directory = directory
        self.processes = []
        self.addresses = [f"{HOST}:{port}" for port in reserve_ports()[:nodes]]
        self.founders = self.addresses[: nodes - spares]
        self.key_file = self.settings["key_file"] and directory / self.settings["key_file"]
        key = ["--key-file", self.key_file] if self.key_file else []
        self.ctl = [HAYSTACKCTL, "--connect", ",".join(self.addresses), *key]
        self.ports, self.metrics_ports, self.sentinel_ports = (reserve_ports()[:nodes] for _ in range(3))
        self.cluster_ports = reserve_ports()[:cluster_ports]
        self.logs = [directory / f"n{node}.log" for node in range(nodes)]

    def __enter__(self):
        try:
            for node in range(len(self.founders)):
                self.start(node)
            run(*self.ctl, "--timeout", TIMEOUT, "wait", "--ready")
            # A daemon refuses Redis connections until it has learned that the cluster is ready.
            if not self.settings.keys() & {"metrics", "resp"}:
                nodes = range(len(self.founders))
                until(lambda: all(self.probe("/servingz?any-certificate", node) == 200 for node in nodes))
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_):
        for process, log in zip(self.processes, self.logs, strict=False):
            process.kill()
            process.wait()
            print(log.read_text())
        assert all(process.returncode == -signal.SIGKILL for process in self.processes), "a daemon ended by itself"

    def start(self, node):
        settings = {
            "name": f"n{node}",
            "state_dir": f"n{node}",
            "listen": self.addresses[node],
            "founders" if node < len(self.founders) else "seeds": self.founders,
            "resp": f"{HOST}:{self.ports[node]}",
            "resp_cluster": f"{HOST}:{self.cluster_ports[node]}" if node < len(self.cluster_ports) else None,
            "resp_sentinel": f"{HOST}:{self.sentinel_ports[node]}",
            "metrics": f"{HOST}:{self.metrics_ports[node]}",
            **{key: value(node) if callable(value) else value for key, value in self.settings.items()},
        }
        config = write_config(self.directory / f"n{node}.toml", **settings)
        with self.logs[node].open("w") as log:
            self.processes[node : node + 1] = [subprocess.Popen([HAYSTACKD, "run", "--config", config], stderr=log)]

    def kill(self, node):
        self.processes[node].kill()
        self.processes[node].wait()

    def rejoin(self, node):
        """Starts a daemon again, and waits until all partitions are fully replicated."""
        self.start(node)
        until(lambda: "ready: every partition" in self.logs[node].read_text())
        run(*self.ctl, "--timeout", TIMEOUT, "rolling-check", "--wait")

    @contextmanager
    def paused(self, *nodes):
        """Stalls daemons, and afterwards waits until all partitions have leaders and all daemons serve."""
        try:
            for node in nodes:
                self.processes[node].send_signal(signal.SIGSTOP)
                os.waitpid(self.processes[node].pid, os.WUNTRACED)
            yield
        finally:
            for node in nodes:
                self.processes[node].send_signal(signal.SIGCONT)
        run(*self.ctl, "--timeout", TIMEOUT, "wait", "--ready")
        until(lambda: all(map(self.accepts_clients, range(len(self.ports)))))

    def accepts_clients(self, node):
        """After several stalls, a daemon is impaired: its port is open, but /servingz turns load balancers away."""
        refusal = self.get("/refusal.txt", node)
        return not refusal or "impaired" in refusal

    def peer_packets(self, node):
        """The nftables expressions for what a node sends to its peers, and what it receives, including its gateway."""
        sockets = run("ss", "--udp", "--all", "--numeric", "--processes").splitlines()
        owned = [line for line in sockets if f"pid={self.processes[node].pid}," in line]
        ports = "{" + ",".join(line.split()[3].rpartition(":")[2] for line in owned) + "}"
        return [f"udp sport {ports} udp dport != {ports}", f"udp dport {ports} udp sport != {ports}"]

    def probe(self, path, node):
        """The status that HAProxy's default check gets."""
        with closing(http.client.HTTPConnection(HOST, self.metrics_ports[node], TIMEOUT)) as connection:
            connection.request("OPTIONS", path)
            return connection.getresponse().status

    def leader(self, key):
        """The daemon that leads a key's partition. During a handover, this waits for the successor."""
        leader = until(lambda: json.loads(run(*self.ctl, "--json", "where", key))["leader"], SLOW_POLL)
        return self.addresses.index(leader["address"])

    def lead(self, key, node):
        """Makes a daemon the leader of a key's partition."""
        group = json.loads(run(*self.ctl, "--json", "where", key))["group"]
        command = [*self.ctl, "transfer-leader", str(group), f"n{node}"]
        until(lambda: subprocess.run(command, capture_output=True).returncode == 0, SLOW_POLL)

    def get(self, path, node=0):
        """A response of a daemon's HTTP port."""
        direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with direct.open(f"http://{HOST}:{self.metrics_ports[node]}{path}", timeout=TIMEOUT) as page:
            return page.read().decode()

    def metric(self, name):
        """A metric of the first daemon."""
        lines = self.get("/metrics").splitlines()
        return next(float(line.split()[1]) for line in lines if line.startswith(f"haystack_{name} "))

    def reload(self, outcome="config reloaded"):
        for process, log in zip(self.processes, self.logs, strict=True):
            before = log.read_text().count(outcome)
            process.send_signal(signal.SIGHUP)
            until(lambda log=log, before=before: log.read_text().count(outcome) > before)
