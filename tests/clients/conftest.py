import pytest
import redis

from daemons import HOST, Cluster, await_primaries


@pytest.fixture(scope="session")
def shared(tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("shared"), cluster_ports=3, partitions=8) as cluster:
        await_primaries(cluster.cluster_ports)
        yield cluster


@pytest.fixture
def cluster(shared):
    """Three daemons without data or users. Commands and cluster clients span their eight partitions."""
    redis.Redis(HOST, shared.ports[0]).flushdb()
    return shared


@pytest.fixture
def clients(cluster):
    """A client of each daemon."""
    return [redis.Redis(HOST, port) for port in cluster.ports]
