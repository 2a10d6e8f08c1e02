"""What operators see of the Redis port."""

import redis

from daemons import HOST, Cluster, await_primaries, run, until
from go_redis import Connection


def test_status_and_info_show_the_ports(tmp_path):
    with Cluster(tmp_path, cluster_ports=3) as cluster:
        await_primaries(cluster.cluster_ports)
        listed = "; ".join(f"{port} on n{cluster.ports.index(port)}" for port in sorted(cluster.ports))
        assert f"Redis port: {listed}\n" in run(*cluster.ctl, "status")
        assert redis.Redis(HOST, cluster.ports[0]).info()["used_memory"] > 1 << 20
        assert "cluster_state:ok" in run("redis-cli", "-p", cluster.cluster_ports[0], "cluster", "info")


def test_ioredis_is_told_that_a_partly_available_cluster_is_usable(tmp_path):
    with Cluster(tmp_path, cluster_ports=3, partitions=8, replicas=1) as cluster:
        await_primaries(cluster.cluster_ports)

        def info(library):
            return str(Connection(cluster.cluster_ports[0], library).ask(["cluster info"]))

        with cluster.paused(2):
            until(lambda: "cluster_state:fail" in info("other"))
            assert "cluster_state:ok" in info("ioredis")
