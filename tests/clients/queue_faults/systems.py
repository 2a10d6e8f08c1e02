"""The systems under test, as context managers with the same methods. Each has three nodes on loopback."""

import json
import re
import shutil
import subprocess
from functools import partial

import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

from daemons import HAYSTACKCTL, HOST, PATIENCE, Cluster, run, until

NODES = range(3)


def kill_together(processes):
    for process in processes:
        process.kill()
    for process in processes:
        process.wait()


class Haystack:
    """Daemons with the config that `haystackctl init` writes. Each producer and worker stays with one daemon."""

    def __init__(self, directory, library, options):
        self.key, changes = library.lists[0], {"partitions": options.partitions} if options.partitions else {}
        self.cluster = Cluster.installed(directory, **changes)
        self.title = f"stormy-haystack, durable, partitions = {self.cluster.settings['partitions']}"
        self.addresses = [{"host": HOST, "port": port} for port in self.cluster.ports]

    def __enter__(self):
        self.cluster.__enter__()

    def __exit__(self, *_):
        self.cluster.__exit__()

    def client(self, node):
        return redis.Redis(**self.addresses[node])

    def start(self, node):
        # The new process overwrites the log.
        print(self.cluster.logs[node].read_text())
        self.cluster.start(node)

    def kill(self, nodes):
        kill_together([self.cluster.processes[node] for node in nodes])

    def leader(self, asking=0):
        """The node that leads the queue's partition according to the node `asking`, or None."""
        command = [HAYSTACKCTL, "--connect", self.cluster.addresses[asking], "--json", "where", self.key]
        command += ["--key-file", self.cluster.directory / "admin.key"]
        leader = json.loads(subprocess.run(command, capture_output=True).stdout or "{}").get("leader")
        return leader and self.cluster.addresses.index(leader["address"])

    def peer_packets(self, node):
        """The nftables expressions that match a node's traffic with the other nodes, including its gateway's."""
        sockets = run("ss", "--udp", "--all", "--numeric", "--processes").splitlines()
        owned = [line for line in sockets if f"pid={self.cluster.processes[node].pid}," in line]
        ports = "{" + ",".join(line.split()[3].rpartition(":")[2] for line in owned) + "}"
        return [f"udp sport {ports} udp dport != {ports}", f"udp dport {ports} udp sport != {ports}"]

    def await_recovery(self):
        until(lambda: all("ready: every partition" in log.read_text() for log in self.cluster.logs))
        run(*self.cluster.ctl, "--timeout", PATIENCE, "rolling-check", "--wait")


class Sentinel:
    """A Valkey or Redis primary and two replicas, each beside a Sentinel. Clients ask the Sentinels for the primary."""

    HOSTS = [f"127.0.1.{node + 1}" for node in NODES]
    SERVER, SENTINEL = 6379, 26379
    # A primary that is cut off stops accepting writes. Replicas report once a second, so a lower lag would be unstable.
    CAUTIOUS = ["appendonly yes", "appendfsync everysec", "min-replicas-to-write 1", "min-replicas-max-lag 2"]

    def __init__(self, label, settings, directory, _library, _options):
        self.program, self.processes = shutil.which("valkey-server") or "redis-server", {}
        product, version = re.match(r"(\w+) .*?v=(\S+)", run(self.program, "--version")).groups()
        self.title = f"{product} {version} with Sentinel, {label}"
        sentinels = [{"host": host, "port": self.SENTINEL} for host in self.HOSTS]
        self.addresses = [{"name": "queue", "sentinels": sentinels[node:] + sentinels[:node]} for node in NODES]
        self.directories = [directory / f"n{node}" for node in NODES]
        primary = f"{self.HOSTS[0]} {self.SERVER}"
        # By default, a failover would begin after 30 s, and be repeated after 6 minutes.
        monitor = [f"monitor queue {primary} 2", "down-after-milliseconds queue 1000", "failover-timeout queue 5000"]
        for node, home in enumerate(self.directories):
            home.mkdir()
            common = [f"bind {self.HOSTS[node]}", f"bind-source-addr {self.HOSTS[node]}", "protected-mode no"]
            files = {
                "server": [*settings, "repl-diskless-sync-delay 0", f"replicaof {primary}" if node else ""],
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

    def client(self, node, port=SERVER):
        return redis.Redis(self.HOSTS[node], port, retry=Retry(NoBackoff(), 0), protocol=2)

    def start(self, node):
        commands = [self.program, "./server.conf"], [self.program, "./sentinel.conf", "--sentinel"]
        self.processes[node] = [subprocess.Popen(command, cwd=self.directories[node]) for command in commands]

    def kill(self, nodes):
        kill_together([process for node in nodes for process in self.processes[node]])

    def leader(self, asking=0):
        return self.HOSTS.index(self.client(asking, self.SENTINEL).sentinel_master("queue")["ip"])

    def peer_packets(self, node):
        own, others = self.HOSTS[node], "{" + ",".join(self.HOSTS[:node] + self.HOSTS[node + 1 :]) + "}"
        return [f"ip saddr {own} ip daddr {others}", f"ip saddr {others} ip daddr {own}"]

    def await_recovery(self):
        """Waits until both replicas are in sync, and every Sentinel sees them and the other Sentinels."""

        def is_ready(node):
            sentinel, info = self.client(node, self.SENTINEL), self.client(node).info("replication")
            peers = sentinel.sentinel_slaves("queue") + sentinel.sentinel_sentinels("queue")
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
