"""Cluster clients reach all keys through replicas, and after a daemon has returned."""

import signal
from contextlib import ExitStack

import pytest
import redis

from daemons import HOST, Cluster, await_primaries, until
from go_redis import Connection, code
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
    with Cluster(tmp_path, cluster_ports=3, partitions=8, durable=durable) as cluster, ExitStack() as stack:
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


@pytest.mark.parametrize("partitions", [1, 2])
def test_a_replica_has_the_keys_of_its_primary_and_says_what_it_is(tmp_path, partitions):
    """Redisson lists and counts keys on replicas. StackExchange.Redis picks the primaries by the role in INFO."""
    with Cluster(tmp_path, cluster_ports=3, partitions=partitions) as cluster:
        await_primaries(cluster.cluster_ports)
        until(lambda: len({str(Connection(port).ask(["cluster slots"])) for port in cluster.cluster_ports}) == 1)
        plain = redis.Redis(HOST, cluster.ports[0])
        ranges = Connection(cluster.cluster_ports[0]).ask(["cluster slots"])[0]
        pairs = {(tuple(primary[:3]), tuple(it[:3])) for _, _, primary, *replicas in ranges for it in replicas}
        assert len(pairs) == 3 - len({primary[1] for _, _, primary, *_ in ranges})

        for (_, port, primary_id), (_, replica_port, replica_id) in pairs:
            plain.mset(dict.fromkeys(KEYS, 1))
            primary, replica = (redis.Redis(HOST, it, decode_responses=True) for it in (port, replica_port))
            keys = set(primary.keys())
            assert keys and set(replica.keys()) == set(replica.scan_iter()) == keys and replica.randomkey() in keys
            assert replica.dbsize() == len(keys)
            until(lambda replica=replica, keys=keys: replica.info("keyspace").get("db0", {}).get("keys") == len(keys))

            info = replica.info("replication")
            assert [info[it] for it in ("role", "master_port", "master_link_status")] == ["slave", port, "up"]
            questions = ["role", "hello", f"cluster replicas {primary_id}", f"cluster replicas {replica_id}"]
            role, hello, listed, refusal = Connection(replica_port).ask(questions)
            assert role[:4] == ["slave", HOST, port, "connected"] and "replica" in hello
            assert any(line.startswith(replica_id) for line in listed) and code(refusal) == "ERR"
            for it in port, cluster.ports[cluster.cluster_ports.index(replica_port)]:
                assert Connection(it).ask(["role"])[0][0] == "master"

            replica.flushall()
            assert {key.decode() for key in plain.scan_iter()} == set(KEYS) - keys
