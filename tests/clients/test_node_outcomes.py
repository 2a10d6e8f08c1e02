"""The Node.js libraries report true outcomes. ioredis 5.7 does not name itself, so it stands for unknown libraries."""

import itertools
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager

import pytest
import redis

from daemons import HOST, Cluster, until
from go_redis import ReplyError
from workers import worker

CLIENTS = list(itertools.product(["ioredis", "ioredis5", "node-redis", "node-redis5"], ["standalone", "cluster"]))
# The cluster client of node-redis has no WATCH.
WATCHING = [(library, mode) for library, mode in CLIENTS if mode == "standalone" or library.startswith("ioredis")]
TAG = "{outcomes}"


@pytest.fixture(scope="module")
def daemons(tmp_path_factory):
    """Only the first daemon has a cluster port, so all clients stay connected to it."""
    with Cluster(tmp_path_factory.mktemp("outcomes"), cluster_ports=1, memory_limit="16MiB") as cluster:
        yield cluster


@contextmanager
def connected(daemons, name, clients, first):
    """A function and a key for each client, which has run the operation `first` on that key."""
    with ExitStack() as stack:
        calls = {f"{TAG}{name}/{'/'.join(it)}": stack.enter_context(worker(daemons, *it)) for it in clients}
        for key, call in calls.items():
            call(first, key)
        yield calls


def attempt(call, operation, key):
    """The result, or None if the library raised an error."""
    try:
        return call(operation, key)
    except ReplyError as error:
        print(key, error)
        return None


def through_stall(daemons, calls, operation):
    """The outcome for each key, while the other daemons stall until the first one withdraws."""
    # A leader that has just written proposes the next writes at once, and commits them after the stall.
    daemons.lead(TAG, 0)
    redis.Redis(HOST, daemons.ports[0]).incr(TAG)
    with ThreadPoolExecutor(len(calls)) as pool:
        with daemons.paused(1, 2):
            runs = {key: pool.submit(attempt, call, operation, key) for key, call in calls.items()}
            until(lambda: daemons.probe("/servingz", 0) == 503)
        return {key: run.result() for key, run in runs.items()}


def test_a_pipeline_applies_nothing_twice_through_a_stall_of_the_other_daemons(daemons):
    with connected(daemons, "pipeline", CLIENTS, "get") as calls:
        outcomes = through_stall(daemons, calls, "push")
    for key, acknowledged in outcomes.items():
        stored = list(map(int, redis.Redis(HOST, daemons.ports[0]).lrange(key, 0, -1)))
        assert len(stored) == len(set(stored)), key
        assert {number for number, is_done in enumerate(acknowledged or []) if is_done} <= set(stored), key


def test_a_transaction_without_a_majority_does_not_look_like_a_commit(daemons):
    with connected(daemons, "majority", WATCHING, "watch") as calls:
        outcomes = through_stall(daemons, calls, "multi")
    for key, result in outcomes.items():
        stored = redis.Redis(HOST, daemons.ports[0]).get(key)
        assert stored in ([None, b"1"] if result is None else [b"1"]), (key, result)
        assert result in (None, [1, 1], [[None, 1], [None, 1]]), key


@pytest.mark.parametrize(("clients", "first"), [(WATCHING, "watch"), (CLIENTS, "get")], ids=["watch", "no-watch"])
def test_a_transaction_on_a_full_store_does_not_look_like_a_commit(daemons, clients, first):
    store = redis.Redis(HOST, daemons.ports[0])
    with pytest.raises(redis.OutOfMemoryError):
        for number in range(1000):
            store.set(f"{TAG}ballast/{first}/{number}", "x" * 100_000)
    try:
        with connected(daemons, f"full/{first}", clients, first) as calls:
            outcomes = {key: attempt(call, "large-multi", key) for key, call in calls.items()}
        assert outcomes == dict.fromkeys(outcomes)
        assert not store.exists(*outcomes)
    finally:
        store.flushall()
