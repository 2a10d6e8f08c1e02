"""Clients find another daemon when theirs fails. The suite `queues` does the same with whole applications."""

import signal
import socket
from contextlib import suppress

import pytest
import redis

from daemons import (
    HAYSTACKD,
    HOST,
    SLOW_POLL,
    TIMEOUT,
    Cluster,
    await_primaries,
    certificate,
    run,
    until,
    write_config,
)
from go_redis import Connection, code, encode

# They cover all eight partitions, so every daemon leads one of them.
KEYS = [f"{number}k" for number in range(30)]


def is_refused(port):
    with socket.socket() as probe:
        return probe.connect_ex((HOST, port)) != 0


def primary(cluster, asking, name="mymaster"):
    _, port = Connection(cluster.sentinel_ports[asking]).ask([f"sentinel get-master-addr-by-name {name}"])[0]
    return cluster.ports.index(int(port))


def test_an_isolated_daemon_withdraws_and_returns(tmp_path):
    with Cluster(tmp_path, resp_threads=2) as cluster:
        idle, worker, subscriber = (Connection(cluster.ports[0], "test") for _ in range(3))
        subscriber.ask(["subscribe news"])
        worker.socket.sendall(encode(["brpop jobs 0"]))
        until(lambda: cluster.metric("resp_blocked_clients") == 1)
        with cluster.paused(1, 2):
            assert [client.socket.recv(100) for client in (idle, worker, subscriber)] == [b""] * 3
            until(lambda: cluster.probe("/servingz", 0) == 503)
            until(lambda: is_refused(cluster.ports[0]) and is_refused(cluster.sentinel_ports[0]))
            assert "isolated" in cluster.get("/refusal.txt") and cluster.metric("resp_serving") == 0
        assert Connection(cluster.ports[0]).ask(["lpush jobs a", "rpop jobs"]) == [1, "a"]
        assert "isolated: cannot reach a majority" in cluster.logs[0].read_text()


def test_a_job_returns_if_its_worker_leaves_because_of_a_failure(tmp_path):
    """Celery records a task over a second connection, and closes both if that fails."""
    with Cluster(tmp_path, partitions=8, replicas=1) as cluster:
        keys = {cluster.leader(key): key for key in KEYS}
        worker, other = (Connection(cluster.ports[0], "test") for _ in range(2))
        worker.ask([f"lpush {keys[0]} job"])
        assert worker.ask([f"brpop {keys[0]} 0"]) == [[keys[0], "job"]]
        with cluster.paused(2):
            assert code(other.ask([f"hset {keys[2]} job 1"])[0])
        worker.socket.shutdown(socket.SHUT_WR)
        until(lambda: redis.Redis(HOST, cluster.ports[0]).lrange(keys[0], 0, -1) == [b"job"])


def test_a_new_daemon_answers_ping_only_once_it_serves(tmp_path):
    cluster = Cluster(tmp_path, nodes=1)
    cluster.start(0)
    try:

        def answers():
            with suppress(OSError, redis.ConnectionError):
                return redis.Redis(HOST, cluster.ports[0], retry=None).ping()

        until(answers)
        assert Connection(cluster.ports[0], "test").ask(["lpush jobs a"]) == [1]
    finally:
        cluster.__exit__()


def test_a_lost_partition_fails_only_its_own_commands(tmp_path):
    with Cluster(tmp_path, partitions=8, replicas=1) as cluster:
        keys = KEYS
        lost = [key for key in keys if cluster.leader(key) == 2]
        cluster.kill(2)
        # The workers of Celery and RQ survive this error.
        with pytest.raises(redis.BusyLoadingError, match="TRYAGAIN the command had no effect"):
            redis.Redis(HOST, cluster.ports[0], retry=None).get(lost[0])
        replies = Connection(cluster.ports[0], "ioredis").ask([f"incr {key}" for key in keys * 20])
        assert [key in lost for key in keys * 20] == [bool(code(reply)) for reply in replies]
        assert cluster.probe("/servingz", 0) == 200

        # go-redis would repeat the second command if the first one got TRYAGAIN.
        healthy = next(key for key in keys if key not in lost)
        first, second = Connection(cluster.ports[0], "go-redis").ask([f"incr {lost[0]}", f"incr {healthy}"])
        assert (code(first), second) == ("NOTAPPLIED", 21) or code(second) == "TRYAGAIN"


def test_a_cluster_client_outlives_the_only_primary(tmp_path):
    with Cluster(tmp_path, cluster_ports=3) as cluster:
        await_primaries(cluster.cluster_ports)
        client = redis.RedisCluster(HOST, cluster.cluster_ports[0])
        client.set("key", 1)
        (first,), replicas = client.get_primaries(), client.get_replicas()
        assert len(replicas) == 2
        nodes, (shard,) = Connection(first.port).ask(["cluster nodes", "cluster shards"])
        assert (nodes.count("master"), nodes.count("slave"), str(shard).count("'replica'")) == (1, 2, 2)
        cluster.kill(cluster.cluster_ports.index(first.port))
        await_primaries([replica.port for replica in replicas])
        assert client.incr("key") == 2


@pytest.mark.parametrize("stop", [signal.SIGKILL, signal.SIGTERM])
def test_sentinels_agree_on_a_primary_and_announce_its_successor(tmp_path, stop):
    with Cluster(tmp_path) as cluster:
        until(lambda: "the primary is" in run(*cluster.ctl, "status", "--verbose"), SLOW_POLL)
        until(lambda: len({primary(cluster, node, "any-name") for node in range(3)}) == 1)
        old = primary(cluster, 0)
        others = [node for node in range(3) if node != old]
        ports = [cluster.sentinel_ports[node] for node in others]
        exact, pattern = (redis.Redis(HOST, port, protocol=2 + at).pubsub() for at, port in enumerate(ports))
        exact.subscribe("+switch-master")
        pattern.psubscribe("*-master")
        assert all(listener.get_message(timeout=TIMEOUT)["data"] == 1 for listener in (exact, pattern))

        cluster.processes[old].send_signal(stop)
        cluster.processes[old].wait()
        events = [[it.get_message(timeout=TIMEOUT)["data"].decode() for _ in range(2)] for it in (exact, pattern)]
        new = primary(cluster, others[0])
        change = f"{HOST} {cluster.ports[old]} {HOST} {cluster.ports[new]}"
        assert events == [[f"mymaster {change}", f"any-name {change}"]] * 2
        sentinel = redis.Sentinel([(HOST, port) for port in ports], min_other_sentinels=2)
        assert sentinel.master_for("mymaster").incr("key") == 1 and sentinel.slave_for("mymaster").get("key") == b"1"
        cluster.rejoin(old)
        assert [primary(cluster, node) for node in range(3)] == [new] * 3


def test_node_redis_connects_through_sentinel(cluster):
    program = f"""
        const it = {{ name: "jobs", sentinelRootNodes: [{{ host: "{HOST}", port: {cluster.sentinel_ports[0]} }}] }};
        require("redis").createSentinel(it).connect().then((client) => client.incr("key")).then(process.exit);"""
    run("node", "-e", program, status=1)
    assert redis.Redis(HOST, cluster.ports[0]).get("key") == b"1"


@pytest.mark.parametrize("is_strict", [False, True])
def test_the_sentinel_port_has_its_own_protection_and_shows_no_data(tmp_path, is_strict):
    token = run(HAYSTACKD, "user", "add", "default", "--file", tmp_path / "users")
    settings = {"resp_sentinel_auth": is_strict, "resp_sentinel_tls": is_strict, "resp_announce": "redis.example"}
    with Cluster(tmp_path, nodes=1, resp_users="users", **settings, **certificate(tmp_path)) as cluster:
        tls, question = ["--tls", "--cacert", tmp_path / "redis.crt"], ["sentinel", "get-master-addr-by-name", "a"]

        def ask(*words):
            return run("redis-cli", "-p", cluster.sentinel_ports[0], *words)

        address = f"redis.example\n{cluster.ports[0]}"
        assert ask(*tls, "-a", token, *question) == address
        assert ("requires TLS" if is_strict else address) in ask(*question)
        assert ("NOAUTH" if is_strict else address) in ask(*tls, "-a", "former", *question)
        for command in "get key", "client list", "publish +switch-master x", "config get *", "eval return 0":
            assert ask(*tls, "-a", token, *command.split()).startswith("ERR unknown")


@pytest.mark.parametrize(
    ("settings", "problem"),
    [
        ({"resp": None}, "it needs `resp`"),
        ({"resp_sentinel": f"{HOST}:6379"}, "another port than `resp`"),
        ({"resp_sentinel": "0.0.0.0"}, "use the same IP address"),
        ({"resp_sentinel_auth": True}, "it needs `resp_users`"),
        ({"resp_sentinel_tls": True}, "it needs `resp_tls_cert`"),
        ({"resp_sentinel_names": ["my master"]}, "without spaces"),
        ({"resp_sentinel_names": "jobs"}, 'resp_sentinel_names = ["NAME"'),
        ({"resp_announce": "redis://n1"}, "HOST[:PORT]"),
    ],
)
def test_a_wrong_sentinel_setting_names_the_remedy(tmp_path, settings, problem):
    config = write_config(tmp_path / "config", **{"resp": HOST, "resp_sentinel": HOST, **settings})
    assert problem in run(HAYSTACKD, "check-config", config, status=78)
