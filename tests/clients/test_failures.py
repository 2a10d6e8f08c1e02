"""Stock clients with default options apply a write once while other daemons fail."""

import itertools
import socket
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest

from daemons import Cluster, until
from go_redis import NAME, RETRIED, Connection, GoRedis, ReplyError, code, encode
from workers import LIBRARIES, worker

CLIENTS = list(itertools.product(LIBRARIES, ["standalone", "cluster"]))


@pytest.fixture(scope="module")
def daemons(tmp_path_factory):
    """Only the first daemon has a cluster port, so all clients stay connected to it."""
    with Cluster(tmp_path_factory.mktemp("failures"), cluster_ports=1, partitions=8) as cluster:
        yield cluster


def stored(cluster, keys):
    connection, replies = Connection(cluster.ports[0]), []
    until(lambda: replies.extend(connection.ask([f"mget {' '.join(keys)}"])) or not code(replies[-1]))
    return [int(value or 0) for value in replies[-1]]


def assert_applied_once(cluster, keys, replies):
    """Checks counters that were incremented once each against the replies to those increments."""
    allowed = {None: [1], "TRYAGAIN": [0], "NOTAPPLIED": [0], "UNCERTAIN": [0, 1]}
    for key, reply, value in zip(keys, replies, stored(cluster, keys), strict=True):
        assert value in allowed[code(reply)], (key, reply)


def test_increments_sum_exactly_through_leader_kills_and_stalls(daemons):
    stop, rounds = threading.Event(), Counter()

    def work(client):
        operations = {
            ("phpredis", "standalone"): ["incr", "multi", "pipeline", "cas"],
            ("phpredis", "cluster"): ["incr", "multi", "cas"],
        }.get(client, ["incr", "multi", "pipeline"])
        sums, errors, lanes = Counter(), {}, list(range(7))
        with worker(daemons, *client) as call:
            for operation in itertools.cycle(operations):
                if stop.wait(0.02):
                    return sums, errors
                lane = rounds[client] % len(lanes)
                key = f"{'/'.join(client)}/{lanes[lane]}"
                try:
                    if call(operation, key) is False:
                        # phpredis reports a discarded transaction like this, as after a WATCH that has failed.
                        raise ReplyError("EXEC was refused")
                    sums[key] += 1
                    rounds[client] += 1
                except ReplyError as error:
                    # A busy host can prolong a fault beyond the timeout. A new key keeps the later sums exact.
                    errors[key] = error
                    lanes[lane] += len(lanes)

    def await_progress():
        before = rounds.copy()
        until(lambda: any(run.done() for run in runs) or all(rounds[it] > before[it] + 7 for it in CLIENTS))

    with ThreadPoolExecutor(len(CLIENTS)) as pool:
        runs = [pool.submit(work, client) for client in CLIENTS]
        try:
            await_progress()
            for node in 1, 2:
                daemons.lead("go-redis/standalone/0", node)
                daemons.kill(node)
                await_progress()
                daemons.rejoin(node)
            for nodes in [1], [1, 2]:
                daemons.lead("go-redis/standalone/0", 1)
                with daemons.paused(*nodes):
                    time.sleep(2)
                await_progress()
        finally:
            stop.set()
    for sums, errors in (run.result() for run in runs):
        print(sums.total(), "increments; errors:", errors)
        keys = list(sums.keys() | errors.keys())
        for key, value in zip(keys, stored(daemons, keys), strict=True):
            assert value == sums[key] or (key in errors and value == sums[key] + 1), key


def test_a_lost_majority_is_neither_a_watch_conflict_nor_a_missing_key(daemons):
    transactions = [("phpredis", "cluster"), ("ioredis", "cluster")]
    transactions += [(library, "standalone") for library in ("phpredis", "redis-rb", "ioredis", "node-redis")]
    cases = [("watch", "multi", client) for client in transactions]
    cases += [("get", "multi", ("phpredis", "standalone"))]
    cases += [("get", "get", ("phpredis", mode)) for mode in ("standalone", "cluster")]
    with ExitStack() as stack, ThreadPoolExecutor(len(cases)) as pool:
        calls = [stack.enter_context(worker(daemons, *client)) for *_, client in cases]
        for at, (before, *_) in enumerate(cases):
            calls[at](before, f"outage/{at}")
        with daemons.paused(1, 2):
            runs = [pool.submit(calls[at], during, f"outage/{at}") for at, (_, during, _) in enumerate(cases)]
            errors = [run.exception() for run in runs]
    expected = {
        ("watch", "multi", ("phpredis", "cluster")): ["Error processing EXEC"],
        ("watch", "multi", ("phpredis", "standalone")): ["Connection closed", "Connection lost", "read error"],
        # redis-rb 4 writes each command separately. If no two arrive together, the daemon must treat it as phpredis.
        ("watch", "multi", ("redis-rb", "standalone")): ["TRYAGAIN", "UNCERTAIN", "Connection lost"],
        ("watch", "multi", ("ioredis", "cluster")): ["EXECABORT", "UNCERTAIN"],
        ("get", "get", ("phpredis", "cluster")): ["CLUSTERDOWN"],
    }
    for case, error in zip(cases, errors, strict=True):
        # Without WATCH, an isolated daemon closes the connection of a command that had no effect.
        closed = (
            []
            if case[0] == "watch"
            else ["read error on connection", "Timed out", "Can't communicate", "Error processing"]
        )
        texts = expected.get(case, ["TRYAGAIN", "UNCERTAIN"]) + closed
        assert any(text in str(error) for text in texts), (case, error)


@pytest.fixture
def unreplicated(tmp_path):
    with Cluster(tmp_path, partitions=8, replicas=1) as cluster:
        yield cluster


def test_a_failed_pipeline_invites_a_resend_only_if_none_of_it_runs(unreplicated):
    daemons = unreplicated
    healthy, lost = (next(key for key in itertools.count() if daemons.leader(key) == node) for node in (0, 1))
    failed, healed = threading.Semaphore(0), threading.Event()

    def send(library, shape):
        keys = [f"{{{healthy}}}{library}/{shape}/{at}" for at in range(100)]
        padding = "x" * (8000 if shape == "long" else 1)
        parts = [encode([f"echo {padding}", f"incr {key}"]) for key in keys]
        connection, replied = Connection(daemons.ports[0], library), threading.Event()

        def write():
            connection.socket.sendall(encode([f"get {lost}"]))
            for at, part in enumerate(parts):
                if shape == "slow" and replied.wait(0.1):
                    healed.wait()
                connection.socket.sendall(part[:5])
                if shape == "cut" and at == 50:
                    healed.wait()
                    connection.socket.sendall(b"".join(parts[at:])[5:])
                    return
                connection.socket.sendall(part[5:])

        pool.submit(write)
        try:
            first = connection.read()
        finally:
            replied.set()
            failed.release()
        replies = [connection.read() for _ in keys * 2][1::2]
        assert_applied_once(daemons, keys, replies)
        assert code(first) in RETRIED or code(first) == "NOTAPPLIED"
        assert code(first) not in RETRIED or not any(stored(daemons, keys))

    cases = list(itertools.product([NAME, None], ["short", "long", "slow", "cut"]))
    with ThreadPoolExecutor(2 * len(cases)) as pool:
        try:
            with daemons.paused(1, 2):
                runs = [pool.submit(send, *case) for case in cases]
                for _ in cases:
                    until(lambda: failed.acquire(blocking=False))
        finally:
            healed.set()
        for run in runs:
            run.result()


def test_commands_of_a_client_that_timed_out_are_cancelled(daemons):
    patient, impatient = (Connection(daemons.ports[0], "test") for _ in range(2))
    with daemons.paused(1, 2):
        # Counting the keys needs a majority, so the write is not sent.
        impatient.socket.sendall(encode(["multi", "dbsize", "incr abandoned", "exec", "incr abandoned"]))
        assert [impatient.read() for _ in range(3)] == ["OK", "QUEUED", "QUEUED"]
        # This is the timeout of redis-rb 5. To the daemon, a half-closed connection looks like a closed one.
        time.sleep(1)
        impatient.socket.shutdown(socket.SHUT_WR)
        running, unstarted = impatient.read(), impatient.read()
    assert "closed its connection" in str(running) and code(unstarted) == "TRYAGAIN"
    assert stored(daemons, ["abandoned"]) == [0]

    patient.socket.sendall(encode(["get first", "ping", "incr abandoned"]))
    patient.socket.shutdown(socket.SHUT_WR)
    assert [patient.read() for _ in range(3)] == [None, "PONG", 1]


def test_a_stalled_daemon_drops_commands_that_their_client_gave_up_on(daemons):
    connection = Connection(daemons.ports[0], "redis-py")
    assert connection.ask(["set resent 0"]) == ["OK"]
    with daemons.paused(0):
        connection.socket.sendall(encode(["incr resent"]))
        connection.socket.shutdown(socket.SHUT_WR)
    assert "closed its connection" in str(connection.read())
    assert stored(daemons, ["resent"]) == [0]


@pytest.mark.parametrize(
    ("commands", "increment"),
    [(["incr {}", "expire {} 1000 nx"], 0), (["incr {}", "ping"], 0), (["multi", "incr {}", "exec"], 2)],
)
def test_go_redis_applies_a_long_pipeline_once(daemons, commands, increment):
    keys = [f"{commands[1][:4]}/{at}" for at in range(2000)]
    replies = GoRedis(daemons.ports[0]).pipeline([command.format(key) for key in keys for command in commands])
    print("replies by error code:", Counter(map(code, replies)))
    assert not code(replies[increment])
    assert_applied_once(daemons, keys, replies[increment :: len(commands)])
