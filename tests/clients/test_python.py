"""redis-py, and libraries that build on it."""

from concurrent.futures import ThreadPoolExecutor

import limits
import pytest
import redis
from django.core.cache.backends.redis import RedisCache

from daemons import HOST, Cluster, await_primaries, until

ITEMS = {f"key:{number}".encode(): str(number).encode() for number in range(100)}


def in_parallel(work, clients):
    with ThreadPoolExecutor(len(clients)) as pool:
        return list(pool.map(work, clients))


def test_commands(clients):
    a, b, c = clients
    value = bytes(range(256)) * 1000
    assert a.set(b"\0\r\n", value, ex=100) and b.get(b"\0\r\n") == value
    assert 0 < c.ttl(b"\0\r\n") <= 100
    assert a.set(b"\0\r\n", "other", nx=True) is None
    assert a.mset(ITEMS) and b.mget(ITEMS) == list(ITEMS.values())
    assert set(c.scan_iter("key:*")) == set(ITEMS)
    assert a.delete(*ITEMS, "absent") == len(ITEMS)
    assert a.set("brief", 1, px=50)
    until(lambda: not b.exists("brief"))


@pytest.mark.parametrize("transaction", [True, False])
def test_pipeline(clients, transaction):
    pipeline = clients[0].pipeline(transaction=transaction)
    pipeline.set("a", 1).incr("a").set("b", "text").incr("b").mget("a", "b")
    *writes, error, values = pipeline.execute(raise_on_error=False)
    assert writes == [True, 2, True] and "not an integer" in str(error) and values == [b"2", b"text"]


def test_transactions_are_atomic_across_partitions(clients):
    def work(client):
        for _ in range(20):
            assert len(set(client.pipeline().incr("a").incr("b").incr("c").execute())) == 1

    in_parallel(work, clients)
    assert clients[0].mget("a", "b", "c") == [b"60"] * 3


def test_watch(clients):
    with clients[0].pipeline() as pipeline:
        pipeline.watch("a")
        clients[1].set("a", 0)
        pipeline.multi()
        with pytest.raises(redis.WatchError):
            pipeline.set("b", 1).execute()
    assert not clients[2].exists("b")

    def increment(pipeline):
        value = int(pipeline.get("a"))
        pipeline.multi()
        pipeline.set("a", value + 1)

    in_parallel(lambda client: [client.transaction(increment, "a") for _ in range(10)], clients)
    assert clients[0].get("a") == b"30"


def test_a_registered_script_runs_on_every_daemon(clients):
    script = clients[0].register_script("return {redis.call('incrby', KEYS[1], ARGV[1]), redis.call('incr', KEYS[2])}")
    assert script(["a", "b"], [5]) == [5, 1]
    assert clients[1].evalsha(script.sha, 2, "a", "b", 5) == [10, 2]
    assert script(["a", "b"], [5], client=clients[2].pipeline()).execute() == [[15, 3]]


def test_lock_has_one_owner(clients):
    mine, theirs = (client.lock("lock", timeout=100) for client in clients[:2])
    assert mine.acquire() and not theirs.acquire(blocking=False)
    assert mine.extend(100) and 100 < clients[2].ttl("lock") <= 200
    assert mine.extend(0.05, replace_ttl=True) and theirs.acquire(blocking_timeout=30)
    with pytest.raises(redis.exceptions.LockNotOwnedError):
        mine.release()
    assert theirs.owned()


def test_lock_under_contention(clients):
    def work(client):
        for _ in range(10):
            with client.lock("lock", timeout=100, blocking_timeout=30):
                client.set("count", int(client.get("count") or 0) + 1)

    in_parallel(work, clients)
    assert clients[0].get("count") == b"30"


def test_cluster_client_survives_a_killed_daemon(tmp_path):
    with Cluster(tmp_path, cluster_ports=3, partitions=8) as cluster:
        await_primaries(cluster.cluster_ports)
        client = redis.RedisCluster(HOST, cluster.cluster_ports[0])
        assert {node.port for node in client.get_primaries()} == set(cluster.cluster_ports)
        assert all(client.mset_nonatomic(ITEMS))
        assert client.pipeline().incr("a").incr("b").execute() == [1, 1] and client.delete("a", "b") == 2
        with client.lock("lock", timeout=100):
            assert client.exists("lock")

        def check():
            assert {key: client.get(key) for key in ITEMS} == ITEMS
            assert set(client.scan_iter()) == set(ITEMS)
            assert sorted(client.keys(target_nodes=client.PRIMARIES)) == sorted(ITEMS)
            assert client.dbsize(target_nodes=client.PRIMARIES) == len(ITEMS)

        check()
        cluster.processes[0].kill()
        cluster.processes[0].wait()
        assert [client.incr(key, 0) for key in ITEMS] == list(range(100))
        await_primaries(cluster.cluster_ports[1:])
        check()


def test_django_cache(cluster, clients):
    cache = RedisCache(f"redis://{HOST}:{cluster.ports[0]}", {})
    items = {"a": 1, "b": {"nested": [2]}, "c": "three"}
    assert cache.set_many(items, 100) == [] and cache.get_many([*items, "absent"]) == items
    assert 0 < clients[1].ttl(":1:b") <= 100
    assert cache.incr("a", 5) == 6
    assert cache.touch("a", None) and clients[1].ttl(":1:a") == -1
    assert cache.touch("a", 500) and clients[1].ttl(":1:a") > 100 and not cache.touch("absent")
    assert cache.add("d", 4) and not cache.add("d", 5)
    cache.delete_many(["a", "b"])
    assert cache.get_many("abcd") == {"c": "three", "d": 4}
    cache.clear()
    assert clients[2].dbsize() == 0


@pytest.mark.parametrize("strategy", ["fixed-window", "moving-window", "sliding-window-counter"])
def test_limits(cluster, strategy):
    storages = [limits.storage.storage_from_string(f"redis://{HOST}:{port}") for port in cluster.ports]
    limiters = [limits.strategies.STRATEGIES[strategy](storage) for storage in storages]
    limit = limits.parse("10/hour")
    assert sum(in_parallel(lambda limiter: sum(limiter.hit(limit, "alice") for _ in range(8)), limiters)) == 10
    assert limiters[0].get_window_stats(limit, "alice").remaining == 0
    limiters[1].clear(limit, "alice")
    assert limiters[2].hit(limit, "alice")
    assert storages[0].reset() >= 1
    assert limiters[1].get_window_stats(limit, "alice").remaining == 10
