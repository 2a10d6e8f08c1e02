"""Client-side caching, with stock clients and on bare connections."""

import subprocess
from contextlib import ExitStack, suppress

import pytest
import redis
from redis.cache import CacheConfig

from daemons import HAYSTACKD, HOST, Cluster, background, run, until
from go_redis import Connection, code

CHANNEL = "__redis__:invalidate"


def tracking(port, options="", login=()):
    connection = Connection(port)
    assert connection.ask([*login, "hello 3", f"client tracking on {options}"])[-1] == "OK"
    return connection


def told(*keys):
    return ("invalidate", list(keys))


def assert_untold(connection, writer, read=("get {k}marker",)):
    """A partition reports changes in order, so a later one proves that the earlier ones were not reported."""
    assert not any(isinstance(reply, tuple) for reply in connection.ask(read))
    writer.ask(["incr {k}marker"])
    assert connection.read() == told("{k}marker")


@pytest.fixture
def writer(cluster):
    return Connection(cluster.ports[1])


@pytest.mark.parametrize(
    ("setup", "read", "change"),
    [
        ("del {k}", "get {k}", "set {k} 1"),
        ("set {k} 1", "mget {k} other", "del {k}"),
        ("set {k} 1", "pttl {k}", "expire {k} 100"),
        ("set {k} 1 ex 100", "ttl {k}", "persist {k}"),
        ("set {k} 1", "strlen {k}", "setbit {k} 800000 1"),
        ("setbit {k} 80000000 1", "getbit {k} 7", "setbit {k} 7 1"),
        ("set {k} 1", "exists {k}", "mset {k} 2 a 2 b 2 c 2"),
        ("hset {k} a 1", "hgetall {k}", "hset {k} b 2"),
        ("rpush {k} a b", "lrange {k} 0 -1", "blpop {k} 1"),
        ("zadd {k} 1 a", "zcard {k}", "rename {k} elsewhere"),
        ("xadd {k} * a 1", "xlen {k}", "xtrim {k} maxlen 0"),
        ("set {k} 1", "eval return(redis.call('get','{k}')) 0", "eval return(redis.call('incr',KEYS[1])) 1 {k}"),
        ("set {k} 1", "type {k}", "unlink {k}"),
    ],
)
def test_any_change_invalidates_once(cluster, writer, setup, read, change):
    writer.ask([setup])
    reader = tracking(cluster.ports[0])
    reader.ask([read])
    assert_untold(reader, writer)
    assert not code(writer.ask([change])[0])
    assert reader.read() == told("{k}")
    writer.ask(["set {k} again"])
    assert_untold(reader, writer)


def test_a_flush_invalidates_everything_once(cluster, writer):
    writer.ask(["set {k} 1"])
    reader = tracking(cluster.ports[0])
    reader.ask(["get {k}"])
    assert_untold(reader, writer)
    assert writer.ask(["flushdb"]) == ["OK"]
    assert reader.read() == ("invalidate", None)
    writer.ask(["set {k} again"])
    assert_untold(reader, writer)


def test_native_writes_and_expiry_invalidate_in_any_database(cluster, writer):
    reader = tracking(cluster.ports[0])
    reader.ask(["get native"])
    run(*cluster.ctl, "put", "native", "1")
    assert reader.read() == told("native")
    writer.ask(["select 3", "set brief 1"])
    assert reader.ask(["select 3", "get brief"]) == ["OK", "1"]
    everything = tracking(cluster.ports[2], "bcast prefix bri")
    writer.ask(["pexpire brief 50"])
    assert reader.read() == told("brief")
    assert [everything.read(), everything.read()] == [told("brief")] * 2


def test_a_value_for_the_bulk_lane_is_tracked(cluster, clients):
    clients[1].set("long", "x" * (5 << 20))
    reader = tracking(cluster.ports[0])
    assert len(reader.ask(["get long"])[0]) == 5 << 20
    clients[1].set("long", "y" * (5 << 20))
    assert reader.read() == told("long")


def test_a_connection_hears_of_its_own_write_with_the_reply(cluster, writer):
    reader = tracking(cluster.ports[0])
    reader.ask(["get {k}"])
    reader.ask(["set {k} 1"])
    assert reader.ask(["ping"]) == [told("{k}")] and reader.read() == "PONG"
    assert reader.ask(["set {k}new 1", "get {k}new"]) == ["OK", "1"]
    assert_untold(reader, writer)


def test_optin_and_optout_cover_the_next_command_or_transaction(cluster, writer):
    reader = tracking(cluster.ports[0], "optin")
    reader.ask(["get {k}a", "client caching yes", "multi", "pttl {k}b", "get {k}b", "exec", "get {k}c"])
    reader.ask(["client caching yes", "get {k}d", "get {k}e"])
    writer.ask([f"set {{k}}{name} 1" for name in "abcde"])
    assert {reader.read()[1][0], reader.read()[1][0]} == {"{k}b", "{k}d"}
    assert_untold(reader, writer, ["client caching yes", "get {k}marker"])

    reader = tracking(cluster.ports[0], "optout")
    reader.ask(["client caching no", "get {k}a", "get {k}b"])
    writer.ask(["set {k}a 2", "set {k}b 2"])
    assert reader.read() == told("{k}b")
    assert_untold(reader, writer)


@pytest.mark.parametrize("mode", ["", "bcast prefix {k}"])
def test_noloop_hides_only_the_own_changes(cluster, writer, mode):
    reader = tracking(cluster.ports[0], f"noloop {mode}")
    for _ in range(20):
        replies = reader.ask(["get {k}", "set {k} 1", "get {k}", "hincrby {k}hash a 0", "hget {k}hash a"])
        assert replies[1:] == ["OK", "1", 0, "0"]
        assert reader.ask(["set {k}alone 1"]) == ["OK"]
    assert_untold(reader, writer)
    writer.ask(["set {k} 2"])
    assert reader.read() == told("{k}")


def test_a_redirection_reaches_another_thread_until_its_target_leaves(tmp_path):
    with Cluster(tmp_path, nodes=1, resp_threads=2) as cluster:
        listener, reader, writer = (Connection(cluster.ports[0]) for _ in range(3))
        target, _ = listener.ask(["client id", f"subscribe {CHANNEL}"])
        reader.ask(["hello 3", f"client tracking on redirect {target}", "get a", "get b"])
        assert reader.ask(["client getredir"]) == [target]
        writer.ask(["set a 1"])
        assert listener.read() == ["message", CHANNEL, ["a"]]
        listener.close()
        until(lambda: cluster.metric("resp_connections") == 2)
        writer.ask(["set b 1"])
        assert reader.read() == ("tracking-redir-broken", target)
        assert reader.ask(["client trackinginfo"])[0]["flags"] == ["on", "broken_redirect"]
        assert reader.ask(["reset", "client getredir"]) == ["RESET", -1]
        until(lambda: cluster.metric("resp_tracking_clients") == cluster.metric("resp_tracked_keys") == 0)


def test_wrong_options_get_the_errors_of_redis(cluster):
    errors = {
        "on prefix a": "PREFIX option requires BCAST",
        "on bcast optin": "not compatible with BCAST",
        "on optin optout": "both OPTIN and OPTOUT",
        "on bcast prefix ab prefix a": "Prefix 'ab' overlaps with another provided prefix 'a'",
        "on redirect 0": "does not exist",
        "on redirect": "syntax error",
        "maybe": "syntax error",
    }
    connection = Connection(cluster.ports[0])
    for options, error in errors.items():
        assert error in str(connection.ask([f"client tracking {options}"])[0])
    assert connection.ask(["client trackinginfo"]) == [["flags", ["off"], "redirect", -1, "prefixes", []]]
    assert "only when the client is in tracking mode" in str(connection.ask(["client caching yes"])[0])
    assert "can't switch BCAST" in str(connection.ask(["client tracking on", "client tracking on bcast"])[1])


def test_a_user_hears_only_of_its_own_keys(tmp_path):
    add = [HAYSTACKD, "user", "add", "--file", tmp_path / "users"]
    app, root = f"auth app {run(*add, 'app', '--prefix', 'app/')}", f"auth root {run(*add, 'root')}"
    with Cluster(tmp_path, nodes=1, resp_users="users") as cluster:
        reader, writer = tracking(cluster.ports[0], "bcast", [app]), Connection(cluster.ports[0])
        other = writer.ask([root, "set secret 1", "script load return(1)", "set app/k 1", "client id"])[-1]
        assert reader.read() == told("app/k")
        assert code(reader.ask([f"client tracking on bcast redirect {other}"])[0]) == "ERR"
        assert reader.ask([f"subscribe {CHANNEL}"]) == [("subscribe", CHANNEL, 1)]


def test_a_client_that_caches_too_much_is_told_to_drop_it(tmp_path):
    with Cluster(tmp_path, nodes=1, partitions=256) as cluster:
        reader = tracking(cluster.ports[0])
        batches = ("mget " + " ".join(f"{{k}}{batch}.{number}" for number in range(1000)) for batch in range(2000))
        assert any(reader.ask([batch]) == [("invalidate", None)] for batch in batches)
        until(lambda: cluster.metric("resp_caches_flushed_total") > 0)


def python_cache(stack, port):
    client = stack.enter_context(redis.Redis(HOST, port, protocol=3, cache_config=CacheConfig(), decode_responses=True))

    def get(key):
        with suppress(redis.ResponseError):
            return client.get(key)

    return get


def node_cache(stack, port, library):
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    process = stack.enter_context(background("node", "caching.js", library, port, **pipes))

    def get(key):
        print(key, file=process.stdin, flush=True)
        return process.stdout.readline().strip()

    return get


def test_stock_caches_stay_current_through_a_failover(tmp_path):
    with Cluster(tmp_path) as cluster, ExitStack() as stack:
        cluster.lead("k", 2)
        port, writer = cluster.ports[0], redis.Redis(HOST, cluster.ports[1])
        caches = [python_cache(stack, port), node_cache(stack, port, "redis"), node_cache(stack, port, "redis5")]
        monitor = redis.Redis(HOST, port)

        def write(value):
            with suppress(redis.ResponseError):
                return writer.set("k", value)

        def check(value):
            until(lambda: write(value))
            until(lambda: [get("k") for get in caches] == [value] * 3)

        def are_reads_cached():
            before = monitor.info("stats")["keyspace_hits"]
            for get in caches:
                get("k")
            return monitor.info("stats")["keyspace_hits"] == before

        check("first")
        check("second")
        until(are_reads_cached)
        cluster.kill(2)
        check("third")
        until(are_reads_cached)
        check("fourth")
        assert cluster.metric("resp_caches_flushed_total") >= 3


def test_leases_are_turned_on_and_off_under_reads(tmp_path):
    with Cluster(tmp_path) as cluster:
        clients = [redis.Redis(HOST, port, retry=None) for port in cluster.ports]
        for value, shown in [("on", "400ms"), ("1s", "1s"), ("off", "off"), ("default", "default")]:
            with background(*cluster.ctl, "config", "set", "read_lease", value) as change:
                while change.poll() is None:
                    count = clients[0].incr("count")
                    assert [int(client.get("count")) for client in clients] == [count] * 3
                assert change.returncode == 0
            assert run(*cluster.ctl, "config", "get", "read_lease") == shown
