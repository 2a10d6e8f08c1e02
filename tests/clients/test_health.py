"""Impaired hosts, `SENTINEL FAILOVER`, and the differences between daemons that would make clients fail."""

import json
import signal
import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
import redis

from daemons import HAYSTACKD, HOST, SLOW_POLL, TIMEOUT, Cluster, certificate, run, until
from test_failover import primary
from test_sentinel import agreed_primary


def status(cluster):
    return json.loads(subprocess.run([*cluster.ctl, "--json", "status"], capture_output=True).stdout)


def concerns(cluster):
    return {node["name"]: node["concerns"] for node in status(cluster)["nodes"] if node["concerns"]}


def failover(port, *credentials):
    # On a busy host, the slow hash of a password can outlast the default timeout.
    with redis.Redis(HOST, port, single_connection_client=True, retry=None, socket_timeout=TIMEOUT) as client:
        if credentials:
            client.execute_command("AUTH", *credentials)
        return client.execute_command("SENTINEL", "FAILOVER", "mymaster")


def add_user(path, name, *options, password=None):
    return run(HAYSTACKD, "user", "add", name, "--file", path, *options, input=password)


def test_sentinel_failover_moves_the_clients_and_applies_each_write_once(tmp_path):
    with Cluster(tmp_path, resp_threads=2) as cluster, ThreadPoolExecutor() as pool:
        old = agreed_primary(cluster)
        client = redis.Sentinel([(HOST, port) for port in cluster.sentinel_ports]).master_for("mymaster")
        counts, done = [], threading.Event()

        def count():
            while not done.is_set():
                try:
                    counts.append(client.incr("count"))
                except redis.ConnectionError:
                    # The connection was closed between two commands.
                    continue

        counting = pool.submit(count)
        try:
            until(lambda: len(counts) > 20)
            assert failover(cluster.sentinel_ports[(old + 1) % 3]) in (True, b"OK")
            until(lambda: agreed_primary(cluster) != old)
            before = len(counts)
            until(lambda: len(counts) > before + 20)
        finally:
            done.set()
        counting.result()
        assert counts == list(range(1, len(counts) + 1))
        assert client.client_info()["laddr"] == f"{HOST}:{cluster.ports[agreed_primary(cluster)]}"
        until(lambda: cluster.probe("/servingz", old) == 200)
        assert redis.Redis(HOST, cluster.ports[old]).get("count") == b"%d" % len(counts)
        assert concerns(cluster) == {}


def test_sentinel_failover_needs_an_admin_and_a_successor(tmp_path):
    users = tmp_path / "users"
    app = add_user(users, "app", "--rights", "read,write")
    add_user(users, "root", "--rights", "read,write,admin", "--password-file", "-", password="correct horse battery")
    with Cluster(tmp_path, nodes=1, resp_users="users") as cluster:
        port = cluster.sentinel_ports[0]
        primary(cluster, 0)
        for credentials, error in [
            ((), "admin"),
            (("root", "wrong"), "invalid username-password"),
            (("app", app), "no permissions"),
            (("root", "correct horse battery"), "NOGOODSLAVE"),
        ]:
            with pytest.raises(redis.RedisError, match=error):
                failover(port, *credentials)


def test_roles_and_load_balancers_leave_a_daemon_that_keeps_freezing(tmp_path):
    with Cluster(tmp_path) as cluster, ThreadPoolExecutor() as pool:
        sick, done = agreed_primary(cluster), threading.Event()
        well = (sick + 1) % 3
        cluster.lead("key", sick)

        def freeze():
            # These pauses are too short for an election.
            while not done.wait(0.3):
                cluster.processes[sick].send_signal(signal.SIGSTOP)
                time.sleep(0.25)
                cluster.processes[sick].send_signal(signal.SIGCONT)

        pool.submit(freeze)
        try:
            until(lambda: primary(cluster, well) != sick and cluster.leader("key") != sick, SLOW_POLL)
            until(lambda: concerns(cluster).get(f"n{sick}") == ["pauses"], SLOW_POLL)
        finally:
            done.set()
        assert 'haystack_attention{concern="pauses"} 1' in cluster.get("/metrics", sick)
        assert [cluster.probe("/servingz", node) for node in (sick, well)] == [503, 200]
        assert "impaired" in run(*cluster.ctl, "transfer-leader", 1, f"n{sick}", status=3)


def test_status_names_the_daemon_on_which_clients_would_fail(tmp_path):
    tls = certificate(tmp_path)
    certificate(tmp_path, "odd", days=1)
    add_user(tmp_path / "users", "app")
    add_user(tmp_path / "odd.users", "app")

    def odd(node, value, usual):
        return lambda number: value if number == node else usual

    settings = {key: odd(0, name.replace("redis", "odd"), name) for key, name in tls.items()}
    settings["resp_users"] = odd(1, "odd.users", "users")
    settings["resp_sentinel_names"] = odd(2, ["other"], ["jobs"])
    with Cluster(tmp_path, **settings) as cluster:
        expected = {"n0": ["certificate_issuer"], "n1": ["users"], "n2": ["sentinel"]}
        until(lambda: concerns(cluster) == expected, SLOW_POLL)
        verdict, *lines = subprocess.run([*cluster.ctl, "status"], capture_output=True, text=True).stdout.splitlines()
        assert verdict.startswith("degraded") and any("n1" in it and "users file" in it for it in lines[:3])
        (tmp_path / "odd.users").write_text((tmp_path / "users").read_text())
        cluster.reload()
        until(lambda: "n1" not in concerns(cluster), SLOW_POLL)
