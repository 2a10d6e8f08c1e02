"""Cluster clients reach all keys after a daemon has returned."""

import signal
from contextlib import ExitStack

import pytest
import redis

from daemons import HOST, Cluster, until
from go_redis import Connection
from workers import worker

KEYS = sorted(f"key:{number}" for number in range(60))


def await_owners(ports):
    """Waits until the daemons with these cluster ports agree on the slots, and each of them owns some."""

    def agree():
        first, *others = (Connection(port).ask(["cluster slots"])[0] for port in ports)
        return all(other == first for other in others) and {node[1] for *_, node in first} == set(ports)

    until(agree)


@pytest.mark.parametrize(("durable", "stop"), [(True, signal.SIGTERM), (False, signal.SIGKILL)])
def test_cluster_clients_list_and_flush_all_keys_after_a_restart(tmp_path, durable, stop):
    with Cluster(tmp_path, durable=durable) as cluster, ExitStack() as stack:
        await_owners(cluster.cluster_ports)
        python, node = (stack.enter_context(worker(cluster, name, "cluster")) for name in ("redis-py", "ioredis"))
        plain = redis.Redis(HOST, cluster.ports[0])

        def read_all(call):
            assert [call("get", key) for key in KEYS] == ["1"] * len(KEYS)

        plain.mset(dict.fromkeys(KEYS, 1))
        for call in python, node:
            read_all(call)
        cluster.processes[2].send_signal(stop)
        cluster.processes[2].wait()
        await_owners(cluster.cluster_ports[:2])
        for call in python, node:
            read_all(call)
        assert len(node("dbsize")) == 2
        cluster.rejoin(2)
        await_owners(cluster.cluster_ports)

        # Neither client has used a key since the daemon returned.
        assert sum(python("dbsize")) == len(KEYS)
        for call in python, node:
            assert set(call("scan")) == set(KEYS)
            call("flushall")
            assert plain.dbsize() == 0
            plain.mset(dict.fromkeys(KEYS, 1))

        for call in python, node:
            read_all(call)
            assert sorted(call("keys")) == KEYS
            assert sum(call("dbsize")) == len(KEYS)
        newcomer = Connection(cluster.cluster_ports[0])
        read_all(lambda _, key: newcomer.ask([f"get {key}"])[0])
