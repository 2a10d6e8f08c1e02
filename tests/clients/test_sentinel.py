"""What the Sentinel and cluster ports tell clients about the other daemons, in each phase of a failover."""

from contextlib import suppress
from pathlib import Path

import redis

from daemons import HOST, TIMEOUT, Cluster, await_primaries, background, in_own_network, run, until
from go_redis import Connection, code
from queue_faults.systems import dropping
from test_failover import primary


def agreed_primary(cluster, nodes=range(3)):
    until(lambda: len({primary(cluster, node) for node in nodes}) == 1)
    return primary(cluster, nodes[0])


def flags(connection, kind):
    """The flags of the other Sentinels, or of the replicas, by port."""
    records = (dict(zip(it[::2], it[1::2], strict=True)) for it in connection.ask([f"sentinel {kind} mymaster"])[0])
    return {int(it["port"]): set(it["flags"].split(",")) for it in records}


def slot_ports(connection):
    return {node[1] for _, _, *nodes in connection.ask(["cluster slots"])[0] for node in nodes}


def test_node_redis_5_leaves_a_dead_primary(tmp_path):
    """It asks once, as soon as its connection breaks, and never gives up on an address that had no warning flag."""
    with Cluster(tmp_path) as cluster:
        old = agreed_primary(cluster)
        other = (old + 1) % 3
        program = f"""
            const sentinelRootNodes = [{{ host: "{HOST}", port: {cluster.sentinel_ports[other]} }}];
            const client = require("redis5").createSentinel({{ name: "jobs", sentinelRootNodes }});
            client.on("error", () => {{}}).connect().then(() => setInterval(() => {{
                client.get("phase").then((phase) => client.set("seen", phase)).catch(() => {{}});
            }}, 20));"""
        observer = redis.Redis(HOST, cluster.ports[other])
        observer.set("phase", "before")
        with background("node", "-e", program):
            until(lambda: observer.get("seen") == b"before")
            cluster.kill(old)
            record = redis.Redis(HOST, cluster.sentinel_ports[other]).sentinel_master("jobs")
            assert record["port"] != cluster.ports[old] or record["is_disconnected"]
            until(lambda: primary(cluster, other) != old)
            observer.set("phase", "after")
            until(lambda: observer.get("seen") == b"after")


def test_sentinels_list_the_other_daemons_and_announce_their_departure_and_return(tmp_path):
    with Cluster(tmp_path) as cluster:
        first = agreed_primary(cluster)
        asked, victim = (node for node in range(3) if node != first)
        sentinel, events = (Connection(cluster.sentinel_ports[asked]) for _ in range(2))
        until(lambda: list(flags(sentinel, "sentinels").values()) == [{"sentinel"}] * 2)
        # StackExchange.Redis takes every address. Predis skips these flags, or it would demand the role `slave`.
        replicas = {cluster.ports[node]: {"slave", "disconnected"} for node in (asked, victim)}
        assert flags(sentinel, "replicas") == flags(sentinel, "slaves") == replicas
        record = redis.Redis(HOST, cluster.sentinel_ports[asked]).sentinel_master("mymaster")
        assert (record["flags"], record["num-slaves"], record["num-other-sentinels"]) == ("master", 2, 2)
        events.ask(["psubscribe [-+]sdown"])

        def await_event(channel):
            ending = f" {HOST} {cluster.sentinel_ports[victim]} @ mymaster {HOST} {cluster.ports[first]}"
            while not ((event := events.read())[2] == channel and event[3].endswith(ending)):
                pass
            assert event[3].startswith("sentinel ")

        with cluster.paused(victim):
            await_event("+sdown")
            assert "s_down" in flags(sentinel, "sentinels")[cluster.sentinel_ports[victim]]
            assert "s_down" in flags(sentinel, "replicas")[cluster.ports[victim]]
        await_event("-sdown")


def test_a_switch_prompts_stackexchange_redis_to_leave_a_silent_primary(tmp_path):
    with Cluster(tmp_path) as cluster:
        old = agreed_primary(cluster)
        subscriber = Connection(cluster.ports[(old + 1) % 3])
        subscriber.ask(["psubscribe *", "subscribe __Booksleeve_MasterChanged"])
        with cluster.paused(old):
            assert subscriber.read() == ["message", "__Booksleeve_MasterChanged", "*"]
            assert subscriber.ask(["ping"]) == [["pong", ""]]


def test_a_connection_that_outlasts_the_withdrawal_gets_no_pong(tmp_path):
    """StackExchange.Redis would choose the daemon again, and have a second subscription there after its return."""
    with Cluster(tmp_path) as cluster:
        connection = Connection(cluster.ports[0])
        assert connection.ask(["watch key"]) == ["OK"]
        with cluster.paused(1, 2):
            until(lambda: code(connection.ask(["ping"])[0]) == "ERR")


def test_a_cut_off_primary_keeps_naming_its_peers_and_they_stop_naming_it(tmp_path):
    in_own_network(cut_in_each_direction, tmp_path)


def cut_in_each_direction(directory):
    run("ip", "link", "set", "lo", "up")
    with Cluster(Path(directory), cluster_ports=3) as cluster:
        for direction in slice(1, 2), slice(0, 1), slice(0, 2):
            until(lambda: all(cluster.probe("/servingz", node) == 200 for node in range(3)))
            await_primaries(cluster.cluster_ports)
            old = agreed_primary(cluster)
            sentinel, member = Connection(cluster.sentinel_ports[old]), Connection(cluster.cluster_ports[old])
            with dropping(cluster.peer_packets(old)[direction]):
                until(lambda it=(sentinel, member): has_withdrawn(*it))
                await_replacement(cluster, old)
            run(*cluster.ctl, "--timeout", TIMEOUT, "wait", "--ready")


def has_withdrawn(sentinel, member):
    """Redisson forgets each Sentinel that is flagged, and redis-py each daemon that CLUSTER SLOTS omits."""
    with suppress(ConnectionError):
        assert {"sentinel"} in flags(sentinel, "sentinels").values()
        assert len(slot_ports(member)) > 1
        return False
    return True


def await_replacement(cluster, old):
    others = [node for node in range(3) if node != old]
    until(lambda: agreed_primary(cluster, others) != old)
    for node in others:
        sentinel, member = Connection(cluster.sentinel_ports[node]), Connection(cluster.cluster_ports[node])
        until(lambda it=sentinel: "s_down" in flags(it, "sentinels")[cluster.sentinel_ports[old]])
        until(lambda it=member: slot_ports(it) == {cluster.cluster_ports[other] for other in others})
