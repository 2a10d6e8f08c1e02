"""How workers' connections end, on the config that `haystackctl init` writes."""

import socket
from pathlib import Path

import pytest
import redis

from daemons import HOST, SLOW_POLL, TIMEOUT, Cluster, certificate, in_own_network, run, until

VANISHING = "127.0.0.9"
# This job fills the receive window of a worker that does not read.
LARGE = b"x" * 500_000


@pytest.mark.parametrize("tls", [False, True])
def test_redis_cli_consumes_its_job(tmp_path, tls):
    with Cluster(tmp_path, **(certificate(tmp_path) if tls else {})) as cluster:
        cli = ["redis-cli", "-p", cluster.ports[0], *(["--tls", "--cacert", tmp_path / "redis.crt"] if tls else [])]
        assert run(*cli, "rpush", "q", "job") == "1"
        assert run(*cli, "blpop", "q", 0).split() == ["q", "job"]
        until(lambda: not run(*cluster.ctl, "list", "{haystack.claims."), SLOW_POLL)
        assert run(*cli, "llen", "q") == "0"


def test_vanished_workers_lose_their_jobs_and_slow_ones_keep_them(tmp_path):
    in_own_network(vanish, tmp_path)


def start_worker(port, host, queue):
    worker = socket.create_connection((HOST, port), TIMEOUT, source_address=(host, 0))
    worker.sendall(f"BLPOP {queue} 0\r\n".encode())
    return worker


def vanish(directory):
    run("ip", "link", "set", "lo", "up")
    with Cluster(Path(directory)) as cluster:
        port = cluster.ports[0]
        client, workers = redis.Redis(HOST, port), {}
        slow = {"slow": b"job", "slow-large": LARGE}
        before, after = {"before": b"job", "before-large": LARGE}, {"after": b"job", "after-large": LARGE}
        for queue, job in (slow | before).items():
            client.rpush(queue, job)
            workers[queue] = start_worker(port, HOST if queue in slow else VANISHING, queue)
            assert workers[queue].recv(1, socket.MSG_PEEK) == b"*"
        # A returned job must not visit each of the host's connections in turn.
        waiting = [start_worker(port, VANISHING, queue) for queue in [*after] * 4]
        idle = start_worker(port, HOST, "idle")
        until(lambda: client.info("clients")["blocked_clients"] == len(waiting) + 1)
        until(lambda: "unacked" not in run("ss", "--tcp", "--info", "dst", VANISHING), SLOW_POLL)

        rules = f"ip saddr {VANISHING} drop; ip daddr {VANISHING} drop"
        run("nft", f"table inet cut {{ chain input {{ type filter hook input priority 0; {rules}; }}; }}")
        for queue, job in after.items():
            client.rpush(queue, job)
        until(lambda: not client.exists(*after))
        until(lambda: client.exists(*before, *after) == 4 and client.info("clients")["blocked_clients"] == 1, 0.2)

        assert not client.exists(*slow)
        for queue, job in slow.items():
            workers[queue].sendall(b"QUIT\r\n")
            assert workers[queue].makefile("rb").read().endswith(job + b"\r\n+OK\r\n")
        client.rpush("idle", "job")
        assert idle.recv(1) == b"*"
