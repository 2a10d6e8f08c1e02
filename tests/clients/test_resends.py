"""Clients that give up or misread an error neither repeat a write nor see a false result."""

import socket

import pytest

from daemons import Cluster, until
from go_redis import Connection, ReplyError, code, encode
from workers import worker


@pytest.fixture(scope="module")
def daemons(tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("resends")) as cluster:
        yield cluster


@pytest.mark.parametrize("is_reused", [False, True])
def test_a_batch_that_outlasts_its_client_is_not_applied_again(daemons, is_reused):
    """Redisson gives up after 3 s, returns the connection to its pool, and resends on that one or another."""
    key = f"scores/{is_reused}"
    batch = [f"zincrby {key} 1 a", *[f"echo {'x' * 8000}"] * 3000, f"zincrby {key} 1 b"]
    first, other, reader = (Connection(daemons.ports[0]) for _ in range(3))
    # The daemon cannot finish while its replies are unread.
    first.socket.sendall(encode(batch))
    until(lambda: reader.ask([f"zscore {key} a"]) == ["1"])
    assert reader.ask(["blpop nothing 3"]) == [None]
    first.socket.sendall(encode(["ping"]))
    assert reader.ask(["blpop nothing 0.2"]) == [None]
    second = first if is_reused else other
    second.socket.sendall(encode(batch))
    assert [first.read() for _ in [*batch, "ping"]][-2:] == ["1", "PONG"]
    replies = [second.read() for _ in batch]
    assert code(replies[0]) == code(replies[-1]) == "UNCERTAIN"
    assert second.ask([f"zrange {key} 0 -1 withscores"]) == [["a", "1", "b", "1"]]


def test_a_write_that_its_client_gave_up_on_is_not_applied_again(daemons):
    """redis-rb 5 does not name itself, and resends after 1 s."""
    daemons.lead("impatient", 0)
    first = Connection(daemons.ports[0])
    assert first.ask(["set impatient 0"]) == ["OK"]
    with daemons.paused(1, 2):
        with pytest.raises(TimeoutError):
            first.ask(["incr impatient"], timeout=1)
        first.close()
        second = Connection(daemons.ports[0])
        assert second.ask(["ping"]) == ["PONG"]
        second.socket.sendall(encode(["incr impatient"]))
    assert (reply := second.read()) == 1 or code(reply) == "UNCERTAIN"


def test_without_the_guard_a_resend_is_a_new_command(tmp_path):
    with Cluster(tmp_path, resp_resend_guard="false") as daemons:
        daemons.lead("impatient", 0)
        first, second = (Connection(daemons.ports[0]) for _ in range(2))
        assert first.ask(["set impatient 0"]) == ["OK"]
        with daemons.paused(1, 2):
            with pytest.raises(TimeoutError):
                first.ask(["incr impatient"], timeout=0.6)
            first.close()
            assert second.ask(["ping"]) == ["PONG"]
            second.socket.sendall(encode(["incr impatient"]))
        assert second.read() in (1, 2)


@pytest.fixture(scope="module")
def full(tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("full"), nodes=1, memory_limit="16MiB") as cluster:
        connection = Connection(cluster.ports[0])
        for size in 100_000, 1000, 1:
            keys = (f"fill/{size}/{at}" for at in range(100_000))
            assert any(code(connection.ask([f"set {key} {'x' * size}"])[0]) == "OOM" for key in keys)
        yield cluster


def stepwise_exec(connection):
    replies = [connection.ask([command])[0] for command in ("watch stock", "multi", f"set stock {'x' * 200_000}")]
    assert replies == ["OK", "OK", "QUEUED"]
    return connection.ask(["exec"])[0]


@pytest.mark.parametrize("library", [None, "phpredis", "never-seen"])
def test_a_refused_transaction_gets_one_error(full, library):
    connection = Connection(full.ports[0], library)
    assert code(connection.ask(["watch stock", "multi", f"set stock {'x' * 200_000}", "exec"])[-1]) == "OOM"
    assert code(stepwise_exec(connection)) == "OOM"
    assert connection.ask(["get stock"]) == [None]


def test_phpredis_raises_on_a_full_store(full):
    with worker(full, "phpredis", "standalone") as call, pytest.raises(ReplyError, match="onnection"):
        call("cas", "k" * 60_000)


def test_only_an_unnamed_client_that_misreads_the_error_is_closed(full):
    waiting, retrying = (Connection(full.ports[0]) for _ in range(2))
    named = Connection(full.ports[0], "never-seen")
    assert [code(stepwise_exec(named)) for _ in range(4)] == ["OOM"] * 4
    # phpredis 5 waits for more replies.
    assert code(stepwise_exec(waiting)) == "OOM"
    assert waiting.socket.recv(1, socket.MSG_PEEK) == b""
    assert named.ask(["ping"]) == ["PONG"]
    # phpredis 6 retries as after a conflict.
    with pytest.raises(ConnectionError):
        until(lambda: code(stepwise_exec(retrying)) != "OOM")
