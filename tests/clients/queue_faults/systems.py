"""The systems under test, as context managers with the same methods. Each has three nodes on loopback."""

import json
import os
import re
import signal
import subprocess
from contextlib import contextmanager
from functools import partial

import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

from daemons import HAYSTACKCTL, SLOW_POLL, TIMEOUT, Cluster, run, until

NODES = range(3)
HOSTS = [f"127.0.1.{node + 1}" for node in NODES]
SERVER, SENTINEL, METRICS = 6379, 26379, 9742
NAME = "mymaster"


def client(node, port=SERVER):
    return redis.Redis(HOSTS[node], port, retry=Retry(NoBackoff(), 0), protocol=2)


def primary(asking=0):
    return HOSTS.index(client(asking, SENTINEL).sentinel_master(NAME)["ip"])


def through_sentinels(first):
    return {"name": NAME, "sentinels": [{"host": host, "port": SENTINEL} for host in HOSTS[first:] + HOSTS[:first]]}


@contextmanager
def dropping(packets):
    """Drops the packets that match any of these nftables expressions."""
    rules = "; ".join(f"{expression} drop" for expression in packets)
    run("nft", f"table inet cut {{ chain input {{ type filter hook input priority 0; {rules}; }}; }}")
    try:
        yield
    finally:
        run("nft", "delete table inet cut")


def kill_together(processes, number):
    for process in processes:
        process.send_signal(number)
    for process in processes:
        process.wait()


class Haystack:
    """Daemons with the config that `haystackctl init` writes."""

    entries = ["sentinel", "name", "haproxy"]

    def __init__(self, directory, library, options):
        self.keys, changes = library.keys, {"partitions": options.partitions} if options.partitions else {}
        for key, port in ("resp", SERVER), ("resp_sentinel", SENTINEL), ("metrics", METRICS):
            changes[key] = [f"{host}:{port}" for host in HOSTS].__getitem__
        self.cluster = Cluster(directory, **changes)
        self.title = f"stormy-haystack, durable, partitions = {self.cluster.settings.get('partitions', 'auto')}"
        self.addresses = [{"host": host, "port": SERVER} for host in HOSTS]

    def __enter__(self):
        self.cluster.__enter__()

    def __exit__(self, *_):
        self.cluster.__exit__()

    def start(self, node):
        # The new process overwrites the log.
        print(self.cluster.logs[node].read_text())
        self.cluster.start(node)

    def kill(self, nodes, number=signal.SIGKILL):
        kill_together([self.cluster.processes[node] for node in nodes], number)

    def leader(self, asking=0):
        """The node that leads the queue's partition according to the node `asking`, or None."""
        command = [HAYSTACKCTL, "--connect", self.cluster.addresses[asking], "--json", "where", self.keys[0]]
        command += ["--key-file", self.cluster.directory / "admin.key"]
        leader = json.loads(subprocess.run(command, capture_output=True).stdout or "{}").get("leader")
        return leader and self.cluster.addresses.index(leader["address"])

    def peer_packets(self, node):
        return self.cluster.peer_packets(node)

    def await_recovery(self):
        until(lambda: all("ready: every partition" in log.read_text() for log in self.cluster.logs))
        run(*self.cluster.ctl, "--timeout", TIMEOUT, "rolling-check", "--wait")
        until(
            lambda: all(
                subprocess.run(["redis-cli", "-h", host, "ping"], capture_output=True).stdout == b"PONG\n"
                for host in HOSTS
            ),
            SLOW_POLL,
        )


class Sentinel:
    """A Valkey primary and two replicas, each beside a Sentinel. Clients ask the Sentinels for the primary."""

    entries = ["sentinel"]
    # A primary that is cut off stops accepting writes. Replicas report once a second, so a lower lag would be unstable.
    CAUTIOUS = ["appendonly yes", "appendfsync everysec", "min-replicas-to-write 1", "min-replicas-max-lag 2"]

    def __init__(self, label, settings, directory, _library, _options):
        self.program, self.processes = os.environ["HAYSTACK_VALKEY_9"], {}
        product, version = re.match(r"(\w+) .*?v=(\S+)", run(self.program, "--version")).groups()
        self.title = f"{product} {version} with Sentinel, {label}"
        self.addresses = [through_sentinels(node) for node in NODES]
        self.directories = [directory / f"n{node}" for node in NODES]
        first = f"{HOSTS[0]} {SERVER}"
        # By default, a failover would begin after 30 s, and be repeated after 6 minutes.
        monitor = [f"monitor {NAME} {first} 2", f"down-after-milliseconds {NAME} 1000", f"failover-timeout {NAME} 5000"]
        for node, home in enumerate(self.directories):
            home.mkdir()
            common = [f"bind {HOSTS[node]}", f"bind-source-addr {HOSTS[node]}", "protected-mode no"]
            files = {
                "server": [*settings, "repl-diskless-sync-delay 0", f"replicaof {first}" if node else ""],
                "sentinel": [f"sentinel {line}" for line in monitor],
            }
            for name, lines in files.items():
                (home / f"{name}.conf").write_text("\n".join([*common, f"logfile {name}.log", *lines, ""]))

    def __enter__(self):
        for node in NODES:
            self.start(node)
        self.await_recovery()

    def __exit__(self, *_):
        self.kill(NODES)

    def start(self, node):
        commands = [self.program, "./server.conf"], [self.program, "./sentinel.conf", "--sentinel"]
        self.processes[node] = [subprocess.Popen(command, cwd=self.directories[node]) for command in commands]

    def kill(self, nodes, number=signal.SIGKILL):
        kill_together([process for node in nodes for process in self.processes[node]], number)

    def leader(self, asking=0):
        return primary(asking)

    def peer_packets(self, node):
        own, others = HOSTS[node], "{" + ",".join(HOSTS[:node] + HOSTS[node + 1 :]) + "}"
        return [f"ip saddr {own} ip daddr {others}", f"ip saddr {others} ip daddr {own}"]

    def await_recovery(self):
        """Waits until both replicas are in sync, and every Sentinel sees them and the other Sentinels."""

        def is_ready(node):
            sentinel, info = client(node, SENTINEL), client(node).info("replication")
            peers = sentinel.sentinel_slaves(NAME) + sentinel.sentinel_sentinels(NAME)
            linked = info["connected_slaves"] == 2 if node == self.leader() else info.get("master_link_status") == "up"
            reachable = sum(not (peer["is_sdown"] or peer["is_disconnected"]) for peer in peers)
            return linked and self.leader(node) == self.leader() and reachable == 4

        def all_ready():
            try:
                return all(map(is_ready, NODES))
            except redis.ConnectionError:
                return False

        until(all_ready, interval=0.2)


SYSTEMS = {
    "haystack": Haystack,
    "sentinel": partial(Sentinel, "AOF everysec, min-replicas-to-write 1", Sentinel.CAUTIOUS),
    "sentinel-defaults": partial(Sentinel, "default persistence", []),
}
